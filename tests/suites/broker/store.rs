//! A real broker and redrive write to the same logs in turn, after clean and unclean shutdowns.
//!
//! [`Leader`] is redrive's workload, and `StoreDriver.java` the broker's. At each handover, both must read the same.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::harness::{Driver, Run, say};
use crate::logs::{
    self, Partitions, TOPICS, acknowledge, assert_is_rich, assert_same_files, broker_epoch, complaints,
    differences, files_of, find, now_ms, open, parse_served, strays, tear, topic_of,
};
use crate::shared::{self, all_topics, arguments, make_topics, written_topics};
use redrive::batch::{BatchBuilder, BatchFrame, Compression, EndTransactionMarker, NewRecord};
use redrive::internals::CoordinatorRecord;
use redrive::log::validate::AppendOrigin;
use redrive::log::{AppendInfo, LeaderRequest, Log, LogConfig};
use redrive::types::{Offset, ProducerId, TopicPartition};
use redrive_tests::files::copy_tree;
use redrive_tests::logs::{Rng, reseal};

/// Ids of producers that no broker of these tests gives out.
const FIRST_PRODUCER_ID: i64 = 900_000;
/// The environment variable with the child's log directory.
const CHILD: &str = "REDRIVE_STORE_CHILD";
/// For the close of a directory whose broker left no epoch, because it did not shut down cleanly.
const NO_BROKER_EPOCH: i64 = -1;
/// The default of `segment.index.bytes`.
const PREALLOCATED_INDEX_BYTES: u64 = 10 << 20;

// ---- redrive's workload ----

/// The kind of producer that sends a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Producer {
    Plain,
    Idempotent { id: i64, epoch: i16 },
    Transactional { id: i64, epoch: i16 },
}

/// Appends to one log as the leader.
struct Leader<'l> {
    log: &'l Log,
    leader_epoch: i32,
    now_ms: i64,
    rng: Rng,
    /// By producer id: its next sequence number.
    sequences: BTreeMap<i64, i32>,
    /// Records appended, markers too.
    appended: i64,
}

impl<'l> Leader<'l> {
    fn of(log: &'l Log, leader_epoch: i32) -> Self {
        let seed = log.topic_partition().to_string().bytes().map(u64::from).sum();
        Self {
            log,
            leader_epoch,
            now_ms: now_ms(),
            rng: Rng::new(seed),
            sequences: BTreeMap::new(),
            appended: 0,
        }
    }

    fn append(&mut self, bytes: &[u8], origin: AppendOrigin) -> AppendInfo {
        self.now_ms += 1;
        let request = LeaderRequest {
            origin,
            leader_epoch: self.leader_epoch,
            now_ms: self.now_ms,
            verification_guard: None,
            transaction_version: 1,
        };
        let info = self.log.append_as_leader(&mut bytes.to_vec(), &request);
        let info = info.expect("an append").expect("a batch").info;
        if !info.is_duplicate {
            self.appended += info.last_offset.0 - info.first_offset.0 + 1;
        }
        info
    }

    /// The producer's next batch, of one to six random records.
    fn batch(&mut self, codec: Compression, producer: Producer) -> Vec<u8> {
        let mut builder = BatchBuilder::new(Offset(0));
        builder.compression(codec);
        let count = 1 + self.rng.below(6);
        if let Producer::Idempotent { id, epoch } | Producer::Transactional { id, epoch } = producer {
            let next = self.sequences.entry(id).or_insert(0);
            builder.producer(ProducerId(id), epoch, *next);
            *next += i32::try_from(count).expect("few");
        }
        if matches!(producer, Producer::Transactional { .. }) {
            builder.transactional();
        }

        for _ in 0..count {
            let length_bound = if self.rng.once_in(10) { 1200 } else { 120 };
            let length = usize::try_from(self.rng.below(length_bound)).expect("short");
            let value: Vec<u8> = (0..length).map(|_| *self.rng.pick(b"abcdefgh")).collect();
            let key = format!("key-{}", self.rng.below(40));
            let headers = [("hé".as_bytes(), value.get(..length / 8)), (b"", None)];
            self.now_ms += i64::from(self.rng.once_in(2));
            let record = NewRecord {
                timestamp: self.now_ms - 500,
                key: Some(key.as_bytes()),
                value: (!self.rng.once_in(9)).then_some(&value[..]),
                headers: if self.rng.once_in(3) { &headers } else { &[] },
            };
            builder.push(&record).expect("a record");
        }
        builder.build().expect("a batch")
    }

