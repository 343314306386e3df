//! Checks producer snapshots against the state obtained by replaying the log to their offsets.
//!
//! The replay continues from each snapshot that it has found valid. A *gap* is a range of records that the broker saw
//! and the replay does not, such as those that compaction has removed.
//!
//! A healthy snapshot can differ from that replay, because the log does not record these events:
//!
//! | Event | Effect on the snapshot |
//! |---|---|
//! | a producer expires | its entry is absent; if it writes again, the entry has no coordinator epoch or no last batch |
//! | the state is rebuilt from an older snapshot | expired entries return |
//! | the state is rebuilt from the log start offset | it lacks the effect of earlier batches |
//! | Kafka 2.3 or older wrote it | after a marker, the timestamp is still that of the last data batch |
//! | compaction, retention | it shows batches that the log no longer has |

use std::collections::{HashMap, VecDeque};
use std::path::{Path, PathBuf};

use super::finding::FindingKind;
use super::report::{Findings, Location, VerifyCounts};
use crate::format::batch::BatchFrame;
use crate::format::types::{Offset, ProducerId};
use crate::log::producer_state::transactions::CompletedTransaction;
use crate::log::producer_state::{
    ProducerEntry, ProducerRejection, ProducerSnapshot, ProducerStateEntry, ProducerStateManager,
};
use crate::sys::io::Storage;
use crate::sys::io::storage::read_small;

/// Maximum snapshot size in bytes, about 5.8 million producers.
const SNAPSHOT_BYTES_MAX: usize = 256 << 20;

/// A partition's snapshots, each checked when the scan reaches its offset.
#[derive(Debug)]
pub(super) struct Snapshots<'a> {
    storage: &'a dyn Storage,
    log_start: Offset,
    /// The snapshots that the scan has not reached yet, in offset order.
    waiting: VecDeque<(Offset, PathBuf)>,
    /// The replayed producer state.
    producers: ProducerStateManager,
    /// The offset of the last valid snapshot, or 0.
    loaded_at: Offset,
    /// Whether `producers` is current: the log was readable since its start or the last valid snapshot.
    is_known: bool,
    /// Whether there may have been a gap since the last valid snapshot. That is so if batches were removed, or are
    /// below the log start offset.
    has_gaps: bool,
    /// The offset of the first valid snapshot after the last gap, or 0.
    intact_from: Offset,
    /// The offset at which the next batch begins, unless there is a gap.
    next_offset: Offset,
}

impl<'a> Snapshots<'a> {
    /// `files` must be in offset order; `first_base` is the base offset of the first segment.
    pub(super) fn new(
        storage: &'a dyn Storage,
        files: Vec<(Offset, PathBuf)>,
        first_base: Offset,
        log_start: Offset,
    ) -> Self {
        Self {
            storage,
            log_start,
            waiting: files.into(),
            // Disable expiration: the log does not show when the broker expired a producer.
            producers: ProducerStateManager::new(i64::MAX),
            loaded_at: Offset(0),
            intact_from: Offset(0),
            is_known: true,
            has_gaps: log_start > Offset(0),
            next_offset: first_base,
        }
    }

    /// Marks producer state as unknown until the next snapshot.
    pub(super) fn invalidate_state(&mut self) {
        self.is_known = false;
        self.producers.truncate_fully_and_start_at(self.next_offset);
    }

    /// Advances over a batch with the offsets `first` to `last`, and checks the snapshots before it and inside it. This
    /// does not apply the batch to producer state.
    pub(super) fn advance(
        &mut self,
        first: Offset,
        last: Offset,
        counts: &mut VerifyCounts,
        findings: &mut Findings,
    ) {
        self.check_up_to(first, counts, findings);
        self.check_inside(first, last, counts, findings);
        self.has_gaps |= first > self.next_offset;
        self.next_offset = last.next();
    }

    pub(super) fn next_snapshot(&self) -> Offset {
        self.waiting.front().map_or(Offset(i64::MAX), |(offset, _)| *offset)
    }

    /// Accounts for records without a producer that precede the next snapshot.
    pub(super) fn skip(&mut self, records: u64, next_offset: Offset) {
        self.has_gaps |= next_offset.0.abs_diff(self.next_offset.0) != records;
        self.next_offset = next_offset;
    }

    /// The offset from which producer state reflects every batch ever written, or `i64::MAX` if there is none.
    pub(super) fn exact_from(&self) -> Offset {
        if self.is_known && !self.has_gaps { self.intact_from } else { Offset(i64::MAX) }
    }

