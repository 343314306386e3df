//! Random operations on a transactional log, for `random`. Each step is also applied to the reference model.

use std::collections::BTreeMap;

use redrive::log::validate::AppendOrigin;
use redrive::log::{AppendError, LeaderRequest, Log, LogConfig, LogState};
use redrive::producer_state::ProducerRejection;
use redrive::types::{Offset, ProducerId};
use redrive_tests::harness::log::{Fixture, NOW, log_name, memory, on_disk, request, state};
use redrive_tests::logs::{BatchSpec, CONTROL, Codec, RecordSpec, Rng, TRANSACTIONAL};
use redrive_tests::models::read_committed::{Fate, Partition, commits};

use super::support::{DERIVED_FILES, index_file};

/// Producer ids from 1 to this are transactional.
const TRANSACTIONAL_IDS: i64 = 24;
/// The remaining ids up to this one are idempotent only.
const IDS: i64 = 30;

/// A bug injected between the log and its readers, to show that the checks detect it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// Only the fetched segment is searched for aborted transactions.
    OneIndex,
    /// Each fetch lists all aborted transactions of the log.
    AllEntries,
    /// A marker counts before it is replicated.
    EarlyMarkers,
    /// The high watermark is the limit at both isolation levels.
    NoStableOffset,
    /// The position is after the last record instead of the last batch.
    LastRecord,
    /// Markers are delivered.
    Markers,
    /// Fetches begin one batch too late.
    SkipsBatch,
    /// A transaction index is lost and not checked.
    LostIndex,
    /// A transaction index has an entry for an unknown producer, which readers cannot notice.
    ForeignEntry,
}

pub(crate) struct Run {
    pub(crate) dir: Fixture,
    pub(crate) config: LogConfig,
    pub(crate) log: Option<Log>,
    pub(crate) model: Partition,
    /// The model without compaction.
    pub(crate) uncleaned: Partition,
    pub(crate) start: i64,
    pub(crate) high_watermark: i64,
    pub(crate) end: i64,
    /// The log start when producer state was last rebuilt. The log may or may not know a transaction that has no batch
    /// at or after it, or that compaction removed entirely.
    pub(crate) known_from: i64,
    /// Whether transaction indexes were lost.
    pub(crate) lacks_indexes: bool,
    pub(crate) bug: Option<Bug>,
    pub(crate) rng: Rng,
    pub(crate) counts: BTreeMap<&'static str, usize>,
}

impl Run {
    pub(crate) fn new(seed: u64, config: LogConfig, bug: Option<Bug>) -> Self {
        // The compacted segments written here have no timestamps, so retention would delete them.
        let config = LogConfig { retention_ms: -1, ..config };
        let dir = if seed % 10 == 9 { on_disk() } else { memory().0 };
        Self {
            log: Some(dir.open(&config)),
            dir,
            config,
            model: Partition::default(),
            uncleaned: Partition::default(),
            start: 0,
            high_watermark: 0,
            end: 0,
            known_from: 0,
            lacks_indexes: false,
            bug,
            rng: Rng::new(seed),
            counts: BTreeMap::new(),
        }
    }

    pub(crate) fn log(&self) -> &Log {
        self.log.as_ref().expect("an open log")
    }

    fn below(&mut self, bound: i64) -> i64 {
        self.rng.below(bound.unsigned_abs()).cast_signed()
    }

    pub(crate) fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    // ---- batches ----

    /// A batch of one to four records with random keys, sometimes compressed.
    fn batch(&mut self, base_offset: i64) -> BatchSpec {
        let records = (0..=self.below(4)).map(|delta| {
            let key = format!("k{}", self.below(20)).into_bytes();
            RecordSpec::new(delta as i32, key, Some(format!("{base_offset} {delta}").into_bytes()))
        });
        let records: Vec<RecordSpec> = records.collect();
        BatchSpec {
            base_offset,
            base_timestamp: NOW,
            last_offset_delta: Some(records.len() as i32 - 1),
            codec: if self.rng.once_in(3) { *self.rng.pick(&Codec::ALL) } else { Codec::None },
            records,
            ..BatchSpec::default()
        }
    }

    /// The newest batch of a producer.
    fn newest(&self, producer_id: i64) -> Option<&BatchSpec> {
        self.model.batches.iter().rfind(|batch| batch.producer_id == producer_id)
    }

