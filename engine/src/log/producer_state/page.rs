//! The compact encoding of idle producers.
//!
//! A page has up to 128 delta-encoded rows, one per producer, in ascending order of id. Removing a row only clears its
//! *live* bit. Memory and the recovery checkpoint use the same encoding, so loading a page decodes no row.
//!
//! | position | type | field of a stored page |
//! |---|---|---|
//! | 0 | 2 × i64 | the producer ids of the first and last row |
//! | 16 | 2 × i64 | the min and max of the rows' last timestamps |
//! | 32 | u128 | bit n is set if row n is live |
//! | 48 | u32 | the size of the rows, which follow |
//!
//! The fields of a row are zigzag varints, as in a record. Differences wrap around. The first row is relative to a row
//! of zeros.
//!
//! | field of a row | relative to |
//! |---|---|
//! | producer id; last timestamp | the previous row |
//! | twice the size of the batches in bytes, plus 1 if an epoch differs from the previous row's | |
//! | producer epoch and coordinator epoch, if one differs | |
//! | for each cached batch, oldest first: last sequence; last offset | the previous batch, or 0 |
//! | its offset delta | |
//! | its timestamp | the row's last timestamp |

use std::sync::{Arc, OnceLock};

use bytes::{Buf, BufMut};

use super::BatchMetadata;
use super::entry::{CachedBatch, StateEntry};
use crate::format::batch::varint::{read_varint, read_varlong, write_varint, write_varlong};
use crate::format::types::{Offset, ProducerId};

/// The maximum number of rows in a page, which is the number of its live bits.
pub(super) const ROWS_MAX: usize = u128::BITS as usize;
const HEADER_BYTES: usize = 52;

/// One producer in a page. It has no open transaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct IdleRow<'a> {
    pub(super) producer_id: ProducerId,
    pub(super) last_timestamp: i64,
    producer_epoch: i16,
    coordinator_epoch: i32,
    /// The encoded batches. They depend on no other row, so a lookup can skip them and a merge can copy them.
    batches: &'a [u8],
}

impl<'a> IdleRow<'a> {
    const ZERO: Self = Self {
        producer_id: ProducerId(0),
        last_timestamp: 0,
        producer_epoch: 0,
        coordinator_epoch: 0,
        batches: &[],
    };

    /// Converts entries to rows, whose batches are stored in `buffer`.
    pub(super) fn of_entries(entries: &[(ProducerId, StateEntry)], buffer: &'a mut Vec<u8>) -> Vec<Self> {
        let ranges = Vec::from_iter(entries.iter().map(|(_, entry)| {
            assert!(entry.current_txn_first_offset().is_none(), "a row cannot hold an open transaction");
            let start = buffer.len();
            write_batches(entry, buffer);
            start..buffer.len()
        }));
        let buffer: &'a [u8] = buffer;
        let rows = entries.iter().zip(ranges).map(|((producer_id, entry), range)| Self {
            producer_id: *producer_id,
            last_timestamp: entry.last_timestamp,
            producer_epoch: entry.producer_epoch(),
            coordinator_epoch: entry.coordinator_epoch,
            batches: &buffer[range],
        });
        rows.collect()
    }

    pub(super) fn to_entry(self) -> StateEntry {
        let mut entry = StateEntry::EMPTY;
        entry.last_timestamp = self.last_timestamp;
        entry.coordinator_epoch = self.coordinator_epoch;
        entry.set_producer_epoch(self.producer_epoch);
        let mut bytes = self.batches;
        let mut previous = BEFORE_FIRST_BATCH;
        while let Some(batch) = read_batch(&mut bytes, previous, self.last_timestamp) {
            previous = batch.metadata;
            entry.push(batch);
        }
        entry
    }

    fn write(&self, previous: &Self, out: &mut Vec<u8>) {
        let has_epochs = self.producer_epoch != previous.producer_epoch
            || self.coordinator_epoch != previous.coordinator_epoch;
        write_varlong(self.producer_id.0.wrapping_sub(previous.producer_id.0), out);
        write_varlong(self.last_timestamp.wrapping_sub(previous.last_timestamp), out);
        let size_and_flag = 2 * self.batches.len() as i32 + i32::from(has_epochs);
        write_varint(size_and_flag, out);
        if has_epochs {
            write_varint(self.producer_epoch.into(), out);
            write_varint(self.coordinator_epoch, out);
        }
        out.extend_from_slice(self.batches);
    }

