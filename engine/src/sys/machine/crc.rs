//! CRC-32C kernels: carry-less multiplication, CRC instructions, or the portable crate.
//!
//! A *kernel* is one implementation of the checksum, and a *message* is its input. Typical messages have 100 to 400
//! bytes and are already in the cache, so the fixed costs of a kernel matter most. A kernel reads a message in blocks
//! of a fixed size. It handles the *odd bytes*, which do not fill a whole block, in one masked step, and so branches
//! only on the number of whole blocks.
//!
//! # Arithmetic
//!
//! Bytes are a polynomial over GF(2) whose highest power is the lowest bit of the first byte, so that a register
//! loaded in little-endian order holds x^127 in bit 0 and x^0 in bit 127. Modulo the polynomial P of CRC-32C:
//!
//! 1. For a message M of n bytes, `crc(M) = !(M · x^32 + ones · x^(8n))`, where `ones` is the start value 0xFFFFFFFF.
//!    The second term depends only on n, so short messages take it from a table, [`START`].
//! 2. Zeros before a message do not change M. So blocks are counted from the message's end, and the odd bytes at its
//!    start are padded on the left with zeros to a whole block.
//! 3. A 128-bit lane `H · x^64 + L`, moved D bits to the left, is congruent to
//!    `H · (x^(64 + D) mod P) + L · (x^D mod P)`. So two multiplications, with results of at most 96 bits, *fold* it
//!    onto a later lane (`fold_by`).
//! 4. A carry-less product of two bit-reflected registers comes out one position too low. To make up for that, each
//!    factor is divided by x.
//! 5. All lanes are folded onto the last. Two `crc32` instructions then give `lane · x^32 mod P`.
#![expect(unsafe_code, reason = "CPU instructions that the build's baseline lacks, and loads from pointers")]

use std::sync::OnceLock;

/// P without its x^32, reflected: bit 31 is x^0.
const POLYNOMIAL: u32 = 0x82F6_3B78;

/// CRC-32C of `bytes` as a batch header stores it, with the fastest kernel of this CPU.
///
/// Dispatch costs an atomic load and an indirect call. A hot loop holds a [`Crc`] instead.
#[inline]
pub(crate) fn crc32c(bytes: &[u8]) -> u32 {
    Crc::detect().of(bytes)
}

/// A message inside a buffer. It starts at byte `padding`, which is below 32, and ends at a multiple of 32 bytes. The
/// caller passes that end separately, as `len_in_32_bytes`. The padding may hold any bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Padded<'a> {
    pub(crate) bytes: &'a [u8; 512],
    pub(crate) padding: usize,
}

/// A CRC-32C kernel that this CPU supports. All give the same result.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Crc {
    /// Invariant: this CPU has every feature that the function enables.
    kernel: unsafe fn(&[u8]) -> u32,
    name: &'static str,
}

impl Crc {
    /// The fastest supported kernel.
    #[inline]
    pub(crate) fn detect() -> Self {
        static KERNEL: OnceLock<Crc> = OnceLock::new();
        *KERNEL.get_or_init(|| Self::all()[0])
    }

    /// Every kernel that this CPU can run, the fastest first.
    pub(crate) fn all() -> Vec<Self> {
        let kernels = [
            #[cfg(target_arch = "x86_64")]
            Self::vector().filter(|_| super::clmul::is_native()),
            Self::scalar(),
            Some(Self::portable()),
            #[cfg(target_arch = "x86_64")]
            Self::vector().filter(|_| !super::clmul::is_native()),
        ];
        kernels.into_iter().flatten().collect()
    }

    /// The kernel on AVX-512, if this CPU can run it.
    #[cfg(target_arch = "x86_64")]
    pub(crate) fn vector() -> Option<Self> {
        let is_supported = super::clmul::is_available()
            && is_x86_feature_detected!("avx512bw")
            && is_x86_feature_detected!("sse4.2")
            && is_x86_feature_detected!("bmi2");
        is_supported.then_some(Self { kernel: x86::kernel, name: "avx512+vpclmulqdq" })
    }

