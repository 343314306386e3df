//! The content of a log directory as a broker serves it and as redrive reads it, and their comparison.
//!
//! Both sides give a [`Found`] for each partition: the broker's through [`parse_served`], and redrive's through [`find`].
//! [`differences`] compares them. The rest of the file reads the broker's application log, and damages and compares files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::batch::{BatchFrame, ControlRecord, Decompressor, Limits, Record, TimestampType};
use redrive::internals::{CleanShutdown, LogDirRecovery, LogManager, OpenOptions, open_like_kafka};
use redrive::io::FileSystem;
use redrive::log::config::CompressionType;
use redrive::log::{CleanupPolicy, Log, LogConfig, ReadUpTo};
use redrive::producer_state::{ProducerEntry, ProducerSnapshot};
use redrive::types::{Offset, TopicPartition};
use redrive_tests::vectors::to_hex;
use sha2::{Digest as _, Sha256};

/// A topic as the driver makes it, and as [`config_of`] configures its logs.
pub(crate) struct Topic {
    pub(crate) name: &'static str,
    pub(crate) partitions: i32,
    /// `property=value`, with commas between.
    pub(crate) settings: &'static str,
    /// Whether a broker writes to it before this engine does.
    pub(crate) is_broker_written: bool,
}

/// Segments so small that every log rolls, and so many index entries that they matter. Topics called `money…` hold
/// transactions.
pub(crate) const TOPICS: [Topic; 7] = [
    Topic {
        name: "plain",
        partitions: 2,
        settings: "internal.segment.bytes=16384,index.interval.bytes=256",
        is_broker_written: true,
    },
    Topic {
        name: "stamped",
        partitions: 1,
        settings: "internal.segment.bytes=8192,index.interval.bytes=300,message.timestamp.type=LogAppendTime",
        is_broker_written: true,
    },
    Topic {
        name: "repacked",
        partitions: 1,
        settings: "internal.segment.bytes=12000,index.interval.bytes=512,compression.type=lz4",
        is_broker_written: true,
    },
    Topic {
        name: "compacted",
        partitions: 1,
        settings: "internal.segment.bytes=8192,index.interval.bytes=1,segment.index.bytes=512,cleanup.policy=compact",
        is_broker_written: true,
    },
    Topic {
        name: "money",
        partitions: 2,
        settings: "internal.segment.bytes=8192,index.interval.bytes=200",
        is_broker_written: true,
    },
    Topic {
        name: "made",
        partitions: 2,
        settings: "internal.segment.bytes=10000,index.interval.bytes=4096",
        is_broker_written: false,
    },
    Topic {
        name: "money-made",
        partitions: 1,
        settings: "internal.segment.bytes=8192,index.interval.bytes=128",
        is_broker_written: false,
    },
];

pub(crate) fn topic_of(partition: &TopicPartition) -> Option<&'static Topic> {
    TOPICS.iter().find(|topic| topic.name == partition.topic)
}

impl Topic {
    /// As the driver takes it.
    pub(crate) fn spec(&self) -> String {
        format!("{}:{}:{}", self.name, self.partitions, self.settings)
    }

    /// The settings under which a broker writes it.
    pub(crate) fn config(&self) -> LogConfig {
        let mut config = LogConfig::default();
        for setting in self.settings.split(',') {
            let (property, value) = setting.split_once('=').expect("property=value");
            let number = || value.parse().expect("a number");
            match property {
                "internal.segment.bytes" => config.segment_bytes = number(),
                "index.interval.bytes" => config.index_interval_bytes = number(),
                "segment.index.bytes" => config.segment_index_bytes = number(),
                "compression.type" => {
                    config.compression_type = CompressionType::from_name(value).expect("a codec");
                }
                "message.timestamp.type" => config.message_timestamp_type = TimestampType::LogAppendTime,
                "cleanup.policy" => {
                    config.cleanup_policy = CleanupPolicy::from_list(value).expect("a policy");
                }
                "delete.retention.ms" => config.delete_retention_ms = number().into(),
                other => panic!("no setting of a log: {other}"),
            }
        }
        config
    }
}

