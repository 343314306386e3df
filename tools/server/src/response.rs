//! An encoded response, whose large ranges of records stay in their segments until they are sent.

use bytes::Bytes;
use redrive::io::Region;
use tokio::task::block_in_place;

use crate::budget::Reservation;

const INLINE_BYTES_MAX: usize = 256 << 10;

/// Runs a step that copies or sends this many bytes. It may read them from disk, which must not delay other
/// connections. So a large step runs in `block_in_place`.
pub(crate) fn run_by_size<T>(bytes: usize, step: impl FnOnce() -> T) -> T {
    if bytes > INLINE_BYTES_MAX { block_in_place(step) } else { step() }
}

#[derive(Default)]
pub(crate) struct Response<'a> {
    /// The frame, without the bytes of `records`. Empty if the client expects no response.
    pub(crate) encoded: Bytes,
    /// The records that were left out of `encoded`, in order, each with the position at which it belongs there.
    pub(crate) records: Vec<(usize, Region)>,
    /// It also covers `records`. They take no heap, but they keep their segments from being freed.
    pub(crate) _reservation: Reservation<'a>,
}

impl Response<'_> {
    /// The whole frame, in order. No part is empty.
    pub(crate) fn parts(&self) -> Vec<Region> {
        let encoded = Region::from_owner(self.encoded.clone());
        let mut parts = Vec::with_capacity(2 * self.records.len() + 1);
        let mut start = 0;
        for (position, records) in &self.records {
            parts.push(encoded.slice(start..*position));
            parts.push(records.clone());
            start = *position;
        }
        parts.push(encoded.slice(start..));
        parts.retain(|part| !part.is_empty());
        parts
    }

    /// The whole frame in one buffer, for which the records are copied.
    pub(crate) fn into_frame(self) -> Bytes {
        if self.records.is_empty() {
            return self.encoded;
        }
        let parts = self.parts();
        Vec::from_iter(parts.iter().map(|part| &part[..])).concat().into()
    }
}