    /// The kernel on CRC instructions, if this CPU has them.
    pub(crate) fn scalar() -> Option<Self> {
        #[cfg(target_arch = "x86_64")]
        let is_supported = is_x86_feature_detected!("sse4.2");
        #[cfg(target_arch = "x86_64")]
        let name = "sse4.2";
        #[cfg(target_arch = "aarch64")]
        let is_supported = std::arch::is_aarch64_feature_detected!("crc");
        #[cfg(target_arch = "aarch64")]
        let name = "aarch64 crc";
        is_supported.then_some(Self { kernel: scalar::kernel, name })
    }

    /// The crc32c crate, which has its own dispatch and is the oracle in tests.
    pub(crate) fn portable() -> Self {
        Self { kernel: crc32c::crc32c, name: "crc32c crate" }
    }

    /// CRC-32C of `bytes`, by one indirect call.
    #[inline]
    pub(crate) fn of(self, bytes: &[u8]) -> u32 {
        // SAFETY: a kernel only requires its CPU features. `vector` and `scalar` detect them, and `portable` needs none.
        unsafe { (self.kernel)(bytes) }
    }

    /// The kernel's display name.
    pub(crate) fn name(self) -> &'static str {
        self.name
    }
}

/// `a · x mod P`.
const fn times_x(a: u32) -> u32 {
    (a >> 1) ^ (POLYNOMIAL * (a & 1))
}

/// `a / x mod P`: P has the term 1, so x has an inverse.
const fn over_x(a: u32) -> u32 {
    if a >> 31 == 1 { ((a ^ POLYNOMIAL) << 1) | 1 } else { a << 1 }
}

/// `a · b mod P`.
const fn times(a: u32, mut b: u32) -> u32 {
    // For each term x^power of `a`, add `b · x^power`.
    let mut product = 0;
    let mut power = 0;
    while power < 32 {
        product ^= b * ((a >> (31 - power)) & 1);
        b = times_x(b);
        power += 1;
    }
    product
}

/// `x^n mod P`, by squaring.
const fn x_to(n: u32) -> u32 {
    // Bit 31 is x^0 and bit 30 is x^1, so `result` starts as 1 and `square` as x.
    let mut result = 1 << 31;
    let mut square = 1 << 30;
    let mut left = n;
    while left > 0 {
        if left & 1 == 1 {
            result = times(result, square);
        }
        square = times(square, square);
        left >>= 1;
    }
    result
}

/// The two factors that move a 128-bit lane `bits` to the left: one for its first eight bytes, and one for its last
/// eight. Each is divided by x, and stored in the upper half of a reflected 64-bit register (points 3 and 4 of the
/// module's description).
#[cfg(target_arch = "x86_64")]
const fn fold_by(bits: u32) -> [u64; 2] {
    let last = over_x(x_to(bits));
    [(times(last, x_to(64)) as u64) << 32, (last as u64) << 32]
}

/// The longest message whose blocks are all folded directly onto the last lane, each with its own factors.
const SHORT_MAX: usize = 511;

/// `START[n]` is `ones · x^(8n - 32) mod P`, the contribution of the start value (point 1 of the module's description).
/// A kernel can apply it in either of two ways:
///
/// - Add `START[n]` to the last four bytes of a block that ends after n bytes of the message.
/// - Add `START[n + 4]` to the result for a message of n bytes. The index is 4 higher because the result has already
///   been multiplied by x^32.
///
/// A [`Padded`] message has up to `SHORT_MAX + 1` bytes and is looked up at n + 4, so the last index is `SHORT_MAX + 5`.
static START: [u32; SHORT_MAX + 6] = {
    let mut table = [0; SHORT_MAX + 6];
    // Divide `ones` by x^32 to get the first entry.
    let mut value = u32::MAX;
    let mut step = 0;
    while step < 32 {
        value = over_x(value);
        step += 1;
    }

    // Each further entry is the previous one times x^8.
    let mut n = 0;
    while n < table.len() {
        table[n] = value;
        step = 0;
        while step < 8 {
            value = times_x(value);
            step += 1;
        }
        n += 1;
    }
    table
};

