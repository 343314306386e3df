//! State transitions, records and expiration of an id. Most cases are data, as in `cases`.

use std::collections::BTreeSet;

use redrive::coordinator::{
    AppendFailure, CoordinatorConfig, CoordinatorError, IllegalTransition, PartitionSet, ProducerIdAndEpoch,
    Step, Transaction, TransactionVersion, TransitMetadata, is_valid_transition,
};
use redrive::transaction_log::{EncodeFault, Key, TransactionState, Value as LogValue, ValueVersion};
use redrive::types::ProducerId;
use redrive_tests::logs::{Rng, TopicPartitions, TransactionValue, encode_key};
use redrive_tests::naive::read_value;
use redrive_tests::rows;
use serde_json::{Value, json};

use crate::state_machine_cases::{check, encoded, load, record};

const NOW: i64 = 1000;

/// The producer of all records here.
const PRODUCER: ProducerIdAndEpoch = ProducerIdAndEpoch { producer_id: ProducerId(10), producer_epoch: 1 };

fn loaded(given: Value) -> Transaction {
    load(&record(&given))
}

fn partition(id: i32) -> PartitionSet {
    [("t", id)].into_iter().collect()
}

/// The record that adds a partition.
fn adding(transaction: &mut Transaction, id: i32) -> TransitMetadata {
    let step = transaction.add_partitions(PRODUCER, &partition(id), TransactionVersion::V2, NOW);
    let Ok(Step::Append(transit)) = step else { panic!("{step:?}") };
    transit
}

/// Completes with a record that does not belong there, and compares the fault and that nothing has changed.
#[track_caller]
fn assert_refused(transaction: &mut Transaction, transit: TransitMetadata, fault: IllegalTransition) {
    let before = transaction.clone();
    assert_eq!(transaction.complete(transit, NOW), Err(fault));
    assert_eq!(*transaction, before);
}

#[test]
fn c02_t150_numbers_and_names_of_states() {
    let row = rows::row("coordinator.json", "c02_t150");
    let names = row.as_object().expect("names");
    assert_eq!(names.len(), 8);
    for (name, code) in names {
        let state = TransactionState::from_code(rows::number(code) as i8).expect("a state");
        assert_eq!((state.name(), name.parse()), (&name[..], Ok(state)));
        assert_eq!(i64::from(state.code()), rows::number(code));
    }
    for code in [8, -1] {
        let value =
            TransactionValue { status: code, partitions: Some(Vec::new()), ..TransactionValue::default() };
        let value = value.encode();
        let LogValue::Known(fields) = LogValue::parse(&value).expect("fields") else {
            panic!("an odd version")
        };
        assert!(fields.transaction().is_err(), "{code}");
    }
}

/// The matrix as a whole, and that every operation keeps to it is what `walk` shows.
#[test]
fn c02_t151_from_which_state_to_which() {
    let row = rows::row("coordinator.json", "c02_t151");
    for from in TransactionState::ALL {
        let targets = row[from.name()].as_array().expect("states");
        for to in TransactionState::ALL {
            assert_eq!(is_valid_transition(from, to), targets.contains(&json!(to.name())), "{from} to {to}");
        }
    }
}

#[test]
fn c02_t152_one_transition_at_a_time() {
    let mut transaction = loaded(json!({ "state": "PrepareCommit" }));
    let _completion = transaction.begin_completion(NOW).expect("nothing is pending");
    let before = transaction.clone();
    let (pending, to) = (TransactionState::CompleteCommit, TransactionState::CompleteCommit);
    assert_eq!(transaction.begin_completion(NOW).err(), Some(IllegalTransition::Pending { pending, to }));
    assert_eq!(transaction, before);
    // An idle id whose record is in flight is not forgotten.
    let mut transaction = loaded(json!({ "state": "Empty" }));
    let _transit = adding(&mut transaction, 0);
    let before = transaction.clone();
    assert!(transaction.expire(&CoordinatorConfig::default(), i64::MAX).is_none());
    assert_eq!(transaction, before);
}

#[test]
fn c02_t153_a_record_that_nobody_waits_for() {
    let given = json!({ "state": "Empty" });
    let transit = adding(&mut loaded(given.clone()), 0);
    let fault = IllegalTransition::NotPending { appended: TransactionState::Ongoing };
    assert_refused(&mut loaded(given.clone()), transit.clone(), fault);
    let mut other = loaded(given);
    let step = other.end(PRODUCER, false, TransactionVersion::V2, None, NOW);
    assert!(matches!(step, Ok(Step::Append(_))));
    assert_refused(&mut other, transit, fault);
}

