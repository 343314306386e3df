//! The operations of a workload, and their calls on a log.

use std::ops::ControlFlow;

use redrive::compaction::{Cleaner, CleaningRange, CleaningReport};
use redrive::internals::CoordinatorRecord;
use redrive::log::validate::AppendOrigin;
use redrive::log::{AppendError, Appended, LeaderRequest, Log};
use redrive::types::Offset;

use crate::harness::log::{request, with_map_for};
use crate::models::partition::Batch;

/// A way to draw an [`Operation`]. Weights and counts refer to these.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A leader's batch without a producer.
    Plain,
    /// A leader's batch of an idempotent producer.
    Idempotent,
    /// A leader's batch within a transaction.
    Transactional,
    /// The marker of an open transaction.
    Marker,
    /// A marker of a producer without an open transaction.
    SpareMarker,
    /// A producer's newest batch again, as after a lost response.
    Retry,
    /// A batch with an old producer epoch.
    Fenced,
    /// A follower's append of batches of all those kinds, sometimes with gaps.
    Follow,
    /// A coordinator's records.
    Coordinate,
    /// A leader epoch that starts with the next batch.
    NextEpoch,
    /// A leader epoch that starts at once.
    AssignEpoch,
    /// A new segment.
    Roll,
    /// A flush up to any offset, or nearly to the end.
    Flush,
    /// A sync of all batches.
    Sync,
    /// The high watermark is set to any offset, also outside the log.
    SetHighWatermark,
    /// The high watermark rises by a random amount.
    RaiseHighWatermark,
    /// The high watermark rises to the log end.
    Replicate,
    /// A truncation after one of the last batches.
    TruncateAtBoundary,
    /// A truncation of the last few offsets.
    TruncateTail,
    /// A truncation of all but the first few offsets.
    TruncateToHead,
    /// A truncation at a marker that compaction has removed, whose transaction began below the log start.
    TruncateAtRemovedMarker,
    /// A truncation to any offset from the log start on.
    TruncateAnywhere,
    /// A full truncation to an offset inside or above the log.
    Reset,
    /// The log start rises to the end of one of the last replicated batches.
    DeleteToBoundary,
    /// The log start rises by up to a quarter of the replicated offsets.
    DeleteSome,
    /// The log start rises by up to a third of the stable offsets.
    DeleteStable,
    /// The log start rises to just below the high watermark.
    DeleteMost,
    /// The removal of deleted files, now or after any delay.
    RemoveDeleted,
    /// A recovery checkpoint.
    CheckpointRecovery,
    /// A step of the clock.
    AdvanceClock,
    /// The removal of idle producers.
    ExpireProducers,
    /// A pass of the cleaner with a small or large map.
    Compact,
    /// A pass by another program.
    CompactElsewhere,
    /// The offset checkpoints of the log directory.
    CheckpointOffsets,
    /// The background jobs that are due.
    RunJobs,
    /// A restart after a close.
    CleanRestart,
    /// A restart without a close.
    UncleanRestart,
}

/// One step of a workload. The last four need more than an open log, so the suite that owns the log performs them.
#[derive(Clone, Debug)]
pub enum Operation {
    /// A leader appends a batch.
    Lead(Batch),
    /// A leader gets a batch again, and must recognize it.
    Retry(Batch),
    /// A leader gets a batch that it must refuse for its producer epoch.
    Fenced(Batch),
    /// A follower appends batches.
    Follow(Vec<Batch>),
    /// A coordinator appends the record of each batch.
    Coordinate(Vec<Batch>),
    /// Later batches have this leader epoch.
    NewEpoch {
        /// The epoch.
        epoch: i32,
        /// Whether it starts at the log end, without waiting for a batch.
        is_assigned: bool,
    },
    /// [`Log::roll`]
    Roll,
    /// [`Log::flush`]
    Flush(i64),
    /// [`Log::sync`]
    Sync,
    /// [`Log::update_high_watermark`]
    SetHighWatermark(i64),
    /// [`Log::increment_high_watermark`]
    RaiseHighWatermark(i64),
    /// [`Log::truncate_to`]
    Truncate(i64),
    /// The log is emptied, and restarts at this offset.
    Reset(i64),
    /// The log start offset rises.
    Delete {
        /// The new log start offset.
        start: i64,
        /// Whether retention follows.
        deletes_segments: bool,
    },
    /// Deleted files are removed, as if this were the time.
    RemoveDeleted(i64),
    /// [`Log::checkpoint_recovery`]
    CheckpointRecovery,
    /// So many ms pass.
    AdvanceClock(i64),
    /// [`Log::remove_expired_producers`]
    ExpireProducers,
    /// A pass of the cleaner.
    Compact {
        /// The dirty range.
        range: CleaningRange,
        /// The capacity of the cleaner's map.
        keys_max: usize,
    },
    /// Another program compacts the closed log below this offset.
    CompactElsewhere(i64),
    /// The log directory writes its offset checkpoints.
    CheckpointOffsets,
    /// The background jobs that are due run.
    RunJobs,
    /// The log is closed or abandoned, and opened again.
    Restart {
        /// Whether it is closed.
        is_clean: bool,
    },
}

