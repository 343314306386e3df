//! Compares producer state with the reference model on random appends of every origin, markers, retries, truncations,
//! snapshots, expiration and verification.
//!
//! A [`Pair`] holds both. [`Pair::step`] applies one random [`Step`] to them and compares their answers, and [`Pair::check`]
//! then compares their whole state. Many requests are invalid on purpose, so that rejections are compared too.

use std::collections::{BTreeMap, HashMap};

use redrive::batch::BatchFrame;
use redrive::internals::{CompletedTransaction, ProducerAppendOrigin, ReplayRange};
use redrive::producer_state::{ProducerSnapshot, ProducerStateManager, VerificationGuard};
use redrive::types::{Offset, ProducerId};
use redrive_tests::logs::{BatchSpec, CONTROL, Rng, TRANSACTIONAL};
use redrive_tests::models::producer_state::{Batch, Entry, Kind, Origin, ProducerModel, Remembered, Verdict};
use redrive_tests::scale::scaled;

const SEEDS: u64 = 160;
const STEPS: usize = 300;
const EXPIRATION_MS: i64 = 400;
const TIMEOUT_MS: i64 = 100;
const PRODUCERS: u64 = 5;
/// The batches of each producer that are kept to detect duplicates.
const RETAINED_BATCHES: usize = 5;
/// A transaction is late this long after its timeout.
const LATE_AFTER_MS: i64 = 300_000;

#[derive(Clone, Copy)]
enum Step {
    Append,
    RaiseHighWatermark,
    Verify,
    Expire,
    Snapshot,
    Truncate,
    RaiseLogStart,
    SwitchVerification,
}

/// A request's epoch, relative to its producer's.
#[derive(Clone, Copy)]
enum Epoch {
    Next,
    Previous,
    RarelyMax,
    Same,
}

/// The first sequence of a batch. A choice that does not apply to the producer counts as `Next`.
#[derive(Clone, Copy)]
enum Sequence {
    Arbitrary,
    Retry,
    FirstNearMax,
    Next,
}

fn encode(batch: &Batch) -> Vec<u8> {
    let transactional = if batch.transactional { TRANSACTIONAL } else { 0 };
    let spec = match batch.kind {
        Kind::Marker { committed, coordinator_epoch } => BatchSpec {
            base_timestamp: batch.time,
            ..BatchSpec::marker(batch.base, batch.producer_id, batch.epoch, committed, coordinator_epoch)
        },
        kind => BatchSpec {
            base_offset: batch.base,
            last_offset_delta: Some((batch.last - batch.base).try_into().expect("small")),
            attributes: transactional | if kind == Kind::Data { 0 } else { CONTROL },
            producer_id: batch.producer_id,
            producer_epoch: batch.epoch,
            base_sequence: batch.sequence,
            base_timestamp: batch.time,
            max_timestamp: Some(batch.time),
            ..BatchSpec::default()
        },
    };
    spec.encode()
}

/// The engine's state, the reference model and the log they describe.
struct Pair {
    state: ProducerStateManager,
    model: ProducerModel,
    log: Vec<Batch>,
    /// The engine's and the model's snapshot, by offset.
    snapshots: BTreeMap<i64, (ProducerSnapshot, Vec<Entry>)>,
    /// The model's number for each of the engine's guards.
    guards: HashMap<VerificationGuard, usize>,
    end: i64,
    high_watermark: i64,
    log_start: i64,
    now: i64,
    rng: Rng,
    /// How often each outcome has occurred.
    seen: BTreeMap<&'static str, usize>,
}

impl Pair {
    fn new(seed: u64) -> Self {
        let mut state = ProducerStateManager::new(EXPIRATION_MS);
        // The engine stores idle producers in a compact form. With a low limit, they keep moving in and out of it.
        state.set_active_min([1024, 0, 1, 0, 3][seed as usize % 5]);
        Self {
            state,
            model: ProducerModel::new(EXPIRATION_MS),
            log: Vec::new(),
            snapshots: BTreeMap::new(),
            guards: HashMap::new(),
            end: 0,
            high_watermark: 0,
            log_start: 0,
            now: 1000,
            rng: Rng::new(seed),
            seen: BTreeMap::new(),
        }
    }