    /// Checks the snapshots before a batch, applies the batch, and returns the transaction it completes.
    pub(super) fn observe(
        &mut self,
        frame: &BatchFrame<'_>,
        path: &Path,
        position: u64,
        counts: &mut VerifyCounts,
        findings: &mut Findings,
    ) -> Option<CompletedTransaction> {
        let first = frame.base_offset();
        let last = frame.last_offset();
        self.advance(first, last, counts, findings);
        // A batch that is not full has lost records to compaction.
        self.has_gaps |= !frame.is_full();

        // An emptied marker is a control batch whose record compaction has removed. Kafka ignores its epoch when it
        // rebuilds the state, so a healthy snapshot need not have that epoch.
        let is_emptied_marker = frame.is_control() && frame.records_count() == 0;
        if !frame.producer_id().is_some() || is_emptied_marker {
            return None;
        }

        // Replay even with partial state: a contradiction within part of the log is still an error.
        match self.producers.replay_batch(frame) {
            Ok(None) => {}
            Ok(completed) => {
                // Completed transactions need not be tracked.
                self.producers.on_high_watermark_updated(last.next());
                return completed;
            }
            // Compaction may have removed the marker between the producer's transaction and this batch.
            Err(ProducerRejection::NotTransactional { .. }) if self.has_gaps => self.invalidate_state(),
            Err(rejection) => {
                findings
                    .push(Location::at(path, position, first), FindingKind::Producer(rejection.to_string()));
                self.invalidate_state();
            }
        }
        None
    }

    /// Checks the snapshots at or after the log end offset.
    pub(super) fn finish(mut self, end: Offset, counts: &mut VerifyCounts, findings: &mut Findings) {
        self.check_up_to(end, counts, findings);
        while let Some((offset, path)) = self.waiting.pop_front() {
            let location = Location { offset: Some(offset), ..Location::file(&path).repaired_if(true) };
            findings.push(location, FindingKind::SnapshotBeyondLog { end });
            self.read(offset, &path, counts, findings);
        }
    }

    /// Removes and returns the next snapshot, if it is at or before `offset`.
    fn pop_up_to(&mut self, offset: Offset) -> Option<(Offset, PathBuf)> {
        let is_reached = self.waiting.front().is_some_and(|(at, _)| *at <= offset);
        if is_reached { self.waiting.pop_front() } else { None }
    }

    /// Checks the snapshots at or before `offset`, and continues the replay from each valid one.
    fn check_up_to(&mut self, offset: Offset, counts: &mut VerifyCounts, findings: &mut Findings) {
        while let Some((at, path)) = self.pop_up_to(offset) {
            // Compaction may have removed the last batches before the snapshot.
            self.has_gaps |= at > self.next_offset;
            let Some(snapshot) = self.read(at, &path, counts, findings) else { continue };
            if self.is_known {
                counts.snapshots_compared += 1;
                let is_right = self.compare(&snapshot, &path, at, findings);
                if !is_right {
                    // Adopting a wrong snapshot would make later ones look wrong.
                    continue;
                }
            }

            self.intact_from = self.exact_from().min(at);
            // The time does not matter, because expiration is disabled.
            let now_ms = 0;
            self.producers.load_snapshot(&snapshot, at, now_ms);
            self.loaded_at = at;
            self.is_known = true;
            self.has_gaps = at <= self.log_start;
            self.next_offset = self.next_offset.max(at);
        }
    }

    /// Reports the snapshots whose offsets are inside the batch with the offsets `first` to `last`.
    fn check_inside(
        &mut self,
        first: Offset,
        last: Offset,
        counts: &mut VerifyCounts,
        findings: &mut Findings,
    ) {
        while let Some((at, path)) = self.pop_up_to(last) {
            let location = Location { offset: Some(at), ..Location::file(&path) };
            findings.push(location, FindingKind::SnapshotInsideBatch { first, last });
            self.read(at, &path, counts, findings);
        }
    }

    /// Reads and validates a snapshot; `None` if it is unusable.
    fn read(
        &self,
        offset: Offset,
        path: &Path,
        counts: &mut VerifyCounts,
        findings: &mut Findings,
    ) -> Option<ProducerSnapshot> {
        let location = Location { offset: Some(offset), ..Location::file(path) };
        let bytes = match read_small(self.storage, path, SNAPSHOT_BYTES_MAX) {
            Ok(bytes) => bytes,
            Err(e) => {
                findings.push_io(location, &e);
                return None;
            }
        };

        let snapshot = match ProducerSnapshot::parse(&bytes) {
            Ok(snapshot) => snapshot,
            Err(fault) => {
                // A broker deletes an unreadable snapshot, and uses the previous one.
                findings.push(location.repaired_if(true), FindingKind::Snapshot(fault));
                return None;
            }
        };

        counts.snapshots += 1;
        let repeated = snapshot.repeated_producer_id();
        if let Some(producer_id) = repeated {
            findings.push(location, FindingKind::RepeatedProducer(producer_id));
        }
        let mut is_good = repeated.is_none();
        for entry in &snapshot.entries {
            if let Some((field, value)) = impossible_field(entry, offset) {
                let producer_id = entry.producer_id;
                findings.push(location, FindingKind::SnapshotEntry { producer_id, field, value });
                is_good = false;
            }
        }
        is_good.then_some(snapshot)
    }

