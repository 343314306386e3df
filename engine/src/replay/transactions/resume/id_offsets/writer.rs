//! Extends the id offsets of an open log.
//!
//! Each step appends one run. The newest runs are merged once they are much larger than the run before them, so there
//! are logarithmically many. The old copies of merged runs stay in the file as dead bytes. A file that is mostly dead
//! bytes is replaced by one with a single run.

use std::ops::ControlFlow;

use super::format::{
    ENTRY_BYTES, HashKey, IdOffset, IdOffsetLeaf, IdOffsetRun, IdOffsetsHeader, OFFSET_LIMIT, Opened,
};
use super::lookup::state_of;
use crate::format::batch::{Decompressor, Limits};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::segment::Frame;
use crate::log::{Log, LogVersion, LogView};
use crate::replay::scan::checkpoint::Anchor;
use crate::replay::transactions::checkpoint::is_final;
use crate::replay::transactions::query::{canonical, id_of};
use crate::runtime::checkpoint::{BlockSource, Blocks, Checkpoint, Content, LINK_BYTES, Mismatch, Updatable};
use crate::runtime::throttle::{Pacer, pace_or_cancel};
use crate::sys::threshold::Threshold;

/// A step ends after this many bytes of the log, which bounds its time and memory.
const STEP_BYTES_MAX: Threshold<u64> = Threshold::new(128 << 20, &[1, 2000]);
/// The log is read in pieces of this size, between which a step can be throttled or cancelled.
const PACE_BYTES: u64 = 128 << 10;
/// A run is merged with the later ones once those together have this many times its entries.
const MERGE_FACTOR: Threshold<u64> = Threshold::new(7, &[1, 2]);
/// A file is not replaced for fewer dead bytes.
const DEAD_BYTES_MIN: Threshold<u64> = Threshold::new(1 << 20, &[0, 2000]);

/// The only writer of a log's file, with the file's current state.
#[derive(Debug)]
pub(crate) struct IdOffsetsWriter {
    key: HashKey,
    header: IdOffsetsHeader,
    /// A version of the log that has all covered records.
    version: LogVersion,
    /// `None` until a file is opened or written.
    stored: Option<StoredIdOffsets>,
}

/// The file on disk.
#[derive(Debug)]
struct StoredIdOffsets {
    /// The lengths that tell the next step where to append.
    file: Updatable,
    anchor: Anchor,
}

impl IdOffsetsWriter {
    /// Continues the log's file if that matches the log. If there is no such file, the first step writes a new one.
    pub(crate) fn open(log: &Log) -> Result<Self, Error> {
        let view = log.settled_view()?;
        let log_start_offset = view.offsets().log_start_offset;
        let version = view.version();
        let opened = Opened::new(&*log.storage(), &log.directory(), log_start_offset).and_then(|opened| {
            let anchor = Anchor::check(log, opened.header.end_offset, opened.header.anchor)?;
            Ok((opened, anchor))
        });
        Ok(match opened {
            Ok((Opened { key, header, file, .. }, anchor)) => {
                Self { key, header, version, stored: Some(StoredIdOffsets { file, anchor }) }
            }
            Err(reason) => {
                tracing::debug!(partition = %log.topic_partition(), %reason, "starting new id offsets");
                let header = IdOffsetsHeader {
                    log_start_offset,
                    end_offset: log_start_offset,
                    ..IdOffsetsHeader::default()
                };
                Self { key: HashKey::random(), header, version, stored: None }
            }
        })
    }

    /// The offset after the last covered batch.
    pub(crate) fn end_offset(&self) -> Offset {
        self.header.end_offset
    }

    pub(crate) fn log_start_offset(&self) -> Offset {
        self.header.log_start_offset
    }

    pub(crate) fn anchor(&self) -> Option<&Anchor> {
        self.stored.as_ref().map(|stored| &stored.anchor)
    }

    /// The number of entries in the oldest run, which is a lower bound for the ids in the file. It includes deleted
    /// ids, because merging keeps their entries. Those are dropped only when the file is built from the log again.
    pub(crate) fn oldest_run_entries(&self) -> u64 {
        self.header.runs.first().map_or(0, |run| run.entries)
    }

    /// The approximate number of bytes that a step writes besides its entries.
    pub(crate) fn header_bytes(&self) -> u64 {
        self.header.unfinished.keys().map(|id| (ENTRY_BYTES + id.len()) as u64).sum()
    }

    /// Whether the log still has the history that was covered.
    pub(crate) fn is_valid(&self, log: &Log) -> bool {
        log.change_since(&self.version, self.header.end_offset).keeps_state()
    }

