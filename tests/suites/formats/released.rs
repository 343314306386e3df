//! Log directories written by commit 5575be3 must always open. See `fixtures/released-5575be3/README.md`.

use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use redrive::coordinator::{ProducerIdFile, ProducerIds as _};
use redrive::io::FileSystem;
use redrive::log::{CleanupPolicy, LogConfig};
use redrive::log_dir::{LogRoot, OpenOptions, RootRecovery};
use redrive::producer_state::Isolation;
use redrive::transaction_log::TransactionState;
use redrive::types::{Offset, ProducerId, TopicPartition};
use tempfile::TempDir;

fn copy(name: &str) -> TempDir {
    fn copy_all(from: &Path, to: &Path) -> io::Result<()> {
        if from.is_file() {
            return fs::copy(from, to).map(drop);
        }
        fs::create_dir_all(to)?;
        fs::read_dir(from)?.try_for_each(|entry| {
            let entry = entry?;
            copy_all(&entry.path(), &to.join(entry.file_name()))
        })
    }
    let copy = tempfile::tempdir().expect("a directory");
    copy_all(&redrive_tests::corpus::fixtures().join("released-5575be3").join(name), copy.path())
        .expect("a copy");
    copy
}

/// Checks that everything that was written is there.
fn open(path: &Path) -> RootRecovery {
    let loaded = redrive::replay(path).expect("a log directory").run().expect("a load");
    assert!(loaded.is_complete());
    let map = loaded.maps().next().expect("a partition");
    assert_eq!(map.len(), 2);
    for client in 0..2 {
        let entry = map.get(&*format!("billing-{client}")).expect("readable").expect("the id");
        let found = entry.metadata().expect("a value");
        assert_eq!(
            (found.state, found.producer_id, found.producer_epoch),
            (TransactionState::CompleteAbort, ProducerId(client), 10)
        );
    }

    let orders = TopicPartition::new("orders", 0);
    let config = |partition: &TopicPartition| LogConfig {
        cleanup_policy: if *partition == orders { CleanupPolicy::DELETE } else { CleanupPolicy::COMPACT },
        ..LogConfig::default()
    };
    let options = OpenOptions {
        threads: NonZero::<usize>::MIN,
        config: &config,
        may_reset: false,
        now_ms: 0,
        progress: None,
    };
    let (root, recovery) = LogRoot::open(Arc::new(FileSystem), path, &options).expect("opened");
    assert!(root.failed().is_empty(), "{:?}", root.failed());
    let state = root.log(&TopicPartition::new("__transaction_state", 0)).expect("a log");
    let log = root.log(&orders).expect("a log");
    assert_eq!((state.log_end_offset(), log.log_end_offset()), (Offset(62), Offset(40)));
    assert_eq!((log.producer_state().len(), log.leader_epochs().latest_epoch()), (2, Some(0)));
    let (mut records, mut values) = (log.records(Offset(0), Isolation::ReadCommitted), Vec::new());
    while let Some(record) = records.next().expect("readable") {
        values.push(String::from_utf8_lossy(record.value.expect("a value")).into_owned());
    }
    let committed =
        [0, 1].map(|client| [0, 1, 2, 3, 5, 6, 7, 8].map(|n| format!("billing-{client} {n} true")));
    assert_eq!(values, committed.concat());

    let ids = ProducerIdFile::open(Arc::new(FileSystem), &path.join("producer-ids"), ProducerId(0));
    assert_eq!(ids.expect("opened").next(), Some(ProducerId(1000)));
    root.close(7).expect("closed");
    recovery
}

#[test]
fn a_clean_directory_opens_without_recovery() {
    let recovery = open(copy("clean").path());
    assert!(recovery.was_clean && recovery.partitions.values().all(|done| done.segments.is_empty()));
}

#[test]
fn abort_counts_reveal_a_lost_transaction_index() {
    let copy = copy("clean");
    let index = copy.path().join("orders-0/00000000000000000000.txnindex");
    let entries = fs::read(&index).expect("an index");
    fs::remove_file(&index).expect("removed");
    open(copy.path());
    assert_eq!(fs::read(&index).expect("rebuilt"), entries);
}

#[test]
fn a_directory_with_a_failed_sync_recovers() {
    let copy = copy("sync-failed");
    let marker = copy.path().join("orders-0/redrive-sync-failed");
    assert!(marker.exists());
    assert!(!open(copy.path()).was_clean);
    assert!(!marker.exists());
}
