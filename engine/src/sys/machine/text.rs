//! A fast conversion of short ASCII byte strings, such as ids, to `&str`.
#![expect(unsafe_code, reason = "the standard library has no stable conversion from ASCII")]

/// The bytes as text, if they are ASCII. Unlike `str::from_utf8`, it does not step through the unaligned ends byte by
/// byte.
#[inline]
pub(crate) fn ascii(bytes: &[u8]) -> Option<&str> {
    let is_ascii = match bytes.last_chunk() {
        Some(last) => {
            // Combine all whole words. The last eight bytes cover the remainder, and may overlap the last whole word.
            let words = bytes.as_chunks().0.iter();
            let bits = words.fold(u64::from_be_bytes(*last), |bits, word| bits | u64::from_be_bytes(*word));
            bits & 0x8080_8080_8080_8080 == 0
        }
        None => bytes.is_ascii(),
    };
    // SAFETY: the words and the last eight bytes cover all bytes, and ASCII is valid UTF-8.
    is_ascii.then(|| unsafe { str::from_utf8_unchecked(bytes) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_high_bit_at_any_position_is_not_ascii() {
        for len in 0..20 {
            assert_eq!(ascii(&vec![b'a'; len]), Some(&*"a".repeat(len)));
            for at in 0..len {
                let mut bytes = vec![b'a'; len];
                bytes[at] = 0x80;
                assert_eq!(ascii(&bytes), None);
            }
        }
    }
}
