//! Tells in advance whether an append would wait for a sync, so that an async caller can leave it to another thread.

use crossbeam::utils::Backoff;

use super::journaled::BYPASS_BYTES_MIN;
use super::log::Log;
use super::segment::writer::Incoming;
use super::writer::Writer;
use crate::format::batch::TimestampType;
use crate::format::types::Offset;

impl Log {
    /// Whether a leader's append of at most `bytes` may wait for a sync if it starts now. An append by another thread can
    /// change the answer.
    pub(crate) fn append_may_sync(&self, bytes: usize, max_timestamp: i64, now_ms: i64) -> bool {
        // The child of a `fork` must not take a lock, and its append fails at once.
        if self.check_process().is_err() {
            return false;
        }

        // An append holds the writer lock for microseconds. Whoever holds it for longer is probably syncing.
        let backoff = Backoff::new();
        while !backoff.is_completed() {
            if let Some(mut writer) = self.writer.try_lock() {
                return self.write_may_sync(&mut writer, bytes, max_timestamp, now_ms);
            }
            backoff.snooze();
        }
        true
    }

    /// Has a condition for each sync in [`write`](Self::write), and in the steps before and after it.
    fn write_may_sync(&self, writer: &mut Writer, bytes: usize, max_timestamp: i64, now_ms: i64) -> bool {
        // Besides `EachAppend`, this covers `PageCache` with a journal, whose flush syncs whenever its file grows.
        if self.core.syncs_each_append() {
            return true;
        }
        let writes_epochs = writer.are_epochs_dirty || !writer.defers_epochs;
        if writer.has_inherited_changes || writes_epochs {
            return true;
        }
        // A closed log refuses the append.
        let Some(active) = &mut writer.active else { return false };

        if let Some(log) = self.core.journal.get() {
            let syncs_name = active.size() == 0 && self.core.storage.is_sync_required();
            let bypasses = bytes >= BYPASS_BYTES_MIN.get();
            if syncs_name || bypasses || log.has_bypassed() || log.journal.is_behind() {
                return true;
            }
        }

        let is_append_time = writer.config.message_timestamp_type == TimestampType::LogAppendTime;
        let incoming = Incoming {
            bytes: bytes as u64,
            max_timestamp: if is_append_time { now_ms } else { max_timestamp },
            // A record takes more than a byte, unless it is compressed very well.
            last_offset: Offset(self.log_end_offset().0.saturating_add(bytes as i64)),
        };
        // After an error, the append repeats the check and reports that error.
        !matches!(active.should_roll(&incoming, now_ms), Ok(None))
    }
}
