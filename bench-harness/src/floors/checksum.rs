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
                Some(token) => with_instructions(token, bytes),
                None => crc32c::crc32c(bytes),
            }
        }
    }

    fearless_simd::kernel!(
        #[inline]
        fn with_instructions(_sse: Sse4_2, bytes: &[u8]) -> u32 {
            let mut crc = u64::from(u32::MAX);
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
    fn checksums_of_every_length_match_the_crc32c_crate() {
        let bytes = Vec::from_iter((0..300_u32).map(|number| (number * 37 % 251) as u8));
        for len in 0..bytes.len() {
            assert_eq!(
                Checksum::with(|checksum| checksum.of(&bytes[..len])),
                crc32c::crc32c(&bytes[..len]),
                "{len}"
            );
        }
    }
}