/// The settings under which a broker writes the partition. To its own topics nothing is appended here.
pub(crate) fn config_of(partition: &TopicPartition) -> LogConfig {
    let of_broker = || LogConfig {
        cleanup_policy: CleanupPolicy::COMPACT,
        segment_bytes: 100 << 20,
        ..LogConfig::default()
    };
    topic_of(partition).map_or_else(of_broker, Topic::config)
}

/// Opens a root with the logs of [`TOPICS`].
pub(crate) fn open(log_dir: &Path, now_ms: i64) -> (LogManager, LogDirRecovery) {
    open_with(log_dir, &config_of, now_ms)
}

/// Opens a root as an embedder does; every partition must come up.
pub(crate) fn open_with(
    log_dir: &Path,
    config: &(dyn Fn(&TopicPartition) -> LogConfig + Sync),
    now_ms: i64,
) -> (LogManager, LogDirRecovery) {
    let options = OpenOptions {
        threads: NonZero::new(2).expect("two"),
        config,
        may_reset: false,
        now_ms,
        progress: None,
    };
    let (root, recovery) = open_like_kafka(Arc::new(FileSystem), log_dir, &options).expect("a root");
    assert!(root.failed().is_empty(), "{:?}", root.failed());
    assert!(root.notices().is_empty(), "{:?}", root.notices());
    (root, recovery)
}

/// A record as a consumer gets it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FoundRecord {
    pub(crate) offset: i64,
    leader_epoch: i32,
    timestamp: i64,
    timestamp_type: &'static str,
    /// Over key, value and headers; see `StoreDriver.java`.
    digest: String,
    /// In hexadecimal, `-` where there is none.
    pub(crate) key: String,
    /// Whether it has no value.
    pub(crate) is_tombstone: bool,
    /// Whether a read_committed consumer gets it.
    pub(crate) is_committed: bool,
}

/// The offsets that limit what a consumer gets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ends {
    /// The log start offset.
    pub(crate) start: i64,
    /// The high watermark.
    pub(crate) end: i64,
    /// The last stable offset.
    pub(crate) stable: i64,
}

/// The record that a lookup by time has found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Lookup {
    offset: i64,
    timestamp: i64,
}

const NOTHING: Lookup = Lookup { offset: -1, timestamp: -1 };

/// A producer as DescribeProducers reports it, with -1 for an absent value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FoundProducer {
    epoch: i64,
    last_sequence: i64,
    last_timestamp: i64,
    coordinator_epoch: i64,
    transaction_start: i64,
}

/// The content of one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Found {
    pub(crate) ends: Ends,
    /// The record with the largest timestamp.
    largest: Lookup,
    /// For each time that was asked for, the first record with that time or a later one.
    at: BTreeMap<i64, Lookup>,
    /// By producer id.
    pub(crate) producers: BTreeMap<i64, FoundProducer>,
    pub(crate) records: Vec<FoundRecord>,
}

pub(crate) type Partitions = BTreeMap<TopicPartition, Found>;

/// Parses the output of the driver's `read` mode.
pub(crate) fn parse_served(answer: &str) -> Partitions {
    let mut partitions = Partitions::new();
    for line in answer.lines() {
        let mut words = line.split(' ');
        let [kind, topic, partition] = [(); 3].map(|()| words.next().expect("a line of the driver"));
        let partition = TopicPartition::new(topic, partition.parse().expect("a partition"));
        let found = partitions.entry(partition).or_default();

        let words: Vec<&str> = words.collect();
        let number = |index: usize| words[index].parse::<i64>().expect("a number");
        match kind {
            "end" => found.ends = Ends { start: number(0), end: number(1), stable: number(2) },
            "max" => found.largest = Lookup { offset: number(0), timestamp: number(1) },
            "at" => {
                found.at.insert(number(0), Lookup { offset: number(1), timestamp: number(2) });
            }
            "producer" => {
                let producer = FoundProducer {
                    epoch: number(1),
                    last_sequence: number(2),
                    last_timestamp: number(3),
                    coordinator_epoch: number(4),
                    transaction_start: number(5),
                };
                found.producers.insert(number(0), producer);
            }
            "record" => found.records.push(FoundRecord {
                offset: number(0),
                leader_epoch: words[1].parse().expect("an epoch"),
                timestamp: number(2),
                timestamp_type: match words[3] {
                    "CreateTime" => "CreateTime",
                    "LogAppendTime" => "LogAppendTime",
                    other => panic!("a type of timestamps: {other}"),
                },
                digest: words[4].to_owned(),
                is_committed: words[5].parse().expect("true or false"),
                key: words[6].to_owned(),
                is_tombstone: words[7].parse().expect("true or false"),
            }),
            other => panic!("the driver says {other}"),
        }
    }
    partitions
}

