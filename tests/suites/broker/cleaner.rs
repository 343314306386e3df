//! Redrive and a real broker compact the same logs in turn.
//!
//! Redrive compacts what a broker wrote, the broker appends and compacts, and redrive compacts again. After each pass,
//! [`losses`] checks that nothing is gone that must stay, and [`assert_clean`] that superseded and aborted records are gone.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use crate::harness::{Broker, Driver, Run, STATE_PARTITIONS, say};
use crate::logs::{
    Found, FoundRecord, Partitions, Topic, acknowledge, assert_opened, broker_epoch, differences, find_in,
    now_ms, open_with, parse_served,
};
use crate::transactions;
use redrive::compaction::LogCleanerConfig;
use redrive::internals::LogManager;
use redrive::log::{CleanupPolicy, LogConfig, RecoveryReason};
use redrive::replay::Checkpoints;
use redrive::segment::NeedsRecovery;
use redrive::{Logs, LogsOptions, TopicPartition};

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
/// Transactional ids that write to [`TOPICS`].
const IDS_OF_TOPICS: usize = 4;
const NO_BROKER_EPOCH: i64 = -1;

type Offsets = BTreeMap<TopicPartition, i64>;

fn topic_of(partition: &TopicPartition) -> Option<&'static Topic> {
    TOPICS.iter().find(|topic| topic.name == partition.topic)
}

