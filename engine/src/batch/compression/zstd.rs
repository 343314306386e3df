//! Concatenated zstd frames. Trailing bytes or a truncated stream are errors.

use std::fmt;
use std::io::{self, ErrorKind, Read};

use zstd::zstd_safe::zstd_sys::ZSTD_ErrorCode::ZSTD_error_memory_allocation;
use zstd::zstd_safe::{CCtx, CParameter, DCtx, compress_bound, find_frame_compressed_size};

use super::{Compression, CompressionError, Limits, read_bounded};
use crate::machine::memory_bound::refuse_if_bounded;

/// The default of Kafka's `compression.zstd.level`.
const LEVEL: i32 = 3;
/// The shortest match of that level in a stream. The parameter's value 0 leaves the choice to the library.
const STREAM_MATCH_BYTES_MIN: u32 = 5;
/// The range of `compression.zstd.level`.
const LEVEL_MIN: i32 = -131_072;
const LEVEL_MAX: i32 = 22;
/// The base-2 logarithm of the largest accepted window: 128 MiB, as in the reference decoder. Every level below 20
/// needs at most 8 MiB.
const WINDOW_LOG_MAX: u32 = 27;
/// The largest context that is kept for the next batch. It has space for the 2 MiB window of the default level.
const KEPT_BYTES_MAX: usize = 3 << 20;
/// The space for the output that a frame gets at least, when it is decoded in one call.
const ONE_CALL_BYTES_MIN: usize = 64 << 10;

/// The library allocates its window with `malloc`, and reports a failure like corrupt data. This tells the two apart by
/// the error code, because any crate in a program can strip the library's messages with the feature `thin`.
fn is_out_of_memory(error: &io::Error) -> bool {
    let reported = error.get_ref().and_then(|inner| inner.downcast_ref::<zstd::Error>());
    reported.is_some_and(|reported| reported.is(ZSTD_error_memory_allocation))
}

fn out_of_memory() -> CompressionError {
    refuse_if_bounded();
    CompressionError::OutOfMemory(Compression::Zstd)
}

fn convert(error: io::Error) -> CompressionError {
    if is_out_of_memory(&error) {
        return out_of_memory();
    }
    CompressionError::Damaged { codec: Compression::Zstd, reason: error.to_string() }
}

/// A decoder whose failed allocations have the kind [`ErrorKind::OutOfMemory`], which [`read_bounded`] looks for.
struct CheckedDecoder<R>(R);

impl<R: Read> Read for CheckedDecoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.read(buffer) {
            Err(error) if is_out_of_memory(&error) => {
                refuse_if_bounded();
                Err(ErrorKind::OutOfMemory.into())
            }
            result => result,
        }
    }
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
        // After an error the context may be in the middle of a frame, so it is put back only on success.
        let mut context = self.0.take().or_else(DCtx::try_create).ok_or_else(out_of_memory)?;
        if !decode_in_one_call(&mut context, stored, out, limits) {
            out.clear();
            let mut decoder = zstd::stream::read::Decoder::with_context(stored, &mut context);
            decoder.window_log_max(WINDOW_LOG_MAX).map_err(convert)?;
            read_bounded(Compression::Zstd, &mut CheckedDecoder(decoder), out, limits)?;
        }
        // Keep the context for the next batch, unless a large window has made it grow.
        self.0 = (context.sizeof() <= KEPT_BYTES_MAX).then_some(context);
        Ok(())
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.0.as_ref().map_or(0, DCtx::sizeof)
    }
}

/// The fast path: decodes a single frame straight into the empty `out`, without the stream's window and its copy.
/// After false, the stream must decide, which also grows `out` for the next batch.
fn decode_in_one_call(context: &mut DCtx<'_>, stored: &[u8], out: &mut Vec<u8>, limits: &Limits) -> bool {
    // Only the stream holds a frame to its window, as a consumer does. A frame whose input and output both fit in its
    // window cannot break that rule.
    let Some(window_bytes) = window_bytes_min(stored) else { return false };
    if stored.len() > window_bytes || find_frame_compressed_size(stored) != Ok(stored.len()) {
        return false;
    }

    if out.try_reserve(ONE_CALL_BYTES_MIN.min(limits.decompressed_bytes_max)).is_err() {
        return false;
    }
    let decoded = context.decompress(out, stored);
    decoded.is_ok_and(|len| len <= window_bytes.min(limits.decompressed_bytes_max))
}