/// Reads the logs of [`TOPICS`] with redrive.
pub(crate) fn find(root: &LogManager) -> Partitions {
    let logs = root.logs();
    let ours = logs.iter().filter(|log| topic_of(log.topic_partition()).is_some());
    ours.map(|log| (log.topic_partition().clone(), find_in(log))).collect()
}

/// Asks a log what the driver's `read` mode asks a broker.
pub(crate) fn find_in(log: &Log) -> Found {
    let (mut records, aborted) = records_of(log);
    let offsets = log.offsets();
    let state = log.producer_state().unwrap();
    let stable = state.last_stable_offset(offsets.high_watermark, offsets.log_start_offset).0;
    for record in &mut records {
        record.is_committed = record.offset < stable && !aborted.contains(&record.offset);
    }

    let limits = Limits::default();
    let times = records.iter().map(|record| record.timestamp);
    let first = times.clone().min().unwrap_or(0);
    let last = times.max().unwrap_or(0);
    // The driver asks for each quarter of the range of timestamps, and for one quarter beyond it.
    let at = (0..6).map(|n| first + (last - first) * n / 4).map(|time| {
        let found = log.find_by_timestamp(time, ReadUpTo::HighWatermark, &limits).expect("a look-up");
        (time, found.map_or(NOTHING, |found| Lookup { offset: found.offset.0, timestamp: found.timestamp }))
    });
    let largest = log.find_max_timestamp(&limits).expect("a look-up");

    let producers = state.entries().map(|entry| {
        let producer = FoundProducer {
            epoch: entry.producer_epoch().into(),
            last_sequence: entry.last_batch().map_or(-1, |batch| batch.metadata.last_sequence.into()),
            last_timestamp: entry.last_timestamp(),
            coordinator_epoch: entry.coordinator_epoch().into(),
            transaction_start: entry.current_txn_first_offset().map_or(-1, |offset| offset.0),
        };
        (entry.producer_id().0, producer)
    });

    Found {
        ends: Ends { start: offsets.log_start_offset.0, end: offsets.high_watermark.0, stable },
        largest: largest
            .map_or(NOTHING, |found| Lookup { offset: found.offset.0, timestamp: found.timestamp }),
        at: at.collect(),
        producers: producers.collect(),
        records,
    }
}

/// The records of a log, and the offsets of those whose transaction was aborted.
fn records_of(log: &Log) -> (Vec<FoundRecord>, BTreeSet<i64>) {
    let mut records = Vec::new();
    let mut aborted = BTreeSet::new();
    // The offsets in each producer's open transaction.
    let mut open: BTreeMap<i64, Vec<i64>> = BTreeMap::new();
    let mut decompressor = Decompressor::new();
    let mut at = log.log_start_offset();

    loop {
        let read = log.read(at, 1 << 20, ReadUpTo::LogEnd, true).expect("a read");
        if read.bytes.is_empty() {
            assert_eq!(at, log.log_end_offset(), "{}", log.topic_partition());
            return (records, aborted);
        }
        // A cleaner leaves gaps.
        let is_next = read.offset == at || log.config().cleanup_policy.compact && read.offset > at;
        assert!(is_next, "{}: {at} was asked for, {} read", log.topic_partition(), read.offset);

        let mut rest = &read.bytes[..];
        while let Ok((frame, after)) = BatchFrame::parse(rest) {
            at = frame.last_offset().next();
            rest = after;

            let batch = frame.verify().expect("a right CRC");
            let frame = *batch.frame();
            let producer = frame.producer_id().0;
            for record in batch.records(&mut decompressor, &Limits::default()).expect("records") {
                let record = record.expect("a record");
                if frame.is_control() {
                    let marker = ControlRecord::parse(&record).expect("a control record").marker;
                    let ended = open.remove(&producer).unwrap_or_default();
                    if !marker.expect("a marker").committed {
                        aborted.extend(ended);
                    }
                    continue;
                }
                if frame.is_transactional() {
                    open.entry(producer).or_default().push(record.offset.0);
                }
                records.push(FoundRecord {
                    offset: record.offset.0,
                    leader_epoch: frame.partition_leader_epoch(),
                    timestamp: record.timestamp,
                    timestamp_type: if frame.is_log_append_time() { "LogAppendTime" } else { "CreateTime" },
                    digest: digest(&record),
                    key: record.key.map_or_else(|| "-".to_owned(), to_hex),
                    is_tombstone: record.value.is_none(),
                    is_committed: false,
                });
            }
        }
    }
}

