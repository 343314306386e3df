//! The keyed hashes of transactional ids and other record keys. This file calls all such inputs *ids*, and uses *key*
//! only for the secret random numbers that select a hash function.
//!
//! Clients choose the ids, and must not be able to choose ones that collide. So every hasher has random keys, which are
//! derived from its [`Seed`].
//!
//! There are two hashes. Both start with the NH algorithm, which adds a key to each word of the input, multiplies the
//! words in pairs and sums the products. The input is read in 64-byte *blocks*. Each [CPU path](crate::sys::machine::cpu)
//! has its own implementation.
//!
//! The *quick hash* is used where a collision is harmless: a map that also compares the ids only loses time, and
//! statistics only merge two counts. It is [`Cpu::nh32`] over the id's blocks and its length, followed by a fixed
//! mixing step.
//!
//! A *digest* is for maps that store it instead of the id, and so cannot detect a collision. It is stronger, and
//! takes two steps:
//!
//! 1. [`Cpu::nh`] reduces the length and the blocks to 128 bits. Two different ids give the same bits with probability
//!    at most 2⁻⁶³. The bits depend on the CPU path.
//! 2. With those bits as words m and 128-bit keys k, the hash is the upper half of `(k₀ + k₁·m₁ + k₂·m₂) mod 2¹²⁸`.
//!    This is strongly universal: any j bits collide with probability 2⁻ʲ.
//!
//! Three kinds of map use these two hashes, through the two sets of keys of an [`IdHasher`]:
//!
//! | the map compares | method | hash | keys | last step |
//! |---|---|---|---|---|
//! | the ids | `hash_prefix` | quick | `quick_keys` | fixed mixing |
//! | one digest | `hash_prefix`, for the position in the map | quick | `quick_keys` | step 2 |
//! | | `digest` | digest | `digest_keys` | step 2 |
//! | two digests (compaction) | `two_digests`, the first | digest | `quick_keys` | step 2 |
//! | | `two_digests`, the second | digest | `digest_keys` | step 2 |
//!
//! A map with one digest confuses two ids only if both their digests and their positions collide. The two hashes have
//! separate keys, so the two probabilities multiply. Its quick hash ends with step 2 to give the position a proven
//! probability too. A map with two digests needs no quick hash, which leaves `quick_keys` free for a digest.

use std::hash::{BuildHasher, Hasher, RandomState};

use crate::sys::machine::cpu::{BLOCK, Cpu, CpuKind, Work, loops, padded_block};

/// Number of blocks whose keys are stored. The keys of later blocks are derived on each use.
const STORED_BLOCKS: usize = if cfg!(miri) { 2 } else { 16 };

/// The source of a hash function's keys. A table's checkpoint stores it, so the quick hash is part of that file's
/// format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Seed(pub(crate) [u64; 2]);

impl Seed {
    pub(crate) fn random() -> Self {
        let source = RandomState::new();
        Self([source.hash_one(0), source.hash_one(1)])
    }

    /// Derives one of a block's eight keys: the SipHash-2-4 of the block's number and the word's number.
    fn key(self, block: usize, word: usize) -> u64 {
        #[expect(deprecated, reason = "unlike DefaultHasher, it has a fixed algorithm and takes a key")]
        let mut hasher = std::hash::SipHasher::new_with_keys(self.0[0], self.0[1]);
        hasher.write(&(block as u64).to_be_bytes());
        hasher.write(&[word as u8]);
        hasher.finish()
    }
}

/// The keys of one hash function.
#[derive(Debug)]
struct HashKeys {
    /// The keys of an id's first blocks.
    blocks: Box<[[u64; 8]; STORED_BLOCKS]>,
    /// k₀, k₁ and k₂ of the final, strongly universal step.
    universal_keys: [u128; 3],
    seed: Seed,
}

impl HashKeys {
    fn new(seed: Seed) -> Self {
        let blocks = Box::new(std::array::from_fn(|block| derive_block_keys(seed, block)));

        // The universal step takes its keys from a block number that no id reaches. Each key joins two words.
        let words = derive_block_keys(seed, usize::MAX).map(u128::from);
        let universal_keys = std::array::from_fn(|at| words[2 * at] << 64 | words[2 * at + 1]);
        Self { blocks, universal_keys, seed }
    }

