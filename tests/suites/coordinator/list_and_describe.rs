//! DescribeTransactions and ListTransactions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use redrive::coordinator::{
    Authorizer, CoordinatorError, IdPattern, PartitionLeader, PartitionSet, ProducerIdAndEpoch,
    TransactionFilter, TransactionVersion,
};
use redrive::internals::{Services, StateManagerSteps};
use redrive::transaction_log::TransactionState::{
    self, CompleteAbort, CompleteCommit, Dead, Empty, Ongoing, PrepareAbort, PrepareCommit,
};
use redrive::transaction_log::{TopicPartitions, TransactionMetadata};
use redrive::types::ProducerId;

use crate::harness::broker::Broker;
use crate::harness::topic::value;
use crate::harness::{DAY_MS, IDLE_VALUES, IdleValues, LOADED_ID, NOW, TRANSACTION_TIMEOUT_MS};

fn served(values: &[(&str, TransactionMetadata)], idle_values: IdleValues) -> Broker {
    served_by(values, idle_values, |services| services)
}

/// Creates a broker that has loaded these records into its only partition.
fn served_by(
    values: &[(&str, TransactionMetadata)],
    idle_values: IdleValues,
    change: impl FnOnce(Services) -> Services,
) -> Broker {
    let broker = Broker::unelected_with(1, change);
    for (id, value) in values {
        broker.write_value(0, id, value, 0);
    }
    broker.elect(0, 0);
    broker.place(values.iter().map(|(id, _)| id), idle_values);
    broker.coordinator.states().elections_known();
    broker
}

#[test]
fn describing_an_empty_id_is_invalid_and_an_unknown_one_is_not_found() {
    let broker = Broker::new(1);
    assert_eq!(broker.coordinator.describe("", b""), Err(CoordinatorError::InvalidRequest));
    assert_eq!(broker.coordinator.describe("", b"a"), Err(CoordinatorError::TransactionalIdNotFound));
}

#[test]
fn an_id_stored_as_dead_is_not_found() {
    for idle_values in IDLE_VALUES {
        let broker = served(&[("a", value(Dead, &[]))], idle_values);
        assert_eq!(broker.coordinator.describe("", b"a"), Err(CoordinatorError::TransactionalIdNotFound));
    }
}

#[test]
fn a_coordinator_that_was_shut_down_stays_unavailable() {
    let broker = Broker::new(1);
    broker.coordinator.shut_down();
    assert_eq!(broker.coordinator.describe("", b"a"), Err(CoordinatorError::CoordinatorNotAvailable));
    let list = broker.coordinator.list("", &TransactionFilter::default());
    assert_eq!(list, Err(CoordinatorError::CoordinatorNotAvailable));

    // A later election does not restart it.
    drop(broker.coordinator.become_leader(broker.election(0, 1)));
    assert_eq!(broker.coordinator.load_next(), None);
}

#[test]
fn describe_returns_the_producer_state_timeout_start_and_partitions() {
    let topic = |topic: &str, partition_ids: &[i32]| TopicPartitions {
        topic: topic.into(),
        partition_ids: partition_ids.to_vec(),
        unknown_tagged_fields: Vec::new(),
    };
    let topics = vec![topic("bills", &[3, 4]), topic("orders", &[0])];
    let value = TransactionMetadata { partitions: Some(topics), ..value(Ongoing, &[]) };

    for idle_values in IDLE_VALUES {
        let broker = served(&[("a", value.clone())], idle_values);
        let found = broker.coordinator.describe("", b"a").expect("a known id");
        let producer = ProducerIdAndEpoch { producer_id: ProducerId(LOADED_ID), producer_epoch: 1 };
        assert_eq!(found.producer(), producer);
        assert_eq!(found.state(), Ongoing);
        assert_eq!(found.transaction_timeout_ms(), TRANSACTION_TIMEOUT_MS);
        assert_eq!(found.start_timestamp_ms(), NOW);
        let topics = found.partitions().topics();
        let topics: Vec<_> = topics.map(|(topic, ids)| (topic, ids.collect::<Vec<_>>())).collect();
        assert_eq!(topics, [(&b"bills"[..], vec![3, 4]), (b"orders", vec![0])]);
    }
}