fn digest(record: &Record<'_>) -> String {
    let mut sha = Sha256::new();
    let mut put = |field: Option<&[u8]>| {
        let length = field.map_or(-1, |field| i32::try_from(field.len()).expect("a short field"));
        sha.update(length.to_be_bytes());
        sha.update(field.unwrap_or_default());
    };
    put(record.key);
    put(record.value);
    for header in record.headers() {
        put(Some(header.key));
        put(header.value);
    }
    to_hex(&sha.finalize()[..12])
}

/// Compares lookups by time. In a compacted log, the broker can find nothing for one time although it finds a record for a later one.
/// redrive must then find a record between the two.
fn have_same_lookups(theirs: &BTreeMap<i64, Lookup>, ours: &BTreeMap<i64, Lookup>) -> bool {
    let agrees = |(time, own): (&i64, &Lookup)| {
        let next_found = theirs.range(time..).map(|(_, found)| *found).find(|found| *found != NOTHING);
        match next_found {
            Some(later) if theirs[time] == NOTHING => {
                (0..=later.offset).contains(&own.offset) && own.timestamp >= *time
            }
            _ => theirs[time] == *own,
        }
    };
    theirs.keys().eq(ours.keys()) && ours.iter().all(agrees)
}

/// Lists the differences between the broker's view and redrive's.
pub(crate) fn differences(theirs: &Partitions, ours: &Partitions) -> Vec<String> {
    let mut differences = Vec::new();
    let names: BTreeSet<_> = theirs.keys().chain(ours.keys()).collect();
    for name in names {
        let (Some(theirs), Some(ours)) = (theirs.get(name), ours.get(name)) else {
            differences.push(format!("{name} is known to one side only"));
            continue;
        };

        let mut unlike = |what: &str, theirs: &dyn std::fmt::Debug, ours: &dyn std::fmt::Debug| {
            differences.push(format!("{name}, {what}: the broker has {theirs:?}, redrive {ours:?}"));
        };
        if theirs.ends != ours.ends {
            unlike("start, end and stable offset", &theirs.ends, &ours.ends);
        }
        if theirs.largest != ours.largest {
            unlike("largest timestamp", &theirs.largest, &ours.largest);
        }
        if !have_same_lookups(&theirs.at, &ours.at) {
            unlike("looked up by time", &theirs.at, &ours.at);
        }
        if theirs.producers != ours.producers {
            unlike("producers", &theirs.producers, &ours.producers);
        }

        let most = theirs.records.len().max(ours.records.len());
        for index in 0..most {
            let theirs = theirs.records.get(index);
            let ours = ours.records.get(index);
            if theirs != ours {
                unlike("a record", &theirs, &ours);
            }
        }
    }
    differences
}

/// Asserts minimum record counts, so that an empty workload cannot pass.
pub(crate) fn assert_is_rich(found: &Partitions, records_min: usize, topics: &[&str]) {
    for name in topics {
        let of_topic = found.iter().filter(|(partition, _)| partition.topic == **name);
        let counts: Vec<_> = of_topic.map(|(_, found)| found.records.len()).collect();
        assert!(
            !counts.is_empty() && counts.iter().all(|&count| count >= records_min),
            "{name}: {counts:?} records, at least {records_min} expected in each partition"
        );
        if name.starts_with("money") {
            let of_topic = found.iter().filter(|(partition, _)| partition.topic == **name);
            let aborted = of_topic.flat_map(|(_, found)| &found.records).filter(|found| !found.is_committed);
            assert!(aborted.count() >= 5, "{name} must have aborted transactions");
        }
    }
}