    /// Calls `add` for each block of the first `len` bytes, with the block, the id's remaining length and the block's
    /// keys. `add` returns whether the block's part of the id is ASCII, and this method returns whether the whole id
    /// is.
    #[inline(always)]
    fn for_each_block(
        &self,
        bytes: &[u8],
        len: usize,
        mut add: impl FnMut(&[u8; BLOCK], usize, &[u64; 8]) -> bool,
    ) -> bool {
        // Fast path: the id fits in one block, and `bytes` is long enough to read that block without padding.
        if let (Some(block), ..=BLOCK) = (bytes.first_chunk(), len) {
            return add(block, len, &self.blocks[0]);
        }

        // An empty id counts as one block.
        let mut is_ascii = true;
        for number in 0..len.div_ceil(BLOCK).max(1) {
            let keys = match self.blocks.get(number) {
                Some(keys) => keys,
                None => &derive_block_keys(self.seed, number),
            };
            let rest = &bytes[number * BLOCK..];
            let block = match rest.first_chunk() {
                Some(block) => block,
                None => &padded_block(rest),
            };
            is_ascii &= add(block, len - number * BLOCK, keys);
        }
        is_ascii
    }

    /// The quick hash before its last step, and whether the id is ASCII.
    #[inline(always)]
    fn quick_sum(&self, cpu: impl Cpu, bytes: &[u8], len: usize) -> (u64, bool) {
        let mut sum = len as u64;
        let is_ascii = self.for_each_block(
            bytes,
            len,
            #[inline(always)]
            |block, len, keys| {
                let (products, is_ascii) = cpu.nh32(block, len, keys);
                sum = sum.wrapping_add(products);
                is_ascii
            },
        );
        (sum, is_ascii)
    }

    #[inline(always)]
    fn digest(&self, cpu: impl Cpu, bytes: &[u8], len: usize) -> u64 {
        let mut sum = len as u128;
        self.for_each_block(
            bytes,
            len,
            #[inline(always)]
            |block, len, keys| {
                let (next, is_ascii) = cpu.nh(sum, block, len, keys);
                sum = next;
                is_ascii
            },
        );
        self.universal(sum)
    }

    /// The strongly universal step, which is step 2 of a digest. It reduces 128 bits to 64.
    #[inline(always)]
    fn universal(&self, sum: u128) -> u64 {
        let [constant, low_key, high_key] = self.universal_keys;
        let low_product = low_key.wrapping_mul(u128::from(sum as u64));
        let high_product = high_key.wrapping_mul(sum >> 64);
        let products = low_product.wrapping_add(high_product);
        (constant.wrapping_add(products) >> 64) as u64
    }
}

/// Spreads the bits of a number: multiplies by 2⁶⁴ / φ, and folds the halves of the product.
#[inline(always)]
pub(crate) fn mix(sum: u64) -> u64 {
    let product = u128::from(sum) * 0x9e37_79b9_7f4a_7c15;
    (product >> 64) as u64 ^ product as u64
}

/// The fixed mixing step that ends the quick hash.
///
/// The sums of ids that differ only in a counter are evenly spaced, and [`mix`] alone is nearly linear. Without the
/// shift, one seed in a hundred would put such ids into neighbouring cache lines of a table.
#[inline(always)]
pub(crate) fn finish_quick(sum: u64) -> u64 {
    mix(sum ^ sum >> 32)
}

/// [`IdHasher::hash_prefix`] for an id of at most one block. `keys` come from `IdHasher::short_keys`.
#[inline(always)]
pub(crate) fn short_hash(cpu: impl Cpu, keys: &[u64; 8], block: &[u8; BLOCK], len: usize) -> (u64, bool) {
    let (sum, is_ascii) = cpu.nh32(block, len, keys);
    (finish_quick(sum.wrapping_add(len as u64)), is_ascii)
}

/// Derives the eight keys of a block from the seed.
#[cold]
fn derive_block_keys(seed: Seed, block: usize) -> [u64; 8] {
    std::array::from_fn(|word| seed.key(block, word))
}

/// Hashes ids with its own random keys.
///
/// The methods that take a `cpu` are for hot loops. Such a loop is a `Work`, which is compiled once for each CPU path.
/// The other methods select the CPU path on each call.
#[derive(Debug)]
pub(crate) struct IdHasher {
    quick_keys: HashKeys,
    /// `None` in a hasher without digests.
    digest_keys: Option<HashKeys>,
    cpu: CpuKind,
}

impl IdHasher {
    pub(crate) fn new(has_digests: bool, cpu: CpuKind) -> Self {
        let random = || HashKeys::new(Seed::random());
        Self { quick_keys: random(), digest_keys: has_digests.then(random), cpu }
    }

    /// A hasher without digests. Its hashes are the same for the same seed, on every CPU path.
    pub(crate) fn with_seed(seed: Seed, cpu: CpuKind) -> Self {
        Self { quick_keys: HashKeys::new(seed), digest_keys: None, cpu }
    }

    pub(crate) fn seed(&self) -> Seed {
        self.quick_keys.seed
    }

