//! Indexes, snapshots and text files written by real brokers.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use redrive::internals::index::{OffsetIndex, TimeIndex, TransactionIndex};
use redrive::internals::{CleanShutdown, OffsetCheckpoint, PartitionMetadata};
use redrive::log_dir::files::{LeaderEpochCheckpoint, MetaProperties};
use redrive::producer_state::ProducerSnapshot;
use redrive::types::Offset;
use redrive_tests::corpus;
use redrive_tests::files::files_below;

/// Asserts that an index file has these entries and then only zeros, which a clean shutdown trims.
fn assert_entries_and_padding(path: &Path, file: &[u8], entries: &[u8], unclean: bool) {
    let shown = path.display();
    assert!(file.starts_with(entries), "{shown}");
    let padding = &file[entries.len()..];
    assert!(padding.iter().all(|&byte| byte == 0), "{shown}: only zeros after the entries used");
    assert!(unclean || padding.is_empty(), "{shown}: trimmed by a clean shutdown");
}

/// Checks one file and returns its kind, or `None` for a kind that is not checked here.
fn check(path: &Path, unclean: bool) -> Option<&'static str> {
    let name = path.file_name().and_then(|name| name.to_str()).expect("a plain name");
    let file = fs::read(path).expect("a readable file");
    let shown = path.display();
    let base = || Offset(name[..20].parse().expect("base offset"));
    let log_bytes = || fs::metadata(path.with_extension("log")).map_or(0, |log| log.len());

    Some(match name.split_once('.').map_or(name, |(_, kind)| kind) {
        "index" => {
            let index = OffsetIndex::new(base(), &file);
            assert_eq!(index.check(), Ok(()), "{shown}");
            let mut written = Vec::new();
            for entry in index.entries_used(log_bytes()) {
                entry.encode(base(), &mut written).expect("fits");
            }
            assert_entries_and_padding(path, &file, &written, unclean);
            "index"
        }
        "timeindex" => {
            let index = TimeIndex::new(base(), &file);
            assert!(unclean || index.check().is_ok(), "{shown}");
            let mut written = Vec::new();
            for entry in index.entries_used() {
                entry.encode(base(), &mut written).expect("fits");
            }
            assert_entries_and_padding(path, &file, &written, unclean);
            "timeindex"
        }
        "txnindex" => {
            let index = TransactionIndex::new(base(), &file);
            assert_eq!(index.check(), Ok(()), "{shown}");
            assert_eq!(index.trailing_bytes(), 0, "{shown}");
            let mut written = Vec::new();
            for entry in index.entries() {
                entry.expect("version 0").encode(&mut written);
            }
            assert_eq!(written, file, "{shown}");
            "txnindex"
        }
        "snapshot" => {
            let snapshot = ProducerSnapshot::parse(&file).unwrap_or_else(|fault| panic!("{shown}: {fault}"));
            assert_eq!(snapshot.repeated_producer_id(), None, "{shown}");
            assert_eq!(snapshot.encode().expect("few entries"), file, "{shown}");
            "snapshot"
        }
        "leader-epoch-checkpoint" => {
            let checkpoint =
                LeaderEpochCheckpoint::parse(&file).unwrap_or_else(|fault| panic!("{shown}: {fault}"));
            assert_eq!(checkpoint.dropped, 0, "{shown}");
            assert!(file.is_empty() || checkpoint.encode().as_bytes() == file, "{shown}");
            "leader-epoch-checkpoint"
        }
        "metadata" if name == "partition.metadata" => {
            let metadata = PartitionMetadata::parse(&file).unwrap_or_else(|fault| panic!("{shown}: {fault}"));
            assert_eq!(metadata.encode().as_bytes(), file, "{shown}");
            "partition.metadata"
        }
        "properties" => {
            let properties = MetaProperties::parse(&file).unwrap_or_else(|fault| panic!("{shown}: {fault}"));
            assert_eq!(properties.version, 1, "{shown}");
            assert!(properties.node_id.is_some_and(|id| id > 0), "{shown}");
            assert!(properties.directory_id.is_some(), "{shown}");
            "meta.properties"
        }
        "kafka_cleanshutdown" => {
            let epoch = CleanShutdown::parse(&file).broker_epoch.expect("a known epoch");
            assert_eq!(CleanShutdown::encode(epoch).as_bytes(), file, "{shown}");
            ".kafka_cleanshutdown"
        }
        kind if kind.ends_with("-offset-checkpoint") => {
            let checkpoint =
                OffsetCheckpoint::parse(&file).unwrap_or_else(|fault| panic!("{shown}: {fault}"));
            assert!(checkpoint.repeated.is_empty(), "{shown}");
            assert!(file.is_empty() || checkpoint.encode().as_bytes() == file, "{shown}");
            "offset checkpoint"
        }
        _ => return None,
    })
}

#[test]
fn every_auxiliary_file_of_the_corpus_is_valid_and_round_trips() {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for case in corpus::cases() {
        for root in &case.data_dirs {
            let unclean = !root.join(".kafka_cleanshutdown").exists();
            for kind in files_below(root).iter().filter_map(|path| check(path, unclean)) {
                *counts.entry(kind).or_default() += 1;
            }
        }
    }

    let floors = [
        ("index", 500),
        ("timeindex", 500),
        ("txnindex", 50),
        ("snapshot", 500),
        ("leader-epoch-checkpoint", 100),
        ("partition.metadata", 100),
        ("meta.properties", 20),
        (".kafka_cleanshutdown", 20),
        ("offset checkpoint", 50),
    ];
    for (kind, floor) in floors {
        let count = counts.get(kind).copied().unwrap_or(0);
        assert!(count >= floor, "{count} files of kind {kind}, at least {floor} expected: {counts:?}");
    }
    println!("{counts:?}");
}
