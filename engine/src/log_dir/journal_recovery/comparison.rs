//! Compares one log with what the journal says that it contains. It only reads.
//!
//! For each log, the journal has:
//!
//! - the log's *end*: a segment, a byte position in it, and an offset
//! - "the journal's bytes", or `tail`: a copy of the last bytes before that end
//! - the total size of the sealed segments
//!
//! When an append bypasses the journal, the journal marks the log as *open-ended*, which means that batches may follow
//! the recorded end.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::compacted_copy::is_compacted_copy;
use crate::format::batch::BatchFrame;
use crate::format::batch::cursor::{BatchCursor, Frame};
use crate::format::error::Error;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::{Offset, TopicPartition};
use crate::log::journal::{Expected, LogEnd, OWN_IDS_FROM};
use crate::log::segment::index::{OffsetIndex, OffsetIndexEntry};
use crate::log::segment::{SegmentFileKind, SegmentFileName, SegmentFileState};
use crate::log::{LogListing, SegmentInfo, list_snapshots, read_epochs, resume_point};
use crate::log_dir::files::PartitionMetadata;
use crate::log_dir::view::{Lengths, ListedSegments, LogDir, PartitionDir, end_of, marker_of};
use crate::sys::io::storage::{file_exists, read_full_at, read_or_map};
use crate::sys::io::{EntryKind, Region, SYNC_FAILED, Storage, failed_syncs};
use crate::sys::machine::mapping::prefetch_pages;

/// A walk over at most this many bytes prefetches exactly its pages. A longer walk gains from the kernel's read-ahead.
const SHORT_WALK_BYTES: usize = 1 << 20;
/// The number of bytes that are read from the end of an offset index. They are enough to cover all batches after a
/// closed log's newest producer snapshot.
const INDEX_TAIL_BYTES: usize = 512 * OffsetIndexEntry::BYTES;

/// Which of a log's batches are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scan {
    Whole,
    /// From the segment that has the recovery point.
    FromRecoveryPoint,
    /// From the log's recovery checkpoint, if it has one.
    FromCheckpoint,
}

/// What to do with those of the journal's bytes that a segment has already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExistingBytes {
    /// Leave them, because they are durable or the next sync writes them. A partition that has the marker of a failed
    /// sync is treated as with `Rewrite`.
    Trust,
    /// Write them again. A failed sync may have left them in pages that look written, and which later syncs skip.
    Rewrite,
}

/// The journal's bytes for the end of a segment.
#[derive(Debug)]
pub(super) struct Patch {
    pub(super) partition: TopicPartition,
    pub(super) directory: PathBuf,
    pub(super) path: PathBuf,
    pub(super) position: u64,
    /// The bytes at `position` that the file has, but which a failed sync may have left in the page cache only.
    pub(super) suspect: Vec<u8>,
    /// The bytes after `suspect`, which the file lacks. If both fields are empty, the file has all the journal's bytes,
    /// perhaps in dirty pages.
    pub(super) missing: Vec<u8>,
    /// Whether the partition has the marker of a failed sync.
    pub(super) has_failed_sync: bool,
}

impl Patch {
    /// Whether `JournalRecovery::apply` writes and syncs the file.
    pub(super) fn is_written(&self) -> bool {
        !self.suspect.is_empty() || !self.missing.is_empty()
    }
}

/// Whether the partition has another topic id than the journal has recorded. A KRaft broker discards a log that has no
/// topic id, so a new id always means a new log.
pub(super) fn is_recreated(dir: &LogDir, partition: &PartitionDir, expected: &Expected) -> bool {
    let metadata = dir.read_metadata(partition).ok().and_then(|bytes| PartitionMetadata::parse(&bytes).ok());
    metadata.is_some_and(|metadata| metadata.topic_id.0 != expected.entry.topic_id)
}

/// A log and what it must contain. Its checks return the reason to refuse it.
///
/// ```text
///    sealed segments   │            the journal's active segment            │ later segments
///                      0          tail_position()     end().position        │
/// ─────────────────────┼─────────────────┼───────────────────┼──────────────┼────────────────
///  only here, so it must be intact       │ also in the       │ unknown to the journal
///                                        │ journal, as `tail`│
/// ```
pub(super) struct Comparison<'a> {
    storage: &'a dyn Storage,
    expected: &'a Expected,
    pub(super) listing: LogListing,
    /// The number of sealed segments, which is also the index of the journal's active segment if that exists.
    sealed_count: usize,
    /// The offset of the newest producer snapshot.
    newest_snapshot: Option<Offset>,
}

