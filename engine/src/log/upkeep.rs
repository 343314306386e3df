//! Tells a log's owner when the log has changed, and what *upkeep* it needs: background work such as retention,
//! compaction, the expiration of producers and the removal of deleted files.

use super::changes::{LogChange, LogVersion};
use super::core::Listener;
use super::log::Log;
use super::view::LogView;
use crate::format::error::Error;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::Offset;

/// The facts that decide which upkeep a log needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Needs {
    /// Whether a whole segment is below the log start offset.
    pub(crate) has_segment_below_start: bool,
    /// Whether retention has a limit of size or age.
    pub(crate) has_retention: bool,
    pub(crate) is_compacted: bool,
    /// Whether any producer or verification could expire.
    pub(crate) has_producers: bool,
    /// Whether there are so many producers that even a small log needs a recovery checkpoint.
    pub(crate) has_many_producers: bool,
    /// The Unix time in ms at which the files of the next deleted segment may be removed.
    pub(crate) next_removal_ms: Option<i64>,
    pub(crate) has_deferred_epochs: bool,
}

impl LogView {
    pub(crate) fn version(&self) -> LogVersion {
        LogVersion { history: self.view.history.clone(), log_start: self.offsets.log_start_offset }
    }
}

impl Log {
    /// Returns a view that does not show a truncation in progress.
    ///
    /// Cost: waits for a change that is being made.
    ///
    /// # Errors
    /// [`Error::Poisoned`]; [`Error::Closed`], also if the partition was deleted.
    pub(crate) fn settled_view(&self) -> Result<LogView, Error> {
        let writer = self.lock();
        self.check_writable(&writer)?;
        Ok(self.view())
    }

    /// What has happened to the log since version `earlier`. It is for code that derives state from the log, such as a
    /// table's index, and has applied the records below `applied`. It takes no lock, and already reports a truncation
    /// that has only begun.
    pub(crate) fn change_since(&self, earlier: &LogVersion, applied: Offset) -> LogChange {
        self.view().version().change_since(earlier, applied)
    }

    /// Registers `listener`, which is then called at the first change after each [`arm_listener`](Self::arm_listener).
    /// A change is a new offset, a new list of segments, or a failure. The listener may run under the log's locks. Only
    /// the first registration has an effect.
    pub(crate) fn listen(&self, listener: impl Fn() + Send + Sync + 'static) {
        let _ = self.core.listener.set(Listener::new(listener));
    }

    /// Arms the listener for the next change. Call it before looking at the log, so that no change is missed.
    pub(crate) fn arm_listener(&self) {
        if let Some(listener) = self.core.listener.get() {
            listener.rearm();
        }
    }

    pub(crate) fn needs(&self) -> Needs {
        let writer = self.lock();
        let config = &writer.config;
        let view = self.core.view.load();
        let has_limit = config.retention_ms >= 0 || config.retention_bytes >= 0;
        Needs {
            has_segment_below_start: view
                .segments
                .get(1)
                .is_some_and(|next| next.base_offset() <= self.log_start_offset()),
            has_retention: config.cleanup_policy.delete && has_limit,
            is_compacted: config.cleanup_policy.compact,
            has_producers: writer.producers.has_expirable(),
            has_many_producers: writer.producers.is_large(),
            next_removal_ms: writer.deleted.iter().map(|(_, due_ms)| *due_ms).min(),
            has_deferred_epochs: match self.core.deferred_epochs.try_lock() {
                Some(deferred) => deferred.is_some(),
                // The lock is held while the file is written. Assume that epochs are deferred, instead of waiting.
                None => true,
            },
        }
    }

    /// The Unix time in ms at which the first segment exceeds `retention.ms`, unless a change comes first.
    pub(crate) fn next_retention_ms(&self) -> Result<Option<i64>, Error> {
        let config = self.config();
        let has_limit = config.cleanup_policy.delete && config.retention_ms >= 0;
        let view = self.view();
        let segments = view.segments();
        let first_end = segments.get(1).map_or(view.offsets.log_end_offset, |next| next.base_offset());
        let is_empty_active = segments.len() == 1 && segments[0].size() == 0;
        let is_kept = is_empty_active || first_end > view.offsets.high_watermark;
        if !has_limit || is_kept || self.topic_partition().topic == TRANSACTION_STATE_TOPIC {
            return Ok(None);
        }
        Ok(Some(
            self.retention_timestamp(&segments[0])?.saturating_add(config.retention_ms).saturating_add(1),
        ))
    }

    /// A Unix time in ms before which no producer expires, unless a change comes first.
    pub(crate) fn next_producer_expiry_ms(&self) -> Option<i64> {
        self.lock().producers.next_expiry_ms()
    }
}
