//! Compares the operations of every supported CPU path with byte-by-byte reference models.

use super::*;
use crate::sys::machine::crc::Padded;

/// The product of two polynomials over GF(2).
fn carry_less(a: u64, b: u64) -> u128 {
    (0..64).filter(|bit| b >> bit & 1 == 1).fold(0, |sum, bit| sum ^ u128::from(a) << bit)
}

fn nh(path: CpuPath, sum: u128, bytes: &[u8], keys: &[u64; 8]) -> u128 {
    let byte = |at: usize| u64::from(bytes.get(at).copied().unwrap_or(0));
    let word = |number: usize| (0..8).map(|at| byte(8 * number + at) << (8 * at)).sum::<u64>();
    let factor = |at: usize| u128::from(word(at).wrapping_add(keys[at]));
    (0..8).step_by(2).fold(sum, |sum, at| match path {
        CpuPath::Portable => sum.wrapping_add(factor(at) * factor(at + 1)),
        _ => sum ^ carry_less(word(at) ^ keys[at], word(at + 1) ^ keys[at + 1]),
    })
}

fn nh32(bytes: &[u8], keys: &[u64; 8]) -> u64 {
    let byte = |at: usize| u32::from(bytes.get(at).copied().unwrap_or(0));
    let half = |number: usize| (0..4).map(|at| byte(4 * number + at) << (8 * at)).sum::<u32>();
    let factor = |at: usize| u64::from(half(at).wrapping_add((keys[at / 2] >> (at % 2 * 32)) as u32));
    (0..8).map(|pair| factor(2 * pair) * factor(2 * pair + 1)).fold(0, u64::wrapping_add)
}

struct CheckBytes(CpuPath);

impl Work for CheckBytes {
    type Output = ();
    type Loop = loops::Test;

    fn run<C: Cpu>(self, cpu: C) {
        let keys = std::array::from_fn(|key| 0x9e37_79b9_7f4a_7c15_u64.wrapping_mul(key as u64 + 1));
        // ASCII, and long enough for a padded message of 512 bytes that starts at byte 18.
        let one: Vec<u8> = (0..530).map(|at| (at * 29 + 3) as u8 & 0x7f).collect();
        // The lengths end just past four blocks of 64 bytes.
        for len in (0..=260_usize).filter(|len| !cfg!(miri) || [0, 9, 40, 64, 65, 257].contains(len)) {
            assert_eq!(cpu.crc32c(&one[..len]), crc32c::crc32c(&one[..len]), "{len} bytes");

            // This covers 1 to 16 blocks of 32 bytes. The three messages differ in alignment and padding.
            let blocks = 1 + len / 17;
            let messages = [0, 5, 18]
                .map(|at| Padded { bytes: one[at..].first_chunk().unwrap(), padding: (len + at) % 32 });
            let sums = messages.map(|Padded { bytes, padding }| crc32c::crc32c(&bytes[padding..32 * blocks]));
            assert_eq!(cpu.crc32c_padded(messages, blocks), sums, "{blocks} blocks");

            #[expect(clippy::host_endian_bytes, reason = "bytes that are stored as words")]
            let shared =
                std::array::from_fn(|word| u64::from_ne_bytes(one[len..].as_chunks().0[word]).into());
            assert_eq!(cpu.load_shared(&shared), one[len..][..BLOCK]);

            // One byte becomes non-ASCII. An operation must notice that only within the bytes that it covers.
            for changed in [0, len / 2, len.saturating_sub(1), len, 63] {
                let what = format!("{}, {len} bytes, byte {changed} changed", self.0);
                let mut other = one.clone();
                other[changed] ^= 0x80;
                assert_eq!(cpu.is_same_start(&one, &other, len), changed >= len, "{what}");
                assert_eq!(cpu.is_same_start(&one[..len], &other[..len], len), changed >= len, "{what}");
                assert!(!cpu.is_same_start(&one, &one[..len], len + 1), "{what}");

                // The remaining operations cover at most one block. The mask hides the changed bit from `len` on.
                let block = other.first_chunk().unwrap();
                let bytes = &other[..len.min(BLOCK)];
                let mask = std::array::from_fn(|at| if at < len { 0x80 } else { 0x7f });
                let is_like = cpu.is_like(one.first_chunk().unwrap(), block, &mask);
                assert_eq!(is_like, changed >= bytes.len(), "{what}");
                assert_eq!(cpu.nh32(block, len, &keys), (nh32(bytes, &keys), bytes.is_ascii()), "{what}");
                let expected = (nh(self.0, 77, bytes, &keys), bytes.is_ascii());
                assert_eq!(cpu.nh(77, block, len, &keys), expected, "{what}");
            }
        }
    }
}

struct CheckProbe;

impl Work for CheckProbe {
    type Output = ();
    type Loop = loops::Test;

    fn run<C: Cpu>(self, cpu: C) {
        const MATCHING: u64 = 0x1_8000_0042;
        const ZERO_IN_LOWER_HALF: u64 = 0x42 << 32;
        const DIFFERENT: u64 = 0x42_0000_0100;

        // Try every combination of eight words that each match (0), are zero (1) or differ (2).
        for line in (0..3_usize.pow(8)).step_by(if cfg!(miri) { 401 } else { 1 }) {
            let kind = |at: usize| line / 3_usize.pow(at as u32) % 3;
            let words = std::array::from_fn(|at| [MATCHING, ZERO_IN_LOWER_HALF, DIFFERENT][kind(at)]);
            let set = |wanted| (0..8).map(|at| u32::from(kind(at) == wanted) << at).sum();
            assert_eq!(cpu.probe(&words, 0xff, 0x42), (set(0), set(1)), "{words:x?}");
        }
    }
}

#[test]
fn every_path_equals_the_reference_models() {
    for kind in CpuKind::all() {
        println!("checking {}", kind.path());
        kind.run(CheckBytes(kind.path()));
        kind.run(CheckProbe);
    }
}

#[test]
fn carry_less_products_equal_the_reference() {
    assert_eq!(carry_less(0b101, 0b11), 0b1111);
    assert_eq!(carry_less(u64::MAX, 1 << 63), u128::from(u64::MAX) << 63);
}

#[test]
fn a_path_of_another_architecture_is_refused() {
    let foreign = if cfg!(target_arch = "x86_64") { CpuPath::Neon } else { CpuPath::Avx2 };
    assert!(CpuKind::select(foreign).unwrap_err().ends_with("portable or auto"));
    assert_eq!("AVX2".parse(), Ok(CpuPath::Avx2));
    assert!("sse".parse::<CpuPath>().is_err());
}

#[test]
#[cfg(all(target_arch = "x86_64", debug_assertions, not(miri)))]
fn the_avx512_path_is_tested_on_any_cpu_with_avx512_but_selected_only_with_vpclmulqdq() {
    let has_avx512 = is_x86_feature_detected!("avx512bw") && is_x86_feature_detected!("avx512vl");
    assert_eq!(CpuPath::Avx512.is_supported(), has_avx512);

    let is_selected = CpuKind::detect().path() == CpuPath::Avx512;
    assert_eq!(is_selected, has_avx512 && is_x86_feature_detected!("vpclmulqdq"));
}