/// Lines in which a broker complains of what it found in its logs.
pub(crate) fn complaints(broker_log: &Path) -> Vec<String> {
    let text = fs::read(broker_log).expect("the broker's log");
    let text = String::from_utf8_lossy(&text);
    let is_complaint = |line: &&str| {
        let lower = line.to_lowercase();
        let is_loud = [" WARN ", " ERROR ", " FATAL "].iter().any(|level| line.contains(level));
        let is_of_logs =
            ["(kafka.log.", ".internals.log.", "storage."].iter().any(|name| line.contains(name));
        (is_loud && is_of_logs)
            || ["corrupt", "stray", "recovering unflushed", "truncating to", "invalid"]
                .iter()
                .any(|word| lower.contains(word))
    };

    // Ignore the settings that the broker prints at startup, and the metadata log.
    let is_ours = |line: &&str| !line.starts_with('\t') && !line.contains("__cluster_metadata");
    text.lines().filter(is_ours).filter(is_complaint).map(str::to_owned).collect()
}

/// The files of the logs of [`TOPICS`], by partition and name.
pub(crate) fn files_of(log_dir: &Path) -> BTreeMap<TopicPartition, BTreeMap<String, PathBuf>> {
    let partitions = TOPICS
        .iter()
        .flat_map(|topic| (0..topic.partitions).map(|number| TopicPartition::new(topic.name, number)));
    partitions
        .map(|partition| {
            let dir = log_dir.join(partition.to_string());
            let entries = fs::read_dir(dir).expect("a partition's directory");
            let files = entries.map(|entry| {
                let entry = entry.expect("a name");
                (entry.file_name().into_string().expect("a name of Kafka's"), entry.path())
            });
            // Brokers do not write these files.
            (partition, files.filter(|(name, _)| !name.starts_with("redrive-")).collect())
        })
        .collect()
}

/// The end offsets that a broker logs when it loads its partitions.
pub(crate) fn ends_when_loaded(log: &str) -> BTreeMap<TopicPartition, i64> {
    let mut ends = BTreeMap::new();
    for line in log.lines() {
        let Some((before, after)) = line.split_once("Loading producer state till offset ") else { continue };
        let name = before.split("partition=").nth(1).and_then(|rest| rest.split([',', ']']).next());
        let Some((topic, number)) = name.and_then(|name| name.rsplit_once('-')) else { continue };
        let partition = TopicPartition::new(topic, number.parse().expect("a partition"));
        let end = after.split(|c: char| !c.is_ascii_digit()).next().and_then(|end| end.parse().ok());
        ends.insert(partition, end.expect("an offset"));
    }
    ends
}

/// Partition directories that the broker renamed as unusable.
pub(crate) fn strays(log_dir: &Path) -> Vec<String> {
    let names =
        fs::read_dir(log_dir).expect("a log directory").map(|entry| entry.expect("a name").file_name());
    let names = names.map(|name| name.to_string_lossy().into_owned());
    names.filter(|name| ["-stray", "-delete", "-future"].iter().any(|end| name.ends_with(end))).collect()
}

/// Asserts that the broker loaded each log to this end offset, renamed no directory and logged no error.
pub(crate) fn assert_opened(log_file: &Path, log_dir: &Path, ends: &BTreeMap<TopicPartition, i64>) {
    let text = fs::read(log_file).expect("the broker's log");
    let loaded = ends_when_loaded(&String::from_utf8_lossy(&text));
    for (partition, end) in ends {
        assert_eq!(loaded.get(partition), Some(end), "{partition}: where the broker says that it ends");
    }
    assert_eq!(strays(log_dir), [""; 0]);
    assert_eq!(complaints(log_file), [""; 0]);
}

/// The broker epoch in the clean-shutdown marker, which the next startup reports to the controller.
pub(crate) fn broker_epoch(log_dir: &Path) -> i64 {
    let file = fs::read(log_dir.join(".kafka_cleanshutdown")).expect("a clean shutdown");
    CleanShutdown::parse(&file).broker_epoch.expect("an epoch")
}

pub(crate) fn now_ms() -> i64 {
    let now = std::time::UNIX_EPOCH.elapsed().expect("a clock");
    i64::try_from(now.as_millis()).expect("a time")
}

/// Raises the high watermark to the log end, and returns it.
pub(crate) fn acknowledge(log: &Log) -> Offset {
    log.update_high_watermark(log.log_end_offset()).expect("an offset")
}

