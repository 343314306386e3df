//! Table-driven tests of the state machine of one transactional id, and their interpreter.
//!
//! `fixtures/cases/coordinator.json` has one group per test. A group maps a sentence to a list of runs. Each run is a
//! list of steps on a fresh coordinator. Initial records come from the test log writer, and appended records are read
//! by the reference parser.
//!
//! # Setup
//!
//! | key | meaning | default |
//! |---|---|---|
//! | `given` | the record that the coordinator loads | none |
//! | `set` | `featureLevel`, `timeoutMax`, `expiration`, `twoPhaseCommit`, `nextPid`, `allocatorFails` | level 2, next id 100 |
//! | `at` | the time in ms, from this step on | 1000 |
//!
//! A `given` record defaults to `pid` 10, `epoch` 1, `previous` equal to `pid`, `clientVersion` 2, `timeout` 60000, and
//! `start` and `update` 500. An open or prepared transaction has the partition `t-0`.
//!
//! # Actions
//!
//! | `do` | action |
//! |---|---|
//! | `init` | InitProducerId, with `timeout`, `twoPhaseCommit` and `keepPrepared`; names no producer by default |
//! | `add` | AddPartitionsToTxn for `partitions` (default `t-0`), or AddOffsetsToTxn for `group` |
//! | `verify` | AddPartitionsToTxn that only verifies `partitions` |
//! | `commit`, `abort` | EndTxn |
//! | `checkTimeout` | abort the transaction if it has timed out |
//! | `fence` | abort it unconditionally |
//! | `markers` | markers succeed for `partitions` (default: all) |
//! | `expire` | remove the id if it has expired |
//! | `acknowledge` | finish a pending append |
//! | `restart` | reload from the last acknowledged record |
//!
//! Requests default to `id` "x", `version` 5, `pid` 10 and `epoch` 1. An append succeeds at once, unless `append` names
//! an error or is `"pending"`.
//!
//! # Expectations
//!
//! | key | compared with | if absent |
//! |---|---|---|
//! | `error` | the response's error | must succeed |
//! | `returns` | the response's producer id and epoch | must be -1, -1 |
//! | `record` | the listed fields of the appended record, or `"tombstone"` | must append nothing |
//! | `missing` | the partitions that `verify` did not find | must be empty |
//! | `state` | the listed fields of the state afterwards; `null` if the id is unknown | not checked |
//! | `marker` | the listed fields of the marker | not checked |
//! | `allocated` | the number of producer ids allocated so far | not checked |
//!
//! After every step, a pending state requires an append or markers in flight.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;

use redrive::coordinator::{
    Completion, CoordinatorConfig, CoordinatorError, Expiry, InitProducerId, InitProducerIdRequest,
    PartitionSet, ProducerIdAndEpoch, Step as Decision, TransactionStateMachine, TransactionVersion,
    TransitMetadata,
};
use redrive::internals::{known, transactional_id};
use redrive::transaction_log::{TransactionState, Value as LogValue, ValueVersion, partition_for};
use redrive::types::ProducerId;
use redrive_tests::logs::{TopicPartitions, TransactionValue};
use redrive_tests::naive::read_value;
use redrive_tests::rows;
use serde_json::{Map, Value, json};

use crate::harness::Answer;
use crate::harness::error_codes::{NO_ERROR, append_failure, code_of};

/// Partitions of the offsets topic.
const OFFSETS_PARTITIONS: NonZero<u32> = NonZero::new(50).unwrap();
/// The epoch that the cases expect in markers.
const COORDINATOR_EPOCH: i32 = 7;

/// A record that is being appended.
enum InFlight {
    Transit(TransitMetadata),
    Tombstone(Expiry),
}

/// A coordinator with one transactional id.
struct Machine {
    transaction: Option<TransactionStateMachine>,
    completion: Option<Completion>,
    in_flight: Option<InFlight>,
    /// The newest value in the log.
    value: Option<Vec<u8>>,
    feature_level: TransactionVersion,
    config: CoordinatorConfig,
    next_producer_id: i64,
    allocated: i64,
    allocator_fails: bool,
    now_ms: i64,
}