/// Compacts at any dirty ratio.
fn config_of(partition: &TopicPartition) -> LogConfig {
    let mut config = topic_of(partition).map_or_else(LogConfig::default, Topic::config);
    if partition.topic.starts_with("__") {
        config.cleanup_policy = CleanupPolicy::COMPACT;
        config.segment_bytes = 100 << 20;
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

/// Has `Logs` adopt the directory and run its cleaner, and then gives the directory back to the broker.
fn clean(root: LogManager) -> LogManager {
    let log_dir = root.path().to_owned();
    let cleaner = LogCleanerConfig { backoff_ms: 0, ..LogCleanerConfig::default() };
    let mut options = LogsOptions::new(LogConfig::default()).adopt().manual().cleaner(cleaner);
    for log in root.logs() {
        options = options.topic(&log.topic_partition().topic, log.config());
    }
    root.close(NO_BROKER_EPOCH).expect("a close");

    let logs = Logs::open(&log_dir, options).expect("an adoption");
    logs.run_due_jobs().expect("the manual mode");
    logs.close().expect("no failed pass");

    fs::rename(log_dir.join("redrive-adopted-identity"), log_dir.join("meta.properties"))
        .expect("the identity");
    fs::remove_file(log_dir.join("redrive-store.conf")).expect("the settings");
    open(&log_dir)
}

fn sizes(root: &LogManager) -> BTreeMap<TopicPartition, u64> {
    root.logs().iter().map(|log| (log.topic_partition().clone(), log.size())).collect()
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

        let before = newest(before);
        let after = newest(after);
        for key in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
            let before = before.get(key);
            let after = after.get(key);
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
        // The minimums keep a pass that had little to do from passing.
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
    assert_eq!(loaded.maps().map(|map| map.len().unwrap()).sum::<usize>(), known.len());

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
fn cleaned_ranges(log_file: &Path) -> BTreeMap<TopicPartition, [i64; 2]> {
    let text = fs::read(log_file).expect("the broker's log");
    let text = String::from_utf8_lossy(&text);
    let lines = text.lines().filter_map(|line| line.split_once("Building offset map for log "));
    let range = |line: &str| {
        let (name, rest) = line.split_once(' ')?;
        let (topic, number) = name.rsplit_once('-')?;
        let (begin, end) = rest.split_once("offset range [")?.1.split_once(").")?.0.split_once(", ")?;
        let partition = TopicPartition::new(topic, number.parse().ok()?);
        Some((partition, [begin.parse().ok()?, end.parse().ok()?]))
    };
    lines.map(|(_, line)| range(line).unwrap_or_else(|| panic!("a range in {line}"))).collect()
}

/// DescribeTransactions for every transactional id, once the broker has this many.
fn describe(run: &Run, broker: &Broker, ids: usize) -> String {
    let arguments = [STATE_PARTITIONS.to_string(), ids.to_string()];
    run.kafka.drive_with(broker, "all", &arguments.each_ref().map(OsStr::new))
}

// ---- the turns ----

/// The broker's answers before any compaction.
struct Original {
    log_dir: PathBuf,
    written: Partitions,
    ids: usize,
    described: String,
    group_offsets: String,
}

/// The logs after redrive's first pass.
struct FirstPass {
    cleaned: Partitions,
    cleaned_to: Offsets,
    log_ends: Offsets,
}

/// The logs before and after the broker's pass, and the transactions that its coordinator knows.
struct BrokersPass {
    written: Partitions,
    cleaned: Partitions,
    cleaned_to: Offsets,
    known: Vec<transactions::Transaction>,
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn each_cleaner_resumes_at_the_others_checkpoint_and_loses_nothing() {
    let run = Run::begin();
    let original = broker_writes(&run);
    let first = redrive_compacts(&original.log_dir, &original.written);
    write_replay_checkpoints(&original.log_dir);
    let second = broker_appends_and_compacts(&run, &original, &first);
    redrive_compacts_again(&original.log_dir, second);
}

fn broker_writes(run: &Run) -> Original {
    let broker = run.kafka.start(run.dir.path());
    let log_dir = broker.log_dir();
    let ids = run.kafka.drive(&broker, "scenario").lines().count() + IDS_OF_TOPICS;
    let specs = TOPICS.map(|topic| topic.spec());
    run.kafka.drive_by(Driver::Store, &broker, "topics", &specs.each_ref().map(OsStr::new));
    drive(run, &broker, "write");

    let group_offsets = drive(run, &broker, "commit");
    let written = parse_served(&drive(run, &broker, "read"));
    let described = describe(run, &broker, ids);
    broker.stop();
    Original { log_dir, written, ids, described, group_offsets }
}

fn redrive_compacts(log_dir: &Path, written: &Partitions) -> FirstPass {
    let epoch = broker_epoch(log_dir);
    let root = open(log_dir);
    // The broker's consumer offsets are all in the active segment, which no cleaner touches.
    roll(&root, |topic| topic == "__consumer_offsets");
    let sizes_before = sizes(&root);
    let root = clean(root);
    let sizes_after = sizes(&root);
    let cleaned = find(&root);
    let cleaned_to = clean_offsets(&root);
    let log_ends =
        root.logs().iter().map(|log| (log.topic_partition().clone(), log.log_end_offset().0)).collect();
    root.close(epoch).expect("a close");

    assert_eq!(losses(written, &cleaned), [""; 0], "redrive's first pass");
    let gone = assert_clean(written, &cleaned, &cleaned_to);
    for (topic, count) in [("__transaction_state", STATE_PARTITIONS), ("__consumer_offsets", 1)] {
        let shrunk =
            sizes_after.iter().filter(|(name, size)| name.topic == topic && **size < sizes_before[name]);
        assert!(shrunk.count() >= count, "{topic}: {sizes_before:?} became {sizes_after:?}");
    }
    say(&format!("redrive's cleaner took {gone} records"));
    FirstPass { cleaned, cleaned_to, log_ends }
}

/// Writes the checkpoints for [`assert_checkpoints_are_harmless`].
fn write_replay_checkpoints(log_dir: &Path) {
    for outcome in redrive::replay(log_dir).unwrap().durable_only(true).run().unwrap().partitions {
        outcome.write_checkpoint(&Checkpoints::Auto, &|_| ControlFlow::Continue(())).unwrap();
    }
}

fn broker_appends_and_compacts(run: &Run, original: &Original, first: &FirstPass) -> BrokersPass {
    let log_dir = &original.log_dir;
    let broker = run.kafka.start_with(run.dir.path(), &["log.cleaner.backoff.ms=100"]);
    let log_file = broker.log_file();
    let served = parse_served(&drive(run, &broker, "read"));
    assert_eq!(differences(&served, &first.cleaned), [""; 0], "the logs that redrive wrote");
    assert_eq!(describe(run, &broker, original.ids), original.described, "transactional ids");
    assert_eq!(drive(run, &broker, "committed"), original.group_offsets, "offsets of a consumer group");

    // All producers resume and leave nothing open. Only then may the broker compact.
    let written = parse_served(&drive(run, &broker, "rewrite"));
    let known = transactions::parse(&describe(run, &broker, original.ids));
    assert_eq!(cleaned_ranges(&log_file), BTreeMap::new(), "the broker must not compact yet");

    run.kafka.configure(&broker, "log.cleaner.min.cleanable.ratio=0");
    // The number of state records varies, so not every state partition has rolled since.
    let state = (0..STATE_PARTITIONS).map(|n| TopicPartition::new("__transaction_state", n as i32));
    let state = state.filter(|partition| active_segment(log_dir, partition) > first.cleaned_to[partition]);
    for partition in written.keys().cloned().chain(state) {
        broker.await_lines(&format!("cleaned log {partition} "), 1);
    }
    let cleaned = parse_served(&drive(run, &broker, "read"));
    broker.stop();

    assert_opened(&log_file, log_dir, &first.log_ends);
    let cleaned_ranges = cleaned_ranges(&log_file);
    assert_checkpoints_are_harmless(log_dir, &known, &cleaned_ranges);
    for (partition, [begin, _]) in &cleaned_ranges {
        assert_eq!(
            Some(begin),
            first.cleaned_to.get(partition),
            "{partition}: where the broker's cleaner begins"
        );
    }

    assert_eq!(losses(&written, &cleaned), [""; 0], "the broker's pass");
    let cleaned_to = cleaned_ranges.iter().map(|(partition, [_, end])| (partition.clone(), *end)).collect();
    let gone = assert_clean(&written, &cleaned, &cleaned_to);

    // The broker uses the delete horizon that redrive wrote.
    assert!(tombstones(&served, "compacted-money", &first.cleaned_to) >= 3);
    assert_eq!(tombstones(&cleaned, "compacted-money", &first.cleaned_to), 0);
    assert!(tombstones(&cleaned, "compacted", &first.cleaned_to) >= 1);

    say(&format!("the broker's cleaner took {gone} records from there on"));
    BrokersPass { written, cleaned, cleaned_to, known }
}

fn redrive_compacts_again(log_dir: &Path, brokers_pass: BrokersPass) {
    let BrokersPass { written, cleaned, cleaned_to, known } = brokers_pass;
    let epoch = broker_epoch(log_dir);
    let root = open(log_dir);
    assert_eq!(differences(&cleaned, &find(&root)), [""; 0], "the logs that the broker wrote");
    for (partition, end) in &cleaned_to {
        assert_eq!(root.cleaner_offset(partition).map(|offset| offset.0), Some(*end), "{partition}");
    }

    roll(&root, |topic| topic_of(&TopicPartition::new(topic, 0)).is_some() || topic.starts_with("__"));
    let root = clean(root);
    let last = find(&root);
    let last_to = clean_offsets(&root);
    root.close(epoch).expect("a close");

    assert_eq!(losses(&cleaned, &last), [""; 0], "redrive's second pass");
    for (partition, found) in &last {
        assert_eq!(last_to[partition], found.ends.end, "{partition} is clean to its end");
    }
    assert_clean(&written, &last, &last_to);
    let loaded = transactions::load_redrive(log_dir);
    assert_eq!(transactions::differences(&known, &loaded), [""; 0], "transactional ids in the end");
}

#[test]
fn the_comparison_detects_every_planted_loss() {
    enum Kind {
        Value,
        Tombstone,
        AbortedValue,
        AbortedTombstone,
    }

    let record = |offset: i32, key: &str, kind: Kind| {
        let is_committed = matches!(kind, Kind::Value | Kind::Tombstone);
        let is_tombstone = matches!(kind, Kind::Tombstone | Kind::AbortedTombstone);
        format!("record t 0 {offset} 0 9 CreateTime digest {is_committed} {key} {is_tombstone}\n")
    };
    let old = record(0, "aa", Kind::Value);
    let deleted = record(1, "bb", Kind::Value);
    let new = record(3, "aa", Kind::Value);
    let tombstone = record(4, "bb", Kind::Tombstone);
    let aborted = record(5, "aa", Kind::AbortedValue);
    let found = |records: &[&String]| {
        let records: String = records.iter().map(|record| record.as_str()).collect();
        parse_served(&format!("end t 0 0 6 6\nproducer t 0 1 0 5 9 0 -1\n{records}"))
    };
    let before = found(&[&old, &deleted, &new, &tombstone, &aborted]);

    for allowed in [vec![&new, &tombstone], vec![&new], vec![&old, &new, &tombstone, &aborted]] {
        assert_eq!(losses(&before, &found(&allowed)), [""; 0]);
    }

    let changed = record(4, "bb", Kind::AbortedTombstone);
    let moved = record(2, "cc", Kind::Tombstone);
    let planted = [
        ("the newest is gone", vec![&tombstone]),
        ("an older one came back", vec![&deleted, &new]),
        ("a record changed", vec![&new, &changed]),
        ("a record moved", vec![&new, &moved]),
    ];
    for (what, records) in planted {
        assert_eq!(losses(&before, &found(&records)).len(), 1, "{what}");
    }

    // This is two losses: the record has changed, and it hides the newest value of its key.
    let served = record(5, "aa", Kind::Value);
    assert_eq!(losses(&before, &found(&[&new, &served])).len(), 2, "an aborted record is served");

    let mut other = before.clone();
    other.values_mut().for_each(|found| found.producers.clear());
    assert_eq!(losses(&before, &other).len(), 1, "a producer is forgotten");
    assert_eq!(losses(&before, &Partitions::new()).len(), 1, "a log is gone");
}
