//! Stored configuration, and directories that have none.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use redrive::durability::Durability;
use redrive::internals::{Overlay, SteppedCoordinator};
use redrive::io::FileSystem;
use redrive::log::CleanupPolicy;
use redrive::log_dir::files::Uuid;
use redrive::store::{Store, StoreError, TopicConfig, block_on};
use redrive::testing::CrashStorage;
use redrive_tests::corpus;
use redrive_tests::scale::is_deep;

use super::layout::WITNESS;
use super::support::{
    DAY_MS, DIR, Outcome, STATE, clock, commit, eager, eventually, on, values, with_orders,
};

const FILE: &str = "redrive-store.conf";
const FIXTURE: &str = include_str!("../../fixtures/store-v1/redrive-store.conf");

fn create(dir: &Path) -> Outcome {
    let store = Store::options().set("buffer.memory", 1000).open(dir)?;
    let id = Uuid(std::array::from_fn(|index| index as u8));
    let orders =
        store.topic("orders", TopicConfig::partitions(2).compacted().id(id).set("segment.bytes", 4096))?;
    commit(&store.producer("p")?, &orders, "kept")?;
    Ok(store.close()?)
}

#[test]
fn version_1_is_written_and_read_back() -> Outcome {
    let dir = tempfile::tempdir()?;
    create(dir.path())?;
    assert_eq!(fs::read_to_string(dir.path().join(FILE))?, FIXTURE);

    for damaged in [
        "",
        &FIXTURE.replace("version=1", "version=2"),
        &FIXTURE[..FIXTURE.len() - 2],
        &FIXTURE.replace("=4096", ""),
        &FIXTURE.replace("4096", "x"),
        &FIXTURE.replace("partitions=2", "partitions=3"),
    ] {
        fs::write(dir.path().join(FILE), damaged)?;
        assert!(
            matches!(Store::open(&dir), Err(StoreError::InvalidConfig(text)) if text.contains(FILE)),
            "{damaged}"
        );
    }

    fs::write(dir.path().join(FILE), FIXTURE)?;
    let store = Store::open(&dir)?;
    let orders = store.topic_by_id("AAECAwQFBgcICQoLDA0ODw".parse()?).ok_or("no topic")?;

    // The stored properties apply to an old partition, and to the one that the first round adds.
    for last in [1, 2] {
        let log = orders.partition(last)?.log().clone();
        assert_eq!(log.config().cleanup_policy, CleanupPolicy::COMPACT);
        assert_eq!(log.config().segment_bytes, 4096);
        assert!(log.durability().is_synced());
        store.topic("orders", TopicConfig::partitions(3))?;
    }

    let too_large = commit(&store.producer("p")?, &orders, &"x".repeat(1000));
    assert!(matches!(too_large, Err(StoreError::TooLarge { limit: 1000, .. })));
    assert_eq!(values(&orders, 1), ["kept"]);
    Ok(())
}

#[test]
fn a_recreated_topic_loses_its_policy_and_a_lost_segment_is_refused() -> Outcome {
    let dir = tempfile::tempdir()?;
    create(dir.path())?;

    fs::write(dir.path().join(FILE), FIXTURE.replace("id=AAEC", "id=BBEC"))?;
    // The program that recreates a topic also deletes the witness file.
    fs::remove_file(dir.path().join(WITNESS))?;
    assert!(!Store::open(&dir)?.broker().partition("orders", 0)?.log().config().cleanup_policy.compact);

    fs::write(dir.path().join("orders-1/00000000000000000000.log"), "")?;
    for _ in 0..2 {
        assert!(
            matches!(Store::open(&dir), Err(StoreError::Storage(error)) if error.kind() == "missing-records")
        );
    }
    Ok(())
}