/// The kernel on AVX-512 carry-less multiplication. Its block is 64 bytes, which are four lanes of 128 bits.
#[cfg(target_arch = "x86_64")]
pub(super) mod x86 {
    use std::arch::x86_64::*;

    use super::super::clmul::multiply_lanes;
    use super::{Padded, SHORT_MAX, START, fold_by};

    /// Factors for the four lanes of a block.
    #[repr(align(64))]
    struct LaneFactors([[u64; 2]; 4]);

    /// `LAST[k]` has the factors for a block that is followed by k more blocks. They fold each of its lanes onto the
    /// last lane of the message. That last lane is multiplied too (by x^0), so that all are treated alike.
    static LAST: [LaneFactors; SHORT_MAX.div_ceil(64)] = {
        let mut blocks = [const { LaneFactors([[0; 2]; 4]) }; _];
        let mut at = 0;
        while at < SHORT_MAX.div_ceil(16) {
            let later_blocks = at / 4;
            let lane = at % 4;
            let later_lanes = 4 * later_blocks + (3 - lane);
            blocks[later_blocks].0[lane] = fold_by(128 * later_lanes as u32);
            at += 1;
        }
        blocks
    };

    /// # Safety
    /// The CPU has the enabled features, and [`multiply_lanes`] is available.
    #[target_feature(enable = "avx512f,avx512bw,sse4.2,bmi2")]
    #[cfg_attr(not(debug_assertions), target_feature(enable = "vpclmulqdq"))]
    pub(super) unsafe fn kernel(bytes: &[u8]) -> u32 {
        // SAFETY: guaranteed by the caller.
        unsafe { inlined(bytes) }
    }

    /// Folds 512 bits at a time, blocks counted from the end of the message. The products of a short message are
    /// independent, which keeps the latency low. Multiplying a fixed number of masked blocks would avoid the loop's
    /// branch, but takes twice as long when lengths are similar.
    ///
    /// # Safety
    /// The CPU has the features of [`kernel`].
    #[inline(always)]
    pub(crate) unsafe fn inlined(bytes: &[u8]) -> u32 {
        let (odd, blocks) = bytes.as_rchunks::<64>();
        // SAFETY: the caller guarantees the features. Each function reads only the slice that it is given.
        unsafe {
            if bytes.len() > SHORT_MAX {
                return long(bytes.as_ptr(), bytes.len());
            }
            let mut sum = multiply(head(odd.as_ptr(), odd.len()), &LAST[blocks.len()]);
            for (block, factors) in blocks.iter().rev().zip(&LAST) {
                sum = _mm512_xor_si512(sum, multiply(_mm512_loadu_si512(block.as_ptr().cast()), factors));
            }
            !(finish(sum) as u32 ^ START[bytes.len() + 4])
        }
    }

