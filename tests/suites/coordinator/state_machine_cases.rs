//! Runs steps of `fixtures/cases/coordinator.json` on the states of one transactional id, as a coordinator would that has a
//! log, leaders of partitions and a clock.
//!
//! Records are read by the reference model, and those that a run begins with are written by the writer of test logs.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;

use redrive::coordinator::{
    AppendFailure, Completion, CoordinatorConfig, CoordinatorError, Expiry, InitProducerId,
    InitProducerIdRequest, PartitionSet, ProducerIdAndEpoch, Step, Transaction, TransactionVersion,
    TransitMetadata, known, transactional_id,
};
use redrive::transaction_log::{TransactionState, Value as LogValue, ValueVersion, partition_for};
use redrive::types::ProducerId;
use redrive_tests::logs::{TopicPartitions, TransactionValue};
use redrive_tests::naive::read_value;
use redrive_tests::rows;
use serde_json::{Map, Value, json};

use crate::harness::Answer;

/// Partitions of the offsets topic.
const OFFSETS_PARTITIONS: NonZero<u32> = NonZero::new(50).unwrap();

/// A record that is being appended.
enum InFlight {
    Transit(TransitMetadata),
    Tombstone(Expiry),
}

/// A coordinator with one transactional id.
pub(crate) struct Machine {
    transaction: Option<Transaction>,
    completion: Option<Completion>,
    in_flight: Option<InFlight>,
    /// The newest value in the log.
    value: Option<Vec<u8>>,
    server: TransactionVersion,
    config: CoordinatorConfig,
    next_producer_id: i64,
    allocated: i64,
    allocator_fails: bool,
    now_ms: i64,
}

/// A member of a step, or what it is where it is left out.
fn or(step: &Value, member: &str, usual: i64) -> i64 {
    step.get(member).map_or(usual, rows::number)
}

fn flag(step: &Value, member: &str) -> bool {
    step.get(member).is_some_and(|value| value.as_bool().expect("a truth value"))
}

fn producer(step: &Value, usual: (i64, i64)) -> ProducerIdAndEpoch {
    let (producer_id, producer_epoch) = (or(step, "pid", usual.0), or(step, "epoch", usual.1));
    ProducerIdAndEpoch { producer_id: ProducerId(producer_id), producer_epoch: producer_epoch as i16 }
}