    fn below(&mut self, bound: i64) -> i64 {
        self.rng.below(bound.unsigned_abs()).cast_signed()
    }

    fn model_entry(&self, producer_id: i64) -> Option<Entry> {
        self.model.entries().into_iter().find(|entry| entry.producer_id == producer_id)
    }

    fn draw_epoch(&mut self, known: i16) -> i16 {
        let choices = [(Epoch::Next, 1), (Epoch::Previous, 1), (Epoch::RarelyMax, 1), (Epoch::Same, 9)];
        match self.rng.pick_weighted(&choices) {
            Epoch::Next => known.saturating_add(1).max(0),
            Epoch::Previous => known.saturating_sub(1).max(0),
            Epoch::RarelyMax if self.rng.once_in(20) => i16::MAX,
            Epoch::RarelyMax | Epoch::Same => known.max(0),
        }
    }

    fn draw_data(&mut self, base: i64, origin: Origin) -> Batch {
        let producer_id = self.below(PRODUCERS.cast_signed());
        let entry = self.model_entry(producer_id);
        let epoch = self.draw_epoch(entry.as_ref().map_or(-1, |entry| entry.epoch));
        let records = 1 + self.below(4);
        let is_open = entry.as_ref().is_some_and(|entry| entry.open.is_some());
        let mut batch = Batch {
            producer_id,
            epoch,
            sequence: 0,
            base,
            last: base + records - 1,
            time: self.now - self.below(40),
            // A non-transactional batch in an open transaction must be rejected.
            transactional: if is_open { !self.rng.once_in(15) } else { self.rng.once_in(2) },
            kind: Kind::Data,
        };

        let batches = entry.map(|entry| entry.batches).unwrap_or_default();
        let choices = [
            (Sequence::Arbitrary, 1),
            (Sequence::Retry, 2),
            (Sequence::FirstNearMax, 1),
            (Sequence::Next, 6),
        ];
        batch.sequence = match (self.rng.pick_weighted(&choices), batches.last()) {
            (Sequence::Arbitrary, _) => i32::try_from(self.below(6)).expect("small"),
            (Sequence::Retry, Some(_)) => {
                // Retry one of the last seven batches. Only five are retained.
                let back = self.rng.below(batches.len().min(7) as u64) as usize;
                let old = batches[batches.len() - 1 - back];
                batch.last = base + (old.last - old.first);
                old.first_sequence
            }
            (_, Some(last)) if last.last_sequence != i32::MAX => last.last_sequence + 1,
            (Sequence::FirstNearMax, None) => i32::MAX - 3,
            // The producer has no batch yet, or its sequence wraps.
            _ => 0,
        };

        if origin == Origin::Client {
            // Validation rejects a client's batch without a sequence earlier.
            batch.sequence = batch.sequence.max(0);
        } else if self.rng.once_in(4) {
            batch.sequence = -1;
        }
        batch
    }

    fn draw_marker(&mut self, base: i64) -> Batch {
        let producer_id = self.below(PRODUCERS.cast_signed());
        let entry = self.model_entry(producer_id);
        let epoch = entry.as_ref().map_or(0, |entry| entry.epoch);
        let coordinator_epoch = entry.map_or(0, |entry| entry.coordinator_epoch);

        // A marker of an older coordinator may be fenced.
        let epoch_change = *self.rng.pick(&[0, 0, 1, 1, -1, -1]);
        let kind = match self.rng.once_in(20) {
            true => Kind::EmptyControl,
            false => Kind::Marker {
                committed: self.rng.once_in(2),
                coordinator_epoch: (coordinator_epoch + epoch_change).max(0),
            },
        };
        let epoch = self.draw_epoch(epoch);
        let time = self.now - self.below(40);
        Batch { producer_id, epoch, sequence: -1, base, last: base, time, transactional: true, kind }
    }

