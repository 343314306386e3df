//! An order-independent digest of records.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::Pace;
use super::key_map::KeyMap;
use super::records::{KeyAndValue, Reader, visit};
use crate::error::Error;
use crate::machine::crc::crc32c;
use crate::segment::Segment;
use crate::types::Offset;

/// Records, and the sum of their hashes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Sum {
    records: u64,
    hashes: u64,
}

impl Sum {
    /// Digests the data records of segments, read from their files.
    pub(super) fn of(
        segments: &[Arc<Segment>],
        map: &KeyMap,
        reader: &mut Reader,
        pace: &mut Pace<'_>,
    ) -> Result<Self, Error> {
        let mut sum = Self::default();
        for segment in segments {
            visit(segment, Offset(0), |at| {
                pace.spend(at.size)?;
                let batch = reader.check(segment, at)?;
                if !batch.is_control() {
                    reader.each(&batch, |record| sum.add(map, &record))?;
                }
                Ok(ControlFlow::Continue(()))
            })?;
        }
        Ok(sum)
    }

    /// Describes the mismatch, if any.
    pub(super) fn difference(&self, found: &Self) -> Option<String> {
        let [before, after] = [self, found].map(|sum| sum.records);
        (self != found).then(|| match before == after {
            true => format!("the {before} retained records differ from the originals"),
            false => format!("expected {before} retained records, found {after}"),
        })
    }

    pub(super) fn add(&mut self, map: &KeyMap, record: &KeyAndValue<'_>) {
        let KeyAndValue { offset, timestamp, key, value } = *record;
        let bytes =
            |bytes: Option<&[u8]>| bytes.map_or([0; 2], |b| [u64::from(crc32c(b)) + 1, b.len() as u64]);
        let facts = [bytes(key), bytes(value), [offset.0.cast_unsigned(), timestamp.cast_unsigned()]];
        let mut whole = [0; 48];
        for (to, fact) in whole.chunks_exact_mut(8).zip(facts.concat()) {
            to.copy_from_slice(&fact.to_be_bytes());
        }
        self.records += 1;
        self.hashes = self.hashes.wrapping_add(map.hash(&whole));
    }
}