/// Partitions by topic.
fn topics(partitions: &Value) -> Vec<(String, i32)> {
    let topics = partitions.as_object().unwrap_or_else(|| panic!("{partitions} are no partitions"));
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

/// The members of a record that data may ask for.
fn shown(value: &[u8]) -> Value {
    let entry = read_value(value).expect("a value").expect("a known version");
    json!({
        "state": entry.state, "pid": entry.producer_id, "epoch": entry.producer_epoch,
        "previous": entry.previous_producer_id, "next": entry.next_producer_id,
        "timeout": entry.transaction_timeout_ms, "partitions": entry.partitions,
        "start": entry.start_timestamp_ms, "update": entry.last_update_timestamp_ms,
        "clientVersion": entry.client_transaction_version, "valueVersion": entry.value_version,
    })
}

/// A record as a coordinator has written it before a run begins.
pub(crate) fn record(given: &Value) -> Vec<u8> {
    let state: TransactionState = given["state"].as_str().expect("a state").parse().expect("a state");
    let is_open = matches!(state.name(), "Ongoing" | "PrepareCommit" | "PrepareAbort");
    let usual = if is_open { json!({ "t": [0] }) } else { json!({}) };
    let mut by_topic: BTreeMap<String, Vec<i32>> = BTreeMap::new();
    for (topic, id) in topics(given.get("partitions").unwrap_or(&usual)) {
        by_topic.entry(topic).or_default().push(id);
    }
    let topics = by_topic.into_iter().map(|(topic, partition_ids)| TopicPartitions {
        topic: topic.into_bytes(),
        partition_ids,
        tags: Vec::new(),
    });
    let pid = or(given, "pid", 10);
    let tags = [
        (0, or(given, "previous", pid).to_be_bytes().to_vec()),
        (1, or(given, "next", -1).to_be_bytes().to_vec()),
        (2, (or(given, "clientVersion", 2) as i16).to_be_bytes().to_vec()),
    ];
    let is_empty = state == TransactionState::Empty;
    TransactionValue {
        version: 1,
        producer_id: pid,
        producer_epoch: or(given, "epoch", 1) as i16,
        transaction_timeout_ms: or(given, "timeout", 60_000) as i32,
        status: state.code(),
        partitions: (!is_empty).then(|| topics.collect()),
        last_update_timestamp_ms: or(given, "update", 500),
        start_timestamp_ms: or(given, "start", if is_empty { -1 } else { 500 }),
        tags: tags.to_vec(),
        trailing: Vec::new(),
    }
    .encode()
}

/// The transaction of a value, as a coordinator loads it.
pub(crate) fn load(value: &[u8]) -> Transaction {
    let LogValue::Known(fields) = LogValue::parse(value).expect("a value") else { panic!("an odd version") };
    Transaction::from(&fields.transaction().expect("a transaction").to_metadata())
}

/// The value of a record, by both ways to it.
pub(crate) fn encoded(transaction: &Transaction, version: ValueVersion) -> Vec<u8> {
    let (mut value, mut slowly) = (Vec::new(), Vec::new());
    transaction.encode(version, &mut value).expect("a value");
    transaction.to_metadata(version).encode(version, &mut slowly).expect("a value");
    assert_eq!(value, slowly);
    value
}

impl Default for Machine {
    fn default() -> Self {
        Self {
            transaction: None,
            completion: None,
            in_flight: None,
            value: None,
            server: TransactionVersion::V2,
            config: CoordinatorConfig::default(),
            next_producer_id: 100,
            allocated: 0,
            allocator_fails: false,
            now_ms: 1000,
        }
    }
}

impl Machine {
    /// Takes over from another coordinator, whose log this is.
    fn restart(&mut self) {
        self.transaction = self.value.as_deref().map(load);
        (self.completion, self.in_flight) = (None, None);
        if let Some(transaction) = self.transaction.as_mut().filter(|t| t.state().is_pending_completion()) {
            self.completion = Some(transaction.begin_completion(self.now_ms).expect("a decision"));
        }
    }

    fn allocate(&mut self) -> Result<ProducerId, CoordinatorError> {
        if self.allocator_fails {
            return Err(CoordinatorError::CoordinatorLoadInProgress);
        }
        (self.next_producer_id, self.allocated) = (self.next_producer_id + 1, self.allocated + 1);
        Ok(ProducerId(self.next_producer_id - 1))
    }

    /// Asks the transaction, once more with a producer id where it takes one.
    fn ask(
        &mut self,
        operation: impl Fn(&mut Transaction, Option<ProducerId>) -> Result<Step, CoordinatorError>,
    ) -> Result<Step, CoordinatorError> {
        match operation(known(self.transaction.as_mut())?, None)? {
            Step::AllocateProducerId => {
                let fresh = self.allocate()?;
                operation(known(self.transaction.as_mut())?, Some(fresh))
            }
            step => Ok(step),
        }
    }

    fn init(&mut self, step: &Value) -> Result<Step, CoordinatorError> {
        if step.get("id") == Some(&Value::Null) {
            return self.allocate().map(|id| Step::Answer(ProducerIdAndEpoch::first(id)));
        }
        let request = InitProducerIdRequest {
            transaction_timeout_ms: or(step, "timeout", 60_000) as i32,
            producer: producer(step, (-1, -1)),
            enable_two_phase_commit: flag(step, "twoPhaseCommit"),
            keep_prepared_transaction: flag(step, "keepPrepared"),
        };
        let id = step.get("id").map_or("x", |id| id.as_str().expect("an id"));
        let request = InitProducerId::new(id.as_bytes(), &request, &self.config)?;
        let (now_ms, server) = (self.now_ms, self.server);
        if self.transaction.is_none() {
            let fresh = self.allocate()?;
            self.transaction = Some(Transaction::new(fresh, &request, now_ms));
        }
        self.ask(|transaction, fresh| transaction.init_producer_id(&request, server, fresh, now_ms))
    }

    fn add(&mut self, step: &Value) -> Result<Step, CoordinatorError> {
        let (mut added, mut client) = (partitions(step), TransactionVersion::V0);
        match step.get("group") {
            Some(group) => {
                let partition =
                    partition_for(group.as_str().expect("a group").as_bytes(), OFFSETS_PARTITIONS);
                added = [("__consumer_offsets", partition)].into_iter().collect();
            }
            None => client = TransactionVersion::of_add_partitions_to_txn(or(step, "version", 5) as i16),
        }
        let now_ms = self.now_ms;
        self.ask(|transaction, _| transaction.add_partitions(producer(step, (10, 1)), &added, client, now_ms))
    }

    fn markers(&mut self, step: &Value) -> Step {
        let transaction = self.transaction.as_mut().expect("a transaction");
        let completion = self.completion.as_ref().expect("a completion that has begun");
        if let Some(expected) = step.get("marker") {
            let marker = completion.marker(7);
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
        completion.transit(transaction).map_or(Step::Answer(ProducerIdAndEpoch::NONE), Step::Append)
    }

    /// What a request or an event comes to.
    fn decide(&mut self, kind: &str, step: &Value) -> Result<Step, CoordinatorError> {
        let (now_ms, server) = (self.now_ms, self.server);
        if matches!(kind, "add" | "verify" | "commit" | "abort") {
            let id = step.get("id").map_or(Some("x"), Value::as_str);
            transactional_id(id.map(str::as_bytes))?;
        }
        match kind {
            "init" => self.init(step),
            "add" => self.add(step),
            "verify" => {
                let transaction = known(self.transaction.as_ref())?;
                let missing = transaction.verify_partitions(producer(step, (10, 1)), &partitions(step))?;
                assert_eq!(show(&missing), *step.get("missing").unwrap_or(&json!({})), "missing partitions");
                Ok(Step::Answer(ProducerIdAndEpoch::NONE))
            }
            "commit" | "abort" => {
                let client = TransactionVersion::of_end_txn(or(step, "version", 5) as i16);
                let producer = producer(step, (10, 1));
                self.ask(|transaction, fresh| {
                    transaction.end(producer, kind == "commit", client, fresh, now_ms)
                })
            }
            "sweep" if !self.transaction.as_ref().is_some_and(|t| t.is_timed_out(now_ms)) => {
                Ok(Step::Answer(ProducerIdAndEpoch::NONE))
            }
            "sweep" | "fence" => self.ask(|transaction, fresh| transaction.abort(server, fresh, now_ms)),
            "markers" => Ok(self.markers(step)),
            other => panic!("{other} is no step"),
        }
    }

    /// The record in flight is acknowledged, or its append fails with this code.
    fn acknowledge(&mut self, failure: Option<i64>) -> Answer {
        let transaction = self.transaction.as_mut().expect("a transaction");
        match self.in_flight.take().expect("a record in flight") {
            InFlight::Tombstone(expiry) => {
                if transaction.end_expiry(expiry, failure.is_none()) {
                    (self.transaction, self.value) = (None, None);
                }
                Ok(ProducerIdAndEpoch::NONE)
            }
            InFlight::Transit(transit) => {
                if let Some(code) = failure {
                    let error =
                        transaction.fail(&transit, AppendFailure { name: "AS_GIVEN", code: code as i16 });
                    // Only one error leaves the last record of a transaction to be appended again.
                    self.completion =
                        self.completion.take().filter(|_| transaction.pending_state().is_some());
                    return Err(error);
                }
                let version = self.server.value_version();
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
                "server" => {
                    self.server =
                        TransactionVersion::from_level(rows::number(value) as i16).expect("a level");
                }
                "timeoutMax" => self.config.transaction_timeout_ms_max = rows::number(value) as i32,
                "expiration" => self.config.transactional_id_expiration_ms = rows::number(value) as i32,
                "twoPhaseCommit" => {
                    self.config.two_phase_commit_enable = value.as_bool().expect("a truth value")
                }
                "nextPid" => self.next_producer_id = rows::number(value),
                "allocatorFails" => self.allocator_fails = value.as_bool().expect("a truth value"),
                other => panic!("{other} is no setting"),
            }
        }
    }

    /// The members of the id's state that data may ask for.
    fn state(&self) -> Value {
        let Some(transaction) = &self.transaction else { return Value::Null };
        let mut state = shown(&encoded(transaction, ValueVersion::V1));
        state["last"] = json!(transaction.last_producer_epoch());
        state["pending"] = json!(transaction.pending_state().map(TransactionState::name));
        state["fenceFailed"] = json!(transaction.has_failed_epoch_fence());
        state["partitions"] = show(transaction.partitions());
        state
    }

    /// Carries out a step and compares all that it says.
    pub(crate) fn step(&mut self, step: &Value) {
        self.now_ms = or(step, "at", self.now_ms);
        if let Some(settings) = step.get("set") {
            self.set(settings.as_object().expect("settings"));
        }
        if let Some(given) = step.get("given") {
            self.value = (!given.is_null()).then(|| record(given));
            self.restart();
        }
        let mut appended = Value::Null;
        let answer = match step.get("do").map(|kind| kind.as_str().expect("a step")) {
            None => Ok(ProducerIdAndEpoch::NONE),
            Some("restart") => {
                self.restart();
                Ok(ProducerIdAndEpoch::NONE)
            }
            Some("acknowledge") => self.acknowledge(step.get("append").map(rows::number)),
            Some("expire") => {
                let transaction = self.transaction.as_mut().expect("a transaction");
                match transaction.expire(&self.config, self.now_ms) {
                    None => Ok(ProducerIdAndEpoch::NONE),
                    Some(expiry) => {
                        appended = json!("tombstone");
                        self.in_flight = Some(InFlight::Tombstone(expiry));
                        self.land(step)
                    }
                }
            }
            Some(kind) => match self.decide(kind, step) {
                Ok(Step::Append(transit)) => {
                    appended = shown(&encoded(transit.target(), self.server.value_version()));
                    self.in_flight = Some(InFlight::Transit(transit));
                    self.land(step)
                }
                Ok(Step::Answer(answer)) => Ok(answer),
                Ok(Step::AllocateProducerId) => panic!("asks for a producer id twice"),
                Err(error) => Err(error),
            },
        };
        compare(&appended, step.get("record").unwrap_or(&Value::Null), "the record");
        let code = answer.as_ref().err().map_or(0, |error| i64::from(error.error_code()));
        assert_eq!(code, or(step, "then", 0), "the answer, {answer:?}");
        let given = answer.unwrap_or(ProducerIdAndEpoch::NONE);
        let given = json!([given.producer_id.0, given.producer_epoch]);
        assert_eq!(given, *step.get("gives").unwrap_or(&json!([-1, -1])), "the producer in the answer");
        if let Some(allocated) = step.get("allocated") {
            assert_eq!(self.allocated, rows::number(allocated), "producer ids allocated");
        }
        if let Some(state) = step.get("state") {
            compare(&self.state(), state, "the state");
        }
        let pending = self.transaction.as_ref().and_then(Transaction::pending_state);
        let is_under_way = self.in_flight.is_some() || self.completion.is_some();
        assert!(pending.is_none() || is_under_way, "{pending:?} is pending, and nothing is under way");
    }

    /// A record that was sent off is acknowledged at once, unless the step says otherwise.
    fn land(&mut self, step: &Value) -> Answer {
        match step.get("append") {
            Some(Value::String(waits)) if waits == "waits" => Ok(ProducerIdAndEpoch::NONE),
            failure => self.acknowledge(failure.map(rows::number)),
        }
    }
}

/// Compares the members that are expected.
#[track_caller]
fn compare(actual: &Value, expected: &Value, what: &str) {
    let Some(members) = expected.as_object() else {
        assert_eq!(actual, expected, "{what}");
        return;
    };
    for (member, value) in members {
        assert_eq!(actual.get(member), Some(value), "{member} of {what}, which is {actual}");
    }
}

/// Runs all runs of a case, each on a new coordinator.
pub(crate) fn check(name: &str) {
    let runs = rows::row("coordinator.json", name);
    let runs = runs.as_array().unwrap_or_else(|| panic!("{name} is no list"));
    assert!(!runs.is_empty());
    for (number, run) in runs.iter().enumerate() {
        let mut machine = Machine::default();
        for step in run.as_array().unwrap_or_else(|| panic!("{run} is no list")) {
            println!("{name}, run {number}: {step}");
            machine.step(step);
        }
    }
}
