//! The background jobs that a [`Store`](crate::Store) and [`Logs`](crate::Logs) both run on each of their logs.
//!
//! A function that returns a `Due` is the body of a job, and the result says when it should run again. `retry` is the
//! time at which a job that finds its log busy tries again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::compaction::{Step, StoreCleaner};
use crate::error::Error;
use crate::io::Freeing;
use crate::log::{Log, LogConfig};
use crate::scheduler::Due;
use crate::segment::segment::Segment;

/// The next multiple of `tick` after `opened`, so that the changes of all partitions share one wake-up.
pub(crate) fn next_tick(opened: Instant, tick: Duration) -> Due {
    let now = Instant::now();
    let into_tick = now.duration_since(opened).as_nanos() % tick.as_nanos();
    Due::At(now + tick - Duration::from_nanos(into_tick as u64))
}

/// Whether a log's settings permit a pass as soon as most of the log is dead, before Kafka's rules ask for one.
pub(crate) fn may_compact_early(config: &LogConfig) -> bool {
    // Early compaction would delay retention: each pass merges old records with new ones, and retention deletes only
    // whole segments.
    let has_retention =
        config.cleanup_policy.delete && (config.retention_ms >= 0 || config.retention_bytes >= 0);
    config.cleanup_policy.compact && config.min_compaction_lag_ms <= 0 && !has_retention
}

/// Runs a compaction pass if one is due. `schedule` gets each other log that the cleaner must now look at.
pub(crate) fn compact(
    cleaner: &StoreCleaner,
    log: &Arc<Log>,
    retry: &dyn Fn() -> Due,
    schedule: &dyn Fn(&Log),
) -> Option<Due> {
    let step = cleaner.step(log);
    // All logs share one allowance for dead bytes, and this log may have reduced the share of others.
    cleaner.take_logs_with_smaller_share().iter().for_each(|other| schedule(other));
    match step {
        Step::Compacted => Some(Due::Now),
        Step::Idle(next_ms) => next_ms.map(Due::WallClock),
        Step::Blocked => Some(retry()),
        Step::Postponed => None,
    }
}

/// Deletes the segments that are below the log start offset or exceed the limits.
pub(crate) fn apply_retention(
    cleaner: &StoreCleaner,
    log: &Log,
    now_ms: i64,
    retry: &dyn Fn() -> Due,
) -> Result<Option<Due>, Error> {
    let delete = || log.delete_old_segments(now_ms);
    // Retention must not overlap a compaction pass. If a pass is running, the result is `None`.
    let result = if log.config().cleanup_policy.compact {
        cleaner.between_passes(log, delete)
    } else {
        Some(delete())
    };
    match result {
        Some(Ok(_)) => Ok(log.next_retention_ms()?.map(Due::WallClock)),
        Some(Err(error)) => Err(error),
        None => Ok(Some(retry())),
    }
}

/// When to run the job that removes the files of a log's deleted segments. `next_removal_ms` is the earliest time at
/// which the `file.delete.delay.ms` of such a segment ends.
pub(crate) fn removal_due(log: &Log, next_removal_ms: Option<i64>) -> Option<Due> {
    let due_ms = next_removal_ms?;
    // The delay can be skipped, because readers hold their files open and so are not affected by an unlink.
    Some(if log.reclaim_settings().skips_delete_delay { Due::Now } else { Due::WallClock(due_ms) })
}

/// Unlinks the files of the deleted segments that are due. Their disk space is left to `freeing`, which can start once
/// `release` has dropped each segment.
pub(crate) fn remove_segments(
    log: &Log,
    now_ms: i64,
    retry: &dyn Fn() -> Due,
    freeing: &Freeing,
    release: &dyn Fn(Arc<Segment>),
) -> Result<Option<Due>, Error> {
    // Without a delay, use a time at which every deleted segment is due.
    let now_ms = if log.reclaim_settings().skips_delete_delay { i64::MAX } else { now_ms };
    let mut unlinked = Vec::new();
    let result = log.try_unlink_deleted(now_ms, freeing, &mut unlinked);
    for segment in unlinked {
        tracing::debug!(bytes = segment.written_size(), "freeing a deleted segment");
        release(segment);
    }
    result?;
    match log.needs().next_removal_ms {
        // A segment is still due, because compaction was replacing segment files and nothing was unlinked.
        Some(due_ms) if due_ms <= now_ms => Ok(Some(retry())),
        due_ms => Ok(due_ms.map(Due::WallClock)),
    }
}

pub(crate) fn expire_producers(log: &Log, now_ms: i64) -> Option<Due> {
    log.remove_expired_producers(now_ms);
    log.next_producer_expiry_ms().map(Due::WallClock)
}
