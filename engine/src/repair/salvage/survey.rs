//! Finds the offsets that a log of a damaged store has lost, and returns the plan for its repair. It only reads.
//!
//! Damaged bytes are evidence of a loss in themselves. A truncated or missing segment leaves only missing offsets. In a
//! *dense* log, which was never compacted, every missing offset is a loss. But compaction removes offsets too, so in a
//! compacted log another file, such as an index or the store's journal, must show that those offsets had batches.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use super::plan::{Edit, LogPlan, SegmentPlan, Stamp};
use super::report::SalvagedLog;
use super::scan::{Surroundings, scan};
use crate::format::batch::LOG_OVERHEAD;
use crate::format::batch::cursor::BatchCursor;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::journal::{Expected, LogEntry};
use crate::log::segment::index::{AbortedTransaction, OffsetIndex, TransactionIndex};
use crate::log::segment::{SegmentFileKind, SegmentFileName, SegmentFileState, nonzero_end};
use crate::log::{LogListing, SegmentInfo, compacting_below};
use crate::log_dir::{Lengths, LogDir, PartitionDir};
use crate::sys::cold::ColdSort;
use crate::sys::io::storage::{read_full_at, read_small};
use crate::sys::io::{Entry, Storage};

const INDEX_BYTES_MAX: usize = 1 << 30;

/// A log to examine, and what the journal and the settings say about it.
pub(super) struct Survey<'a> {
    pub(super) dir: &'a LogDir,
    pub(super) partition: &'a PartitionDir,
    /// What the journal says that this log must contain.
    pub(super) journal: Option<&'a Expected>,
    /// Whether the journal is undamaged, so that no acknowledged record is after its end.
    pub(super) is_journal_whole: bool,
    /// Whether the topic's settings rule out compaction.
    pub(super) keeps_all_keys: bool,
}

/// The offsets that a log is known to have had, according to files other than its segments.
struct KnownOffsets {
    /// The log began at or before this offset.
    start: Option<Offset>,
    /// The log had reached this offset.
    end: Offset,
    /// Single offsets at which the log had a batch.
    existed: Vec<i64>,
}

/// Which holes are losses, and so become [gaps](super). A *hole* is a range of offsets that is missing between two
/// segments, and may be the work of compaction.
enum LostHoles<'a> {
    All,
    None,
    /// Those that contain one of these offsets, at which the log had a batch.
    Containing(&'a [i64]),
}

