//! Writes zstd frames (RFC 8878). The library supplies the compressed blocks.

use std::io::Write;

use super::choices::Choices;

const MAGIC: &[u8] = b"\x28\xb5\x2f\xfd";
const BLOCK_BYTES_MAX: usize = 128 << 10;
/// Kafka passes the stream to the library in pieces of this size.
const PIECE_BYTES: usize = BLOCK_BYTES_MAX + 3;

const RAW: usize = 0;
const RUN: usize = 1;
const COMPRESSED: usize = 2;

pub(super) fn write(choices: &mut Choices, plain: &[u8]) -> Vec<u8> {
    let mut stream = Vec::new();
    for range in choices.split(plain.len(), usize::MAX) {
        if choices.once_in(8) {
            // A large skippable frame moves the next frame across the end of a piece.
            let to_boundary = PIECE_BYTES - (stream.len() + 8) % PIECE_BYTES;
            let skipped = choices.pick(&[0, 5, to_boundary]).saturating_sub(choices.size(300));
            if stream.len() < PIECE_BYTES {
                stream.extend(b"\x50\x2a\x4d\x18");
                stream.extend((skipped as u32).to_le_bytes());
                stream.resize(stream.len() + skipped, 0);
            }
        }
        let may_pad = stream.len() < PIECE_BYTES;
        stream.extend(frame(choices, &plain[range], may_pad));
    }
    stream
}

fn frame(choices: &mut Choices, data: &[u8], may_pad: bool) -> Vec<u8> {
    if choices.once_in(4) {
        let mut encoder = ::zstd::bulk::Compressor::new(choices.pick(&[-5, 1, 3, 7])).expect("an encoder");
        encoder.include_checksum(choices.once_in(2)).expect("a parameter");
        encoder.include_contentsize(choices.once_in(2)).expect("a parameter");
        return encoder.compress(data).expect("compressed");
    }

    let window_log = choices.pick(&[10, 11, 14, 17, 21]);
    let mut frame = header(choices, data.len(), window_log);
    if may_pad && choices.once_in(8) {
        let empty_blocks = choices.pick(&[1, 400, PIECE_BYTES / 3]);
        frame.extend(block_header(RAW, 0, false).repeat(empty_blocks));
    }
    if choices.deviates("an empty compressed block", 15) {
        frame.extend(block_header(COMPRESSED, 0, false));
    }

    let ends_with_empty_block = choices.once_in(2);
    if ends_with_empty_block {
        frame.extend(compressed_blocks(choices, data, window_log));
        frame.extend(block_header(RAW, 0, true));
        return frame;
    }
    let is_oversized = choices.deviates("a block over the maximum", 8);
    let block_bytes_max = if is_oversized { usize::MAX } else { BLOCK_BYTES_MAX.min(1 << window_log) };
    for range in choices.split(data.len(), block_bytes_max) {
        let is_last = range.end == data.len();
        let block = &data[range];
        let is_run = block[1..] == block[..block.len() - 1];
        frame.extend(block_header(if is_run { RUN } else { RAW }, block.len(), is_last));
        frame.extend(if is_run { &block[..1] } else { block });
    }
    frame
}

fn header(choices: &mut Choices, len: usize, window_log: u32) -> Vec<u8> {
    let stated_log = match () {
        () if choices.deviates("a smaller window", 5) => 10 + choices.below(window_log as usize - 9) as u8,
        () if choices.deviates("a huge window", 30) => choices.pick(&[27, 28, 31]),
        () => window_log as u8,
    };
    let window = (stated_log - 10) << 3 | choices.pick(&[0, 0, 0, 7]);
    let stated_len = if choices.deviates("a wrong size", 10) { len + choices.size(20_000) - 1 } else { len };
    let size = (stated_len as u32).to_le_bytes();

    match choices.below(3) {
        0 => [MAGIC, &[0, window]].concat(),
        // The window of a single segment is its size, and a compressed block must not be larger than that.
        1 if choices.deviates("a single segment", 2) => [MAGIC, &[0xa0], &size].concat(),
        _ => [MAGIC, &[0x80, window], &size].concat(),
    }
}

fn block_header(block_type: usize, size: usize, is_last: bool) -> Vec<u8> {
    (size << 3 | block_type << 1 | usize::from(is_last)).to_le_bytes()[..3].to_vec()
}

/// Returns the library's blocks for `data`. None is marked as the last.
fn compressed_blocks(choices: &mut Choices, data: &[u8], window_log: u32) -> Vec<u8> {
    // The magic number, the flags and the window.
    const HEADER_BYTES: usize = 6;

    let mut encoder = ::zstd::Encoder::new(Vec::new(), choices.pick(&[1, 3])).expect("an encoder");
    encoder.window_log(window_log).expect("a parameter");
    for range in choices.split(data.len(), usize::MAX) {
        encoder.write_all(&data[range]).and_then(|()| encoder.flush()).expect("compressed");
    }
    encoder.get_ref()[HEADER_BYTES..].to_vec()
}
