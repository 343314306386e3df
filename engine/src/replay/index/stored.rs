//! A [`Table`] as it is stored in a file, and searched in place: the same lines, with big-endian words.

use std::sync::atomic::Ordering;

use super::table::{CONTENT_SHIFT, Found, Probe, ReadWords, Shape, Table};
use crate::io::Region;
use crate::machine::cpu::{Cpu, CpuKind, Work};
use crate::machine::lines::WORDS;

type StoredLine = [[u8; 8]; WORDS];

/// A read-only table. Whatever its bytes are, a search ends and stays inside them.
#[derive(Debug)]
pub(crate) struct StoredTable {
    bytes: Region,
    shape: Shape,
}

impl StoredTable {
    /// Appends the lines of a table to a file's content.
    pub(crate) fn encode(table: &Table, out: &mut Vec<u8>) {
        out.reserve(table.lines().bytes());
        for word in table.lines().flat() {
            out.extend_from_slice(&word.load(Ordering::Relaxed).to_be_bytes());
        }
    }

    /// `None` unless the shape is valid and has as many lines as `bytes`.
    pub(crate) fn new(shape: [u8; 2], bytes: Region) -> Option<Self> {
        let shape = Shape::from_bytes(shape)?;
        (bytes.len() == shape.lines() * size_of::<StoredLine>()).then_some(Self { bytes, shape })
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(crate) fn shape(&self) -> Shape {
        self.shape
    }

    /// As [`Table::find`].
    pub(crate) fn find(
        &self,
        cpu: CpuKind,
        hash: u64,
        is_key: &mut dyn FnMut(Found) -> bool,
    ) -> Option<Found> {
        match cpu.run(Find { table: self, hash, is_key }) {
            Probe::Found(found) => Some(found),
            Probe::Vacant(_) | Probe::Full => None,
        }
    }

    /// As [`Table::contents`].
    pub(crate) fn contents(&self) -> impl Iterator<Item = u64> {
        self.bytes.as_chunks().0.iter().map(|word| u64::from_be_bytes(*word) >> CONTENT_SHIFT)
    }
}

impl ReadWords for &[StoredLine] {
    const IS_SHARED: bool = false;

    #[inline(always)]
    fn line(&mut self, line: usize) -> [u64; WORDS] {
        std::array::from_fn(|word| u64::from_be_bytes(self[line][word]))
    }

    #[inline(always)]
    fn word(&mut self, line: usize, word: usize) -> u64 {
        u64::from_be_bytes(self[line][word])
    }
}

struct Find<'a> {
    table: &'a StoredTable,
    hash: u64,
    is_key: &'a mut dyn FnMut(Found) -> bool,
}

impl Work for Find<'_> {
    type Output = Probe;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> Probe {
        let mut lines: &[StoredLine] = self.table.bytes.as_chunks().0.as_chunks().0;
        self.table.shape.probe(cpu, &mut lines, self.hash, self.is_key)
    }
}
