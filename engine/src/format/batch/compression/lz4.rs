//! LZ4 frames as Kafka's Lz4BlockInputStream reads them: one frame of independent blocks.
//!
//! | bytes | field |
//! |---|---|
//! | 4 | magic number `04 22 4d 18` |
//! | 1 | FLG: version (2 bits), independent blocks, block checksums, content size, content checksum, 2 × reserved |
//! | 1 | BD: block size class in bits 4–6 (4 = 64 KiB … 7 = 4 MiB) |
//! | 0 or 8 | content size |
//! | 1 | header checksum: second byte of XXH32 over FLG … content size |
//! | 4 + n (+ 4) | blocks: length (top bit = stored plain), data, checksum if FLG says so |
//! | 4 | end mark 0 |
//! | 0 or 4 | content checksum, which Kafka requires but does not check |
//!
//! Bytes after the end mark are ignored. Like Kafka, this decoder refuses linked blocks. LZ4's integers are the only
//! little-endian values in a log. They are assembled with shifts, because a lint rejects little-endian conversions.

use super::lz4_block_end::has_late_match;
use super::{Compression, CompressionError, Limits, Strictness};

const MAGIC: [u8; 4] = [0x04, 0x22, 0x4d, 0x18];
/// The flags that Kafka writes: version 1 and independent blocks.
const FLG: u8 = 0x60;
/// Blocks of 64 KiB.
const BD: u8 = 0x40;
const BLOCK_BYTES: usize = 64 << 10;

const FLG_INDEPENDENT_BLOCKS: u8 = 0x20;
const FLG_BLOCK_CHECKSUMS: u8 = 0x10;
const FLG_CONTENT_SIZE: u8 = 0x08;
const FLG_CONTENT_CHECKSUM: u8 = 0x04;
const FLG_RESERVED: u8 = 0x03;
const BD_RESERVED: u8 = 0x8f;
/// Set in a block's length if the block is stored without compression.
const PLAIN_BLOCK: u32 = 1 << 31;
/// The block length that ends a frame.
const END_MARK: u32 = 0;

/// Whether a wrong checksum of the frame header is an error.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum HeaderChecksum {
    Verify,
    /// For message format 0, whose writers computed that checksum over the wrong bytes.
    Ignore,
}

fn damaged(reason: impl ToString) -> CompressionError {
    CompressionError::Damaged { codec: Compression::Lz4, reason: reason.to_string() }
}

fn take<'a>(rest: &mut &'a [u8], count: usize, what: &str) -> Result<&'a [u8], CompressionError> {
    let (taken, after) =
        rest.split_at_checked(count).ok_or_else(|| damaged(format!("{what} is truncated")))?;
    *rest = after;
    Ok(taken)
}

fn take_u32(rest: &mut &[u8], what: &str) -> Result<u32, CompressionError> {
    let bytes = take(rest, 4, what)?;
    Ok(bytes.iter().rev().fold(0, |value, &byte| value << 8 | u32::from(byte)))
}

fn put_u32(value: u32, out: &mut Vec<u8>) {
    out.extend((0..4).map(|i| (value >> (8 * i)) as u8));
}

fn header_checksum(descriptor: &[u8]) -> u8 {
    (twox_hash::XxHash32::oneshot(0, descriptor) >> 8) as u8
}

