//! The fast path for the batches that id expiry writes: many tombstones in one uncompressed batch.
//!
//! Each tombstone gets an address of its own, from which its key can be found. The records of other multi-record
//! batches need a [side entry](crate::replay::transactions::index) for that.
//!
//! Every length is checked against the batch. The id alone is read from the whole window, so that 64 bytes can be
//! loaded for it. The bytes after its end are masked.
//!
//! ```text
//! length │ attributes │ timestamp delta │ offset delta │ key length │ key │ value length −1 │ header count 0
//! ```

use super::fast_path::Input;
use super::framing::id_len;
use super::layout::ID_IN_KEY_AT;
use super::recent::hash_text;
use crate::format::batch::{BatchFrame, Compression, HEADER_LEN, read_varint, read_varlong, short_varint};
use crate::replay::transactions::index::{NewestRecord, RecordKind};
use crate::sys::machine::cpu::{Cpu, Work, loops};
use crate::sys::machine::prefetch::prefetch_at;

/// The bits that may be set in a zigzag-encoded length of at most two bytes: 14 bits, less the lowest, which is the
/// sign.
const SHORT_LENGTH_BITS: usize = (1 << 14) - 2;
/// How a tombstone ends: a value length of −1, and no headers.
const RECORD_END: [u8; 2] = [1, 0];

/// Reads the records of a verified batch if all are tombstones, as id expiry writes them. Otherwise returns false and
/// adds no candidate.
pub(crate) struct ReadTombstones<'a> {
    pub(crate) input: Input<'a>,
    pub(crate) frame: &'a BatchFrame<'a>,
    /// Position of the batch in the window.
    pub(crate) at: usize,
}

impl Work for ReadTombstones<'_> {
    type Output = bool;
    type Loop = loops::ReadTombstones;

    #[inline(always)]
    fn run<C: Cpu>(mut self, cpu: C) -> bool {
        let size_before = self.input.list.size();
        let is_read = self.frame.compression() == Ok(Compression::None) && self.add_candidates(cpu).is_some();
        if !is_read {
            self.input.list.truncate(size_before);
        }
        is_read
    }
}

impl ReadTombstones<'_> {
    /// Adds a candidate for each record. Returns `None` at the first record that is not a well-formed tombstone.
    #[inline(always)]
    fn add_candidates(&mut self, cpu: impl Cpu) -> Option<()> {
        let bytes = self.input.window.get(..self.at + self.frame.size())?;
        let last_delta = self.frame.last_offset().0.checked_sub(self.frame.base_offset().0)?;
        let mut at = self.at + HEADER_LEN;
        let mut delta_min = 0;
        for _ in 0..self.frame.records_count() {
            prefetch_at(bytes, at + self.frame.size());
            let (record_zigzag, body_at) = short_varint(bytes, at)?;
            // Any attributes and timestamp delta are valid.
            let mut rest = bytes.get(body_at + 1..)?;
            read_varlong(&mut rest)?;
            let delta = i64::from(read_varint(&mut rest)?);
            let (key_zigzag, key_at) = short_varint(bytes, bytes.len() - rest.len())?;

            // Zigzag encoding doubles a length.
            let end = body_at + record_zigzag / 2;
            let key_len = key_zigzag / 2;
            // Both lengths must be short, the offsets must rise within the batch, and no value may follow the key.
            if (record_zigzag | key_zigzag) & !SHORT_LENGTH_BITS != 0
                || !(delta_min..=last_delta).contains(&delta)
                || bytes.get(key_at + key_len..end)? != RECORD_END
            {
                return None;
            }

            // The address is one batch header before the record, so that its key is found like that of a single record.
            let newest = NewestRecord::new(
                self.input.address + (at - HEADER_LEN) as u64,
                RecordKind::BatchedTombstone,
            );
            let id = self.input.window.get(key_at + ID_IN_KEY_AT..)?;
            let len = id_len(bytes, key_at, key_len)?;
            let hash = hash_text(cpu, self.input.hasher, id, len)?;
            self.input.list.push(id, len, hash, newest)?;
            at = end;
            delta_min = delta + 1;
        }
        (at == bytes.len()).then_some(())
    }
}