    /// [`inlined`] for several [`Padded`] messages with the same end.
    ///
    /// # Safety
    /// The CPU has the features of [`kernel`].
    #[inline(always)]
    pub(crate) unsafe fn padded_each<const N: usize>(
        messages: [Padded<'_>; N],
        len_in_32_bytes: usize,
    ) -> [u32; N] {
        let mut sums = [0; N];
        for at in 0..N {
            // SAFETY: guaranteed by the caller.
            sums[at] = unsafe { padded(messages[at], len_in_32_bytes) };
        }
        sums
    }

    /// The CRC of one padded message.
    ///
    /// # Safety
    /// The CPU has the features of [`kernel`].
    #[inline(always)]
    unsafe fn padded(Padded { bytes, padding }: Padded<'_>, len_in_32_bytes: usize) -> u32 {
        let bytes = &bytes[..32 * len_in_32_bytes.clamp(1, 16)];
        // `first` has 32 or 64 bytes, so that whole 64-byte blocks follow it.
        let (first, rest) = bytes.split_at(64 - bytes.len() % 64);
        let rest = rest.as_chunks::<64>().0;
        // SAFETY: the caller guarantees the features. The masked load reads the end of `first`, after the padding. Its
        // address is computed with wrapping, since it may lie before the allocation.
        unsafe {
            // The mask selects the bytes of `first` after the padding. The others are loaded as zeros.
            let present = u64::MAX << (64 - first.len() + padding % 32);
            let block = first.as_ptr_range().end.wrapping_sub(64);
            let mut sum = multiply(_mm512_maskz_loadu_epi8(present, block.cast()), &LAST[rest.len()]);
            for (block, factors) in rest.iter().rev().zip(&LAST) {
                sum = _mm512_xor_si512(sum, multiply(_mm512_loadu_si512(block.as_ptr().cast()), factors));
            }
            !(finish(sum) as u32 ^ START[bytes.len() - padding % 32 + 4])
        }
    }

    /// Loads the `odd` < 64 bytes at `start` into the end of a block that begins with zeros.
    ///
    /// # Safety
    /// `odd` bytes from `start` are readable.
    #[inline]
    #[target_feature(enable = "avx512f,avx512bw,bmi2")]
    unsafe fn head(start: *const u8, odd: usize) -> __m512i {
        let present = !(u64::MAX >> odd);
        // SAFETY: a masked load touches the bytes whose bits are set, no others: the last `odd` of the 64 that end
        // at `start + odd`, which the caller guarantees. The address is computed with wrapping, since it may lie
        // before the allocation.
        unsafe { _mm512_maskz_loadu_epi8(present, start.wrapping_add(odd).wrapping_sub(64).cast()) }
    }

    /// The CRC of a long message. Four accumulators each fold every fourth block, so that their multiplications
    /// overlap.
    ///
    /// # Safety
    /// `length` >= 256 bytes from `start` are readable, and [`multiply_lanes`] is available.
    #[inline]
    #[target_feature(enable = "avx512f,avx512bw,sse4.2,bmi2")]
    #[cfg_attr(not(debug_assertions), target_feature(enable = "vpclmulqdq"))]
    unsafe fn long(start: *const u8, length: usize) -> u32 {
        const BY_512: [u64; 2] = fold_by(512);
        const BY_2048: [u64; 2] = fold_by(2048);
        let by_512 = broadcast(BY_512);
        let by_2048 = broadcast(BY_2048);
        // SAFETY: `next` reads the 64 bytes at `at`. After the odd bytes, the message has length / 64 >= 4 whole
        // blocks, which are read in order. The first loop takes `single` blocks, which leaves a non-zero multiple of
        // four. The rest is read four at a time, until `at` reaches `end`.
        unsafe {
            let odd = length % 64;
            let end = start.add(length);
            // The mask `1 << 15` selects the last four bytes of the block, which is where `START` is added.
            let start_value = _mm512_maskz_set1_epi32(1 << 15, START[odd].cast_signed());
            let mut first = _mm512_xor_si512(head(start, odd), start_value);
            let mut at = start.add(odd);
            let next = |at: *const u8| _mm512_loadu_si512(at.cast());

            let single = length / 64 % 4;
            for _ in 0..single {
                first = fold(first, by_512, next(at));
                at = at.add(64);
            }

            let mut a = fold(first, by_512, next(at));
            let mut b = next(at.add(64));
            let mut c = next(at.add(128));
            let mut d = next(at.add(192));
            at = at.add(256);
            while at < end {
                a = fold(a, by_2048, next(at));
                b = fold(b, by_2048, next(at.add(64)));
                c = fold(c, by_2048, next(at.add(128)));
                d = fold(d, by_2048, next(at.add(192)));
                at = at.add(256);
            }

            let sum = add(multiply(a, &LAST[3]), multiply(b, &LAST[2]), multiply(c, &LAST[1]));
            !(finish(_mm512_xor_si512(sum, multiply(d, &LAST[0]))) as u32)
        }
    }

    /// Gives all four lanes the same factors.
    #[inline]
    #[target_feature(enable = "avx512f")]
    fn broadcast(factors: [u64; 2]) -> __m512i {
        let [first, last] = factors.map(u64::cast_signed);
        _mm512_set_epi64(last, first, last, first, last, first, last, first)
    }

    /// Adds three polynomials: 0x96 is the truth table of a three-way XOR.
    #[inline]
    #[target_feature(enable = "avx512f")]
    fn add(a: __m512i, b: __m512i, c: __m512i) -> __m512i {
        _mm512_ternarylogic_epi64::<0x96>(a, b, c)
    }

    /// Moves each lane by its own factors.
    ///
    /// # Safety
    /// [`multiply_lanes`] is available.
    #[inline]
    #[target_feature(enable = "avx512f")]
    #[cfg_attr(not(debug_assertions), target_feature(enable = "vpclmulqdq"))]
    unsafe fn multiply(block: __m512i, factors: &LaneFactors) -> __m512i {
        // SAFETY: a `LaneFactors` is 64 bytes, aligned to 64.
        let factors = unsafe { _mm512_load_si512((&raw const *factors).cast()) };
        // SAFETY: guaranteed by the caller.
        unsafe {
            _mm512_xor_si512(multiply_lanes::<0x00>(block, factors), multiply_lanes::<0x11>(block, factors))
        }
    }

    /// Moves each lane of `block` by the same factors, and adds `next`.
    ///
    /// # Safety
    /// [`multiply_lanes`] is available.
    #[inline]
    #[target_feature(enable = "avx512f")]
    #[cfg_attr(not(debug_assertions), target_feature(enable = "vpclmulqdq"))]
    unsafe fn fold(block: __m512i, factors: __m512i, next: __m512i) -> __m512i {
        // SAFETY: guaranteed by the caller.
        unsafe { add(multiply_lanes::<0x00>(block, factors), multiply_lanes::<0x11>(block, factors), next) }
    }

    /// Adds four lanes that have been folded onto the last lane's position, and returns the sum times x^32, mod P, in
    /// the low 32 bits.
    #[inline]
    #[target_feature(enable = "avx512f,sse4.2")]
    fn finish(lanes: __m512i) -> u64 {
        let half = _mm256_xor_si256(_mm512_castsi512_si256(lanes), _mm512_extracti64x4_epi64::<1>(lanes));
        let lane = _mm_xor_si128(_mm256_castsi256_si128(half), _mm256_extracti128_si256::<1>(half));
        let first = _mm_cvtsi128_si64(lane).cast_unsigned();
        let last = _mm_extract_epi64::<1>(lane).cast_unsigned();
        _mm_crc32_u64(_mm_crc32_u64(0, first), last)
    }
}

/// The kernel on CRC instructions. Each instruction adds one *word* of eight bytes to a *sum*, which is the CRC so far,
/// before its final inversion.
pub(super) mod scalar {
    use std::hint::select_unpredictable;