    fn marker(&mut self, id: i64, epoch: i16, committed: bool) {
        let mut builder = BatchBuilder::new(Offset(0));
        builder.producer(ProducerId(id), epoch, -1).transactional().control();
        let marker = EndTransactionMarker { committed, coordinator_epoch: 0 };
        builder.push_marker(self.now_ms, marker).expect("a marker");
        let bytes = builder.build().expect("a batch");
        self.append(&bytes, AppendOrigin::Coordinator);
    }

    /// Three producers whose transactions overlap; every third is aborted; none is left open.
    fn transactions(&mut self, count: i64) {
        const EPOCH: i16 = 3;
        let producer_of = |n: i64| FIRST_PRODUCER_ID + n % 3;
        for n in 0..count {
            for _ in 0..2 {
                let codec = Compression::ALL[self.rng.below(5) as usize];
                let bytes = self.batch(codec, Producer::Transactional { id: producer_of(n), epoch: EPOCH });
                self.append(&bytes, AppendOrigin::Client);
            }
            // The previous transaction ends only after this one has begun.
            if n > 0 {
                self.marker(producer_of(n - 1), EPOCH, n % 3 != 1);
            }
        }
        self.marker(producer_of(count - 1), EPOCH, false);
    }

    /// Rounds of one batch in each codec. Every other round is idempotent, and sends each batch twice.
    fn batches(&mut self, count: i64) {
        for n in 0..count {
            for codec in Compression::ALL {
                let id = FIRST_PRODUCER_ID + 10 + n % 4;
                let producer =
                    if n % 2 == 1 { Producer::Idempotent { id, epoch: 0 } } else { Producer::Plain };
                let bytes = self.batch(codec, producer);
                let info = self.append(&bytes, AppendOrigin::Client);
                if producer != Producer::Plain {
                    let again = self.append(&bytes, AppendOrigin::Client);
                    let offsets = |info: &AppendInfo| (info.first_offset, info.last_offset);
                    assert!(again.is_duplicate && offsets(&again) == offsets(&info), "{again:?}");
                }
            }
        }
    }

    /// Appends as the broker's own idempotent producers, and returns their number.
    fn resume_brokers_producers(&mut self) -> usize {
        let state = self.log.producer_state().unwrap();
        let mut known = 0;
        for entry in state.entries() {
            let id = entry.producer_id().0;
            let epoch = entry.producer_epoch();
            let Some(batch) = entry.last_batch().filter(|_| id < FIRST_PRODUCER_ID) else { continue };
            // Producers with markers are transactional, and belong to the broker's coordinator.
            if entry.coordinator_epoch() < 0 && entry.current_txn_first_offset().is_none() {
                self.sequences.insert(id, batch.metadata.last_sequence + 1);
                let bytes = self.batch(Compression::Snappy, Producer::Idempotent { id, epoch });
                self.append(&bytes, AppendOrigin::Client);
                known += 1;
            }
        }
        known
    }

    /// Appends as a coordinator, `count` times with each number of records. Every seventh record of an append is a tombstone.
    fn coordinator_records(&mut self, count: usize) {
        for size in [1, 64, 7] {
            for _ in 0..count {
                let keys: Vec<_> = (0..size).map(|_| format!("id-{}", self.rng.below(99))).collect();
                self.now_ms += 1;
                let timestamp_ms = self.now_ms - 500;
                let records = keys.iter().enumerate().map(|(n, key)| CoordinatorRecord {
                    timestamp_ms,
                    key: key.as_bytes(),
                    value: (n % 7 != 6).then_some(&b"a state, say"[..]),
                });
                let info = self.log.append_as_coordinator(records, self.leader_epoch, self.now_ms);
                let info = info.expect("an append").expect("records");
                self.appended += info.last_offset.0 - info.first_offset.0 + 1;
            }
        }
    }

