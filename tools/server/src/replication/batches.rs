//! Reads and pads partitions at batch boundaries, for replication.

use std::ops::Range;

use bytes::Bytes;
use redrive::batch::{BatchBuilder, BatchFrame};
use redrive::log::{LogView, ReadUpTo};
use redrive::store::Partition;
use redrive::types::Offset;

use super::error::{Error, Result};

/// The most bytes of batches that are read at once. It is Kafka's smallest `segment.bytes`, so that such a chunk fits
/// in a follower's segment.
pub(super) const CHUNK_BYTES: u32 = 1 << 20;

/// Copies whole batches from the front of `range`, and advances it. Returns at least one batch, unless none is left.
pub(super) fn read(log: &LogView, range: &mut Range<i64>, max_bytes: u32) -> Result<Option<Bytes>> {
    let min_one_batch = true;
    let bytes =
        log.read(Offset(range.start), max_bytes.min(CHUNK_BYTES), ReadUpTo::LogEnd, min_one_batch)?.bytes;
    // Bytes that do not start with a batch are corruption. They must not be mistaken for the end of the range.
    if !bytes.is_empty()
        && let Err(error) = BatchFrame::parse(&bytes)
    {
        let offset = range.start;
        return Err(Error::Invalid(format!(
            "cannot replicate the batch at offset {offset}: {error}; run `redrive verify`"
        )));
    }
    let mut size = 0;
    for frame in frames(&bytes).take_while(|frame| frame.base_offset().0 < range.end) {
        size += frame.size();
        range.start = frame.last_offset().next().0;
    }
    // A shared region would pin the segment for as long as the Raft log holds the entry.
    Ok((size > 0).then(|| Bytes::copy_from_slice(&bytes[..size])))
}

pub(super) fn for_each(
    log: &LogView,
    mut range: Range<i64>,
    mut visit: impl FnMut(BatchFrame<'_>),
) -> Result {
    while let Some(bytes) = read(log, &mut range, CHUNK_BYTES)? {
        frames(&bytes).for_each(&mut visit);
    }
    Ok(())
}

/// Makes a log end at `end` although compaction removed its last records, with an empty batch as Kafka's cleaner does.
pub(super) fn pad(partition: &Partition, end: i64) -> Result {
    if partition.offsets().log_end_offset.0 < end {
        let epoch = partition.log().leader_epochs().latest_epoch().unwrap_or(0);
        let batch = BatchBuilder::new(Offset(end - 1)).leader_epoch(epoch).build().map_err(Error::stopped)?;
        partition.append_as_follower(&batch)?;
    }
    Ok(())
}

fn frames(mut bytes: &[u8]) -> impl Iterator<Item = BatchFrame<'_>> {
    std::iter::from_fn(move || {
        let (frame, rest) = BatchFrame::parse(bytes).ok()?;
        bytes = rest;
        Some(frame)
    })
}