impl Survey<'_> {
    pub(super) fn run(&self) -> Result<LogPlan, Error> {
        // This listing has the lengths of the files, including any zeros after the last batch.
        let listing = self.dir.list_segments(self.partition, Lengths::OfLogs)?.log;
        let files = self.dir.list_names(self.partition)?;
        let last_base = listing.segments.last().map(|last| last.base_offset);

        // Use the journal's entry for this log only if it reaches the last segment. An older one does not describe it.
        let entry = self.journal.map(|log| &log.entry).filter(|entry| Some(entry.end.offset) >= last_base);
        let undamaged_entry = if self.is_journal_whole { entry } else { None };
        let KnownOffsets { start, end, mut existed } = self.known_offsets(&listing, entry)?;

        // The cleaner's checkpoint, or a file that compaction has left in the partition, shows how far it has come.
        let first_dirty = self.dir.cleaner_offsets.get(&listing.topic_partition);
        let marked = compacting_below(&files);
        let is_dense = self.keeps_all_keys && first_dirty.is_none() && marked.is_none();
        let mut log = LogPlan {
            partition: self.partition.clone(),
            segments: self.scan_segments(&listing, end.0, is_dense, &mut existed)?,
            markers: BTreeMap::new(),
            compacted_below: first_dirty.min(last_base).filter(|end| Some(*end) > marked),
            report: SalvagedLog::default(),
        };
        log.report.repaired_batches = edits(&log).filter(|edit| !edit.batches.is_empty()).count();

        // An offset index without its segment shows that the segment existed.
        let is_orphan = |base: &i64| {
            listing.segments.binary_search_by_key(base, |segment| segment.base_offset.0).is_err()
        };
        existed.extend(files.iter().filter_map(index_base).filter(is_orphan));
        let lost_holes = if is_dense {
            LostHoles::All
        } else if let Some(entry) = undamaged_entry {
            // The journal shows whether bytes are missing, but not where. So if any are missing, every hole counts.
            if lacks_sealed_bytes(&listing, entry) { LostHoles::All } else { LostHoles::None }
        } else {
            LostHoles::Containing(&existed)
        };

        // Add gaps for what is missing at the start, between segments, and at the end.
        let log_start_offset = listing.log_start_checkpoint.unwrap_or_default();
        add_lost_start(&mut log, start.map(|start| start.max(log_start_offset)));
        add_lost_segment_ends(&mut log, &lost_holes);
        if log.end_offset() < end.0 {
            log.extend(log.segments.len() - 1, end.0);
        }
        if let Some(journal) = self.journal {
            log.segments.iter_mut().for_each(|segment| restore_from_journal(segment, &journal.tail));
        }

        let acknowledged_end = undamaged_entry.and_then(|entry| acknowledged_end(entry, &log));
        self.report_losses(&mut log, acknowledged_end)?;
        Ok(log)
    }

    /// Collects the offsets that the journal's `entry` and Kafka's own files show the log to have had.
    fn known_offsets(&self, listing: &LogListing, entry: Option<&LogEntry>) -> Result<KnownOffsets, Error> {
        let mut known = KnownOffsets {
            start: entry.map(|entry| entry.first),
            end: entry.map_or(Offset(0), |entry| entry.end.offset),
            existed: Vec::new(),
        };
        // Kafka's files have no checksums, so they count only if there is no undamaged journal entry.
        if entry.is_some() && self.is_journal_whole {
            return Ok(known);
        }

        // A broker had flushed the log up to the offset from which it would recover.
        known.end = known.end.max(listing.recovery.recovery_point.as_broker());
        match self.dir.missing_records(self.partition) {
            Ok(Some(missing)) => {
                known.existed.push(missing.offsets.start.0);
                known.start = Some(missing.offsets.start);
                known.end = known.end.max(missing.offsets.end);
            }
            Err(error @ Error::Io { .. }) => return Err(error),
            Ok(None) | Err(_) => {}
        }
        Ok(known)
    }

    /// Scans each segment for damage, and returns their plans. It also adds to `existed` the last offset in each
    /// segment's offset index and transaction index.
    fn scan_segments(
        &self,
        listing: &LogListing,
        log_end: i64,
        is_dense: bool,
        existed: &mut Vec<i64>,
    ) -> Result<Vec<SegmentPlan>, Error> {
        let storage = &**self.dir.storage();
        let mut segments = Vec::new();
        let mut stamp = Stamp::default();
        for (number, info) in listing.segments.iter().enumerate() {
            let base_offset = info.base_offset;
            let index = read_index(storage, &listing.directory, base_offset, SegmentFileKind::OffsetIndex)?;
            let entries = Vec::from_iter(OffsetIndex::new(base_offset, &index).entries_used(u64::MAX));
            let mut indexed = Vec::from_iter(entries.iter().map(|entry| entry.position as usize));
            indexed.cold_sort();
            if let Some(last) = entries.last() {
                existed.push(last.offset.0);
            }
            if let Some(last) = indexed_aborts(storage, &listing.directory, base_offset)?.last() {
                existed.push(last.last_offset.0);
            }

            let empty = SegmentPlan::empty(&listing.directory, base_offset.0, stamp);
            let mut segment = SegmentPlan { path: info.path.clone(), len: info.len as usize, ..empty };
            let bytes = segment.map(storage)?;
            let next = listing.segments.get(number + 1);
            let next_epoch = match next {
                Some(next) => first_leader_epoch(storage, &next.path)?,
                None => None,
            };
            let is_active =
                next.is_none() && self.journal.is_some_and(|log| log.entry.end.segment == base_offset);
            let next_base = next.map(|next| next.base_offset.0);
            let data_end = data_end(storage, info)?;
            let indexed = &indexed;
            scan(
                &mut segment,
                &bytes,
                &Surroundings { next_base, next_epoch, log_end, is_dense, is_active, indexed, data_end },
            );
            stamp = segment.stamp;
            segments.push(segment);
        }
        Ok(segments)
    }

    /// Lists the plan's gaps as lost offsets in its report. It leaves out those after `acknowledged_end`, because
    /// damage there is a torn write, which loses nothing.
    fn report_losses(&self, log: &mut LogPlan, acknowledged_end: Option<i64>) -> Result<(), Error> {
        let gaps = edits(log).map(|edit| edit.gap.clone()).filter(|gap| !gap.is_empty());
        log.report.lost_offsets =
            gaps.filter(|gap| acknowledged_end.is_none_or(|end| gap.start < end)).collect();
        // Without that end, damaged bytes after the last batch may have been acknowledged. Their offsets are unknown,
        // which the report shows as an empty range.
        if acknowledged_end.is_none()
            && let Some(segment) = log.segments.last()
            && let Some(tail) = segment.edits.last().filter(|edit| edit.gap.start == log.end_offset())
            && segment.map(&**self.dir.storage())?[tail.removed.clone()].iter().any(|byte| *byte != 0)
        {
            log.report.lost_offsets.push(tail.gap.clone());
        }
        Ok(())
    }
}

/// Where the log's acknowledged records end, according to its `entry` in an undamaged journal. That is unknown if
/// another program may have appended to the log.
fn acknowledged_end(entry: &LogEntry, log: &LogPlan) -> Option<i64> {
    // The journal expects no appends that bypass it, and yet the log is longer.
    let has_foreign_appends = !entry.is_open_ended && log.end_offset() > entry.end.offset.0;
    if has_foreign_appends { None } else { Some(entry.end.offset.0) }
}

fn edits(log: &LogPlan) -> impl Iterator<Item = &Edit> {
    log.segments.iter().flat_map(|segment| &segment.edits)
}

