//! A fast hash for producer ids. Rebuilding state takes one lookup for each of millions of batches.
//!
//! Clients can send any id, so each map has random keys. With 128-bit keys k and id m, the hash is the upper
//! 64 bits of `(k₀ + k₁·m) mod 2¹²⁸`. Two ids collide on any j of those bits with probability 2⁻ʲ
//! (multilinear, strongly universal).

use std::hash::{BuildHasher, Hasher, RandomState};

/// Builds the hashers of one map from its random keys.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProducerHash {
    keys: [u128; 2],
}

impl Default for ProducerHash {
    fn default() -> Self {
        // Every `RandomState` has different keys.
        let random = RandomState::new();
        let word = |n: u8| u128::from(random.hash_one(n));
        Self { keys: [word(0) << 64 | word(1), word(2) << 64 | word(3)] }
    }
}

impl BuildHasher for ProducerHash {
    type Hasher = ProducerHasher;

    fn build_hasher(&self) -> ProducerHasher {
        ProducerHasher { hash: self.keys[0], key: self.keys[1] }
    }
}

/// Hashes one producer id.
#[derive(Debug)]
pub(crate) struct ProducerHasher {
    hash: u128,
    key: u128,
}

impl Hasher for ProducerHasher {
    fn write(&mut self, bytes: &[u8]) {
        // Unused in practice: producer ids hash through `write_i64`.
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }

    #[inline]
    fn write_u64(&mut self, word: u64) {
        self.hash = self.hash.wrapping_add(self.key.wrapping_mul(u128::from(word)));
    }

    #[inline]
    fn write_i64(&mut self, word: i64) {
        self.write_u64(word.cast_unsigned());
    }

    #[inline]
    fn finish(&self) -> u64 {
        (self.hash >> 64) as u64
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn consecutive_ids_spread_over_the_table() {
        let one = ProducerHash::default();
        let other = ProducerHash::default();
        assert_ne!(one.hash_one(7_i64), other.hash_one(7_i64));
        // Fixed keys, because about one random pair in twenty maps consecutive ids to a short cycle.
        let keys = [0x243F_6A88_85A3_08D3_1319_8A2E_0370_7344, 0xA409_3822_299F_31D0_082E_FA98_EC4E_6C89];
        let hashes = (0..4096_i64).map(|id| ProducerHash { keys }.hash_one(id));
        let (buckets, tops): (HashSet<u64>, HashSet<u64>) =
            hashes.map(|hash| (hash % 4096, hash >> 57)).unzip();
        assert!(buckets.len() > 1000 && tops.len() > 100, "{} buckets, {} tops", buckets.len(), tops.len());
    }
}
