//! The pattern of an id: its name without the parts that differ between the ids of one application.
//!
//! For example, `kafka-sink-12-90817` has the pattern `kafka-sink-*`. An id is split into words at each ASCII character
//! that is neither a letter nor a digit, and each word is classified by the kinds of its bytes.

use std::ops::Range;

/// The bytes of an id that determine its pattern.
pub(crate) const ID_BYTES_MAX: usize = 256;

const WORD: u8 = 1;
const DIGIT: u8 = 2;
const NOT_HEX: u8 = 4;
const VOWEL: u8 = 8;

/// The flags of each byte. A separator has none.
static CLASSES: [u8; 256] = {
    let mut classes = [0; 256];
    let mut byte = 0;
    while byte < 256 {
        classes[byte] = match (byte as u8).to_ascii_lowercase() {
            b'0'..=b'9' => WORD | DIGIT,
            b'a' | b'e' => WORD | VOWEL,
            b'b'..=b'd' | b'f' => WORD,
            b'i' | b'o' | b'u' | b'y' | 128.. => WORD | NOT_HEX | VOWEL,
            other if other.is_ascii_lowercase() => WORD | NOT_HEX,
            _ => 0,
        };
        byte += 1;
    }
    classes
};

/// A variable part of an id, which the pattern replaces with `*`. An id that has other digits in place of this part's
/// digits has the same pattern.
pub(crate) struct Variable {
    pub(crate) range: Range<usize>,
    /// Whether any hexadecimal digits in its place give the same pattern too.
    pub(crate) is_any_hex: bool,
}

/// Replaces each run of numbers, UUIDs and random suffixes with `*`, and visits the replaced parts.
pub(crate) fn write_pattern(id: &[u8], pattern: &mut Vec<u8>, mut visit: impl FnMut(Variable)) {
    pattern.clear();
    let used = &id[..id.len().min(ID_BYTES_MAX)];
    let mut rest = used;
    // Whether the previous word ended in a variable part.
    let mut follows_variable = false;
    while !rest.is_empty() {
        // Each round takes the separators up to `start`, and the word from there to `end`.
        let class = |byte: &u8| CLASSES[usize::from(*byte)];
        let start = rest.iter().take_while(|byte| class(byte) == 0).count();
        let classes = rest[start..].iter().map(class).take_while(|class| *class != 0);
        let (end, flags) = classes.fold((start, 0), |(end, flags), class| (end + 1, flags | class));
        // The first `kept` bytes of the word are fixed, and the others are variable.
        let kept = fixed_len(&rest[start..end], flags, follows_variable);

        // Adjacent variable words share one `*`, without the separators between them.
        let is_variable = start + kept < end;
        let shares_previous_star = follows_variable && is_variable && kept == 0;
        if !shares_previous_star {
            pattern.extend_from_slice(&rest[..start + kept]);
            if is_variable {
                pattern.push(b'*');
            }
        }

        if is_variable {
            let at = used.len() - rest.len();
            let is_any_hex = flags & NOT_HEX == 0 && is_long_for_hex(end - start, follows_variable);
            visit(Variable { range: at + start + kept..at + end, is_any_hex });
        }
        rest = &rest[end..];
        follows_variable = is_variable;
    }

    // The part of a long id that was not used counts as variable.
    if id.len() > ID_BYTES_MAX && !follows_variable {
        pattern.push(b'*');
    }
}

/// Whether a word of hexadecimal digits is too long to be a name, even if all of them are letters.
fn is_long_for_hex(len: usize, follows_variable: bool) -> bool {
    len >= 8 || (follows_variable && len >= 4)
}

/// Returns the length of the prefix of a word that is probably the same in all ids of an application.
fn fixed_len(word: &[u8], flags: u8, follows_variable: bool) -> usize {
    let has = |flag: u8| flags & flag != 0;
    let len = word.len();
    // A decimal or hexadecimal number, or a part of a UUID, is variable as a whole.
    if !has(NOT_HEX) && (has(DIGIT) || is_long_for_hex(len, follows_variable)) {
        return 0;
    }
    // The random suffix of a Kubernetes pod has no vowels.
    if follows_variable && len >= 5 && !has(VOWEL) {
        return 0;
    }
    // Short words such as "s3" and "v2" are names.
    if !has(DIGIT) || len <= 2 {
        return len;
    }
    // A name followed by a number, such as "producer42", keeps the name. Another mix of letters and digits is a name if
    // it is as short as "k8s", and random if it is longer.
    let letters = word.iter().take_while(|byte| !byte.is_ascii_digit()).count();
    let ends_in_number = word[letters..].iter().all(u8::is_ascii_digit);
    if ends_in_number {
        letters
    } else if len <= 4 {
        len
    } else {
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variable_parts_become_wildcards() {
        let mut pattern = Vec::new();
        for (id, expected) in [
            ("kafka-sink-12-90817", "kafka-sink-*"),
            ("scoring-abcdefab-1f2e-beef-9a0b-0123456789ab-3", "scoring-*"),
            ("us-east-1-orders-0_17", "us-east-*-orders-*"),
            ("billing-7d9f8b6c5-xkqpz", "billing-*"),
            ("k8s.s3.producer42", "k8s.s3.producer*"),
            ("feed:Zk3uQp9x:", "feed:*:"),
            ("注文-7", "注文-*"),
            ("", ""),
        ] {
            write_pattern(id.as_bytes(), &mut pattern, |_| {});
            assert_eq!(String::from_utf8_lossy(&pattern), expected);
        }
    }
}