    /// Runs the workload for this topic.
    fn run_workload(&mut self) {
        match self.log.topic_partition().topic.as_str() {
            topic if topic.starts_with("money") => self.transactions(20),
            "compacted" => {
                self.coordinator_records(3);
                self.batches(2);
            }
            _ => self.batches(10),
        }
    }
}

// ---- the tests ----

#[test]
#[ignore = "needs Java; run by .ci/run external"]
fn the_broker_and_redrive_continue_each_others_logs_after_a_clean_shutdown() {
    let run = Run::begin();
    let dir = run.dir.path();
    let (log_dir, answers) = shared::workload(&run);
    let served = parse_served(&answers.served);
    assert_is_rich(&served, 50, &written_topics());

    let broker_epoch = broker_epoch(&log_dir);
    let (root, recovery) = open(&log_dir, now_ms());
    assert!(recovery.was_clean && recovery.partitions.values().all(|done| done.segments.is_empty()));
    assert_eq!(differences(&served, &find(&root)), [""; 0], "the logs that the broker wrote");

    let mut known = 0;
    for log in root.logs() {
        if topic_of(log.topic_partition()).is_none_or(|topic| !topic.is_broker_written) {
            continue;
        }
        let before = log.log_end_offset();
        let epoch = log.leader_epochs().latest_epoch().unwrap_or(0);
        let mut leader = Leader::of(&log, epoch);
        known += leader.resume_brokers_producers();
        leader.run_workload();
        log.roll(leader.now_ms).expect("a roll");
        leader.run_workload();
        assert_eq!(acknowledge(&log).0, before.0 + leader.appended, "{}", log.topic_partition());
    }
    assert!(known >= 6, "{known} producers of the broker resumed: at least two in each of three logs");

    let ours = find(&root);
    root.close(broker_epoch).expect("a close");
    assert_is_rich(&ours, 250, &["plain", "stamped", "repacked", "compacted", "money"]);
    assert_broker_continues(&run, dir, &ours, Shutdown::Clean);
}

/// Redrive writes whole logs into the empty directories of a stopped broker.
#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn a_broker_continues_logs_that_redrive_created() {
    let run = Run::begin();
    let dir = run.dir.path();
    let log_dir = shared::empty_topics(&run);

    let broker_epoch = broker_epoch(&log_dir);
    let (root, _) = open(&log_dir, now_ms());
    for log in root.logs() {
        if topic_of(log.topic_partition()).is_none() {
            continue;
        }
        assert_eq!(log.log_end_offset().0, 0, "{}", log.topic_partition());
        let mut appended = 0;
        for epoch in 0..2 {
            let mut leader = Leader::of(&log, epoch);
            // The producers continue their sequences under the new leader.
            leader.sequences = log
                .producer_state()
                .unwrap()
                .entries()
                .filter_map(|entry| {
                    Some((entry.producer_id().0, entry.last_batch()?.metadata.last_sequence + 1))
                })
                .collect();
            leader.run_workload();
            appended += leader.appended;
        }
        assert_eq!(acknowledge(&log).0, appended, "{}", log.topic_partition());
        assert!(log.segments_count() >= 2, "{}", log.topic_partition());
        assert_eq!(log.leader_epochs().entries().len(), 2);
    }

    let ours = find(&root);
    root.close(broker_epoch).expect("a close");
    assert_is_rich(&ours, 150, &TOPICS.map(|topic| topic.name));
    assert_broker_continues(&run, dir, &ours, Shutdown::Clean);
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn a_broker_knows_every_idle_producer_after_a_crash_before_a_deferred_snapshot() {
    // Each producer appends one record, so these are also offsets.
    const PRODUCERS: i64 = 17_050;
    const SNAPSHOT_AT: i64 = 17_000;

    let run = Run::begin();
    let log_dir = shared::empty_topics(&run);
    let (root, _) = logs::open_with(&log_dir, &|_| LogConfig::default(), now_ms());
    let partition = TopicPartition::new("plain", 0);
    let log = root.log(&partition).expect("a log");

    let mut leader = Leader::of(&log, 0);
    for number in 1..=PRODUCERS {
        let mut batch = BatchBuilder::new(Offset(0));
        batch.producer(ProducerId(FIRST_PRODUCER_ID + number), 2, 0);
        batch.push(&NewRecord { timestamp: leader.now_ms, ..NewRecord::default() }).expect("a record");
        leader.append(&batch.build().expect("a batch"), AppendOrigin::Client);
        // This snapshot is large enough to be written in pieces.
        if number == SNAPSHOT_AT {
            assert!(log.checkpoint_recovery(0).expect("a checkpoint"));
            log.roll(leader.now_ms).expect("a roll");
        }
    }
    log.flush(acknowledge(&log)).expect("a flush");

    // The broker can learn of the producers below the new log start only from that snapshot.
    log.increment_log_start_offset(Offset(16_800)).expect("an offset");
    assert!(log.checkpoint_recovery(0).expect("a checkpoint"));
    log.roll(leader.now_ms).expect("a roll");
    root.checkpoint().expect("checkpoints");
    assert!(!log.directory().join(format!("{PRODUCERS:020}.snapshot")).exists(), "the snapshot is deferred");
    let ours = find(&root);
    // Without a close, this is a crash.
    drop((log, root));

    let broker = run.kafka.start(run.dir.path());
    let served = parse_served(&run.kafka.drive_by(Driver::Store, &broker, "read", &all_topics()));
    broker.stop();
    assert_eq!(served[&partition].producers.len(), PRODUCERS as usize);
    assert!(served[&partition].producers == ours[&partition].producers);
    // The broker's own snapshot is in hash order.
    assert!(find(&open(&log_dir, now_ms()).0)[&partition].producers == ours[&partition].producers);
}

