//! Answers lookups of canonical ids from the id offsets.
//!
//! A lookup searches the runs for the id's hash, newest first, and then reads the record to confirm its id. If the log
//! has no such record, the lookup fails with a `Mismatch`, and the caller replays the log instead.

use std::fmt::{self, Debug};

use super::format::{HashKey, IdOffsetLeaf, IdOffsetRun, IdOffsetsHeader, Opened};
use crate::format::batch::Record;
use crate::format::transaction_log::TransactionState;
use crate::format::transaction_log::value::status_code;
use crate::format::types::Offset;
use crate::log::LogListing;
use crate::log::segment::segment::Segment;
use crate::replay::scan::ScanStart;
use crate::replay::scan::checkpoint::{CheckpointStatus, CoveredSegment};
use crate::replay::transactions::query::{
    EntryRef, ReadCursor, RecordReader, TransactionEntry, canonical, id_of,
};
use crate::runtime::checkpoint::{BlockSource, Blocks, Checkpoint, Content, Damage, Mismatch};
use crate::runtime::throttle::UNPACED;
use crate::sys::io::Storage;

const NO_RECORD: Mismatch = Mismatch::Unsuitable("the log has no record of an id at its stored offset");

/// A file that matched an open log when it was opened. Its blocks are checked when they are read.
pub(crate) struct IdOffsets {
    key: HashKey,
    header: IdOffsetsHeader,
    /// The root of each run.
    runs: Vec<Blocks<IdOffsetLeaf>>,
    source: BlockSource,
    /// The size of the part of the log that the file covers.
    covered_bytes: u64,
    /// The first mismatch that a query found, after which the file is no longer used.
    pub(crate) damage: Damage,
}

impl Debug for IdOffsets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "IdOffsets(below {})", self.header.end_offset)
    }
}

impl IdOffsets {
    /// Opens the file and checks it against the log. Also returns the point at which the load continues.
    pub(crate) fn open(storage: &dyn Storage, log: &LogListing) -> Result<(Self, ScanStart), Mismatch> {
        let Opened { key, header, source, .. } =
            Opened::new(storage, &log.directory, log.log_start_offset())?;
        // The anchor identifies the segment with the last batch that the file covers. The log must still have it.
        let anchor = header.anchor;
        let segment = log.segments.partition_point(|segment| segment.base_offset < anchor.base_offset);
        CoveredSegment::check_all(&[anchor], storage, &log.segments[segment..], UNPACED)?;

        let end = ScanStart {
            segment,
            position: anchor.len,
            last_batch_end: Some(header.end_offset),
            ..ScanStart::default()
        };
        let runs = header.runs.iter().map(IdOffsetRun::blocks).collect::<Result<_, _>>()?;
        let covered_bytes = log.bytes() - end.remaining(log);
        Ok((Self { key, header, runs, source, covered_bytes, damage: Damage::default() }, end))
    }

    /// Removes the file after a mismatch. The file's writer would not notice the mismatch, so every later load would
    /// meet it again.
    pub(in crate::replay) fn discard(records: &RecordReader) {
        let _ = Checkpoint::IdOffsets.discard(&*records.storage, &records.listing.directory);
    }

    pub(crate) fn status(&self) -> CheckpointStatus {
        CheckpointStatus {
            is_used: true,
            bytes: self.source.len(),
            covered_bytes: self.covered_bytes,
            end_offset: self.header.end_offset,
            ..CheckpointStatus::default()
        }
    }

    /// Looks up an id that has no record after the file's end. `records` must have its segments pinned (held open).
    pub(in crate::replay) fn get(
        &self,
        id: &[u8],
        records: &RecordReader,
        cursor: &mut ReadCursor,
    ) -> Result<Option<TransactionEntry>, Mismatch> {
        let hash = self.key.hash(id);
        for run in self.runs.iter().rev() {
            if let Some(offset) = self.find(run, hash)? {
                return entry_at(offset, id, records, cursor);
            }
        }
        Ok(None)
    }

    /// The entries in some non-final states, in log order.
    pub(in crate::replay) fn unfinished(
        &self,
        states: &[TransactionState],
        records: &RecordReader,
        cursor: &mut ReadCursor,
    ) -> Result<Vec<TransactionEntry>, Mismatch> {
        let mut wanted = Vec::from_iter(&self.header.unfinished);
        wanted.sort_unstable_by_key(|(_, offset)| **offset);
        let mut entries = Vec::new();
        for (id, offset) in wanted {
            let entry = entry_at(*offset, id, records, cursor)?.ok_or(NO_RECORD)?;
            if states.contains(&entry.state()) {
                entries.push(entry);
            }
        }
        Ok(entries)
    }

    /// Searches one run's tree for a hash.
    fn find(&self, mut blocks: &Blocks<IdOffsetLeaf>, hash: u64) -> Result<Option<Offset>, Mismatch> {
        loop {
            // Descend into the last block whose first hash is not above `hash`.
            let starting_up_to = blocks.partition_point(|block| block.summary().0 <= hash);
            let Some(block) = blocks[..starting_up_to].last() else { return Ok(None) };
            match block.read(&self.source)? {
                Content::Leaf(entries) => return Ok(entries.find(hash)),
                Content::Inner(children) => blocks = children,
            }
        }
    }
}

/// The state that a loaded value has.
pub(super) fn state_of(value: &[u8]) -> Option<TransactionState> {
    TransactionState::from_code(status_code(value)?)
}

/// Reads the record of a canonical id at an offset; `None` if it is a tombstone.
fn entry_at(
    offset: Offset,
    id: &[u8],
    records: &RecordReader,
    cursor: &mut ReadCursor,
) -> Result<Option<TransactionEntry>, Mismatch> {
    let segments = records.pinned();
    let segments_up_to_offset = segments.partition_point(|segment| segment.base_offset() <= offset);
    let number = segments_up_to_offset.checked_sub(1).ok_or(NO_RECORD)?;
    let position = position_of(offset, &segments[number])?;

    let mut found = Err(NO_RECORD);
    records.read_batch(cursor, records.addresses.start(number) + position, |record, _, share| {
        if record.offset == offset {
            found = entry_of(&record, id, share);
        }
    })?;
    found
}

/// The position of the first batch that ends at or after an offset.
fn position_of(offset: Offset, segment: &Segment) -> Result<u64, Mismatch> {
    segment.find(offset)?.map(|batch| batch.position).ok_or(NO_RECORD)
}

/// The entry for a record, or `None` if it is a tombstone. Fails if the record is of another id. `share` is the part of
/// the batch header that counts towards the record's size.
fn entry_of(record: &Record<'_>, id: &[u8], share: usize) -> Result<Option<TransactionEntry>, Mismatch> {
    let stored_id = id_of(record).filter(|stored| *canonical(stored) == *id).ok_or(NO_RECORD)?;
    let Some(value) = record.value else { return Ok(None) };
    let state = state_of(value).ok_or(NO_RECORD)?;
    let stored_bytes = u32::try_from(record.size + share).unwrap_or(u32::MAX);
    let entry = EntryRef { offset: record.offset, state, stored_bytes, id: stored_id, value };
    Ok(Some(entry.to_entry()))
}
