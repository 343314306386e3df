//! A partition without files, which drives a [`ProducerStateManager`] as a log does.

use std::collections::BTreeMap;

use redrive::batch::BatchFrame;
use redrive::internals::{DuplicateBatch, ProducerAppendOrigin, ReplayRange};
use redrive::producer_state::{ProducerSnapshot, ProducerStateManager, VerificationGuard};
use redrive::types::{Offset, ProducerId};
use redrive_tests::logs::{BatchSpec, CONTROL, RecordSpec, TRANSACTIONAL};

/// A batch, and the request fields that accompany it.
#[derive(Clone, Copy)]
pub(crate) struct Batch {
    pub(crate) producer_id: i64,
    pub(crate) epoch: i16,
    pub(crate) sequence: i32,
    pub(crate) records: i32,
    /// The offset deltas that compaction kept. `None` keeps all.
    pub(crate) kept: Option<&'static [i32]>,
    /// The base offset. `None` is the log end.
    pub(crate) at: Option<i64>,
    pub(crate) time: i64,
    pub(crate) attributes: i16,
    /// For a marker, whether it commits.
    pub(crate) commits: Option<bool>,
    pub(crate) coordinator_epoch: i32,
    /// The transaction version.
    pub(crate) version: i16,
    pub(crate) guard: Option<VerificationGuard>,
}

/// One record of an idempotent producer. Tests name only the fields that differ.
pub(crate) const DATA: Batch = Batch {
    producer_id: 1,
    epoch: 0,
    sequence: 0,
    records: 1,
    kept: None,
    at: None,
    time: 1000,
    attributes: 0,
    commits: None,
    coordinator_epoch: 0,
    version: 0,
    guard: None,
};
pub(crate) const NO_PRODUCER: Batch = Batch { producer_id: -1, epoch: -1, sequence: -1, ..DATA };
pub(crate) const TXN_DATA: Batch = Batch { attributes: TRANSACTIONAL, ..DATA };
pub(crate) const COMMIT: Batch = Batch { commits: Some(true), ..DATA };
pub(crate) const ABORT: Batch = Batch { commits: Some(false), ..DATA };
pub(crate) const EMPTIED_MARKER: Batch =
    Batch { attributes: TRANSACTIONAL | CONTROL, sequence: -1, kept: Some(&[]), ..DATA };

impl Batch {
    fn encode(&self, log_end: i64) -> Vec<u8> {
        let base_offset = self.at.unwrap_or(log_end);
        let base_timestamp = self.time;
        if let Some(commits) = self.commits {
            let marker =
                BatchSpec::marker(base_offset, self.producer_id, self.epoch, commits, self.coordinator_epoch);
            return BatchSpec { base_timestamp, ..marker }.encode();
        }

        let kept = (0..self.records).filter(|delta| self.kept.is_none_or(|kept| kept.contains(delta)));
        let records = kept.map(|delta| RecordSpec::new(delta, b"key".to_vec(), Some(b"value".to_vec())));
        BatchSpec {
            base_offset,
            attributes: self.attributes,
            last_offset_delta: Some(self.records - 1),
            base_timestamp,
            max_timestamp: Some(base_timestamp),
            producer_id: self.producer_id,
            producer_epoch: self.epoch,
            base_sequence: self.sequence,
            records: records.collect(),
            ..BatchSpec::default()
        }
        .encode()
    }
}

/// A transaction that an append ended: its first offset, its marker's offset, and the last stable offset at the marker.
#[derive(Debug, PartialEq)]
pub(crate) enum Ended {
    Committed { first: i64, marker: i64, stable: i64 },
    Aborted { first: i64, marker: i64, stable: i64 },
}