/// What a call returned.
#[derive(Debug)]
pub enum Outcome {
    /// Nothing that the model predicts.
    Done,
    /// The result of an append.
    Appended(Appended),
    /// Whether a truncation removed anything.
    Truncated(bool),
    /// The result of a deletion.
    Deleted {
        /// Whether the log start offset rose.
        has_moved: bool,
        /// The number of deleted segments.
        segments: usize,
    },
    /// The number of producers that expired.
    Expired(usize),
    /// The report of a pass.
    Compacted(CleaningReport),
}

impl Operation {
    /// Whether only the owner of the log can perform it.
    pub fn needs_owner(&self) -> bool {
        matches!(
            self,
            Self::CompactElsewhere(_) | Self::CheckpointOffsets | Self::RunJobs | Self::Restart { .. }
        )
    }

    /// Makes the calls. `now_ms` is the Unix time in ms.
    ///
    /// # Errors
    /// The error of the call that failed.
    pub fn perform(&self, log: &Log, now_ms: i64) -> Result<Outcome, AppendError> {
        match *self {
            Self::Lead(ref batch) | Self::Retry(ref batch) | Self::Fenced(ref batch) => {
                return lead(log, batch, now_ms).map(appended);
            }
            Self::Follow(ref batches) => {
                let bytes = batches.iter().map(Batch::bytes).collect::<Vec<_>>().concat();
                return log.append_as_follower(&bytes, i32::MAX, now_ms).map(appended);
            }
            Self::Coordinate(ref batches) => return coordinate(log, batches, now_ms).map(appended),
            Self::NewEpoch { epoch, is_assigned: true } => _ = log.assign_leader_epoch(epoch)?,
            Self::NewEpoch { is_assigned: false, .. } | Self::AdvanceClock(_) => {}
            Self::Roll => _ = log.roll(now_ms)?,
            Self::Flush(offset) => log.flush(Offset(offset))?,
            Self::Sync => log.sync()?,
            Self::SetHighWatermark(offset) => {
                let set = log.update_high_watermark(Offset(offset))?;
                assert_eq!(set, log.high_watermark(), "the result of {self:?}");
            }
            Self::RaiseHighWatermark(offset) => _ = log.increment_high_watermark(Offset(offset))?,
            Self::Truncate(offset) => {
                return Ok(Outcome::Truncated(log.truncate_to(Offset(offset), now_ms)?));
            }
            Self::Reset(offset) => log.truncate_fully_and_start_at(Offset(offset), None, now_ms)?,
            Self::Delete { start, deletes_segments } => {
                let has_moved = log.increment_log_start_offset(Offset(start))?;
                let segments = if deletes_segments { log.delete_old_segments(now_ms)?.count() } else { 0 };
                return Ok(Outcome::Deleted { has_moved, segments });
            }
            Self::RemoveDeleted(time_ms) => _ = log.remove_deleted(time_ms)?,
            Self::CheckpointRecovery => {
                // With a low limit, a few producers suffice for idle ones, version 2 of the file and deferred snapshots.
                log.keep_active_producers([0, 1, 1024][log.log_end_offset().0 as usize % 3]);
                log.checkpoint_recovery(0)?;
            }
            Self::ExpireProducers => return Ok(Outcome::Expired(log.remove_expired_producers(now_ms))),
            Self::Compact { range, keys_max } => {
                // Only a segment of several parts starts threads.
                let threads = std::num::NonZero::new(3).expect("not zero");
                let mut cleaner = Cleaner::new(&with_map_for(keys_max))?.with_threads(threads);
                let report = cleaner.clean(log, range, now_ms, &|_| ControlFlow::Continue(()))?;
                return Ok(Outcome::Compacted(report));
            }
            Self::CompactElsewhere(_) | Self::CheckpointOffsets | Self::RunJobs | Self::Restart { .. } => {
                panic!("the suite must perform {self:?}")
            }
        }
        Ok(Outcome::Done)
    }
}

fn appended(appended: Option<Appended>) -> Outcome {
    appended.map_or(Outcome::Done, Outcome::Appended)
}

fn lead(log: &Log, batch: &Batch, now_ms: i64) -> Result<Option<Appended>, AppendError> {
    let origin = if batch.is_control() { AppendOrigin::Coordinator } else { AppendOrigin::Client };
    let request = LeaderRequest { origin, ..request(batch.partition_leader_epoch, now_ms) };
    // A producer knows neither the offset nor the leader epoch, which no checksum covers.
    let mut sent = batch.bytes().to_vec();
    sent[..8].fill(0);
    sent[12..16].fill(0xff);
    log.append_as_leader(&mut sent, &request)
}

fn coordinate(log: &Log, batches: &[Batch], now_ms: i64) -> Result<Option<Appended>, AppendError> {
    let records = batches.iter().map(|batch| CoordinatorRecord {
        timestamp_ms: batch.base_timestamp,
        key: batch.records[0].key.as_deref().expect("a key"),
        value: batch.records[0].value.as_deref(),
    });
    log.append_as_coordinator(records, batches[0].partition_leader_epoch, now_ms)
}
