//! Splits a segment in two at a given offset. The cleaner works on whole segments, so this lets it compact right up to
//! that offset.

use std::ops::ControlFlow;

use redrive::Error;
use redrive::internals::Frame;
use redrive::log::{AppendError, Log};
use redrive::types::Offset;

/// The most bytes of batches after the split point. They are held in memory, so a log with more is not split.
const TAIL_BYTES_MAX: usize = 64 << 20;
/// A time at which no producer has expired yet.
const BEFORE_ANY_EXPIRATION_MS: i64 = 0;
/// The current leader epoch for an append that must accept batches of every epoch.
const ANY_LEADER_EPOCH: i32 = i32::MAX;

/// Starts a new segment at the batch that contains `offset`, by truncating the log there and appending the same batches
/// again. A crash would lose those batches, so the log must be a private copy.
pub(super) fn split_at(log: &Log, offset: Offset, now_ms: i64) -> Result<(), Error> {
    let Some(tail) = read_tail(log, offset)? else { return Ok(()) };
    let (start, _) = tail[0];
    let high_watermark = log.high_watermark();
    let refused = |error| match error {
        AppendError::Log(error) => error,
        other => Error::Config {
            reason: format!("cannot split {} at offset {start}: {other}", log.topic_partition()),
        },
    };

    let last_epoch = log.leader_epochs().latest_epoch();
    // Truncating reloads the producer state, which must not expire any producer.
    log.truncate_to(start, BEFORE_ANY_EXPIRATION_MS)?;
    log.roll(now_ms)?;
    for (_, batch) in &tail {
        // Append one batch at a time, so that the transaction index gets exact last stable offsets.
        log.append_as_follower(batch, ANY_LEADER_EPOCH, now_ms).map_err(refused)?;
    }

    // If the last leader epoch has no batch yet, the truncation has removed it and no append has restored it.
    if let Some(epoch) = last_epoch {
        log.assign_leader_epoch(epoch).map_err(refused)?;
    }
    log.update_high_watermark(high_watermark).map(drop)
}

/// The base offset and bytes of each batch.
type Tail = Vec<(Offset, Vec<u8>)>;

/// Reads the batches from `offset` on. Returns `None` if no split is needed, if they are too large, or if appending
/// them again would not restore the log.
fn read_tail(log: &Log, offset: Offset) -> Result<Option<Tail>, Error> {
    let view = log.view();
    let first = view.segments().partition_point(|segment| segment.base_offset() <= offset).saturating_sub(1);
    let segments = &view.segments()[first..];
    let mut tail = Tail::new();
    let mut bytes = 0;
    let mut has_legacy_message = false;
    let mut end = offset;
    for segment in segments {
        segment.visit_from(offset, |found| {
            // Messages of magic 0 or 1 cannot be appended.
            let Frame::Batch(batch) = &found.frame else {
                has_legacy_message = true;
                return Ok(ControlFlow::Break(()));
            };
            bytes += batch.size();
            end = batch.last_offset().next();
            tail.push((batch.base_offset(), batch.bytes().to_vec()));
            Ok(if bytes > TAIL_BYTES_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        if has_legacy_message || bytes > TAIL_BYTES_MAX {
            return Ok(None);
        }
    }

    // A split is needed only if the segment has something to compact before the tail. A tail that starts after `offset`
    // follows a gap, which shows that its segment was compacted before.
    let first_compactable = segments[0].base_offset().max(log.log_start_offset());
    let is_needed = tail.first().is_some_and(|(start, _)| first_compactable < *start && *start <= offset);
    Ok((is_needed && end == log.log_end_offset()).then_some(tail))
}
