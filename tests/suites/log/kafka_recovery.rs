//! Recovery of damaged directories, compared with the results of Kafka's classes and brokers on the same files.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use redrive::Error;
use redrive::internals::{LogManager, open_like_kafka};
use redrive::io::FileSystem;
use redrive::log::{Log, LogConfig};
use redrive::producer_state::ProducerSnapshot;
use redrive::types::Offset;
use redrive_tests::files::paths_in;
use redrive_tests::harness::answers;
use redrive_tests::harness::log::{Fixture, NOW, batches_from, every_batch, memory, state};
use redrive_tests::models::compaction::parse;
use redrive_tests::rows::number;
use redrive_tests::scale::scratch_dir;
use redrive_tests::vectors::hex;
use redrive_tests::{corpus, vectors};
use serde_json::Value;

use crate::support::{BROKER_EPOCH, CRASH, open_options, shut_down};

const EPOCHS: &str = "leader-epoch-checkpoint";

fn config() -> LogConfig {
    LogConfig { segment_index_bytes: 1000, ..every_batch() }
}

/// Drops an empty leader epoch checkpoint, which Kafka writes and redrive omits.
fn without_empty_epochs(mut files: BTreeMap<String, Vec<u8>>) -> BTreeMap<String, Vec<u8>> {
    files.retain(|name, bytes| name != EPOCHS || !(bytes.is_empty() || bytes == b"0\n0\n"));
    files
}

/// The expected log end and files for the `recovery_cases` in which redrive deliberately differs from Kafka.
fn deviation(name: &str) -> Option<(i64, BTreeMap<String, Vec<u8>>)> {
    let same_as = match name {
        // redrive truncates at the first decreasing offset. Kafka misses it or empties the segment.
        "offsets_repeat_twice" | "offsets_repeat_three_times" => "bad_crc_second",
        // An unreadable batch is truncated like one with a wrong CRC.
        "count_negative" | "magic_3" => "bad_crc_first",
        "empty_control_unknown_producer" => return Some((306, with_epoch_of_emptied_marker(name))),
        _ => return None,
    };
    let vector = vectors::named("recovery_cases", same_as);
    Some((vector["log_end_offset"].as_i64().expect("an offset"), files_of(&vector["files_after"])))
}

/// Kafka's snapshot has −1 for the epoch and timestamp, although the marker's header has both.
fn with_epoch_of_emptied_marker(name: &str) -> BTreeMap<String, Vec<u8>> {
    let mut files = files_of(&vectors::named("recovery_cases", name)["files_after"]);
    let file = files.get_mut("00000000000000000306.snapshot").expect("a snapshot");
    let mut snapshot = ProducerSnapshot::parse(file).expect("a snapshot");
    snapshot.entries[0].producer_epoch = 0;
    snapshot.entries[0].last_timestamp = 1_700_000_000_250;
    *file = snapshot.encode().expect("one entry");
    files
}

fn files_of(files: &Value) -> BTreeMap<String, Vec<u8>> {
    let files = files.as_object().expect("files");
    files.iter().map(|(name, bytes)| (name.clone(), hex(bytes.as_str().expect("hex")))).collect()
}

#[test]
fn a_recovered_segment_has_the_same_files_as_in_kafka() {
    let mut refused = Vec::new();
    let cases = vectors::list("recovery_cases");
    assert_eq!(cases.len(), 29);

    for case in cases {
        let name = case["name"].as_str().expect("a name");
        let file = case["segment_file"].as_str().expect("a name");
        let bytes = hex(case["hex"].as_str().expect("hex"));
        let (dir, _) = memory();
        dir.put(file, &bytes);
        for suffix in ["index", "timeindex"] {
            dir.put(Path::new(file).with_extension(suffix), &[]);
        }

        let opened = dir.try_open(&config(), &state(CRASH));
        if case["loads"] == false {
            assert!(opened.is_err(), "{name} opens");
            // Even where a broker truncates the file before it fails.
            assert_eq!(dir.file(file), bytes, "{name} is unchanged");
            refused.push(name);
            continue;
        }

        let (log, report) = opened.unwrap_or_else(|error| panic!("{name}: {error}"));
        let (end, files) = deviation(name).unwrap_or_else(|| {
            (case["log_end_offset"].as_i64().expect("an offset"), files_of(&case["files_after"]))
        });
        assert_eq!(log.log_end_offset(), Offset(end), "{name}");
        let kept = dir.with_suffix(".log").iter().map(|name| dir.file(name).len()).sum::<usize>();
        let is_truncated = report.segments.iter().any(|segment| segment.cut.is_some());
        assert_eq!(is_truncated, kept < bytes.len(), "{name}: {report:?}");
        assert_eq!(report.lost_records(), is_truncated, "{name}");

        shut_down(log);
        assert_eq!(without_empty_epochs(kafkas_files(&dir)), without_empty_epochs(files), "{name}");

        // A second recovery changes nothing.
        let before = kafkas_files(&dir);
        let (log, report) = dir.open_as(&config(), &state(CRASH));
        assert!(!report.lost_records(), "{name}: {report:?}");
        assert_eq!(log.log_end_offset(), Offset(end), "{name}");
        shut_down(log);
        assert_eq!(without_empty_epochs(kafkas_files(&dir)), without_empty_epochs(before), "{name}, again");
    }
    assert_eq!(refused.len(), 6, "{refused:?}");
}