    /// Extends the file by some of the batches below `until`. A load must have accepted them, and have skipped none of
    /// their records.
    ///
    /// Returns the writer for the next step. Returns `None` if the log changed concurrently, or if the log or the file
    /// is damaged. The caller must then open a new writer.
    pub(crate) fn step(mut self, log: &Log, until: Offset, pace: Pacer<'_>) -> Result<Option<Self>, Error> {
        let from = self.header.end_offset;
        let entries = self.read_entries(&log.view(), until.min(OFFSET_LIMIT), pace)?;
        let Some(entries) = entries else { return Ok(None) };
        if entries.is_empty() {
            // The read may have advanced the end offset past empty batches. Undo that, because no new anchor is
            // written, and the end offset must match the anchor.
            self.header.end_offset = from;
            return Ok(Some(self));
        }

        let Some(anchor) = Anchor::new(log, self.header.end_offset, self.anchor(), pace)? else {
            return Ok(None);
        };
        // Check the log only after reading the anchor. A truncation since the entries were read could have put other
        // records at their offsets, and the anchor would then describe those.
        if !self.is_valid(log) {
            return Ok(None);
        }

        self.header.anchor = anchor.covered;
        let Some(file) = self.write(log, entries, pace)? else { return Ok(None) };
        Ok(Some(Self { stored: Some(StoredIdOffsets { file, anchor }), ..self }))
    }

