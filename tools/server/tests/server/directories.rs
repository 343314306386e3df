//! The directories that the executable refuses, and the permissions of the files that it creates.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use redrive::{Store, TopicConfig};
use redrive_tests::files::{files_in, read_tree};
use redrive_tests::scale::scratch_dir;
use redrive_wire::Client;

use crate::harness::Socket;
use crate::program::{command, fail_to_start, start, start_command, stop_and_verify};
use crate::requests::produce;

const SEGMENT: &str = "orders-0/00000000000000000000.log";

/// Serves a directory, and adds the record "apples". Returns after a crash, or after a clean shutdown.
fn fill(dir: &Path, is_clean: bool) {
    let (process, [address, _]) = start(dir);
    Client::new(&[address]).create_topic("orders", 1, 1, &[]).unwrap();
    Socket::connect(address).produce(&produce(None, b"apples")).unwrap();
    if is_clean {
        stop_and_verify(process, dir);
    }
}

/// Makes a stopped broker's directory with two records.
fn as_kafka(dir: &Path) {
    fill(dir, true);
    fill(dir, true);
    for path in read_tree(dir).keys().filter(|path| path.to_string_lossy().contains("redrive-")) {
        fs::remove_file(dir.join(path)).unwrap();
    }
    fs::write(dir.join("meta.properties"), "version=1\nnode.id=1\ncluster.id=AAECAwQFBgcICQoLDA0ODw\n")
        .unwrap();
}

/// Returns the error of a start that must fail.
fn refusal(dir: &Path, flags: &[&str]) -> String {
    fail_to_start(command(dir).args(flags))
}

/// The bytes of the `.log` files in a directory.
fn batches_in(dir: &Path) -> Vec<u8> {
    files_in(dir, "log").iter().flat_map(|path| fs::read(path).unwrap()).collect()
}

/// Starts the server with a flag, and returns the values of `orders`.
fn served(dir: &Path, flag: Option<&str>) -> Vec<bytes::Bytes> {
    let mut command = command(dir);
    command.args(flag);
    let (_process, [address, _]) = start_command(command);
    Client::new(&[address]).read_committed("orders", 0).unwrap()
}

#[test]
fn a_brokers_directory_is_unchanged_until_it_is_stopped_intact_and_adopted() {
    let root = scratch_dir().unwrap();
    let dir = root.path();
    as_kafka(dir);
    let refuse = |log_dir: &Path, flags: &[&str], message: &str| {
        let before = read_tree(dir);
        let error = refusal(log_dir, flags);
        assert!(error.contains(message), "{error}");
        assert!(read_tree(dir) == before, "a file has changed before {error}");
    };

    refuse(dir, &[], "pass --adopt");
    refuse(&dir.join("new/data"), &["--adopt"], "is inside the log directory");
    refuse(&dir.join("orders-0"), &["--adopt"], "is a partition's directory");

    // A mirror and a generated directory have no `meta.properties`.
    fs::rename(dir.join("meta.properties"), dir.join("aside")).unwrap();
    refuse(&dir.join("data"), &[], "is inside the log directory");
    fs::rename(dir.join("aside"), dir.join("meta.properties")).unwrap();

    // The broker is running, and its lock file was deleted.
    fs::remove_file(dir.join(".lock")).unwrap();
    fs::remove_file(dir.join(".kafka_cleanshutdown")).unwrap();
    let active_segment = File::options().append(true).open(dir.join(SEGMENT)).unwrap();
    refuse(dir, &["--adopt"], "another process");
    drop(active_segment);

    // The broker has crashed, and its first batch is damaged. That counts whether or not it is known to be flushed.
    let intact = fs::read(dir.join(SEGMENT)).unwrap();
    let mut damaged = intact.clone();
    damaged[intact.len() / 2 - 2] ^= 1;
    fs::write(dir.join(SEGMENT), damaged).unwrap();
    refuse(dir, &["--adopt"], "redrive recover --in-place --accept-data-loss");
    fs::remove_file(dir.join("recovery-point-offset-checkpoint")).unwrap();
    refuse(dir, &["--adopt"], "redrive recover --in-place --accept-data-loss");

    // A torn tail needs no consent, and only the first start needs the flag.
    fs::write(dir.join(SEGMENT), [&intact[..], &intact[..30]].concat()).unwrap();
    assert_eq!(served(dir, Some("--adopt")), ["apples"; 2]);
    assert_eq!(served(dir, None), ["apples"; 2]);
    assert_eq!(fs::read_to_string(dir.join("meta.properties")).unwrap(), redrive::internals::GUARD);
}