/// Returns a numeric field of a step, or its default.
fn number_or(step: &Value, member: &str, default: i64) -> i64 {
    step.get(member).map_or(default, rows::number)
}

fn flag(step: &Value, member: &str) -> bool {
    step.get(member).is_some_and(|value| value.as_bool().expect("a boolean"))
}

/// The producer of a request that names none, except for InitProducerId.
const DEFAULT_PRODUCER: ProducerIdAndEpoch =
    ProducerIdAndEpoch { producer_id: ProducerId(10), producer_epoch: 1 };

fn producer(step: &Value, default: ProducerIdAndEpoch) -> ProducerIdAndEpoch {
    let producer_id = number_or(step, "pid", default.producer_id.0);
    let producer_epoch = number_or(step, "epoch", default.producer_epoch.into());
    ProducerIdAndEpoch { producer_id: ProducerId(producer_id), producer_epoch: producer_epoch as i16 }
}

/// Partitions by topic.
fn topics(partitions: &Value) -> Vec<(String, i32)> {
    let topics = partitions.as_object().unwrap_or_else(|| panic!("invalid partitions: {partitions}"));
    let ids = |(topic, ids): (&String, &Value)| -> Vec<(String, i32)> {
        rows::numbers(ids).into_iter().map(|id| (topic.clone(), id as i32)).collect()
    };
    topics.iter().flat_map(ids).collect()
}

fn partitions(step: &Value) -> PartitionSet {
    topics(step.get("partitions").unwrap_or(&json!({ "t": [0] }))).into_iter().collect()
}

fn show(set: &PartitionSet) -> Value {
    let mut topics: BTreeMap<String, BTreeSet<i32>> = BTreeMap::new();
    for (topic, id) in set.iter() {
        topics.entry(String::from_utf8(topic.to_vec()).expect("a name")).or_default().insert(id);
    }
    json!(topics)
}

/// Returns the fields of a record that a case can compare.
fn record_fields(value: &[u8]) -> Value {
    let entry = read_value(value).expect("a value").expect("a known version");
    json!({
        "state": entry.state, "pid": entry.producer_id, "epoch": entry.producer_epoch,
        "previous": entry.previous_producer_id, "next": entry.next_producer_id,
        "timeout": entry.transaction_timeout_ms, "partitions": entry.partitions,
        "start": entry.start_timestamp_ms, "update": entry.last_update_timestamp_ms,
        "clientVersion": entry.client_transaction_version, "valueVersion": entry.value_version,
    })
}

/// Encodes a `given` record.
pub(crate) fn record(given: &Value) -> Vec<u8> {
    let state: TransactionState = given["state"].as_str().expect("a state").parse().expect("a state");
    let is_open = matches!(state.name(), "Ongoing" | "PrepareCommit" | "PrepareAbort");
    let default = if is_open { json!({ "t": [0] }) } else { json!({}) };
    let mut by_topic: BTreeMap<String, Vec<i32>> = BTreeMap::new();
    for (topic, id) in topics(given.get("partitions").unwrap_or(&default)) {
        by_topic.entry(topic).or_default().push(id);
    }
    let topics = by_topic.into_iter().map(|(topic, partition_ids)| TopicPartitions {
        topic: topic.into_bytes(),
        partition_ids,
        tags: Vec::new(),
    });

    let pid = number_or(given, "pid", 10);
    let tags = [
        (0, number_or(given, "previous", pid).to_be_bytes().to_vec()),
        (1, number_or(given, "next", -1).to_be_bytes().to_vec()),
        (2, (number_or(given, "clientVersion", 2) as i16).to_be_bytes().to_vec()),
    ];

    let is_empty = state == TransactionState::Empty;
    TransactionValue {
        version: 1,
        producer_id: pid,
        producer_epoch: number_or(given, "epoch", 1) as i16,
        transaction_timeout_ms: number_or(given, "timeout", 60_000) as i32,
        status: state.code(),
        partitions: (!is_empty).then(|| topics.collect()),
        last_update_timestamp_ms: number_or(given, "update", 500),
        start_timestamp_ms: number_or(given, "start", if is_empty { -1 } else { 500 }),
        tags: tags.to_vec(),
        trailing: Vec::new(),
    }
    .encode()
}

