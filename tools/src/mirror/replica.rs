//! A mirror's local copy of one partition, and the rules that keep it equivalent to the leader's log.
//!
//! A copy that may be wrong is *invalid*, and is fetched again from the start. Truncating it would not be enough: the
//! cleaner may have removed older records in favour of newer records that the new leader has lost.
//!
//! A *gap* is a range of offsets that the cleaner removed before they were fetched. It makes the copy wrong if it held
//! the tombstone of a record that was copied earlier. A *first copy* is one that starts from an empty log. If it takes
//! so long that tombstones may have expired, it is repeated, and two copies with equal gaps *confirm* each other.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use kafka_protocol::messages::fetch_response::PartitionData;
use redrive::Error;
use redrive::log::{AppendError, Log};
use redrive::log_dir::files::Uuid;
use redrive::segment::SegmentFileKind;
use redrive::types::Offset;

use super::gaps::{Compaction, DEFAULT_DELETE_RETENTION_MS, Gaps, Tally, may_expire};
use super::retention::Retention;
use crate::cluster::{ClusterError, Leader};
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::input::manifest::{Missed, MissedCause, PartitionState};
use crate::input::partition::segment_path;
use crate::output::text::now_ms;

/// The most restarts of a copy without catching up in between.
const RESTARTS_MAX: u32 = 5;
/// After this many restarts, a copy is kept even if it does not match the previous copy. The offsets that it may have
/// missed are then recorded.
const CONFIRMATIONS_MAX: u32 = 3;
/// The `as_of_ms` of a copy that must be treated as arbitrarily old.
const NEVER_UP_TO_DATE: i64 = 0;

pub(super) struct PartitionCopy {
    pub(super) log: Arc<Log>,
    /// The topic id, if the cluster reports it. It is `None` for a coordinator's topic, which users do not delete and
    /// create again.
    pub(super) topic_id: Option<Uuid>,
    /// The progress that is saved in the mirror's manifest. Its `as_of_ms` is the time at which the copy was last up to
    /// date, and its `missed` has the gaps that may have held a tombstone.
    pub(super) state: PartitionState,
    pub(super) leader_epoch: i32,
    /// The leader epoch in which the copy was last compared with the leader's log.
    pub(super) checked_epoch: Option<i32>,
    pub(super) target: Option<CatchUpTarget>,
    /// Whether a target was reached in this run.
    pub(super) has_caught_up: bool,
    /// Whether the command needs this partition.
    pub(super) is_wanted: bool,
    /// The reason why the copy must restart.
    pub(super) invalid: Option<&'static str>,
    pub(super) failing: Option<FailureStreak>,
    /// Whether records were fetched by the topic's name since the topic id was last checked. If the topic was created
    /// again, such records may come from the new topic.
    pub(super) needs_topic_id_check: bool,
    pub(super) fetched_bytes: u64,
    /// The records that [`trim`](Self::trim) may delete without a backup.
    pub(super) retention: Retention,
    /// Whether the log has records from an earlier run, or has been complete. The user may then rely on its records, so
    /// they are backed up before they are removed.
    is_saved: bool,
    restarts: u32,
    /// The gaps so far. It is set only during a first copy that began in this run, from the present leader.
    tally: Option<Tally>,
    /// The gaps of the previous copy, if the present copy was started to confirm them.
    earlier_tally: Option<Tally>,
}

/// An offset that a copy must reach to have caught up.
#[derive(Clone, Copy)]
pub(super) struct CatchUpTarget {
    pub(super) offset: i64,
    /// The Unix time in ms at which `offset` was the high watermark.
    pub(super) as_of_ms: i64,
}

/// Consecutive retriable errors of one partition.
pub(super) struct FailureStreak {
    /// The time of the first error.
    pub(super) since: Instant,
    pub(super) last_error: String,
}

/// The circumstances of a Fetch response.
pub(super) struct FetchContext {
    pub(super) sent_ms: i64,
    pub(super) compaction: Compaction,
    /// The start of the run.
    pub(super) started_ms: i64,
    /// Whether the response has no records for the partition, although neither a quota nor a size limit explains that.
    pub(super) is_empty: bool,
    /// The leader has confirmed that it has no record from the end of the copy to the high watermark.
    pub(super) ends_in_gap: bool,
    /// The leader has checked the topic id.
    pub(super) has_topic_id: bool,
}

