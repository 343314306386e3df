//! The rules that decide whether compaction keeps, drops, empties or rewrites a batch (Kafka's Cleaner.cleanInto and
//! MemoryRecords.filterTo; KIP-534).
//!
//! A tombstone, or a marker whose transaction has no data left, is removed in two passes. The first pass gives its
//! batch a *delete horizon*, and a pass after that time removes it.

use std::ops::Range;

use super::record_flags::RecordFlags;
use super::transactions::BatchRole;
use crate::format::batch::legacy::LegacyRecord;
use crate::format::batch::{BatchBuilder, BatchFrame, BuildError, Compression, NewRecord, Record};
use crate::format::types::Offset;
use crate::log::{KeptTombstones, LastRecords, LogConfig};

/// The `mapped_end` of records whose flags are all final.
pub(super) const ALL_FINAL: usize = usize::MAX;

/// The inputs, other than keys, that apply to a whole group of segments.
#[derive(Debug)]
pub(super) struct Rules<'a> {
    pub(super) now_ms: i64,
    /// The tombstones that must outlive their delete horizon, because they may hide a value in another partition.
    pub(super) kept_tombstones: KeptTombstones,
    pub(super) config: &'a LogConfig,
    pub(super) high_watermark: Offset,
    /// Each producer's last record.
    pub(super) last_records: LastRecords,
    /// Whether a marker is removed in the same pass as the last batch of its transaction, without a delete horizon.
    /// This applies only to a marker whose producer has written since.
    pub(super) drops_markers: bool,
}

/// The action for a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BatchVerdict {
    /// Copy it unchanged.
    Keep,
    /// Delete it.
    Drop,
    /// Keep only its header.
    Empty,
    /// Remove some records, or set a delete horizon.
    Rewrite {
        /// The time after which its tombstones or marker may be deleted.
        delete_horizon_ms: Option<i64>,
    },
}

/// The flags of one batch's records, which say whether each is superseded or a tombstone.
#[derive(Clone, Debug)]
pub(super) struct BatchFlags<'a> {
    pub(super) flags: &'a RecordFlags,
    /// The records' indexes in `flags`.
    pub(super) numbers: Range<usize>,
    /// The index in `flags` at which the key map became full. The flags from there on are not final, so those records
    /// are all retained.
    pub(super) mapped_end: usize,
}

impl BatchFlags<'_> {
    /// Whether the batch's record at `index` is retained.
    pub(super) fn survives(&self, index: usize, is_past_horizon: bool) -> bool {
        let number = self.numbers.start + index;
        let is_deleted = self.flags.is_dead(number) || (is_past_horizon && self.flags.is_tombstone(number));
        number >= self.mapped_end || !is_deleted
    }

    fn is_tombstone(&self, index: usize) -> bool {
        self.flags.is_tombstone(self.numbers.start + index)
    }
}