impl<'a> Comparison<'a> {
    pub(super) fn new(
        dir: &'a LogDir,
        partition: &PartitionDir,
        expected: &'a Expected,
    ) -> Result<Self, Error> {
        let ListedSegments { log: listing, files, .. } = dir.list_segments(partition, Lengths::OfLogs)?;
        let newest_snapshot = list_snapshots(&files, &partition.path)?.pop();
        let sealed_count =
            listing.segments.partition_point(|segment| segment.base_offset < expected.entry.end.segment);
        Ok(Self { storage: &**dir.storage(), expected, listing, sealed_count, newest_snapshot })
    }

    pub(super) fn end(&self) -> LogEnd {
        self.expected.entry.end
    }

    /// The position of the journal's bytes in the active segment.
    fn tail_position(&self) -> u64 {
        self.end().position.saturating_sub(self.expected.tail.len() as u64)
    }

    /// The segment that is active according to the journal, if it exists.
    fn active(&self) -> Option<&SegmentInfo> {
        self.listing
            .segments
            .get(self.sealed_count)
            .filter(|segment| segment.base_offset == self.end().segment)
    }

    /// The segments after the journal's active segment.
    fn later(&self) -> &[SegmentInfo] {
        let first_later = if self.active().is_some() { self.sealed_count + 1 } else { self.sealed_count };
        &self.listing.segments[first_later..]
    }

    pub(super) fn has_later_segment(&self) -> bool {
        !self.later().is_empty()
    }

    /// Whether a segment starts exactly where the journal says that the log ends. That need not be the next segment,
    /// because `redrive compact` may have split the active one at an open transaction.
    pub(super) fn is_rolled_at_end(&self) -> bool {
        self.later().iter().any(|later| later.base_offset == self.end().offset)
    }

    /// Whether `redrive compact` has rewritten a log whose active segment was empty. Such a log needs no roll, so
    /// [`is_rolled_at_end`](Self::is_rolled_at_end) does not show it.
    pub(super) fn is_compacted_without_roll(&self) -> Result<bool, Error> {
        let entry = &self.expected.entry;
        let has_first = self.listing.segments.first().is_some_and(|first| first.base_offset == entry.first);
        if entry.end.position > 0 || !has_first || self.active().is_none() {
            return Ok(false);
        }
        is_compacted_copy(self.storage, &self.listing, self.sealed_count)
    }

    /// The content of a segment. A missing segment has no bytes.
    fn bytes(&self, segment: Option<&SegmentInfo>) -> Result<Region, Error> {
        let Some(SegmentInfo { path, .. }) = segment else { return Ok(Region::from(Vec::new())) };
        self.storage.open(path).and_then(|file| read_or_map(&*file)).map_err(Error::io("read", path))
    }

    /// Checks that the batches before the journal's bytes are intact and lead up to those bytes. Returns the reason if
    /// they do not.
    pub(super) fn check_batches(&self, scan: Scan) -> Result<Option<String>, Error> {
        if self.listing.recovery.clean_shutdown {
            // Recovery scans nothing, so only the end is checked. Retention may have deleted that segment since.
            if self.starts_after_end() {
                return Ok(None);
            }
            return self.check_active(self.active().map_or(0, |active| self.replay_position(active)));
        }

        let checkpoint = match scan {
            Scan::FromCheckpoint => resume_point(self.storage, &self.listing.directory),
            Scan::Whole | Scan::FromRecoveryPoint => None,
        };
        // The position at which recovery starts to scan the segment with this base offset.
        let start_in = |segment: Offset| {
            let checkpoint = checkpoint.filter(|point| point.base_offset == segment);
            checkpoint.map_or(0, |point| u64::from(point.last_indexed))
        };

        // Like a broker, count a missing or unreadable recovery point as 0.
        let recovery_point = self.listing.recovery.recovery_point.as_broker();
        let flushed = recovery_point.max(checkpoint.map_or(Offset(0), |point| point.next_offset));
        let first = match scan {
            Scan::Whole => 0,
            Scan::FromRecoveryPoint | Scan::FromCheckpoint => self
                .listing
                .segments
                .partition_point(|segment| segment.base_offset <= flushed)
                .saturating_sub(1),
        };

        for index in first..self.sealed_count {
            let from = start_in(self.listing.segments[index].base_offset);
            if let Some(reason) = self.check_sealed(index, from)? {
                return Ok(Some(reason));
            }
        }
        self.check_active(start_in(self.end().segment))
    }