impl PartitionCopy {
    pub(super) fn new(
        log: Arc<Log>,
        topic_id: Option<Uuid>,
        state: PartitionState,
        is_damaged: bool,
    ) -> Self {
        let invalid = if is_damaged || log.log_end_offset().0 < state.end_offset {
            Some("the local copy has lost records")
        } else if state.missed.is_some_and(|missed| missed.cause == MissedCause::DuringCopy) {
            Some("the last copy may have missed tombstones")
        } else {
            None
        };
        let is_internal = Coordinator::of_topic(&log.topic_partition().topic).is_some();
        Self {
            is_saved: log.size() > 0,
            log,
            topic_id: topic_id.filter(|_| !is_internal),
            state,
            leader_epoch: -1,
            checked_epoch: None,
            target: None,
            has_caught_up: false,
            is_wanted: true,
            invalid,
            failing: None,
            needs_topic_id_check: false,
            fetched_bytes: 0,
            retention: Retention::Nothing,
            restarts: 0,
            tally: None,
            earlier_tally: None,
        }
    }

    pub(super) fn topic(&self) -> &str {
        &self.log.topic_partition().topic
    }

    /// Notes the current leader, and returns whether it is another broker than before.
    pub(super) fn set_leader(&mut self, leader: Leader) -> bool {
        let has_moved = leader.id != self.state.leader;
        if has_moved && !self.state.complete {
            // Treat the unfinished copy as arbitrarily old, so that any further gap counts as a risk.
            // Each broker compacts independently. The new leader may long ago have dropped tombstones that the old
            // leader still had.
            self.state.as_of_ms = NEVER_UP_TO_DATE;
            self.tally = None;
        }
        if has_moved || leader.epoch != self.leader_epoch {
            self.target = None;
            self.earlier_tally = None;
        }
        self.state.leader = leader.id;
        self.leader_epoch = leader.epoch;
        has_moved
    }

    /// Follows the leader's log start offset.
    pub(super) fn set_log_start(&mut self, start: Offset) -> Result<(), Failure> {
        if start.0 < 0 || start == self.log.log_start_offset() {
            return Ok(());
        }
        if self.log.size() == 0 {
            self.log.truncate_fully_and_start_at(start, None, now_ms())?;
        } else if (self.log.log_start_offset()..=self.log.high_watermark()).contains(&start) {
            self.log.increment_log_start_offset(start)?;
            // A missed tombstone no longer matters once the log starts after it, because the records that it deletes
            // are gone too.
            self.state.missed.take_if(|missed| missed.to_offset <= start.0);
        } else if start > self.log.log_start_offset() {
            self.invalidate("retention or DeleteRecords has deleted records before they were copied");
        } else {
            self.invalidate("the leader's log starts before the copy");
        }
        Ok(())
    }

    /// Applies this partition's part of a Fetch response.
    pub(super) fn apply(&mut self, data: &PartitionData, context: &FetchContext) -> Result<(), Failure> {
        if let Err(error) = ClusterError::check(data.error_code) {
            return self.fail(error);
        }

        let earlier_failures = self.failing.take();
        // Before appending, check whether the gaps in the response make the copy invalid.
        let records = data.records.as_deref().unwrap_or_default();
        let position = self.log.log_end_offset().0;
        let ends_in_gap = context.ends_in_gap;
        // `empty_until` is the end of a gap that an earlier response has shown at the end of the copy.
        let next = position.max(self.state.empty_until.unwrap_or(0));
        let gaps = match ends_in_gap {
            true => Gaps::whole(next..data.high_watermark),
            false => Gaps::find(records, next, data.high_watermark),
        };

        // This response begins a first copy.
        if self.log.size() == 0 && !self.state.complete {
            self.state.as_of_ms = context.sent_ms;
            self.state.delete_retention_ms = context.compaction.delete_retention_ms;
            self.tally = Some(Tally::new(position));
        }
        if let Some(gaps) = &gaps {
            self.account_for(gaps, context);
        }
        if self.invalid.is_some() {
            return Ok(());
        }

        if self.topic_id.is_some() && !context.has_topic_id && !records.is_empty() {
            self.needs_topic_id_check = true;
        }
        self.append(records)?;
        // The copy now has every record below `reached`.
        let reached = if ends_in_gap { data.high_watermark } else { self.log.log_end_offset().0 };
        let known_until = reached.max(next);
        self.state.empty_until = (known_until > self.log.log_end_offset().0).then_some(known_until);

        let latest = CatchUpTarget { offset: data.high_watermark, as_of_ms: context.sent_ms };
        // A gap may mean that the cleaner has removed a key's record in favour of a record beyond the target. That
        // newer record is below the present high watermark, so move the target there. The copy has every key once it
        // reaches a target without a further gap.
        if gaps.is_some() && self.target.is_some_and(|target| target.offset < latest.offset) {
            self.target = Some(latest);
        }

        if let Some(target) = self.target
            && reached >= target.offset
        {
            self.end_first_copy();
            if self.invalid.is_some() {
                return Ok(());
            }
            if reached >= latest.offset {
                // The copy is fully up to date, so earlier values of the retention no longer matter.
                self.state.delete_retention_ms = context.compaction.delete_retention_ms;
                self.state.as_of_ms = latest.as_of_ms;
            } else {
                self.state.as_of_ms = target.as_of_ms;
            }
            self.state.complete = true;
            self.is_saved = true;
            self.has_caught_up = true;
            self.restarts = 0;
            self.target = Some(latest);
        } else if context.is_empty {
            // An empty response before the target is one more failure, so it continues the earlier ones.
            self.failing = earlier_failures;
            return self.fail(ClusterError::Retriable(format!(
                "broker {} returns no records at offset {position}, before the end of its log; check that broker's log and, \
                 with tiered storage, remote.fetch.max.wait.ms and the remote fetch quota",
                self.state.leader
            )));
        }
        self.set_log_start(Offset(data.log_start_offset))
    }