impl Rules<'_> {
    /// Whether a batch's tombstones or marker may be removed now, because its delete horizon has passed. A batch in
    /// `kept_tombstones` never counts as past its horizon.
    pub(super) fn is_past_horizon(&self, frame: &BatchFrame<'_>) -> bool {
        frame.delete_horizon_ms().is_some_and(|horizon_ms| horizon_ms <= self.now_ms)
            && !self.kept_tombstones.has(frame)
    }

    /// Returns the action for a batch.
    pub(super) fn decide(
        &self,
        frame: &BatchFrame<'_>,
        role: BatchRole,
        records: &BatchFlags<'_>,
    ) -> BatchVerdict {
        let count = records.numbers.len();
        let is_past_horizon = self.is_past_horizon(frame);
        let horizon_ms = frame.delete_horizon_ms();
        // Count the records to keep, and note whether any of them is a tombstone.
        let (kept, has_tombstone) = match role {
            BatchRole::AbortedData => (0, false),
            BatchRole::MarkerWithoutData
                if is_past_horizon || (self.drops_markers && self.is_superseded(frame)) =>
            {
                (0, false)
            }
            BatchRole::Marker(_) | BatchRole::MarkerWithoutData => (count, false),
            // The fast path. No record is dead after the point where the key map became full.
            BatchRole::Data if !records.flags.has_tombstone(records.numbers.clone()) => {
                (count - records.flags.dead_count(records.numbers.clone()), false)
            }
            BatchRole::Data => {
                let survivors = (0..count).filter(|index| records.survives(*index, is_past_horizon));
                survivors.fold((0, false), |(kept, has_tombstone), index| {
                    (kept + 1, has_tombstone | records.is_tombstone(index))
                })
            }
        };

        if kept == 0 {
            if !self.needs_header(frame) {
                return BatchVerdict::Drop;
            }
            let is_already_empty = count == 0 && horizon_ms.is_none();
            return if is_already_empty { BatchVerdict::Keep } else { BatchVerdict::Empty };
        }

        let needs_horizon = horizon_ms.is_none() && (has_tombstone || role == BatchRole::MarkerWithoutData);
        if kept == count && !needs_horizon {
            return BatchVerdict::Keep;
        }
        let delete_horizon_ms = if needs_horizon {
            Some(self.now_ms.saturating_add(self.config.delete_retention_ms))
        } else {
            horizon_ms
        };
        BatchVerdict::Rewrite { delete_horizon_ms }
    }

    /// Whether a marker's producer has written since, so that a rebuild of its state does not need the marker.
    fn is_superseded(&self, marker: &BatchFrame<'_>) -> bool {
        self.last_records.get(marker.producer_id()).is_some_and(|last| {
            last.producer_epoch > marker.producer_epoch()
                || last.last_data_offset > Some(marker.last_offset())
        })
    }

    /// Whether an empty batch must be kept: it is its producer's last, or the log would end below the high watermark.
    fn needs_header(&self, frame: &BatchFrame<'_>) -> bool {
        // A producer's last batch is its last data batch or, if it has none, a marker of its current epoch.
        let is_last =
            self.last_records.get(frame.producer_id()).is_some_and(|last| match last.last_data_offset {
                Some(offset) => offset == frame.last_offset(),
                None => frame.is_control() && frame.producer_epoch() == last.producer_epoch,
            });
        let has_producer = frame.producer_id().0 >= 0;
        (has_producer && is_last) || frame.last_offset().next() == self.high_watermark
    }
}

/// Starts `builder` on a batch with the header of `frame`, and adds the retained `records`.
pub(super) fn rewrite<'r>(
    builder: &mut BatchBuilder,
    frame: &BatchFrame<'_>,
    delete_horizon_ms: Option<i64>,
    records: impl IntoIterator<Item = Record<'r>>,
) -> Result<(), BuildError> {
    builder.restart(frame.base_offset());
    builder
        .leader_epoch(frame.partition_leader_epoch())
        .producer(frame.producer_id(), frame.producer_epoch(), frame.base_sequence())
        .last_offset(frame.last_offset());
    if frame.is_transactional() {
        builder.transactional();
    }
    if frame.is_control() {
        builder.control();
    }
    if frame.is_log_append_time() {
        builder.log_append_time(frame.max_timestamp());
    }
    if let Some(horizon_ms) = delete_horizon_ms {
        builder.delete_horizon(horizon_ms);
    }

    let mut headers = Vec::new();
    let mut is_empty = true;
    for record in records {
        headers.clear();
        headers.extend(record.headers().map(|header| (header.key, header.value)));
        let Record { offset, timestamp, key, value, .. } = record;
        builder.push_at(offset, &NewRecord { timestamp, key, value, headers: &headers })?;
        is_empty = false;
    }

    if is_empty {
        builder.max_timestamp(frame.max_timestamp());
    } else {
        builder.compression(frame.compression().unwrap_or(Compression::None));
    }
    Ok(())
}

/// Converts a magic 0 or 1 message to magic 2, as brokers do since 4.0.
pub(super) fn rewrite_legacy(
    compression: Compression,
    append_time_ms: Option<i64>,
    records: &[LegacyRecord<'_>],
) -> Result<Vec<u8>, BuildError> {
    let mut builder = BatchBuilder::new(records.first().map_or(Offset(0), |first| first.offset));
    builder.compression(compression);
    if let Some(time_ms) = append_time_ms {
        builder.log_append_time(time_ms);
    }
    for LegacyRecord { offset, timestamp, key, value, .. } in records {
        let record = NewRecord { timestamp: *timestamp, key: *key, value: *value, headers: &[] };
        builder.push_at(*offset, &record)?;
    }
    builder.build()
}