#[test]
fn listing_fails_during_a_load_and_a_partial_listing_names_the_missing_partition() {
    let list = |broker: &Broker| broker.coordinator.list("", &TransactionFilter::default());
    let broker = Broker::unelected(2);
    broker.write(0, Ongoing, &[1]);
    assert_eq!(list(&broker), Err(CoordinatorError::CoordinatorLoadInProgress), "no election is known");

    broker.elect(0, 0);
    assert_eq!(list(&broker), Err(CoordinatorError::CoordinatorLoadInProgress), "more elections may follow");

    assert!(broker.coordinator.become_leader(broker.election(1, 0)).expect("a partition"));
    broker.coordinator.states().elections_known();
    assert_eq!(list(&broker), Err(CoordinatorError::CoordinatorLoadInProgress));
    let known = broker.coordinator.list_known("", &TransactionFilter::default()).expect("a list");
    assert_eq!(known.missing.into_keys().collect::<Vec<_>>(), [1]);

    assert_eq!(broker.coordinator.load_next(), Some(1));
    assert!(list(&broker).is_ok_and(|listing| listing.missing.is_empty() && listing.transactions.len() == 1));
}

// ---- filters ----

const AGES_MS: [i64; 3] = [1000, 2000, 3000];

/// Loads three ids per state that started 1, 2 and 3 seconds ago. Each producer id equals the age in ms.
fn aged(idle_values: IdleValues) -> Broker {
    let mut values = Vec::new();
    for state in LISTED.into_iter().chain([Dead]) {
        for age_ms in AGES_MS {
            let value = TransactionMetadata {
                producer_id: ProducerId(age_ms),
                start_timestamp_ms: NOW - age_ms,
                ..value(state, &[])
            };
            values.push((format!("{state}-{age_ms}"), value));
        }
    }
    let values: Vec<_> = values.iter().map(|(id, value)| (&**id, value.clone())).collect();
    served(&values, idle_values)
}

/// Sorted by name.
const LISTED: [TransactionState; 6] =
    [CompleteAbort, CompleteCommit, Empty, Ongoing, PrepareAbort, PrepareCommit];

/// Checks that `filter` lists exactly the ids of [`aged`] with these states and ages, and reports these unknown states.
#[track_caller]
fn check(filter: &TransactionFilter, states: &[TransactionState], ages_ms: &[i64], unknown: &[&str]) {
    for idle_values in IDLE_VALUES {
        let broker = aged(idle_values);
        let listing = broker.coordinator.list("", filter).expect("a list");
        let rows = listing.transactions.iter();
        let rows: Vec<_> = rows
            .map(|row| {
                assert_eq!(*row.transactional_id, *format!("{}-{}", row.state, row.producer_id.0).as_bytes());
                (row.state, row.producer_id.0)
            })
            .collect();
        let expected = states.iter().flat_map(|state| ages_ms.iter().map(move |age_ms| (*state, *age_ms)));
        assert_eq!(rows, expected.collect::<Vec<_>>(), "{filter:?}, {idle_values:?}");
        assert_eq!(listing.unknown_state_filters, unknown);
    }
}

#[test]
fn the_duration_filter_selects_strictly_older_transactions() {
    let check = |duration_ms, ages_ms: &[i64]| {
        check(&TransactionFilter { duration_ms, ..TransactionFilter::default() }, &LISTED, ages_ms, &[]);
    };
    check(-1, &AGES_MS);
    check(0, &AGES_MS);
    check(1000, &[2000, 3000]);
    check(2000, &[3000]);
    check(3000, &[]);
}

#[test]
fn the_state_filter_selects_known_states_and_reports_unknown_names() {
    let check = |names: &[&str], states: &[TransactionState], unknown: &[&str]| {
        let states_asked = names.iter().map(ToString::to_string).collect();
        let filter = TransactionFilter { states: states_asked, ..TransactionFilter::default() };
        check(&filter, states, &AGES_MS, unknown);
    };
    check(&["Ongoing"], &[Ongoing], &[]);
    check(&["Ongoing", "Unknown"], &[Ongoing], &["Unknown"]);
    check(&["Unknown"], &[], &["Unknown"]);
    check(&["Dead"], &[], &[]);
}