/// A lower bound for the window of the first frame (RFC 8878, section 3.1.1.1). `None` if the window may be too large
/// to accept, or if the frame has none because it states its size. The stream decodes the latter in one call itself.
fn window_bytes_min(stored: &[u8]) -> Option<usize> {
    const SINGLE_SEGMENT: u8 = 0x20;
    let &[0x28, 0xb5, 0x2f, 0xfd, flags, window, ..] = stored else { return None };
    let window_log = 10 + u32::from(window >> 3);
    (flags & SINGLE_SEGMENT == 0 && window_log < WINDOW_LOG_MAX).then(|| 1 << window_log)
}

pub(super) fn compress(
    level: Option<i32>,
    records: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), CompressionError> {
    zstd::stream::copy_encode(records, out, valid_level(level)).map_err(convert)
}

fn valid_level(level: Option<i32>) -> i32 {
    level.map_or(LEVEL, |level| level.clamp(LEVEL_MIN, LEVEL_MAX))
}

/// The encoder's state between batches.
#[derive(Default)]
pub(super) struct ZstdEncoder(Option<CCtx<'static>>);

impl fmt::Debug for ZstdEncoder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ZstdEncoder").finish_non_exhaustive()
    }
}

impl ZstdEncoder {
    /// Appends one frame that states its size. The encoder then fits its tables to the batch, whereas for a stream it
    /// clears tables for a window of 2 MiB.
    pub(super) fn compress(
        &mut self,
        level: Option<i32>,
        records: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), CompressionError> {
        let mut context = self.0.take().or_else(CCtx::try_create).ok_or_else(out_of_memory)?;
        let start = out.len();
        out.resize(start + compress_bound(records.len()), 0);
        // For a small input, the default level would look for shorter matches than in a stream, which is slower.
        let level = valid_level(level);
        let match_bytes_min = if level == LEVEL { STREAM_MATCH_BYTES_MIN } else { 0 };
        let compressed = context
            .set_parameter(CParameter::CompressionLevel(level))
            .and_then(|_| context.set_parameter(CParameter::MinMatch(match_bytes_min)))
            .and_then(|_| context.compress2(&mut out[start..], records));
        // The parameters are valid and the space is enough, so only an allocation can fail.
        let len = compressed.map_err(|_| out_of_memory())?;
        out.truncate(start + len);
        self.0 = (context.sizeof() <= KEPT_BYTES_MAX).then_some(context);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    /// A frame without a stated size, as Kafka's producer writes it, whose header claims a window of 2^`window_log`.
    fn frame(records: &[u8], window_log: u8) -> Vec<u8> {
        let mut encoder = zstd::stream::Encoder::new(Vec::new(), LEVEL).unwrap();
        encoder.write_all(records).unwrap();
        encoder.flush().unwrap();
        let mut frame = encoder.finish().unwrap();
        frame[5] = (window_log - 10) << 3;
        frame
    }

    #[test]
    #[cfg_attr(miri, ignore = "calls C code")]
    fn one_call_decodes_only_frames_that_fit_their_window_the_buffer_and_the_limit() {
        let records = |len: usize| Vec::from_iter((0..len).map(|at| (at % 251) as u8));
        let small = frame(&records(3000), 21);
        let cases = [
            ("a usual frame", small.clone(), 3000, true),
            ("output over the limit", small.clone(), 2999, false),
            ("output over the window", frame(&records(3000), 11), 3000, false),
            ("a window over the maximum", frame(&records(3000), 28), 3000, false),
            ("output over the buffer", frame(&records(100_000), 21), 100_000, false),
            ("two frames", small.repeat(2), 6000, false),
            ("a truncated frame", small[..small.len() - 1].to_vec(), 3000, false),
        ];
        for (what, stored, limit, is_decoded) in cases {
            let limits = Limits::default().with_decompressed_bytes_max(limit);
            let mut out = Vec::new();
            assert_eq!(
                decode_in_one_call(&mut DCtx::create(), &stored, &mut out, &limits),
                is_decoded,
                "{what}"
            );
            assert!(!is_decoded || out == records(3000), "{what}");
        }

        // The stream takes over with the same context.
        let mut out = Vec::new();
        ZstdContext::default()
            .decompress(&frame(&records(100_000), 21), &mut out, &Limits::default())
            .unwrap();
        assert_eq!(out, records(100_000));
    }
}
