//! gzip as `java.util.zip.GZIPInputStream` reads it: concatenated members, with trailing bytes ignored. A bad trailer
//! or truncated stream is an error.

use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use std::io::Write;

use super::{Compression, CompressionError, Limits, read_bounded};

fn damaged(error: std::io::Error) -> CompressionError {
    CompressionError::Damaged { codec: Compression::Gzip, reason: error.to_string() }
}

pub(super) fn decompress(stored: &[u8], out: &mut Vec<u8>, limits: &Limits) -> Result<(), CompressionError> {
    let mut rest = stored;
    loop {
        let mut member = GzDecoder::new(rest);
        read_bounded(Compression::Gzip, &mut member, damaged, out, limits)?;
        rest = member.into_inner();
        // Another member follows only if the rest starts with gzip's magic number.
        if !rest.starts_with(&[0x1f, 0x8b]) {
            return Ok(());
        }
    }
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
