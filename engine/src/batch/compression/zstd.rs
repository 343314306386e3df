//! Concatenated zstd frames. Trailing bytes or a truncated stream are errors.

use std::fmt;

use zstd::zstd_safe::DCtx;

use super::{Compression, CompressionError, Limits, read_bounded};
use crate::machine::memory_bound::refuse_if_bounded;

/// The default of Kafka's `compression.zstd.level`.
const LEVEL: i32 = 3;
/// The range of `compression.zstd.level`.
const LEVEL_MIN: i32 = -131_072;
const LEVEL_MAX: i32 = 22;
/// The base-2 logarithm of the largest accepted window: 128 MiB, as in the reference decoder. Every level below 20
/// needs at most 8 MiB.
const WINDOW_LOG_MAX: u32 = 27;
/// The largest context that is kept for the next batch. It has space for the 2 MiB window of the default level.
const KEPT_BYTES_MAX: usize = 3 << 20;

/// The start of the library's message for `ZSTD_error_memory_allocation`.
const ALLOCATION_ERROR: &str = "Allocation error";

fn damaged(reason: impl ToString) -> CompressionError {
    CompressionError::Damaged { codec: Compression::Zstd, reason: reason.to_string() }
}

/// The library allocates its window with `malloc`, and reports a failure like corrupt data. This tells the two apart.
fn detect_out_of_memory(error: CompressionError) -> CompressionError {
    if !error.to_string().contains(ALLOCATION_ERROR) {
        return error;
    }
    refuse_if_bounded();
    CompressionError::OutOfMemory(Compression::Zstd)
}

/// The decoder's state between batches. Setting it up costs as much as decoding a small batch.
#[derive(Default)]
pub(super) struct ZstdContext(Option<DCtx<'static>>);

impl fmt::Debug for ZstdContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ZstdContext").finish_non_exhaustive()
    }
}

impl ZstdContext {
    pub(super) fn decompress(
        &mut self,
        stored: &[u8],
        out: &mut Vec<u8>,
        limits: &Limits,
    ) -> Result<(), CompressionError> {
        self.decode(stored, out, limits).map_err(detect_out_of_memory)
    }

    fn decode(&mut self, stored: &[u8], out: &mut Vec<u8>, limits: &Limits) -> Result<(), CompressionError> {
        // After an error the context may be in the middle of a frame, so it is put back only on success.
        let mut context = self.0.take().or_else(DCtx::try_create).ok_or_else(|| damaged(ALLOCATION_ERROR))?;
        let mut decoder = zstd::stream::read::Decoder::with_context(stored, &mut context);
        decoder.window_log_max(WINDOW_LOG_MAX).map_err(damaged)?;
        read_bounded(Compression::Zstd, &mut decoder, out, limits)?;
        drop(decoder);
        // Keep the context for the next batch, unless a large window has made it grow.
        self.0 = (context.sizeof() <= KEPT_BYTES_MAX).then_some(context);
        Ok(())
    }
}

pub(super) fn compress(
    level: Option<i32>,
    records: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), CompressionError> {
    zstd::stream::copy_encode(records, out, level.map_or(LEVEL, |level| level.clamp(LEVEL_MIN, LEVEL_MAX)))
        .map_err(damaged)
        .map_err(detect_out_of_memory)
}
