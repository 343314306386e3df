//! Concatenated zstd frames. Trailing bytes or a truncated stream are errors.

use super::{Compression, CompressionError, Limits, read_bounded};
use crate::machine::memory_bound::refuse_if_bounded;

/// The level that Kafka's `compression.zstd.level` has by default.
const LEVEL: i32 = 3;
/// The range of that setting.
const LEVEL_MIN: i32 = -131_072;
const LEVEL_MAX: i32 = 22;
/// Largest window that is accepted, as a power of two: 8 MiB suffices for every level below 20; a batch that
/// asks for more than 128 MiB is refused as the reference decoder does.
const WINDOW_LOG_MAX: u32 = 27;

/// The start of the library's message for `ZSTD_error_memory_allocation`.
const ALLOCATION_ERROR: &str = "Allocation error";

fn damaged(reason: impl ToString) -> CompressionError {
    CompressionError::Damaged { codec: Compression::Zstd, reason: reason.to_string() }
}

pub(super) fn decompress(stored: &[u8], out: &mut Vec<u8>, limits: &Limits) -> Result<(), CompressionError> {
    let mut decoder = zstd::stream::read::Decoder::with_buffer(stored).map_err(damaged)?;
    decoder.window_log_max(WINDOW_LOG_MAX).map_err(damaged)?;
    read_bounded(Compression::Zstd, &mut decoder, out, limits).inspect_err(|error| {
        // The library allocates its window with `malloc`. One that exceeds the memory bound is not corruption.
        if error.to_string().contains(ALLOCATION_ERROR) {
            refuse_if_bounded();
        }
    })
}

pub(super) fn compress(
    level: Option<i32>,
    records: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), CompressionError> {
    zstd::stream::copy_encode(records, out, level.map_or(LEVEL, |level| level.clamp(LEVEL_MIN, LEVEL_MAX)))
        .map_err(damaged)
}
