//! `generate_into` replaces the transaction log of a stopped broker, and leaves its other topics alone.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::path::{Path, PathBuf};

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use redrive_tests::files::{files_in, read_tree};
use redrive_tests::scale::scratch_dir;
use redrive_tools::generate::{GenerateError, Scenario, Spec, generate, generate_into};
use tempfile::TempDir;

use crate::common::write_file;
use crate::generator::{
    CancelAfter, PARTITIONS, TOPIC, assert_loads_as, batches, generated, non_zero, partition, small,
};

/// A log directory inside a temporary directory, which also receives the backups.
struct Broker {
    path: PathBuf,
    _parent: TempDir,
}

impl Broker {
    fn path(&self) -> &Path {
        &self.path
    }
}

/// A directory as a stopped broker leaves it, with another topic, old segments of every kind, and leader epochs.
fn broker() -> Broker {
    let parent = scratch_dir().unwrap();
    let root = Broker { path: parent.path().join("data"), _parent: parent };
    let spec = small(Scenario::Streams, 99);
    let summary = generate(&spec, root.path(), &mut ()).expect("generated");

    let write = |name: &str, content: &str| write_file(root.path().join(name), content);
    write("meta.properties", "version=1\nnode.id=1\ncluster.id=abc\n");
    write(".lock", "");
    write("orders-0/00000000000000000000.log", "not looked at");
    write("orders-0/leader-epoch-checkpoint", "0\n1\n3 0\n");

    // A checkpoint file has a version, the number of entries, and the entries.
    let ends: Vec<i64> = summary.partitions.iter().map(|part| part.log_end_offset).collect();
    let lines = |orders: &str| {
        let ours = ends.iter().enumerate().map(|(n, end)| format!("{TOPIC} {n} {end}\n"));
        format!("0\n4\n{}{orders}", ours.collect::<String>())
    };

    write("recovery-point-offset-checkpoint", &lines("orders 0 17\n"));
    write("replication-offset-checkpoint", &lines("orders 0 18\n"));
    write("log-start-offset-checkpoint", &format!("0\n2\n{TOPIC} 1 5\norders 0 2\n"));
    write("cleaner-offset-checkpoint", &format!("0\n2\norders 0 9\n{TOPIC} 0 7\n"));
    write(".kafka_cleanshutdown", "{\"version\":0,\"brokerEpoch\":812}");
    for number in 0..PARTITIONS {
        // Partition 1 has no leader epoch. In the others, the latest is 7.
        let epochs = if number == 1 { "0\n0\n" } else { "0\n2\n0 0\n7 4\n" };
        write(&format!("{TOPIC}-{number}/leader-epoch-checkpoint"), epochs);
        for (offset, suffix) in
            [(99, "txnindex"), (98, "snapshot"), (97, "log.deleted"), (96, "index.cleaned"), (95, "log.swap")]
        {
            write(&format!("{TOPIC}-{number}/{offset:020}.{suffix}"), "old");
        }
    }
    root
}

#[test]
fn generate_into_replaces_only_the_transaction_log() {
    let root = broker();
    let before = read_tree(root.path());
    let spec = small(Scenario::UpdateHeavy, 12);
    let summary = generate_into(&spec, root.path(), &mut ()).expect("filled");
    assert_loads_as(root.path(), &summary, "filled");

    let (alone, alone_summary) = generated(&spec);
    assert_eq!(summary, alone_summary, "the same as in a directory of its own");

    let after = read_tree(root.path());
    for (name, bytes) in &after {
        let text = name.to_string_lossy();
        let is_replaced = text.starts_with(TOPIC) && !text.ends_with("partition.metadata");
        let is_shared_checkpoint = text.ends_with("-checkpoint") && !text.contains('/');
        assert!(is_replaced || is_shared_checkpoint || before.get(name) == Some(bytes), "{text} was changed");
    }

    // No old segment remains.
    let names = |tree: &BTreeMap<PathBuf, Vec<u8>>| -> Vec<PathBuf> {
        tree.keys()
            .filter(|name| name.starts_with(TOPIC) || name.to_string_lossy().starts_with(TOPIC))
            .cloned()
            .collect()
    };
    assert_eq!(names(&after), names(&read_tree(alone.path())));

    // The checkpoints keep their entries for the other topic.
    let read = |name: &str| fs::read_to_string(root.path().join(name)).expect(name);
    let ends: String = summary
        .partitions
        .iter()
        .map(|part| format!("{TOPIC} {} {}\n", part.partition, part.log_end_offset))
        .collect();
    assert_eq!(read("recovery-point-offset-checkpoint"), format!("0\n4\norders 0 17\n{ends}"));
    assert_eq!(read("replication-offset-checkpoint"), format!("0\n4\norders 0 18\n{ends}"));
    assert_eq!(read("log-start-offset-checkpoint"), "0\n1\norders 0 2\n");
    assert_eq!(read("cleaner-offset-checkpoint"), "0\n1\norders 0 9\n");

    // Each new partition is written in the latest leader epoch of the old one.
    for (number, epoch) in [(0, 7), (1, 0), (2, 7)] {
        let text = read(&format!("{TOPIC}-{number}/leader-epoch-checkpoint"));
        assert_eq!(text, format!("0\n1\n{epoch} 0\n"));
        for file in files_in(&partition(root.path(), number), "log") {
            let bytes = fs::read(&file).expect("a log file");
            assert!(batches(&bytes).all(|(_, batch)| batch.header.partition_leader_epoch == epoch));
        }
    }

    // Again, over its own output and without a clean shutdown.
    fs::remove_file(root.path().join(".kafka_cleanshutdown")).expect("removed");
    let again = generate_into(&small(Scenario::Flink, 13), root.path(), &mut ()).expect("filled again");
    assert_loads_as(root.path(), &again, "filled again");
    assert!(!root.path().join(".kafka_cleanshutdown").exists(), "the shutdown stays unclean");
}