    /// Reports the differences between a snapshot and the replayed state. Returns whether the snapshot may be right.
    fn compare(
        &self,
        snapshot: &ProducerSnapshot,
        path: &Path,
        offset: Offset,
        findings: &mut Findings,
    ) -> bool {
        let location = Location { offset: Some(offset), ..Location::file(path) };
        let stored: HashMap<ProducerId, &ProducerEntry> =
            snapshot.entries.iter().map(|entry| (entry.producer_id, entry)).collect();

        let mut is_right = true;
        for entry in &snapshot.entries {
            let producer_id = entry.producer_id;
            let wrong = match self.producers.entry(producer_id) {
                Some(replayed) => self.difference(*entry, expected_entry(&replayed, entry)),
                None if self.has_gaps || self.may_have_expired(entry) => None,
                None => {
                    let last_offset = entry.last_batch.map(|batch| batch.last_offset);
                    Some(FindingKind::ProducerNotInLog { producer_id, last_offset })
                }
            };
            if let Some(kind) = wrong {
                findings.push(location, kind);
                is_right = false;
            }
        }

        let mut missing = 0;
        for replayed in self.producers.entries().filter(|entry| !stored.contains_key(&entry.producer_id())) {
            match replayed.current_txn_first_offset() {
                // A missing open transaction is an error only if the replay has seen all of it. After a gap, a
                // completed transaction can look open: compaction removes a marker once its data is gone, but keeps the
                // producer's last batch without its records. And recovery ignores batches below the log start offset.
                Some(first_offset)
                    if !self.has_gaps && first_offset >= self.log_start.max(self.intact_from) =>
                {
                    let producer_id = replayed.producer_id();
                    findings
                        .push(location, FindingKind::OpenTransactionMissing { producer_id, first_offset });
                    is_right = false;
                }
                _ => missing += 1,
            }
        }
        if missing > 0 {
            findings.push(location, FindingKind::ProducersMissing { count: missing });
        }
        is_right
    }

    /// Whether a producer that the replay does not know may have expired earlier and returned in a rebuilt snapshot.
    /// That needs it to have no open transaction, and no batch since the last valid snapshot.
    fn may_have_expired(&self, entry: &ProducerEntry) -> bool {
        entry.current_txn_first_offset.is_none()
            && entry.last_batch.map_or(Offset(0), |batch| batch.last_offset) < self.loaded_at
    }

    /// Describes the first field that differs between the snapshot's entry, `stored`, and the replay's entry.
    fn difference(&self, mut stored: ProducerEntry, mut replayed: ProducerEntry) -> Option<FindingKind> {
        /// The number of leading fields that never decrease: the epoch, and within an epoch the offset.
        const RISING: usize = 2;
        // A marker of any epoch gives an expired producer a new entry, and compaction can then remove that marker.
        let is_from_later_marker = stored.last_batch.is_none()
            && stored.current_txn_first_offset.is_none()
            && stored.last_timestamp > replayed.last_timestamp;
        self.equalize_harmless_differences(&mut stored, &mut replayed);

        let mut pairs = fields(&stored).into_iter().zip(fields(&replayed));
        let differing = if self.has_gaps {
            // The snapshot's writer may have seen more batches than the replay, so the snapshot is wrong only if it is
            // behind the replay. An entry with a newer epoch is not behind. An entry without an epoch cannot be
            // compared: in Kafka, an emptied marker creates such an entry.
            let is_comparable =
                (0..=replayed.producer_epoch).contains(&stored.producer_epoch) && !is_from_later_marker;
            pairs.take(RISING).find(|((_, snapshot), (_, log))| is_comparable && log > snapshot)
        } else {
            pairs.find(|((_, snapshot), (_, log))| snapshot != log)
        };
        let ((field, snapshot), (_, log)) = differing?;
        Some(FindingKind::SnapshotDiffers { producer_id: stored.producer_id, field, snapshot, log })
    }