/// The base offset of a segment, from the name of its offset index.
fn index_base(file: &Entry) -> Option<i64> {
    let name = SegmentFileName::parse(file.name.to_str()?)?;
    (name.kind == SegmentFileKind::OffsetIndex && name.state == SegmentFileState::Live)
        .then_some(name.offset.0)
}

/// The position after the last byte of a segment that is not zero.
fn data_end(storage: &dyn Storage, segment: &SegmentInfo) -> Result<usize, Error> {
    let end = storage.open(&segment.path).and_then(|file| nonzero_end(&*file, segment.len));
    Ok(end.map_err(Error::io("read", &segment.path))? as usize)
}

fn first_leader_epoch(storage: &dyn Storage, segment: &Path) -> Result<Option<i32>, Error> {
    let mut epoch = [0; size_of::<i32>()];
    let read = storage.open(segment).and_then(|file| read_full_at(&*file, LOG_OVERHEAD as u64, &mut epoch));
    let is_complete = read.map_err(Error::io("read", segment))? == epoch.len();
    Ok(is_complete.then_some(i32::from_be_bytes(epoch)))
}

/// Reads one of a segment's indexes. A missing or oversized index counts as empty.
fn read_index(
    storage: &dyn Storage,
    directory: &Path,
    offset: Offset,
    kind: SegmentFileKind,
) -> Result<Vec<u8>, Error> {
    let path = directory.join(SegmentFileName { offset, kind, state: SegmentFileState::Live }.to_string());
    match read_small(storage, &path, INDEX_BYTES_MAX) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::FileTooLarge) => Ok(Vec::new()),
        read => read.map_err(Error::io("read", path)),
    }
}

/// The entries of a segment's transaction index, which have no checksum.
pub(super) fn indexed_aborts(
    storage: &dyn Storage,
    directory: &Path,
    base_offset: Offset,
) -> Result<Vec<AbortedTransaction>, Error> {
    let index = read_index(storage, directory, base_offset, SegmentFileKind::TransactionIndex)?;
    Ok(TransactionIndex::new(base_offset, &index).entries().map_while(Result::ok).collect())
}

/// Whether the segments before the active one are smaller in total than the journal says.
fn lacks_sealed_bytes(listing: &LogListing, entry: &LogEntry) -> bool {
    // A `.swap` file means that compaction was replacing segments. The journal may then have their size from before.
    let has_swap = listing.segments.iter().any(|segment| segment.path.extension() == Some("swap".as_ref()));
    let sealed = listing
        .segments
        .iter()
        .filter(|segment| (entry.first..entry.end.segment).contains(&segment.base_offset));
    !has_swap && sealed.map(|segment| segment.len).sum::<u64>() < entry.sealed_bytes
}

/// Makes the log begin at `start` or earlier, and gives a segment to a log that has none.
fn add_lost_start(log: &mut LogPlan, start: Option<Offset>) {
    let first_base = log.segments.first().map(|first| first.offsets.start);
    let start = start.map(|start| start.0).or(first_base).unwrap_or(0);
    if first_base.is_none_or(|first_base| start < first_base) {
        log.segments.insert(0, SegmentPlan::empty(&log.partition.path, start, Stamp::default()));
        if let Some(first_base) = first_base {
            log.extend(0, first_base);
        }
    }
}

/// Adds a gap to the plan for each hole that is a loss.
fn add_lost_segment_ends(log: &mut LogPlan, lost_holes: &LostHoles<'_>) {
    let between = log.segments.windows(2).map(|pair| pair[0].offsets.end..pair[1].offsets.start);
    let mut holes = Vec::from_iter(between.enumerate().filter(|(_, hole)| !hole.is_empty()));
    holes.retain(|(_, hole)| match lost_holes {
        LostHoles::All => true,
        LostHoles::None => false,
        LostHoles::Containing(existed) => existed.iter().any(|offset| hole.contains(offset)),
    });

    // Go backwards, because `extend` may insert a segment, which changes the numbers of the later ones.
    for (number, hole) in holes.into_iter().rev() {
        log.extend(number, hole.end);
    }
}

/// Fills the gaps of a segment with the batches in `tail`, the last bytes of the log as the journal has them. They may
/// cover only the middle of a gap. The edit then keeps the part before them, and a new edit gets the part after them.
fn restore_from_journal(segment: &mut SegmentPlan, tail: &[u8]) {
    for mut edit in std::mem::take(&mut segment.edits) {
        let gap = edit.gap.clone();
        let mut restored_end = gap.end;
        let mut cursor = BatchCursor::new(tail, 0);
        while let Ok(Some(found)) = cursor.next()
            && found.frame.last_offset().0 < gap.end
        {
            if found.frame.base_offset().0 >= gap.start {
                edit.gap.end = edit.gap.end.min(found.frame.base_offset().0);
                edit.batches.extend_from_slice(&tail[found.position as usize..][..found.size as usize]);
                restored_end = found.frame.last_offset().next().0;
            }
        }

        let rest = Edit {
            removed: edit.removed.end..edit.removed.end,
            gap: restored_end..gap.end,
            stamp: edit.stamp,
            ..Edit::default()
        };
        segment.edits.push(edit);
        if !rest.gap.is_empty() {
            segment.edits.push(rest);
        }
    }
}