/// A broker is killed while it appends, and some of its logs are torn, as by a loss of power. Redrive recovers them, and
/// a broker recovers a copy: both keep the same bytes, rebuild the same indexes, know the same producers.
#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn redrive_recovers_a_killed_brokers_logs_as_the_broker_does() {
    let run = Run::begin();
    let ours_dir = run.dir.path().join("ours");
    let theirs_dir = run.dir.path().join("theirs");
    let broker = run.kafka.start(&ours_dir);
    let log_dir = broker.log_dir();
    make_topics(&run, &broker);
    let written = written_topics();
    run.kafka.drive_by(Driver::Store, &broker, "write", &arguments(&written));
    run.kafka.crash_in_a_storm_of(Driver::Store, broker, &arguments(&written));
    assert!(!log_dir.join(".kafka_cleanshutdown").exists(), "the broker shut down cleanly");
    tear(&log_dir);
    copy_tree(&log_dir, &theirs_dir.join("data")).expect("a copy");

    let (root, recovery) = open(&log_dir, now_ms());
    assert!(!recovery.was_clean);
    let ends: BTreeMap<_, _> = root
        .logs()
        .iter()
        .map(|log| (log.topic_partition().clone(), acknowledge(log).0))
        .filter(|(partition, _)| topic_of(partition).is_some())
        .collect();
    let truncated = recovery.partitions.values().filter(|done| done.lost_records()).count();
    assert!(truncated >= 3, "{truncated} logs were truncated, three were torn");
    let mut ours = find(&root);
    root.close(NO_BROKER_EPOCH).expect("a close");
    assert_indexes_are_sane(&run, &log_dir);

    let broker = run.kafka.start(&theirs_dir);
    let mut theirs = parse_served(&run.kafka.drive_by(Driver::Store, &broker, "read", &all_topics()));
    let log_file = broker.log_file();
    let their_dir = broker.log_dir();
    broker.stop();
    let torn = complaints(&log_file);
    assert!(torn.len() >= 3, "a broker complains of three torn logs: {torn:?}");

    // The end offsets that the broker logs, before its coordinator ends transactions.
    let text = fs::read(&log_file).expect("the broker's log");
    let loaded = ends_when_loaded(&String::from_utf8_lossy(&text));
    assert_eq!(loaded, ends, "the ends that the broker logs");

    // Only the topics with transactions may have grown since, by the coordinator's markers.
    let is_money = |partition: &TopicPartition| partition.topic.starts_with("money");
    for (partition, found) in &theirs {
        let end = ends[partition];
        assert!(found.ends.end == end || is_money(partition) && found.ends.end > end, "{partition}");
    }
    theirs.retain(|partition, _| !is_money(partition));
    ours.retain(|partition, _| !is_money(partition));
    assert_eq!(differences(&theirs, &ours), [""; 0], "what both recovered");
    assert_is_rich(&ours, 150, &["plain", "stamped", "repacked", "compacted"]);
    assert_same_files(&log_dir, &their_dir, is_money);
    assert_eq!(strays(&their_dir), [""; 0]);
}