#[test]
fn the_producer_filter_combines_with_the_state_filter() {
    let producer_ids = vec![ProducerId(2000), ProducerId(7)];
    let filter = TransactionFilter { producer_ids, ..TransactionFilter::default() };
    check(&filter, &LISTED, &[2000], &[]);
    let states = vec!["Empty".to_owned(), "PrepareAbort".to_owned()];
    check(&TransactionFilter { states, ..filter }, &[Empty, PrepareAbort], &[2000], &[]);
}

#[test]
fn a_pattern_must_be_valid_and_match_the_whole_id() {
    let ids = ["a-special-1", "b-special-2", "special", "x"];
    for idle_values in IDLE_VALUES {
        let broker = served(&ids.map(|id| (id, value(Empty, &[]))), idle_values);
        let list = |pattern: &str| {
            let transactional_id_pattern = pattern.to_owned();
            let filter = TransactionFilter { transactional_id_pattern, ..TransactionFilter::default() };
            let listing = broker.coordinator.list("", &filter)?;
            let id = |id: &[u8]| String::from_utf8(id.to_vec()).expect("an id");
            Ok(listing.transactions.iter().map(|row| id(&row.transactional_id)).collect::<Vec<_>>())
        };

        assert_eq!(list(".*special-.*").expect("a list"), ids[..2]);
        assert_eq!(list("special|x|a").expect("a list"), ids[2..], "whole ids only");
        assert_eq!(list("nothing").expect("a list"), [""; 0]);
        for wrong in ["(ab(cd", "x)|(?:x"] {
            assert_eq!(list(wrong), Err(CoordinatorError::InvalidRegularExpression), "{wrong}");
        }
    }
}

#[test]
fn a_listing_has_each_id_once_with_its_current_state() {
    for idle_values in IDLE_VALUES {
        let ids = ["a", "b", "c"].map(|id| (id, value(CompleteCommit, &[])));
        let broker = served(&ids, idle_values);
        broker.begin("b", &[1], TransactionVersion::V2);
        broker.begin("d", &[1], TransactionVersion::V2);

        let listing = broker.coordinator.list("", &TransactionFilter::default()).expect("a list");
        let rows: Vec<_> =
            listing.transactions.iter().map(|row| (&*row.transactional_id, row.state)).collect();
        let old = CompleteCommit;
        let new = Ongoing;
        assert_eq!(rows, [(&b"a"[..], old), (b"b", new), (b"c", old), (b"d", new)], "{idle_values:?}");
    }
}

#[test]
fn a_listing_misses_no_id_while_the_loaded_map_is_renewed() {
    let ids: Vec<String> = (0..200).map(|number| format!("{number:03}")).collect();
    let values: Vec<_> = ids.iter().map(|id| (&**id, value(CompleteCommit, &[]))).collect();
    let broker = served(&values, IdleValues::InLog);
    let is_done = AtomicBool::new(false);
    let shard = broker.shard("000");

    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                for id in &ids {
                    assert!(shard.describe(id.as_bytes()).expect("the leader").is_some());
                }
                let loaded = broker.election(0, 0).replay.run().expect("a load");
                assert!(shard.renew(&loaded.partitions[0], NOW + DAY_MS));
            }
        });

        let list = |_| {
            let listing = broker.coordinator.list("", &TransactionFilter::default()).expect("a list");
            listing.transactions.iter().map(|row| row.transactional_id.to_vec()).collect::<Vec<_>>()
        };
        let lists: Vec<_> = (0..200).map(list).collect();
        is_done.store(true, Ordering::Relaxed);
        let ids: Vec<_> = ids.iter().map(|id| id.as_bytes().to_vec()).collect();
        assert!(lists.iter().all(|list| *list == ids));
    });
}

// ---- authorization ----

/// A principal may describe ids that contain its name, and write ids that start with it.
struct NameAuthorizer;

impl Authorizer for NameAuthorizer {
    fn may_write(&self, principal: &str, transactional_id: &[u8]) -> bool {
        transactional_id.starts_with(principal.as_bytes())
    }

    fn may_describe(&self, principal: &str, transactional_id: &[u8]) -> bool {
        String::from_utf8_lossy(transactional_id).contains(principal)
    }

    fn may_describe_topic(&self, _: &str, topic: &[u8]) -> bool {
        topic != b"orders"
    }
}