    /// Reads the row after this one.
    #[inline(always)]
    fn read_next(mut self, bytes: &mut &'a [u8]) -> Option<Self> {
        self.producer_id.0 = self.producer_id.0.wrapping_add(read_varlong(bytes)?);
        self.last_timestamp = self.last_timestamp.wrapping_add(read_varlong(bytes)?);
        let size_and_flag = read_varint(bytes)? as usize;
        let has_epochs = size_and_flag % 2 == 1;
        if has_epochs {
            self.producer_epoch = read_varint(bytes)? as i16;
            self.coordinator_epoch = read_varint(bytes)?;
        }
        self.batches = bytes.split_off(..size_and_flag / 2)?;
        Some(self)
    }
}

/// The values that a row's first batch is relative to.
const BEFORE_FIRST_BATCH: BatchMetadata =
    BatchMetadata { last_sequence: 0, last_offset: Offset(0), offset_delta: 0 };

fn write_batches(entry: &StateEntry, out: &mut Vec<u8>) {
    let mut previous = BEFORE_FIRST_BATCH;
    for CachedBatch { metadata, timestamp } in entry.batches() {
        write_varint(metadata.last_sequence.wrapping_sub(previous.last_sequence), out);
        write_varlong(metadata.last_offset.0.wrapping_sub(previous.last_offset.0), out);
        write_varint(metadata.offset_delta, out);
        write_varlong(timestamp.wrapping_sub(entry.last_timestamp), out);
        previous = *metadata;
    }
}

fn read_batch(bytes: &mut &[u8], previous: BatchMetadata, last_timestamp: i64) -> Option<CachedBatch> {
    let metadata = BatchMetadata {
        last_sequence: previous.last_sequence.wrapping_add(read_varint(bytes)?),
        last_offset: Offset(previous.last_offset.0.wrapping_add(read_varlong(bytes)?)),
        offset_delta: read_varint(bytes)?,
    };
    Some(CachedBatch { metadata, timestamp: last_timestamp.wrapping_add(read_varlong(bytes)?) })
}

/// The encoded rows of up to [`ROWS_MAX`] producers. The rows never change, so clones share them. The ranges of ids and
/// timestamps include the rows that are no longer live.
#[derive(Debug)]
pub(super) struct Page {
    pub(super) first_id: ProducerId,
    pub(super) last_id: ProducerId,
    pub(super) min_timestamp: i64,
    pub(super) max_timestamp: i64,
    /// A bit for each row that has not been removed.
    live: u128,
    rows: Arc<[u8]>,
    /// A cache of the live rows as entries. It is filled only by `ProducerStateManager::entry` and `entries`, which
    /// return references and so need the entries to be stored. A log never calls them on its own state, so its pages
    /// stay small.
    decoded: OnceLock<Box<[(ProducerId, StateEntry)]>>,
    /// Built once a search has decoded rows in vain. New ids that arrive in ascending order never cause that.
    filter: OnceLock<Box<IdFilter>>,
}

/// A bit for each remainder of a producer id, which is set if a row's id has that remainder. It rules out about nine in
/// ten of the ids that a page lacks, without decoding a row.
#[derive(Debug, Default)]
struct IdFilter([u64; 16]);

impl IdFilter {
    /// The index of an id's word, and its bit there.
    fn place(producer_id: ProducerId) -> (usize, u64) {
        // A prime, so that ids at a regular distance do not share their bits.
        let bit = producer_id.0.rem_euclid(1021) as usize;
        (bit / 64, 1 << (bit % 64))
    }

    fn of(ids: impl Iterator<Item = ProducerId>) -> Self {
        let mut filter = Self::default();
        for (word, bit) in ids.map(Self::place) {
            filter.0[word] |= bit;
        }
        filter
    }

    fn may_have(&self, producer_id: ProducerId) -> bool {
        let (word, bit) = Self::place(producer_id);
        self.0[word] & bit != 0
    }
}

impl Clone for Page {
    fn clone(&self) -> Self {
        Self { rows: Arc::clone(&self.rows), decoded: OnceLock::new(), filter: OnceLock::new(), ..*self }
    }
}

/// Identifies the content of a page, so that a checkpoint can tell whether the page has changed since it was stored.
/// The rows are compared by address. Holding a reference keeps them allocated, so no other page can get that address.
#[derive(Debug)]
pub(super) struct PageVersion {
    rows: Arc<[u8]>,
    live: u128,
}

impl PageVersion {
    pub(super) fn of(page: &Page) -> Self {
        Self { rows: Arc::clone(&page.rows), live: page.live }
    }

