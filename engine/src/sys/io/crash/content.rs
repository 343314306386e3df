//! The content of one file of a `CrashStorage`, the test double that simulates crashes. The content has two copies: one
//! in the simulated page cache, and one on the simulated disk.
//!
//! A write changes the cache and marks its pages dirty. A successful sync copies all dirty pages to the disk. A failed
//! sync or a power loss copies only some of their sectors, which a seeded random generator chooses.

use std::collections::BTreeSet;
use std::ops::{Deref, Range};
use std::sync::{Arc, OnceLock};

use crate::sys::io::memory::resize_zeroed;
use crate::sys::machine::crc::crc32c;

/// The unit that a device writes atomically, in bytes.
const SECTOR: usize = 512;
/// The page cache's page size, in bytes.
const PAGE: usize = 4096;

/// Bytes that are copied only when they change. Regions and the copies of a storage share them until then.
#[derive(Clone, Debug, Default)]
pub(super) struct SharedBytes(Arc<Checksummed>);

#[derive(Clone, Debug, Default)]
struct Checksummed {
    bytes: Vec<u8>,
    /// A search hashes the whole disk at every moment, and most files have not changed since the last one.
    crc: OnceLock<u32>,
}

impl SharedBytes {
    pub(super) fn to_mut(&mut self) -> &mut Vec<u8> {
        let content = Arc::make_mut(&mut self.0);
        content.crc.take();
        &mut content.bytes
    }

    pub(super) fn crc(&self) -> u32 {
        *self.0.crc.get_or_init(|| crc32c(self))
    }

    fn resize(&mut self, len: usize) {
        if len != self.len() {
            resize_zeroed(self.to_mut(), len);
        }
    }
}

impl Deref for SharedBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0.bytes
    }
}

impl AsRef<[u8]> for SharedBytes {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct CrashContent {
    /// The copy in the page cache, which reads see.
    pub(super) cache: SharedBytes,
    /// The copy on disk, which survives a power loss.
    pub(super) disk: SharedBytes,
    /// The numbers of the dirty pages.
    dirty: BTreeSet<usize>,
    /// Each length that the file was given since the last sync, oldest first.
    unsynced_lengths: Vec<usize>,
    /// The end of the bytes that were returned as a `Region`, or 0 if none were.
    pub(super) shared_end: u64,
    /// Cloned by each handle, to count them.
    pub(super) handles: Arc<()>,
    /// Whether the cache has no name for the file. A power loss can bring the name back.
    pub(super) is_deleted: bool,
    /// The simulated birth time, if the storage gives its files one.
    pub(super) birth: Option<u64>,
    /// The number of changes. A file that has a birth time reports this number as its modification time.
    pub(super) changes: i64,
}

impl CrashContent {
    /// A copy that no process has open.
    pub(super) fn unopened(&self) -> Self {
        Self { shared_end: 0, handles: Arc::default(), ..self.clone() }
    }

    /// Counts a change, and marks the pages of a range of bytes dirty.
    fn mark_dirty(&mut self, range: Range<usize>) {
        self.changes += 1;
        if !range.is_empty() {
            self.dirty.extend(range.start / PAGE..=(range.end - 1) / PAGE);
        }
    }

    pub(super) fn set_len(&mut self, len: usize) {
        let old_len = self.cache.len();
        if len != old_len {
            self.cache.resize(len);
            self.unsynced_lengths.push(len);
            // Resizing dirties the page in which the change starts.
            let first_changed = old_len.min(len);
            self.mark_dirty(first_changed..first_changed + 1);
        }
    }

    pub(super) fn write(&mut self, position: usize, bytes: &[u8]) {
        let end = position + bytes.len();
        if end > self.cache.len() {
            self.set_len(end);
        }
        self.cache.to_mut()[position..end].copy_from_slice(bytes);
        self.mark_dirty(position..end);
    }

    /// Copies a range from the cache to the disk, within the length of both.
    fn write_back(&mut self, range: Range<usize>) {
        let end = range.end.min(self.cache.len()).min(self.disk.len());
        if range.start < end {
            self.disk.to_mut()[range.start..end].copy_from_slice(&self.cache[range.start..end]);
        }
    }

    /// A successful sync: writes the dirty pages, and the length if it has changed since the last sync.
    pub(super) fn sync(&mut self) {
        let pages = std::mem::take(&mut self.dirty);
        let lengths = std::mem::take(&mut self.unsynced_lengths);
        let len = if lengths.is_empty() {
            // A failed sync may have left the disk's copy too short. It grows only as far as the dirty pages need.
            let dirty_end = pages.last().map_or(0, |page| ((page + 1) * PAGE).min(self.cache.len()));
            self.disk.len().max(dirty_end)
        } else {
            self.cache.len()
        };
        self.disk.resize(len);
        for page in pages {
            self.write_back(page * PAGE..(page + 1) * PAGE);
        }
    }

    /// A failed sync or a power loss: writes only the length and the dirty sectors that survive. All pages count as
    /// clean afterwards.
    pub(super) fn sync_in_part(&mut self, random: &mut Random, survival: Survival) {
        let pages = std::mem::take(&mut self.dirty);
        let lengths = std::mem::take(&mut self.unsynced_lengths);
        let surviving_resizes = match survival {
            Survival::Nothing => 0,
            Survival::Something => random.below(lengths.len() + 1),
            Survival::Everything => lengths.len(),
        };
        let len = lengths[..surviving_resizes].last().copied().unwrap_or(self.disk.len());
        self.disk.resize(len);

        for sector in pages.into_iter().flat_map(|page| page * PAGE / SECTOR..(page + 1) * PAGE / SECTOR) {
            if survival.keeps_next(random) {
                self.write_back(sector * SECTOR..(sector + 1) * SECTOR);
            }
        }
    }
}

/// How much unsynced data survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Survival {
    Nothing,
    Something,
    Everything,
}

impl Survival {
    /// Chooses at random. `Something` is twice as likely as each of the others.
    pub(super) fn choose(random: &mut Random) -> Self {
        [Self::Nothing, Self::Something, Self::Something, Self::Everything][random.below(4)]
    }

    /// Decides whether one more sector or directory change survives.
    pub(super) fn keeps_next(self, random: &mut Random) -> bool {
        match self {
            Self::Nothing => false,
            Self::Something => random.flip(),
            Self::Everything => true,
        }
    }
}

/// The SplitMix64 random number generator.
#[derive(Clone, Debug, Default)]
pub(super) struct Random {
    state: u64,
}

impl Random {
    pub(super) fn new(seed: u64) -> Self {
        Self { state: seed }
    }

    fn next(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub(super) fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound.max(1) as u64) as usize
    }

    pub(super) fn flip(&mut self) -> bool {
        self.next().is_multiple_of(2)
    }
}