/// Decodes a value as a load does.
pub(crate) fn load(value: &[u8]) -> TransactionStateMachine {
    let LogValue::Known(fields) = LogValue::parse(value).expect("a value") else {
        panic!("an unknown version")
    };
    TransactionStateMachine::from(&fields.transaction().expect("a transaction").to_metadata())
}

/// Encodes a transaction, and checks that the fast and slow paths agree.
pub(crate) fn encoded(transaction: &TransactionStateMachine, version: ValueVersion) -> Vec<u8> {
    let mut value = Vec::new();
    let mut slow_path = Vec::new();
    transaction.encode(version, &mut value).expect("a value");
    transaction.to_metadata(version).encode(version, &mut slow_path).expect("a value");
    assert_eq!(value, slow_path);
    value
}

impl Default for Machine {
    fn default() -> Self {
        Self {
            transaction: None,
            completion: None,
            in_flight: None,
            value: None,
            feature_level: TransactionVersion::V2,
            config: CoordinatorConfig::default(),
            next_producer_id: 100,
            allocated: 0,
            allocator_fails: false,
            now_ms: 1000,
        }
    }
}

impl Machine {
    /// Reloads the state from the log, as after a failover.
    fn restart(&mut self) {
        self.transaction = self.value.as_deref().map(load);
        self.completion = None;
        self.in_flight = None;
        if let Some(transaction) = self.transaction.as_mut().filter(|t| t.state().is_pending_completion()) {
            self.completion =
                Some(transaction.begin_completion(self.now_ms).expect("a prepared transaction"));
        }
    }

    fn allocate(&mut self) -> Result<ProducerId, CoordinatorError> {
        if self.allocator_fails {
            return Err(CoordinatorError::CoordinatorLoadInProgress);
        }
        self.next_producer_id += 1;
        self.allocated += 1;
        Ok(ProducerId(self.next_producer_id - 1))
    }

    /// Runs an operation, and repeats it with a new producer id if it needs one.
    fn apply(
        &mut self,
        operation: impl Fn(&mut TransactionStateMachine, Option<ProducerId>) -> Result<Decision, CoordinatorError>,
    ) -> Result<Decision, CoordinatorError> {
        match operation(known(self.transaction.as_mut())?, None)? {
            Decision::AllocateProducerId => {
                let fresh = self.allocate()?;
                operation(known(self.transaction.as_mut())?, Some(fresh))
            }
            step => Ok(step),
        }
    }

    fn init(&mut self, step: &Value) -> Result<Decision, CoordinatorError> {
        // An idempotent producer has no transactional id, and gets a producer id without a record.
        if step.get("id") == Some(&Value::Null) {
            return self.allocate().map(|id| Decision::Answer(ProducerIdAndEpoch::first(id)));
        }

        let request = InitProducerIdRequest {
            transaction_timeout_ms: number_or(step, "timeout", 60_000) as i32,
            producer: producer(step, ProducerIdAndEpoch::NONE),
            enable_two_phase_commit: flag(step, "twoPhaseCommit"),
            keep_prepared_transaction: flag(step, "keepPrepared"),
        };
        let id = step.get("id").map_or("x", |id| id.as_str().expect("an id"));
        let request = InitProducerId::new(id.as_bytes(), &request, &self.config)?;

        let now_ms = self.now_ms;
        let feature_level = self.feature_level;
        if self.transaction.is_none() {
            let fresh = self.allocate()?;
            self.transaction = Some(TransactionStateMachine::new(fresh, &request, now_ms));
        }
        self.apply(|transaction, fresh| transaction.init_producer_id(&request, feature_level, fresh, now_ms))
    }

