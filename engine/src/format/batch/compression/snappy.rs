//! snappy in the xerial framing of snappy-java, which Kafka uses: a 16-byte header, then blocks of a 32-bit
//! length and a raw snappy block. A stream without that header is one raw block.
//!
//! | byte | size | field |
//! |---|---|---|
//! | 0 | 8 | `82 53 4e 41 50 50 59 00` |
//! | 8 | 4 | version |
//! | 12 | 4 | lowest compatible version |
//! | 16 | 4 + n | blocks: length i32, raw snappy block |
//!
//! A second header may appear where a block would begin; up to three bytes after the last block are ignored.

use super::{Compression, CompressionError, EMPTY_STREAMS_MAX, Limits, Strictness};

const MAGIC: [u8; 8] = [0x82, b'S', b'N', b'A', b'P', b'P', b'Y', 0];
const HEADER_LEN: usize = 16;
/// Input bytes per block that snappy-java writes.
const BLOCK_BYTES: usize = 32 << 10;
const VERSION: i32 = 1;

fn damaged(reason: impl ToString) -> CompressionError {
    CompressionError::Damaged { codec: Compression::Snappy, reason: reason.to_string() }
}

pub(super) fn decompress(
    stored: &[u8],
    out: &mut Vec<u8>,
    limits: &Limits,
    strictness: Strictness,
) -> Result<(), CompressionError> {
    if !stored.starts_with(&MAGIC) {
        return raw_block(stored, out, limits);
    }

    // snappy-java ignores the version in the first header.
    let mut rest = stored;
    take_header(&mut rest)?;
    let mut empty_streams = 0;
    while !rest.is_empty() {
        if rest.starts_with(&MAGIC) {
            let version = take_header(&mut rest)?;
            empty_streams += usize::from(rest.starts_with(&MAGIC));
            if strictness == Strictness::Leader && version < VERSION {
                return Err(damaged(format!("a later header has version {version}")));
            }
            if strictness == Strictness::Leader && empty_streams > EMPTY_STREAMS_MAX {
                return Err(damaged(format!("more than {EMPTY_STREAMS_MAX} headers have no block")));
            }
            continue;
        }
        // snappy-java in Kafka 4.4.0 treats fewer than four bytes as the end of the stream.
        let Some((length, body)) = rest.split_first_chunk() else { break };
        let length = i32::from_be_bytes(*length);
        let length = usize::try_from(length).map_err(|_| damaged(format!("block length {length}")))?;
        let (block, after) = body.split_at_checked(length).ok_or_else(|| damaged("a block is truncated"))?;
        raw_block(block, out, limits)?;
        rest = after;
    }
    Ok(())
}

/// Takes a header off the front of `rest`, and returns its version.
fn take_header(rest: &mut &[u8]) -> Result<i32, CompressionError> {
    let (header, after) =
        rest.split_first_chunk::<HEADER_LEN>().ok_or_else(|| damaged("the header is truncated"))?;
    *rest = after;
    Ok(i32::from_be_bytes([header[8], header[9], header[10], header[11]]))
}

fn raw_block(block: &[u8], out: &mut Vec<u8>, limits: &Limits) -> Result<(), CompressionError> {
    let promised = snap::raw::decompress_len(block).map_err(damaged)?;
    // No element of a snappy block expands by more than 64 times. A block that declares more is corrupt, and must not
    // be reported as merely over the limit.
    if promised / 64 > block.len() {
        return Err(damaged(format!("{} bytes cannot expand to {promised}", block.len())));
    }
    if promised > limits.decompressed_bytes_max.saturating_sub(out.len()) {
        return Err(CompressionError::TooLarge { limit: limits.decompressed_bytes_max });
    }
    let start = out.len();
    out.resize(start + promised, 0);
    let written = snap::raw::Decoder::new().decompress(block, &mut out[start..]).map_err(damaged)?;
    out.truncate(start + written);
    Ok(())
}

pub(super) fn compress(records: &[u8], out: &mut Vec<u8>) -> Result<(), CompressionError> {
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&VERSION.to_be_bytes()); // version
    out.extend_from_slice(&VERSION.to_be_bytes()); // lowest compatible version
    let mut encoder = snap::raw::Encoder::new();
    for block in records.chunks(BLOCK_BYTES) {
        let compressed = encoder.compress_vec(block).map_err(damaged)?;
        out.extend_from_slice(&(compressed.len() as i32).to_be_bytes());
        out.extend_from_slice(&compressed);
    }
    Ok(())
}