    pub(super) fn is_of(&self, page: &Page) -> bool {
        Arc::ptr_eq(&self.rows, &page.rows) && self.live == page.live
    }
}

impl Page {
    /// Encodes 1 to [`ROWS_MAX`] rows.
    pub(super) fn new(rows: &[IdleRow<'_>]) -> Self {
        assert!(
            rows.is_sorted_by(|one, next| one.producer_id < next.producer_id),
            "producer ids must ascend"
        );

        let mut bytes = Vec::with_capacity(8 * rows.len());
        let mut previous = &IdleRow::ZERO;
        for row in rows {
            row.write(previous, &mut bytes);
            previous = row;
        }

        let timestamps = || rows.iter().map(|row| row.last_timestamp);
        Self {
            first_id: rows[0].producer_id,
            last_id: previous.producer_id,
            min_timestamp: timestamps().fold(i64::MAX, i64::min),
            max_timestamp: timestamps().fold(i64::MIN, i64::max),
            live: u128::MAX >> (ROWS_MAX - rows.len()),
            rows: bytes.into(),
            decoded: OnceLock::new(),
            filter: OnceLock::new(),
        }
    }

    /// Takes a page off the front of `bytes`, whose checksum the caller has verified.
    pub(super) fn read(bytes: &mut &[u8]) -> Option<Self> {
        let mut header = bytes.split_off(..HEADER_BYTES)?;
        Some(Self {
            first_id: ProducerId(header.get_i64()),
            last_id: ProducerId(header.get_i64()),
            min_timestamp: header.get_i64(),
            max_timestamp: header.get_i64(),
            live: header.get_u128(),
            rows: bytes.split_off(..header.get_u32() as usize)?.into(),
            decoded: OnceLock::new(),
            filter: OnceLock::new(),
        })
    }

    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.put_i64(self.first_id.0);
        out.put_i64(self.last_id.0);
        out.put_i64(self.min_timestamp);
        out.put_i64(self.max_timestamp);
        out.put_u128(self.live);
        out.put_u32(self.rows.len() as u32);
        out.put_slice(&self.rows);
    }

    pub(super) fn stored_bytes(&self) -> usize {
        HEADER_BYTES + self.rows.len()
    }

    /// The number of live rows.
    pub(super) fn len(&self) -> usize {
        self.live.count_ones() as usize
    }

    /// The live rows.
    pub(super) fn rows(&self) -> impl Iterator<Item = IdleRow<'_>> {
        self.numbered_rows().filter(|(number, _)| self.is_live(*number)).map(|(_, row)| row)
    }

    /// The live rows as entries, which stay in memory until the page changes.
    pub(super) fn decoded(&self) -> &[(ProducerId, StateEntry)] {
        self.decoded.get_or_init(|| self.rows().map(|row| (row.producer_id, row.to_entry())).collect())
    }

    pub(super) fn get(&self, producer_id: ProducerId) -> Option<StateEntry> {
        self.find(producer_id).map(|(_, row)| row.to_entry())
    }

    pub(super) fn remove(&mut self, producer_id: ProducerId) -> Option<StateEntry> {
        let (number, row) = self.find(producer_id)?;
        let entry = row.to_entry();
        self.live &= !(1 << number);
        self.decoded.take();
        Some(entry)
    }

    /// The producer's row with its position in the page, if the row is live.
    fn find(&self, producer_id: ProducerId) -> Option<(usize, IdleRow<'_>)> {
        // Fast path: a new producer usually has the highest id, because ids are issued in ascending order.
        if producer_id > self.last_id {
            return None;
        }
        if self.filter.get().is_some_and(|filter| !filter.may_have(producer_id)) {
            return None;
        }

        let next = self.numbered_rows().find(|(_, row)| row.producer_id >= producer_id);
        let found = next.filter(|(number, row)| row.producer_id == producer_id && self.is_live(*number));
        if found.is_none() {
            self.filter.get_or_init(|| Box::new(IdFilter::of(self.rows().map(|row| row.producer_id))));
        }
        found
    }

    fn is_live(&self, number: usize) -> bool {
        self.live & (1 << number) != 0
    }

    /// All rows with their positions in the page, including those that are no longer live.
    fn numbered_rows(&self) -> impl Iterator<Item = (usize, IdleRow<'_>)> {
        let mut bytes = &self.rows[..];
        let mut row = IdleRow::ZERO;
        (0..ROWS_MAX).map_while(
            #[inline(always)]
            move |number| {
                row = row.read_next(&mut bytes)?;
                Some((number, row))
            },
        )
    }
}
