//! Writes LZ4 frames.

use twox_hash::XxHash32;

use super::choices::{Choices, MatchRules};

const STORED: u32 = 1 << 31;
const BLOCK_CHECKSUMS: u8 = 0x10;
const CONTENT_SIZE: u8 = 0x08;
const CONTENT_CHECKSUM: u8 = 0x04;

pub(super) fn write(choices: &mut Choices, plain: &[u8]) -> Vec<u8> {
    let flags = 0x60 | choices.below(256) as u8 & (BLOCK_CHECKSUMS | CONTENT_SIZE | CONTENT_CHECKSUM);
    let size_class = choices.pick(&[4, 4, 4, 4, 5, 7]);
    let mut descriptor = vec![flags, size_class << 4];
    if flags & CONTENT_SIZE != 0 {
        descriptor.extend((plain.len() as u64).to_le_bytes());
    }
    if choices.deviates("a changed descriptor", 20) {
        let at = choices.below(descriptor.len());
        descriptor[at] ^= 1 << choices.below(8);
    }
    let mut frame = b"\x04\x22\x4d\x18".to_vec();
    frame.extend(&descriptor);
    frame.push((XxHash32::oneshot(0, &descriptor) >> 8) as u8);

    let mut push_block = |kind: u32, block: &[u8]| {
        frame.extend((kind | block.len() as u32).to_le_bytes());
        frame.extend(block);
        if flags & BLOCK_CHECKSUMS != 0 {
            frame.extend(XxHash32::oneshot(0, block).to_le_bytes());
        }
    };
    let block_bytes_max = 1 << (8 + 2 * size_class);
    let excess = usize::from(choices.deviates("a block over the maximum", 20));
    for range in choices.split(plain.len(), block_bytes_max + excess) {
        let history = if choices.deviates("a linked block", 40) { 0 } else { range.start };
        let block = compress(choices, &plain[history..range.end], range.start - history);
        if block.len() > block_bytes_max || choices.once_in(5) {
            push_block(STORED, &plain[range]);
        } else {
            push_block(0, &block);
        }

        if choices.deviates("an empty stored block", 20) {
            push_block(STORED, &[]);
        }
        if choices.deviates("a block that decodes to nothing", 20) {
            push_block(0, &[choices.pick(&[0, 1])]);
        }
    }

    frame.extend([0; 4]);
    if flags & CONTENT_CHECKSUM != 0 {
        let kept = if choices.deviates("a truncated content checksum", 10) { choices.below(4) } else { 4 };
        frame.extend(&XxHash32::oneshot(0, plain).to_le_bytes()[..kept]);
    }
    frame
}

/// Returns the block for `data[start..]`.
fn compress(choices: &mut Choices, data: &[u8], start: usize) -> Vec<u8> {
    let mut rules = MatchRules { distance_max: 65_535, len_max: usize::MAX, start_margin: 12, end_margin: 5 };
    if choices.deviates("a late match", 3) {
        rules.start_margin = 0;
        rules.end_margin = choices.pick(&[0, 1, 2, 3, 4, 5, 5, 5, 6, 7]);
    }

    let mut block = Vec::new();
    for sequence in choices.sequences(data, start, &rules) {
        let match_code = sequence.len.saturating_sub(4);
        block.push((sequence.literals.len().min(15) << 4 | match_code.min(15)) as u8);
        push_long_length(&mut block, sequence.literals.len());
        block.extend(sequence.literals);
        if sequence.len > 0 {
            let distance = if choices.deviates("a distance of 0", 300) { 0 } else { sequence.distance };
            block.extend((distance as u16).to_le_bytes());
            push_long_length(&mut block, match_code);
        }
    }
    block
}

/// Appends the part of a length that does not fit in its token.
fn push_long_length(block: &mut Vec<u8>, length: usize) {
    if let Some(rest) = length.checked_sub(15) {
        block.resize(block.len() + rest / 255, 255);
        block.push((rest % 255) as u8);
    }
}
