//! gzip as `java.util.zip.GZIPInputStream` reads it: concatenated members, with trailing bytes ignored. A bad trailer
//! or truncated stream is an error.

use flate2::bufread::{DeflateDecoder, GzDecoder};
use flate2::write::GzEncoder;
use std::io::{Read, Write};

use super::{Compression, CompressionError, EMPTY_STREAMS_MAX, Limits, Strictness, read_bounded};

/// The farthest that a match can reach back.
const WINDOW_BYTES: usize = 32 << 10;
/// The header of a deflate block that is not the last, and has that many uncompressed bytes.
const STORED_WINDOW: [u8; 5] = [0, 0x00, 0x80, 0xff, 0x7f];

fn damaged(reason: impl ToString) -> CompressionError {
    CompressionError::Damaged { codec: Compression::Gzip, reason: reason.to_string() }
}

pub(super) fn decompress(
    stored: &[u8],
    out: &mut Vec<u8>,
    limits: &Limits,
    strictness: Strictness,
) -> Result<(), CompressionError> {
    let mut rest = stored;
    let mut empty_members = 0;
    loop {
        let start = out.len();
        let mut member = GzDecoder::new(rest);
        // So far, the decoder has read only the header.
        let body = member.header().is_some().then_some(*member.get_ref());
        rest = match (read_bounded(Compression::Gzip, &mut member, damaged, out, limits), body) {
            (Ok(()), _) => member.into_inner(),
            (Err(CompressionError::Damaged { .. }), Some(body)) if strictness == Strictness::Reader => {
                out.truncate(start);
                inflate_after_zeros(body, out, limits)?
            }
            (Err(error), _) => return Err(error),
        };

        empty_members += usize::from(out.len() == start);
        if strictness == Strictness::Leader && empty_members > EMPTY_STREAMS_MAX {
            return Err(damaged(format!("more than {EMPTY_STREAMS_MAX} members are empty")));
        }

        // Another member follows only if the rest starts with gzip's magic number.
        if !rest.starts_with(&[0x1f, 0x8b]) {
            return Ok(());
        }
    }
}

/// Appends the data of a member without its header to `out`, and returns the bytes after the member.
///
/// Like Java, `GzDecoder` refuses a match that reaches back before the member's start. Leaders up to version 0.10.0
/// accepted such a match, and read zeros for it.
fn inflate_after_zeros<'a>(
    body: &'a [u8],
    out: &mut Vec<u8>,
    limits: &Limits,
) -> Result<&'a [u8], CompressionError> {
    let mut zeros = vec![0; WINDOW_BYTES];
    let first_block = [&STORED_WINDOW[..], &zeros].concat();
    let mut decoder = DeflateDecoder::new(first_block.as_slice().chain(body));
    decoder.read_exact(&mut zeros).map_err(damaged)?;

    let start = out.len();
    read_bounded(Compression::Gzip, &mut decoder, damaged, out, limits)?;
    let (_, rest) = decoder.into_inner().into_inner();

    // The trailer has the CRC and the size modulo 2^32, each with its lowest byte first.
    let data = &out[start..];
    let mut trailer = [(data.len() as u32).to_be_bytes(), crc32fast::hash(data).to_be_bytes()];
    let trailer = trailer.as_flattened_mut();
    trailer.reverse();
    rest.strip_prefix(&*trailer).ok_or_else(|| damaged("the trailer is wrong or truncated"))
}

pub(super) fn compress(
    level: Option<i32>,
    records: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), CompressionError> {
    let level = level.map(|level| flate2::Compression::new(level.clamp(0, 9).unsigned_abs()));
    let mut encoder = GzEncoder::new(out, level.unwrap_or_default());
    encoder.write_all(records).and_then(|()| encoder.try_finish()).map_err(damaged)
}
