//! The hash table of an index checkpoint, which maps an id to the location of its newest record in the log.
//!
//! ```text
//! block   63 × slot u64 │ used slots u32 │ checksum u32
//! slot    │ tag │ ordinal │ address │ state, 3 bits │
//! ```
//!
//! The address and the ordinal take only as many bits as the log needs, and the tag from the id's hash gets the rest.
//! The table stores no ids, so a match must be confirmed in the log.
//!
//! An id's SipHash-2-4 selects a block with its low 32 bits, and supplies the tag from its high bits. A full block
//! overflows into the next. The replay uses another hash function, so tuning that one does not change this format.

use std::borrow::Borrow;
use std::hash::{BuildHasher, Hasher, RandomState};

use crate::format::transaction_log::TransactionState;
use crate::runtime::checkpoint::Mismatch;
use crate::sys::machine::cpu::Cpu;
use crate::sys::machine::crc::crc32c;

pub(super) const BLOCK_LEN: usize = 512;
const SLOTS: usize = 63;
/// Average ids per block. About one block in eight overflows.
const FILL: usize = 54;
/// Position of the low byte of the number of used slots.
const USED_AT: usize = SLOTS * 8 + 3;
const CHECKSUM_AT: usize = BLOCK_LEN - 4;
const STATE_BITS: u32 = 3;
/// The fewest bits of a tag. With fewer, most lookups would read another id's record first.
const TAG_BITS_MIN: u32 = 6;

pub(super) type SlotBlock = [u8; BLOCK_LEN];

/// A record in the log: the address of its batch, its index there, and its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IdLocation {
    pub(crate) batch: u64,
    pub(crate) ordinal: u32,
    pub(crate) state: TransactionState,
}

/// Where the search for an id starts, and what it looks for.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BlockProbe {
    tag: u64,
    /// The number of the first block to search.
    pub(super) home: u32,
}

/// The parameters of a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Layout {
    /// The hash key. It is random, so that clients cannot choose ids that collide.
    pub(super) key: [u64; 2],
    pub(super) blocks: u32,
    pub(super) address_bits: u8,
    pub(super) ordinal_bits: u8,
}

impl Layout {
    /// A layout for these records. Returns `None` if their locations leave too few bits for a tag.
    pub(super) fn new(locations: &[IdLocation]) -> Option<Self> {
        let bits = |field: fn(&IdLocation) -> u64| {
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

    pub(super) fn probe(&self, id: &[u8]) -> BlockProbe {
        #[expect(deprecated, reason = "unlike DefaultHasher, it has a fixed algorithm and takes a key")]
        let mut hasher = std::hash::SipHasher::new_with_keys(self.key[0], self.key[1]);
        hasher.write(id);
        let hash = hasher.finish();
        // Scale the low 32 bits of the hash to the number of blocks.
        let home = ((u64::from(hash as u32) * u64::from(self.blocks)) >> 32) as u32;
        BlockProbe { tag: hash >> self.tag_shift(), home }
    }

    /// The blocks to search, in order.
    fn blocks_from(&self, home: u32) -> impl Iterator<Item = u32> + use<> {
        (home..self.blocks).chain(0..home)
    }

    /// A block's checksum. It includes the key and the block number, to detect a block from another file or position.
    fn checksum(&self, number: u32, block: &SlotBlock) -> [u8; 4] {
        (crc32c(&block[..CHECKSUM_AT]) ^ number ^ self.key[0] as u32).to_be_bytes()
    }

    /// Adds one of the records that the layout was made for.
    pub(super) fn insert(&self, table: &mut [SlotBlock], id: &[u8], location: IdLocation) {
        let BlockProbe { tag, home } = self.probe(id);
        let slot =
            (tag << self.ordinal_bits | u64::from(location.ordinal)) << self.address_bits | location.batch;
        let slot = slot << STATE_BITS | location.state as u64;
        for number in self.blocks_from(home) {
            let block = &mut table[number as usize];
            // The count of used slots is a big-endian u32 that never exceeds `SLOTS`, so only its last byte is read.
            // The pattern matches if the block has a free slot.
            if let used @ ..SLOTS = usize::from(block[USED_AT]) {
                block[used * 8..][..8].copy_from_slice(&slot.to_be_bytes());
                block[USED_AT] += 1;
                return;
            }
        }
    }

    /// Writes the checksums.
    pub(super) fn seal(&self, table: &mut [SlotBlock]) {
        for (block, number) in table.iter_mut().zip(0..) {
            let checksum = self.checksum(number, block);
            block[CHECKSUM_AT..].copy_from_slice(&checksum);
        }
    }

    /// Checks a block and returns its used slots.
    pub(super) fn slots<'b>(&self, number: u32, block: &'b SlotBlock) -> Result<&'b [[u8; 8]], Mismatch> {
        let slots = &block.as_chunks().0[..SLOTS];
        match slots.get(..usize::from(block[USED_AT])) {
            Some(used) if block[CHECKSUM_AT..] == self.checksum(number, block) => Ok(used),
            _ => Err(Mismatch::Corrupt("a table block has a wrong checksum")),
        }
    }

