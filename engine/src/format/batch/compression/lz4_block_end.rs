//! The rules for the end of an LZ4 block, which Kafka's lz4-java enforces and lz4_flex does not.
//!
//! A block is a list of *sequences*: a token with two lengths, literals, and the distance of a match. A length of 15 in the
//! token continues in further bytes. The last sequence has no match. Only a walk from the block's start finds that sequence
//! for certain, and it costs a large part of decoding. So the last bytes first decide whether a rule can be broken at all.

const MATCH_BYTES_MIN: usize = 4;
/// A block that has a match ends with at least this many literals.
const LAST_LITERALS_MIN: usize = 5;
/// A match starts at least this many bytes before the end of the decoder's buffer, which has the frame's block size.
const MATCH_MARGIN: usize = 12;
/// The length in a token that continues in further bytes.
const LONG: usize = 15;

/// Returns whether the last match of `block` is too close to the end. The block has decoded to `output`, which leaves
/// `spare` bytes of the frame's block size unused.
pub(super) fn has_late_match(block: &[u8], output: &[u8], spare: usize) -> bool {
    may_have_late_match(block, output, spare)
        && last_match(block).is_some_and(|(match_bytes, literals)| is_late(match_bytes, literals, spare))
}

fn is_late(match_bytes: usize, last_literals: usize, spare: usize) -> bool {
    last_literals < LAST_LITERALS_MIN || match_bytes + last_literals + spare < MATCH_MARGIN
}

/// Tries each number of last literals that can break a rule. It is true for every late match, and rarely otherwise.
fn may_have_late_match(block: &[u8], output: &[u8], spare: usize) -> bool {
    let enough_literals = LAST_LITERALS_MIN.max((MATCH_MARGIN - MATCH_BYTES_MIN).saturating_sub(spare));
    for (literals, &token) in block.iter().rev().take(enough_literals).enumerate() {
        if usize::from(token >> 4) != literals {
            continue;
        }

        // If this is the last token, these both end with the last match.
        let sequences = &block[..block.len() - literals - 1];
        let matched = &output[..output.len().saturating_sub(literals)];
        let is_possible = if literals < LAST_LITERALS_MIN {
            may_end_with_match(sequences, matched)
        } else {
            (MATCH_BYTES_MIN..)
                .take_while(|&match_bytes| is_late(match_bytes, literals, spare))
                .any(|match_bytes| may_end_with_short_match(sequences, matched, match_bytes))
        };
        if is_possible {
            return true;
        }
    }
    false
}

/// Returns whether `sequences` may end with a match of any length, going by the bytes that its distance refers to.
fn may_end_with_match(sequences: &[u8], output: &[u8]) -> bool {
    let (&[.., first, second, third], Some(end)) = (sequences, output.last_chunk::<MATCH_BYTES_MIN>()) else {
        return false;
    };
    let repeats = |low: u8, high: u8| {
        let distance = usize::from(high) << 8 | usize::from(low);
        distance > 0 && output[..output.len().saturating_sub(distance)].ends_with(end)
    };
    // After the distance, the match's length takes no byte, or one, or several of which all but the last are 255.
    repeats(second, third) || repeats(first, second) || second == u8::MAX
}

/// Returns whether `sequences` may end with a match of `match_bytes`, going by the literals and the token before it.
fn may_end_with_short_match(sequences: &[u8], output: &[u8], match_bytes: usize) -> bool {
    const DISTANCE_BYTES: usize = 2;
    let mut decoded = output.iter().rev().skip(match_bytes);
    for (literals, byte) in sequences.iter().rev().skip(DISTANCE_BYTES).enumerate() {
        let token = literals << 4 | (match_bytes - MATCH_BYTES_MIN);
        if literals == LONG || usize::from(*byte) == token {
            return true;
        }
        if decoded.next() != Some(byte) {
            break;
        }
    }
    false
}

/// Walks a block that decodes. Returns the length of its last match, if it has one, and the number of literals after it.
fn last_match(block: &[u8]) -> Option<(usize, usize)> {
    let mut rest = block;
    let mut match_bytes = None;
    loop {
        let token = *rest.split_off_first()?;
        let literals = take_length(&mut rest, token >> 4)?;
        // The last sequence has no distance after its literals.
        let Some([_, _, after_distance @ ..]) = rest.get(literals..) else {
            return Some((match_bytes?, literals));
        };
        rest = after_distance;
        match_bytes = Some(MATCH_BYTES_MIN + take_length(&mut rest, token & 0x0f)?);
    }
}

fn take_length(rest: &mut &[u8], in_token: u8) -> Option<usize> {
    let mut length = usize::from(in_token);
    let mut continues = length == LONG;
    while continues {
        let byte = *rest.split_off_first()?;
        length += usize::from(byte);
        continues = byte == u8::MAX;
    }
    Some(length)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push_length(block: &mut Vec<u8>, length: usize) {
        if let Some(rest) = length.checked_sub(LONG) {
            block.resize(block.len() + rest / 255, 255);
            block.push((rest % 255) as u8);
        }
    }

    /// Encodes sequences of a number of literals, a distance and a match length. Every literal is `byte`, or else differs
    /// from its neighbours.
    fn encode(sequences: &[(usize, u8, usize)], byte: Option<u8>) -> Vec<u8> {
        let mut block = Vec::new();
        for &(literals, distance, match_bytes) in sequences {
            let match_code = match_bytes.saturating_sub(MATCH_BYTES_MIN);
            block.push((literals.min(LONG) << 4 | match_code.min(LONG)) as u8);
            push_length(&mut block, literals);
            block.extend((block.len()..).take(literals).map(|at| byte.unwrap_or(at as u8)));
            if match_bytes > 0 {
                block.extend([distance, 0]);
                push_length(&mut block, match_code);
            }
        }
        block
    }

    #[test]
    #[cfg_attr(miri, ignore = "is slow")]
    fn a_match_is_late_exactly_if_it_breaks_a_rule() {
        let mut output = [0; 1000];
        // Some literals look like tokens or lengths.
        for byte in [None, Some(0), Some(0x10), Some(0x50), Some(0xff)] {
            for literals in [0, 1, 14, 15, 16, 270] {
                for match_bytes in [4, 5, 6, 7, 18, 19, 20, 274, 600] {
                    for last_literals in 0..10 {
                        let block =
                            encode(&[(20, 3, 4), (literals, 9, match_bytes), (last_literals, 0, 0)], byte);
                        let len = lz4_flex::block::decompress_into(&block, &mut output).unwrap();
                        for spare in 0..5 {
                            let breaks_a_rule = last_literals < 5 || match_bytes + last_literals + spare < 12;
                            let found = has_late_match(&block, &output[..len], spare);
                            assert_eq!(found, breaks_a_rule, "{block:x?} with {spare} spare bytes");
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn a_block_without_a_match_may_have_few_literals() {
        assert_eq!(last_match(&[0x40, 0, 1, 0, 0]), None);
    }
}