#[test]
fn unauthorized_ids_and_topics_are_hidden_or_refused() {
    let values = ["ann", "bob", "bob-ann"].map(|id| (id, value(Ongoing, &[1])));
    let broker = served_by(&values, IdleValues::InLog, |services| Services {
        authorizer: Arc::new(NameAuthorizer),
        ..services
    });
    let coordinator = &broker.coordinator;
    let refused = CoordinatorError::TransactionalIdAuthorizationFailed;

    let listing = coordinator.list("ann", &TransactionFilter::default()).expect("a list");
    let ids: Vec<_> = listing.transactions.iter().map(|row| &*row.transactional_id).collect();
    assert_eq!(ids, [&b"ann"[..], b"bob-ann"]);

    assert_eq!(coordinator.describe("ann", b"bob"), Err(refused));
    let found = coordinator.describe("ann", b"bob-ann").expect("an authorized id");
    assert_eq!(*found.partitions(), PartitionSet::EMPTY, "unauthorized topics are hidden");

    assert_eq!(coordinator.shard("ann", Some(b"bob-ann")).err(), Some(refused));
    assert_eq!(coordinator.hold("ann", Some(b"bob-ann")).wait().err(), Some(refused));
    assert!(coordinator.hold("ann", Some(b"ann")).wait().is_ok());

    assert_eq!(coordinator.find_coordinator("ann", b"bob"), Err(refused));
    assert_eq!(coordinator.find_coordinator("ann", b"ann"), Ok(1));
    broker.cluster.set_leader(0, PartitionLeader::Unknown);
    assert_eq!(coordinator.find_coordinator("ann", b"ann"), Err(CoordinatorError::CoordinatorNotAvailable));
}

#[test]
fn patterns_match_what_re2j_matches() {
    let fixture: serde_json::Value =
        serde_json::from_str(include_str!("../../fixtures/re2j.json")).expect("JSON");
    let ids = fixture["ids"].as_array().expect("ids").iter();
    let values = Vec::from_iter(ids.map(|id| (id.as_str().expect("an id"), value(Empty, &[]))));
    let broker = served(&values, IdleValues::InLog);

    let cases = fixture["matches"].as_object().expect("patterns");
    assert!(cases.len() > 100);
    for (pattern, expected) in cases {
        let filter =
            TransactionFilter { transactional_id_pattern: pattern.clone(), ..TransactionFilter::default() };
        let found = match broker.coordinator.list("", &filter) {
            Err(CoordinatorError::InvalidRegularExpression) => serde_json::Value::Null,
            listing => listing
                .expect("a list")
                .transactions
                .iter()
                .map(|row| String::from_utf8_lossy(&row.transactional_id))
                .collect(),
        };
        assert_eq!(found, *expected, "{pattern}");
    }
}

#[test]
fn pattern_errors_give_the_position_or_the_bound() {
    for (pattern, reason) in [
        ("é|*".to_owned(), "at character 3: nothing to repeat"),
        ("a".repeat(70_000), "longer than 64 KiB"),
        ("((a{1000}){1000}){1000}".to_owned(), "too large"),
        ("(".repeat(1000) + &")".repeat(1000), "too deeply nested"),
        (r"\p{Lt}".repeat(129), "too many large classes"),
    ] {
        let error = pattern.parse::<IdPattern>().expect_err(reason).to_string();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn a_state_filter_sees_changes_since_the_load() {
    let ids = Vec::from_iter((0..600).map(|number| format!("id-{number:03}")));
    let values = Vec::from_iter(ids.iter().rev().map(|id| (&**id, value(CompleteCommit, &[]))));
    let broker = served(&values, IdleValues::InLog);
    let _answer = broker.init("id-000");
    broker.poll();

    for (state, expected) in [("Empty", &ids[..1]), ("CompleteCommit", &ids[1..])] {
        let filter = TransactionFilter { states: vec![state.to_owned()], ..TransactionFilter::default() };
        let rows = broker.coordinator.list("", &filter).expect("a list").transactions;
        assert!(
            rows.iter().map(|row| &*row.transactional_id).eq(expected.iter().map(String::as_bytes)),
            "{state}"
        );
    }
    assert_eq!(broker.shard("id-000").decoded(), 1, "listing keeps idle ids in the log");
}
