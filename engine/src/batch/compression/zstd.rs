//! Concatenated zstd frames. Trailing bytes or a truncated stream are errors.

use std::fmt;

use zstd::zstd_safe::DCtx;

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
/// The largest context that is kept for the next batch: one with the 2 MiB window of the default level.
const KEPT_BYTES_MAX: usize = 3 << 20;

/// The start of the library's message for `ZSTD_error_memory_allocation`.
const ALLOCATION_ERROR: &str = "Allocation error";

fn damaged(reason: impl ToString) -> CompressionError {
    CompressionError::Damaged { codec: Compression::Zstd, reason: reason.to_string() }
}

/// The decoder's state between batches. Setting it up costs as much as decoding a small batch.
#[derive(Default)]
pub(super) struct Context(Option<DCtx<'static>>);

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context").finish_non_exhaustive()
    }
}

impl Context {
    pub(super) fn decompress(
        &mut self,
        stored: &[u8],
        out: &mut Vec<u8>,
        limits: &Limits,
    ) -> Result<(), CompressionError> {
        let decoded = self.decode(stored, out, limits);
        // The library allocates its window with `malloc`. One that exceeds the memory bound is not corruption.
        if decoded.as_ref().is_err_and(|error| error.to_string().contains(ALLOCATION_ERROR)) {
            refuse_if_bounded();
        }
        decoded
    }

    fn decode(&mut self, stored: &[u8], out: &mut Vec<u8>, limits: &Limits) -> Result<(), CompressionError> {
        // After an error it may be in the middle of a frame, so it is put back only on success.
        let mut context = self.0.take().or_else(DCtx::try_create).ok_or_else(|| damaged(ALLOCATION_ERROR))?;
        let mut decoder = zstd::stream::read::Decoder::with_context(stored, &mut context);
        decoder.window_log_max(WINDOW_LOG_MAX).map_err(damaged)?;
        read_bounded(Compression::Zstd, &mut decoder, out, limits)?;
        drop(decoder);
        self.0 = Some(context).filter(|context| context.sizeof() <= KEPT_BYTES_MAX);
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
}