    fn append_random_batches(&mut self) {
        let origin = self.rng.pick_weighted(&[
            (Origin::Client, 5),
            (Origin::Coordinator, 2),
            (Origin::Replication, 3),
        ]);
        let count = match origin {
            Origin::Replication => 1 + self.below(6),
            Origin::Client | Origin::Coordinator => *self.rng.pick(&[1, 1, 1, 1, 1, 1, 1, 2]),
        };

        let mut batches: Vec<Batch> = Vec::new();
        for _ in 0..count {
            let base = batches.last().map_or(self.end, |batch| batch.last + 1);
            let is_marker = match origin {
                Origin::Client => false,
                Origin::Coordinator => self.rng.once_in(2),
                Origin::Replication => self.rng.once_in(3),
            };
            let batch = if is_marker { self.draw_marker(base) } else { self.draw_data(base, origin) };
            batches.push(batch);
        }

        // Transaction versions 3 and -1 are unknown.
        let version = *self.rng.pick(&[0, 1, 2, 2, 2, 2, 3, -1]);

        // The request usually carries the guard of its first batch's producer, if there is one.
        let verification = self.state.verification_state_entry(ProducerId(batches[0].producer_id));
        let guard = verification.map(|entry| entry.guard).filter(|_| !self.rng.once_in(5));
        self.append(&batches, origin, guard, version);
    }

    /// Offers the batches to the engine and the model, compares their verdicts, and applies an accepted append.
    fn append(&mut self, batches: &[Batch], origin: Origin, guard: Option<VerificationGuard>, version: i16) {
        let before = format!("{:?}", self.state.snapshot());
        let expected = self.model.append(batches, origin, guard.map(|guard| self.guards[&guard]), version);

        let mut analysis = self.state.begin_analysis(match origin {
            Origin::Client => ProducerAppendOrigin::Client,
            Origin::Coordinator => ProducerAppendOrigin::Coordinator,
            Origin::Replication => ProducerAppendOrigin::Replication,
        });
        let mut verdict = Verdict::Accepted;
        for batch in batches {
            let bytes = encode(batch);
            let frame = BatchFrame::new(&bytes).expect("a batch");
            verdict = match self.state.analyze_batch(&mut analysis, &frame, guard, version) {
                Ok(None) => Verdict::Accepted,
                Ok(Some(same)) => Verdict::Duplicate(same.first_offset.0, same.last_offset.0, same.timestamp),
                Err(rejection) => Verdict::Refused(rejection.error_name()),
            };
            if verdict != Verdict::Accepted {
                break;
            }
        }
        assert_eq!(verdict, expected, "{origin:?}, {batches:?}");
        assert_eq!(format!("{:?}", self.state.snapshot()), before, "an analysis changes nothing");

        let name = match verdict {
            Verdict::Accepted => "accepted",
            Verdict::Duplicate(..) => "duplicate",
            Verdict::Refused(name) => name,
        };
        *self.seen.entry(name).or_default() += 1;

        if verdict == Verdict::Accepted {
            let first = self.end;
            let end = batches.last().expect("a batch").last + 1;
            self.end = end;
            self.log.extend(batches);
            let completed = self.state.apply_analysis(analysis, Offset(end));
            self.check_completed(&completed, first);
            for transaction in &completed {
                assert!(self.state.complete_transaction(transaction));
                assert!(!self.state.complete_transaction(transaction), "a transaction completes only once");
            }
        }
    }

    /// Checks the transactions whose markers are at or after `first`.
    fn check_completed(&mut self, completed: &[CompletedTransaction], first: i64) {
        let mut expected = Vec::new();
        for transaction in self.model.transactions() {
            let Some((marker, is_aborted)) = transaction.marker else { continue };
            if marker >= first {
                expected.push(CompletedTransaction {
                    producer_id: ProducerId(transaction.producer_id),
                    first_offset: Offset(transaction.first),
                    last_offset: Offset(marker),
                    is_aborted,
                    last_stable_offset: Offset(self.model.stable_at_marker(marker)),
                });
            }
        }
        expected.sort_by_key(|transaction| transaction.last_offset);

        *self.seen.entry("ended").or_default() += expected.len();
        assert_eq!(completed, expected);
    }