    pub(crate) fn has_digests(&self) -> bool {
        self.digest_keys.is_some()
    }

    /// The CPU path that the hasher was created for.
    pub(crate) fn cpu(&self) -> CpuKind {
        self.cpu
    }

    /// The quick hash of the first `len` bytes, and whether they are ASCII. If `bytes` extends to the end of the id's
    /// last block, that block need not be copied. `cpu` must be the hasher's own [path](Self::cpu).
    #[inline(always)]
    pub(crate) fn hash_prefix(&self, cpu: impl Cpu, bytes: &[u8], len: usize) -> (u64, bool) {
        let (sum, is_ascii) = self.quick_keys.quick_sum(cpu, bytes, len);
        let hash = if self.has_digests() { self.quick_keys.universal(sum.into()) } else { finish_quick(sum) };
        (hash, is_ascii)
    }

    /// The digest of the first `len` bytes; 0 if the hasher has none.
    #[inline(always)]
    pub(crate) fn digest(&self, cpu: impl Cpu, bytes: &[u8], len: usize) -> u64 {
        match &self.digest_keys {
            Some(keys) => keys.digest(cpu, bytes, len),
            None => 0,
        }
    }

    /// Two independent digests of the first `len` bytes.
    ///
    /// The first digest uses the keys of the quick hash, so it is not independent of the quick hash. A map must
    /// therefore use either this method or [`hash_prefix`](Self::hash_prefix), and never both.
    #[inline(always)]
    pub(crate) fn two_digests(&self, cpu: impl Cpu, bytes: &[u8], len: usize) -> [u64; 2] {
        // Fast path: both digests share the loop over the blocks, and the loads in it.
        if let Some(digest_keys) = &self.digest_keys
            && len <= STORED_BLOCKS * BLOCK
            && let Some(blocks) = bytes.as_chunks().0.get(..len.div_ceil(BLOCK).max(1))
        {
            let mut sums = [len as u128; 2];
            for (number, block) in blocks.iter().enumerate() {
                let len_left = len - number * BLOCK;
                (sums[0], _) =
                    cpu.nh(sums[0], block, len_left, &self.quick_keys.blocks[number % STORED_BLOCKS]);
                (sums[1], _) = cpu.nh(sums[1], block, len_left, &digest_keys.blocks[number % STORED_BLOCKS]);
            }
            return [self.quick_keys.universal(sums[0]), digest_keys.universal(sums[1])];
        }
        [self.quick_keys.digest(cpu, bytes, len), self.digest(cpu, bytes, len)]
    }

    /// The keys for [`short_hash`], unless the hasher has digests.
    pub(crate) fn short_keys(&self) -> Option<&[u64; 8]> {
        self.digest_keys.is_none().then(|| &self.quick_keys.blocks[0])
    }

    /// [`two_digests`](Self::two_digests) of a whole id, for callers outside a [`Work`], which have no `cpu` to pass.
    pub(crate) fn two_digests_of(&self, id: &[u8]) -> [u64; 2] {
        let bytes = if id.len() < BLOCK { &padded_block(id) } else { id };
        self.cpu.run(TwoDigests { hasher: self, bytes, len: id.len() })
    }

    /// The quick hash of the first `len` bytes: [`hash_prefix`](Self::hash_prefix) for callers outside a [`Work`]. It
    /// selects the CPU path itself, on each call.
    pub(crate) fn dispatch_hash_prefix(&self, bytes: &[u8], len: usize) -> u64 {
        let (hash, _is_ascii) = self.cpu.run(HashPrefix { hasher: self, bytes, len });
        hash
    }

    /// The quick hash of a whole id, for callers outside a [`Work`].
    pub(crate) fn hash(&self, id: &[u8]) -> u64 {
        // A padded short id takes the fast path for a single block.
        let bytes = if id.len() < BLOCK { &padded_block(id) } else { id };
        self.dispatch_hash_prefix(bytes, id.len())
    }
}

/// A call of `hash_prefix` that `CpuKind::run` can dispatch to a CPU path.
struct HashPrefix<'a> {
    hasher: &'a IdHasher,
    bytes: &'a [u8],
    len: usize,
}

impl Work for HashPrefix<'_> {
    type Output = (u64, bool);
    type Loop = loops::HashKey;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> Self::Output {
        self.hasher.hash_prefix(cpu, self.bytes, self.len)
    }
}

/// Like `HashPrefix`, for `two_digests`.
struct TwoDigests<'a> {
    hasher: &'a IdHasher,
    bytes: &'a [u8],
    len: usize,
}

