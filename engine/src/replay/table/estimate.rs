//! Estimates the number of keys in a long range of a log from a sample, so that the table's index need not grow.
//!
//! Growing moves every entry. It also weakens the index: a slot stores only a few bits of its key's hash, and each
//! doubling uses up one of them to choose the slot. More keys then match the wrong slot, and each such match costs a
//! decompression if the slot's record is compressed.
//!
//! The estimate takes a few milliseconds. A wrong one affects only time and peak memory.

use std::ops::Range;

use super::batches::ReadBatch;
use super::segments::Segments;
use crate::format::batch::{Decompressor, all_spans};
use crate::sys::hash::{IdHasher, mix};

/// The most batches, keys per batch and decompressed bytes in a sample.
const BATCHES: u64 = 192;
const KEYS_PER_BATCH: usize = 128;
const BYTES_MAX: usize = 16 << 20;

/// The likely number of distinct keys in a range of byte addresses. It is too low if a few keys have most of the
/// records.
pub(super) fn estimate_keys(segments: &Segments, hasher: &IdHasher, addresses: Range<u64>) -> u64 {
    let stride = (addresses.end - addresses.start) / BATCHES;
    let mut decompressor = Decompressor::new();
    let mut hashes = Vec::new();
    let mut records_per_byte = Vec::new();
    let mut bytes = 0;
    let mut next_address = addresses.start;
    for number in 0..BATCHES {
        // Vary the distances between samples. If a log updates its keys in a cycle, evenly spaced samples could miss
        // every repeated key.
        let address = addresses.start + number * stride + mix(number) % stride.max(1);
        // Skip an address in the batch that was sampled last, and all addresses once the sample is large enough.
        if address < next_address || bytes > BYTES_MAX {
            continue;
        }
        // Give up on a batch that cannot be read. The scan will report it.
        let Ok(batch) = ReadBatch::at_address(segments, address, &mut decompressor) else { return 0 };
        let frame = batch.frame();
        // The keys of markers are not keys of the table.
        let hashes_max = if frame.is_control() { 0 } else { hashes.len() + KEYS_PER_BATCH };
        all_spans(&frame, &batch.records, |span| {
            if span.has_key && hashes.len() < hashes_max {
                hashes.push(hasher.dispatch_hash_prefix(&batch.records[span.key_at..], span.key_len));
            }
        });
        records_per_byte.push(f64::from(frame.records_count()) / frame.size() as f64);
        bytes += batch.records.len();
        next_address = batch.end_address();
    }

    // A batch is drawn with a probability in proportion to its size, so the mean of the samples is the density of the
    // whole range.
    let density = records_per_byte.iter().sum::<f64>() / records_per_byte.len().max(1) as f64;
    let records = density * (addresses.end - addresses.start) as f64;

    // Among n draws from k keys, about n² / 2k repeat an earlier one. So k is about n² / (2 × repeats). One more
    // repeat is assumed, which avoids a division by zero.
    let draws = hashes.len();
    hashes.sort_unstable();
    hashes.dedup();
    let repeats = draws - hashes.len();
    (records as u64).min((draws * draws / (2 * repeats + 2)) as u64)
}