/// Decompresses a frame into the start of `out`, and returns the decompressed length. `out` never shrinks, so stale
/// bytes may follow the result.
pub(super) fn decompress(
    stored: &[u8],
    out: &mut Vec<u8>,
    limits: &Limits,
    strictness: Strictness,
    checksum_mode: HeaderChecksum,
) -> Result<usize, CompressionError> {
    let mut rest = stored;
    if take(&mut rest, 4, "the magic number")? != MAGIC {
        return Err(damaged("no frame magic number"));
    }

    let from_descriptor = rest;
    let &[flg, bd] = take(&mut rest, 2, "the frame descriptor")? else {
        return Err(damaged("the frame descriptor is truncated"));
    };
    let version = flg >> 6;
    let size_class = bd >> 4;
    if version != 1 || flg & FLG_RESERVED != 0 || bd & BD_RESERVED != 0 || size_class < 4 {
        return Err(damaged(format!("frame descriptor {flg:02x} {bd:02x}")));
    }
    if flg & FLG_INDEPENDENT_BLOCKS == 0 {
        return Err(damaged("linked blocks"));
    }
    let has_block_checksums = flg & FLG_BLOCK_CHECKSUMS != 0;
    let has_content_size = flg & FLG_CONTENT_SIZE != 0;
    let block_bytes_max = 1usize << (8 + 2 * size_class);
    if has_content_size {
        take(&mut rest, 8, "the content size")?;
    }

    let descriptor = &from_descriptor[..from_descriptor.len() - rest.len()];
    let stored_checksum = take(&mut rest, 1, "the header checksum")?[0];
    if checksum_mode == HeaderChecksum::Verify && stored_checksum != header_checksum(descriptor) {
        return Err(damaged("header checksum does not match"));
    }

    let is_leader = strictness == Strictness::Leader;
    let mut len = 0;
    let mut follows_empty_block = false;
    loop {
        let length_field = take_u32(&mut rest, "a block length")?;
        if length_field == END_MARK {
            if is_leader && flg & FLG_CONTENT_CHECKSUM != 0 {
                take(&mut rest, 4, "the content checksum")?;
            }
            return Ok(len);
        }

        let length = (length_field & !PLAIN_BLOCK) as usize;
        let is_plain = length_field & PLAIN_BLOCK != 0;
        if length > block_bytes_max {
            return Err(damaged(format!("block of {length} bytes in a frame of {block_bytes_max}")));
        }
        let block = take(&mut rest, length, "a block")?;
        if has_block_checksums {
            let block_checksum = take_u32(&mut rest, "a block checksum")?;
            if block_checksum != twox_hash::XxHash32::oneshot(0, block) {
                return Err(damaged("block checksum does not match"));
            }
        }

        // One input byte yields at most 255 bytes of output, so a small block does not need space for the frame's whole
        // block size.
        let output_max =
            if is_plain { block.len() } else { block_bytes_max.min(block.len().saturating_mul(255) + 64) };
        if out.len() < len + output_max {
            out.resize(len + output_max, 0);
        }
        let space = &mut out[len..len + output_max];
        let written = if is_plain {
            space.copy_from_slice(block);
            output_max
        } else {
            decompress_block(block, space)?
        };

        if is_leader {
            // Kafka takes an empty block for the end of the frame.
            if follows_empty_block && written > 0 {
                return Err(damaged("data follows an empty block"));
            }
            follows_empty_block = written == 0;
            if !is_plain && has_late_match(block, &space[..written], block_bytes_max - written) {
                return Err(damaged("a match is too close to the end of its block"));
            }
        }

        len += written;
        if len > limits.decompressed_bytes_max {
            return Err(CompressionError::TooLarge { limit: limits.decompressed_bytes_max });
        }
    }
}

// Inlined, the library's loop shares its registers with the frame's state, and takes a twentieth more instructions.
#[inline(never)]
fn decompress_block(block: &[u8], space: &mut [u8]) -> Result<usize, CompressionError> {
    lz4_flex::block::decompress_into(block, space).map_err(damaged)
}

pub(super) fn compress(records: &[u8], out: &mut Vec<u8>) -> Result<(), CompressionError> {
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&[FLG, BD, header_checksum(&[FLG, BD])]);
    for block in records.chunks(BLOCK_BYTES) {
        let compressed = lz4_flex::block::compress(block);
        if compressed.len() < block.len() {
            put_u32(compressed.len() as u32, out);
            out.extend_from_slice(&compressed);
        } else {
            put_u32(block.len() as u32 | PLAIN_BLOCK, out);
            out.extend_from_slice(block);
        }
    }
    put_u32(END_MARK, out);
    Ok(())
}
