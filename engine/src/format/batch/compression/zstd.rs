//! Concatenated zstd frames. Trailing bytes or a truncated stream are errors.
//!
//! The library has two decoders, and each refuses some malformed frames that the other reads. A stream switches to the
//! *one-call* decoder for a frame whose stated size fits in the read, if the input that it has been given holds the whole
//! frame. So the verdict equals Kafka's only if the input and the reads have the same sizes as there.

use std::fmt;
use std::io::{self, BufRead, Read};

use zstd::zstd_safe::{
    CCtx, CParameter, DCtx, compress_bound, find_frame_compressed_size, get_frame_content_size,
};
use zstd_sys::ZSTD_ErrorCode::ZSTD_error_memory_allocation;

use super::{Compression, CompressionError, Limits, READ_BYTES, Strictness, read_bounded};
use crate::sys::machine::memory_bound::refuse_if_bounded;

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
/// The largest context that the encoder keeps for the next batch. It has space for the default level's 2 MiB window.
const KEPT_BYTES_MAX: usize = 3 << 20;
/// The space for the output that a frame gets at least, when it is decoded in one call.
const ONE_CALL_BYTES_MIN: usize = 64 << 10;
/// The most bytes that a block may decode to (RFC 8878).
const BLOCK_BYTES_MAX: usize = 128 << 10;
/// The size of the pieces in which Kafka's zstd-jni passes its input: a block with its header.
const PIECE_BYTES: usize = BLOCK_BYTES_MAX + 3;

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

fn damaged(reason: impl ToString) -> CompressionError {
    CompressionError::Damaged { codec: Compression::Zstd, reason: reason.to_string() }
}

fn convert(error: io::Error) -> CompressionError {
    if is_out_of_memory(&error) {
        return out_of_memory();
    }
    damaged(error)
}

/// The state of the [fast path](decode_in_one_call) between batches. Setting it up costs as much as decoding a small batch.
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
        strictness: Strictness,
    ) -> Result<(), CompressionError> {
        self.0 = self.0.take().or_else(DCtx::try_create);
        let context = self.0.as_mut().ok_or_else(out_of_memory)?;
        if decode_in_one_call(context, stored, out, limits) {
            return Ok(());
        }

        match (strictness, decode_stream(stored, PIECE_BYTES, out, limits)) {
            (Strictness::Leader, Ok(())) if has_large_later_frame(stored) => {
                check_in_one_call(context, stored, out)
            }
            // Leaders up to version 0.10.0 passed all input at once.
            (Strictness::Reader, Err(CompressionError::Damaged { .. })) if stored.len() > PIECE_BYTES => {
                decode_stream(stored, stored.len(), out, limits)
            }
            (_, result) => result,
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.0.as_ref().map_or(0, DCtx::sizeof)
    }
}

/// A stream's input, which a decoder gets in pieces of a fixed size.
struct Pieces<'a> {
    current: &'a [u8],
    later: std::slice::Chunks<'a, u8>,
}

impl Read for Pieces<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?;
        self.current.read(buffer)
    }
}

impl BufRead for Pieces<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.current.is_empty() {
            self.current = self.later.next().unwrap_or_default();
        }
        Ok(self.current)
    }

    fn consume(&mut self, amount: usize) {
        self.current.consume(amount);
    }
}

/// Replaces `out` with the output of all frames.
fn decode_stream(
    stored: &[u8],
    piece_bytes: usize,
    out: &mut Vec<u8>,
    limits: &Limits,
) -> Result<(), CompressionError> {
    // The stream gets a new context. A used one keeps the largest window that it has seen, and would then accept a
    // match that reaches beyond this frame's window.
    let mut context = DCtx::try_create().ok_or_else(out_of_memory)?;
    let pieces = Pieces { current: &[], later: stored.chunks(piece_bytes) };
    let mut decoder = zstd::stream::read::Decoder::with_context(pieces, &mut context);
    decoder.window_log_max(WINDOW_LOG_MAX).map_err(convert)?;
    out.clear();
    read_bounded(Compression::Zstd, &mut decoder, convert, out, limits)
}

