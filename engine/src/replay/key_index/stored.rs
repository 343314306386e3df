//! A [`SlotTable`] as it is stored in a checkpoint file: the same lines, with big-endian words.
//!
//! It is searched in place, so a store can answer lookups without first reading the whole index.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::table::{CONTENT_SHIFT, ProbeResult, ProbedSlot, ReadWords, SlotTable, TableShape};
use crate::runtime::checkpoint::{CheckedBlocks, Mismatch};
use crate::sys::machine::cpu::{Cpu, CpuKind, Work, loops};
use crate::sys::machine::lines::WORDS;

type StoredLine = [[u8; 8]; WORDS];

const LINE_LEN: usize = size_of::<StoredLine>();
const EMPTY_LINE: StoredLine = [[0; 8]; WORDS];

/// A read-only table at the start of a [checkpoint](crate::runtime::checkpoint)'s checksummed blocks. Even if the table's bytes
/// are corrupt, a search ends and never reads outside them.
#[derive(Debug)]
pub(crate) struct StoredTable {
    contents: Arc<CheckedBlocks>,
    shape: TableShape,
}

impl StoredTable {
    /// Appends the lines of a table to a file's contents.
    pub(crate) fn encode(table: &SlotTable, out: &mut Vec<u8>) {
        for word in table.lines().flat() {
            out.extend_from_slice(&word.load(Ordering::Relaxed).to_be_bytes());
        }
    }

    /// `None` unless the shape is valid and the contents are long enough for its lines.
    pub(crate) fn new(shape: [u8; 2], contents: Arc<CheckedBlocks>) -> Option<Self> {
        let table = Self { contents, shape: TableShape::from_bytes(shape)? };
        (table.bytes() <= table.contents.len()).then_some(table)
    }

    /// The size of its lines.
    pub(crate) fn bytes(&self) -> usize {
        self.shape.lines() * LINE_LEN
    }

    pub(crate) fn shape(&self) -> TableShape {
        self.shape
    }

    /// As [`SlotTable::find`]. It reads and verifies only the checksummed blocks that hold the lines that it searches.
    #[inline]
    pub(crate) fn find(
        &self,
        cpu: CpuKind,
        hash: u64,
        is_key: &mut dyn FnMut(ProbedSlot) -> bool,
    ) -> Result<Option<ProbedSlot>, Mismatch> {
        let mut mismatch = None;
        let lines = LineReader { contents: &self.contents, current: &EMPTY_LINE, mismatch: &mut mismatch };
        match cpu.run(FindStored { shape: self.shape, lines, hash, is_key }) {
            ProbeResult::Found(found) => Ok(Some(found)),
            // The key is absent, unless the search ended at a damaged block.
            ProbeResult::Vacant(_) | ProbeResult::Full => mismatch.map_or(Ok(None), Err),
        }
    }

    /// Calls `visit` with all its lines, in consecutive pieces.
    pub(crate) fn visit_lines(&self, mut visit: impl FnMut(&[u8])) -> Result<(), Mismatch> {
        self.contents.pieces(0..self.bytes()).try_for_each(|piece| piece.map(&mut visit))
    }

    /// Copies its lines into a table of the same shape.
    pub(crate) fn copy_into(&self, table: &SlotTable) -> Result<(), Mismatch> {
        let mut slots = table.lines().flat().iter();
        self.visit_lines(|lines| {
            for (word, slot) in lines.as_chunks().0.iter().zip(&mut slots) {
                slot.store(u64::from_be_bytes(*word), Ordering::Relaxed);
            }
        })
    }

    /// Calls `visit` with the content of each slot, which is 0 if it is empty.
    pub(crate) fn visit_contents(&self, mut visit: impl FnMut(u64)) -> Result<(), Mismatch> {
        self.visit_lines(|lines| {
            lines.as_chunks().0.iter().for_each(|word| visit(u64::from_be_bytes(*word) >> CONTENT_SHIFT));
        })
    }
}

/// Reads the lines for one search. A line in a damaged block reads as empty, which ends the search.
struct LineReader<'a> {
    contents: &'a CheckedBlocks,
    current: &'a StoredLine,
    /// Receives the error if a block is damaged.
    mismatch: &'a mut Option<Mismatch>,
}

impl ReadWords for LineReader<'_> {
    const IS_SHARED: bool = false;

    #[inline(always)]
    fn line(&mut self, line: usize) -> [u64; WORDS] {
        self.current = match self.contents.get(line * LINE_LEN..(line + 1) * LINE_LEN) {
            // Divide the bytes into words, and the words into the one line that they form.
            Ok(bytes) => &bytes.as_chunks().0.as_chunks().0[0],
            Err(mismatch) => {
                *self.mismatch = Some(mismatch);
                &EMPTY_LINE
            }
        };
        std::array::from_fn(|word| u64::from_be_bytes(self.current[word]))
    }

    /// A search reads only words of the line that it has loaded last.
    #[inline(always)]
    fn word(&mut self, _line: usize, word: usize) -> u64 {
        u64::from_be_bytes(self.current[word])
    }
}

/// One search, in the form that [`CpuKind::run`] compiles for each CPU path.
struct FindStored<'a> {
    shape: TableShape,
    lines: LineReader<'a>,
    hash: u64,
    is_key: &'a mut dyn FnMut(ProbedSlot) -> bool,
}

impl Work for FindStored<'_> {
    type Output = ProbeResult;
    type Loop = loops::SearchCheckpoint;

    #[inline(always)]
    fn run<C: Cpu>(mut self, cpu: C) -> ProbeResult {
        self.shape.probe(cpu, &mut self.lines, self.hash, self.is_key)
    }
}