#[derive(Debug, PartialEq)]
pub(crate) enum Outcome {
    Accepted(Vec<Ended>),
    /// The first and last offset of the original batch.
    Duplicate(i64, i64),
    Rejected(&'static str),
}

/// A request to verify that a partition is part of a transaction.
pub(crate) struct Verify {
    pub(crate) producer_id: i64,
    pub(crate) epoch: i16,
    pub(crate) sequence: i32,
    pub(crate) bumps_epoch: bool,
}

pub(crate) const VERIFY: Verify = Verify { producer_id: 1, epoch: 0, sequence: 0, bumps_epoch: false };

/// A verification that no append has used yet.
#[derive(Debug, PartialEq)]
pub(crate) struct Pending {
    pub(crate) lowest_sequence: i32,
    pub(crate) epoch: i16,
}

/// A producer's state.
pub(crate) struct Producer {
    pub(crate) epoch: i16,
    pub(crate) coordinator_epoch: i32,
    pub(crate) time: i64,
    /// The first offset of its open transaction.
    pub(crate) open: Option<i64>,
    /// The first and last sequence of its newest batch.
    pub(crate) sequences: Option<(i32, i32)>,
    /// The first and last offset of its newest batch.
    pub(crate) offsets: Option<(i64, i64)>,
    /// The number of batches retained for duplicate detection.
    pub(crate) batches: usize,
}

pub(crate) struct Partition {
    pub(crate) state: ProducerStateManager,
    pub(crate) snapshots: BTreeMap<i64, Vec<u8>>,
    /// The offset of the snapshot that the last restart or truncation loaded.
    pub(crate) loaded_snapshot: Option<i64>,
    pub(crate) log_end: i64,
    expiration_ms: i64,
    log: Vec<Vec<u8>>,
    log_start: i64,
}

impl Partition {
    pub(crate) fn new() -> Self {
        Self::with_expiration_ms(86_400_000)
    }

    /// A partition on which a transaction needs a guard to start.
    pub(crate) fn verifying() -> Self {
        let mut partition = Self::new();
        partition.state.set_transaction_verification(true);
        partition
    }

    pub(crate) fn with_expiration_ms(expiration_ms: i64) -> Self {
        Self {
            state: ProducerStateManager::new(expiration_ms),
            snapshots: BTreeMap::new(),
            loaded_snapshot: None,
            log_end: 0,
            expiration_ms,
            log: Vec::new(),
            log_start: 0,
        }
    }

    /// Asserts that the batch is appended and ends no transaction.
    #[track_caller]
    pub(crate) fn accepts(&mut self, origin: ProducerAppendOrigin, batch: Batch) {
        assert_eq!(self.append(origin, &[batch]), Outcome::Accepted(vec![]));
    }

    /// Asserts that the marker is appended and ends this transaction.
    #[track_caller]
    pub(crate) fn ends(&mut self, origin: ProducerAppendOrigin, marker: Batch, ended: Ended) {
        assert_eq!(self.append(origin, &[marker]), Outcome::Accepted(vec![ended]));
    }

    #[track_caller]
    pub(crate) fn rejects(&mut self, origin: ProducerAppendOrigin, batch: Batch, error: &'static str) {
        assert_eq!(self.append(origin, &[batch]), Outcome::Rejected(error));
    }

    /// Asserts that a client's batch would be accepted, without applying it.
    #[track_caller]
    pub(crate) fn would_accept(&mut self, batch: Batch) {
        let mut analysis = self.state.begin_analysis(ProducerAppendOrigin::Client);
        let bytes = batch.encode(self.log_end);
        let frame = BatchFrame::new(&bytes).expect("a batch");
        assert!(matches!(
            self.state.analyze_batch(&mut analysis, &frame, batch.guard, batch.version),
            Ok(None)
        ));
    }

    pub(crate) fn append(&mut self, origin: ProducerAppendOrigin, batches: &[Batch]) -> Outcome {
        let mut analysis = self.state.begin_analysis(origin);
        let mut end = self.log_end;
        let mut encoded = Vec::new();
        for batch in batches {
            let bytes = batch.encode(end);
            let frame = BatchFrame::new(&bytes).expect("a batch");
            match self.state.analyze_batch(&mut analysis, &frame, batch.guard, batch.version) {
                Ok(None) => end = frame.last_offset().next().0,
                Ok(Some(DuplicateBatch { first_offset, last_offset, .. })) => {
                    return Outcome::Duplicate(first_offset.0, last_offset.0);
                }
                Err(rejection) => return Outcome::Rejected(rejection.error_name()),
            }
            encoded.push(bytes);
        }

        let completed = self.state.apply_analysis(analysis, Offset(end));
        self.log_end = end;
        self.log.extend(encoded);
        let ended = completed.iter().map(|one| {
            assert!(self.state.complete_transaction(one));
            let first = one.first_offset.0;
            let marker = one.last_offset.0;
            let stable = one.last_stable_offset.0;
            match one.is_aborted {
                true => Ended::Aborted { first, marker, stable },
                false => Ended::Committed { first, marker, stable },
            }
        });
        Outcome::Accepted(ended.collect())
    }