    /// Truncates the log at a random batch boundary, and rebuilds both states.
    fn truncate(&mut self) {
        let boundaries: Vec<i64> = self.log.iter().map(|batch| batch.last + 1).collect();
        let end = match boundaries.is_empty() || self.rng.once_in(3) {
            true => self.end,
            false => *self.rng.pick(&boundaries),
        };
        if end < self.log_start {
            return;
        }

        // Drop the snapshots and batches outside the new log.
        let offsets: Vec<_> = self.snapshots.keys().map(|&offset| Offset(offset)).collect();
        let reload = self.state.plan_reload(&offsets, Offset(self.log_start), Offset(end));
        self.snapshots.retain(|offset, _| !reload.outside.contains(&Offset(*offset)));
        assert!(self.snapshots.keys().all(|&offset| offset > self.log_start && offset <= end));
        self.log.retain(|batch| batch.base < end);
        self.end = end;
        self.high_watermark = self.high_watermark.min(end);

        // Load the newest snapshot that is left.
        let newest = self.snapshots.last_key_value().map(|(&offset, _)| Offset(offset));
        assert_eq!(reload.candidates.first().copied(), newest);
        let mut from = self.log_start;
        match newest {
            Some(offset) => {
                let (snapshot, entries) = &self.snapshots[&offset.0];
                self.state.load_snapshot(snapshot, offset, self.now);
                self.model.load(entries, self.now);
                from = offset.0;
            }
            None => self.model.load(&[], self.now),
        }

        // Replay the batches after it.
        let range = ReplayRange::new(&self.state, Offset(self.log_start), Offset(end));
        assert_eq!(range.from, Offset(from));
        assert_eq!(range.is_empty(), end <= from);
        for batch in self.log.clone() {
            assert_eq!(range.contains(Offset(batch.base), Offset(batch.last)), batch.base >= from);
            if batch.base >= from {
                let bytes = encode(&batch);
                let frame = BatchFrame::new(&bytes).expect("a batch");
                let completed = self.state.replay_batch(&frame).expect("it is in the log");
                assert_eq!(self.model.append(&[batch], Origin::Replication, None, 0), Verdict::Accepted);
                self.check_completed(completed.as_slice(), batch.base);
            }
        }
        self.state.set_map_end_offset(Offset(end));
        *self.seen.entry("reloaded").or_default() += 1;
    }

    fn verify(&mut self) {
        let producer_id = self.below(PRODUCERS.cast_signed());
        let known = self.model_entry(producer_id).map_or(0, |entry| entry.epoch);
        let epoch = self.draw_epoch(known);
        let sequence = i32::try_from(self.below(4)).expect("small");
        let bump = self.rng.once_in(2);

        let expected = self.model.verify(producer_id, sequence, epoch, bump, self.now);
        let guard = self.state.start_verification(ProducerId(producer_id), sequence, epoch, bump, self.now);
        match (expected, guard) {
            (Ok(Some(number)), Ok(Some(guard))) => {
                assert_eq!(*self.guards.entry(guard).or_insert(number), number);
            }
            (Ok(None), Ok(None)) => {}
            (Err(name), Err(rejection)) => assert_eq!(name, rejection.error_name()),
            (expected, guard) => panic!("{expected:?} but {guard:?}"),
        }
    }

    fn raise_high_watermark(&mut self) {
        self.high_watermark += self.below(self.end - self.high_watermark + 1);
        self.state.on_high_watermark_updated(Offset(self.high_watermark));
        self.model.replicated(self.high_watermark);
    }

    fn expire(&mut self) {
        let before = self.model.entries().len();
        self.model.expire(self.now);
        let removed = before - self.model.entries().len();
        assert_eq!(self.state.remove_expired(self.now), removed);
        *self.seen.entry("expired").or_default() += removed;
    }

    fn take_snapshot(&mut self) {
        let newest = self.snapshots.last_key_value().map(|(&offset, _)| Offset(offset));
        assert_eq!(self.state.is_snapshot_due(newest), self.end > newest.map_or(0, |newest| newest.0));

        let file = self.state.snapshot().encode().expect("few producers");
        let snapshot = ProducerSnapshot::parse(&file).expect("just made");
        self.snapshots.insert(self.end, (snapshot, self.model.snapshot()));
    }

