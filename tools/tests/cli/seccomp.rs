//! The commands under the system call filter of a hardened systemd service.

use redrive::{Store, TopicConfig};
use redrive_tests::seccomp::as_system_service;

use crate::common::redrive_in;

#[test]
fn the_commands_run_under_the_system_call_filter_of_a_service() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path().join("logs")).unwrap();
    let orders = store.topic("orders", TopicConfig::partitions(1).compacted()).unwrap();
    let mut txn = store.producer("p").unwrap().begin().unwrap();
    txn.send(&orders, 0, "key", "value").unwrap();
    txn.set_position("reader", &orders, 0, 1).unwrap();
    txn.commit().unwrap();
    store.close().unwrap();

    for arguments in [
        "replay logs",
        "replay logs --io pread",
        "list logs",
        "describe logs p",
        "profile logs",
        "verify logs",
        "find-hanging logs",
        "offsets logs",
        "read logs/orders-0",
        "dump logs/orders-0",
        "compact logs --out compacted",
        "recover logs --in-place",
        "generate distinct --out generated --ids 100",
    ] {
        let run = as_system_service(|| redrive_in(&directory, arguments));
        assert_eq!(run.code, Some(0), "{arguments}: {}", run.stderr);
    }
}