impl Work for TwoDigests<'_> {
    type Output = [u64; 2];
    type Loop = loops::HashKey;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> Self::Output {
        self.hasher.two_digests(cpu, self.bytes, self.len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::machine::cpu::CpuPath;

    const LONG: usize = if cfg!(miri) { 1_101 } else { 98_301 };
    const LENS: [usize; 15] = [0, 1, 7, 8, 9, 40, 62, 63, 64, 65, 72, 127, 128, 300, LONG];

    fn id_of(len: usize) -> Vec<u8> {
        (0..len).map(|i| (i * 37 + len) as u8 & 0x7f).collect()
    }

    #[test]
    fn the_portable_digest_follows_its_formula() {
        let hasher = IdHasher::new(true, CpuKind::select(CpuPath::Portable).unwrap());
        let HashKeys { universal_keys: keys, seed, .. } = &hasher.quick_keys;
        for len in LENS {
            let id = id_of(len);
            let byte = |at: usize| u64::from(id.get(at).copied().unwrap_or(0));
            let factor = |word: usize| {
                let value: u64 = (0..8).map(|at| byte(8 * word + at) << (8 * at)).sum();
                u128::from(value.wrapping_add(seed.key(word / 8, word % 8)))
            };
            let products =
                (0..4 * len.div_ceil(64).max(1)).map(|pair| factor(2 * pair) * factor(2 * pair + 1));
            let sum = products.fold(len as u128, u128::wrapping_add);
            let terms = [keys[0], keys[1].wrapping_mul(sum % (1 << 64)), keys[2].wrapping_mul(sum >> 64)];
            let digest = (terms.into_iter().fold(0, u128::wrapping_add) >> 64) as u64;
            assert_eq!(hasher.two_digests_of(&id)[0], digest, "{len} bytes");
        }
    }

    #[test]
    fn bytes_after_the_id_do_not_count() {
        for (cpu, has_digests) in CpuKind::all().into_iter().flat_map(|cpu| [(cpu, false), (cpu, true)]) {
            let hasher = IdHasher::new(has_digests, cpu);
            for len in LENS {
                let followed = [id_of(len), vec![0xff; 70]].concat();
                let hash = hasher.hash(&followed[..len]);
                let hash_prefix = |len| cpu.run(HashPrefix { hasher: &hasher, bytes: &followed, len });
                assert_eq!(hash_prefix(len), (hash, true), "{len} bytes");
                let digests = cpu.run(TwoDigests { hasher: &hasher, bytes: &followed, len });
                assert_eq!(
                    (digests, digests[1] != 0),
                    (hasher.two_digests_of(&followed[..len]), has_digests)
                );
                assert!(!hash_prefix(len + 1).1, "{len} bytes");
            }
        }
    }

    #[test]
    fn ids_that_differ_anywhere_differ_in_both_digests() {
        for cpu in CpuKind::all() {
            let hasher = IdHasher::new(true, cpu);
            let other = IdHasher::new(true, cpu);
            let exact = IdHasher::new(false, cpu);
            for len in LENS.into_iter().filter(|len| *len < 1000) {
                let id = id_of(len);
                let digests = hasher.two_digests_of(&id);
                let differs = |changed: &[u8]| {
                    assert_ne!(exact.hash(changed), exact.hash(&id));
                    assert_ne!(hasher.hash(changed), hasher.hash(&id));
                    let changed = hasher.two_digests_of(changed);
                    changed[0] != digests[0] && changed[1] != digests[1]
                };
                // Fewer cases under Miri.
                for at in (0..len).step_by(if cfg!(miri) { 13 } else { 1 }) {
                    let mut changed = id.clone();
                    changed[at] ^= 1 << (at % 8);
                    assert!(differs(&changed), "byte {at} of {len}");
                }
                // A trailing byte that looks like padding changes the hash too.
                for more in [0, 0x80] {
                    assert!(differs(&[&id[..], &[more]].concat()), "{len} bytes and {more}");
                }
                assert_ne!(other.two_digests_of(&id), digests, "keys are fresh");
            }
        }
    }

    #[test]
    #[cfg_attr(miri, ignore = "a million hashes")]
    fn numbered_ids_are_spread_evenly_with_every_seed() {
        let ids = Vec::from_iter((0..3000).map(|number| format!("key-{number}")));
        for seed in 0..300 {
            let hasher = IdHasher::with_seed(Seed([seed, 0]), CpuKind::all()[0]);
            // Each part stands for 32 of a table's 512 lines, and expects 188 ids with a deviation of 13.
            let mut parts = [0; 16];
            ids.iter().for_each(|id| parts[hasher.hash(id.as_bytes()) as usize % 512 / 32] += 1);
            assert!(parts.iter().all(|ids| *ids < 256), "seed {seed}: {parts:?}");
        }
    }
}
