//! The update that is made from each record of `__consumer_offsets`.
//!
//! It does not own its key and value. They are either in the scan's window or in a buffer of copies.

use crate::format::types::Offset;

/// What a record does to its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// A value that is not transactional, or whose transaction committed.
    Commit,
    /// An aborted value, or one whose marker has not been found. It is only counted.
    Uncommitted,
    /// A committed value that was already counted as uncommitted, while its transaction was open. It is stored, but not
    /// counted again.
    LateCommit,
    /// Stands for `value_len` commits to the key's row that later ones supersede. They are only counted, and this update
    /// has no value.
    Superseded,
    /// A tombstone.
    Delete,
    /// Marks an entry to remove from its list, because it was dropped or has moved to its open transaction.
    Removed,
}

/// A record, by the position of its key in a buffer. Its value starts `gap` bytes after the end of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Update {
    /// The hash of the key's row.
    pub(super) hash: u64,
    pub(super) offset: Offset,
    pub(super) key_at: u32,
    pub(super) key_len: u32,
    pub(super) value_len: u32,
    pub(super) gap: u8,
    /// The last byte of the key, which selects its column in that row.
    pub(super) last_byte: u8,
    /// Whether it is in the copied bytes and not in the window.
    pub(super) is_copied: bool,
    pub(super) effect: Effect,
}

/// The window and the copied bytes, in that order, so that `is_copied` is the index.
pub(super) type RecordBuffers<'a> = [&'a [u8]; 2];

impl Update {
    /// A placeholder.
    pub(super) const NONE: Self = Self {
        hash: 0,
        offset: Offset(0),
        key_at: 0,
        key_len: 0,
        value_len: 0,
        gap: 0,
        last_byte: 0,
        is_copied: false,
        effect: Effect::Commit,
    };

    /// The update that stands for `count` dropped commits to this update's row. It has no value, so `value_len` is free
    /// to hold the count.
    #[inline(always)]
    pub(super) fn superseded(self, count: u32) -> Self {
        Self { effect: Effect::Superseded, value_len: count, ..self }
    }

    /// The bytes from the key to the end of its buffer.
    #[inline(always)]
    pub(super) fn bytes<'a>(&self, buffers: &RecordBuffers<'a>) -> &'a [u8] {
        &buffers[usize::from(self.is_copied)][self.key_at as usize..]
    }

    #[inline(always)]
    pub(super) fn key<'a>(&self, buffers: &RecordBuffers<'a>) -> &'a [u8] {
        &self.bytes(buffers)[..self.key_len as usize]
    }

    /// The position after the value.
    #[inline(always)]
    pub(super) fn end(&self) -> usize {
        self.key_at as usize + self.key_len as usize + usize::from(self.gap) + self.value_len as usize
    }

    #[inline(always)]
    pub(super) fn value<'a>(&self, buffers: &RecordBuffers<'a>) -> &'a [u8] {
        &self.bytes(buffers)[self.key_len as usize + usize::from(self.gap)..][..self.value_len as usize]
    }
}
