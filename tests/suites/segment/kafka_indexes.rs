//! Index files, compared byte for byte with those that Kafka wrote.
//!
//! Each test appends the batches of Kafka's segments to new ones, and then also rebuilds the indexes by recovery.

use std::fs;
use std::path::Path;

use redrive::batch::BatchFrame;
use redrive::internals::{SegmentConfig, SegmentWriter};
use redrive::segment::SegmentFileKind;
use redrive::testing::MemoryStorage;
use redrive_tests::corpus::Case;
use redrive_tests::files::{files_in, paths_in};
use redrive_tests::vectors::hex;
use redrive_tests::{corpus, vectors};
use serde_json::Value;

use super::in_memory::{INDEXES, OpenTransactions, create, memory, open, path};
use super::support::{append, frames};

/// Appends a batch, and its transaction index entry if it has one.
fn append_observed(writer: &mut SegmentWriter, open: &mut OpenTransactions, batch: &BatchFrame<'_>) {
    append(writer, batch.bytes());
    if let Some(aborted) = open.observe(batch) {
        writer.append_aborted(&[aborted]).expect("an entry");
    }
}

#[test]
fn indexes_match_those_written_by_kafkas_classes() {
    const ACTIVE_BASE: i64 = 86;

    // Kafka's files at three stages: "live", "closed", and "recovered" after the log lost its last 5 bytes.
    let golden = vectors::group("golden_log_dir");
    let config =
        SegmentConfig { index_bytes_max: 1003, index_interval_bytes: 300, ..SegmentConfig::default() };
    let file = |stage: &str, base: i64, kind: SegmentFileKind| {
        let name = path(base, kind);
        let name = name.file_name().and_then(|name| name.to_str()).expect("a name");
        golden[stage][name].as_str().map(hex)
    };
    let log = |base| file("closed", base, SegmentFileKind::Log).expect("a log");
    let all_files = [&INDEXES[..], &[SegmentFileKind::Log]].concat();
    let assert_matches = |storage: &MemoryStorage, stage: &str, base: i64, kinds: &[SegmentFileKind]| {
        for &kind in kinds {
            assert_eq!(storage.content(path(base, kind)), file(stage, base, kind), "{stage} {base} {kind:?}");
        }
    };

    let mut open_transactions = OpenTransactions::default();
    for base in [0, 51, ACTIVE_BASE] {
        let open_at_base = open_transactions.clone();
        let storage = memory();
        let mut writer = create(&storage, base, &config);
        for batch in &frames(&log(base)) {
            append_observed(&mut writer, &mut open_transactions, batch);
        }

        if base == ACTIVE_BASE {
            writer.flush().expect("flushed");
            assert_matches(
                &storage,
                "live",
                base,
                &[SegmentFileKind::OffsetIndex, SegmentFileKind::TimeIndex],
            );
        }

        drop(writer.close().expect("closed"));
        assert_matches(&storage, "closed", base, &all_files);

        // Recovery writes the same indexes. The last segment is also recovered with a torn tail.
        let missing_lengths = if base == ACTIVE_BASE { &[0, 5][..] } else { &[0] };
        for &torn in missing_lengths {
            let mut open_transactions = open_at_base.clone();
            let storage = memory();
            let bytes = log(base);
            storage.write(path(base, SegmentFileKind::Log), &bytes[..bytes.len() - torn]);
            let recovered = open(&storage, base)
                .recover(&config, |frame, _| Ok(open_transactions.observe(frame)))
                .expect("recovered");
            assert_eq!(recovered.cut.is_some(), torn > 0);

            let stage = if torn > 0 { "recovered" } else { "closed" };
            assert_matches(&storage, stage, base, &all_files);
        }
    }
}

/// Counts of what was compared with the brokers' files.
#[derive(Debug, Default)]
struct Compared {
    /// Each has an offset index and a time index.
    segments: usize,
    preallocated_indexes: usize,
    transaction_indexes: usize,
}

/// A setting in the form `name=value`.
fn setting(case: &Case, name: &str) -> Option<u32> {
    let settings = case.info["brokerSettings"].as_array().into_iter().flatten();
    settings.filter_map(Value::as_str).find_map(|setting| {
        let (key, value) = setting.split_once('=')?;
        (key == name).then(|| value.parse().expect("a number"))
    })
}

/// The offset at which the broker was restarted, if that happened in the middle of the data.
fn restart_offset(case: &Case, data: &Path, partition: &str) -> Option<i64> {
    if !matches!(&case.name[..], "unclean-stop" | "unclean-stop-small-index") {
        return None;
    }
    // In these cases the recovery points are those of the intermediate clean shutdown.
    let text = fs::read_to_string(data.join("recovery-point-offset-checkpoint")).expect("a checkpoint");
    let (topic, number) = partition.rsplit_once('-').expect("a partition");
    let line = text.lines().find_map(|line| line.strip_prefix(&format!("{topic} {number} ")));
    Some(line.expect("the partition").parse().expect("an offset"))
}

