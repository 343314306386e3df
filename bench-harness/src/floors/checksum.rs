//! The CRC-32C of a batch, for the *floors*: the plainest read loops, which serve as baselines for the engine.
//!
//! On x86-64 the checksum is inlined into the loop. A call for each small batch would make the baseline slower, and so
//! flatter the engine.

/// Computes checksums in the fastest way that this file has for the CPU.
#[derive(Clone, Copy)]
pub(super) struct Checksum {
    #[cfg(target_arch = "x86_64")]
    sse: Option<fearless_simd::Sse4_2>,
}

#[cfg(target_arch = "x86_64")]
mod x86 {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_crc32_u8, _mm_crc32_u64, _mm_prefetch};

    use fearless_simd::{Level, Simd};

    use super::Checksum;

    const CACHE_LINE_BYTES: usize = 64;
    /// The hardware's own prefetcher stops at the end of a page, so the loop prefetches one page ahead.
    const PREFETCH_DISTANCE: usize = 4096;
    /// Each CRC instruction waits for the one before. So a long input is read in three chains of this size at a time.
    const CHAIN_BYTES: usize = 1024;

    /// For each bit of a CRC, the CRC that this bit alone becomes over [`CHAIN_BYTES`] of zeros.
    const BITS_AFTER_CHAIN: [u32; 32] = {
        const fn after_zero_bit(crc: u32) -> u32 {
            (crc >> 1) ^ (0x82F6_3B78 * (crc & 1))
        }
        let mut crc = 1 << 31;
        let mut steps = 0;
        while steps < 8 * CHAIN_BYTES {
            crc = after_zero_bit(crc);
            steps += 1;
        }

        // A lower bit is the highest bit after some more zeros.
        let mut bits = [0; 32];
        let mut bit = bits.len();
        while bit > 0 {
            bit -= 1;
            bits[bit] = crc;
            crc = after_zero_bit(crc);
        }
        bits
    };

    impl Checksum {
        /// Runs `work`, compiled for the CRC instructions if the CPU has them. `work` must be `#[inline(always)]`.
        #[inline(always)]
        pub(in crate::floors) fn with<T>(work: impl FnOnce(Self) -> T) -> T {
            let sse = Level::new().as_sse4_2();
            match sse {
                Some(token) => token.vectorize(
                    #[inline(always)]
                    || work(Self { sse }),
                ),
                None => work(Self { sse }),
            }
        }

        #[inline(always)]
        pub(in crate::floors) fn of(self, bytes: &[u8]) -> u32 {
            match self.sse {
                Some(token) if bytes.len() >= 3 * CHAIN_BYTES => in_three_chains(token, bytes),
                Some(token) => in_one_chain(token, u32::MAX, bytes),
                None => crc32c::crc32c(bytes),
            }
        }
    }

    fearless_simd::kernel!(
        fn in_three_chains(sse: Sse4_2, bytes: &[u8]) -> u32 {
            let mut crc = u32::MAX;
            let (blocks, rest) = bytes.as_chunks::<{ 3 * CHAIN_BYTES }>();
            for block in blocks {
                let mut chains = [u64::from(crc), 0, 0];
                for start in (0..CHAIN_BYTES).step_by(CACHE_LINE_BYTES) {
                    for (number, chain) in chains.iter_mut().enumerate() {
                        let line = &block[number * CHAIN_BYTES + start..][..CACHE_LINE_BYTES];
                        _mm_prefetch::<_MM_HINT_T0>(line.as_ptr().wrapping_add(PREFETCH_DISTANCE).cast());
                        for word in line.as_chunks().0 {
                            *chain = _mm_crc32_u64(*chain, in_memory_order(*word));
                        }
                    }
                }
                crc = after_chain(after_chain(chains[0] as u32) ^ chains[1] as u32) ^ chains[2] as u32;
            }
            in_one_chain(sse, crc, rest)
        }
    );

    /// Advances a CRC over [`CHAIN_BYTES`] of zeros. A CRC is linear, so each of its bits can be advanced alone.
    #[inline(always)]
    fn after_chain(crc: u32) -> u32 {
        let bits = BITS_AFTER_CHAIN.iter().enumerate();
        bits.fold(0, |sum, (bit, after)| if crc & (1 << bit) == 0 { sum } else { sum ^ after })
    }

    fearless_simd::kernel!(
        #[inline]
        fn in_one_chain(_sse: Sse4_2, start: u32, bytes: &[u8]) -> u32 {
            let mut crc = u64::from(start);
            let mut rest = bytes;
            loop {
                _mm_prefetch::<_MM_HINT_T0>(rest.as_ptr().wrapping_add(PREFETCH_DISTANCE).cast());
                let Some((line, after)) = rest.split_first_chunk::<CACHE_LINE_BYTES>() else { break };
                for word in line.as_chunks().0 {
                    crc = _mm_crc32_u64(crc, in_memory_order(*word));
                }
                rest = after;
            }

            let (words, tail) = rest.as_chunks();
            for word in words {
                crc = _mm_crc32_u64(crc, in_memory_order(*word));
            }
            let mut crc = crc as u32;
            for byte in tail {
                crc = _mm_crc32_u8(crc, *byte);
            }
            !crc
        }
    );

    #[expect(clippy::little_endian_bytes, reason = "the CRC instruction takes the lowest byte first")]
    #[inline(always)]
    fn in_memory_order(word: [u8; 8]) -> u64 {
        u64::from_le_bytes(word)
    }
}

#[cfg(not(target_arch = "x86_64"))]
impl Checksum {
    /// Runs `work`.
    pub(super) fn with<T>(work: impl FnOnce(Self) -> T) -> T {
        work(Self {})
    }

    pub(super) fn of(self, bytes: &[u8]) -> u32 {
        crc32c::crc32c(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_of_short_and_long_inputs_match_the_crc32c_crate() {
        let bytes = Vec::from_iter((0..10_000_u32).map(|number| (number * 37 % 251) as u8));
        for len in (0..300).chain([3071, 3072, 3073, 6144, 10_000]) {
            assert_eq!(
                Checksum::with(|checksum| checksum.of(&bytes[..len])),
                crc32c::crc32c(&bytes[..len]),
                "{len}"
            );
        }
    }
}