    fn add(&mut self, step: &Value) -> Result<Decision, CoordinatorError> {
        let added: PartitionSet;
        let client;
        if let Some(group) = step.get("group") {
            // AddOffsetsToTxn adds the group's partition of the offsets topic.
            let partition = partition_for(group.as_str().expect("a group").as_bytes(), OFFSETS_PARTITIONS);
            added = [("__consumer_offsets", partition)].into_iter().collect();
            client = TransactionVersion::V0;
        } else {
            added = partitions(step);
            client = TransactionVersion::of_add_partitions_to_txn(number_or(step, "version", 5) as i16);
        }

        let now_ms = self.now_ms;
        self.apply(|transaction, _| {
            transaction.add_partitions(producer(step, DEFAULT_PRODUCER), &added, client, now_ms)
        })
    }

    fn markers(&mut self, step: &Value) -> Decision {
        let transaction = self.transaction.as_mut().expect("a transaction");
        let completion = self.completion.as_ref().expect("a completion that has begun");
        if let Some(expected) = step.get("marker") {
            let marker = completion.marker(COORDINATOR_EPOCH);
            let marker = json!({
                "pid": marker.producer_id.0, "epoch": marker.producer_epoch, "commit": marker.end.committed,
                "coordinatorEpoch": marker.end.coordinator_epoch,
                "version": completion.transaction_version().level(),
                "partitions": show(transaction.partitions()),
            });
            compare(&marker, expected, "the marker");
        }

        let done = step.get("partitions").map_or(transaction.partitions().clone(), |_| partitions(step));
        transaction.remove_partitions(&done).expect("a transaction that waits for markers");
        completion.transit(transaction).map_or(Decision::Answer(ProducerIdAndEpoch::NONE), Decision::Append)
    }

    /// Applies a request or an event.
    fn decide(&mut self, kind: &str, step: &Value) -> Result<Decision, CoordinatorError> {
        let now_ms = self.now_ms;
        let feature_level = self.feature_level;

        // These requests are invalid with a null or empty id.
        if matches!(kind, "add" | "verify" | "commit" | "abort") {
            let id = step.get("id").map_or(Some("x"), Value::as_str);
            transactional_id(id.map(str::as_bytes))?;
        }
        match kind {
            "init" => self.init(step),
            "add" => self.add(step),
            "verify" => {
                let transaction = known(self.transaction.as_ref())?;
                let missing =
                    transaction.verify_partitions(producer(step, DEFAULT_PRODUCER), &partitions(step))?;
                assert_eq!(show(&missing), *step.get("missing").unwrap_or(&json!({})), "missing partitions");
                Ok(Decision::Answer(ProducerIdAndEpoch::NONE))
            }
            "commit" | "abort" => {
                let client = TransactionVersion::of_end_txn(number_or(step, "version", 5) as i16);
                let producer = producer(step, DEFAULT_PRODUCER);
                self.apply(|transaction, fresh| {
                    transaction.end(producer, kind == "commit", client, fresh, now_ms)
                })
            }
            "checkTimeout" if !self.transaction.as_ref().is_some_and(|t| t.is_timed_out(now_ms)) => {
                Ok(Decision::Answer(ProducerIdAndEpoch::NONE))
            }
            "checkTimeout" | "fence" => {
                self.apply(|transaction, fresh| transaction.abort(feature_level, fresh, now_ms))
            }
            "markers" => Ok(self.markers(step)),
            other => panic!("unknown action {other}"),
        }
    }