/// Damages three logs as a power loss can: a truncated batch, trailing zeros, and a changed byte in the last segment.
pub(crate) fn tear(log_dir: &Path) {
    use std::os::unix::fs::FileExt as _;
    let files = files_of(log_dir);
    let last_log = |topic: &str, partition: i32| {
        let files = &files[&TopicPartition::new(topic, partition)];
        let mut logs = files.iter().rev().filter(|(name, _)| name.ends_with(".log"));
        let (name, last) =
            logs.find(|(_, path)| path.metadata().expect("a file").len() > 200).expect("a batch");
        // A kill during or just after a roll leaves a segment that is too short to tear. That one is lost instead,
        // because a broker may read an earlier segment before it recovers it, or not recover it at all.
        let offset_of = |name: &str| name.split('.').next()?.parse::<i64>().ok();
        for (_, path) in files.iter().filter(|(other, _)| offset_of(other) > offset_of(name)) {
            fs::remove_file(path).expect("removed");
        }
        let file = fs::OpenOptions::new().read(true).write(true).open(last).expect("a log");
        let len = file.metadata().expect("a file").len();
        (file, len)
    };

    let (file, len) = last_log("plain", 0);
    file.set_len(len - 7).expect("shorter");

    let (file, len) = last_log("plain", 1);
    file.set_len(len + 4096).expect("longer");

    let (file, len) = last_log("stamped", 0);
    let mut byte = [0];
    file.read_exact_at(&mut byte, len / 2).expect("a byte");
    file.write_all_at(&[byte[0] ^ 0x10], len / 2).expect("another byte");
}

/// Asserts equal logs, indexes, snapshots and leader epochs. If the broker `resumed` writing to a partition, compares
/// only up to redrive's end, without the last segment's indexes. The broker adds its own leader epoch.
pub(crate) fn assert_same_files(ours: &Path, theirs: &Path, resumed: impl Fn(&TopicPartition) -> bool) {
    let theirs = files_of(theirs);
    let mut compared = 0;
    for (partition, files) in files_of(ours) {
        let their_files = &theirs[&partition];
        let last = files.keys().rfind(|name| name.ends_with(".log")).expect("a segment");
        let last = last.trim_end_matches(".log");
        for (name, path) in &files {
            let read = |path: &Path| fs::read(path).expect("a file");
            let their_path = || their_files.get(name).unwrap_or_else(|| panic!("{partition}: no {name}"));
            let is_index = name.ends_with("index");
            let is_still_written = resumed(&partition) && name.starts_with(last);

            if name == "leader-epoch-checkpoint" {
                let [ours, theirs] = [path, their_path()].map(|path| epochs(&read(path)));
                assert!(theirs.starts_with(&ours), "{partition}: epochs {theirs:?}, ours {ours:?}");
            } else if name.ends_with(".snapshot") && !resumed(&partition) {
                let [ours, theirs] = [path, their_path()].map(|path| producers(&read(path)));
                assert_eq!(ours, theirs, "{partition}/{name}");
            } else if name.ends_with(".log") || (is_index && !is_still_written) {
                let ours = read(path);
                let mut theirs = read(their_path());
                if resumed(&partition) && !is_index {
                    theirs.truncate(ours.len());
                }
                assert!(ours == theirs, "{partition}/{name}: {} bytes, {} bytes", ours.len(), theirs.len());
            } else {
                continue;
            }
            compared += 1;
        }

        if !resumed(&partition) {
            // The broker may rebuild an index for a segment that it then deletes.
            let is_kept = |name: &&String| !name.ends_with(".deleted");
            assert_eq!(
                files.keys().filter(is_kept).collect::<Vec<_>>(),
                their_files.keys().filter(is_kept).collect::<Vec<_>>(),
                "{partition}"
            );
        }
    }
    assert!(compared > 80, "{compared} files were compared");
}

/// Epochs with their start offsets, as the lines of the file after its version and count.
fn epochs(file: &[u8]) -> Vec<String> {
    String::from_utf8_lossy(file).lines().skip(2).map(str::to_owned).collect()
}

/// The producers of a snapshot, in the order of their ids.
fn producers(file: &[u8]) -> Vec<ProducerEntry> {
    let mut entries = ProducerSnapshot::parse(file).expect("a snapshot").entries;
    entries.sort_by_key(|entry| entry.producer_id);
    entries
}
