//! Checks producer snapshots against the state obtained by replaying the log to their offsets.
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
use crate::batch::BatchFrame;
use crate::io::Storage;
use crate::io::storage::read_small;
use crate::producer_state::transactions::CompletedTransaction;
use crate::producer_state::{
    ProducerEntry, ProducerRejection, ProducerSnapshot, ProducerStateEntry, ProducerStateManager,
};
use crate::types::{Offset, ProducerId};

/// Maximum snapshot size in bytes, about 5.8 million producers.
const SNAPSHOT_BYTES_MAX: usize = 256 << 20;

/// A partition's snapshots, each checked when the scan reaches its offset.
#[derive(Debug)]
pub(super) struct Snapshots<'a> {
    storage: &'a dyn Storage,
    log_start: Offset,
    waiting: VecDeque<(Offset, PathBuf)>,
    producers: ProducerStateManager,
    /// The offset of the last valid snapshot, or 0.
    loaded_at: Offset,
    /// Whether `producers` is current: the log was readable since its start or the last valid snapshot.
    is_known: bool,
    /// Whether the snapshot's writer may have seen batches that this replay has not, since the last valid snapshot.
    /// That is so if batches were removed, or are below the log start offset.
    has_gaps: bool,
    /// The offset of the first valid snapshot after the last gap, or 0.
    intact_from: Offset,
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
    pub(super) fn lose_track(&mut self) {
        self.is_known = false;
        self.producers.truncate_fully_and_start_at(self.next_offset);
    }

    /// Advances over a batch without updating producer state.
    pub(super) fn pass(
        &mut self,
        first: Offset,
        last: Offset,
        counts: &mut VerifyCounts,
        findings: &mut Findings,
    ) {
        self.reach(first, counts, findings);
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

    /// The offset from which producer state reflects every batch ever written.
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
        self.pass(first, last, counts, findings);
        self.has_gaps |= !frame.is_full();

        // Kafka's rebuild ignores the epoch of an emptied marker, so a healthy snapshot need not have it.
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
            Err(ProducerRejection::NotTransactional { .. }) if self.has_gaps => self.lose_track(),
            Err(rejection) => {
                findings
                    .push(Location::at(path, position, first), FindingKind::Producer(rejection.to_string()));
                self.lose_track();
            }
        }
        None
    }

    /// Checks the snapshots at or after the log end offset.
    pub(super) fn finish(mut self, end: Offset, counts: &mut VerifyCounts, findings: &mut Findings) {
        self.reach(end, counts, findings);
        while let Some((offset, path)) = self.waiting.pop_front() {
            let location = Location { offset: Some(offset), ..Location::file(&path).repaired_if(true) };
            findings.push(location, FindingKind::SnapshotBeyondLog { end });
            self.read(offset, &path, counts, findings);
        }
    }

    fn next_up_to(&mut self, offset: Offset) -> Option<(Offset, PathBuf)> {
        let is_reached = self.waiting.front().is_some_and(|(at, _)| *at <= offset);
        is_reached.then(|| self.waiting.pop_front()).flatten()
    }

    /// Compares the snapshots up to an offset.
    fn reach(&mut self, offset: Offset, counts: &mut VerifyCounts, findings: &mut Findings) {
        while let Some((at, path)) = self.next_up_to(offset) {
            // Compaction may have removed the last batches before the snapshot.
            self.has_gaps |= at > self.next_offset;
            let Some(snapshot) = self.read(at, &path, counts, findings) else { continue };
            let is_right = !self.is_known || {
                counts.snapshots_compared += 1;
                self.compare(&snapshot, &path, at, findings)
            };
            // Adopting a wrong snapshot would make later ones look wrong.
            if is_right {
                self.intact_from = self.exact_from().min(at);
                self.producers.load_snapshot(&snapshot, at, 0);
                self.loaded_at = at;
                self.is_known = true;
                self.has_gaps = at <= self.log_start;
                self.next_offset = self.next_offset.max(at);
            }
        }
    }

    fn check_inside(
        &mut self,
        first: Offset,
        last: Offset,
        counts: &mut VerifyCounts,
        findings: &mut Findings,
    ) {
        while let Some((at, path)) = self.next_up_to(last) {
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

    /// Whether the snapshot agrees with the log.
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
                Some(known) => self.difference(*entry, expected_entry(&known, entry)),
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
        for known in self.producers.entries().filter(|known| !stored.contains_key(&known.producer_id())) {
            match known.current_txn_first_offset() {
                // A missing open transaction is an error only if the whole transaction is known. After a gap it may
                // just look open, because compaction removes a marker without data but keeps the producer's last batch,
                // emptied. And recovery ignores batches below the log start offset.
                Some(first_offset)
                    if !self.has_gaps && first_offset >= self.log_start.max(self.intact_from) =>
                {
                    let producer_id = known.producer_id();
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

    /// The first field that differs between the snapshot's entry, `stored`, and the replay's entry, `known`. It first
    /// equalizes the fields in which a healthy snapshot may differ. If records are missing from the log, only a
    /// snapshot that is older than the log counts as different.
    fn difference(&self, mut stored: ProducerEntry, mut known: ProducerEntry) -> Option<FindingKind> {
        /// The number of leading fields that never decrease: the epoch, and within an epoch the offset.
        const RISING: usize = 2;
        forget_expired(&mut known, &stored);
        if self.loaded_at > Offset(0) {
            forget_expired(&mut stored, &known);
        }

        // Compaction may have removed the first records of an open transaction. A broker that rebuilds its state then
        // starts the transaction at its first remaining record, if any. So accept a later start in the snapshot.
        if let Some(first) = known.current_txn_first_offset.filter(|first| *first < self.intact_from)
            && stored.current_txn_first_offset.is_none_or(|later| later > first)
        {
            known.current_txn_first_offset = stored.current_txn_first_offset;
        }
        // The reverse: the previous snapshot, from which the replay continued, was rebuilt in that way. This snapshot
        // still has the original start.
        if let Some(first) = stored.current_txn_first_offset.filter(|first| *first < self.intact_from)
            && known.current_txn_first_offset.is_none_or(|later| later > first)
        {
            known.current_txn_first_offset = Some(first);
        }
        // State that was rebuilt from a compacted range lacks the timestamp and coordinator epoch that the removed
        // markers had set.
        if known.last_batch.map_or(Offset(0), |batch| batch.last_offset) < self.intact_from {
            known.last_timestamp = stored.last_timestamp;
            known.coordinator_epoch = stored.coordinator_epoch;
        }

        let mut pairs = fields(&stored).into_iter().zip(fields(&known));
        let differs = if self.has_gaps {
            // In Kafka, an emptied marker creates an entry without an epoch.
            let is_comparable = (0..=known.producer_epoch).contains(&stored.producer_epoch);
            pairs.take(RISING).find(|((_, stored), (_, known))| is_comparable && known > stored)
        } else {
            pairs.find(|((_, stored), (_, known))| stored != known)
        };
        let producer_id = stored.producer_id;
        differs.map(|((field, snapshot), (_, log))| FindingKind::SnapshotDiffers {
            producer_id,
            field,
            snapshot,
            log,
        })
    }
}

/// The entry that the log implies. Kafka 2.3 and older store the timestamp of the last data batch even after a marker,
/// so that timestamp is accepted if `stored` has it.
fn expected_entry(known: &ProducerStateEntry<'_>, stored: &ProducerEntry) -> ProducerEntry {
    let mut expected = known.to_snapshot();
    if stored.last_timestamp == known.newest_batch().map_or(-1, |batch| batch.timestamp) {
        expected.last_timestamp = stored.last_timestamp;
    }
    expected
}

/// A field with a value that no producer can have in a snapshot of this offset.
fn impossible_field(entry: &ProducerEntry, offset: Offset) -> Option<(&'static str, i64)> {
    let is_wrong = |field, value: i64, is_wrong: bool| is_wrong.then_some((field, value));
    let batch = entry.last_batch.and_then(|batch| {
        let last = batch.last_offset.0;
        let delta = i64::from(batch.offset_delta);
        is_wrong("lastOffset", last, last >= offset.0)
            .or_else(|| is_wrong("offsetDelta", delta, delta < 0 || delta > last))
            .or_else(|| is_wrong("lastSequence", batch.last_sequence.into(), batch.last_sequence < -1))
    });
    let open = entry.current_txn_first_offset.map_or(-1, |first| first.0);
    batch
        .or_else(|| is_wrong("producerId", entry.producer_id.0, entry.producer_id.0 < 0))
        .or_else(|| is_wrong("producerEpoch", entry.producer_epoch.into(), entry.producer_epoch < -1))
        .or_else(|| is_wrong("timestamp", entry.last_timestamp, entry.last_timestamp < -1))
        .or_else(|| {
            is_wrong("coordinatorEpoch", entry.coordinator_epoch.into(), entry.coordinator_epoch < -1)
        })
        .or_else(|| is_wrong("currentTxnFirstOffset", open, open >= offset.0))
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
