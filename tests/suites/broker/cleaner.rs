//! Redrive and a real broker compact the same logs in turn.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use crate::harness::{Broker, Driver, Run, say};
use crate::logs::{
    Found, FoundRecord, Partitions, Topic, acknowledge, assert_opened, broker_epoch, differences, find_in,
    now_ms, open_with, parse_served,
};
use crate::transactions;
use redrive::compaction::{Cleaner, CleanerConfig, CleaningReport, LogCleaner, LogCleanerConfig};
use redrive::log::{CleanupPolicy, LogConfig, RecoveryReason};
use redrive::log_dir::LogManager;
use redrive::replay::Checkpoints;
use redrive::segment::NeedsRecovery;
use redrive::types::TopicPartition;

/// The first topic gets plain and idempotent batches, and keeps tombstones for a day. The second also gets
/// transactions, and its tombstones are deleted by the second pass.
const TOPICS: [Topic; 2] = [
    Topic {
        name: "compacted",
        partitions: 1,
        settings: "internal.segment.bytes=8192,index.interval.bytes=256,cleanup.policy=compact",
        is_broker_written: true,
    },
    Topic {
        name: "compacted-money",
        partitions: 2,
        settings: "internal.segment.bytes=8192,index.interval.bytes=200,cleanup.policy=compact,delete.retention.ms=0",
        is_broker_written: true,
    },
];
/// Partitions of `__transaction_state`, as the harness has them.
const STATE_PARTITIONS: usize = 7;
/// Transactional ids that write to [`TOPICS`].
const IDS_OF_TOPICS: usize = 4;

type Offsets = BTreeMap<TopicPartition, i64>;

fn topic_of(partition: &TopicPartition) -> Option<&'static Topic> {
    TOPICS.iter().find(|topic| topic.name == partition.topic)
}

/// Compacts at any dirty ratio.
fn config_of(partition: &TopicPartition) -> LogConfig {
    let mut config = topic_of(partition).map_or_else(LogConfig::default, Topic::config);
    if partition.topic.starts_with("__") {
        (config.cleanup_policy, config.segment_bytes) = (CleanupPolicy::COMPACT, 100 << 20);
    }
    config.min_cleanable_dirty_ratio = 0.0;
    config
}

// ---- redrive's part ----

fn open(log_dir: &Path) -> LogManager {
    let (root, recovery) = open_with(log_dir, &config_of, now_ms());
    assert!(recovery.was_clean);
    // Kafka's cleaner drops transaction index entries whose data is gone. Redrive recorded a higher count, so it
    // rebuilds the index.
    let of_index =
        |why: &RecoveryReason| matches!(why, RecoveryReason::Files(NeedsRecovery::AbortsMissing { .. }));
    let recovered = recovery.partitions.values().flat_map(|done| &done.segments);
    assert_eq!(recovered.filter(|segment| !of_index(&segment.why)).collect::<Vec<_>>(), [] as [&_; 0]);
    root
}

fn find(root: &LogManager) -> Partitions {
    let logs = root.logs();
    let ours = logs.iter().filter(|log| topic_of(log.topic_partition()).is_some());
    ours.map(|log| (log.topic_partition().clone(), find_in(log))).collect()
}

/// Begins a new segment in these logs, so that all before it can be cleaned.
fn roll(root: &LogManager, which: impl Fn(&str) -> bool) {
    for log in root.logs().iter().filter(|log| which(&log.topic_partition().topic)) {
        log.roll(now_ms()).expect("a roll");
        acknowledge(log);
    }
}

/// Runs the cleaner until there is nothing left to clean.
fn clean(root: LogManager) -> (LogManager, BTreeMap<TopicPartition, CleaningReport>) {
    let root = Arc::new(root);
    let config = LogCleanerConfig { threads: 0, ..LogCleanerConfig::default() };
    let service = LogCleaner::start(vec![Arc::clone(&root)], config, now_ms).expect("a cleaner");
    let mut cleaner = Cleaner::new(&CleanerConfig::default()).expect("a cleaner");
    let mut reports = BTreeMap::new();
    while let Some((partition, report)) = service.clean_next(&mut cleaner) {
        reports.insert(partition, report.expect("a compaction pass"));
    }
    assert!(service.metrics().uncleanable.is_empty());
    service.stop();
    (Arc::into_inner(root).expect("the only reference"), reports)
}