/// There is no record for PrepareEpochFence, and a tombstone is not completed but ended.
#[test]
fn c02_t154_no_record_belongs_to_an_id_that_is_forgotten() {
    let given = json!({ "state": "Empty" });
    let transit = adding(&mut loaded(given.clone()), 0);
    let mut transaction = loaded(given);
    let _expiry = transaction.expire(&CoordinatorConfig::default(), i64::MAX).expect("an idle id");
    let fault = IllegalTransition::NotPending { appended: TransactionState::Ongoing };
    assert_refused(&mut transaction, transit, fault);
}

// ---- transitions ----

#[test]
fn c02_t155_time_may_go_back() {
    check("c02_t155");
}

#[test]
fn c02_t156_the_first_epoch() {
    check("c02_t156");
}

#[test]
fn c02_t157_epochs_of_a_producer_id() {
    check("c02_t157");
}

#[test]
fn c02_t158_no_epoch_after_the_last() {
    check("c02_t158");
}

#[test]
fn c02_t159_a_fence_may_use_the_epoch_that_is_left() {
    check("c02_t159");
}

#[test]
fn c02_t160_a_fence_does_not_overflow() {
    check("c02_t160");
}

#[test]
fn c02_t161_a_fence_needs_an_open_transaction() {
    check("c02_t161");
}

#[test]
fn c02_t162_a_producer_id_stays_while_a_transaction_is_open() {
    check("c02_t162");
}

#[test]
fn c02_t163_a_rotation() {
    check("c02_t163");
}

#[test]
fn c02_t164_both_steps_of_a_commit() {
    check("c02_t164");
}

#[test]
fn c02_t165_both_steps_of_a_commit_in_the_last_epoch() {
    check("c02_t165");
}

