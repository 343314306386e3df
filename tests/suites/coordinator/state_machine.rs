//! State transitions and record encoding that the tables of `state_machine_cases` cannot express.
//!
//! Tests build their initial state from a `given` record, whose fields and defaults that module describes.

use std::collections::BTreeSet;

use redrive::coordinator::{
    CoordinatorConfig, CoordinatorError, IllegalTransition, InitProducerId, InitProducerIdRequest,
    PartitionSet, ProducerIdAndEpoch, Step, TransactionStateMachine, TransactionVersion, TransitMetadata,
};
use redrive::internals::is_valid_transition;
use redrive::transaction_log::{
    EncodeError, Key, TaggedField, TransactionState, Value as LogValue, ValueVersion,
};
use redrive::types::ProducerId;
use redrive_tests::logs::{Rng, TopicPartitions, TransactionValue, encode_key};
use redrive_tests::naive::read_value;
use serde_json::{Value, json};

use crate::harness::error_codes::append_failure;
use crate::harness::{ABORT, COMMIT, TRANSACTION_TIMEOUT_MS};
use crate::state_machine_cases::{encoded, load, record};

const NOW: i64 = 1000;

/// The tagged field of a value that holds the last producer epoch.
const LAST_EPOCH_TAG: u8 = 4;

/// The default producer of a `given` record.
const PRODUCER: ProducerIdAndEpoch = ProducerIdAndEpoch { producer_id: ProducerId(10), producer_epoch: 1 };

fn loaded(given: Value) -> TransactionStateMachine {
    load(&record(&given))
}

fn partition(id: i32) -> PartitionSet {
    [("t", id)].into_iter().collect()
}

/// Starts adding a partition and returns the pending transition.
fn adding(transaction: &mut TransactionStateMachine, id: i32) -> TransitMetadata {
    let step =
        transaction.add_partitions(transaction.producer(), &partition(id), TransactionVersion::V2, NOW);
    let Ok(Step::Append(transit)) = step else { panic!("{step:?}") };
    transit
}

/// Checks that completing `transit` fails with `error` and changes nothing.
#[track_caller]
fn assert_refused(
    transaction: &mut TransactionStateMachine,
    transit: TransitMetadata,
    error: IllegalTransition,
) {
    let before = transaction.clone();
    assert_eq!(transaction.complete(transit, NOW), Err(error));
    assert_eq!(*transaction, before);
}

#[test]
fn states_have_kafkas_codes_and_names_and_other_codes_are_rejected() {
    let names = [
        "Empty",
        "Ongoing",
        "PrepareCommit",
        "PrepareAbort",
        "CompleteCommit",
        "CompleteAbort",
        "Dead",
        "PrepareEpochFence",
    ];
    for (code, name) in (0..).zip(names) {
        let state = TransactionState::from_code(code).expect("a state");
        assert_eq!(state.name(), name);
        assert_eq!(name.parse(), Ok(state));
        assert_eq!(state.code(), code);
    }

    for code in [8, -1] {
        let value =
            TransactionValue { status: code, partitions: Some(Vec::new()), ..TransactionValue::default() };
        let value = value.encode();
        let LogValue::Known(fields) = LogValue::parse(&value).expect("fields") else {
            panic!("an unknown version")
        };
        assert!(fields.transaction().is_err(), "{code}");
    }
}

/// `state_machine_exhaustive` checks that every operation follows this matrix.
#[test]
fn only_kafkas_transitions_are_valid() {
    use TransactionState::{
        CompleteAbort, CompleteCommit, Dead, Empty, Ongoing, PrepareAbort, PrepareCommit, PrepareEpochFence,
    };
    for from in TransactionState::ALL {
        let targets: &[_] = match from {
            Empty | CompleteCommit | CompleteAbort => &[Empty, Ongoing, PrepareCommit, PrepareAbort, Dead],
            Ongoing => &[Ongoing, PrepareCommit, PrepareAbort, PrepareEpochFence],
            PrepareCommit => &[CompleteCommit],
            PrepareAbort => &[CompleteAbort],
            PrepareEpochFence => &[PrepareAbort],
            Dead => &[],
        };
        for to in TransactionState::ALL {
            assert_eq!(is_valid_transition(from, to), targets.contains(&to), "{from} to {to}");
        }
    }
}