/// The first dirty offset of each log.
fn clean_offsets(root: &LogManager) -> Offsets {
    let logs = root.logs();
    let partitions = logs.iter().map(|log| log.topic_partition());
    partitions.filter_map(|one| Some((one.clone(), root.cleaner_offset(one)?.0))).collect()
}

// ---- invariants of compaction ----

/// The newest value of each key that consumers of committed records see.
fn newest(found: &Found) -> BTreeMap<&str, &FoundRecord> {
    let committed = found.records.iter().filter(|record| record.is_committed);
    let mut newest: BTreeMap<_, _> = committed.map(|record| (record.key.as_str(), record)).collect();
    // A key without a value may be gone altogether.
    newest.retain(|_, record| !record.is_tombstone);
    newest
}

/// Lists violations of the rule that compaction removes only superseded records.
fn losses(before: &Partitions, after: &Partitions) -> Vec<String> {
    let mut losses = Vec::new();
    if !before.keys().eq(after.keys()) {
        losses.push(format!("{:?} became {:?}", before.keys(), after.keys()));
    }
    for (partition, before) in before {
        let Some(after) = after.get(partition) else { continue };
        if (before.ends, &before.producers) != (after.ends, &after.producers) {
            losses.push(format!("{partition}: other ends or producers"));
        }
        for record in &after.records {
            let index = before.records.binary_search_by_key(&record.offset, |known| known.offset);
            if index.ok().map(|index| &before.records[index]) != Some(record) {
                losses.push(format!("{partition} never had {record:?}"));
            }
        }
        let (before, after) = (newest(before), newest(after));
        for key in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
            let (before, after) = (before.get(key), after.get(key));
            if before != after {
                losses.push(format!("{partition}, newest of {key}: {before:?} became {after:?}"));
            }
        }
    }
    losses
}

/// Asserts that the compacted range has each key once and no aborted record. Returns the number of removed records.
fn assert_clean(before: &Partitions, after: &Partitions, clean: &Offsets) -> usize {
    let mut gone = 0;
    for (partition, found) in after {
        let cleaned = found.records.iter().take_while(|record| record.offset < clean[partition]);
        let mut keys = BTreeSet::new();
        for record in cleaned {
            assert!(record.is_committed && keys.insert(&record.key), "{partition}: {record:?}");
        }
        let lost = before[partition].records.len() - found.records.len();
        assert!(lost >= 50 && keys.len() >= 20, "{partition}: {lost} records are gone, {} left", keys.len());
        gone += lost;
    }
    gone
}

/// How many tombstones a topic has below these offsets.
fn tombstones(found: &Partitions, topic: &str, below: &Offsets) -> usize {
    let of_topic = found.iter().filter(|(partition, _)| partition.topic == topic);
    let records = of_topic.flat_map(|(partition, found)| {
        found.records.iter().filter(|record| record.offset < below[partition])
    });
    records.filter(|record| record.is_tombstone).count()
}

// ---- the broker's part ----

fn drive(run: &Run, broker: &Broker, mode: &str) -> String {
    let names = TOPICS.map(|topic| OsStr::new(topic.name));
    run.kafka.drive_by(Driver::Store, broker, mode, &names)
}

/// After the broker has appended and compacted, a load from the old checkpoints agrees with its coordinator.
fn assert_checkpoints_are_harmless(
    log_dir: &Path,
    known: &[transactions::Transaction],
    compacted: &BTreeMap<TopicPartition, [i64; 2]>,
) {
    let loaded = redrive::replay(log_dir).unwrap().checkpoints(Checkpoints::Auto).run().unwrap();
    for expected in known {
        let found = loaded.get(&expected.transactional_id).unwrap().unwrap().metadata().unwrap();
        assert_eq!((found.state.name(), found.producer_epoch), (&*expected.state, expected.producer_epoch));
    }
    assert_eq!(loaded.maps().map(|map| map.len()).sum::<usize>(), known.len());
    let rejected: Vec<_> = loaded.partitions.iter().filter(|one| !one.checkpoint().is_used).collect();
    assert!(rejected.iter().all(|one| compacted.contains_key(&one.topic_partition)));
    say(&format!("the broker's cleaner outdated {} of {STATE_PARTITIONS} checkpoints", rejected.len()));
}