    /// Acknowledges the record in flight, or fails its append with the named error.
    fn acknowledge(&mut self, failure: Option<&Value>) -> Answer {
        let transaction = self.transaction.as_mut().expect("a transaction");
        match self.in_flight.take().expect("a record in flight") {
            InFlight::Tombstone(expiry) => {
                if transaction.end_expiry(expiry, failure.is_none()) {
                    self.transaction = None;
                    self.value = None;
                }
                Ok(ProducerIdAndEpoch::NONE)
            }
            InFlight::Transit(transit) => {
                if let Some(name) = failure {
                    let error =
                        transaction.fail(&transit, append_failure(name.as_str().expect("an error name")));

                    // Only a retriable error keeps the completion pending.
                    self.completion =
                        self.completion.take().filter(|_| transaction.pending_state().is_some());
                    return Err(error);
                }

                let version = self.feature_level.value_version();
                let value = encoded(transit.target(), version);
                self.value = Some(value);
                let completed = transaction.complete(transit, self.now_ms)?;
                self.completion = completed.completion;
                completed.answer
            }
        }
    }

    fn set(&mut self, settings: &Map<String, Value>) {
        for (name, value) in settings {
            match &name[..] {
                "featureLevel" => {
                    self.feature_level =
                        TransactionVersion::from_level(rows::number(value) as i16).expect("a level");
                }
                "timeoutMax" => self.config.transaction_timeout_ms_max = rows::number(value) as i32,
                "expiration" => self.config.transactional_id_expiration_ms = rows::number(value) as i32,
                "twoPhaseCommit" => self.config.two_phase_commit_enable = value.as_bool().expect("a boolean"),
                "nextPid" => self.next_producer_id = rows::number(value),
                "allocatorFails" => self.allocator_fails = value.as_bool().expect("a boolean"),
                other => panic!("unknown setting {other}"),
            }
        }
    }

    /// Returns the fields of the state that a case can compare.
    fn state(&self) -> Value {
        let Some(transaction) = &self.transaction else { return Value::Null };
        let mut state = record_fields(&encoded(transaction, ValueVersion::V1));
        state["lastEpoch"] = json!(transaction.last_producer_epoch());
        state["pending"] = json!(transaction.pending_state().map(TransactionState::name));
        state["fenceFailed"] = json!(transaction.has_failed_epoch_fence());
        state["partitions"] = show(transaction.partitions());
        state
    }

    /// Runs a step and checks its expectations.
    fn step(&mut self, step: &Value) {
        self.now_ms = number_or(step, "at", self.now_ms);
        if let Some(settings) = step.get("set") {
            self.set(settings.as_object().expect("settings"));
        }
        if let Some(given) = step.get("given") {
            self.value = (!given.is_null()).then(|| record(given));
            self.restart();
        }

        let (appended, answer) = self.perform(step);
        self.check(step, &appended, answer);
    }

    /// Runs a step's action. Returns the record that it appended, or null, and its response.
    fn perform(&mut self, step: &Value) -> (Value, Answer) {
        let mut appended = Value::Null;
        let answer = match step.get("do").map(|kind| kind.as_str().expect("a step")) {
            None => Ok(ProducerIdAndEpoch::NONE),
            Some("restart") => {
                self.restart();
                Ok(ProducerIdAndEpoch::NONE)
            }
            Some("acknowledge") => self.acknowledge(step.get("append")),
            Some("expire") => {
                let transaction = self.transaction.as_mut().expect("a transaction");
                match transaction.expire(&self.config, self.now_ms) {
                    None => Ok(ProducerIdAndEpoch::NONE),
                    Some(expiry) => {
                        appended = json!("tombstone");
                        self.in_flight = Some(InFlight::Tombstone(expiry));
                        self.finish_append(step)
                    }
                }
            }
            Some(kind) => match self.decide(kind, step) {
                Ok(Decision::Append(transit)) => {
                    appended = record_fields(&encoded(transit.target(), self.feature_level.value_version()));
                    self.in_flight = Some(InFlight::Transit(transit));
                    self.finish_append(step)
                }
                Ok(Decision::Answer(answer)) => Ok(answer),
                Ok(Decision::AllocateProducerId) => panic!("a second producer id was requested"),
                Err(error) => Err(error),
            },
        };
        (appended, answer)
    }

