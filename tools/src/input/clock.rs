//! The reference time from which all commands compute ages.
//!
//! A copy of a log does not get older: a transaction that had been open for a second when the copy was made is not
//! overdue a week later. Ages therefore count from the last write to the transaction log, unless a broker is running.

use std::fmt;

use redrive::batch::{Batch, BatchFrame, Decompressor, Limits};
use redrive::io::Storage;
use redrive::log::SegmentInfo;
use redrive::log_dir::LogDir;
use redrive::offsets_log::CONSUMER_OFFSETS_TOPIC;
use redrive::transaction_log::Value;

use crate::input::log_dir::partitions_in;
use crate::output::text::{now_ms, utc};

/// The size of the first read from the end of a segment.
const WINDOW_MIN: u64 = 4 << 10;
/// The size of the largest read: four times Kafka's default limit for a batch.
const WINDOW_MAX: u64 = 4 << 20;
/// The search gives up on a segment after this many checksum mismatches.
const MISMATCHES_MAX: usize = 64;

/// A reference time and its origin.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    /// Unix time in ms.
    pub(crate) now_ms: i64,
    origin: &'static str,
}

impl Clock {
    /// Returns the first of these that applies: `now` (the value of `--now`), the wall clock if a broker is running,
    /// and the time of the last write to `topic`. In the last case, returns `None` if the topic has no readable batch.
    pub(crate) fn of(storage: &dyn Storage, now: Option<i64>, dirs: &[LogDir], topic: &str) -> Option<Self> {
        if let Some(now_ms) = now {
            return Some(Self { now_ms, origin: "set by --now" });
        }
        if dirs.iter().any(LogDir::is_held) {
            return Some(Self::wall());
        }
        let snapshots = dirs
            .iter()
            .flat_map(|dir| partitions_in(dir, topic).filter_map(|partition| dir.listing(partition).ok()));
        let is_offsets_log = topic == CONSUMER_OFFSETS_TOPIC;
        let times = snapshots.filter_map(|(log, _)| {
            log.segments.iter().rev().find_map(|segment| last_write_ms(storage, segment, is_offsets_log))
        });

        let origin = if is_offsets_log {
            "the last write to __consumer_offsets"
        } else {
            "the last write to the transaction log"
        };
        Some(Self { now_ms: times.max()?, origin })
    }

    pub(crate) fn wall() -> Self {
        Self { now_ms: now_ms(), origin: "the current time" }
    }
}

impl fmt::Display for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} UTC, {}", utc(self.now_ms), self.origin)
    }
}

/// Returns the newest time among the last batches of a segment.
///
/// This reads a window at the end of the file, and tries each position in it as the start of a batch, which its
/// checksum must confirm. If the window has no batch, it first grows and then moves towards the start of the file. That
/// needs no index, and usually only one small read.
fn last_write_ms(storage: &dyn Storage, segment: &SegmentInfo, is_offsets_log: bool) -> Option<i64> {
    let file = storage.open(&segment.path).ok()?;
    let mut end = segment.len;
    let mut window = WINDOW_MIN;
    let mut mismatches = 0;
    loop {
        let start = end.saturating_sub(window);
        let mut bytes = vec![0; (end - start) as usize];
        file.read_at(start, &mut bytes).ok()?;

        // Preallocated space holds no batches.
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        let mut at = 0;
        let mut newest = None;
        while at < used && mismatches < MISMATCHES_MAX {
            let Ok((frame, _)) = BatchFrame::parse(&bytes[at..]) else {
                at += 1;
                continue;
            };
            let Ok(batch) = frame.verify() else {
                // The bytes look like a batch header, but the checksum is wrong.
                mismatches += 1;
                at += 1;
                continue;
            };
            let time_ms = if is_offsets_log { batch.frame().max_timestamp() } else { written_ms(&batch) };
            newest = newest.max(Some(time_ms));
            at += batch.frame().size();
        }

        if newest.is_some() || start == 0 || mismatches == MISMATCHES_MAX {
            return newest;
        }
        if window < WINDOW_MAX {
            window *= 32;
        } else {
            // The windows overlap by a quarter, so that a batch on a boundary is found.
            end -= WINDOW_MAX / 4 * 3;
        }
    }
}

/// For a batch of the transaction log, returns the latest of its timestamp and the update times in its records.
fn written_ms(batch: &Batch<'_>) -> i64 {
    let mut decompressor = Decompressor::new();
    let limits = Limits::default().with_decompressed_bytes_max(WINDOW_MAX as usize);
    let records = batch.records(&mut decompressor, &limits).into_iter().flatten().map_while(Result::ok);
    let updates = records.filter_map(|record| match Value::parse(record.value?) {
        Ok(Value::Known(fields)) => Some(fields.last_update_timestamp_ms),
        _ => None,
    });
    updates.fold(batch.frame().max_timestamp(), i64::max)
}
