//! The hash table of a checkpoint.
//!
//! ```text
//! block   63 × slot u64 │ used slots u32 │ checksum u32
//! slot    │ tag │ ordinal │ address │ state, 3 bits │
//! ```
//!
//! An id's SipHash-2-4 selects a block with its low 32 bits, and supplies the tag from its high bits. A full block
//! overflows into the next. The hash is independent of replay's, so the format does not change when that is tuned.

use std::hash::{BuildHasher, Hasher, RandomState};

use super::mismatch::Mismatch;
use crate::machine::crc::crc32c;
use crate::transaction_log::TransactionState;

pub(super) const BLOCK_LEN: usize = 512;
const SLOTS: usize = 63;
/// Average ids per block. About one block in eight overflows.
const FILL: usize = 54;
/// Position of the low byte of the number of used slots.
const USED_AT: usize = SLOTS * 8 + 3;
const CHECKSUM_AT: usize = BLOCK_LEN - 4;
const STATE_BITS: u32 = 3;
/// With fewer, most lookups would read another id's record first.
const TAG_BITS_MIN: u32 = 6;

pub(super) type Block = [u8; BLOCK_LEN];

/// A record in the log: the address of its batch, its index there, and its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Location {
    pub(crate) batch: u64,
    pub(crate) ordinal: u32,
    pub(crate) state: TransactionState,
}

/// The parameters of a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Layout {
    /// Random, because clients choose the ids.
    pub(super) key: [u64; 2],
    pub(super) blocks: u32,
    pub(super) address_bits: u8,
    pub(super) ordinal_bits: u8,
}

impl Layout {
    /// A layout for these records, unless their locations leave too few bits for a tag.
    pub(super) fn new(locations: &[Location]) -> Option<Self> {
        let bits = |field: fn(&Location) -> u64| {
            (u64::BITS - locations.iter().map(field).max().unwrap_or(0).leading_zeros()) as u8
        };
        let layout = Self {
            key: [0, 1].map(|word| RandomState::new().hash_one(word)),
            blocks: u32::try_from(locations.len() / FILL + 1).ok()?,
            address_bits: bits(|location| location.batch),
            ordinal_bits: bits(|location| location.ordinal.into()),
        };
        layout.is_valid().then_some(layout)
    }

    pub(super) fn is_valid(&self) -> bool {
        self.blocks > 0 && self.tag_shift() + TAG_BITS_MIN <= u64::BITS
    }

    pub(super) fn bytes(&self) -> u64 {
        u64::from(self.blocks) * BLOCK_LEN as u64
    }

    fn tag_shift(&self) -> u32 {
        STATE_BITS + u32::from(self.address_bits) + u32::from(self.ordinal_bits)
    }

    /// The tag of an id, and the blocks to search in order.
    fn probe(&self, id: &[u8]) -> (u64, impl Iterator<Item = u32> + use<>) {
        #[expect(deprecated, reason = "unlike DefaultHasher, it has a fixed algorithm and takes a key")]
        let mut hasher = std::hash::SipHasher::new_with_keys(self.key[0], self.key[1]);
        hasher.write(id);
        let hash = hasher.finish();
        let home = ((u64::from(hash as u32) * u64::from(self.blocks)) >> 32) as u32;
        (hash >> self.tag_shift(), (home..self.blocks).chain(0..home))
    }

    /// Includes the key and the block number, to detect a block of another file or position.
    fn checksum(&self, number: u32, block: &Block) -> [u8; 4] {
        (crc32c(&block[..CHECKSUM_AT]) ^ number ^ self.key[0] as u32).to_be_bytes()
    }

    /// Adds one of the records that the layout was made for.
    pub(super) fn insert(&self, table: &mut [Block], id: &[u8], location: Location) {
        let (tag, numbers) = self.probe(id);
        let slot =
            (tag << self.ordinal_bits | u64::from(location.ordinal)) << self.address_bits | location.batch;
        let slot = slot << STATE_BITS | location.state as u64;
        for number in numbers {
            let block = &mut table[number as usize];
            if let used @ ..SLOTS = usize::from(block[USED_AT]) {
                block[used * 8..][..8].copy_from_slice(&slot.to_be_bytes());
                block[USED_AT] += 1;
                return;
            }
        }
    }

    /// Writes the checksums.
    pub(super) fn seal(&self, table: &mut [Block]) {
        for (block, number) in table.iter_mut().zip(0..) {
            let checksum = self.checksum(number, block);
            block[CHECKSUM_AT..].copy_from_slice(&checksum);
        }
    }

    /// Checks a block and returns its used slots.
    pub(super) fn slots<'b>(&self, number: u32, block: &'b Block) -> Result<&'b [[u8; 8]], Mismatch> {
        let used = block.as_chunks().0[..SLOTS].get(..usize::from(block[USED_AT]));
        used.filter(|_| block[CHECKSUM_AT..] == self.checksum(number, block))
            .ok_or(Mismatch::Corrupt("a table block has a wrong checksum"))
    }

    /// The records whose tag matches an id: usually none or one.
    pub(super) fn candidates(
        &self,
        id: &[u8],
        read: impl Fn(u32) -> Result<Block, Mismatch>,
    ) -> Result<Vec<Location>, Mismatch> {
        let (tag, numbers) = self.probe(id);
        let mut found = Vec::new();
        let low = |word: u64, bits: u8| word & ((1 << bits) - 1);
        for number in numbers {
            let block = read(number)?;
            let slots = self.slots(number, &block)?;
            let words = slots.iter().map(|slot| u64::from_be_bytes(*slot));
            found.extend(words.filter(|slot| slot >> self.tag_shift() == tag).map(|slot| Location {
                batch: low(slot >> STATE_BITS, self.address_bits),
                ordinal: low(slot >> STATE_BITS >> self.address_bits, self.ordinal_bits) as u32,
                state: TransactionState::ALL[slot as usize % (1 << STATE_BITS)],
            }));
            if slots.len() < SLOTS {
                break;
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The test vector of the SipHash paper, appendix A.
    #[test]
    fn the_hash_is_siphash_2_4() {
        let layout =
            Layout { key: [0x0706_0504_0302_0100, 0x0f0e_0d0c_0b0a_0908], blocks: 256, ..Layout::default() };
        let (tag, mut blocks) = layout.probe(&Vec::from_iter(0..15));
        assert_eq!((tag, blocks.next()), (0xa129_ca61_49be_45e5 >> STATE_BITS, Some(0x49)));
    }

    #[test]
    fn a_full_table_finds_every_id_despite_short_tags() {
        let layout = Layout { key: [1, 2], blocks: 4, address_bits: 40, ordinal_bits: 15 };
        let location = |id: u8| Location {
            batch: (1 << 40) - 1 - u64::from(id),
            ordinal: u32::from(id) << 7,
            state: TransactionState::ALL[usize::from(id) % 8],
        };
        let mut table = [[0; BLOCK_LEN]; 4];
        (0..252).for_each(|id| layout.insert(&mut table, &[id], location(id)));
        layout.seal(&mut table);
        for id in 0..252 {
            let found = layout.candidates(&[id], |number| Ok(table[number as usize])).unwrap();
            assert!(found.contains(&location(id)) && found.len() < 20, "{id}: {found:?}");
        }
        assert!(layout.slots(0, &table[1]).is_err(), "a misplaced block");
        assert!(Layout { key: [3, 2], ..layout }.slots(1, &table[1]).is_err(), "a block of another file");
        assert!(Layout::new(&[Location { ordinal: 1 << 15, ..location(0) }]).is_none());
    }
}
