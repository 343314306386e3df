//! The fast path for applying the usual update to a table of offsets: a commit whose row exists, and whose value is new
//! or keeps its length.
//!
//! For the usual commits, this has the effect of [`OffsetTable::update`](super::table::OffsetTable::update). But it
//! calls no function, and it reads through *views*: slices of a fixed size. It accepts only keys and values of up to
//! 255 bytes, so the compiler can prove that every index is within the view, and omits the bounds checks.

use super::cell::{self, Cell};
use super::fields::{OffsetRank, UNIT};
use super::row::{self, OffsetRow};
use super::slot::{bucket, position, tag};
use super::update::{Effect, RecordBuffers, Update};
use crate::sys::machine::cpu::{BLOCK, Cpu};
use crate::sys::machine::lines::{Line, WORDS};
use crate::sys::machine::prefetch::prefetch_at;

/// The size of a view of a record, row or cell. If one of these starts closer than this to the end of its buffer, the
/// update takes the slow path.
pub(super) const VIEW: usize = 768;

/// A table, while the fast path works on it.
pub(super) struct FastPathTable<'a> {
    pub(super) buckets: &'a mut [Line],
    pub(super) arena: &'a mut [u8],
    /// Bytes of `arena` in use.
    pub(super) used: usize,
    /// The size of the keys and values that were added.
    pub(super) added_bytes: usize,
}

impl FastPathTable<'_> {
    #[inline(always)]
    pub(super) fn prefetch_bucket(&self, update: &Update) {
        prefetch_at(self.buckets, bucket(tag(update.hash), self.buckets.len()));
    }

    /// Guesses the position of an update's row from the hash bits in its first bucket. A wrong guess is the position of
    /// another row, or 0.
    #[inline(always)]
    pub(super) fn guess_row(&mut self, cpu: impl Cpu, update: &Update) -> usize {
        let slots = self.buckets[bucket(tag(update.hash), self.buckets.len())].words();
        let (matching_slots, _) = cpu.probe(slots, u32::MAX, tag(update.hash));
        // `matching_slots` has a bit for each slot with the update's tag. Take the first such slot. Setting the bit of
        // the last slot, which is usually empty, provides a result without a branch if none matches.
        let first_match = (matching_slots | (1 << (WORDS - 1))).trailing_zeros();
        position(slots[first_match as usize])
    }

    #[inline(always)]
    pub(super) fn prefetch_row(&self, update: &Update, row_at: usize) {
        prefetch_at(self.arena, row_at);
        prefetch_at(self.arena, row_at + BLOCK);
        prefetch_at(self.arena, row_at + row::pointer_of(update));
    }

    #[inline(always)]
    pub(super) fn prefetch_cell(&self, update: &Update, row_at: usize) {
        let pointer_at = row_at + row::pointer_of(update);
        let Some(pointer) = self.arena.get(pointer_at..pointer_at + row::POINTER_BYTES) else { return };
        let cell_at = row::read_pointer(pointer, 0);
        prefetch_at(self.arena, cell_at);
        // A value that is too long for a compact cell may reach into the next cache line.
        if update.value_len as usize > cell::COMPACT_BYTES_MAX {
            prefetch_at(self.arena, cell_at + BLOCK);
        }
    }

    /// Applies an update to the row that was guessed for it. If the update is unusual or the guess is wrong, this
    /// changes nothing and returns `None`.
    #[inline(always)]
    pub(super) fn apply(
        &mut self,
        cpu: impl Cpu,
        update: &Update,
        row_at: usize,
        buffers: &RecordBuffers<'_>,
    ) -> Option<()> {
        let key_len = u8::try_from(update.key_len).ok()?;
        let value_len = usize::from(u8::try_from(update.value_len).ok()?);
        let record = view(buffers[usize::from(update.is_copied)], update.key_at as usize)?;

        let row_bytes = view(self.arena, row_at)?;
        // Decline unless this is a commit, the row has the update's column, and the row has the update's key.
        let row = OffsetRow::new(row_bytes, 0);
        let column = row::column(update.last_byte);
        if update.effect != Effect::Commit || column >= row.width() || !row.is_for_short(cpu, record, key_len)
        {
            return None;
        }

        let pointer_at = row::pointer_at(key_len.into(), column);
        let cell_at = row::read_pointer(row_bytes, pointer_at);
        let cell = Cell::new(view(self.arena, cell_at)?, row.suffix());
        let value = &record[usize::from(key_len) + usize::from(update.gap)..][..value_len];
        let rank = OffsetRank::of(update.offset);
        let is_newer = rank > cell.value_rank();

        // There are three usual cases. Updates arrive in any order, so in each case an update that is older than the
        // cell's value writes nothing.
        if cell.is_compact() {
            // A compact cell. The new value must also be compact, and have the same length.
            let head = row.head_of(value)?;
            if cell.live_len() != Some(value_len) {
                return None;
            }
            if is_newer {
                cell::write_compact(view_mut(self.arena, cell_at)?, rank, head, value_len);
            }
        } else if cell_at == row::NO_CELL {
            // A new key gets a compact cell at the end of the arena. Only an offset commit may take this path, because
            // the table counts every cell that is added here as a committed offset.
            let head = row.head_of(value)?;
            if !row::is_offset_key(record) {
                return None;
            }
            cell::write_compact(view_mut(self.arena, self.used)?, rank, head, value_len);
            row::write_pointer(&mut self.arena[row_at..row_at + VIEW], pointer_at, self.used);
            self.used += UNIT;
            self.added_bytes += usize::from(key_len) + value_len;
        } else {
            // A full cell. The new value must have the length of the old one.
            if cell.live_len() != Some(value_len) {
                return None;
            }
            if is_newer {
                cell::overwrite_full(view_mut(self.arena, cell_at)?, rank, value);
            }
        }

        row::count_values(&mut self.arena[row_at..row_at + VIEW], 1);
        Some(())
    }
}

#[inline(always)]
fn view(bytes: &[u8], at: usize) -> Option<&[u8; VIEW]> {
    bytes.get(at..at + VIEW)?.first_chunk()
}

#[inline(always)]
fn view_mut(bytes: &mut [u8], at: usize) -> Option<&mut [u8; VIEW]> {
    bytes.get_mut(at..at + VIEW)?.first_chunk_mut()
}