    /// A sealed segment must be intact from byte `from` to its end, and must not overlap the next.
    fn check_sealed(&self, index: usize, from: u64) -> Result<Option<String>, Error> {
        let segment = &self.listing.segments[index];
        let next_base =
            self.listing.segments.get(index + 1).map_or(self.end().segment, |next| next.base_offset);
        let bytes = self.bytes(Some(segment))?;
        let IntactEnd { position, next_offset } =
            walk_from(&bytes, from.min(segment.len), segment.base_offset);
        let overlaps_next = next_offset.is_some_and(|offset| offset > next_base);
        let is_intact = position >= segment.len && !overlaps_next;
        Ok((!is_intact).then(|| format!("{} is damaged at byte {position}", segment.path.display())))
    }

    /// The active segment must be intact from byte `from` up to the journal's bytes, which must have the next offset.
    fn check_active(&self, from: u64) -> Result<Option<String>, Error> {
        let end = self.end();
        let tail_position = self.tail_position();
        let bytes = self.bytes(self.active())?;
        let before_tail = &bytes[..bytes.len().min(tail_position as usize)];
        let IntactEnd { position, next_offset } =
            walk_from(before_tail, from.min(tail_position), end.segment);
        let tail_offset = self.expected.tail_offset();

        // A segment's name is synced before its first append, so only an empty segment can vanish in a crash.
        let is_lost = self.active().is_none() && end.position > 0;
        let leads_to_tail = next_offset.is_none_or(|offset| offset == tail_offset);
        let is_intact = !is_lost && position >= tail_position && leads_to_tail;
        Ok((!is_intact).then(|| {
            format!(
                "records up to offset {} were acknowledged, but segment {} is intact only up to byte {position} of {}",
                end.offset, end.segment, end.position
            )
        }))
    }

    /// The position from which the last segment of a cleanly closed log is checked: an indexed position before the
    /// newest producer snapshot, or 0.
    ///
    /// Opening the log replays the batches after that snapshot without checking their CRCs. They are checked here,
    /// because a flipped producer id would leave a transaction open for good.
    fn replay_position(&self, segment: &SegmentInfo) -> u64 {
        let mut buffer = [0; INDEX_TAIL_BYTES];
        let file = self.storage.open(&segment.path.with_extension("index"));
        let read = file.and_then(|file| {
            read_full_at(&*file, file.size()?.saturating_sub(INDEX_TAIL_BYTES as u64), &mut buffer)
        });
        let from = self.newest_snapshot.unwrap_or_default().max(self.listing.log_start_offset());
        let index = OffsetIndex::new(segment.base_offset, &buffer[..read.unwrap_or(0)]);
        let entry = index.entries_used(segment.len).take_while(|entry| entry.offset <= from).last();
        entry.map_or(0, |entry| entry.position.cast_unsigned().into())
    }

    /// Whether the segments have exactly the sizes that the journal has recorded.
    pub(super) fn has_recorded_sizes(&self) -> bool {
        self.sealed_bytes() == self.expected.entry.sealed_bytes
            && self.active().is_some_and(|active| active.len == self.end().position)
            && !self.has_later_segment()
    }

    /// Whether the journal's active segment is missing, or ends before the recorded end.
    pub(super) fn is_short(&self) -> bool {
        self.active().map_or(0, |active| active.len) < self.end().position
    }

    /// The offset after the last readable batch in the files.
    pub(super) fn stored_end(&self) -> Result<Option<Offset>, Error> {
        let Some(last) = self.listing.segments.last() else { return Ok(None) };
        Ok(Some(end_of(self.storage, last)?.offset))
    }

    /// Checks that the log is not ahead of the journal, as it would be with an older journal or a newer segment.
    pub(super) fn check_nothing_follows(&self, markers_may_bypass: bool) -> Result<Option<String>, Error> {
        let entry = &self.expected.entry;
        let is_ahead = if entry.is_open_ended {
            // Batches that bypassed the journal may follow the end. But a transaction marker does not bypass it, except
            // in the old format. So a marker there shows that the journal has lost an unsynced frame, and the other
            // partitions may lack that commit.
            !markers_may_bypass && self.any_batch_after_end(&|batch| batch.is_control())?
        } else {
            self.has_batch_after_end()?
        };
        Ok(is_ahead
            .then(|| format!("it has records from offset {} on, which the journal lacks", entry.end.offset)))
    }

