//! Java-compatible UTF-8 decoding of ids and topic names.

use std::borrow::Cow;

use crate::sys::machine::text::ascii;

/// Decodes UTF-8 as the Java runtime does, each malformed part becoming U+FFFD. Valid text is borrowed.
///
/// Java and [`String::from_utf8_lossy`] agree except on encoded surrogates and their prefixes (`ed` followed by
/// `a0` … `bf`, and possibly one more continuation byte): Java replaces such a sequence by one U+FFFD, Rust
/// replaces each byte. The rule matters because Kafka hashes and compares the decoded text.
#[inline]
pub fn decode_utf8(bytes: &[u8]) -> Cow<'_, str> {
    if let Some(text) = ascii(bytes) {
        return Cow::Borrowed(text);
    }
    match str::from_utf8(bytes) {
        Ok(text) => Cow::Borrowed(text),
        Err(error) => Cow::Owned(replace_malformed(bytes, error)),
    }
}

/// Decodes text whose first malformed part is at `first_error`.
#[cold]
fn replace_malformed(bytes: &[u8], first_error: std::str::Utf8Error) -> String {
    let mut text = String::with_capacity(bytes.len());
    let mut rest = bytes;
    let mut error = first_error;
    loop {
        let (valid, malformed) = rest.split_at(error.valid_up_to());
        // This part is already validated, so the conversion is lossless.
        text.push_str(&String::from_utf8_lossy(valid));
        text.push(char::REPLACEMENT_CHARACTER);
        rest = &malformed[malformed_bytes(malformed, error.error_len())..];

        match str::from_utf8(rest) {
            Ok(valid_rest) => {
                text.push_str(valid_rest);
                return text;
            }
            Err(next_error) => error = next_error,
        }
    }
}

/// Length of the prefix of `malformed` that becomes one replacement character; at least 1.
fn malformed_bytes(malformed: &[u8], error_len: Option<usize>) -> usize {
    match malformed {
        [0xed, 0xa0..=0xbf, 0x80..=0xbf, ..] => 3,
        [0xed, 0xa0..=0xbf, ..] => 2,
        // Without a length, the text ends inside a character, and that incomplete character is one malformed part.
        _ => error_len.unwrap_or(malformed.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_text_is_borrowed() {
        for text in ["", "abc", "café", "日本語", "😀"] {
            assert!(matches!(decode_utf8(text.as_bytes()), Cow::Borrowed(same) if same == text));
        }
    }

    #[test]
    fn surrogates_are_one_replacement() {
        assert_eq!(decode_utf8(b"a\xed\xa0\x80b"), "a\u{fffd}b");
        assert_eq!(decode_utf8(b"\xed\xa0"), "\u{fffd}");
        assert_eq!(decode_utf8(b"\xed"), "\u{fffd}");
        assert_eq!(decode_utf8(b"\xed\xa0\xc2"), "\u{fffd}\u{fffd}");
        assert_eq!(decode_utf8(b"\xed\xa0\x80\xed\xb0\x80"), "\u{fffd}\u{fffd}");
        assert_eq!(decode_utf8(b"\xed\x9f\xbf"), "\u{d7ff}");
    }

    #[test]
    fn other_invalid_bytes_are_replaced_as_in_rust() {
        // All sequences of up to three bytes out of the values that matter, except those with an encoded surrogate.
        let values =
            [0x41, 0x7f, 0x80, 0x9f, 0xa0, 0xbf, 0xc0, 0xc3, 0xe0, 0xe2, 0xed, 0xf0, 0xf4, 0xf5, 0xff];
        // Use a sample under Miri, which is slow.
        let values = values.into_iter().step_by(if cfg!(miri) { 2 } else { 1 });
        for a in values.clone() {
            for b in values.clone() {
                for c in values.clone() {
                    let bytes = [a, b, c];
                    let surrogate =
                        bytes.windows(2).any(|pair| pair[0] == 0xed && (0xa0..=0xbf).contains(&pair[1]));
                    if !surrogate {
                        assert_eq!(decode_utf8(&bytes), String::from_utf8_lossy(&bytes), "{bytes:02x?}");
                    }
                }
            }
        }
    }

    #[test]
    fn long_garbage_takes_linear_time() {
        let times = if cfg!(miri) { 1 << 8 } else { 1 << 18 };
        let bytes = [0xed, 0xa0, 0x41].repeat(times);
        assert_eq!(decode_utf8(&bytes).chars().count(), 2 * times);
    }
}
