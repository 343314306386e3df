//! The commands on the directories of a store, a replica and `Logs`, whose `meta.properties` only keeps Kafka out.

use std::fs;
use std::path::Path;

use redrive::log::LogConfig;
use redrive::{Logs, Store, TopicConfig};
use redrive_tests::scale::scratch_dir;

use crate::common::{TestResult, redrive_on};

fn create_replica(root: &Path) -> TestResult {
    let store = Store::options().replicated().open(root)?;
    store.topic("orders", TopicConfig::partitions(2))?;
    Ok(store.close()?)
}

#[test]
fn no_command_takes_the_guard_for_a_brokers_file_or_changes_the_owner() -> TestResult {
    let dir = scratch_dir()?;
    let [store, replica, logs] = ["store", "replica", "logs"].map(|name| dir.path().join(name));
    Store::open(&store)?.close()?;
    create_replica(&replica)?;
    Logs::open(&logs, LogConfig::default())?.log("orders", 0)?;

    for root in [store, replica, logs] {
        let claim =
            || ["meta.properties", "redrive-store.conf"].map(|name| fs::read(root.join(name)).unwrap());
        let before = claim();

        // Such a directory stops only a broker.
        fs::create_dir(root.join("lost+found"))?;
        let verified = redrive_on("verify", &root, &[]).expect(0);
        assert!(!verified.text().contains("meta.properties"), "{}", verified.text());
        redrive_on("dump", &root.join("meta.properties"), &[]).expect(0);
        redrive_on("recover", &root, &["--in-place"]).expect(0);

        assert_eq!(claim(), before);
    }
    Ok(())
}

#[test]
fn a_guarded_replica_that_lacks_a_partition_is_refused() -> TestResult {
    let dir = scratch_dir()?;
    create_replica(dir.path())?;

    fs::remove_dir_all(dir.path().join("orders-1"))?;

    redrive_on("recover", dir.path(), &["--dry-run"]).expect(3).warns("orders-1 is missing");
    Ok(())
}