#[test]
fn startup_cleanup_leaves_the_same_files_as_in_kafka() {
    let cases = vectors::list("directory_cases");
    assert_eq!(cases.len(), 6);
    for case in cases {
        let name = case["name"].as_str().expect("a name");
        let (dir, _) = memory();
        files_of(&case["files_before"]).iter().for_each(|(name, bytes)| dir.put(name, bytes));
        let clean = case["clean_shutdown"].as_bool().expect("a boolean");
        let before = kafkas_files(&dir);

        let opened = dir.try_open(&config(), &state(clean));
        if case["loads"] == false {
            match name {
                // Kafka fails too: after a clean shutdown, an invalid tail may hide valid records.
                "zero_tail_clean" => {
                    assert!(matches!(opened, Err(Error::Corrupt(_))), "{opened:?}");
                    assert_eq!(kafkas_files(&dir), before);
                }
                // Kafka fails to start. redrive ignores files that are not named like segments.
                "foreign_log_name" => {
                    assert_eq!(opened.expect("an empty log").0.log_end_offset(), Offset(0));
                    assert!(dir.names().contains(&"foo.log".to_owned()));
                }
                other => panic!("{other}"),
            }
            continue;
        }

        let (log, report) = opened.unwrap_or_else(|error| panic!("{name}: {error}"));
        assert_eq!(log.log_end_offset().0, case["log_end_offset"].as_i64().expect("an offset"), "{name}");

        let mut expected: BTreeMap<String, usize> = case["sizes_after_open"]
            .as_object()
            .expect("files")
            .iter()
            .map(|(name, size)| (name.clone(), size.as_u64().expect("a size") as usize))
            .collect();
        expected.retain(|name, size| name != EPOCHS || *size > 0);
        if name == "missing_timeindex" {
            // redrive rebuilds the index by recovering the segment, which also restores its epochs.
            expected.insert(EPOCHS.to_owned(), 8);
        }
        if name == "swap_complete" {
            // Its offset is in the swapped range, but redrive removes only files that it knows.
            expected.insert("00000000000000000003.foo".to_owned(), 1);
        }

        let sizes: BTreeMap<String, usize> =
            kafkas_files(&dir).into_iter().map(|(name, bytes)| (name, bytes.len())).collect();
        assert_eq!(sizes, expected, "{name}: {report:?}");
        drop(log);
    }
}

fn open_manager(path: &Path, config: &LogConfig) -> (LogManager, redrive::internals::LogDirRecovery) {
    open_like_kafka(Arc::new(FileSystem), path, &open_options(2, NOW, &|_| config.clone()))
        .expect("a log directory")
}

/// Whether Kafka also writes this file.
fn is_kafkas(name: &str) -> bool {
    !name.starts_with("redrive-")
}

fn kafkas_files(dir: &Fixture) -> BTreeMap<String, Vec<u8>> {
    dir.files().into_iter().filter(|(name, _)| is_kafkas(name)).collect()
}

/// The size of each file, by name.
type FileSizes = BTreeMap<String, u64>;

/// The sizes of the files that Kafka also writes, by partition.
fn partitions(log_dir: &Path) -> BTreeMap<String, FileSizes> {
    let name = |path: &Path| path.file_name().expect("a name").to_string_lossy().into_owned();
    let sizes = |directory: &Path| -> FileSizes {
        let files = paths_in(directory).into_iter().filter(|file| is_kafkas(&name(file)));
        files.map(|file| (name(&file), file.metadata().expect("a file").len())).collect()
    };
    paths_in(log_dir).iter().filter(|path| path.is_dir()).map(|path| (name(path), sizes(path))).collect()
}

/// Compares the log's records with those that a consumer read from the restarted broker, and returns their number.
fn compare_records(case: &corpus::Case, log: &Log) -> usize {
    let partition = log.topic_partition();
    let lines = answers::lines(case, &format!("consumed/{partition}.read_uncommitted.jsonl"));
    let offset_and_epoch = |record: &Value| (number(&record["offset"]), number(&record["leaderEpoch"]));
    let consumed = Vec::from_iter(lines.expect("consumed records").iter().map(offset_and_epoch));

    let mut found = Vec::new();
    for batch in parse(&batches_from(log, 0).concat()).iter().filter(|batch| !batch.header.is_control()) {
        let epoch = i64::from(batch.header.partition_leader_epoch);
        found.extend(batch.records.iter().map(|record| (record.offset, epoch)));
    }
    assert_eq!(found, consumed, "{} {partition}", case.name);
    consumed.len()
}