#[test]
fn generate_into_refuses_an_unsuitable_directory_and_changes_nothing() {
    let spec = small(Scenario::UpdateHeavy, 12);
    let refused = |root: &Path, spec: &Spec| {
        let before = read_tree(root);
        let refused = generate_into(spec, root, &mut ()).expect_err("refused");
        assert!(before == read_tree(root), "{refused}");
        refused.to_string()
    };

    let root = broker();
    let text = refused(root.path(), &Spec { partitions: non_zero(4), ..spec.clone() });
    assert!(text.contains("holds 3 partitions") && text.contains("from 0 to 3"), "{text}");

    let text = refused(root.path(), &Spec { gaps: -1.0, ..spec.clone() });
    assert!(text.contains("from 0 to 1"), "{text}");

    // One partition has another topic id, and then none.
    let metadata = partition(root.path(), 2).join("partition.metadata");
    let good = fs::read(&metadata).expect("read");
    write_file(&metadata, "version: 0\ntopic_id: AAAAAAAAAAEAAAAAAAAAAg");
    let text = refused(root.path(), &spec);
    assert!(text.contains("topic id"), "{text}");

    fs::remove_file(&metadata).expect("removed");
    let text = refused(root.path(), &spec);
    assert!(text.contains("no partition.metadata"), "{text}");

    write_file(&metadata, good);

    // A checkpoint announces seven entries and has none.
    let checkpoint = root.path().join("cleaner-offset-checkpoint");
    write_file(&checkpoint, "0\n7\n");
    let text = refused(root.path(), &spec);
    assert!(text.contains("cleaner-offset-checkpoint") && text.contains("0 entries"), "{text}");

    fs::remove_file(&checkpoint).expect("removed");

    for number in 0..PARTITIONS {
        fs::rename(partition(root.path(), number), root.path().join(format!("other-{number}")))
            .expect("renamed");
    }
    let text = refused(root.path(), &spec);
    assert!(text.contains("no partition of __transaction_state"), "{text}");

    let nothing = scratch_dir().unwrap();
    assert!(matches!(generate_into(&spec, nothing.path(), &mut ()), Err(GenerateError::Engine(_))));
}

#[test]
fn a_failure_halfway_is_reported_and_removes_the_clean_shutdown_marker() {
    let root = broker();

    // A directory takes the name of the checkpoint's temporary file.
    let obstacle = root.path().join("recovery-point-offset-checkpoint.tmp");
    fs::create_dir(&obstacle).expect("created");
    let spec = small(Scenario::UpdateHeavy, 12);
    let failed = generate_into(&spec, root.path(), &mut ()).expect_err("the checkpoint cannot be written");
    assert!(matches!(failed, GenerateError::HalfReplaced { .. }), "{failed}");
    assert!(failed.to_string().contains("run it again"), "{failed}");
    assert!(!root.path().join(".kafka_cleanshutdown").exists());

    fs::remove_dir(&obstacle).expect("removed");
    let summary = generate_into(&spec, root.path(), &mut ()).expect("filled");
    assert_loads_as(root.path(), &summary, "after a second try");
}

#[test]
fn generate_into_refuses_a_running_brokers_directory() {
    let root = broker();
    let before = read_tree(root.path());
    let lock = OpenOptions::new().read(true).write(true).open(root.path().join(".lock")).expect("opened");
    set_lock(&lock, libc::F_WRLCK);
    let held = generate_into(&small(Scenario::Flink, 1), root.path(), &mut ());
    assert!(matches!(held, Err(GenerateError::Held { .. })), "{held:?}");
    assert!(before == read_tree(root.path()));
    set_lock(&lock, libc::F_UNLCK);
    generate_into(&small(Scenario::Flink, 1), root.path(), &mut ()).expect("filled");

    // The lock was released.
    set_lock(&lock, libc::F_WRLCK);
}

/// Takes or releases a broker's lock, as an open file description lock.
fn set_lock(file: &File, kind: i32) {
    let lock = libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    fcntl(file, FcntlArg::F_OFD_SETLK(&lock)).expect("locked");
}

#[test]
fn cancelling_generate_into_leaves_the_directory_unchanged() {
    let root = broker();
    let mut before = read_tree(root.path());

    // The first call precedes all writes, and the second follows them.
    for calls in [1, 2] {
        let cancelled = generate_into(&small(Scenario::UpdateHeavy, 1), root.path(), &mut CancelAfter(calls));
        assert!(matches!(cancelled, Err(GenerateError::Cancelled)), "{cancelled:?}");
        if calls == 2 {
            // Brokers discard `.cleaned` files, and the generator uses that suffix.
            before.retain(|name, _| name.extension().is_none_or(|extension| extension != "cleaned"));
        }
        assert!(before == read_tree(root.path()), "after {calls} calls");
    }
}