/// Returns whether a frame after the first states a size above the usual read. Kafka reads the rest of a large record at
/// once, so either decoder may get such a frame.
fn has_large_later_frame(stored: &[u8]) -> bool {
    let mut rest = stored;
    while let Some(later @ [_, ..]) = find_frame_compressed_size(rest).ok().and_then(|len| rest.get(len..)) {
        if get_frame_content_size(later).is_ok_and(|size| size > Some(READ_BYTES as u64)) {
            return true;
        }
        rest = later;
    }
    false
}

/// Checks that the one-call decoder gives the same output as the stream has.
fn check_in_one_call(context: &mut DCtx<'_>, stored: &[u8], output: &[u8]) -> Result<(), CompressionError> {
    let mut again = Vec::new();
    again.try_reserve_exact(output.len()).map_err(|_| out_of_memory())?;
    let is_same = context.decompress(&mut again, stored).is_ok() && again == output;
    if is_same { Ok(()) } else { Err(damaged("a frame's blocks do not match its header")) }
}

/// The fast path: decodes a single frame straight into the empty `out`, without the stream's window and its copy.
/// After false, the stream must decide, which also grows `out` for the next batch.
fn decode_in_one_call(context: &mut DCtx<'_>, stored: &[u8], out: &mut Vec<u8>, limits: &Limits) -> bool {
    // Only the stream holds a frame to its window and its blocks to their maximum size, as a consumer does. A frame whose
    // whole output is within both limits cannot break those rules.
    let Some(bytes_max) = block_bytes_max(stored) else { return false };
    if !may_fit_one_block(stored) || find_frame_compressed_size(stored) != Ok(stored.len()) {
        return false;
    }

    if out.try_reserve(ONE_CALL_BYTES_MIN.min(limits.decompressed_bytes_max)).is_err() {
        return false;
    }
    let decoded = context.decompress(out, stored);
    decoded.is_ok_and(|len| len <= bytes_max.min(limits.decompressed_bytes_max))
}

/// A size that exceeds neither a block nor the window of the first frame (RFC 8878, section 3.1.1.1). `None` if the
/// window may be too large to accept, or is smaller than the frame.
fn block_bytes_max(stored: &[u8]) -> Option<usize> {
    const SINGLE_SEGMENT: u8 = 0x20;
    let &[0x28, 0xb5, 0x2f, 0xfd, flags, window, ..] = stored else { return None };
    if flags & SINGLE_SEGMENT != 0 {
        // The window of such a frame is its whole output.
        return Some(BLOCK_BYTES_MAX);
    }

    let window_log = 10 + u32::from(window >> 3);
    let is_usual = window_log < WINDOW_LOG_MAX && stored.len() <= 1 << window_log;
    is_usual.then(|| BLOCK_BYTES_MAX.min(1 << window_log))
}

/// Guesses whether a frame's output fits in a block, so that the fast path does not decode a large frame in vain.
fn may_fit_one_block(stored: &[u8]) -> bool {
    // The header of a frame that states no size.
    const HEADER_BYTES: usize = 6;
    // An empty last block, and a checksum.
    const TRAILER_BYTES_MAX: usize = 3 + 4;

    if let Ok(Some(size)) = get_frame_content_size(stored) {
        return size <= BLOCK_BYTES_MAX as u64;
    }

    // An encoder usually begins a second block only when the first is full.
    let Some([low, middle, high, rest @ ..]) = stored.get(HEADER_BYTES..) else { return false };
    let first_block_bytes = u32::from_be_bytes([0, *high, *middle, *low]) >> 3;
    rest.len() <= first_block_bytes as usize + TRAILER_BYTES_MAX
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
            ("a stated size", zstd::bulk::compress(&records(3000), LEVEL).unwrap(), 3000, true),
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
    }
}