/// Redrive is killed while it appends. A broker recovers its logs, and redrive a copy of them.
#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn a_broker_recovers_a_killed_redrives_logs_as_redrive_does() {
    if let Some(log_dir) = std::env::var_os(CHILD) {
        return append_forever(Path::new(&log_dir));
    }

    let run = Run::begin();
    let theirs_dir = run.dir.path();
    let copy_dir = run.dir.path().join("copy");
    let log_dir = shared::empty_topics(&run);

    let acknowledged = append_until_killed(&log_dir);
    assert!(!log_dir.join(".kafka_cleanshutdown").exists(), "the child shut down cleanly");
    let index_files = files_of(&log_dir).into_values().flatten().filter(|(name, _)| name.ends_with(".index"));
    let lengths: Vec<_> = index_files.map(|(_, path)| path.metadata().expect("a file").len()).collect();
    let reserved = lengths.iter().filter(|&&length| length == PREALLOCATED_INDEX_BYTES).count();
    assert!(reserved >= 4, "index files must stay preallocated: {lengths:?}");
    copy_tree(&log_dir, &copy_dir).expect("a copy");

    let (root, recovery) = open(&copy_dir, now_ms());
    assert!(!recovery.was_clean);
    root.logs().iter().for_each(|log| assert_eq!(acknowledge(log), log.log_end_offset()));
    let ours = find(&root);
    root.close(NO_BROKER_EPOCH).expect("a close");

    assert_indexes_are_sane(&run, &copy_dir);
    let appended = ours.values().filter(|found| found.ends.end >= 100).count();
    assert!(appended == ours.len(), "{appended} logs of {} were appended to", ours.len());
    for (partition, end) in &acknowledged {
        let recovered = ours[partition].ends.end;
        assert!(recovered >= *end, "{partition}: {end} was acknowledged, {recovered} recovered");
    }
    assert_broker_continues(&run, theirs_dir, &ours, Shutdown::Killed(&copy_dir));
}

/// The child process of the test above. It appends to all logs in turn and prints their end offsets.
fn append_forever(log_dir: &Path) {
    let (root, _) = open(log_dir, now_ms());
    let logs: Vec<_> =
        root.logs().into_iter().filter(|log| topic_of(log.topic_partition()).is_some()).collect();
    let mut leaders: Vec<_> = logs.iter().map(|log| Leader::of(log, 0)).collect();

    for n in 0..i64::MAX {
        for leader in &mut leaders {
            let partition = leader.log.topic_partition();
            let codec = Compression::ALL[n as usize % 5];
            if partition.topic.starts_with("money") {
                let bytes =
                    leader.batch(codec, Producer::Transactional { id: FIRST_PRODUCER_ID + n % 3, epoch: 1 });
                leader.append(&bytes, AppendOrigin::Client);
                // Only two of the three producers get markers, so a transaction is open at the kill.
                if n % 3 == 2 {
                    leader.marker(FIRST_PRODUCER_ID + n % 2, 1, n % 4 < 2);
                }
            } else {
                let id = FIRST_PRODUCER_ID + n % 5;
                let producer =
                    if n % 2 == 1 { Producer::Idempotent { id, epoch: 0 } } else { Producer::Plain };
                let bytes = leader.batch(codec, producer);
                leader.append(&bytes, AppendOrigin::Client);
            }

            // One write, so that a line is whole or not there.
            let line =
                format!("at {} {} {}\n", partition.topic, partition.partition, acknowledge(leader.log));
            std::io::stdout().write_all(line.as_bytes()).expect("the parent listens");
            if n % 16 == 15 {
                leader.log.flush(leader.log.log_end_offset()).expect("a flush");
            }
        }
        if n % 48 == 47 {
            root.checkpoint().expect("a checkpoint");
        }
    }
}

