//! An open index checkpoint, called its *image*, which is queried in place without being loaded.
//!
//! A lookup searches the file's hash table for the locations of records in the log. The records of unfinished
//! transactions are also copied into the file, in one *section* for each state, in this format:
//!
//! ```text
//! stored record   offset i64 │ size in the log u32 │ id length u32 │ value length u32 │ id │ value
//! ```

use std::path::Path;
use std::sync::OnceLock;

use bytes::{Buf, BufMut};

use super::header::IndexHeader;
use super::table::{BLOCK_LEN, BlockProbe, IdLocation, SlotBlock};
use crate::format::error::Error;
use crate::format::transaction_log::TransactionState;
use crate::format::types::Offset;
use crate::log::LogListing;
use crate::replay::scan::checkpoint::CoveredSegment;
use crate::runtime::checkpoint::{
    BYTES_PER_SEEK, Checkpoint, HeaderBytes, Mismatch, TRUNCATED, checked, read,
};
use crate::runtime::throttle::Pacer;
use crate::sys::io::{Region, Storage, StorageFile};
use crate::sys::machine::cpu::{BLOCK, Cpu, CpuKind, Work, loops};
use crate::sys::machine::prefetch::prefetch_at;

/// How many lookups ahead a block is prefetched.
const PREFETCHED_BLOCKS: usize = 4;
/// The number of blocks that `verify` checks between two calls of `pace`.
const BLOCKS_PER_STEP: u32 = 256;

/// A copy of a record in a non-final state. It saves a new coordinator a random read of the log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoredRecord<'a> {
    pub(crate) offset: Offset,
    pub(crate) stored_bytes: u32,
    pub(crate) id: &'a [u8],
    pub(crate) value: &'a [u8],
}

impl<'a> StoredRecord<'a> {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_i64(self.offset.0);
        out.put_u32(self.stored_bytes);
        out.put_u32(self.id.len() as u32);
        out.put_u32(self.value.len() as u32);
        out.put_slice(self.id);
        out.put_slice(self.value);
    }

    fn parse(rest: &mut &'a [u8]) -> Result<Self, Mismatch> {
        let offset = Offset(rest.try_get_i64()?);
        let stored_bytes = rest.try_get_u32()?;
        let id_len = rest.try_get_u32()?;
        let value_len = rest.try_get_u32()?;
        let id = rest.split_off(..id_len as usize);
        let value = rest.split_off(..value_len as usize);
        match (id, value) {
            (Some(id), Some(value)) => Ok(Self { offset, stored_bytes, id, value }),
            _ => Err(Mismatch::Corrupt("a record is truncated")),
        }
    }
}

/// Valid records of a checkpoint.
#[derive(Debug, Default)]
pub(crate) struct StoredRecords {
    bytes: Vec<u8>,
    /// In log order.
    records: Vec<StoredPosition>,
}

/// A record in `StoredRecords::bytes`, which starts at `at`.
#[derive(Debug)]
struct StoredPosition {
    offset: Offset,
    state: TransactionState,
    at: usize,
}

impl StoredRecords {
    pub(crate) fn get(&self, number: usize) -> Option<(TransactionState, StoredRecord<'_>)> {
        let &StoredPosition { state, at, .. } = self.records.get(number)?;
        Some((state, StoredRecord::parse(&mut &self.bytes[at..]).ok()?))
    }
}

/// A checkpoint whose header is valid. The other parts are checked when they are read.
#[derive(Debug)]
pub(crate) struct Image {
    pub(crate) header: IndexHeader,
    file: Box<dyn StorageFile>,
    /// Mapped without read-ahead by the first lookup; `None` to use positioned reads.
    lookup_mapping: OnceLock<Option<Region>>,
    /// A second mapping, with read-ahead, for work that needs much of the table.
    scan_mapping: OnceLock<Option<Region>>,
    /// The positions in the file of the first section and of the table.
    sections_at: u64,
    table_at: u64,
}

impl Image {
    pub(crate) fn open(storage: &dyn Storage, path: &Path, may_map: bool) -> Result<Self, Mismatch> {
        let HeaderBytes { file, body, end: sections_at } = Checkpoint::Index.open(storage, path)?;
        let header = IndexHeader::parse(&body)?;
        let sections: u64 = header.sections.iter().map(|section| section.len).sum();
        let table_at = (sections_at + sections).next_multiple_of(BLOCK_LEN as u64);
        let mapping = || if may_map { OnceLock::new() } else { OnceLock::from(None) };
        let image =
            Self { header, file, lookup_mapping: mapping(), scan_mapping: mapping(), sections_at, table_at };
        if image.file.size()? == image.bytes() { Ok(image) } else { Err(TRUNCATED) }
    }

    /// The size of the file.
    pub(crate) fn bytes(&self) -> u64 {
        self.table_at + self.header.layout.bytes()
    }

    /// Checks the log start offset, and then the covered segments with [`CoveredSegment::check_all`].
    pub(crate) fn check(
        &self,
        storage: &dyn Storage,
        log: &LogListing,
        pace: Pacer<'_>,
    ) -> Result<bool, Mismatch> {
        let IndexHeader { log_start_offset, ref segments, .. } = self.header;
        if log_start_offset != log.log_start_offset() {
            return Err(Mismatch::LogStart(log_start_offset, log.log_start_offset()));
        }
        CoveredSegment::check_all(segments, storage, &log.segments, pace)
    }

    /// The locations of the records whose hash matches an id. One of them may be the id's newest record. The id must be
    /// canonical, with any malformed UTF-8 replaced.
    pub(crate) fn candidates(&self, cpu: CpuKind, id: &[u8]) -> Result<Vec<IdLocation>, Mismatch> {
        let found = self.candidates_of_all(cpu, &[id])?;
        Ok(found.into_iter().map(|(location, _)| location).collect())
    }