    use super::{Padded, START, times, word, x_to};

    /// Bytes in each of three interleaved streams. The instruction takes three cycles, and one can start per cycle.
    const STREAM: usize = 128;

    /// Multiplies a sum by x^(8 · STREAM), with one table per byte.
    static SKIP: [[u32; 256]; 4] = {
        let mut tables = [[0; 256]; 4];
        let factor = x_to(8 * STREAM as u32);
        let mut at = 0;
        while at < 1024 {
            tables[at / 256][at % 256] = times((at as u32 % 256) << (at / 256 * 8), factor);
            at += 1;
        }
        tables
    };

    /// For n odd bytes, two values that turn a message's first word into the padded word that is summed first.
    /// Multiplying by the first value shifts the odd bytes to the end of the word, and drops the other bytes. The
    /// second value is the start value's contribution, which is then added.
    static PAD: [[u64; 2]; 8] = {
        let mut table = [[0; 2]; 8];
        let mut n = 0;
        while n < 8 {
            // The factor is 2^(64 - 8n), written so that n = 0 gives 0 without an overflowing shift.
            table[n] = [2 << (63 - 8 * n), (START[n] as u64) << 32];
            n += 1;
        }
        table
    };

    /// The intrinsic can only be inlined into a function that enables its feature.
    #[cfg(target_arch = "aarch64")]
    #[inline]
    #[target_feature(enable = "crc")]
    fn arm_step(sum: u32, word: u64) -> u32 {
        std::arch::aarch64::__crc32cd(sum, word)
    }