    /// The producer's newest data batch in its current epoch.
    fn newest_data(&self, producer_id: i64) -> Option<&BatchSpec> {
        let epoch = self.newest(producer_id)?.producer_epoch;
        let is_data =
            |batch: &&BatchSpec| batch.producer_id == producer_id && batch.attributes & CONTROL == 0;
        self.model.batches.iter().rfind(is_data).filter(|batch| batch.producer_epoch == epoch)
    }

    fn is_open(&self, producer_id: i64) -> bool {
        let of_this = |number: &usize| self.model.batches[*number].producer_id == producer_id;
        (0..self.model.batches.len()).filter(of_this).any(|number| self.model.fate(number) == Fate::Open)
    }

    /// A random batch with the producer's next sequence.
    fn produced(&mut self, base_offset: i64, producer_id: i64) -> BatchSpec {
        let batch = self.batch(base_offset);
        let epoch = self.newest(producer_id).map_or(0, |newest| newest.producer_epoch);
        let next =
            |newest: &BatchSpec| newest.base_sequence + newest.last_offset_delta.expect("it is set") + 1;
        let base_sequence = self.newest_data(producer_id).map_or(0, next);
        let attributes = if producer_id <= TRANSACTIONAL_IDS { TRANSACTIONAL } else { 0 };
        BatchSpec { producer_id, producer_epoch: epoch, base_sequence, attributes, ..batch }
    }

    /// A random marker, which sometimes bumps the epoch.
    fn marker(&mut self, base_offset: i64, producer_id: i64) -> BatchSpec {
        let epoch = self.newest(producer_id).map_or(0, |newest| newest.producer_epoch);
        let epoch = epoch + i16::from(self.rng.once_in(4));
        let marker = BatchSpec::marker(base_offset, producer_id, epoch, self.rng.once_in(2), 0);
        BatchSpec { base_timestamp: NOW, last_offset_delta: Some(0), ..marker }
    }

    fn append(&mut self, batch: BatchSpec) {
        self.end = batch.last_offset() + 1;
        self.uncleaned.batches.push(batch.clone());
        self.model.batches.push(batch);
    }

    fn lead(&mut self, mut batch: BatchSpec) {
        let is_marker = batch.attributes & CONTROL != 0;
        if let Some(known) = self.log().producer_state().entry(ProducerId(batch.producer_id)) {
            // The log may remember an epoch whose batches were all compacted or truncated.
            batch.producer_epoch = batch.producer_epoch.max(known.producer_epoch());
            if !is_marker {
                // State below the log start offset may be dropped, so its producer must restart.
                let next = known.last_batch().map_or(0, |last| last.metadata.last_sequence + 1);
                batch.base_sequence = if known.producer_epoch() == batch.producer_epoch { next } else { 0 };
            }
        }
        let origin = if is_marker { AppendOrigin::Coordinator } else { AppendOrigin::Client };
        let request = LeaderRequest { origin, ..request(0, NOW) };
        let mut sent = BatchSpec { base_offset: 0, ..batch.clone() }.encode();
        let info = self.log().append_as_leader(&mut sent, &request).expect("an append").expect("a batch");
        assert_eq!((info.first_offset.0, info.is_duplicate), (batch.base_offset, false));
        self.append(batch);
    }

    /// Picks a transactional producer with or without an open transaction.
    fn pick_id(&mut self, is_open: bool) -> Option<i64> {
        let ids: Vec<i64> = (1..=TRANSACTIONAL_IDS).filter(|id| self.is_open(*id) == is_open).collect();
        (!ids.is_empty()).then(|| *self.rng.pick(&ids))
    }