#[test]
fn bad_settings_are_refused_and_not_stored() -> Outcome {
    let storage = CrashStorage::new(0);
    let (store, orders) = with_orders(on(&storage))?;

    let two = || TopicConfig::partitions(2);
    let before = orders.config();
    let counts = [-1, 0, 1, i32::MAX].map(TopicConfig::partitions);
    let properties = [
        ("retention", "1"),
        ("retention.ms", "-2"),
        ("segment.bytes", "big"),
        ("cleanup.policy", "compact\n"),
    ];
    let mut invalid = Vec::from(counts);
    invalid.extend(properties.map(|(name, value)| two().set(name, value)));
    invalid.push(two().id(Uuid([9; 16])));
    for config in invalid {
        assert!(
            matches!(store.topic("orders", config.clone()), Err(StoreError::InvalidConfig(_))),
            "{config:?}"
        );
    }

    for config in [two(), TopicConfig::partitions(1).set("cleanup.policy", "delete")] {
        assert!(matches!(store.topic(STATE, config), Err(StoreError::InvalidConfig(_))));
    }

    store.close()?;
    for options in [
        on(&storage).set("transaction.state.log.num.partitions", 2),
        on(&storage).set("num.io.threads", 0),
        on(&storage).set("log.cleaner.io.max.bytes.per.second", "NaN"),
        on(&storage).set("unknown", 1),
        on(&storage).durability(Durability::OnFlush),
    ] {
        assert!(matches!(options.open(DIR), Err(StoreError::InvalidConfig(_))));
    }

    let (_store, reopened) = with_orders(on(&storage))?;
    assert_eq!(reopened.config(), before);
    Ok(())
}

#[test]
fn a_released_directory_keeps_everything_until_a_policy_is_set() -> Outcome {
    for name in ["clean", "sync-failed"] {
        let clock = clock();
        let dir = corpus::fixtures().join("released-5575be3").join(name);
        let store =
            eager().clock(clock.clone()).storage(Arc::new(Overlay::new(Arc::new(FileSystem)))).open(dir)?;
        let orders = store.get_topic("orders").ok_or("no topic")?;
        let state = store.get_topic(STATE).ok_or("no topic")?;
        let tick = || {
            clock.advance(30 * DAY_MS);
            SteppedCoordinator::of(&store.broker()).run_maintenance();
        };

        // This topic shows that retention has run.
        let canary = store.topic("canary", TopicConfig::partitions(1).set("retention.ms", 1))?;
        commit(&store.producer("p")?, &canary, "expires")?;
        eventually(|| {
            tick();
            values(&canary, 0).is_empty()
        });

        // The fixture's 16 orders, its 62 records of the coordinator and its id are all still there.
        assert_eq!(values(&orders, 0).len(), 16);
        assert_eq!(state.read_committed(0, ..62)?.count(), 62);
        block_on(store.broker().describe_transaction(b"billing-0"))?;

        store.topic("orders", TopicConfig::partitions(1).set("retention.ms", DAY_MS))?;
        store.topic(STATE, TopicConfig::partitions(1).compacted())?;
        eventually(|| {
            tick();
            values(&orders, 0).is_empty()
                && values(&state, 0).len() < 62
                && block_on(store.broker().describe_transaction(b"billing-0")).is_err()
        });
    }
    Ok(())
}

#[test]
fn a_brokers_directory_opens_with_every_id_and_no_pending_decision() -> Outcome {
    let quick = ["txn-state-prepared", "txn-state-prepared-v0", "txn-state-2pc", "unclean-torn-data"];
    for case in corpus::cases().into_iter().filter(|case| is_deep() || quick.contains(&&*case.name)) {
        let options = Store::options().adopt().storage(Arc::new(Overlay::new(Arc::new(FileSystem))));
        let store = options.open(&case.data_dirs[0]).map_err(|error| format!("{}: {error}", case.name))?;

        // The open ends every transaction but the two-phase ones, which have no timeout.
        let mut two_phase = 0;
        for entry in case.map().unwrap_or_default() {
            let found = block_on(store.broker().describe_transaction(entry.id.as_bytes()));
            let found = found.map_err(|error| format!("{}: {}: {error}", case.name, entry.id))?;
            two_phase +=
                u64::from(found.transaction_timeout_ms() == i32::MAX && found.state().name() == "Ongoing");
        }

        let metrics = store.metrics();
        assert_eq!(metrics.ongoing, two_phase, "{}", case.name);
        assert_eq!(metrics.prepare_commit, 0, "{}", case.name);
        assert_eq!(metrics.prepare_abort, 0, "{}", case.name);
        assert_eq!(two_phase > 0, case.name == "txn-state-2pc");
        store.close()?;
    }
    Ok(())
}