    /// Checks that a closed log has no batch that only a later run of the store can have appended. That run would have
    /// left a newer journal. So the directory mixes files from before and after the run, and the run's transactions may
    /// be in only some of their partitions.
    pub(super) fn check_no_later_run(&self) -> Result<Option<String>, Error> {
        let is_transaction_log = self.listing.topic_partition.topic == TRANSACTION_STATE_TOPIC;
        let is_open_ended = self.expected.entry.is_open_ended;
        let is_from_store = |batch: &BatchFrame<'_>| {
            // A store's producer ids are above Kafka's.
            let has_store_producer = batch.is_transactional() && batch.producer_id().0 >= OWN_IDS_FROM;
            // An abort marker proves nothing, because `redrive abort` may end one of the store's transactions.
            let is_abort =
                batch.is_control() && marker_of(batch).is_some_and(|found| !found.marker.end.committed);
            // In an open-ended log, records prove nothing either. They may have bypassed the journal in a commit that
            // failed before the close. Markers never bypass it, so a later run's commit still shows.
            let may_have_bypassed = is_open_ended && !batch.is_control();
            is_transaction_log || (has_store_producer && !is_abort && !may_have_bypassed)
        };

        let end = self.end().offset;
        let has_later_run =
            self.any_batch_after_end(&|batch| batch.base_offset() >= end && is_from_store(batch))?;
        Ok(has_later_run.then(|| {
            format!("its records from offset {end} on are from a later run of the store than the journal")
        }))
    }

    /// Checks the total size of the segments before the active one, which shows a lost one without reading any.
    /// `swapped` is the size after a swap that an interrupted open may have completed.
    pub(super) fn check_sealed_bytes(&self, swapped: Option<u64>) -> Result<Option<String>, Error> {
        let entry = &self.expected.entry;
        let found = self.sealed_bytes();
        if found == entry.sealed_bytes || Some(found) == swapped {
            return Ok(None);
        }
        if self.sizes_during_swap()?.contains(&entry.sealed_bytes) {
            return Ok(None);
        }

        let first = entry.first;
        let last = entry.end.segment;
        let bytes = entry.sealed_bytes;
        Ok(Some(format!(
            "the segments from offset {first} up to {last} have {found} bytes instead of {bytes}"
        )))
    }

    /// The total size of the segments before the active one, once recovery has completed or undone any swap.
    pub(super) fn sealed_bytes(&self) -> u64 {
        let sealed = &self.listing.segments[..self.sealed_count];
        // Retention tells the journal before it deletes a segment, so segments below the journal's first may be left.
        sealed.iter().filter(|one| one.base_offset >= self.expected.entry.first).map(|one| one.len).sum()
    }

    /// Whether recovery is going to complete a compaction swap.
    pub(super) fn has_swap(&self) -> bool {
        self.listing.segments.iter().any(|segment| segment.path.extension() == Some("swap".as_ref()))
    }

    /// Whether all segments that the journal knows are gone, and the log starts at or after its end.
    pub(super) fn starts_after_end(&self) -> bool {
        let end = self.end();
        let first = self.listing.segments.first().map(|first| first.base_offset);
        first.is_some_and(|first| first > end.segment && first >= end.offset)
    }

    /// The total sizes of the sealed segments that the journal may have recorded, if a compaction swap was interrupted.
    fn sizes_during_swap(&self) -> Result<Vec<u64>, Error> {
        let directory = &self.listing.directory;
        let sealed = self.expected.entry.first..self.end().segment;
        let mut live = BTreeMap::new();
        let mut swaps = BTreeMap::new();
        for file in self.storage.list(directory).map_err(Error::io("list", directory))? {
            let name = file.name.to_str().and_then(SegmentFileName::parse);
            let Some(name) = name.filter(|name| name.kind == SegmentFileKind::Log) else { continue };
            let EntryKind::File { len } = file.kind else { continue };
            match name.state {
                SegmentFileState::Live if sealed.contains(&name.offset) => _ = live.insert(name.offset, len),
                SegmentFileState::Swap => _ = swaps.insert(name.offset, len),
                _ => {}
            }
        }

        let (Some(&first_swap), Some(&last_swap)) = (swaps.keys().next(), swaps.keys().next_back()) else {
            return Ok(Vec::new());
        };

        // If the journal still has the size from before the swap, no old segment is renamed yet, so all are live.
        let before = live.values().sum::<u64>();

        // If the journal has the size from after the swap, the old segments may still be live, and must not be counted.
        // Those between the first and the last `.swap` file are certainly replaced. The last `.swap` file may also
        // replace any number of the segments that follow it, and each such number gives another possible size.
        let replaced = live.range(first_swap..=last_swap).map(|(_, len)| len).sum::<u64>();
        let mut after = before - replaced + swaps.values().sum::<u64>();
        let mut sizes = vec![before, after];
        for (_, len) in live.range(last_swap.next()..) {
            after -= len;
            sizes.push(after);
        }
        Ok(sizes)
    }

    /// Whether retention has deleted the first segment that the journal knows. Retention first raises the start offset
    /// of the first leader epoch. If the segment was lost instead, that epoch still starts before the first segment.
    pub(super) fn is_trimmed(&self) -> bool {
        let Some(first) = self.listing.segments.first().map(|first| first.base_offset) else { return false };
        // A malformed file is rebuilt or refused elsewhere.
        let epochs = read_epochs(self.storage, &self.listing.directory).unwrap_or_default();
        let is_first_gone = first > self.expected.entry.first;
        let has_earlier_epoch = epochs.entries().first().is_some_and(|epoch| epoch.start_offset < first);
        is_first_gone && !has_earlier_epoch
    }

    /// The segments that may have bytes after the journal's end, each with the position of those bytes.
    fn after_end(&self) -> impl Iterator<Item = (&SegmentInfo, u64)> {
        let position = self.end().position;
        let active = self.active().filter(|active| active.len > position).map(|active| (active, position));
        active.into_iter().chain(self.later().iter().map(|later| (later, 0)))
    }

    /// Whether an intact batch follows the journal's end.
    pub(super) fn has_batch_after_end(&self) -> Result<bool, Error> {
        for (segment, position) in self.after_end() {
            let bytes = self.bytes(Some(segment))?;
            if let Ok(Some(next)) = BatchCursor::new(&bytes, position).next()
                && next.frame.verify().is_ok()
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether any of the intact batches after the journal's end passes a test.
    fn any_batch_after_end(&self, test: &dyn Fn(&BatchFrame<'_>) -> bool) -> Result<bool, Error> {
        for (segment, position) in self.after_end() {
            let bytes = self.bytes(Some(segment))?;
            let mut cursor = BatchCursor::new(&bytes, position);
            while let Ok(Some(found)) = cursor.next()
                && found.frame.verify().is_ok()
            {
                if matches!(&found.frame, Frame::Batch(batch) if test(batch)) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Whether another writer has appended, after the journal's bytes or in their place.
    pub(super) fn has_other_batches(&self) -> Result<bool, Error> {
        let end = self.end();
        let is_open_ended = self.expected.entry.is_open_ended;
        let bytes = self.bytes(self.active())?;
        let tail_position = self.tail_position();
        let intact_end = end_of_valid_crcs(&bytes, tail_position);

        if let Some(next) = self.later().first() {
            // The store records a roll only afterwards, so the next segment may be its own. That segment starts at the
            // recorded end, or later if batches have bypassed the journal.
            let ends_with_bypass = is_open_ended && intact_end > end.position;
            let is_own_roll =
                next.base_offset == end.offset || (ends_with_bypass && next.base_offset > end.offset);
            if !is_own_roll || self.active().is_none() {
                return Ok(true);
            }
        }

        // The intact batches in the place of the journal's bytes must equal those bytes. A zero shows no other writer,
        // because a power loss can zero a base offset, which no CRC covers.
        let found = bytes.get(tail_position as usize..intact_end as usize).unwrap_or_default();
        if found.iter().zip(&self.expected.tail).any(|(&found, &own)| found != own && found != 0) {
            return Ok(true);
        }

        // If the log is open-ended, the batches after the end may be the store's own.
        Ok(!is_open_ended && self.has_batch_after_end()?)
    }

    /// Checks that the log has, by itself, the records of all the journal's frames but the last. A store copies each
    /// frame to the segments before it acknowledges the frame, so a process crash can interrupt only the last copy.
    pub(super) fn check_confirmed(&self) -> Result<Option<String>, Error> {
        // The log's end before the last frame.
        let confirmed = self.expected.confirmed;
        let is_complete = if let Some(next) = self.later().first() {
            // The active segment may have been compacted or deleted since, so only the next base offset is checked.
            next.base_offset >= confirmed.offset
        } else if confirmed.segment != self.end().segment {
            // The last frame started the active segment, so none of its bytes are required.
            true
        } else {
            let bytes = self.bytes(self.active())?;
            let from = self.tail_position().min(confirmed.position);
            let found = bytes.get(from as usize..confirmed.position as usize);
            found.is_some_and(|found| self.expected.tail.starts_with(found))
        };
        Ok((!is_complete).then(|| {
            let end = confirmed.offset;
            format!("another program wrote to the directory while acknowledged records below offset {end} were only in the journal")
        }))
    }

    /// The journal's bytes that must be written to the active segment. Returns `None` if the journal has no bytes for
    /// the log.
    pub(super) fn patch(&self, existing: ExistingBytes) -> Result<Option<Patch>, Error> {
        let tail = &self.expected.tail;
        let start = self.tail_position();
        if tail.is_empty() {
            return Ok(None);
        }
        let Some(active) = self.active() else { return Ok(None) };

        let bytes = self.bytes(Some(active))?;
        let found = bytes.get(start as usize..).unwrap_or_default();
        let compared_len = found.len().min(tail.len());
        prefetch_pages(&found[..compared_len]);
        // The length of the tail's prefix that the segment has already. Comparing whole slices is the fast path.
        let matching_len = if found[..compared_len] == tail[..compared_len] {
            compared_len
        } else {
            found.iter().zip(tail).take_while(|(a, b)| a == b).count()
        };

        let directory = self.listing.directory.clone();
        let marker = directory.join(SYNC_FAILED);
        let segment = self.storage.file_id(&active.path).map_err(Error::io("read", &active.path))?;
        let has_failed_sync = file_exists(self.storage, &marker).map_err(Error::io("read", &marker))?
            || failed_syncs::is_owed(&directory, segment.as_ref());
        let trusted_len = if existing == ExistingBytes::Trust && !has_failed_sync { matching_len } else { 0 };
        Ok(Some(Patch {
            partition: self.listing.topic_partition.clone(),
            directory,
            path: active.path.clone(),
            position: start + trusted_len as u64,
            suspect: tail[trusted_len..matching_len].to_vec(),
            missing: tail[matching_len..].to_vec(),
            has_failed_sync,
        }))
    }
}

/// The end of a run of intact batches in a segment.
struct IntactEnd {
    position: u64,
    /// The offset after the last batch, or `None` if the run is empty.
    next_offset: Option<Offset>,
}

/// Like [`walk`], but starts over at 0 if `hint` does not lead to the end, because the hint may be what is damaged.
fn walk_from(bytes: &[u8], hint: u64, base: Offset) -> IntactEnd {
    // A page fault would read megabytes around the few batches at the end.
    if hint > 0
        && let Some(rest) = bytes.get(hint as usize..)
        && rest.len() <= SHORT_WALK_BYTES
    {
        prefetch_pages(rest);
    }

    let intact = walk(bytes, hint, base);
    if hint > 0 && intact.position != bytes.len() as u64 { walk(bytes, 0, base) } else { intact }
}

/// Checks the batches from `position` on, up to the first bad one. `base` is the segment's base offset.
fn walk(bytes: &[u8], mut position: u64, base: Offset) -> IntactEnd {
    let mut cursor = BatchCursor::new(bytes, position.min(bytes.len() as u64));
    let mut next = None;
    while let Ok(Some(found)) = cursor.next()
        && found.frame.verify().is_ok()
        && found.frame.base_offset() >= next.unwrap_or(base)
    {
        position = found.position + found.size;
        next = Some(found.frame.last_offset().next());
    }
    IntactEnd { position, next_offset: next }
}

/// Like [`walk`], but goes on after a batch whose base offset a power loss has zeroed, as Kafka's recovery can.
fn end_of_valid_crcs(bytes: &[u8], mut position: u64) -> u64 {
    let mut cursor = BatchCursor::new(bytes, position.min(bytes.len() as u64));
    while let Ok(Some(found)) = cursor.next()
        && found.frame.verify().is_ok()
    {
        position = found.position + found.size;
    }
    position
}