#[test]
fn a_replicas_directory_needs_adoption_and_is_then_a_single_nodes() {
    let root = scratch_dir().unwrap();
    let dir = root.path();
    Store::options().replicated().open(dir).unwrap().topic("orders", TopicConfig::partitions(1)).unwrap();

    assert!(refusal(dir, &[]).contains("pass --adopt"));

    assert_eq!(served(dir, Some("--adopt")), [""; 0]);
    Store::open(dir).unwrap().close().unwrap();
}

#[test]
fn records_that_a_store_has_added_since_a_crash_are_removed_only_with_consent_and_a_copy() {
    let root = scratch_dir().unwrap();
    let dir = root.path();
    fill(dir, false);
    let store = Store::open(dir).unwrap();
    let orders = store.topic("orders", TopicConfig::partitions(1)).unwrap();
    orders.append(0, "key", "pears").unwrap();
    store.close().unwrap();

    let written = batches_in(&dir.join("orders-0"));
    let before = read_tree(dir);
    assert!(refusal(dir, &[]).contains("pass --accept-data-loss"));
    assert!(read_tree(dir) == before);

    assert_eq!(served(dir, Some("--accept-data-loss")), ["apples"]);
    assert_eq!(batches_in(dir), written);
    assert_eq!(served(dir, None), ["apples"]);
}

#[test]
fn a_single_node_refuses_records_that_were_lost_while_it_was_stopped() {
    let root = scratch_dir().unwrap();
    fill(root.path(), true);
    fs::write(root.path().join(SEGMENT), []).unwrap();

    // The first attempt overwrites the store's evidence of the loss.
    for _ in 0..2 {
        assert!(refusal(root.path(), &[]).contains("orders-0 ends at offset 0, but was durable up to 1"));
    }
}

#[test]
fn a_damaged_batch_that_the_raft_log_cannot_restore_is_refused_without_a_truncation() {
    let root = scratch_dir().unwrap();
    let dir = root.path();
    let segment = dir.join(SEGMENT);

    // The snapshot covers two records, and the Raft log has the third.
    fill(dir, true);
    fill(dir, true);
    fill(dir, false);
    let intact = fs::read(&segment).unwrap();
    let batch_bytes = intact.len() / 3;
    let damage = |batch: usize| {
        let mut bytes = intact.clone();
        bytes[(batch + 1) * batch_bytes - 2] ^= 1;
        fs::write(&segment, &bytes).unwrap();
        bytes
    };

    for batch in [0, 1] {
        let damaged = damage(batch);
        let error = refusal(dir, &[]);
        assert!(fs::read(&segment).unwrap() == damaged, "the segment has changed before {error}");
        assert!(error.contains("redrive recover --in-place --accept-data-loss"), "{error}");
    }

    damage(2);
    assert_eq!(served(dir, None), ["apples"; 3]);
}

#[test]
fn a_new_directory_and_the_raft_log_are_private_and_no_mode_is_widened() {
    let root = scratch_dir().unwrap();
    let dir = root.path().join("parent/data");
    let mode = |name: &str| fs::metadata(dir.join(name)).unwrap().permissions().mode() & 0o777;
    fill(&dir, true);
    assert_eq!(mode("."), 0o700);

    for (name, mode) in [(".", 0o750), ("redrive-raft-log", 0o644), ("redrive-raft-state", 0o600)] {
        fs::set_permissions(dir.join(name), Permissions::from_mode(mode)).unwrap();
    }
    fill(&dir, true);
    assert_eq!([".", "redrive-raft-log", "redrive-raft-state"].map(mode), [0o750, 0o600, 0o600]);
}