    /// Moves a sum past `STREAM` bytes, so that the sum of the next stream can be added to it.
    #[inline(always)]
    fn skip_stream(sum: u64) -> u64 {
        (0..4).fold(0, |moved, byte| moved ^ SKIP[byte][(sum >> (8 * byte)) as usize % 256]).into()
    }

    /// Adds a word to a sum, with one CRC instruction.
    ///
    /// # Safety
    /// The CPU has CRC instructions.
    #[inline(always)]
    unsafe fn step(sum: u64, word: u64) -> u64 {
        // SAFETY: guaranteed by the caller.
        unsafe {
            #[cfg(target_arch = "x86_64")]
            return std::arch::x86_64::_mm_crc32_u64(sum, word);
            #[cfg(target_arch = "aarch64")]
            return arm_step(sum as u32, word).into();
        }
    }

    /// Sums the bytes before a message's whole 16-byte blocks, and returns that sum and the blocks. There must be at
    /// least one block.
    ///
    /// # Safety
    /// The CPU has CRC instructions.
    #[inline(always)]
    unsafe fn start(bytes: &[u8]) -> (u64, &[[u8; 16]]) {
        let head = &bytes[..16];
        let odd = bytes.len() % 8;
        let first = word(head.as_chunks().0[0]);
        let second = word(head[odd..].as_chunks().0[0]);
        // SAFETY: guaranteed by the caller.
        unsafe {
            // First sum the odd bytes, zero-padded in front and with the start value added.
            let sum = step(0, first.wrapping_mul(PAD[odd][0]) ^ PAD[odd][1]);
            // If the number of whole words is odd, the word after the odd bytes is in no block, and is summed here too.
            let has_extra_word = bytes.len() & 8 != 0;
            (select_unpredictable(has_extra_word, step(sum, second), sum), bytes.as_rchunks().1)
        }
    }

    /// # Safety
    /// The CPU has CRC instructions.
    #[inline(always)]
    unsafe fn add_block(sum: u64, block: &[u8; 16]) -> u64 {
        // SAFETY: guaranteed by the caller.
        unsafe { step(step(sum, word(block.as_chunks().0[0])), word(block.as_chunks().0[1])) }
    }

    /// Returns `sum` unchanged. The compiler cannot reorder these calls, which stops it from finishing one message
    /// before it starts the next.
    #[inline(always)]
    fn in_order(sum: u64) -> u64 {
        #[cfg(not(miri))]
        let mut sum = sum;
        #[cfg(not(miri))]
        // SAFETY: it has no instruction.
        unsafe {
            std::arch::asm!("/* {0} */", inout(reg) sum, options(nomem, nostack, preserves_flags));
        }
        sum
    }