    /// Notes the topic's present settings. The lowest retention since the copy was last up to date counts, unless the
    /// user has declared a value.
    pub(super) fn set_compaction(&mut self, compaction: Compaction) {
        let seen_ms = self.state.delete_retention_ms.unwrap_or(DEFAULT_DELETE_RETENTION_MS);
        let earlier = if compaction.is_declared { None } else { self.state.delete_retention_ms };
        self.state.delete_retention_ms = earlier.into_iter().chain(compaction.delete_retention_ms).min();

        let has_gap_between_runs =
            self.state.missed.is_some_and(|missed| missed.cause == MissedCause::BetweenRuns);
        if compaction.is_declared && has_gap_between_runs {
            // The earlier runs were frequent enough for the retention that they saw. If the user declares at least that
            // retention, they missed nothing. With a lower one, they may have missed a tombstone.
            match compaction.delete_retention_ms >= Some(seen_ms) {
                true => self.state.missed = None,
                false => self.invalidate("--delete-retention-ms is lower than earlier runs assumed"),
            }
        }
    }

    /// Marks the copy as having records that the leader lacks.
    pub(super) fn diverge(&mut self) {
        self.invalidate("the leader's log was truncated");
    }

    /// Compares the cluster's current topic id with the copy's, and invalidates a copy that may mix records of two
    /// topics.
    pub(super) fn check_topic_id(&mut self, topic_id: Uuid) {
        if self.needs_topic_id_check && self.topic_id != Some(topic_id) {
            self.invalidate("the topic was created again during the copy");
        }
        self.needs_topic_id_check = false;
    }

    /// The saved `.log` files that [`restart`](Self::restart) would delete.
    pub(super) fn lost_by_restart(&self) -> Vec<PathBuf> {
        let count = if self.invalid.is_some() { self.log.segments_count() } else { 0 };
        self.saved_segments(count, Retention::Nothing)
    }

    /// The saved `.log` files that [`trim`](Self::trim) would delete, although they have not expired.
    pub(super) fn lost_by_trim(&self) -> Vec<PathBuf> {
        // A segment is below the log start offset if the next one starts at or below it.
        let start = self.log.log_start_offset();
        let successors = self.log.segment_base_offsets().into_iter().skip(1);
        self.saved_segments(successors.take_while(|base| *base <= start).count(), self.retention)
    }

    /// The files of those of the first `count` segments that have saved records which `retention` cannot have deleted.
    fn saved_segments(&self, count: usize, retention: Retention) -> Vec<PathBuf> {
        let has_expired = |newest_ms: i64| retention.may_delete(now_ms().saturating_sub(newest_ms));
        let view = self.log.view();
        let saved = view.segments().iter().take(count).filter(|segment| self.is_saved && segment.size() > 0);
        saved
            .filter(|segment| !segment.largest_timestamp().is_ok_and(has_expired))
            .map(|segment| segment_path(&self.log.directory(), segment.base_offset(), SegmentFileKind::Log))
            .collect()
    }

    /// Deletes the segments below the log start offset, and the state of idle producers.
    pub(super) fn trim(&self) -> Result<(), Error> {
        self.log.remove_expired_producers(now_ms());
        self.log.delete_segments_below_start(now_ms())?;
        self.log.remove_deleted(now_ms()).map(drop)
    }

    /// Records a retriable error, or returns a fatal one.
    pub(super) fn fail(&mut self, error: ClusterError) -> Result<(), Failure> {
        let ClusterError::Retriable(text) = error else { return Err(self.failure(&error.to_string())) };
        tracing::debug!(partition = self.state.partition, error = ?text, "retrying");
        let since = self.failing.take().map_or_else(Instant::now, |failing| failing.since);
        self.failing = Some(FailureStreak { since, last_error: text });
        Ok(())
    }

    /// The state for the manifest. An invalid copy is saved as incomplete and stale before it is emptied.
    pub(super) fn saved_state(&self) -> PartitionState {
        let end_offset = self.log.log_end_offset().0;
        match self.invalid {
            Some(_) => PartitionState {
                partition: self.state.partition,
                leader: self.state.leader,
                ..Default::default()
            },
            None => PartitionState { end_offset, ..self.state },
        }
    }

