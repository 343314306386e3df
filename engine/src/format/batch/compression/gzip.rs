//! gzip as `java.util.zip.GZIPInputStream` reads it: concatenated members, with trailing bytes ignored. A bad trailer
//! or truncated stream is an error.

use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use miniz_oxide::inflate::TINFLStatus;
use miniz_oxide::inflate::core::inflate_flags::TINFL_FLAG_USING_NON_WRAPPING_OUTPUT_BUF;
use miniz_oxide::inflate::core::{self as inflate, DecompressorOxide};
use std::io::Write;

use super::{Compression, CompressionError, EMPTY_STREAMS_MAX, Limits, READ_BYTES, Strictness, read_bounded};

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
        if strictness == Strictness::Leader && member.header().is_some() {
            // The decoder has read only the header.
            rest = inflate_strictly(member.into_inner(), out, limits)?;
            empty_members += usize::from(out.len() == start);
            if empty_members > EMPTY_STREAMS_MAX {
                return Err(damaged(format!("more than {EMPTY_STREAMS_MAX} members are empty")));
            }
        } else {
            // This also reports a bad header.
            read_bounded(Compression::Gzip, &mut member, damaged, out, limits)?;
            rest = member.into_inner();
        }

        // Another member follows only if the rest starts with gzip's magic number.
        if !rest.starts_with(&[0x1f, 0x8b]) {
            return Ok(());
        }
    }
}

/// Appends the data of a member without its header to `out`, and returns the bytes after the member.
///
/// Java's zlib refuses a match that reaches back before the member's start, whereas `GzDecoder` reads zeros from its
/// ring buffer. Its library notices such a match only if it decodes straight into the whole output.
fn inflate_strictly<'a>(
    body: &'a [u8],
    out: &mut Vec<u8>,
    limits: &Limits,
) -> Result<&'a [u8], CompressionError> {
    const FLAGS: u32 = TINFL_FLAG_USING_NON_WRAPPING_OUTPUT_BUF;
    let start = out.len();
    let mut rest = body;
    let mut decoder = DecompressorOxide::new();
    let mut status = TINFLStatus::HasMoreOutput;
    while status == TINFLStatus::HasMoreOutput {
        let end = out.len();
        // The decoder needs initialised space, of which a small batch gets little.
        let space = &[0; READ_BYTES][..(end - start).clamp(READ_BYTES / 4, READ_BYTES)];
        out.try_reserve(space.len()).map_err(|_| CompressionError::OutOfMemory(Compression::Gzip))?;
        out.extend_from_slice(space);
        let (next_status, read, written) =
            inflate::decompress(&mut decoder, rest, &mut out[start..], end - start, FLAGS);
        status = next_status;
        rest = &rest[read..];
        out.truncate(end + written);
        if out.len() > limits.decompressed_bytes_max {
            return Err(CompressionError::TooLarge { limit: limits.decompressed_bytes_max });
        }
    }
    if status != TINFLStatus::Done {
        return Err(damaged("the deflate stream is corrupt or truncated"));
    }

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
