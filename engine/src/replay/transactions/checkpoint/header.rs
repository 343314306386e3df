//! The header of an index checkpoint. It has the parameters of the hash table, the totals of the map, and the identity
//! of each covered segment, so a load can accept or reject the file after reading only this.
//!
//! ```text
//! prefix   "RDRVCKPT" │ version u32 │ body length u32 │ CRC-32C of the body u32
//! body     hash key 2 × u64 │ blocks u32 │ address bits u8 │ ordinal bits u8
//!          log start offset i64 │ end offset i64 │ offset after the last batch i64 │ live bytes u64 │ counters 8 × u64
//!          8 × state:    ids u64 │ section length u64 │ section CRC-32C u32
//!          n × segment:  base offset i64 │ length u64 │ inode u64 │ birth time u64 │ mtime i64
//!                        last batch position u64 │ its leader epoch i32 │ end CRC-32 u32 │ CRC-32 u32
//! ```

use bytes::{Buf, BufMut};

use super::table::Layout;
use crate::format::transaction_log::TransactionState;
use crate::format::types::Offset;
use crate::replay::scan::checkpoint::CoveredSegment;
use crate::runtime::checkpoint::{Checkpoint, Mismatch, count};

/// Whether a coordinator has nothing left to do for an id in this state.
pub(crate) fn is_final(state: TransactionState) -> bool {
    use TransactionState::{CompleteAbort, CompleteCommit, Dead, Empty};
    matches!(state, Empty | CompleteCommit | CompleteAbort | Dead)
}

/// The length and checksum of one section of the [image](super::image).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct IndexSection {
    pub(super) len: u64,
    pub(super) crc: u32,
}

/// The contents of the header: the range of the log that the checkpoint covers, and the sizes of the file's parts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct IndexHeader {
    pub(super) layout: Layout,
    pub(crate) log_start_offset: Offset,
    pub(crate) end_offset: Offset,
    /// The offset after the last batch. It is below `end_offset` if a gap precedes an empty last segment.
    pub(crate) last_batch_end: Option<Offset>,
    /// The total size of each id's newest record.
    pub(crate) live_bytes: u64,
    /// Replay's statistics of the covered part.
    pub(crate) counters: [u64; 8],
    /// The number of ids in each state, by state code.
    pub(crate) ids: [u64; 8],
    /// The sections, by state code. The section of a final state is empty.
    pub(super) sections: [IndexSection; 8],
    pub(crate) segments: Vec<CoveredSegment>,
}

impl IndexHeader {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut body = Vec::new();
        let Layout { key, blocks, address_bits, ordinal_bits } = self.layout;
        key.into_iter().for_each(|word| body.put_u64(word));
        body.put_u32(blocks);
        body.put_slice(&[address_bits, ordinal_bits]);
        for offset in [self.log_start_offset, self.end_offset, self.last_batch_end.unwrap_or(Offset(-1))] {
            body.put_i64(offset.0);
        }
        body.put_u64(self.live_bytes);
        self.counters.into_iter().for_each(|count| body.put_u64(count));
        for (ids, IndexSection { len, crc }) in self.ids.into_iter().zip(self.sections) {
            body.put_u64(ids);
            body.put_u64(len);
            body.put_u32(crc);
        }
        self.segments.iter().for_each(|segment| segment.encode(&mut body));
        Checkpoint::Index.format().with_prefix(&body)
    }

    pub(super) fn parse(mut body: &[u8]) -> Result<Self, Mismatch> {
        let body = &mut body;
        let mut header = Self {
            layout: Layout {
                key: [body.try_get_u64()?, body.try_get_u64()?],
                blocks: body.try_get_u32()?,
                address_bits: body.try_get_u8()?,
                ordinal_bits: body.try_get_u8()?,
            },
            log_start_offset: Offset(body.try_get_i64()?),
            end_offset: Offset(body.try_get_i64()?),
            last_batch_end: Some(Offset(body.try_get_i64()?)).filter(|end| end.0 >= 0),
            live_bytes: count(body)?,
            ..Self::default()
        };

        for counter in &mut header.counters {
            *counter = count(body)?;
        }
        for (ids, section) in header.ids.iter_mut().zip(&mut header.sections) {
            *ids = count(body)?;
            *section = IndexSection { len: count(body)?, crc: body.try_get_u32()? };
        }
        while !body.is_empty() {
            header.segments.push(CoveredSegment::parse(body)?);
        }

        // A last segment that starts before the end offset must have data, which leads up to that offset.
        let end = header.end_offset;
        let reaches_end = match header.segments.last() {
            Some(last) => last.base_offset == end || (last.base_offset < end && last.len > 0),
            None => true,
        };
        // Each id needs a slot of 8 bytes.
        let is_valid = header.layout.is_valid()
            && header.ids.iter().sum::<u64>() <= header.layout.bytes() / 8
            && reaches_end;
        if is_valid { Ok(header) } else { Err(Mismatch::Corrupt("the header is inconsistent")) }
    }
}