    fn sometimes_raise_log_start(&mut self) {
        let boundary = self.log.iter().map(|batch| batch.last + 1);
        let boundaries: Vec<_> = boundary.filter(|&boundary| boundary <= self.high_watermark).collect();
        if self.rng.once_in(4) && !boundaries.is_empty() {
            self.log_start = self.log_start.max(*self.rng.pick(&boundaries));
            self.state.on_log_start_raised(Offset(self.log_start));
            self.model.replicated(self.log_start);
        }
    }

    fn switch_verification(&mut self) {
        let is_on = self.rng.once_in(2);
        self.state.set_transaction_verification(is_on);
        self.model.verifies = is_on;
    }

    fn step(&mut self) {
        self.now += self.below(12);
        let steps = [
            (Step::Append, 14),
            (Step::RaiseHighWatermark, 2),
            (Step::Verify, 2),
            (Step::Expire, 1),
            (Step::Snapshot, 2),
            (Step::Truncate, 1),
            (Step::RaiseLogStart, 1),
            (Step::SwitchVerification, 1),
        ];
        match self.rng.pick_weighted(&steps) {
            Step::Append => self.append_random_batches(),
            Step::RaiseHighWatermark => self.raise_high_watermark(),
            Step::Verify => self.verify(),
            Step::Expire => self.expire(),
            Step::Snapshot => self.take_snapshot(),
            Step::Truncate => self.truncate(),
            Step::RaiseLogStart => self.sometimes_raise_log_start(),
            Step::SwitchVerification => self.switch_verification(),
        }
    }

    fn check(&self) {
        self.check_producers();
        self.check_transactions();
        self.check_verifications();
    }

    fn check_producers(&self) {
        // The model remembers every batch, and the engine only the newest ones.
        let mut expected = self.model.entries();
        for entry in &mut expected {
            let forgotten = entry.batches.len().saturating_sub(RETAINED_BATCHES);
            entry.batches.drain(..forgotten);
        }

        let mut entries: Vec<_> = self
            .state
            .entries()
            .map(|entry| Entry {
                producer_id: entry.producer_id().0,
                epoch: entry.producer_epoch(),
                coordinator_epoch: entry.coordinator_epoch(),
                time: entry.last_timestamp(),
                open: entry.current_txn_first_offset().map(|offset| offset.0),
                batches: entry
                    .batches()
                    .map(|batch| Remembered {
                        first_sequence: match batch.metadata.last_sequence {
                            -1 => -1,
                            _ => batch.metadata.first_sequence(),
                        },
                        last_sequence: batch.metadata.last_sequence,
                        first: batch.metadata.first_offset().0,
                        last: batch.metadata.last_offset.0,
                        time: batch.timestamp,
                    })
                    .collect(),
            })
            .collect();
        entries.sort_by_key(|entry| entry.producer_id);
        assert_eq!(entries, expected);
        assert_eq!(self.state.len(), expected.len());
    }

    fn check_transactions(&self) {
        let number = |offset: Option<Offset>| offset.map(|offset| offset.0);
        let (undecided, unstable) = self.model.first_offsets();
        assert_eq!(number(self.state.first_undecided_offset()), undecided);
        assert_eq!(number(self.state.first_unstable_offset()), unstable);

        let stable = unstable.unwrap_or(i64::MAX).max(self.log_start).min(self.high_watermark);
        let high_watermark = Offset(self.high_watermark);
        let log_start = Offset(self.log_start);
        assert_eq!(self.state.last_stable_offset(high_watermark, log_start).0, stable);

        let open: Vec<_> =
            self.state.ongoing_transactions().map(|one| (one.first_offset.0, one.producer_id.0)).collect();
        let transactions = self.model.transactions();
        let expected = transactions.iter().filter(|one| one.marker.is_none());
        assert_eq!(open, expected.map(|one| (one.first, one.producer_id)).collect::<Vec<_>>());

        // At the second time, only the transactions that are older than 20 ms are late.
        for now in [self.now, self.now + LATE_AFTER_MS + TIMEOUT_MS - 20] {
            assert_eq!(self.state.has_late_transaction(now, TIMEOUT_MS), self.model.is_late(now, TIMEOUT_MS));
        }
    }

