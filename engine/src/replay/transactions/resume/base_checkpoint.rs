//! Opens an index checkpoint, so that a load can skip the part of the log that it covers. Also writes a checkpoint from
//! a full replay.
//!
//! A checkpoint is a saved map of a partition. It also records the identity of the segments that it covers, so that a
//! load can tell whether it is outdated.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::format::error::Error;
use crate::log::{LogListing, SegmentInfo};
use crate::replay::scan::ScanStart;
use crate::replay::scan::checkpoint::{CheckpointStatus, Checkpoints, CoveredSegment};
use crate::replay::scan::stats::PartitionStats;
use crate::replay::transactions::checkpoint::{Image, ImageWriter, StoredRecord};
use crate::replay::transactions::query::{EntryRef, IdLayer, ReadCursor, canonical};
use crate::runtime::checkpoint::{Checkpoint, Damage, Mismatch};
use crate::runtime::throttle::Pacer;
use crate::sys::io::Storage;

/// The number of records that the writer reads between two calls of `pace`.
const RECORDS_PER_STEP: usize = 1024;

/// A checkpoint that matched the log when it was opened.
#[derive(Debug)]
pub(crate) struct OpenCheckpoint {
    /// The checkpoint's file.
    pub(crate) image: Image,
    /// Whether every covered byte of the log has been compared with the checkpoint's checksums.
    pub(crate) is_verified: AtomicBool,
    /// The first mismatch that a query found, after which the checkpoint is no longer used.
    pub(crate) damage: Damage,
}

impl OpenCheckpoint {
    pub(crate) fn new(
        image: Image,
        storage: &dyn Storage,
        log: &LogListing,
        pace: Pacer<'_>,
    ) -> Result<Self, Mismatch> {
        let is_verified = image.check(storage, log, pace)?.into();
        Ok(Self { image, is_verified, damage: Damage::default() })
    }

    /// The end of the part of the log that the checkpoint covers.
    pub(crate) fn end(&self) -> ScanStart {
        let header = &self.image.header;
        let mut stats = PartitionStats::default();
        for (counter, count) in stats.counters().into_iter().zip(header.counters) {
            *counter = count;
        }
        ScanStart {
            segment: header.segments.len().saturating_sub(1),
            position: header.segments.last().map_or(0, |last| last.len),
            last_batch_end: header.last_batch_end,
            stats,
        }
    }

    pub(crate) fn status(&self) -> CheckpointStatus {
        let header = &self.image.header;
        let is_verified = self.is_verified.load(Ordering::Relaxed);
        match self.damage.reason() {
            None => CheckpointStatus {
                is_used: true,
                rejected: None,
                bytes: self.image.bytes(),
                covered_bytes: header.segments.iter().map(|segment| segment.len).sum(),
                covered_records: self.end().stats.records,
                end_offset: header.end_offset,
                is_verified,
            },
            rejected => CheckpointStatus { rejected, is_verified, ..CheckpointStatus::default() },
        }
    }
}

/// Writes a checkpoint, and returns its size. `layer` must be an index of the whole log.
pub(crate) fn write(
    layer: &IdLayer,
    storage: &dyn Storage,
    checkpoints: &Checkpoints,
    pace: Pacer<'_>,
) -> Result<u64, Error> {
    let records = &layer.records;
    let in_any_state = |_| true;
    let locations = layer.locate(&in_any_state);
    let log = &records.listing;
    let mut end = layer.end();

    let refuse =
        |reason| Error::Config { reason: format!("cannot checkpoint {}: {reason}", log.topic_partition) };
    let path =
        checkpoints.path(log).ok_or_else(|| refuse("checkpoints are off; choose where to keep them"))?;
    if end.stats.skipped.any() || layer.is_by_hash() {
        return Err(refuse("the map may lack records; load it with exact identity and without lenient mode"));
    }
    // A later release may understand these records. Its replay would then give a different map than this checkpoint.
    if end.stats.unknown_records > 0 {
        return Err(refuse("it has records of unknown versions; use a newer release of redrive"));
    }

    // Add the newest record of each id. The reader visits them in the order of `locations`.
    let mut writer =
        ImageWriter::new(&locations).ok_or_else(|| refuse("it is too large; compact it first"))?;
    let mut unwritten = locations.iter().copied();
    let mut cursor = ReadCursor::default();
    for step in locations.chunks(RECORDS_PER_STEP) {
        let before = writer.header.live_bytes;
        records.read(
            layer.cpu(),
            &mut cursor,
            step,
            &mut |EntryRef { offset, stored_bytes, id, value, .. }| {
                if let Some(location) = unwritten.next() {
                    writer.push(&canonical(id), location, StoredRecord { offset, stored_bytes, id, value });
                }
                ControlFlow::Continue(())
            },
        )?;
        if pace(writer.header.live_bytes - before).is_break() {
            return Err(Error::Cancelled);
        }
    }

    // Record which bytes of the log the checkpoint covers.
    let header = &mut writer.header;
    let files = records.files();
    for (number, info) in log.segments.iter().enumerate() {
        let len = if number == end.segment { end.position } else { info.len };
        header.segments.push(CoveredSegment::read(&*files, &SegmentInfo { len, ..info.clone() }, pace)?);
    }
    header.log_start_offset = log.log_start_offset();
    header.end_offset = end.stats.log_end_offset;
    header.last_batch_end = end.last_batch_end;
    header.counters = end.stats.counters().map(|count| *count);

    let file = writer.finish();
    Checkpoint::Index.replace(storage, &path, &[&file])?;
    tracing::info!(partition = %log.topic_partition, bytes = file.len(), "wrote a checkpoint");
    Ok(file.len() as u64)
}