    /// Makes two entries equal in those fields in which a healthy snapshot may differ from the replay.
    fn equalize_harmless_differences(&self, stored: &mut ProducerEntry, replayed: &mut ProducerEntry) {
        forget_expired(replayed, stored);
        // If the replay has continued from an earlier snapshot, that snapshot may also show an expiration.
        if self.loaded_at > Offset(0) {
            forget_expired(stored, replayed);
        }

        // Compaction may have removed the first records of an open transaction. A broker that rebuilds its state then
        // starts the transaction at its first remaining record, if any. So accept a later start in the snapshot.
        if let Some(first) = replayed.current_txn_first_offset.filter(|first| *first < self.intact_from)
            && stored.current_txn_first_offset.is_none_or(|later| later > first)
        {
            replayed.current_txn_first_offset = stored.current_txn_first_offset;
        }
        // The reverse: the previous snapshot, from which the replay continued, was rebuilt in that way. This snapshot
        // still has the original start.
        if let Some(first) = stored.current_txn_first_offset.filter(|first| *first < self.intact_from)
            && replayed.current_txn_first_offset.is_none_or(|later| later > first)
        {
            replayed.current_txn_first_offset = Some(first);
        }
        // State that was rebuilt from a compacted range lacks the timestamp and coordinator epoch that the removed
        // markers had set.
        if replayed.last_batch.map_or(Offset(0), |batch| batch.last_offset) < self.intact_from {
            replayed.last_timestamp = stored.last_timestamp;
            replayed.coordinator_epoch = stored.coordinator_epoch;
        }
    }
}

/// The entry that the log implies. Kafka 2.3 and older store the timestamp of the last data batch even after a marker,
/// so that timestamp is accepted if `stored` has it.
fn expected_entry(replayed: &ProducerStateEntry<'_>, stored: &ProducerEntry) -> ProducerEntry {
    let mut expected = replayed.to_snapshot();
    if stored.last_timestamp == replayed.last_batch().map_or(-1, |batch| batch.timestamp) {
        expected.last_timestamp = stored.last_timestamp;
    }
    expected
}

/// The name and value of the first field that no producer can have in a snapshot of this offset. In most fields, -1 is
/// valid and means none.
fn impossible_field(entry: &ProducerEntry, offset: Offset) -> Option<(&'static str, i64)> {
    if let Some(batch) = entry.last_batch {
        let last = batch.last_offset.0;
        let delta = i64::from(batch.offset_delta);
        if last >= offset.0 {
            return Some(("lastOffset", last));
        }
        if delta < 0 || delta > last {
            return Some(("offsetDelta", delta));
        }
        if batch.last_sequence < -1 {
            return Some(("lastSequence", batch.last_sequence.into()));
        }
    }

    let open_from = entry.current_txn_first_offset.map_or(-1, |first| first.0);
    if entry.producer_id.0 < 0 {
        Some(("producerId", entry.producer_id.0))
    } else if entry.producer_epoch < -1 {
        Some(("producerEpoch", entry.producer_epoch.into()))
    } else if entry.last_timestamp < -1 {
        Some(("timestamp", entry.last_timestamp))
    } else if entry.coordinator_epoch < -1 {
        Some(("coordinatorEpoch", entry.coordinator_epoch.into()))
    } else if open_from >= offset.0 {
        Some(("currentTxnFirstOffset", open_from))
    } else {
        None
    }
}

/// Clears the fields of `entry` that `other` lacks, if the producer's expiration can explain that.
fn forget_expired(entry: &mut ProducerEntry, other: &ProducerEntry) {
    match (other.last_batch, other.coordinator_epoch) {
        // The producer expired and then wrote a data batch, so its new entry has no coordinator epoch.
        (Some(_), -1) => entry.coordinator_epoch = -1,
        // The producer expired and then got a marker, so its new entry has no last batch.
        (None, _) if other.current_txn_first_offset.is_none() => entry.last_batch = None,
        _ => {}
    }
}

/// The compared fields of an entry, with Kafka's names for them.
fn fields(entry: &ProducerEntry) -> [(&'static str, i64); 7] {
    let batch = entry.last_batch;
    [
        ("producerEpoch", i64::from(entry.producer_epoch)),
        ("lastOffset", batch.map_or(-1, |batch| batch.last_offset.0)),
        ("lastSequence", batch.map_or(-1, |batch| batch.last_sequence.into())),
        ("offsetDelta", batch.map_or(0, |batch| batch.offset_delta.into())),
        ("timestamp", entry.last_timestamp),
        ("coordinatorEpoch", entry.coordinator_epoch.into()),
        ("currentTxnFirstOffset", entry.current_txn_first_offset.map_or(-1, |first| first.0)),
    ]
}
