//! The floor for fetches: a mapped segment, with its offset index and its transaction index in plain arrays.

use std::fs::{self, File};
use std::hint::black_box;
use std::io;
use std::net::TcpStream;
use std::ops::Range;
use std::path::Path;

use redrive::io::{FileSystem, Region, Storage};

use super::cursor::Cursor;
use super::records::{PlainReader, batches};
use crate::error::Outcome;

/// The entries of the transaction index that a search can skip at once.
const BLOCK_ENTRIES: usize = 256;

/// An entry of the transaction index.
#[derive(Clone, Copy)]
pub(crate) struct PlainAbort {
    pub(crate) producer_id: i64,
    pub(crate) first_offset: i64,
    last_offset: i64,
}

impl PlainAbort {
    fn parse(entry: &mut Cursor<'_>) -> Option<Self> {
        let _version = entry.i16()?;
        let abort = Self { producer_id: entry.i64()?, first_offset: entry.i64()?, last_offset: entry.i64()? };
        let _last_stable_offset = entry.i64()?;
        Some(abort)
    }
}

/// The first segment of a log.
pub(crate) struct PlainSegment {
    file: File,
    pub(crate) bytes: Region,
    /// Offsets, and the positions of their batches.
    index: Vec<(i32, i32)>,
    /// The aborted transactions, in the order of their markers.
    aborts: Vec<PlainAbort>,
    /// The lowest first offset in each block of `aborts`.
    block_starts: Vec<i64>,
    aborts_by_first_offset: Vec<PlainAbort>,
}

impl PlainSegment {
    /// Maps the segment of a log that was closed cleanly, without touching its pages.
    pub(crate) fn open(path: &Path) -> Outcome<Self> {
        let index = fs::read(path.with_extension("index"))?;
        let mut index = Cursor(&index);
        // A segment without aborts has no transaction index.
        let aborts = fs::read(path.with_extension("txnindex")).unwrap_or_default();
        let mut aborts = Cursor(&aborts);

        let aborts = Vec::from_iter(std::iter::from_fn(|| PlainAbort::parse(&mut aborts)));
        let start_of = |block: &[PlainAbort]| block.iter().map(|abort| abort.first_offset).min();
        let mut aborts_by_first_offset = aborts.clone();
        aborts_by_first_offset.sort_by_key(|abort| abort.first_offset);
        Ok(Self {
            file: File::open(path)?,
            bytes: FileSystem.open(path)?.map()?,
            index: std::iter::from_fn(|| Some((index.i32()?, index.i32()?))).collect(),
            block_starts: aborts.chunks(BLOCK_ENTRIES).filter_map(start_of).collect(),
            aborts,
            aborts_by_first_offset,
        })
    }

    /// Returns the range of the batch that has `offset`. It reads only lengths and offsets.
    pub(crate) fn find(&self, offset: i64) -> Outcome<Range<usize>> {
        let entries_before = self.index.partition_point(|(indexed, _)| i64::from(*indexed) <= offset);
        let mut position = self.index[..entries_before].last().map_or(0, |(_, position)| *position as usize);

        for (number, batch) in batches(&self.bytes[position..]).enumerate() {
            if number == 0 && batch.len() < 1024 {
                // Each header gives the place of the next, so the walk would wait for one cache miss after another.
                // These loads miss concurrently.
                black_box(self.bytes[position..].iter().step_by(64).take(32).fold(0, |all, byte| all ^ byte));
            }
            let base_offset = Cursor(batch).i64();
            let last_offset_delta = Cursor(&batch[23..]).i32();
            if base_offset
                .zip(last_offset_delta)
                .is_some_and(|(base, delta)| base + i64::from(delta) >= offset)
            {
                return Ok(position..position + batch.len());
            }
            position += batch.len();
        }
        Err(format!("the segment ends before offset {offset}").into())
    }

    /// Returns the aborted transactions that span `offset`.
    pub(crate) fn aborts_at(&self, offset: i64) -> impl Iterator<Item = &PlainAbort> {
        let ended_before = self.aborts.partition_point(|abort| abort.last_offset < offset);
        let blocks =
            self.aborts.chunks(BLOCK_ENTRIES).zip(&self.block_starts).skip(ended_before / BLOCK_ENTRIES);
        let candidates = blocks.filter(move |(_, start)| **start <= offset).flat_map(|(block, _)| block);
        candidates.filter(move |abort| (abort.first_offset..=abort.last_offset).contains(&offset))
    }

    /// Passes each committed record to `visit`. Producer ids must be at most `producer_id_max`.
    pub(crate) fn read_committed(
        &self,
        reader: &mut PlainReader,
        producer_id_max: usize,
        visit: impl FnMut(i64, &[u8], &[u8]),
    ) -> Outcome {
        let mut aborted_until = vec![-1; producer_id_max + 1];
        let mut aborts = self.aborts_by_first_offset.iter().peekable();
        let is_committed = |(base_offset, producer_id): (i64, i64)| {
            if let Some(abort) = aborts.next_if(|abort| abort.first_offset == base_offset) {
                aborted_until[abort.producer_id as usize] = abort.last_offset;
            }
            base_offset > aborted_until[producer_id as usize]
        };
        reader.read(&self.bytes, is_committed, visit)
    }

    /// Sends a range of the file with `sendfile`.
    pub(crate) fn send(&self, range: Range<usize>, socket: &TcpStream) -> io::Result<()> {
        let mut position = range.start as u64;
        while let remaining @ 1.. = range.end - position as usize {
            if rustix::fs::sendfile(socket, &self.file, Some(&mut position), remaining)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }
}
