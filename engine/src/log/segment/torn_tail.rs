//! Searches for a survivor after a corrupt range, to decide whether that range is a torn tail.
//!
//! Every byte position is a candidate, because a corrupt length hides the start of the next batch. Most candidates
//! fail on the magic byte. The CRCs of the rest are computed within a budget per segment, so that crafted input
//! cannot take quadratic time. When the budget runs out, the result is undecided and the tail must not be tolerated.

use std::io;

use crate::format::batch::{BatchFrame, CRC_START, HEADER_LEN, LOG_OVERHEAD, layout};
use crate::sys::io::StorageFile;
use crate::sys::io::storage::read_full_at;

/// The result of searching after a corrupt range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Survivor {
    /// No batch has a plausible header and a matching CRC.
    None,
    /// An intact batch begins at this byte position.
    At(u64),
    /// Too many bytes look like headers to try them all, or the search was stopped.
    Undecided,
}

/// The read size starts small, because an intact batch usually follows soon.
const WINDOW_BYTES_MIN: usize = 4 << 10;
const WINDOW_BYTES_MAX: usize = 1 << 20;
/// The magic byte of a format 2 batch.
const BATCH_MAGIC: u8 = 2;

/// The number of bytes that all searches in a segment of `len` bytes may checksum together.
pub(crate) fn search_budget(len: u64) -> u64 {
    len.saturating_mul(16).saturating_add(64 << 20)
}

/// Looks for a whole batch that begins at `from` or after, and ends by `len`.
///
/// Cost: one scan up to the first such batch, and the CRCs of the candidates, whose sizes are subtracted from `budget`.
///
/// # Errors
/// Any read error.
pub(crate) fn find_survivor(
    file: &dyn StorageFile,
    from: u64,
    len: u64,
    budget: &mut u64,
    is_stopped: &dyn Fn() -> bool,
) -> io::Result<Survivor> {
    let mut window = Vec::new();
    let mut start = from;
    // A sparse file may end in a hole. A hole has only zeros, so no batch starts there.
    let data_end = file.data_end().unwrap_or(len);
    while start + HEADER_LEN as u64 <= len && start < data_end {
        let want = (window.len() * 2).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
        window.resize(want.min((len - start) as usize), 0);
        let read = read_full_at(file, start, &mut window)?;
        let bytes = &window[..read];
        // The candidates are the positions at which the window has a whole header.
        let Some(candidates) = (read + 1).checked_sub(HEADER_LEN) else { break };

        for at in 0..candidates {
            // The magic byte first: it alone rules out nearly every position.
            if bytes[at + layout::MAGIC_AT] != BATCH_MAGIC {
                continue;
            }
            let position = start + at as u64;
            let Some(size) = plausible_size(&bytes[at..at + HEADER_LEN], len - position) else { continue };

            if size > *budget || is_stopped() {
                return Ok(Survivor::Undecided);
            }
            *budget -= size;
            let stored_crc =
                u32::from_be_bytes(std::array::from_fn(|byte| bytes[at + layout::CRC.start + byte]));
            if stored_crc == crc_of_range(file, position + CRC_START as u64, position + size)? {
                return Ok(Survivor::At(position));
            }
        }

        if is_stopped() {
            return Ok(Survivor::Undecided);
        }
        start += candidates as u64;
    }
    Ok(Survivor::None)
}

/// Whether the bytes from `from` to the end of the file have an intact batch, or may have. They are then no torn tail.
///
/// # Errors
/// Any read error.
pub fn has_intact_batch(file: &dyn StorageFile, from: u64) -> io::Result<bool> {
    let len = file.size()?;
    if find_survivor(file, from, len, &mut search_budget(len), &|| false)? != Survivor::None {
        return Ok(true);
    }

    // The CRC does not cover a batch's length and magic, so a last batch can be intact but for those.
    let mut header = [0; HEADER_LEN];
    if read_full_at(file, from, &mut header)? < HEADER_LEN || header == [0; HEADER_LEN] {
        return Ok(false);
    }
    let crc = crc_of_range(file, from + CRC_START as u64, len)?;
    Ok(header[layout::CRC] == crc.to_be_bytes())
}

/// The size of the batch, if `header` is a valid header and the batch fits in the `left` bytes that remain.
fn plausible_size(header: &[u8], left: u64) -> Option<u64> {
    let length = i32::from_be_bytes(*header[layout::LENGTH].first_chunk()?);
    let size = LOG_OVERHEAD as u64 + u64::try_from(length).ok()?;
    if size < HEADER_LEN as u64 || size > left {
        return None;
    }

    // Let `BatchFrame` check the fields, in a copy of the header whose length says that there are no records.
    let mut empty_batch = [0u8; HEADER_LEN];
    empty_batch.copy_from_slice(header);
    empty_batch[layout::LENGTH].copy_from_slice(&((HEADER_LEN - LOG_OVERHEAD) as i32).to_be_bytes());
    let frame = BatchFrame::new(&empty_batch).ok()?;
    let has_offset_for_each_record =
        i64::from(frame.records_count()) <= i64::from(frame.last_offset_delta()) + 1;
    (frame.compression().is_ok() && has_offset_for_each_record).then_some(size)
}

/// CRC-32C of the bytes from `from` to `to`, as far as the file has them.
pub(crate) fn crc_of_range(file: &dyn StorageFile, from: u64, to: u64) -> io::Result<u32> {
    let mut piece = [0; 16 << 10];
    let mut crc = 0;
    let mut position = from;
    while position < to {
        let want = (piece.len() as u64).min(to - position) as usize;
        let read = read_full_at(file, position, &mut piece[..want])?;
        if read == 0 {
            break;
        }
        crc = crc32c::crc32c_append(crc, &piece[..read]);
        position += read as u64;
    }
    Ok(crc)
}

/// The position after the last non-zero byte among the first `len`. A trailing hole is not read.
pub(crate) fn nonzero_end(file: &dyn StorageFile, len: u64) -> io::Result<u64> {
    let mut end = len;
    let mut window = Vec::new();
    while end > 0 {
        let want = (window.len() * 2).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
        window.resize(want.min(end as usize), 0);
        let start = end - window.len() as u64;
        let read = read_full_at(file, start, &mut window)?;
        // The fold is vectorized and `rposition` is not, so the fold skips windows of zeros.
        let has_nonzero_byte = window[..read].iter().fold(0, |any, byte| any | byte) != 0;
        if has_nonzero_byte && let Some(last) = window[..read].iter().rposition(|byte| *byte != 0) {
            return Ok(start + last as u64 + 1);
        }
        // After the first window, jump over the hole at the end of a sparse file.
        let is_first_window = end == len;
        end = if is_first_window { file.data_end().unwrap_or(start).min(start) } else { start };
    }
    Ok(0)
}