#[test]
fn indexes_match_those_of_real_brokers() {
    let mut compared = Compared::default();
    for case in corpus::cases() {
        let config = SegmentConfig {
            index_interval_bytes: setting(&case, "log.index.interval.bytes").unwrap_or(4096),
            index_bytes_max: setting(&case, "log.index.size.max.bytes").unwrap_or(10 << 20),
            ..SegmentConfig::default()
        };
        for data in &case.data_dirs {
            for partition in paths_in(data).iter().filter(|path| path.is_dir()) {
                compare_partition(&case, data, partition, &config, &mut compared);
            }
        }
    }

    // Guard against files being skipped silently.
    println!("{compared:?}");
    assert!(compared.segments > 500, "{compared:?}");
    assert!(compared.preallocated_indexes > 20, "{compared:?}");
    assert!(compared.transaction_indexes > 50, "{compared:?}");
}

/// Rewrites each segment of a partition of the log directory `data`, and compares the indexes with the broker's.
fn compare_partition(
    case: &Case,
    data: &Path,
    partition: &Path,
    config: &SegmentConfig,
    compared: &mut Compared,
) {
    let name = partition.file_name().and_then(|name| name.to_str()).expect("a name");
    let restart = restart_offset(case, data, name);
    let base_of = |log: &Path| log.file_stem()?.to_str()?.parse::<i64>().ok();
    let bases = Vec::from_iter(files_in(partition, "log").iter().map(|log| base_of(log).expect("an offset")));

    // A transaction index cannot be rebuilt if data was deleted.
    let has_all_records = bases.first() == Some(&0)
        && !["compacted", "expired", "50", "rotation"].iter().any(|word| case.name.contains(word));
    let mut open_transactions = OpenTransactions::default();
    for base in bases {
        let brokers_file = |kind: SegmentFileKind| {
            let name = path(base, kind);
            fs::read(partition.join(name.file_name().expect("a name"))).ok()
        };
        let bytes = brokers_file(SegmentFileKind::Log).expect("a log");

        let open_at_base = open_transactions.clone();
        let storage = memory();
        let mut writer = create(&storage, base, config);
        for batch in &frames(&bytes) {
            // The first batch after a restart is not indexed, so the writer restarts where the broker did.
            if restart == Some(batch.base_offset().0) && writer.size() > 0 {
                let segment = writer.close().expect("closed");
                writer = SegmentWriter::resume(segment, config.clone(), 0).expect("resumed");
            }
            append_observed(&mut writer, &mut open_transactions, batch);
        }

        // The active segment of a killed broker has preallocated indexes.
        let entry_bytes = 8;
        let preallocated_bytes = (config.index_bytes_max / entry_bytes * entry_bytes) as usize;
        let is_live =
            brokers_file(SegmentFileKind::OffsetIndex).is_some_and(|index| index.len() == preallocated_bytes);
        if is_live {
            writer.flush().expect("flushed");
        } else {
            drop(writer.close().expect("closed"));
        }

        compared.segments += 1;
        for kind in [SegmentFileKind::OffsetIndex, SegmentFileKind::TimeIndex] {
            assert!(
                storage.content(path(base, kind)) == brokers_file(kind),
                "{} {name} {base} {kind:?}",
                case.name
            );
            compared.preallocated_indexes += usize::from(is_live);
        }

        if has_all_records {
            let ours = storage.content(path(base, SegmentFileKind::TransactionIndex));
            let broker = brokers_file(SegmentFileKind::TransactionIndex);
            compared.transaction_indexes += usize::from(broker.is_some());
            // Kafka's recovery may leave an empty file.
            let is_same = ours.unwrap_or_default() == broker.unwrap_or_default();
            assert!(is_same, "{} {name} {base} transaction index", case.name);
        }

        // Recovery yields the same indexes as uninterrupted appends.
        let closed = |kind| storage.content(path(base, kind));
        if !is_live && restart.is_none() {
            let expected = INDEXES.map(closed);
            for kind in INDEXES {
                storage.remove(path(base, kind));
            }
            let mut open_transactions = open_at_base;
            open(&storage, base)
                .recover(config, |frame, _| Ok(open_transactions.observe(frame)))
                .expect("recovered");
            assert!(INDEXES.map(closed) == expected, "{} {name} {base} recovered", case.name);
        }
    }
}