    /// Reads whole batches, starting at the file's end offset, and advances the header past them. Returns `None` if a
    /// batch is damaged or of an old format.
    fn read_entries(
        &mut self,
        view: &LogView,
        until: Offset,
        pace: Pacer<'_>,
    ) -> Result<Option<Vec<IdOffset>>, Error> {
        let from = self.header.end_offset;
        let mut decompressor = Decompressor::default();
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut paced_bytes = 0;
        let mut is_intact = true;
        let mut is_done = false;

        for segment in &view.segments()[view.segment_number(from)..] {
            segment.visit_from(from, |found| {
                // A step may exceed its size until it has an entry, because a step without entries makes no progress.
                is_done = found.frame.last_offset() >= until
                    || (bytes >= STEP_BYTES_MAX.get() && !entries.is_empty());
                if !is_done {
                    is_intact =
                        self.add_batch(&found.frame, &mut decompressor, &view.limits, &mut entries).is_some();
                    bytes += found.size;
                }
                if bytes - paced_bytes >= PACE_BYTES {
                    pace_or_cancel(pace, (bytes - paced_bytes) as usize)?;
                    paced_bytes = bytes;
                }
                Ok(if is_done || !is_intact { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            })?;
            if is_done || !is_intact {
                break;
            }
        }
        Ok(is_intact.then_some(entries))
    }

    /// Adds an entry for each record of a batch, and updates the header's end and its unfinished ids. Returns `None` if
    /// the batch is damaged or of an old format, or if it overlaps what the file covers.
    fn add_batch(
        &mut self,
        frame: &Frame<'_>,
        decompressor: &mut Decompressor,
        limits: &Limits,
        entries: &mut Vec<IdOffset>,
    ) -> Option<()> {
        let IdOffsetsHeader { log_start_offset, end_offset, unfinished, .. } = &mut self.header;
        let Frame::Batch(batch) = frame else { return None };
        // Only the file's first batch may begin below the end offset, which is then the log start offset. A replay
        // applies that whole batch too.
        let is_first_batch = *end_offset <= *log_start_offset;
        if batch.base_offset() < *end_offset && !is_first_batch {
            return None;
        }

        *end_offset = batch.last_offset().next();
        for record in batch.verify().ok()?.records(decompressor, limits).ok()? {
            let record = record.ok()?;
            let id = canonical(id_of(&record)?);
            entries.push(IdOffset { hash: self.key.hash(&id), offset: record.offset });
            // A tombstone or a final state ends the id's transaction.
            let is_finished = match record.value.and_then(state_of) {
                Some(state) => is_final(state),
                None => true,
            };
            if is_finished {
                unfinished.remove(&*id);
            } else if let Some(offset) = unfinished.get_mut(&*id) {
                *offset = record.offset;
            } else {
                unfinished.insert(id.into_owned(), record.offset);
            }
        }
        Some(())
    }

    /// Writes a run of `entries` and the new header. Runs that are due for a merge become part of the new run. Returns
    /// `None` if the file is gone or damaged.
    fn write(
        &mut self,
        log: &Log,
        mut entries: Vec<IdOffset>,
        pace: Pacer<'_>,
    ) -> Result<Option<Updatable>, Error> {
        keep_newest(&mut entries);
        let storage = log.storage();
        let path = Checkpoint::IdOffsets.path_in(&log.directory());
        let failed = |error| Error::io("write", &path)(error);
        let Some(StoredIdOffsets { mut file, .. }) = self.stored else {
            return self.replace(log, &entries, pace).map(Some);
        };
        let Some(open) = file.open(&*storage, &path).map_err(failed)? else { return Ok(None) };

        // Decide how many of the oldest runs are kept as they are. The others are merged into the new run.
        let stored_entries: u64 = self.header.runs.iter().map(|run| run.entries).sum();
        let live_bytes = stored_entries * ENTRY_BYTES as u64;
        let is_mostly_dead = file.len > 2 * live_bytes + DEAD_BYTES_MIN.get();
        let kept = if is_mostly_dead { 0 } else { unmerged_runs(&self.header.runs, entries.len() as u64) };
        let merged = self.header.runs.split_off(kept);
        if !merged.is_empty() {
            let source = storage.open(&path).and_then(|read| BlockSource::of_file(read, file.start));
            let source = source.map_err(failed)?;
            let collected =
                merged.iter().try_for_each(|run| collect_entries(run.blocks()?, &source, &mut entries, pace));
            if let Err(reason) = collected {
                if matches!(reason, Mismatch::Log(Error::Cancelled)) {
                    return Err(Error::Cancelled);
                }
                tracing::warn!(partition = %log.topic_partition(), %reason, "discarding the id offsets");
                return remove_id_offsets(log).map(|()| None);
            }
            keep_newest(&mut entries);
            tracing::debug!(partition = %log.topic_partition(), kept, "merged runs of the id offsets");
        }

        // If no old run is kept, all of the old file is dead bytes.
        if kept == 0 {
            return self.replace(log, &entries, pace).map(Some);
        }
        let (run, blocks) = IdOffsetRun::encode(&entries, file.len);
        self.header.runs.push(run);
        pace_or_cancel(pace, blocks.len())?;
        file.append(&*open, &blocks, &self.header.encode()).map_err(failed)?;
        Ok(Some(file))
    }

    /// Writes a new file with one run.
    fn replace(&mut self, log: &Log, entries: &[IdOffset], pace: Pacer<'_>) -> Result<Updatable, Error> {
        let (run, blocks) = IdOffsetRun::encode(entries, LINK_BYTES);
        self.header.runs = vec![run];
        let first_header = self.key.encode_first_header();
        let header = self.header.encode();
        let path = Checkpoint::IdOffsets.path_in(&log.directory());
        Updatable::replace(
            Checkpoint::IdOffsets,
            &*log.storage(),
            &path,
            &first_header,
            &[&blocks],
            &header,
            pace,
        )
    }
}

/// Removes the file, if there is one.
pub(crate) fn remove_id_offsets(log: &Log) -> Result<(), Error> {
    Checkpoint::IdOffsets.discard(&*log.storage(), &log.directory())
}

/// The number of runs that stay as they are when one with `new_entries` is added. The first run that is too small next
/// to the entries after it is merged, and so are all later runs.
fn unmerged_runs(runs: &[IdOffsetRun], new_entries: u64) -> usize {
    let mut later_entries = new_entries + runs.iter().map(|run| run.entries).sum::<u64>();
    for (number, run) in runs.iter().enumerate() {
        later_entries -= run.entries;
        if run.entries.saturating_mul(MERGE_FACTOR.get()) <= later_entries {
            return number;
        }
    }
    runs.len()
}

/// Sorts entries, and keeps the last one of each hash.
fn keep_newest(entries: &mut Vec<IdOffset>) {
    // The stable sort merges sorted runs in linear time.
    entries.sort();
    entries.dedup_by(|later, kept| {
        let is_same_hash = later.hash == kept.hash;
        if is_same_hash {
            *kept = *later;
        }
        is_same_hash
    });
}

/// Appends all entries of the subtrees `blocks` to `entries`, and frees each block once it is read.
fn collect_entries(
    blocks: Blocks<IdOffsetLeaf>,
    source: &BlockSource,
    entries: &mut Vec<IdOffset>,
    pace: Pacer<'_>,
) -> Result<(), Mismatch> {
    for block in blocks {
        pace_or_cancel(pace, block.bytes())?;
        match block.read(source)? {
            Content::Leaf(leaf) => entries.extend(leaf.iter()),
            Content::Inner(children) => {
                let children = children.clone();
                drop(block);
                collect_entries(children, source, entries, pace)?;
            }
        }
    }
    Ok(())
}