    /// Empties an invalid copy, so that it is fetched again from the start.
    pub(super) fn restart(&mut self, reason: &str) -> Result<(), Failure> {
        if self.restarts == RESTARTS_MAX {
            return Err(self.failure(&format!(
                "gave up after {RESTARTS_MAX} restarts because {reason}; retry on a stable cluster, or with a higher --max-rate"
            )));
        }
        self.log.truncate_fully_and_start_at(Offset(0), None, now_ms())?;
        self.log.remove_deleted(now_ms())?;
        self.state = self.saved_state();
        self.invalid = None;
        self.is_saved = false;
        self.target = None;
        self.restarts += 1;
        Ok(())
    }

    pub(super) fn failure(&self, reason: &str) -> Failure {
        Failure::Input(format!("cannot copy {}: {reason}", self.log.topic_partition()))
    }

    fn invalidate(&mut self, reason: &'static str) {
        self.invalid = Some(reason);
        self.has_caught_up = false;
        self.tally = None;
        self.earlier_tally = None;
    }

    /// Decides what gaps mean for the copy. If it has probably missed a tombstone, it becomes invalid. If it only may
    /// have, the gaps are recorded.
    fn account_for(&mut self, gaps: &Gaps, context: &FetchContext) {
        if let Some(tally) = &mut self.tally {
            tally.add(gaps);
        }
        // An empty copy has no record whose tombstone could be missed.
        if self.log.size() == 0 {
            return;
        }

        // Whether the copy was last up to date before this run began.
        let is_resumed = self.state.as_of_ms < context.started_ms;
        // An unknown retention is assumed to be the default only for the coordinators' topics. Users often shorten it
        // for their own topics.
        let is_retention_unknown =
            context.compaction.delete_retention_ms.is_none() && Coordinator::of_topic(self.topic()).is_none();
        // The copy is stale if a tombstone may have expired since the copy was last up to date.
        let is_stale = self.state.as_of_ms == NEVER_UP_TO_DATE
            || (is_resumed && is_retention_unknown)
            || may_expire(now_ms().saturating_sub(self.state.as_of_ms), self.state.delete_retention_ms);

        if is_stale && self.tally.is_some() {
            // A first copy would be no faster after a restart. Finish it, so that a second copy can confirm it.
            self.record_missed(gaps, MissedCause::DuringCopy);
        } else if is_stale {
            self.invalidate(
                "the cleaner may have removed tombstones that were not copied yet (delete.retention.ms)",
            );
        } else if is_resumed && !context.compaction.is_declared {
            // The retention may have been lower for a while between the runs, which the mirror could not observe.
            self.record_missed(gaps, MissedCause::BetweenRuns);
        }
    }

    fn record_missed(&mut self, gaps: &Gaps, cause: MissedCause) {
        let first = Missed { from_offset: gaps.span.start, to_offset: gaps.span.end, cause };
        let missed = self.state.missed.get_or_insert(first);
        missed.to_offset = missed.to_offset.max(gaps.span.end);
        missed.cause = missed.cause.max(cause);
    }

    /// Handles the end of a first copy that took too long to rule out expired tombstones. If it matches the previous
    /// copy, nothing was missed. Otherwise it is copied again.
    fn end_first_copy(&mut self) {
        let earlier = self.earlier_tally.take();
        let Some(tally) = self.tally.take() else { return };
        if self.state.missed.is_none() {
            return;
        }

        if earlier.is_some_and(|earlier| tally.confirms(earlier)) {
            self.state.missed = None;
        } else if self.restarts < CONFIRMATIONS_MAX {
            self.invalidate(
                "delete.retention.ms is so short that only two equal copies rule out a missed tombstone",
            );
            self.earlier_tally = Some(tally);
        }
    }

    fn append(&mut self, records: &[u8]) -> Result<(), Failure> {
        if records.is_empty() {
            return Ok(());
        }
        // No epoch check is needed here: the leader has checked the request's epoch, and a consumer sees only committed
        // batches.
        let appended = match self.log.append_as_follower(records, i32::MAX, now_ms()) {
            Ok(appended) => appended,
            Err(AppendError::Log(error)) => return Err(Failure::Engine(error)),
            Err(error) => {
                return Err(self.failure(&format!(
                    "broker {} sent an invalid batch for offset {}: {error}; run `redrive verify` on that broker",
                    self.state.leader,
                    self.log.log_end_offset()
                )));
            }
        };

        self.fetched_bytes += appended.map_or(0, |appended| appended.info.bytes as u64);
        self.log.update_high_watermark(self.log.log_end_offset())?;
        self.log.start_writeback();
        Ok(())
    }
}
