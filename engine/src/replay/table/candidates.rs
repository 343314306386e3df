//! The candidates that one thread has not yet applied to the table's index.
//!
//! The key of an in-place record stays in the window. The key of a compressed record is copied.

use super::counts::TableCounts;
use super::location::KeyLocation;
use crate::format::batch::BatchFrame;
use crate::format::types::{Offset, ProducerId};
use crate::replay::key_index::ArenaExtent;
use crate::sys::machine::cpu::BLOCK;

/// The bit of [`KeyCandidate::key_at`] that says that the key is a copy. No window has 2³¹ bytes.
pub(super) const COPIED: u32 = 1 << 31;
/// A key of up to this size is copied with one vector instruction.
const SHORT_KEY: usize = 32;

/// A record that may be the latest of its key.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyCandidate {
    pub(super) hash: u64,
    pub(super) location: KeyLocation,
    /// Decides whether this record is newer than one of the other kind. An in-place record is located by byte position
    /// and a compressed one by offset, so their locations cannot be compared. The rank has the other kind's unit: for
    /// an in-place record it is the offset, and for a compressed record the byte position of its batch.
    ///
    /// A scan cannot compute final locations. So it gives every candidate an in-place location, and its offset as the
    /// rank. The builder corrects both.
    pub(super) rank: u64,
    /// The position of the key in the window or, with [`COPIED`], in the copies.
    pub(super) key_at: u32,
    pub(super) key_len: u32,
}

/// The two buffers that keys are in: the window at index 0, and the copies of keys at index 1.
#[derive(Clone, Copy)]
pub(super) struct KeyBuffers<'a>([&'a [u8]; 2]);

impl<'a> KeyBuffers<'a> {
    #[inline(always)]
    pub(super) fn new(window: &'a [u8], copies: &'a [u8]) -> Self {
        Self([window, copies])
    }

    /// The bytes from the start of a candidate's key to the end of its buffer.
    #[inline(always)]
    pub(super) fn starting_at_key(&self, candidate: &KeyCandidate) -> &'a [u8] {
        // The flag is used as an index, which avoids a branch.
        let is_copied = candidate.key_at & COPIED != 0;
        let position = (candidate.key_at & !COPIED) as usize;
        &self.0[usize::from(is_copied)][position..]
    }
}

/// A data batch among the candidates.
#[derive(Clone, Copy, Debug)]
pub(super) struct ScannedBatch {
    /// `None` unless the batch is transactional.
    pub(super) producer_id: Option<ProducerId>,
    pub(super) last_offset: Offset,
    /// Its byte position, counted from the first segment of the scan.
    pub(super) address: u64,
    pub(super) is_compressed: bool,
    /// The index after its last candidate.
    pub(super) end: usize,
    pub(super) counts: TableCounts,
}

/// The candidates of a part of the log, in log order.
#[derive(Debug, Default)]
pub(crate) struct KeyCandidates {
    pub(super) list: Vec<KeyCandidate>,
    pub(super) batches: Vec<ScannedBatch>,
    /// Keys that are not in the window.
    pub(super) copied: Vec<u8>,
    /// This thread's space in the arena, in which the current partition's index keeps copies of keys.
    pub(super) extent: ArenaExtent,
}

impl KeyCandidates {
    /// Copies the first `len` bytes as a key, and returns its [`KeyCandidate::key_at`]. The caller checks
    /// [`has_room`](Self::has_room) first.
    #[inline(always)]
    pub(super) fn copy_key(&mut self, bytes: &[u8], len: usize) -> u32 {
        let at = self.copied.len();
        match bytes.first_chunk::<SHORT_KEY>() {
            // A copy of fixed size needs no call.
            Some(short) if len <= SHORT_KEY => {
                self.copied.extend_from_slice(short);
                self.copied.truncate(at + len);
            }
            _ => self.copied.extend_from_slice(&bytes[..len]),
        }
        at as u32 | COPIED
    }

    /// Whether this many more bytes of copies would still have positions below [`COPIED`].
    #[inline(always)]
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        self.copied.len() + bytes < COPIED as usize
    }

    /// Appends padding, so that the last copied key can be read in whole blocks.
    pub(super) fn pad(&mut self) {
        self.copied.extend_from_slice(&[0; BLOCK]);
    }

    /// Records a batch as the owner of the candidates that were added since the last call.
    #[inline(always)]
    pub(super) fn end_batch(
        &mut self,
        frame: &BatchFrame<'_>,
        address: u64,
        is_compressed: bool,
        counts: TableCounts,
    ) {
        self.batches.push(ScannedBatch {
            producer_id: frame.is_transactional().then(|| frame.producer_id()),
            last_offset: frame.last_offset(),
            address,
            is_compressed,
            end: self.list.len(),
            counts,
        });
    }

    /// Drops the candidates that were added since the last `end_batch`, because their batch was not accepted.
    pub(super) fn discard_batch(&mut self) {
        self.list.truncate(self.batches.last().map_or(0, |batch| batch.end));
    }
}