    fn check_verifications(&self) {
        let mut verifications = self.model.verifications().into_iter();
        for producer_id in 0..PRODUCERS.cast_signed() {
            if let Some(entry) = self.state.verification_state_entry(ProducerId(producer_id)) {
                let expected = verifications.next().expect("one more");
                assert_eq!(producer_id, expected.producer_id);
                assert_eq!(entry.timestamp, expected.began);
                assert_eq!(self.guards[&entry.guard], expected.guard);
                assert_eq!(entry.lowest_sequence, expected.lowest);
                assert_eq!(entry.epoch, expected.epoch);
                assert_eq!(entry.supports_epoch_bump, expected.bump);
            }
        }
        assert_eq!(verifications.next(), None);
    }
}

#[test]
fn producer_state_matches_the_model_after_every_random_step() {
    let mut seen: BTreeMap<&str, usize> = BTreeMap::new();
    for seed in 0..scaled(SEEDS / 8, SEEDS) {
        let mut pair = Pair::new(seed);
        for step in 0..STEPS {
            let what = format!("seed {seed}, step {step}");
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                pair.step();
                pair.check();
            }));
            result.unwrap_or_else(|_| panic!("{what}"));
        }
        pair.seen.iter().for_each(|(what, times)| *seen.entry(what).or_default() += times);
    }

    // Every outcome must be frequent, or the comparison would prove little.
    for (what, min) in [
        ("accepted", 5000),
        ("duplicate", 200),
        ("INVALID_PRODUCER_EPOCH", 300),
        ("OUT_OF_ORDER_SEQUENCE_NUMBER", 300),
        ("INVALID_TXN_STATE", 300),
        ("TRANSACTION_COORDINATOR_FENCED", 100),
        ("UNKNOWN_SERVER_ERROR", 100),
        ("ended", 1000),
        ("expired", 50),
        ("reloaded", 300),
    ] {
        assert!(seen.get(what).is_some_and(|&times| times >= scaled(min / 10, min)), "{what}: {seen:?}");
    }
}

#[test]
fn many_idle_producers_with_extreme_values_have_the_same_state_as_active_ones() {
    for seed in 0..scaled(4, 100) {
        let mut rng = Rng::new(seed);

        // The first state keeps few producers active, and the second all of them.
        let mut states = [[0, 7, 40, 128][seed as usize % 4], 10_000].map(|active| {
            let mut state = ProducerStateManager::new(EXPIRATION_MS);
            state.set_active_min(active);
            state
        });

        for step in 0..4000 {
            // The values span the range of each field, all of which the compact form must preserve.
            let number = rng.below(1500).cast_signed();
            let batch = Batch {
                producer_id: *rng.pick(&[number % 40, number, number << 40, i64::MAX - number]),
                epoch: *rng.pick(&[0, 0, 0, 0, 0, 0, 1, i16::MAX]),
                sequence: *rng.pick(&[-1, 0, 200, i32::MAX]),
                base: step << 40,
                last: (step << 40) + number,
                time: *rng.pick(&[-1, step, step, step + 2000, i64::MAX]),
                transactional: false,
                kind: Kind::Data,
            };
            let bytes = encode(&batch);
            for state in &mut states {
                state.replay_batch(&BatchFrame::new(&bytes).expect("a batch")).expect("a valid batch");
            }

            if step % 500 == 499 {
                let [idle, active] = states.each_mut().map(|state| {
                    let removed = state.remove_expired(step);
                    let entries = state.snapshot().entries.into_iter().map(|entry| {
                        let view = state.entry(entry.producer_id).expect("a producer");
                        (entry, Vec::from_iter(view.batches().copied()))
                    });
                    (removed, state.len(), Vec::from_iter(entries))
                });
                assert!(idle == active, "seed {seed}, step {step}");
            }
        }
    }
}