    /// The [`candidates`](Self::candidates) of many ids, each with the index of its id.
    pub(crate) fn candidates_of_all(
        &self,
        cpu: CpuKind,
        ids: &[&[u8]],
    ) -> Result<Vec<(IdLocation, usize)>, Mismatch> {
        cpu.run(SearchBlocks { image: self, ids })
    }

    /// Reads the checkpoint's copies of the records in `states`. Only non-final states have any.
    pub(crate) fn stored(&self, states: &[TransactionState]) -> Result<StoredRecords, Mismatch> {
        let numbers = states.iter().map(|state| *state as usize);
        let Some((first, last)) = numbers.clone().min().zip(numbers.max()) else {
            return Ok(StoredRecords::default());
        };

        // The sections are in the order of their states. One read covers all from the first wanted to the last.
        let start =
            |number: usize| self.header.sections[..number].iter().map(|section| section.len).sum::<u64>();
        let read_from = start(first);
        let bytes = read(&*self.file, self.sections_at + read_from, start(last + 1) - read_from)?;

        let mut records = Vec::new();
        for &state in states {
            let number = state as usize;
            // The range of this state's section in `bytes`.
            let begin = (start(number) - read_from) as usize;
            let end = (start(number + 1) - read_from) as usize;
            let mut rest = checked(&bytes[begin..end], self.header.sections[number].crc)?;
            while !rest.is_empty() {
                let at = end - rest.len();
                let offset = StoredRecord::parse(&mut rest)?.offset;
                records.push(StoredPosition { offset, state, at });
            }
        }
        records.sort_by_key(|record| record.offset);
        Ok(StoredRecords { bytes, records })
    }

    /// Checks every checksum of the file.
    pub(crate) fn verify(&self, pace: Pacer<'_>) -> Result<(), Mismatch> {
        let mapping = self.scan_mapping();
        for number in 0..self.header.layout.blocks {
            // `slots` checks the block's checksum.
            match mapping {
                Some(mapping) => _ = self.header.layout.slots(number, self.block_in(mapping, number)?)?,
                None => _ = self.header.layout.slots(number, &self.read_block(number)?)?,
            }
            let ends_step = number % BLOCKS_PER_STEP == BLOCKS_PER_STEP - 1;
            if ends_step && pace(u64::from(BLOCKS_PER_STEP) * BLOCK_LEN as u64).is_break() {
                return Err(Error::Cancelled.into());
            }
        }
        TransactionState::ALL.into_iter().try_for_each(|state| self.stored(&[state]).map(drop))
    }

    /// The mapping for `lookups` consecutive lookups: with read-ahead if they touch much of the table.
    fn mapping_for(&self, lookups: usize) -> Option<&[u8]> {
        // Reading the whole table is faster once the seeks of the lookups would cost more than its transfer.
        if lookups > 1 && lookups as u64 * BYTES_PER_SEEK > self.header.layout.bytes() {
            return self.scan_mapping();
        }
        self.lookup_mapping.get_or_init(|| self.file.map_for_lookups(self.bytes()).ok()).as_deref()
    }

    fn scan_mapping(&self) -> Option<&[u8]> {
        self.scan_mapping.get_or_init(|| self.file.map().ok()).as_deref()
    }

    fn position_of(&self, block: u32) -> u64 {
        self.table_at + u64::from(block) * BLOCK_LEN as u64
    }

    fn block_in<'m>(&self, mapping: &'m [u8], number: u32) -> Result<&'m SlotBlock, Mismatch> {
        mapping.get(self.position_of(number) as usize..).and_then(<[u8]>::first_chunk).ok_or(TRUNCATED)
    }

    fn read_block(&self, number: u32) -> Result<SlotBlock, Mismatch> {
        let bytes = read(&*self.file, self.position_of(number), BLOCK_LEN as u64)?;
        bytes.first_chunk().copied().ok_or(TRUNCATED)
    }
}

/// [`Image::candidates_of_all`], in the form that is compiled for each CPU path.
struct SearchBlocks<'a> {
    image: &'a Image,
    ids: &'a [&'a [u8]],
}

impl Work for SearchBlocks<'_> {
    type Output = Result<Vec<(IdLocation, usize)>, Mismatch>;
    type Loop = loops::SearchCheckpoint;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> Self::Output {
        let Self { image, ids } = self;
        let layout = &image.header.layout;
        let mapping = image.mapping_for(ids.len());
        let mut found = Vec::with_capacity(ids.len());
        // Each step hashes one id and prefetches its block. It then searches for the id of `PREFETCHED_BLOCKS` steps
        // earlier, whose block has had time to arrive.
        let mut waiting = [BlockProbe::default(); PREFETCHED_BLOCKS];
        for step in 0..ids.len() + PREFETCHED_BLOCKS {
            let probe = waiting[step % PREFETCHED_BLOCKS];
            if let Some(id) = ids.get(step) {
                let later = layout.probe(id);
                waiting[step % PREFETCHED_BLOCKS] = later;
                if let Some(mapping) = mapping {
                    let position = image.position_of(later.home) as usize;
                    (0..BLOCK_LEN).step_by(BLOCK).for_each(|line| prefetch_at(mapping, position + line));
                }
            }

            let Some(index) = step.checked_sub(PREFETCHED_BLOCKS) else { continue };
            let visit = |location| found.push((location, index));
            match mapping {
                Some(mapping) => {
                    layout.search(cpu, probe, |number| image.block_in(mapping, number), visit)?
                }
                None => layout.search(cpu, probe, |number| image.read_block(number), visit)?,
            }
        }
        Ok(found)
    }
}