    /// The CRC of each message. It advances the messages in turn, so that their instructions overlap: within one
    /// message, each instruction waits three cycles for the previous one. This kernel has blocks of 32 bytes.
    ///
    /// # Safety
    /// The CPU has CRC instructions.
    #[inline(always)]
    pub(crate) unsafe fn padded_each<const N: usize>(
        messages: [Padded<'_>; N],
        len_in_32_bytes: usize,
    ) -> [u32; N] {
        /// The index of the start value's contribution in a row of `FIRST`.
        const START_AT: usize = 4;
        /// A row for each length of padding. Its first four entries are masks that clear the padding in the four words
        /// of the first block. The next entry is what the start value adds to the sum of that block. The rest is
        /// unused.
        static FIRST: [[u64; 8]; 32] = {
            let mut table = [[0; 8]; 32];
            let mut at = 0;
            while at < 32 * 32 {
                let padding = at / 32;
                let byte = at % 32;
                table[padding][byte / 8] |= if byte >= padding { 0xff << (byte % 8 * 8) } else { 0 };
                table[padding][START_AT] = START[32 - padding + 4] as u64;
                at += 1;
            }
            table
        };

        // Sum the first block, with its padding cleared.
        let mut sums = [0; N];
        let firsts = messages.map(|message| &FIRST[message.padding]);
        for at in 0..4 {
            for ((sum, message), masks) in sums.iter_mut().zip(&messages).zip(firsts) {
                // SAFETY: guaranteed by the caller.
                *sum = in_order(unsafe { step(*sum, word(message.bytes.as_chunks().0[at]) & masks[at]) });
            }
        }

        // Leading zeros do not change a sum that starts at 0, so the start value is added after the first block.
        for (sum, first) in sums.iter_mut().zip(firsts) {
            *sum ^= first[START_AT];
        }

        // Sum the other blocks, of four words each.
        for block in 1..len_in_32_bytes.min(16) {
            for at in 4 * block..4 * block + 4 {
                for (sum, message) in sums.iter_mut().zip(&messages) {
                    // SAFETY: guaranteed by the caller.
                    *sum = in_order(unsafe { step(*sum, word(message.bytes.as_chunks().0[at])) });
                }
            }
        }
        sums.map(|sum| !(sum as u32))
    }

    #[cfg_attr(target_arch = "x86_64", target_feature(enable = "sse4.2"))]
    #[cfg_attr(target_arch = "aarch64", target_feature(enable = "crc"))]
    pub(super) fn kernel(bytes: &[u8]) -> u32 {
        // SAFETY: this function enables the instructions.
        unsafe { inlined(bytes) }
    }

    /// # Safety
    /// The CPU has CRC instructions.
    #[inline(always)]
    pub(crate) unsafe fn inlined(bytes: &[u8]) -> u32 {
        if bytes.len() < 16 {
            return crc32c::crc32c(bytes);
        }
        // SAFETY: guaranteed by the caller.
        unsafe {
            let (mut sum, mut rest) = start(bytes);
            // Sum three consecutive streams at once, into `x`, `y` and `z`, and then join their sums.
            while let Some((blocks, after)) = rest.split_first_chunk::<{ 3 * STREAM / 16 }>() {
                let mut x = 0;
                let mut y = 0;
                let mut z = 0;
                for at in 0..STREAM / 16 {
                    x = add_block(x, &blocks[at]);
                    y = add_block(y, &blocks[at + STREAM / 16]);
                    z = add_block(z, &blocks[at + STREAM / 8]);
                }
                sum = skip_stream(skip_stream(skip_stream(sum) ^ x) ^ y) ^ z;
                rest = after;
            }
            for block in rest {
                sum = add_block(sum, block);
            }
            !(sum as u32)
        }
    }
}

/// Eight bytes as the CRC instructions take them: the first in the lowest bits.
#[inline]
#[expect(clippy::little_endian_bytes, reason = "the instructions' order, not a field of a log")]
fn word(bytes: [u8; 8]) -> u64 {
    u64::from_le_bytes(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Seeded random bytes.
    fn noise(length: usize) -> Vec<u8> {
        let mut state = 0x9E37_79B9_7F4A_7C15_u64;
        (0..length)
            .map(|_| {
                state ^= state << 13;
                state ^= state >> 7;
                state ^= state << 17;
                state.to_be_bytes()[0]
            })
            .collect()
    }

    /// Compares all kernels on `length` bytes that start `shift` bytes after a 64-byte boundary.
    fn compare(noise: &[u8], shift: usize, length: usize) {
        let start = noise.as_ptr().align_offset(64) + shift;
        let bytes = &noise[start..start + length];
        let expected = ::crc32c::crc32c(bytes);
        for kernel in Crc::all() {
            assert_eq!(kernel.of(bytes), expected, "{}: {length} bytes, shifted by {shift}", kernel.name());
        }
        assert_eq!(crc32c(bytes), expected);
    }

    #[test]
    fn a_known_input_has_its_published_crc() {
        // RFC 3720, B.4.
        for kernel in Crc::all() {
            assert_eq!(kernel.of(&[0; 32]), 0x8A91_36AA, "{}", kernel.name());
            assert_eq!(kernel.of(&[0xFF; 32]), 0x62A8_AB43, "{}", kernel.name());
            assert_eq!(kernel.of(b"123456789"), 0xE306_9283, "{}", kernel.name());
            assert_eq!(kernel.of(&[]), 0, "{}", kernel.name());
        }
    }

    #[test]
    fn every_length_equals_the_crate() {
        let length_max = if cfg!(miri) { 100 } else { 4096 };
        let noise = noise(length_max + 128);
        for length in 0..=length_max {
            for turn in 0..4 {
                compare(&noise, (length * 5 + turn * 17) % 64, length);
            }
        }
    }

    #[test]
    fn every_alignment_equals_the_crate() {
        let lengths: &[usize] =
            if cfg!(miri) { &[9, 70] } else { &[3, 15, 63, 64, 65, 127, 200, 511, 512, 999] };
        let noise = noise(1200);
        for shift in 0..64 {
            for length in lengths {
                compare(&noise, shift, *length);
            }
        }
    }

    #[test]
    #[cfg_attr(miri, ignore = "megabytes")]
    fn long_inputs_equal_the_crate() {
        let noise = noise((3 << 20) + 256);
        for length in [65_535, 65_536, 65_537, (1 << 20) - 1, 1 << 20, (1 << 20) + 63, 3 << 20] {
            compare(&noise, length % 64, length);
        }
    }

    /// A load past either end of the slice would hit a guard page.
    #[test]
    #[cfg_attr(miri, ignore = "no guard pages there")]
    fn nothing_is_read_outside_of_the_slice() {
        use nix::libc::{MAP_ANONYMOUS, MAP_FAILED, MAP_PRIVATE, PROT_NONE, PROT_READ, PROT_WRITE};
        // A multiple of every page size, so that the first and the last are whole pages.
        const PAGE: usize = 64 << 10;
        // SAFETY: a new mapping at an address of the kernel's choice, of which the middle is made accessible.
        // It stays for the life of the process, so the slice is valid.
        let middle = unsafe {
            let flags = MAP_PRIVATE | MAP_ANONYMOUS;
            let pages = nix::libc::mmap(std::ptr::null_mut(), 3 * PAGE, PROT_NONE, flags, -1, 0);
            assert_ne!(pages, MAP_FAILED);
            let middle = pages.cast::<u8>().add(PAGE);
            assert_eq!(nix::libc::mprotect(middle.cast(), PAGE, PROT_READ | PROT_WRITE), 0);
            std::slice::from_raw_parts_mut(middle, PAGE)
        };
        middle.copy_from_slice(&noise(PAGE));
        for length in 0..1500 {
            for bytes in [&middle[..length], &middle[PAGE - length..]] {
                let expected = ::crc32c::crc32c(bytes);
                for kernel in Crc::all() {
                    assert_eq!(kernel.of(bytes), expected, "{}: {length} bytes", kernel.name());
                }
            }
        }
    }
}