/// The base offset of the active segment.
fn active_segment(log_dir: &Path, partition: &TopicPartition) -> i64 {
    let files = fs::read_dir(log_dir.join(partition.to_string())).expect("a partition");
    let names = files.map(|file| file.expect("an entry").file_name().into_string().expect("ASCII"));
    let bases = names.filter_map(|name| name.strip_suffix(".log")?.parse().ok());
    bases.max().expect("a segment")
}

/// The last offset range that the broker's cleaner logged for each partition.
fn sections(log_file: &Path) -> BTreeMap<TopicPartition, [i64; 2]> {
    let text = fs::read(log_file).expect("the broker's log");
    let text = String::from_utf8_lossy(&text);
    let lines = text.lines().filter_map(|line| line.split_once("Building offset map for log "));
    let section = |line: &str| {
        let (name, rest) = line.split_once(' ')?;
        let (topic, number) = name.rsplit_once('-')?;
        let (begin, end) = rest.split_once("offset range [")?.1.split_once(").")?.0.split_once(", ")?;
        let partition = TopicPartition::new(topic, number.parse().ok()?);
        Some((partition, [begin.parse().ok()?, end.parse().ok()?]))
    };
    lines.map(|(_, line)| section(line).unwrap_or_else(|| panic!("a section in {line}"))).collect()
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn each_cleaner_resumes_at_the_others_checkpoint_and_loses_nothing() {
    let run = Run::begin();
    let dir = run.dir.path();
    let broker = run.kafka.start(dir, "");
    let log_dir = broker.log_dir();
    let ids = run.kafka.drive(&broker, "scenario").lines().count() + IDS_OF_TOPICS;
    let describe = |broker: &Broker| {
        let more = [STATE_PARTITIONS.to_string(), ids.to_string()];
        run.kafka.drive_with(broker, "all", &more.each_ref().map(OsStr::new))
    };
    let specs = TOPICS.map(|topic| topic.spec());
    run.kafka.drive_by(Driver::Store, &broker, "topics", &specs.each_ref().map(OsStr::new));
    drive(&run, &broker, "write");
    let committed = drive(&run, &broker, "commit");
    let written = parse_served(&drive(&run, &broker, "read"));
    let known = describe(&broker);
    broker.stop();

    // The broker's consumer offsets are in one segment.
    let epoch = broker_epoch(&log_dir);
    let root = open(&log_dir);
    roll(&root, |topic| topic == "__consumer_offsets");
    let (root, reports) = clean(root);
    let (ours, clean_to) = (find(&root), clean_offsets(&root));
    let ends =
        root.logs().iter().map(|log| (log.topic_partition().clone(), log.log_end_offset().0)).collect();
    root.close(epoch).expect("a close");
    assert_eq!(losses(&written, &ours), [""; 0], "redrive's first pass");
    let gone = assert_clean(&written, &ours, &clean_to);
    for (topic, count) in [("__transaction_state", STATE_PARTITIONS), ("__consumer_offsets", 1)] {
        let cleaned = reports.iter().filter(|(partition, report)| {
            partition.topic == topic && report.records_after < report.records_before
        });
        assert!(cleaned.count() >= count, "{topic}: {reports:?}");
    }

    for outcome in redrive::replay(&log_dir).unwrap().durable_only(true).run().unwrap().partitions {
        outcome.write_checkpoint(&Checkpoints::Auto, &|_| ControlFlow::Continue(())).unwrap();
    }
    let broker = run.kafka.start_with(dir, "", &["log.cleaner.backoff.ms=100"]);
    let log_file = broker.log_file();
    let served = parse_served(&drive(&run, &broker, "read"));
    assert_eq!(differences(&served, &ours), [""; 0], "the logs that redrive wrote");
    assert_eq!(describe(&broker), known, "transactional ids");
    assert_eq!(drive(&run, &broker, "committed"), committed, "offsets of a consumer group");

    // All producers resume and leave nothing open. Only then may the broker compact.
    let written = parse_served(&drive(&run, &broker, "rewrite"));
    let known = transactions::parse(&describe(&broker));
    assert_eq!(sections(&log_file), BTreeMap::new(), "the broker must not compact yet");
    run.kafka.configure(&broker, "log.cleaner.min.cleanable.ratio=0");
    // The number of state records varies, so not every state partition has rolled since.
    let state = (0..STATE_PARTITIONS).map(|n| TopicPartition::new("__transaction_state", n as i32));
    let state = state.filter(|partition| active_segment(&log_dir, partition) > clean_to[partition]);
    for partition in written.keys().cloned().chain(state) {
        broker.await_lines(&format!("cleaned log {partition} "), 1);
    }
    let cleaned = parse_served(&drive(&run, &broker, "read"));
    broker.stop();
    assert_opened(&log_file, &log_dir, &ends);
    let sections = sections(&log_file);
    assert_checkpoints_are_harmless(&log_dir, &known, &sections);
    for (partition, [begin, _]) in &sections {
        assert_eq!(Some(begin), clean_to.get(partition), "{partition}: where the broker's cleaner begins");
    }
    assert_eq!(losses(&written, &cleaned), [""; 0], "the broker's pass");
    let cleaned_to = sections.iter().map(|(partition, [_, end])| (partition.clone(), *end)).collect();
    let gone_there = assert_clean(&written, &cleaned, &cleaned_to);
    // The broker uses the delete horizon that redrive wrote.
    assert!(tombstones(&served, "compacted-money", &clean_to) >= 3);
    assert_eq!(tombstones(&cleaned, "compacted-money", &clean_to), 0);
    assert!(tombstones(&cleaned, "compacted", &clean_to) >= 1);

    let epoch = broker_epoch(&log_dir);
    let root = open(&log_dir);
    assert_eq!(differences(&cleaned, &find(&root)), [""; 0], "the logs that the broker wrote");
    for (partition, end) in &cleaned_to {
        assert_eq!(root.cleaner_offset(partition).map(|offset| offset.0), Some(*end), "{partition}");
    }
    roll(&root, |topic| topic_of(&TopicPartition::new(topic, 0)).is_some() || topic.starts_with("__"));
    let (root, _) = clean(root);
    let (last, last_to) = (find(&root), clean_offsets(&root));
    root.close(epoch).expect("a close");
    assert_eq!(losses(&cleaned, &last), [""; 0], "redrive's second pass");
    for (partition, found) in &last {
        assert_eq!(last_to[partition], found.ends[1], "{partition} is clean to its end");
    }
    assert_clean(&written, &last, &last_to);
    let loaded = transactions::load_redrive(&log_dir);
    assert_eq!(transactions::differences(&known, &loaded), [""; 0], "transactional ids in the end");
    say(&format!("redrive's cleaner took {gone} records, the broker's {gone_there} from there on"));
}

#[test]
fn the_comparison_detects_every_planted_loss() {
    let record = |offset: i32, key: &str, is_tombstone: bool, is_committed: bool| {
        format!("record t 0 {offset} 0 9 CreateTime digest {is_committed} {key} {is_tombstone}\n")
    };
    let [old, new] = [record(0, "aa", false, true), record(3, "aa", false, true)];
    let [kept, tombstone] = [record(1, "bb", false, true), record(4, "bb", true, true)];
    let aborted = record(5, "aa", false, false);
    let found = |records: &[&String]| {
        let records: String = records.iter().map(|record| record.as_str()).collect();
        parse_served(&format!("end t 0 0 6 6\nproducer t 0 1 0 5 9 0 -1\n{records}"))
    };
    let before = found(&[&old, &kept, &new, &tombstone, &aborted]);
    for allowed in [vec![&new, &tombstone], vec![&new], vec![&old, &new, &tombstone, &aborted]] {
        assert_eq!(losses(&before, &found(&allowed)), [""; 0]);
    }
    let [changed, moved] = [record(4, "bb", true, false), record(2, "cc", true, true)];
    let planted = [
        ("the newest is gone", vec![&tombstone]),
        ("an older one came back", vec![&kept, &new]),
        ("a record changed", vec![&new, &changed]),
        ("a record moved", vec![&new, &moved]),
    ];
    for (what, records) in planted {
        assert_eq!(losses(&before, &found(&records)).len(), 1, "{what}");
    }
    // Both versions are there, but in the end the aborted one counts.
    let served = record(5, "aa", false, true);
    assert_eq!(losses(&before, &found(&[&new, &served])).len(), 2, "an aborted record is served");

    let mut other = before.clone();
    other.values_mut().for_each(|found| found.producers.clear());
    assert_eq!(losses(&before, &other).len(), 1, "a producer is forgotten");
    assert_eq!(losses(&before, &Partitions::new()).len(), 1, "a log is gone");
}