#[test]
fn a_pending_transition_blocks_another() {
    let mut transaction = loaded(json!({ "state": "PrepareCommit" }));
    let _completion = transaction.begin_completion(NOW).expect("nothing is pending");
    let before = transaction.clone();
    let pending = TransactionState::CompleteCommit;
    let to = TransactionState::CompleteCommit;
    assert_eq!(transaction.begin_completion(NOW).err(), Some(IllegalTransition::Pending { pending, to }));
    assert_eq!(transaction, before);
}

#[test]
fn an_idle_id_with_a_record_in_flight_does_not_expire() {
    let mut transaction = loaded(json!({ "state": "Empty" }));
    let _transit = adding(&mut transaction, 0);
    let before = transaction.clone();
    assert!(transaction.expire(&CoordinatorConfig::default(), i64::MAX).is_none());
    assert_eq!(transaction, before);
}

#[test]
fn a_transition_that_is_not_pending_cannot_complete() {
    let given = json!({ "state": "Empty" });
    let transit = adding(&mut loaded(given.clone()), 0);
    let error = IllegalTransition::NotPending { appended: TransactionState::Ongoing };
    assert_refused(&mut loaded(given.clone()), transit.clone(), error);

    let mut other = loaded(given);
    let step = other.end(PRODUCER, ABORT, TransactionVersion::V2, None, NOW);
    assert!(matches!(step, Ok(Step::Append(_))));
    assert_refused(&mut other, transit, error);
}

/// PrepareEpochFence and Dead have no record of their own to complete.
#[test]
fn a_transition_cannot_complete_while_the_id_is_expiring() {
    let given = json!({ "state": "Empty" });
    let transit = adding(&mut loaded(given.clone()), 0);
    let mut transaction = loaded(given);
    let _expiry = transaction.expire(&CoordinatorConfig::default(), i64::MAX).expect("an idle id");
    let error = IllegalTransition::NotPending { appended: TransactionState::Ongoing };
    assert_refused(&mut transaction, transit, error);
}