#[test]
fn c02_t166_markers_only_after_a_decision() {
    for state in ["Empty", "Ongoing", "CompleteCommit", "CompleteAbort"] {
        let mut transaction = loaded(json!({ "state": state }));
        let before = transaction.clone();
        let fault = IllegalTransition::NoMarkers { state: transaction.state() };
        assert_eq!(transaction.remove_partitions(&partition(0)), Err(fault));
        assert_eq!(transaction.begin_completion(NOW).err(), Some(fault));
        assert_eq!(transaction, before);
    }
    let mut transaction = loaded(json!({ "state": "PrepareAbort", "partitions": { "t": [0, 1], "u": [0] } }));
    transaction.remove_partitions(&partition(0)).expect("a decision");
    assert_eq!(format!("{:?}", transaction.partitions()), r#"{"t-1", "u-0"}"#);
}

#[test]
fn c02_t167_a_transaction_that_was_never_started() {
    check("c02_t167");
}

#[test]
fn c02_t168_a_record_without_a_partition_that_is_known() {
    let mut transaction = loaded(json!({ "state": "Ongoing", "partitions": { "t": [0, 2] } }));
    let _transit = adding(&mut transaction, 1);
    let transit = adding(&mut loaded(json!({ "state": "Ongoing" })), 1);
    let fault = IllegalTransition::Diverged { appended: TransactionState::Ongoing };
    assert_refused(&mut transaction, transit, fault);
}

/// Takes the record of one transaction for that of another, which differs in one thing only.
#[test]
fn a_record_of_another_transaction() {
    let end = |client| {
        move |transaction: &mut Transaction| {
            let step = transaction.end(transaction.producer(), true, client, Some(ProducerId(50)), NOW);
            let Ok(Step::Append(transit)) = step else { panic!("{step:?}") };
            transit
        }
    };
    let add = |transaction: &mut Transaction| {
        let (producer, client) = (transaction.producer(), TransactionVersion::V2);
        let step = transaction.add_partitions(producer, &partition(2), client, NOW);
        let Ok(Step::Append(transit)) = step else { panic!("{step:?}") };
        transit
    };
    let finish = |transaction: &mut Transaction| {
        let completion = transaction.begin_completion(NOW).expect("a decision");
        transaction.remove_partitions(&transaction.partitions().clone()).expect("a decision");
        completion.transit(transaction).expect("no marker is missing")
    };
    type Operation<'a> = &'a dyn Fn(&mut Transaction) -> TransitMetadata;
    let cases: [(&str, i16, Operation<'_>, &[&str]); 5] = [
        ("Ongoing", 1, &add, &["pid", "epoch", "timeout", "partitions"]),
        ("Ongoing", 1, &end(TransactionVersion::V0), &["pid", "epoch", "timeout", "partitions", "start"]),
        ("Ongoing", 1, &end(TransactionVersion::V2), &["pid", "epoch", "timeout", "partitions", "start"]),
        ("PrepareCommit", 1, &finish, &["pid", "epoch", "timeout"]),
        ("PrepareCommit", 32_767, &finish, &["pid", "timeout"]),
    ];
    for (number, (state, epoch, operation, refused)) in cases.into_iter().enumerate() {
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
            let _its_own = operation(&mut other);
            if refused.contains(&member) {
                let appended = transit.target().state();
                assert_refused(&mut other, transit.clone(), IllegalTransition::Diverged { appended });
            } else {
                assert!(other.complete(transit.clone(), NOW).is_ok(), "{member} of operation {number}");
            }
        }
    }
    // After a rotation it is the last epoch that tells whether the record is the right one.
    let given = json!({ "state": "Ongoing", "epoch": 32_766 });
    let mut transaction = loaded(given);
    let ended = end(TransactionVersion::V2)(&mut transaction);
    let mut reloaded = load(&encoded(ended.target(), ValueVersion::V1));
    assert!(transaction.complete(ended, NOW).is_ok());
    let transit = finish(&mut reloaded);
    let fault = IllegalTransition::Diverged { appended: TransactionState::CompleteCommit };
    assert_refused(&mut transaction, transit, fault);
}

#[test]
fn c02_t169_an_abort_may_start_a_transaction() {
    check("c02_t169");
}

// ---- records ----

#[test]
fn c02_t180_a_record_that_is_acknowledged() {
    check("c02_t180");
}

#[test]
fn c02_t181_errors_after_which_clients_try_again() {
    check("c02_t181");
}

#[test]
fn c02_t182_errors_after_which_clients_look_for_the_coordinator() {
    check("c02_t182");
}

#[test]
fn c02_t183_a_record_that_is_too_large() {
    check("c02_t183");
}

#[test]
fn c02_t184_other_errors() {
    check("c02_t184");
}

#[test]
fn c02_t185_the_last_record_is_appended_again() {
    check("c02_t185");
}

#[test]
fn c02_t189_acknowledged_after_it_was_given_up() {
    let mut transaction = loaded(json!({ "state": "Empty" }));
    let transit = adding(&mut transaction, 0);
    let failure = AppendFailure { name: "REQUEST_TIMED_OUT", code: 7 };
    assert_eq!(transaction.fail(&transit, failure), CoordinatorError::CoordinatorNotAvailable);
    assert_refused(
        &mut transaction,
        transit,
        IllegalTransition::NotPending { appended: TransactionState::Ongoing },
    );
}

#[test]
fn c02_t190_versions_of_values() {
    check("c02_t190");
}

#[test]
fn c02_t191_producer_ids_before_and_after_a_rotation() {
    let transaction = loaded(json!({ "state": "Ongoing", "previous": 7, "next": 9, "clientVersion": 0 }));
    for (version, ids) in [(ValueVersion::V0, (-1, -1)), (ValueVersion::V1, (7, 9))] {
        let read = read_value(&encoded(&transaction, version)).expect("a value").expect("a known version");
        assert_eq!((read.previous_producer_id, read.next_producer_id), ids);
    }
}

#[test]
fn c02_t192_only_empty_has_no_partitions() {
    // Empty cannot have any, whatever its record says.
    for given in [json!({ "state": "Empty" }), json!({ "state": "CompleteCommit" })] {
        let read = read_value(&encoded(&loaded(given), ValueVersion::V1))
            .expect("a value")
            .expect("a known version");
        assert_eq!(read.partitions.is_none(), read.state == "Empty");
    }
    let topic = TopicPartitions { topic: b"t".to_vec(), partition_ids: vec![0], tags: Vec::new() };
    let value = TransactionValue { partitions: Some(vec![topic]), ..TransactionValue::default() };
    assert!(load(&value.encode()).partitions().is_empty());
}

#[test]
fn c02_t193_unknown_tags() {
    let tags = vec![(0, 7_i64.to_be_bytes().to_vec()), (9, vec![1, 2, 3]), (70_000, Vec::new())];
    let value = TransactionValue { tags, ..TransactionValue::default() };
    let transaction = load(&value.encode());
    // They are gone with the next record, as with Kafka.
    let read = TransactionValue { tags: vec![(0, 7_i64.to_be_bytes().to_vec())], ..value };
    assert_eq!(encoded(&transaction, ValueVersion::V1), read.encode());
}

#[test]
fn c02_t194_unknown_versions() {
    let value = TransactionValue { version: 2, ..TransactionValue::default() }.encode();
    assert_eq!(LogValue::parse(&value), Ok(LogValue::Unknown { version: 2 }));
    assert_eq!(Key::parse(&encode_key(1, b"x")), Ok(Key::Unknown { version: 1 }));
}

#[test]
fn c02_t196_every_state_comes_back() {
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
    // Names that Kafka forbids take the slow path; names too long for a record are rejected.
    for length in [249, 250, 32_767, 32_768] {
        let partitions: PartitionSet = [("t".repeat(length), 0)].into_iter().collect();
        let mut transaction = loaded(json!({ "state": "Empty" }));
        let Ok(Step::Append(transit)) =
            transaction.add_partitions(PRODUCER, &partitions, TransactionVersion::V2, NOW)
        else {
            panic!("no record")
        };
        let mut value = vec![7];
        let fault = transit.target().encode(ValueVersion::V1, &mut value).err();
        assert_eq!(fault, (length > 32_767).then_some(EncodeFault::TopicTooLong(length)));
        if fault.is_none() {
            assert_eq!(value[1..], encoded(transit.target(), ValueVersion::V1));
        } else {
            assert_eq!(value, [7]);
        }
    }
    // What no record has is not known afterwards.
    let mut transaction = loaded(json!({ "state": "Ongoing" }));
    let Ok(Step::Append(transit)) = transaction.end(PRODUCER, true, TransactionVersion::V2, None, NOW) else {
        panic!("no record")
    };
    assert!(transaction.complete(transit, NOW).is_ok());
    assert_eq!(transaction.last_producer_epoch(), 1);
    assert_eq!(load(&encoded(&transaction, ValueVersion::V1)).last_producer_epoch(), -1);
}

// ---- markers ----

#[test]
fn c02_t251_the_last_marker() {
    check("c02_t251");
}

#[test]
fn c02_t258_another_coordinator_takes_over() {
    check("c02_t258");
}

#[test]
fn c02_t260_a_marker_before_a_rotation() {
    check("c02_t260");
}

// ---- ids that are forgotten ----

#[test]
fn c02_t290_idle_ids_are_forgotten() {
    check("c02_t290");
}

#[test]
fn c02_t291_transactions_that_are_not_complete_stay() {
    check("c02_t291");
}

#[test]
fn c02_t292_a_tombstone_that_is_lost() {
    check("c02_t292");
}

#[test]
fn c02_t296_an_id_without_a_record() {
    check("c02_t296");
}

#[test]
fn c02_t297_while_a_tombstone_is_on_its_way() {
    check("c02_t297");
}

#[test]
fn c02_t298_the_id_has_changed_under_its_tombstone() {
    let expiring = |epoch| {
        let mut transaction = loaded(json!({ "state": "Empty", "epoch": epoch }));
        let expiry = transaction.expire(&CoordinatorConfig::default(), i64::MAX).expect("an idle id");
        (transaction, expiry)
    };
    let ((mut transaction, expiry), (_, other)) = (expiring(1), expiring(2));
    assert!(!transaction.end_expiry(other, true));
    assert_eq!(transaction.pending_state(), None);
    // It is too late for the right one, too.
    assert!(!transaction.end_expiry(expiry, true));
    let (mut transaction, expiry) = expiring(1);
    assert!(transaction.end_expiry(expiry, true));
}

#[test]
fn c02_t300_a_millisecond_too_young() {
    check("c02_t300");
}

// ---- two-phase commit ----

#[test]
fn c02_t340_two_phase_commit_is_off() {
    check("c02_t340");
}

#[test]
fn c02_t341_two_phase_commit_has_no_time_out() {
    check("c02_t341");
}

#[test]
fn c02_t342_a_prepared_transaction_is_not_kept() {
    check("c02_t342");
}

#[test]
fn c02_t343_a_two_phase_transaction_waits() {
    check("c02_t343");
}

#[test]
fn c02_t344_an_id_without_two_phase_commit_again() {
    check("c02_t344");
}

// ---- what is kept ----

#[test]
fn a_coordinator_has_room_for_millions() {
    assert!(size_of::<Transaction>() <= 72);
}

/// Against a set that is one of pairs.
#[test]
fn partition_sets_are_sets() {
    let mut rng = Rng::new(7);
    // The end of one name looks like another, with its length before it.
    let topics = [&b""[..], b"a", b"b", b"ab", b"ab\0\0\0\x01a", b"b\0"];
    for _ in 0..20_000 {
        let mut pairs = || -> Vec<(&[u8], i32)> {
            let count = rng.below(8);
            (0..count).map(|_| (topics[rng.below(6) as usize], rng.below(4) as i32 - 1)).collect()
        };
        let (a, b) = (pairs(), pairs());
        let [own, other]: [PartitionSet; 2] = [&a, &b].map(|pairs| pairs.iter().copied().collect());
        let [a, b]: [BTreeSet<(&[u8], i32)>; 2] = [a, b].map(|pairs| pairs.into_iter().collect());
        let same = |set: &PartitionSet, pairs: BTreeSet<(&[u8], i32)>| {
            assert!(set.iter().eq(pairs.iter().copied()), "{set:?}, not {pairs:?}");
            // The same partitions are the same bytes.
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