    /// Visits the records whose tag matches: usually none or one.
    #[inline(always)]
    pub(super) fn search<B: Borrow<SlotBlock>>(
        &self,
        cpu: impl Cpu,
        probe: BlockProbe,
        read: impl Fn(u32) -> Result<B, Mismatch>,
        mut visit: impl FnMut(IdLocation),
    ) -> Result<(), Mismatch> {
        let low = |word: u64, bits: u8| word & ((1 << bits) - 1);
        for number in self.blocks_from(probe.home) {
            let block = read(number)?;
            let slots = self.slots(number, block.borrow())?;
            let mut likely = self.likely_slots(cpu, block.borrow(), probe.tag);
            // Take and clear the lowest bit. Once no bit is left, the index is 64, which is past the slots and ends the
            // loop.
            while let Some(slot) = slots.get(likely.trailing_zeros() as usize) {
                likely &= likely - 1;
                let slot = u64::from_be_bytes(*slot);
                if slot >> self.tag_shift() == probe.tag {
                    visit(IdLocation {
                        batch: low(slot >> STATE_BITS, self.address_bits),
                        ordinal: low(slot >> STATE_BITS >> self.address_bits, self.ordinal_bits) as u32,
                        state: TransactionState::ALL[slot as usize % (1 << STATE_BITS)],
                    });
                }
            }

            // Only a full block can have overflowed into the next.
            if slots.len() < SLOTS {
                break;
            }
        }
        Ok(())
    }

    /// A first filter for a search. The result has a bit for each of the block's 64 words, which is set if the tag bits
    /// in that word's first four bytes match `tag`. Comparing all words at once is faster than a loop that ends at an
    /// unpredictable slot.
    #[inline(always)]
    #[expect(clippy::little_endian_bytes, reason = "bytes that are only masked and compared")]
    fn likely_slots(&self, cpu: impl Cpu, block: &SlotBlock, tag: u64) -> u64 {
        // Slots are big-endian and are loaded as little-endian, so a slot's first four bytes become the low half.
        let first_bytes = |slot: u64| slot.swap_bytes() as u32;
        let mask = first_bytes(u64::MAX << self.tag_shift());
        let value = first_bytes(tag << self.tag_shift());
        let mut likely = 0;
        // Compare one cache line of eight words at a time.
        let (all_words, _) = block.as_chunks::<8>();
        let (lines, _) = all_words.as_chunks::<8>();
        for (number, line) in lines.iter().enumerate() {
            let words = std::array::from_fn(|word| u64::from_le_bytes(line[word]));
            let (equal, _) = cpu.probe(&words, mask, value);
            likely |= u64::from(equal) << (8 * number);
        }
        likely
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::machine::cpu::{CpuKind, Work, loops};

    struct SearchOne<'a>(Layout, &'a [SlotBlock], &'a [u8]);

    impl Work for SearchOne<'_> {
        type Output = Vec<IdLocation>;
        type Loop = loops::Test;

        #[inline(always)]
        fn run<C: Cpu>(self, cpu: C) -> Vec<IdLocation> {
            let Self(layout, table, id) = self;
            let mut found = Vec::new();
            let read = |number: u32| Ok(&table[number as usize]);
            layout.search(cpu, layout.probe(id), read, |location| found.push(location)).unwrap();
            found
        }
    }

    /// The test vector of the SipHash paper, appendix A.
    #[test]
    fn the_hash_is_siphash_2_4() {
        let layout =
            Layout { key: [0x0706_0504_0302_0100, 0x0f0e_0d0c_0b0a_0908], blocks: 256, ..Layout::default() };
        let BlockProbe { tag, home } = layout.probe(&Vec::from_iter(0..15));
        assert_eq!((tag, home), (0xa129_ca61_49be_45e5 >> STATE_BITS, 0x49));
    }

    #[test]
    fn a_full_table_finds_every_id_despite_short_tags() {
        let layout = Layout { key: [1, 2], blocks: 4, address_bits: 40, ordinal_bits: 15 };
        let location = |id: u8| IdLocation {
            batch: (1 << 40) - 1 - u64::from(id),
            ordinal: u32::from(id) << 7,
            state: TransactionState::ALL[usize::from(id) % 8],
        };
        let mut table = [[0; BLOCK_LEN]; 4];
        (0..252).for_each(|id| layout.insert(&mut table, &[id], location(id)));
        layout.seal(&mut table);
        for id in 0..252 {
            // No block has a free slot, so a search sees them all.
            let has_tag = |other: &u8| layout.probe(&[*other]).tag == layout.probe(&[id]).tag;
            let expected: Vec<_> = (0..252).filter(has_tag).map(location).collect();
            for cpu in CpuKind::all() {
                let mut found = cpu.run(SearchOne(layout, &table, &[id]));
                found.sort_by_key(|location| location.ordinal);
                assert_eq!(found, expected, "{id}");
            }
        }
        assert!(layout.slots(0, &table[1]).is_err(), "a misplaced block");
        assert!(Layout { key: [3, 2], ..layout }.slots(1, &table[1]).is_err(), "a block of another file");
        assert!(Layout::new(&[IdLocation { ordinal: 1 << 15, ..location(0) }]).is_none());
    }
}
