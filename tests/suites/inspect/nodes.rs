//! What the directory of a real node tells about the node, its cluster and its coordinators.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use redrive::Error;
use redrive::internals::inspect::{Assignments, IdHistory, Inspector, Origin, assigned_replicas};
use redrive::internals::verify::{FindingKind, Severity, Verify};
use redrive::io::{FileSystem, Storage};
use redrive::log_dir::LogDir;
use redrive::replay::Cancel;
use redrive_tests::corpus;
use redrive_tests::harness::log::log_name;

/// The disk of node 1 that has its metadata log.
fn disk() -> PathBuf {
    corpus::nodes().join("node/disk1")
}

#[test]
fn a_brokers_directory_names_its_node_its_topics_and_their_replicas() {
    let dir = LogDir::open(Arc::new(FileSystem), &disk()).unwrap();
    assert_eq!(Origin::try_of(&dir).unwrap(), Origin::Broker);
    assert_eq!(dir.meta_properties().unwrap().node_id, Some(1));
    assert_eq!(assigned_replicas(&dir, &dir.partitions()[0]).unwrap(), Some(vec![1]));

    let assignments = Assignments::read(&dir).unwrap().unwrap();
    assert_eq!(assignments.metadata_version(), Some(33));
    assert!(assignments.has_topic("orders"));
    assert!(!assignments.has_topic("order"));
    assert_eq!(assignments.topic_setting("__transaction_state", "cleanup.policy"), Some("compact"));
    assert_eq!(assignments.topic_setting("latest", "cleanup.policy"), None);
    assert_eq!(assignments.cleaner_setting(1, "log.cleaner.threads"), None);
}

#[test]
fn a_verification_selects_only_the_named_partitions() {
    let verify = Verify::open(Arc::new(FileSystem), [disk()]).unwrap().topic("orders").partitions(&[1, 4]);

    let selected: Vec<_> = verify.selected().map(|partition| partition.topic_partition.to_string()).collect();

    assert_eq!(selected, ["orders-1", "orders-4"]);
}

#[test]
fn a_malformed_identity_is_an_error_that_stops_a_broker() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("meta.properties"), "version=1\nnode.id=one\n").unwrap();

    let verify = Verify::open(Arc::new(FileSystem), [&dir]).unwrap();
    let report = verify.run(&AtomicBool::new(false), &mut |_| {}).unwrap();

    let finding =
        report.findings.iter().find(|finding| matches!(finding.kind, FindingKind::Identity(_))).unwrap();
    assert_eq!(finding.kind.severity(), Severity::Error);
    assert!(finding.stops_startup());
}

#[test]
fn a_directory_is_live_only_while_it_is_locked() {
    let dir = tempfile::tempdir().unwrap();
    let is_live = || Inspector::open(Arc::new(FileSystem), [&dir]).unwrap().is_live();

    let lock = FileSystem.lock_file(&dir.path().join(".lock")).unwrap();
    assert!(is_live());

    drop(lock);
    assert!(!is_live());
}

#[test]
fn a_history_tolerates_a_torn_tail_only_if_it_is_told_of_it() {
    let root = tempfile::tempdir().unwrap();
    let partition = root.path().join("__transaction_state-0");
    let mut bytes = fs::read(disk().join("__transaction_state-0").join(log_name(0))).unwrap();
    bytes.pop();
    fs::create_dir(&partition).unwrap();
    fs::write(partition.join(log_name(0)), bytes).unwrap();

    let loaded = redrive::replay(&root).unwrap().run().unwrap();
    let tail = loaded.partitions[0].stats().unwrap().tail.as_ref();
    let dir = LogDir::open(Arc::new(FileSystem), root.path()).unwrap();
    let (listing, _) = dir.listing(&dir.partitions()[0]).unwrap();
    let check = |tail| IdHistory::new(&FileSystem, &listing).until_tail(tail).check_keys();

    check(tail).unwrap();
    assert!(matches!(check(None), Err(Error::Corrupt(_))));
}

#[test]
fn a_partition_has_a_decode_time_only_if_its_live_bytes_are_counted() {
    let replay = redrive::replay(disk()).unwrap();

    assert!(replay.run().unwrap().partitions[0].decode_time().is_some());
    assert_eq!(replay.counts_live_bytes(false).run().unwrap().partitions[0].decode_time(), None);
}

#[test]
fn a_load_of_offsets_finds_the_groups_unless_it_is_cancelled() {
    let disks = [disk(), corpus::nodes().join("node/disk2")];
    let replay = redrive::replay::Replay::open(Arc::new(FileSystem), disks).unwrap();
    let cancel = Cancel::new();

    let loaded = replay.run_offsets_with(&mut (), &cancel).unwrap();
    assert!(loaded.is_complete());
    assert!(!cancel.is_cancelled());
    // The workload has committed offsets without joining a group.
    let group = loaded.maps().flat_map(|map| map.groups()).next().unwrap();
    assert!(!group.has_members());

    cancel.cancel();
    assert!(cancel.is_cancelled());
    assert!(matches!(replay.run_offsets_with(&mut (), &cancel), Err(Error::Cancelled)));
}
