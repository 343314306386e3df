//! An order-independent digest of records. Before new segments replace the old ones, the digest of the new segments
//! must equal the digest of the records that the pass should have retained.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::Pace;
use super::records::{AHEAD, RecordFields, RecordReader, read_single};
use crate::error::Error;
use crate::hash::mix;
use crate::machine::crc::crc32c;
use crate::machine::prefetch::prefetch_ahead;
use crate::segment::Consumed;
use crate::segment::segment::Segment;
use crate::types::Offset;

/// A number of records, and the sum of their hashes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Sum {
    records: u64,
    hashes: u64,
}

impl Sum {
    /// Digests the data records of segments, read from their files.
    pub(super) fn of(
        segments: &[Arc<Segment>],
        reader: &mut RecordReader,
        pace: &mut Pace<'_>,
    ) -> Result<Self, Error> {
        let mut sum = Self::default();
        for segment in segments {
            segment.visit_runs_from(Offset(0), |at, rest| {
                pace.spend(at.size)?;
                let batch = reader.check(segment, at)?;
                if !batch.is_control() {
                    reader.each(&batch, |record| sum.add(&record))?;
                }

                // Take the single-record batches that follow on the fast path.
                let mut consumed = 0;
                while let Some((size, record)) = read_single(&rest[consumed..]) {
                    prefetch_ahead(rest, consumed + AHEAD);
                    sum.add(&record);
                    pace.spend(size as u64)?;
                    consumed += size;
                }
                Ok(ControlFlow::Continue(Consumed::unchecked(consumed)))
            })?;
        }
        Ok(sum)
    }

    /// Describes how `found` differs from this expected digest, if it does.
    pub(super) fn difference(&self, found: &Self) -> Option<String> {
        if self == found {
            None
        } else if self.records == found.records {
            Some(format!("the {} retained records differ from the originals", self.records))
        } else {
            Some(format!("expected {} retained records, found {}", self.records, found.records))
        }
    }

    #[inline]
    pub(super) fn add(&mut self, record: &RecordFields<'_>) {
        let RecordFields { offset, timestamp, key, value } = *record;
        // A key or value is reduced to its CRC and length. A null one gets a digest of its own.
        let digest =
            |bytes: Option<&[u8]>| bytes.map_or(u64::MAX, |b| u64::from(crc32c(b)) << 32 | b.len() as u64);
        let fields = [offset.0.cast_unsigned(), timestamp.cast_unsigned(), digest(key), digest(value)];
        self.records += 1;
        self.hashes = self.hashes.wrapping_add(fields.into_iter().fold(1, |hash, field| mix(hash ^ field)));
    }
}
