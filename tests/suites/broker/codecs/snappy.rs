//! Writes snappy, as a raw block or in the framing of snappy-java.

use redrive_tests::logs::unsigned_varint;

use super::choices::{Choices, MatchRules};

pub(super) fn write(choices: &mut Choices, plain: &[u8]) -> Vec<u8> {
    if choices.once_in(4) {
        return compress(choices, plain);
    }

    let mut stream = header(choices);
    for range in choices.split(plain.len(), usize::MAX) {
        let empty_blocks = usize::from(choices.once_in(10));
        for data in std::iter::repeat_n(&[][..], empty_blocks).chain([&plain[range]]) {
            let block = compress(choices, data);
            stream.extend((block.len() as u32).to_be_bytes());
            stream.extend(block);
        }

        if choices.once_in(3) {
            let count =
                if choices.deviates("many headers", 10) { choices.pick(&[50, 500, 50_000]) } else { 1 };
            stream.extend(header(choices).repeat(count));
        }
        if choices.deviates("zeros after a block", 20) {
            stream.resize(stream.len() + choices.below(6), 0);
        }
    }
    stream
}

fn header(choices: &mut Choices) -> Vec<u8> {
    let mut header = b"\x82SNAPPY\0".to_vec();
    // The version, and the lowest compatible one.
    for _ in 0..2 {
        let version =
            if choices.deviates("another version", 10) { choices.pick(&[0, 2, -1, 1 << 24]) } else { 1 };
        header.extend(i32::to_be_bytes(version));
    }
    header
}

fn compress(choices: &mut Choices, data: &[u8]) -> Vec<u8> {
    let stated_len = data.len() + usize::from(choices.deviates("a wrong length", 40));
    let mut block = unsigned_varint(stated_len as u32);
    if choices.deviates("a padded length", 10) {
        for _ in 0..=choices.below(6) {
            *block.last_mut().expect("a length") |= 0x80;
            block.push(0);
        }
    }

    let rules = MatchRules { distance_max: usize::MAX, len_max: 64, start_margin: 0, end_margin: 0 };
    for sequence in choices.sequences(data, 0, &rules) {
        if let Some(length_code) = sequence.literals.len().checked_sub(1) {
            // A length may take more bytes than it needs.
            let width = [60, 1 << 8, 1 << 16].iter().filter(|&&bound| length_code >= bound).count();
            let width = width.max(choices.pick(&[0, 0, 0, 1, 2, 3, 4]));
            block.push((if width == 0 { length_code } else { 59 + width } as u8) << 2);
            block.extend(&length_code.to_le_bytes()[..width]);
            block.extend(sequence.literals);
        }

        let distance = if choices.deviates("a distance of 0", 1000) { 0 } else { sequence.distance };
        let (tag, width) = match sequence.len {
            0 => continue,
            len @ ..12 if distance < 1 << 11 && choices.once_in(2) => {
                (distance >> 8 << 5 | (len - 4) << 2 | 1, 1)
            }
            len if distance < 1 << 16 && !choices.once_in(4) => ((len - 1) << 2 | 2, 2),
            len => ((len - 1) << 2 | 3, 4),
        };
        block.push(tag as u8);
        block.extend(&distance.to_le_bytes()[..width]);
    }
    block
}
