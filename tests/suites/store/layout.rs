//! File names and byte positions, for the tests that damage a store. See `docs/design/file-formats.md`.

use std::ops::Range;

use redrive::batch::BatchFrame;

/// The name of the *witness file*. A store creates it, and any other program deletes it when it opens the log. A test
/// removes the file to pretend that another program has opened the directory.
pub(super) const WITNESS_NAME: &str = "09223372036854775807.index.deleted";
/// The path of the witness file below the store's directory.
pub(super) const WITNESS: &str = "__transaction_state-0/09223372036854775807.index.deleted";

// Positions in a record batch. It starts with its base offset, and all fields are big-endian.
pub(super) const BASE_OFFSET_LOW_BYTE: usize = 7;
pub(super) const LENGTH_AT: usize = 8;
/// The batch's length counts the bytes from here on.
pub(super) const LEADER_EPOCH_AT: usize = 12;
pub(super) const CRC_AT: usize = 17;
pub(super) const LAST_OFFSET_DELTA_AT: usize = 23;
pub(super) const PRODUCER_ID_AT: usize = 43;
pub(super) const HEADER_BYTES: usize = 61;
/// A byte of the first record, so that a change there fails the CRC.
pub(super) const IN_FIRST_RECORD: usize = 70;

/// The size of the batch of a COMMIT or ABORT marker.
pub(super) const MARKER_BYTES: usize = 78;

/// The positions of a segment's batches.
pub(super) fn batch_positions(segment: &[u8]) -> Vec<Range<usize>> {
    let mut batches = Vec::new();
    let mut position = 0;
    while let Ok((batch, _)) = BatchFrame::parse(&segment[position..]) {
        batches.push(position..position + batch.size());
        position += batch.size();
    }
    batches
}