/// Compares a partition's file sizes with the broker's. `changes` has the old and new size of each file that the
/// broker changed. Returns whether all segments could be compared.
fn compare_sizes(before: &FileSizes, mut after: FileSizes, changes: &Value, why: &str) -> bool {
    let mut expected = before.clone();
    for (file, change) in changes.as_object().into_iter().flatten() {
        match change[1].as_u64() {
            Some(size) => expected.insert(file.clone(), size),
            None => expected.remove(file),
        };
    }

    // The restarted broker began a new leader epoch and completed transactions, so the epoch checkpoint and the
    // segments that it appended to cannot be compared.
    let first_grown_base = before
        .iter()
        .find(|(file, size)| file.ends_with(".log") && expected.get(*file) > Some(*size))
        .map(|(file, _)| file.trim_end_matches(".log"));
    let is_comparable = |file: &str| {
        let is_named_by_offset = file.starts_with('0');
        file != EPOCHS && first_grown_base.is_none_or(|base| file < base || !is_named_by_offset)
    };
    after.retain(|file, _| is_comparable(file));
    expected.retain(|file, _| is_comparable(file));

    assert_eq!(after, expected, "{why}");
    first_grown_base.is_none()
}

#[test]
fn logs_of_killed_brokers_recover_to_the_same_state_as_in_kafka() {
    let names = ["unclean-stop", "unclean-stop-small-index", "unclean-torn-data", "unclean-torn-txn-state"];
    let mut truncated = 0;
    let mut compared = 0;
    let mut files_compared = 0;
    for name in names {
        let case = corpus::case(name);
        let temp = scratch_dir().expect("a directory");
        let [log_dir] = &case.copy_to(temp.path()).expect("copied")[..] else { panic!("one directory") };
        let before: BTreeMap<_, _> = partitions(log_dir);

        let index_bytes = if name == "unclean-stop" { 10_485_760 } else { 65_536 };
        let config = LogConfig {
            segment_index_bytes: index_bytes,
            producer_id_expiration_ms: i64::from(i32::MAX),
            ..LogConfig::default()
        };
        let (manager, recovery) = open_manager(log_dir, &config);
        assert!(manager.failed().is_empty(), "{name}: {:?}", manager.failed());
        assert!(!recovery.was_clean);

        let offsets = case.oracle_json("offsets.json").expect("offsets");
        let described = case.oracle_json("producers.json").expect("producers");
        for log in manager.logs() {
            let partition = log.topic_partition().to_string();
            let lost = recovery.partitions[log.topic_partition()].lost_records();
            let is_torn = (name == "unclean-torn-data" && partition == "orders-0")
                || (name == "unclean-torn-txn-state" && partition == "__transaction_state-0");
            assert_eq!(lost, is_torn, "{name} {partition}");
            truncated += usize::from(lost);

            if let Some(latest) = offsets[&partition]["latest_read_uncommitted"].as_i64() {
                assert_eq!(log.log_end_offset(), Offset(latest), "{name} {partition}");
                compared += compare_records(&case, &log);
            }
            if let Some(list) = described[&partition].as_array() {
                assert_eq!(&answers::producers(&log), list, "{name} {partition}");
            }
        }

        manager.close(BROKER_EPOCH).expect("closed");
        let text = case.oracle_json("file-sizes-before-and-after-recovery.json").expect("sizes");
        let mut all_after = partitions(log_dir);
        for (partition, before) in before {
            let after = all_after.remove(&partition).expect("a partition");
            let changes = &text["partitions"][&partition];
            files_compared +=
                usize::from(compare_sizes(&before, after, changes, &format!("{name} {partition}")));
        }
    }

    assert_eq!(truncated, 2);
    assert!(files_compared >= 6, "{files_compared} partitions as the broker left them");
    assert!(compared > 5000, "{compared} records");
}

/// After a clean shutdown the files are trusted.
#[test]
fn logs_of_brokers_that_were_stopped_need_no_recovery() {
    for case in corpus::cases() {
        let stop = case.info["stop"].as_str().unwrap_or_default().to_owned();
        let clean = case.data_dirs[0].join(".kafka_cleanshutdown").exists();
        if !clean || case.name == "txn-state-50" {
            continue;
        }

        let temp = scratch_dir().expect("a directory");
        let log_dirs = case.copy_to(temp.path()).expect("copied");
        let before = partitions(&log_dirs[0]);
        let config = LogConfig { segment_index_bytes: 65_536, ..LogConfig::default() };

        let (manager, recovery) = open_manager(&log_dirs[0], &config);
        assert!(manager.failed().is_empty(), "{} ({stop}): {:?}", case.name, manager.failed());
        for (partition, report) in &recovery.partitions {
            assert!(report.segments.is_empty(), "{partition}: {report:?}");
            assert!(report.tidied.is_empty(), "{partition}: {report:?}");
        }

        manager.close(BROKER_EPOCH).expect("closed");
        let after = partitions(&log_dirs[0]);
        for (partition, files) in before {
            let logs = |files: &FileSizes| -> Vec<(String, u64)> {
                // Snapshots are rebuilt, and an epoch that began at the log end is forgotten.
                let indexes =
                    files.iter().filter(|(name, _)| !name.ends_with(".snapshot") && *name != EPOCHS);
                indexes.map(|(name, size)| (name.clone(), *size)).collect()
            };
            assert_eq!(logs(&after[&partition]), logs(&files), "{} {partition}", case.name);
        }
    }
}