    /// Retries a producer's newest batch, as after a lost response.
    fn repeat(&mut self) -> Option<&'static str> {
        let id = 1 + self.below(IDS);
        let newest = self.newest_data(id).filter(|newest| newest.base_offset >= self.start)?.clone();
        let count = newest.last_offset_delta.expect("it is set") + 1;
        let records = (0..count).map(|delta| RecordSpec::new(delta, b"k".to_vec(), None)).collect();
        let again =
            BatchSpec { base_offset: 0, base_timestamp: NOW, max_timestamp: None, records, ..newest.clone() };
        let appended = self.log().append_as_leader(&mut again.encode(), &request(0, NOW));
        let info = appended.expect("an answer").expect("a batch").info;
        assert_eq!((info.first_offset.0, info.is_duplicate), (newest.base_offset, true));
        Some("repetition")
    }

    /// Sends a batch with an old epoch.
    fn fenced(&mut self) -> Option<&'static str> {
        let id = 1 + self.below(TRANSACTIONAL_IDS);
        let newest =
            self.newest(id).filter(|newest| newest.base_offset >= self.start && newest.producer_epoch > 0)?;
        let producer_epoch = newest.producer_epoch - 1;
        let batch = BatchSpec { producer_epoch, base_offset: 0, ..self.produced(0, id) };
        let refused = self.log().append_as_leader(&mut batch.encode(), &request(0, NOW)).expect_err("fenced");
        let is_fenced =
            matches!(refused, AppendError::Producer(ProducerRejection::InvalidProducerEpoch { .. }));
        assert!(is_fenced, "{refused}");
        Some("fenced")
    }

    /// Appends several batches of all kinds as a follower, sometimes with gaps.
    fn follow(&mut self) -> &'static str {
        let (before, mut bytes) = (self.end, Vec::new());
        for _ in 0..2 + self.below(3) {
            let at = self.end + if self.rng.once_in(5) { self.below(6) } else { 0 };
            // Use few producers, so that one has several transactions in an append.
            let id = 1 + self.below(4);
            let batch = if self.is_open(id) && self.rng.once_in(2) {
                self.marker(at, id)
            } else if self.rng.once_in(5) {
                self.batch(at)
            } else {
                self.produced(at, id)
            };
            bytes.extend(batch.encode());
            self.append(batch);
        }
        let info = self.log().append_as_follower(&bytes, i32::MAX, NOW).expect("an append").expect("batches");
        assert!(info.first_offset.0 >= before && info.last_offset.0 == self.end - 1);
        "follower"
    }

    // ---- steps ----

    pub(crate) fn step(&mut self) {
        let end = self.end;
        let did = match self.below(32) {
            0..=7 => {
                let id = 1 + self.below(TRANSACTIONAL_IDS);
                let batch = self.produced(end, id);
                self.lead(batch);
                Some("transaction")
            }
            8 => {
                let batch = self.batch(end);
                self.lead(batch);
                Some("plain")
            }
            9..=10 => {
                let id = TRANSACTIONAL_IDS + 1 + self.below(IDS - TRANSACTIONAL_IDS);
                let batch = self.produced(end, id);
                self.lead(batch);
                Some("idempotent")
            }
            11..=15 => self.pick_id(true).map(|id| {
                let marker = self.marker(end, id);
                self.lead(marker);
                "marker"
            }),
            16 => self.pick_id(false).map(|id| {
                let marker = self.marker(end, id);
                self.lead(marker);
                "marker again"
            }),
            17 => self.repeat(),
            18 => self.fenced(),
            19..=21 => Some(self.follow()),
            22 => {
                self.log().roll(NOW).expect("rolled");
                Some("roll")
            }
            23 => {
                let up_to = self.below(end + 1);
                self.log().flush(Offset(up_to)).expect("flushed");
                Some("flush")
            }
            24..=26 => {
                let to = self.high_watermark + self.below(end - self.high_watermark + 1);
                self.high_watermark = to;
                assert_eq!(self.log().update_high_watermark(Offset(to)).expect("an offset").0, to);
                Some("high watermark")
            }
            27 => self.truncate(),
            28 => {
                let to = self.start + self.below((self.high_watermark - self.start) / 4 + 1);
                assert_eq!(
                    self.log().increment_log_start_offset(Offset(to)).expect("moved"),
                    to > self.start
                );
                self.start = to;
                if self.rng.once_in(2) {
                    self.log().delete_old_segments(NOW).expect("deleted");
                }
                Some("log start")
            }
            29 => {
                let is_clean = self.rng.once_in(2);
                let recovery_point = self.close(is_clean);
                self.lose_files();
                self.open(is_clean, recovery_point);
                Some(if is_clean { "clean restart" } else { "unclean restart" })
            }
            _ => self.compact(),
        };
        if let Some(did) = did {
            self.count(did);
        }
    }

    /// Truncates the log after one of its last batches.
    fn truncate(&mut self) -> Option<&'static str> {
        let ends = self.model.batches.iter().rev().take(12).map(|batch| batch.last_offset() + 1);
        let ends: Vec<i64> = ends.filter(|end| *end >= self.start).collect();
        let to = *self.rng.pick(ends.get(..).filter(|ends| !ends.is_empty())?);
        assert_eq!(self.log().truncate_to(Offset(to), NOW).expect("truncated"), to < self.end);
        if to < self.end {
            self.known_from = self.start;
        }
        self.model.batches.retain(|batch| batch.last_offset() < to);
        self.uncleaned.batches.retain(|batch| batch.last_offset() < to);
        (self.end, self.high_watermark) = (to, self.high_watermark.min(to));
        Some("truncation")
    }

    /// Closes or abandons the log. Returns its recovery point or an older one.
    fn close(&mut self, is_clean: bool) -> Offset {
        let log = self.log.take().expect("an open log");
        if is_clean {
            log.close().expect("closed");
        }
        let point = log.recovery_point();
        if self.rng.once_in(2) { point } else { Offset(self.below(point.0 + 1)) }
    }

    /// Opens the log, sometimes with a stale high watermark.
    fn open(&mut self, is_clean: bool, recovery_point: Offset) {
        if self.rng.once_in(3) {
            self.high_watermark = self.start + self.below(self.high_watermark - self.start + 1);
        }
        let from = LogState {
            recovery_point,
            log_start_offset: Some(Offset(self.start)),
            high_watermark: Some(Offset(self.high_watermark)),
            ..state(is_clean)
        };
        let (log, report) = self.dir.open_as(&self.config, &from);
        assert!(!report.lost_records(), "{report:?}");
        assert_eq!((log.log_end_offset().0, log.high_watermark().0), (self.end, self.high_watermark));
        // Crash recovery rebuilds the indexes after the recovery point.
        self.lacks_indexes &= is_clean || recovery_point > Offset(0);
        self.known_from = self.start;
        self.log = Some(log);
    }

    fn lose_files(&mut self) {
        let names = self.dir.with_suffix(".txnindex");
        if let (Some(Bug::ForeignEntry), Some(name)) = (self.bug, names.first())
            && names.len() > 1
        {
            self.dir.edit(name, |bytes| {
                let Some(last) = bytes.len().checked_sub(34) else { return };
                let marker = i64::from_be_bytes(bytes[last + 18..last + 26].try_into().expect("eight bytes"));
                bytes.extend(index_file(&[[99, marker, marker + 1, marker + 2]]));
            });
            return;
        }
        // Without the abort counts, a lost transaction index goes unnoticed.
        let suffixes = [".txnindex", ".snapshot", "abort-counts"];
        let lost: Vec<&str> = suffixes.into_iter().filter(|_| self.rng.once_in(3)).collect();
        for suffix in lost {
            let names = self.dir.with_suffix(suffix);
            names.iter().for_each(|name| self.dir.remove(name));
            self.lacks_indexes |= suffix == ".txnindex" && !names.is_empty();
            self.count("lost files");
        }
    }

    /// Closes the log and compacts the segments below the last stable offset.
    fn compact(&mut self) -> Option<&'static str> {
        let bases: Vec<i64> = self.log().segment_base_offsets().iter().map(|base| base.0).collect();
        let stable = self.log().last_stable_offset().0;
        let count = bases.iter().skip(1).take_while(|base| **base <= stable).count();
        let end = bases[count];
        if count == 0 {
            return None;
        }
        let recovery_point = self.close(true);
        self.model.compact(bases[0], end, &mut self.rng);
        let makes_indexes = self.rng.once_in(2);
        for (number, base) in bases[..count].iter().enumerate() {
            let inside = self
                .model
                .batches
                .iter()
                .filter(|batch| (*base..bases[number + 1]).contains(&batch.base_offset));
            self.dir.put(log_name(*base), &inside.clone().flat_map(BatchSpec::encode).collect::<Vec<u8>>());
            for suffix in &DERIVED_FILES[..2] {
                let name = format!("{base:020}{suffix}");
                // Missing indexes trigger recovery; empty ones make lookups take the slow path.
                if makes_indexes { self.dir.put(name, b"") } else { self.dir.remove(name) }
            }
            // An entry stays as long as its marker does.
            let name = format!("{base:020}.txnindex");
            if self.dir.names().contains(&name) {
                let markers: Vec<i64> =
                    inside.filter(|b| commits(b).is_some()).map(|b| b.base_offset).collect();
                self.dir.edit(name, |bytes| {
                    let entries = bytes.chunks(34).filter(|entry| {
                        let marker = entry[18..26].try_into().expect("eight bytes");
                        markers.contains(&i64::from_be_bytes(marker))
                    });
                    *bytes = entries.collect::<Vec<_>>().concat();
                });
            }
        }
        self.lose_files();
        self.open(true, recovery_point);
        Some("compaction")
    }
}