    /// Starts a verification at time 1000. Returns no guard if none is needed.
    pub(crate) fn try_verify(&mut self, request: Verify) -> Result<Option<VerificationGuard>, &'static str> {
        let Verify { producer_id, epoch, sequence, bumps_epoch } = request;
        let guard =
            self.state.start_verification(ProducerId(producer_id), sequence, epoch, bumps_epoch, 1000);
        guard.map_err(|rejection| rejection.error_name())
    }

    #[track_caller]
    pub(crate) fn verify(&mut self, request: Verify) -> VerificationGuard {
        self.try_verify(request).expect("accepted").expect("a guard")
    }

    pub(crate) fn verification(&self, producer_id: i64) -> Option<Pending> {
        let entry = self.state.verification_state_entry(ProducerId(producer_id))?;
        Some(Pending { lowest_sequence: entry.lowest_sequence, epoch: entry.epoch })
    }

    pub(crate) fn knows(&self, producer_id: i64) -> bool {
        self.state.entry(ProducerId(producer_id)).is_some()
    }

    #[track_caller]
    pub(crate) fn producer(&self, producer_id: i64) -> Producer {
        let entry = self.state.entry(ProducerId(producer_id)).expect("a known producer");
        let last = entry.last_batch().map(|batch| batch.metadata);
        Producer {
            epoch: entry.producer_epoch(),
            coordinator_epoch: entry.coordinator_epoch(),
            time: entry.last_timestamp(),
            open: entry.current_txn_first_offset().map(|first| first.0),
            sequences: last.map(|last| (last.first_sequence(), last.last_sequence)),
            offsets: last.map(|last| (last.first_offset().0, last.last_offset.0)),
            batches: entry.batches().count(),
        }
    }

    pub(crate) fn set_high_watermark(&mut self, offset: i64) {
        self.state.on_high_watermark_updated(Offset(offset));
    }

    /// Takes a snapshot if one is due, and returns whether it was.
    pub(crate) fn take_snapshot(&mut self) -> bool {
        let newest = self.snapshots.last_key_value().map(|(&offset, _)| Offset(offset));
        let is_due = self.state.is_snapshot_due(newest);
        if is_due {
            let file = self.state.snapshot().encode().expect("few producers");
            self.snapshots.insert(self.state.map_end_offset().0, file);
        }
        is_due
    }

    pub(crate) fn restart_at_time(&mut self, now: i64) {
        self.state = ProducerStateManager::new(self.expiration_ms);
        self.reload(self.log_end, now);
    }

    pub(crate) fn truncate_to(&mut self, end: i64) {
        self.reload(end, 2000);
    }

    pub(crate) fn truncate_fully_and_start_at(&mut self, offset: i64) {
        self.log_start = offset;
        self.log_end = offset;
        self.log.clear();
        self.snapshots.clear();
        self.state.truncate_fully_and_start_at(Offset(offset));
    }

    /// Truncates the log to `end`, loads the newest snapshot, and replays the batches after it.
    fn reload(&mut self, end: i64, now: i64) {
        let offsets: Vec<_> = self.snapshots.keys().map(|&offset| Offset(offset)).collect();
        let reload = self.state.plan_reload(&offsets, Offset(self.log_start), Offset(end));
        self.snapshots.retain(|offset, _| !reload.outside.contains(&Offset(*offset)));
        let frames = self.log.iter().map(|bytes| BatchFrame::new(bytes).expect("a batch"));
        let kept = frames.filter(|frame| frame.base_offset().0 < end).count();
        self.log.truncate(kept);

        self.loaded_snapshot = reload.candidates.first().map(|offset| offset.0);
        if let Some(offset) = self.loaded_snapshot {
            let snapshot = ProducerSnapshot::parse(&self.snapshots[&offset]).expect("a snapshot");
            self.state.load_snapshot(&snapshot, Offset(offset), now);
        }

        let range = ReplayRange::new(&self.state, Offset(self.log_start), Offset(end));
        for bytes in &self.log {
            let frame = BatchFrame::new(bytes).expect("a batch");
            if range.contains(frame.base_offset(), frame.last_offset()) {
                self.state.replay_batch(&frame).expect("it is in the log");
            }
        }

        self.state.set_map_end_offset(Offset(end));
        self.log_end = end;
        self.take_snapshot();
    }
}