/// Runs the child, kills it, and returns the ends that it had acknowledged.
fn append_until_killed(log_dir: &Path) -> BTreeMap<TopicPartition, i64> {
    const LINES_MIN: usize = 900;
    let mut child = Command::new(std::env::current_exe().expect("the test binary"))
        .args(["--include-ignored", "--nocapture", "--test-threads=1", "--exact"])
        .arg(std::thread::current().name().expect("the test's name"))
        .env(CHILD, log_dir)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the child starts");
    let lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();

    let mut ends = BTreeMap::new();
    let mut count = 0;
    for line in lines {
        let line = line.expect("text");
        let Some(at) = line.split_once("at ").map(|(_, at)| at) else { continue };
        let [topic, partition, end] = at.split(' ').collect::<Vec<_>>()[..] else { continue };
        let partition = TopicPartition::new(topic, partition.parse().expect("a partition"));
        ends.insert(partition, end.parse().expect("an offset"));
        count += 1;
        if count == LINES_MIN {
            // The loop goes on, to read what the child acknowledged before it died.
            child.kill().expect("it runs until it is killed");
        }
    }

    let status = child.wait().expect("our child");
    assert!(!status.success() && count >= LINES_MIN, "the child ended by itself: {status}, {count} lines");
    ends
}

#[test]
fn the_comparison_detects_a_changed_or_missing_record() {
    const LEADER_EPOCH_LOW_BYTE: usize = 15;

    let dir = tempfile::tempdir().expect("a temporary directory");
    let partition = TopicPartition::new("plain", 0);
    let (root, _) = open(dir.path(), now_ms());
    let log = root.create(&partition, None, logs::config_of(&partition), now_ms()).expect("a log");
    let mut leader = Leader::of(&log, 0);
    for codec in [Compression::None, Compression::None, Compression::Zstd] {
        let bytes = leader.batch(codec, Producer::Plain);
        leader.append(&bytes, AppendOrigin::Client);
    }
    acknowledge(&log);
    let original = find(&root);
    root.close(1).expect("a close");
    drop(log);
    assert_eq!(original[&partition].records.len() as i64, original[&partition].ends.end);
    assert_eq!(differences(&original, &find(&open(dir.path(), now_ms()).0)), [""; 0]);

    let path = dir.path().join("plain-0/00000000000000000000.log");
    let whole = fs::read(&path).expect("a log");
    let plant = |bytes: Vec<u8>| {
        fs::write(&path, bytes).expect("written");
        differences(&original, &find(&open(dir.path(), now_ms()).0))
    };
    assert_eq!(plant(with_another_key(&whole)).len(), 1, "a key");

    // The leader epoch is outside the checksum, and is that of every record of the batch.
    let mut bytes = whole.clone();
    bytes[LEADER_EPOCH_LOW_BYTE] ^= 1;
    let epochs = plant(bytes).len();
    let records = BatchFrame::parse(&whole).expect("a batch").0.records_count();
    assert_eq!(epochs, usize::try_from(records).expect("few"), "an epoch");

    let mut fewer = original.clone();
    let found = fewer.get_mut(&partition).expect("the partition");
    found.records.pop();
    found.ends.end -= 1;
    assert_eq!(differences(&original, &fewer).len(), 2, "a record and the end");
    assert_eq!(differences(&original, &Partitions::new()).len(), 1, "a partition");
}

// ---- helpers ----

/// How redrive stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shutdown<'p> {
    Clean,
    /// Holds the path of a copy that redrive recovered.
    Killed(&'p Path),
}