#[test]
fn only_a_prepared_transaction_accepts_markers() {
    for state in ["Empty", "Ongoing", "CompleteCommit", "CompleteAbort"] {
        let mut transaction = loaded(json!({ "state": state }));
        let before = transaction.clone();
        let error = IllegalTransition::NoMarkers { state: transaction.state() };
        assert_eq!(transaction.remove_partitions(&partition(0)), Err(error));
        assert_eq!(transaction.begin_completion(NOW).err(), Some(error));
        assert_eq!(transaction, before);
    }

    let mut transaction = loaded(json!({ "state": "PrepareAbort", "partitions": { "t": [0, 1], "u": [0] } }));
    transaction.remove_partitions(&partition(0)).expect("a prepared transaction");
    assert_eq!(format!("{:?}", transaction.partitions()), r#"{"t-1", "u-0"}"#);
}

#[test]
fn a_transition_that_would_drop_a_partition_cannot_complete() {
    let mut transaction = loaded(json!({ "state": "Ongoing", "partitions": { "t": [0, 2] } }));
    let _transit = adding(&mut transaction, 1);
    let transit = adding(&mut loaded(json!({ "state": "Ongoing" })), 1);
    let error = IllegalTransition::Diverged { appended: TransactionState::Ongoing };
    assert_refused(&mut transaction, transit, error);
}

/// Starts a commit and returns the pending transition. An exhausted epoch rotates to producer id 50.
fn committing(transaction: &mut TransactionStateMachine, client: TransactionVersion) -> TransitMetadata {
    let step = transaction.end(transaction.producer(), COMMIT, client, Some(ProducerId(50)), NOW);
    let Ok(Step::Append(transit)) = step else { panic!("{step:?}") };
    transit
}

/// Writes all markers of a prepared transaction and returns the pending transition.
fn completing(transaction: &mut TransactionStateMachine) -> TransitMetadata {
    let completion = transaction.begin_completion(NOW).expect("a prepared transaction");
    transaction.remove_partitions(&transaction.partitions().clone()).expect("a prepared transaction");
    completion.transit(transaction).expect("no marker is missing")
}

/// Starts `operation` on two transactions that differ in one field, and completes the second with the transition of the
/// first. That must fail for the fields in `refused`, and succeed for the others.
#[track_caller]
fn check_divergence(
    state: &str,
    epoch: i16,
    operation: impl Fn(&mut TransactionStateMachine) -> TransitMetadata,
    refused: &[&str],
) {
    // An exhausted epoch needs the next producer id.
    let given = json!({ "state": state, "epoch": epoch, "next": if epoch == 1 { -1 } else { 50 } });
    let transit = operation(&mut loaded(given.clone()));
    let others = [
        ("pid", json!(11)),
        ("epoch", json!(3)),
        ("timeout", json!(7)),
        ("partitions", json!({ "t": [0, 1] })),
        ("start", json!(7)),
        ("update", json!(7)),
    ];

    for (member, value) in others {
        let mut given = given.clone();
        given[member] = value;
        let mut other = loaded(given);
        let _pending = operation(&mut other);
        if refused.contains(&member) {
            let appended = transit.target().state();
            assert_refused(&mut other, transit.clone(), IllegalTransition::Diverged { appended });
        } else {
            assert!(other.complete(transit.clone(), NOW).is_ok(), "{member} in {state} at epoch {epoch}");
        }
    }
}

#[test]
fn a_transition_of_a_different_transaction_cannot_complete() {
    check_divergence(
        "Ongoing",
        1,
        |transaction| adding(transaction, 2),
        &["pid", "epoch", "timeout", "partitions"],
    );

    for client in [TransactionVersion::V0, TransactionVersion::V2] {
        let refused = ["pid", "epoch", "timeout", "partitions", "start"];
        check_divergence("Ongoing", 1, |transaction| committing(transaction, client), &refused);
    }

    check_divergence("PrepareCommit", 1, completing, &["pid", "epoch", "timeout"]);
    check_divergence("PrepareCommit", i16::MAX, completing, &["pid", "timeout"]);
}

#[test]
fn a_rotation_cannot_complete_with_a_different_last_epoch() {
    let given = json!({ "state": "Ongoing", "epoch": 32_766 });
    let mut transaction = loaded(given);
    let ended = committing(&mut transaction, TransactionVersion::V2);
    let mut reloaded = load(&encoded(ended.target(), ValueVersion::V1));
    assert!(transaction.complete(ended, NOW).is_ok());

    // The reloaded copy has lost the last epoch, which the record does not store.
    let transit = completing(&mut reloaded);
    let error = IllegalTransition::Diverged { appended: TransactionState::CompleteCommit };
    assert_refused(&mut transaction, transit, error);
}

// ---- records ----

#[test]
fn a_transition_cannot_complete_after_its_append_failed() {
    let mut transaction = loaded(json!({ "state": "Empty" }));
    let transit = adding(&mut transaction, 0);
    let failure = append_failure("REQUEST_TIMED_OUT");
    assert_eq!(transaction.fail(&transit, failure), CoordinatorError::CoordinatorNotAvailable);
    assert_refused(
        &mut transaction,
        transit,
        IllegalTransition::NotPending { appended: TransactionState::Ongoing },
    );
}

#[test]
fn previous_and_next_producer_ids_are_stored_only_in_value_version_1() {
    let transaction = loaded(json!({ "state": "Ongoing", "previous": 7, "next": 9, "clientVersion": 0 }));
    for (version, ids) in [(ValueVersion::V0, (-1, -1)), (ValueVersion::V1, (7, 9))] {
        let read = read_value(&encoded(&transaction, version)).expect("a value").expect("a known version");
        assert_eq!((read.previous_producer_id, read.next_producer_id), ids);
    }
}

#[test]
fn only_empty_has_a_null_partition_list() {
    for given in [json!({ "state": "Empty" }), json!({ "state": "CompleteCommit" })] {
        let read = read_value(&encoded(&loaded(given), ValueVersion::V1))
            .expect("a value")
            .expect("a known version");
        assert_eq!(read.partitions.is_none(), read.state == "Empty");
    }

    let topic = TopicPartitions { topic: b"t".to_vec(), partition_ids: vec![0], tags: Vec::new() };
    // Partitions in an Empty record are ignored.
    let value = TransactionValue { partitions: Some(vec![topic]), ..TransactionValue::default() };
    assert!(load(&value.encode()).partitions().is_empty());
}

#[test]
fn unknown_tags_are_accepted_and_dropped_from_the_next_record() {
    let tags = vec![(0, 7_i64.to_be_bytes().to_vec()), (9, vec![1, 2, 3]), (70_000, Vec::new())];
    let value = TransactionValue { tags, ..TransactionValue::default() };
    let transaction = load(&value.encode());
    let read = TransactionValue { tags: vec![(0, 7_i64.to_be_bytes().to_vec())], ..value };
    assert_eq!(encoded(&transaction, ValueVersion::V1), read.encode());
}

#[test]
fn unknown_key_and_value_versions_parse_as_unknown() {
    let value = TransactionValue { version: 2, ..TransactionValue::default() }.encode();
    assert_eq!(LogValue::parse(&value), Ok(LogValue::Unknown { version: 2 }));
    assert_eq!(Key::parse(&encode_key(1, b"x")), Ok(Key::Unknown { version: 1 }));
}

#[test]
fn every_state_survives_encoding_and_loading() {
    let many: Value = (0..40).map(|topic| (format!("topic-{topic}"), json!([2, 3, 5, 1_000_000]))).collect();
    for state in ["Empty", "Ongoing", "PrepareCommit", "PrepareAbort", "CompleteCommit", "CompleteAbort"] {
        for partitions in [json!({}), json!({ "t": [4] }), many.clone()] {
            let given =
                json!({ "state": state, "partitions": partitions, "previous": 7, "next": 9, "epoch": 12 });
            let transaction = loaded(given);
            assert_eq!(load(&encoded(&transaction, ValueVersion::V1)), transaction);
            let count = if state == "Empty" { 0 } else { partitions.as_object().expect("topics").len() };
            assert_eq!(transaction.partitions().topics().count(), count);
        }
    }
}

#[test]
fn a_topic_name_is_encoded_unless_it_is_too_long_for_a_record() {
    // Kafka allows 249 bytes, and longer names take the slow path. A record holds at most 32,767.
    for length in [249, 250, 32_767, 32_768] {
        let partitions: PartitionSet = [("t".repeat(length), 0)].into_iter().collect();
        let mut transaction = loaded(json!({ "state": "Empty" }));
        let Ok(Step::Append(transit)) =
            transaction.add_partitions(PRODUCER, &partitions, TransactionVersion::V2, NOW)
        else {
            panic!("no record")
        };

        // The buffer already has a byte, which a failure must leave as it is.
        let mut value = vec![7];
        let error = transit.target().encode(ValueVersion::V1, &mut value).err();
        assert_eq!(error, (length > 32_767).then_some(EncodeError::TopicTooLong(length)));
        if error.is_none() {
            assert_eq!(value[1..], encoded(transit.target(), ValueVersion::V1));
        } else {
            assert_eq!(value, [7]);
        }
    }
}

#[test]
fn the_last_epoch_of_a_commit_is_not_stored() {
    let mut transaction = loaded(json!({ "state": "Ongoing" }));
    let Ok(Step::Append(transit)) = transaction.end(PRODUCER, COMMIT, TransactionVersion::V2, None, NOW)
    else {
        panic!("no record")
    };
    assert!(transaction.complete(transit, NOW).is_ok());
    assert_eq!(transaction.last_producer_epoch(), 1);
    assert_eq!(load(&encoded(&transaction, ValueVersion::V1)).last_producer_epoch(), -1);
}

#[test]
fn a_tombstone_for_another_epoch_does_not_remove_the_id() {
    let expiring = |epoch| {
        let mut transaction = loaded(json!({ "state": "Empty", "epoch": epoch }));
        let expiry = transaction.expire(&CoordinatorConfig::default(), i64::MAX).expect("an idle id");
        (transaction, expiry)
    };

    let (mut transaction, expiry) = expiring(1);
    let (_, other) = expiring(2);
    let is_acknowledged = true;
    assert!(!transaction.end_expiry(other, is_acknowledged));
    assert_eq!(transaction.pending_state(), None);

    // The expiry is no longer pending, so the matching one fails too.
    assert!(!transaction.end_expiry(expiry, is_acknowledged));

    let (mut transaction, expiry) = expiring(1);
    assert!(transaction.end_expiry(expiry, is_acknowledged));
}

#[test]
fn a_transaction_takes_at_most_72_bytes() {
    assert!(size_of::<TransactionStateMachine>() <= 72);
}

#[test]
fn partition_sets_behave_like_sets_of_pairs() {
    let mut rng = Rng::new(7);
    // One name ends with the length-prefixed encoding of another.
    let topics = [&b""[..], b"a", b"b", b"ab", b"ab\0\0\0\x01a", b"b\0"];
    for _ in 0..20_000 {
        let mut pairs = || -> Vec<(&[u8], i32)> {
            let count = rng.below(8);
            (0..count).map(|_| (topics[rng.below(6) as usize], rng.below(4) as i32 - 1)).collect()
        };
        let a = pairs();
        let b = pairs();
        let [own, other]: [PartitionSet; 2] = [&a, &b].map(|pairs| pairs.iter().copied().collect());
        let [a, b]: [BTreeSet<(&[u8], i32)>; 2] = [a, b].map(|pairs| pairs.into_iter().collect());

        let same = |set: &PartitionSet, pairs: BTreeSet<(&[u8], i32)>| {
            assert!(set.iter().eq(pairs.iter().copied()), "{set:?}, not {pairs:?}");
            // Equal sets have equal encodings.
            assert_eq!(*set, pairs.iter().copied().collect());
            assert_eq!(set.is_empty(), pairs.is_empty());
        };

        same(&own, a.clone());
        same(&own.with(&other), &a | &b);
        same(&own.without(&other), &a - &b);
        assert_eq!(own.includes(&other), b.is_subset(&a));
        for topic in topics {
            assert_eq!(own.contains(topic, 0), a.contains(&(topic, 0)));
        }
        let by_topic: BTreeSet<&[u8]> = a.iter().map(|(topic, _)| *topic).collect();
        assert!(own.topics().map(|(topic, _)| topic).eq(by_topic));
    }
}

/// An id with producer 10 at epoch 1, loaded from a record with or without the last producer epoch 0.
fn loaded_with_last_epoch(state: TransactionState, has_last_epoch: bool) -> TransactionStateMachine {
    let mut metadata = loaded(json!({ "state": state.name() })).to_metadata(ValueVersion::V1);
    metadata.start_timestamp_ms = NOW;
    metadata
        .unknown_tagged_fields
        .extend(has_last_epoch.then(|| TaggedField { tag: LAST_EPOCH_TAG.into(), data: vec![0, 0] }));
    TransactionStateMachine::from(&metadata)
}

#[test]
fn a_retried_init_is_answered_after_a_load_only_if_the_record_had_the_last_epoch() {
    let producer = ProducerIdAndEpoch { producer_epoch: 0, ..PRODUCER };
    let request = InitProducerIdRequest { producer, ..InitProducerIdRequest::new(TRANSACTION_TIMEOUT_MS) };
    let request = InitProducerId::new(b"id", &request, &CoordinatorConfig::default()).expect("a request");
    let retry = |has_last_epoch| {
        let mut transaction = loaded_with_last_epoch(TransactionState::Empty, has_last_epoch);
        let step = transaction.init_producer_id(&request, TransactionVersion::V2, None, NOW)?;
        let Step::Append(transit) = step else { panic!("{step:?}") };
        Ok(transit.target().producer())
    };
    assert_eq!([true, false].map(retry), [Ok(PRODUCER), Err(CoordinatorError::ProducerFenced)]);
}

#[test]
fn the_next_record_of_an_id_has_the_last_epoch_only_if_the_loaded_one_had() {
    for has_last_epoch in [true, false] {
        let mut transaction = loaded_with_last_epoch(TransactionState::CompleteCommit, has_last_epoch);
        let transit = adding(&mut transaction, 0);
        let mut value = Vec::new();
        transit.target().encode(ValueVersion::V1, &mut value).expect("a value");

        // The field is its tag, its size of two bytes, and the epoch 0.
        assert_eq!(value.ends_with(&[LAST_EPOCH_TAG, 2, 0, 0]), has_last_epoch);

        let mut by_metadata = Vec::new();
        let metadata = transit.target().to_metadata(ValueVersion::V1);
        metadata.encode(ValueVersion::V1, &mut by_metadata).expect("a value");
        assert_eq!(value, by_metadata);
        assert_eq!(transit.target().to_metadata(ValueVersion::V0).last_producer_epoch(), None);
    }
}