    fn check(&self, step: &Value, appended: &Value, answer: Answer) {
        compare(appended, step.get("record").unwrap_or(&Value::Null), "the record");

        let code = answer.as_ref().err().map_or(NO_ERROR, CoordinatorError::error_code);
        let expected = step.get("error").map_or("NO_ERROR", |name| name.as_str().expect("an error name"));
        assert_eq!(code, code_of(expected), "expected {expected}, got {answer:?}");
        let given = answer.unwrap_or(ProducerIdAndEpoch::NONE);
        let given = json!([given.producer_id.0, given.producer_epoch]);
        assert_eq!(given, *step.get("returns").unwrap_or(&json!([-1, -1])), "the producer in the answer");

        if let Some(allocated) = step.get("allocated") {
            assert_eq!(self.allocated, rows::number(allocated), "producer ids allocated");
        }
        if let Some(state) = step.get("state") {
            compare(&self.state(), state, "the state");
        }

        let pending = self.transaction.as_ref().and_then(TransactionStateMachine::pending_state);
        let is_in_flight = self.in_flight.is_some() || self.completion.is_some();
        assert!(pending.is_none() || is_in_flight, "{pending:?} is pending, but nothing is in flight");
    }

    /// Finishes an append as the step specifies.
    fn finish_append(&mut self, step: &Value) -> Answer {
        match step.get("append") {
            Some(append) if append == "pending" => Ok(ProducerIdAndEpoch::NONE),
            failure => self.acknowledge(failure),
        }
    }
}

/// Compares only the fields that `expected` lists.
#[track_caller]
fn compare(actual: &Value, expected: &Value, context: &str) {
    let Some(members) = expected.as_object() else {
        assert_eq!(actual, expected, "{context}");
        return;
    };
    for (member, value) in members {
        assert_eq!(actual.get(member), Some(value), "{member} of {context}, which is {actual}");
    }
}

fn check_group(group: &str) {
    rows::check_group("coordinator.json", group, |name, runs| {
        let runs = runs.as_array().expect("a list of runs");
        assert!(!runs.is_empty());
        for (number, run) in runs.iter().enumerate() {
            let mut machine = Machine::default();
            for step in run.as_array().expect("a list of steps") {
                println!("{name}, run {number}: {step}");
                machine.step(step);
            }
        }
    });
}

#[test]
fn init_producer_id_assigns_or_refuses_an_epoch() {
    check_group("init_producer_id");
}

#[test]
fn add_partitions_to_txn_extends_only_a_current_transaction() {
    check_group("add_partitions_to_txn");
}

#[test]
fn verification_accepts_only_added_partitions() {
    check_group("verify_partitions");
}

#[test]
fn end_txn_of_the_older_protocol_keeps_the_epoch() {
    check_group("end_txn_without_epoch_bump");
}

#[test]
fn end_txn_of_the_newer_protocol_bumps_the_epoch() {
    check_group("end_txn_with_epoch_bump");
}

#[test]
fn a_newer_producer_fences_the_older_one() {
    check_group("fencing");
}

#[test]
fn a_transaction_that_times_out_is_aborted() {
    check_group("timeouts");
}

#[test]
fn transitions_keep_epochs_and_timestamps_consistent() {
    check_group("epochs_and_timestamps");
}

#[test]
fn a_transition_takes_effect_only_after_its_append() {
    check_group("appends");
}

#[test]
fn a_prepared_transaction_completes_after_its_markers() {
    check_group("completion");
}

#[test]
fn only_idle_ids_expire() {
    check_group("expiration");
}

#[test]
fn a_two_phase_transaction_waits_for_its_manager() {
    check_group("two_phase_commit");
}

#[test]
fn every_group_in_the_table_has_a_test() {
    for group in rows::all("coordinator.json").as_object().expect("groups").keys() {
        assert!(
            include_str!("state_machine_cases.rs").contains(&format!("check_group({group:?})")),
            "{group}"
        );
    }
}
