//! Writes gzip members (RFC 1952) with all three kinds of deflate block (RFC 1951).

use super::choices::{Choices, MatchRules};

const END_OF_BLOCK: usize = 256;

pub(super) fn write(choices: &mut Choices, plain: &[u8]) -> Vec<u8> {
    let mut stream = Vec::new();
    for range in choices.split(plain.len(), usize::MAX) {
        let history = match () {
            () if choices.deviates("zeros before the start", 8) => &[0; 300],
            () if choices.deviates("a match in the previous member", 20) => &plain[..range.start],
            () => &[][..],
        };
        stream.extend(member(choices, history, &plain[range]));

        if choices.once_in(5) {
            let empty = member(choices, &[], &[]);
            let count =
                if choices.deviates("many empty members", 10) { choices.pick(&[1000, 900_000]) } else { 0 };
            stream.extend(empty.repeat(1 + count / empty.len()));
        }
        if choices.deviates("bytes after a member", 20) {
            stream.extend(&b"\x1f\x8b\x08\0\0"[choices.below(5)..]);
        }
    }
    stream
}

/// Returns a member whose matches may refer to `history`.
fn member(choices: &mut Choices, history: &[u8], data: &[u8]) -> Vec<u8> {
    let reserved = if choices.deviates("a reserved flag", 40) { 0x20 } else { 0 };
    let flags = reserved | if choices.once_in(2) { choices.below(32) as u8 } else { 0 };
    let mut member = vec![0x1f, 0x8b, 8, flags, 0, 0, 0, 0, 0, 255];
    if flags & 4 != 0 {
        // This extra field moves the rest across the end of Kafka's buffer of 8 KiB.
        let extra_bytes = choices.pick(&[0, 8100]) + choices.below(100);
        member.extend((extra_bytes as u16).to_le_bytes());
        member.extend(choices.noise(extra_bytes));
    }
    for name_or_comment in [8, 16] {
        if flags & name_or_comment != 0 {
            member.extend(b"text\0");
        }
    }
    if flags & 2 != 0 {
        member.extend((crc32fast::hash(&member) as u16).to_le_bytes());
    }

    let mut bits = BitWriter { bytes: member, free: 0 };
    let all = [history, data].concat();
    for range in choices.split(data.len(), 65_535) {
        bits.push(usize::from(range.end == data.len()), 1);
        block(choices, &mut bits, &all[..history.len() + range.end], history.len() + range.start);
    }
    bits.bytes.extend(crc32fast::hash(data).to_le_bytes());
    bits.bytes.extend((data.len() as u32).to_le_bytes());
    bits.bytes
}

/// Writes `data[start..]` as a stored block, or with the fixed codes or codes of its own.
fn block(choices: &mut Choices, bits: &mut BitWriter, data: &[u8], start: usize) {
    let block_type = choices.below(3);
    bits.push(block_type, 2);
    if block_type == 0 {
        let len = (data.len() - start) as u16;
        bits.bytes.extend([len.to_le_bytes(), (!len).to_le_bytes()].concat());
        bits.bytes.extend(&data[start..]);
        bits.free = 0;
        return;
    }

    let mut rules = MatchRules { distance_max: 32_768, len_max: 258, start_margin: 0, end_margin: 0 };
    let mut literal_widths = widths(&[(144, 8), (112, 9), (24, 7), (8, 8)]);
    let mut distance_widths = widths(&[(32, 5)]);
    if block_type == 2 {
        if !choices.deviates("too many literal codes", 30) {
            literal_widths = widths(&[(226, 8), (60, 9)]);
        }
        if choices.once_in(4) {
            // A single distance code has one bit, and a block without matches needs none.
            rules.distance_max = choices.below(2);
            distance_widths = vec![rules.distance_max];
        } else if !choices.deviates("too many distance codes", 30) {
            distance_widths = widths(&[(2, 4), (28, 5)]);
        }
        for widths in [&mut literal_widths, &mut distance_widths] {
            if choices.deviates("an incomplete code", 15) {
                *widths.last_mut().expect("a code") += 1;
            }
        }
        describe_codes(choices, bits, &literal_widths, &distance_widths);
    }

    let literal_codes = codes(&literal_widths);
    let distance_codes = codes(&distance_widths);
    for sequence in choices.sequences(data, start, &rules) {
        for &byte in sequence.literals {
            bits.push_code(literal_codes[usize::from(byte)]);
        }
        if sequence.len == 258 && !choices.deviates("the long form of length 258", 30) {
            bits.push_code(literal_codes[285]);
        } else if sequence.len > 0 {
            bits.push_number(&literal_codes[END_OF_BLOCK + 1..], sequence.len - 3, 2);
        }
        if sequence.len > 0 {
            bits.push_number(&distance_codes, sequence.distance - 1, 1);
        }
    }
    bits.push_code(literal_codes[END_OF_BLOCK]);
}

/// Writes the header of a block with codes of its own. Each width takes four bits, without the codes for repeats.
fn describe_codes(choices: &mut Choices, bits: &mut BitWriter, literals: &[usize], distances: &[usize]) {
    let mut width_widths = widths(&[(16, 4), (3, 0)]);
    if choices.deviates("an incomplete code for the widths", 30) {
        width_widths[15] = 0;
    }
    bits.push(literals.len() - 257, 5);
    bits.push(distances.len() - 1, 5);
    bits.push(width_widths.len() - 4, 4);
    for symbol in [16, 17, 18, 0, 8, 7, 9, 6, 10, 5, 11, 4, 12, 3, 13, 2, 14, 1, 15] {
        bits.push(width_widths[symbol], 3);
    }

    let width_codes = codes(&width_widths);
    for &width in literals.iter().chain(distances) {
        bits.push_code(width_codes[width]);
    }
}

/// Expands pairs of a number of symbols and their width in bits.
fn widths(runs: &[(usize, usize)]) -> Vec<usize> {
    runs.iter().flat_map(|&(symbols, width)| vec![width; symbols]).collect()
}

/// The bits of a Huffman code, in the order in which they are written, and their number.
type Code = (usize, usize);

/// Returns the canonical Huffman code of each symbol.
fn codes(widths: &[usize]) -> Vec<Code> {
    let mut codes = vec![(0, 0); widths.len()];
    let mut next = 0u16;
    for width in 1..=10 {
        for symbol in (0..widths.len()).filter(|&symbol| widths[symbol] == width) {
            codes[symbol] = (usize::from(next.reverse_bits() >> (16 - width)), width);
            next += 1;
        }
        next <<= 1;
    }
    codes
}

/// Packs bits, the lowest first.
struct BitWriter {
    bytes: Vec<u8>,
    /// The unused bits of the last byte.
    free: usize,
}

impl BitWriter {
    fn push(&mut self, mut value: usize, mut width: usize) {
        while width > 0 {
            if self.free == 0 {
                self.bytes.push(0);
                self.free = 8;
            }
            let taken = width.min(self.free);
            *self.bytes.last_mut().expect("a byte") |= ((value % (1 << taken)) << (8 - self.free)) as u8;
            self.free -= taken;
            value >>= taken;
            width -= taken;
        }
    }

    fn push_code(&mut self, (code, width): Code) {
        self.push(code, width);
    }

    /// Writes a length or a distance as a symbol and extra bits. Each doubling has 2^`precision` symbols.
    fn push_number(&mut self, codes: &[Code], number: usize, precision: usize) {
        let extra_bits = (number.max(1).ilog2() as usize).saturating_sub(precision);
        self.push_code(codes[(extra_bits << precision) + (number >> extra_bits)]);
        self.push(number, extra_bits);
    }
}
