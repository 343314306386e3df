//! Compaction of `__transaction_state` from a replayed index instead of a key map.
//!
//! A replay finds the newest record of every id, however many there are. The cleaner then keeps the records at those
//! positions. If the replay fails or the log changes in a way that outdates the index, the cleaner compacts by key
//! instead.

use std::ops::ControlFlow;
use std::path::PathBuf;

use super::cleaner::Cleaner;
use super::types::{CleaningRange, CleaningReport};
use crate::format::error::Error;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::Offset;
use crate::log::Log;
use crate::replay::{Cancel, OpenLogLoad, Replay};

impl Cleaner {
    /// Runs a pass with the faster method. That is [`Cleaner::clean_indexed`] if nearly all of the log is dirty and most of
    /// it is superseded, or if the key map may be too small. Otherwise it is [`Cleaner::clean`].
    pub(crate) fn clean_fastest(
        &mut self,
        log: &Log,
        range: CleaningRange,
        now_ms: i64,
        pace: &dyn Fn(u64) -> ControlFlow<()>,
    ) -> Result<CleaningReport, Error> {
        let prefers_index =
            log.topic_partition().topic == TRANSACTION_STATE_TOPIC && self.prefers_index(log, range);
        let method = if prefers_index { Self::clean_indexed } else { Self::clean };
        method(self, log, range, now_ms, pace)
    }

    /// Like [`clean`](Self::clean), but finds the live records of `__transaction_state` by replaying it to the end of
    /// the range. That compares ids exactly and always takes one pass. It needs up to 45 bytes per id
    /// instead of the key map. The log may be served or followed concurrently.
    ///
    /// Other topics, and logs with records that replay skips or refuses, are compacted by key.
    ///
    /// # Errors
    /// The same as for `clean`.
    pub fn clean_indexed(
        &mut self,
        log: &Log,
        range: CleaningRange,
        now_ms: i64,
        pace: &dyn Fn(u64) -> ControlFlow<()>,
    ) -> Result<CleaningReport, Error> {
        let _gate = log.compaction.enter()?;

        // If the log has producer state, each producer's last batch must be kept too. Only a pass by key does that.
        let is_suitable =
            log.topic_partition().topic == TRANSACTION_STATE_TOPIC && log.last_records()?.is_empty();
        if is_suitable {
            let report = self.try_clean_from_replay(log, range.first_uncleanable_offset, now_ms, pace)?;
            if let Some(report) = report {
                return Ok(report);
            }
        }

        self.clean(log, range, now_ms, pace)
    }

    /// Replays the log up to `end`, and keeps only the records that the resulting index points at. Returns `None` if
    /// the caller must compact by key instead.
    fn try_clean_from_replay(
        &mut self,
        log: &Log,
        end: Offset,
        now_ms: i64,
        pace: &dyn Fn(u64) -> ControlFlow<()>,
    ) -> Result<Option<CleaningReport>, Error> {
        let replay = Replay::open(log.storage(), Vec::<PathBuf>::new())?;
        let replay = replay.limits(log.limits()).threads_at_most(self.threads());
        // Replay only up to `end`. The index that serves requests has newer records, which may still be truncated and
        // so must not supersede older ones.
        let replay_to_end = || replay.clone().of_log(log, Some(end));
        let Ok(index) = <OpenLogLoad>::new(log, &replay_to_end, &mut (), &Cancel::new()) else {
            return Ok(None);
        };
        let Ok(live) = index.outcome.live_positions() else { return Ok(None) };

        let covers_whole_stable_segments = index.end() == end
            && end <= log.last_stable_offset()
            && log.segment_base_offsets().contains(&end);
        if !covers_whole_stable_segments {
            return Ok(None);
        }
        if pace(index.bytes()).is_break() {
            return Err(Error::Cancelled);
        }

        // Newer records must be durable before the ones they supersede are deleted.
        log.sync()?;

        // The cleaner calls this before it swaps in each segment, so an outdated index stops the pass.
        let pace_while_valid = |bytes| if index.is_valid(log) { pace(bytes) } else { ControlFlow::Break(()) };
        let version_before = log.settled_view()?.version();
        let may_be_truncated = || match log.settled_view() {
            Ok(view) => view.version().is_truncated_since(&version_before),
            Err(_) => true,
        };
        match self.clean_by_positions(log, end, &live, now_ms, &pace_while_valid) {
            // The log changed under the pass, so fall back to a pass by key. That pass tolerates truncation of the
            // active segment, and a new log start offset.
            Err(_) if !index.is_valid(log) || may_be_truncated() => Ok(None),
            result => result.map(Some),
        }
    }
}