/// Asserts that a broker serves redrive's logs and appends to them, and that redrive then reads the same. Also checks
/// that a changed record is detected.
fn assert_broker_continues(run: &Run, dir: &Path, ours: &Partitions, shutdown: Shutdown<'_>) {
    let log_dir = dir.join("data");
    if shutdown == Shutdown::Clean {
        assert_indexes_are_sane(run, &log_dir);
    }

    let broker = run.kafka.start(dir);
    let served = parse_served(&run.kafka.drive_by(Driver::Store, &broker, "read", &all_topics()));
    assert_eq!(differences(&served, ours), [""; 0], "the logs that redrive wrote");
    let resumed = parse_served(&run.kafka.drive_by(Driver::Store, &broker, "resume", &all_topics()));
    let log_file = broker.log_file();
    broker.stop();

    let text = fs::read(&log_file).expect("the broker's log");
    let loaded = ends_when_loaded(&String::from_utf8_lossy(&text));
    assert_eq!(loaded, ours.iter().map(|(partition, found)| (partition.clone(), found.ends.end)).collect());
    match shutdown {
        Shutdown::Clean => assert_eq!(complaints(&log_file), [""; 0]),
        Shutdown::Killed(copy) => assert_same_files(copy, &log_dir, |_| true),
    }
    assert_eq!(strays(&log_dir), [""; 0]);
    for (partition, found) in &resumed {
        assert!(found.ends.end >= ours[partition].ends.end + 2, "{partition} was not appended to");
    }

    let broker_epoch = broker_epoch(&log_dir);
    let (root, recovery) = open(&log_dir, now_ms());
    assert!(recovery.was_clean && recovery.partitions.values().all(|done| done.segments.is_empty()));
    assert_eq!(differences(&resumed, &find(&root)), [""; 0], "the logs that the broker wrote");
    root.close(broker_epoch).expect("a close");
    assert_indexes_are_sane(run, &log_dir);
    let records: usize = resumed.values().map(|found| found.records.len()).sum();
    say(&format!("{records} records in {} partitions are the same on both sides", resumed.len()));

    let path = log_dir.join("plain-0/00000000000000000000.log");
    fs::write(&path, with_another_key(&fs::read(&path).expect("a log"))).expect("written");
    let seen = differences(&resumed, &find(&open(&log_dir, now_ms()).0));
    assert!(seen.len() == 1 && seen[0].contains("plain-0, a record"), "a changed record: {seen:?}");
}

/// The log with another key in one record of its first batches, under a checksum that is right.
fn with_another_key(log: &[u8]) -> Vec<u8> {
    let mut log = log.to_vec();
    let mut at = 0;
    loop {
        let size =
            BatchFrame::parse(&log[at..]).expect("a batch that is not compressed, with a key").0.size();
        let batch = &mut log[at..at + size];
        if let Some(key) = batch.windows(4).position(|window| window == b"key-") {
            batch[key] ^= 1;
            reseal(batch);
            return log;
        }
        at += size;
    }
}

/// Asserts that `kafka-dump-log` accepts the offset and time indexes.
fn assert_indexes_are_sane(run: &Run, log_dir: &Path) {
    let is_index = |name: &str| name.ends_with(".index") || name.ends_with(".timeindex");
    let files = files_of(log_dir).into_values().flatten();
    let indexes: Vec<PathBuf> = files.filter(|(name, _)| is_index(name)).map(|(_, path)| path).collect();
    assert!(indexes.len() >= 40, "{} index files", indexes.len());

    let report = run.kafka.dump_log(&["--index-sanity-check"], &indexes);
    let mut passed = 0;
    let mut problems = Vec::new();
    for line in report.lines().filter(|line| !line.starts_with("Dumping ")) {
        let is_empty = |path: &str| fs::metadata(path).is_ok_and(|file| file.len() == 0);
        if line.ends_with(" passed sanity check.") || line.strip_suffix(" is empty.").is_some_and(is_empty) {
            passed += 1;
        } else {
            problems.push(line);
        }
    }
    assert_eq!((passed, problems), (indexes.len(), vec![]));

    // Every entry against the log that it points into.
    let report = run.kafka.dump_log(&["--verify-index-only"], &indexes);
    let is_complaint = |line: &&str| !line.starts_with("Dumping ") && !line.ends_with(" is empty.");
    let problems: Vec<_> = report.lines().filter(is_complaint).collect();
    assert_eq!(problems, [""; 0]);
}

/// The end offsets that the broker logs for the test topics.
fn ends_when_loaded(log: &str) -> BTreeMap<TopicPartition, i64> {
    let mut ends = logs::ends_when_loaded(log);
    ends.retain(|partition, _| topic_of(partition).is_some());
    ends
}
