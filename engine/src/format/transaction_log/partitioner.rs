//! Maps a transactional id to its partition (Kafka's TransactionStateManager.partitionFor).

use super::text::decode_utf8;
use std::num::NonZero;

/// Java's `String.hashCode` of the decoded id. It hashes UTF-16 code units, so a character outside the Basic
/// Multilingual Plane counts as a surrogate pair.
#[inline(always)]
pub fn java_string_hash(id: &[u8]) -> i32 {
    let step = |hash: i32, unit: u16| hash.wrapping_mul(31).wrapping_add(i32::from(unit));
    if !id.is_ascii() {
        return decode_utf8(id).encode_utf16().fold(0, step);
    }
    let Some(first_16_bytes) = id.first_chunk() else {
        return id.iter().map(|&byte| byte.into()).fold(0, step);
    };

    // The hash is a polynomial in 31, so the hash of 16 bytes is one dot product, which the compiler vectorises. The id
    // is split into a `head` of under 16 bytes, followed by whole chunks. `dot` needs an array of 16 bytes, so the head
    // is hashed as a prefix of `first_16_bytes`.
    let (head, chunks) = id.as_rchunks::<16>();
    let mut hash = dot(first_16_bytes, head.len());
    for chunk in chunks {
        hash = hash.wrapping_mul(const { 31_i32.wrapping_pow(16) }).wrapping_add(dot(chunk, 16));
    }
    hash
}

/// The hash of the first `len` bytes, as a dot product with powers of 31.
#[inline(always)]
fn dot(bytes: &[u8; 16], len: usize) -> i32 {
    /// 31¹⁵ down to 31⁰, then zeros for the bytes after `len`.
    static POWERS: [i32; 32] = {
        let mut powers = [0; 32];
        let mut exponent = 0;
        while exponent < 16 {
            powers[15 - exponent as usize] = 31_i32.wrapping_pow(exponent);
            exponent += 1;
        }
        powers
    };
    // This window of the powers starts at 31 to the power of `len - 1`, and has zeros after its first `len` entries.
    let terms = bytes.iter().zip(&POWERS[16 - len..][..16]);
    terms.fold(0, |sum, (&byte, power)| sum.wrapping_add(power.wrapping_mul(byte.into())))
}

/// The partition, 0 … `partition_count` − 1, that holds the records of `id`. `partition_count` is the number of
/// partitions of the transaction log (`transaction.state.log.num.partitions`, 50 unless set), which never changes.
///
/// This is not the producer's partitioner, which uses another hash.
pub fn partition_for(id: &[u8], partition_count: NonZero<u32>) -> i32 {
    // Kafka's `Utils.abs` maps `i32::MIN` to 0.
    let hash = java_string_hash(id).checked_abs().unwrap_or(0).unsigned_abs();
    (hash % partition_count).cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_length_hashes_like_the_plain_loop() {
        let mut id = Vec::new();
        let mut expected = 0_i32;
        for byte in (0..128_u8).rev() {
            id.push(byte);
            expected = expected.wrapping_mul(31).wrapping_add(byte.into());
            assert_eq!(java_string_hash(&id), expected);
        }
    }

    #[test]
    fn known_ids_hash_as_in_java() {
        for (id, hash) in [
            ("", 0),
            ("a", 97),
            ("Aa", 2112),
            ("BB", 2112),
            ("order-service-7", -229_043_360),
            ("café", 3_045_921),
            ("tx-😀", 112_519_500),
            ("polygenelubricants", i32::MIN),
        ] {
            assert_eq!(java_string_hash(id.as_bytes()), hash, "{id}");
        }
    }

    #[test]
    fn partitions_stay_in_range() {
        for count in [1, 3, 50, u32::MAX] {
            let count = NonZero::new(count).unwrap();
            for id in ["", "a", "order-service-7", "polygenelubricants", "GydZG_"] {
                let partition = partition_for(id.as_bytes(), count);
                assert!(partition >= 0 && partition.unsigned_abs() < count.get());
            }
        }
        assert_eq!(partition_for(b"order-service-7", NonZero::new(50).unwrap()), 10);
        assert_eq!(partition_for(b"polygenelubricants", NonZero::new(50).unwrap()), 0);
    }
}
