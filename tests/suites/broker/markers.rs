//! Redrive writes markers into a stopped broker's logs, and the broker then serves them.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use crate::harness::{Broker, Driver, Run, say};
use crate::logs::{
    Ends, Partitions, assert_opened, broker_epoch, ends_when_loaded, now_ms, open, parse_served, strays,
};
use redrive::batch::{BatchFrame, EndTransactionMarker, TransactionMarker};
use redrive::internals::{LogManager, MARKER_LEN};
use redrive::io::FileSystem;
use redrive::log_dir::{EndedTransaction, LedLog, LogDir, end_transactions};
use redrive::transaction_log::TransactionState;
use redrive::types::{Offset, TopicPartition};
use redrive_tests::corpus::{self, Case};
use redrive_tests::files::{copy_tree, files_in};
use redrive_tools::internals::run_into;
use serde_json::Value;

// ---- logs of other brokers ----

/// Replaces the files of a broker's partition. Keeps `partition.metadata`, because the broker would treat a directory
/// with another topic id as stray.
pub(crate) fn adopt(from: &Path, log_dir: &Path) {
    let to = log_dir.join(from.file_name().expect("a partition"));
    let is_kept = |name: &OsStr| name == "partition.metadata";
    for entry in fs::read_dir(&to).expect("the broker's directory").flatten() {
        if !is_kept(&entry.file_name()) {
            fs::remove_file(entry.path()).expect("removed");
        }
    }
    for entry in fs::read_dir(from).expect("a directory of the corpus").flatten() {
        if !is_kept(&entry.file_name()) {
            fs::copy(entry.path(), to.join(entry.file_name())).expect("copied");
        }
    }
}

/// Whether each offset is committed, according to a `kafka-dump-log` output. `open` decides for producers without a
/// marker.
fn outcomes(dump: &str, open: impl Fn(i64) -> bool) -> BTreeMap<i64, bool> {
    let number = |line: &str, name: &str| -> i64 {
        let value = line.split_once(name).and_then(|(_, rest)| rest.split(' ').next());
        value.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("{name} in {line}"))
    };

    let mut outcomes = BTreeMap::new();
    let mut undecided = BTreeMap::<i64, Vec<i64>>::new();
    let mut producer = -1;
    for line in dump.lines() {
        if line.starts_with("baseOffset: ") {
            producer = number(line, "producerId: ");
            if line.contains("isControl: false") {
                let offsets = number(line, "baseOffset: ")..=number(line, "lastOffset: ");
                undecided.entry(producer).or_default().extend(offsets);
            }
        } else if let Some((_, marker)) = line.split_once("endTxnMarker: ") {
            let ended = undecided.remove(&producer).unwrap_or_default();
            outcomes.extend(ended.into_iter().map(|offset| (offset, marker.starts_with("COMMIT"))));
        }
    }

    for (producer, offsets) in undecided {
        outcomes.extend(offsets.into_iter().map(|offset| (offset, open(producer))));
    }
    outcomes
}

fn dump_of(case: &Case, dir: &str, partition: &TopicPartition) -> String {
    let name = format!("{dir}/{partition}/00000000000000000000.log.txt");
    case.oracle_text(&name).expect("what Kafka's tool printed")
}

/// Each record that a broker serves, with whether a consumer of committed records gets it.
fn served(found: &Partitions, partition: &TopicPartition) -> BTreeMap<i64, bool> {
    found[partition].records.iter().map(|record| (record.offset, record.is_committed)).collect()
}

pub(crate) fn read(run: &Run, broker: &Broker, topic: &str) -> Partitions {
    parse_served(&run.kafka.drive_by(Driver::Store, broker, "read", &[OsStr::new(topic)]))
}

/// A marker without what differs from partition to partition: offset, leader epoch, checksum, times.
fn masked(marker: &[u8]) -> [u8; MARKER_LEN] {
    let mut marker: [u8; MARKER_LEN] = marker.try_into().expect("the length of a marker");
    for differs in [0..8, 12..16, 17..21, 27..43] {
        marker[differs].fill(0);
    }
    marker
}

/// All segments of a partition, concatenated.
fn segments(dir: &Path) -> Vec<u8> {
    files_in(dir, "log").into_iter().flat_map(|path| fs::read(path).expect("a segment")).collect()
}

/// The batches of a log.
fn batches(mut log: &[u8]) -> Vec<&[u8]> {
    let mut batches = Vec::new();
    while let Ok((frame, rest)) = BatchFrame::parse(log) {
        batches.push(frame.bytes());
        log = rest;
    }
    batches
}

// ---- decided transactions without markers ----

/// Returns the markers to write to one topic: those of the decided transactions, and aborts for the open ones.
fn decided(case: &Case, topic: &str) -> (Vec<EndedTransaction>, Vec<EndedTransaction>) {
    let dir = LogDir::open(Arc::new(FileSystem), &case.data_dirs[0]).expect("a log directory");
    let loaded = redrive::replay(&case.data_dirs[0]).expect("a log directory").run().expect("a load");

    let mut decided = Vec::new();
    let mut open = Vec::new();
    for outcome in &loaded.partitions {
        let partition = dir.partitions().iter().find(|one| one.topic_partition == outcome.topic_partition);
        let log = dir.open_log(partition.expect("its directory")).expect("a log").log;
        let coordinator_epoch = log.leader_epochs().latest_epoch().expect("an epoch");
        for entry in outcome.map().expect("a map").iter() {
            let metadata = entry.expect("an entry").metadata().expect("a value");
            let (list, committed) = match metadata.state {
                TransactionState::PrepareCommit => (&mut decided, true),
                TransactionState::PrepareAbort => (&mut decided, false),
                TransactionState::Ongoing => (&mut open, false),
                _ => continue,
            };
            let held = metadata.partitions.iter().flatten().filter(|held| held.topic == topic.as_bytes());
            let partitions =
                held.flat_map(|held| held.partition_ids.iter().map(|id| TopicPartition::new(topic, *id)));
            list.push(EndedTransaction {
                marker: TransactionMarker {
                    producer_id: metadata.producer_id,
                    producer_epoch: metadata.producer_epoch,
                    end: EndTransactionMarker { committed, coordinator_epoch },
                },
                transaction_version: metadata.client_transaction_version,
                partitions: partitions.collect(),
            });
        }
    }
    (decided, open)
}

fn end_all(root: &LogManager, transactions: &[EndedTransaction]) {
    let lead = |partition: &TopicPartition| {
        let log = root.log(partition).expect("a log");
        let leader_epoch = log.leader_epochs().latest_epoch().expect("an epoch");
        Ok(LedLog { log, leader_epoch })
    };
    for result in end_transactions(transactions, now_ms(), lead, |_, _| {}) {
        assert!(result.partitions.iter().all(Result::is_ok), "{:?}", result.partitions);
    }
}

/// Runs a broker, which must open the logs at these ends, and returns what it serves of `orders`.
fn serve_orders(run: &Run, ends: &BTreeMap<TopicPartition, i64>) -> Partitions {
    let broker = run.kafka.start(run.dir.path());
    let found = read(run, &broker, "orders");
    let log_file = broker.log_file();
    let log_dir = broker.log_dir();
    broker.stop();

    assert_opened(&log_file, &log_dir, ends);
    found
}

/// The offsets that a `read_committed` consumer got after the case's own coordinator had restarted.
fn consumed_after_restart(case: &Case, partition: &TopicPartition) -> BTreeSet<i64> {
    let name = format!("after-restart/consumed/{partition}.read_committed.jsonl");
    let consumed = case.oracle_text(&name).unwrap_or_default();
    let offset = |line: &str| serde_json::from_str::<Value>(line).expect("JSON")["offset"].as_i64();
    consumed.lines().map(|line| offset(line).expect("an offset")).collect()
}

/// The coordinator was killed after it decided the transactions, before one of two brokers got the markers.
#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn a_broker_serves_the_transactions_that_redrive_completed() {
    let run = Run::begin();
    let case = corpus::case("txn-state-prepared");
    let partitions = [0, 1, 2].map(|number| TopicPartition::new("orders", number));
    let dir = run.dir.path();
    let broker = run.kafka.start(dir);
    let log_dir = broker.log_dir();
    run.kafka.drive_by(Driver::Store, &broker, "topics", &[OsStr::new("orders:3:cleanup.policy=delete")]);
    broker.stop();

    let epoch = broker_epoch(&log_dir);
    partitions.iter().for_each(|partition| adopt(&case.data_dirs[1].join(partition.to_string()), &log_dir));
    // The case's logs were copied from a frozen broker, so they need recovery.
    fs::remove_file(log_dir.join(".kafka_cleanshutdown")).expect("removed");

    let (decided, open_ones) = decided(&case, "orders");
    let markers: usize = decided.iter().map(|one| one.partitions.len()).sum();
    assert_eq!((decided.len(), open_ones.len()), (30, 8));
    let (root, _) = open(&log_dir, now_ms());
    end_all(&root, &decided);
    root.close(epoch).expect("a close");
    assert_same_as_the_brokers(&case, &log_dir, &decided);

    // Each log has one marker for each decision more than before.
    let ends = |partition: &TopicPartition| {
        let last = &case.info["dataPartitionsBroker2"][partition.to_string()]["lastOffset"];
        let markers = decided.iter().filter(|one| one.partitions.contains(partition)).count();
        last.as_i64().expect("an offset") + 1 + i64::try_from(markers).expect("few")
    };
    let ends: BTreeMap<_, _> =
        partitions.iter().map(|partition| (partition.clone(), ends(partition))).collect();
    let found = serve_orders(&run, &ends);

    // Consumers get what they got after a restart of the coordinator, which sent the same markers, some of them twice.
    let offsets = case.oracle_json("after-restart/offsets.json").expect("offsets");
    for partition in &partitions {
        let stable = offsets[&partition.to_string()]["latest_read_committed"].as_i64().expect("an offset");
        assert_eq!(found[partition].ends, Ends { start: 0, end: ends[partition], stable }, "{partition}");
        let consumed = consumed_after_restart(&case, partition);
        let committed = served(&found, partition).into_iter().filter(|(_, is_committed)| *is_committed);
        assert_eq!(committed.map(|(offset, _)| offset).collect::<BTreeSet<_>>(), consumed, "{partition}");
    }

    // With the open ones aborted, consumers get to the end: all that was to be committed, and nothing else.
    let epoch = broker_epoch(&log_dir);
    let (root, recovery) = open(&log_dir, now_ms());
    assert!(recovery.was_clean);
    let raised = open_ones.into_iter().map(|mut one| {
        // A coordinator that fences a producer raises its epoch.
        one.marker.producer_epoch += 1;
        one
    });
    end_all(&root, &raised.collect::<Vec<_>>());
    let ends: BTreeMap<_, _> = partitions
        .iter()
        .map(|one| (one.clone(), root.log(one).expect("a log").log_end_offset().0))
        .collect();
    root.close(epoch).expect("a close");

    let found = serve_orders(&run, &ends);
    let is_committed = |producer: i64| {
        let of_producer = decided.iter().find(|one| one.marker.producer_id.0 == producer);
        of_producer.is_some_and(|one| one.marker.end.committed)
    };
    let mut committed = 0;
    let mut aborted = 0;
    for partition in &partitions {
        assert_eq!(found[partition].ends.end, ends[partition], "{partition}");
        assert_eq!(found[partition].ends.stable, ends[partition], "{partition}");
        let expected = outcomes(&dump_of(&case, "dump-broker-2", partition), is_committed);
        committed += expected.values().filter(|is_committed| **is_committed).count();
        aborted += expected.values().filter(|is_committed| !**is_committed).count();
        assert_eq!(served(&found, partition), expected, "{partition}");
    }
    assert!(committed >= 20 && aborted >= 20, "{committed} committed, {aborted} aborted");
    say(&format!("{markers} markers carry out {} decisions", decided.len()));
}

/// Compares redrive's markers with those that the coordinator's own broker wrote for the same transactions.
fn assert_same_as_the_brokers(case: &Case, log_dir: &Path, transactions: &[EndedTransaction]) {
    let markers_in = |dir: &Path, topic: &str| {
        let mut markers = BTreeMap::<_, BTreeSet<_>>::new();
        for entry in fs::read_dir(dir).expect("a log directory").flatten() {
            if !entry.file_name().to_string_lossy().starts_with(topic) {
                continue;
            }
            for bytes in batches(&segments(&entry.path())) {
                let frame = BatchFrame::new(bytes).expect("a batch");
                if frame.is_control() {
                    let producer = (frame.producer_id(), frame.producer_epoch());
                    markers.entry(producer).or_default().insert(masked(bytes));
                }
            }
        }
        markers
    };
    let theirs = markers_in(&case.data_dirs[0], "local-");
    let ours = markers_in(log_dir, "orders-");

    let mut compared = 0;
    for transaction in transactions {
        let producer = (transaction.marker.producer_id, transaction.marker.producer_epoch);
        assert_eq!(ours[&producer].len(), 1, "one kind of marker");
        if let Some(theirs) = theirs.get(&producer) {
            assert_eq!(ours[&producer], *theirs, "{producer:?}");
            compared += 1;
        }
    }
    assert!(compared >= 10, "{compared} transactions with markers of both");
}

// ---- a hanging transaction ----

/// `hang-0` in the case `data-hanging`. The transaction of producer 8 hangs at offset 33.
pub(crate) const ENDS_WHILE_HANGING: Ends = Ends { start: 0, end: 83, stable: 33 };
/// The same after the abort marker. The transactional id `honest` still has a normal transaction open at offset 34.
pub(crate) const ENDS_AFTER_ABORT: Ends = Ends { start: 0, end: 84, stable: 34 };
/// The log end offset of `hang-1`.
const OTHER_END: i64 = 69;

/// Makes a finished abort look interrupted: the new segment of `hang-0` lacks its last file, and `hang-1` has the
/// indexes of a new segment whose log is not in place yet.
fn interrupt_abort(log_dir: &Path) {
    let new_segment = log_dir.join(format!("hang-0/{:020}", ENDS_WHILE_HANGING.end));
    fs::remove_file(new_segment.with_extension("index")).expect("removed");

    for suffix in ["timeindex", "txnindex", "log.cleaned"] {
        let from = new_segment.with_extension(suffix.trim_end_matches(".cleaned"));
        fs::copy(from, log_dir.join(format!("hang-1/{OTHER_END:020}.{suffix}"))).expect("copied");
    }
}

/// Runs `redrive abort`, and returns its document.
fn redrive_abort(log_dir: &Path, args: &[&str]) -> Value {
    let start = ["redrive".as_ref(), "abort".as_ref(), log_dir.as_os_str()];
    let args = start.into_iter().chain(args.iter().map(AsRef::as_ref)).chain(["--format=json".as_ref()]);

    let file = tempfile::NamedTempFile::new().expect("a file");
    let messages = tempfile::tempfile().expect("a file");
    run_into(args.map(OsStr::to_owned), file.reopen().expect("the file"), messages);
    serde_json::from_slice(&fs::read(file.path()).expect("the file")).expect("JSON")
}

/// Records that arrived after their marker block the last stable offset. Once redrive aborts them, a broker serves
/// the later records and completes the other open transaction. Kafka's own tool writes the same marker.
#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn aborting_a_hanging_transaction_advances_the_last_stable_offset() {
    const SETTINGS: [&str; 1] = ["transaction.state.log.num.partitions=1"];
    let run = Run::begin();
    let case = corpus::case("data-hanging");
    let [hang, other] = [0, 1].map(|number| TopicPartition::new("hang", number));
    let [ours, theirs, interrupted] = ["ours", "theirs", "interrupted"].map(|name| run.dir.path().join(name));

    let broker = run.kafka.start_with_old_transactions(&ours, &SETTINGS);
    let log_dir = broker.log_dir();
    run.kafka.drive_by(Driver::Store, &broker, "topics", &[OsStr::new("hang:2:cleanup.policy=delete")]);
    // The first transactional id creates `__transaction_state`.
    run.kafka.drive_by(Driver::Store, &broker, "fence", &[OsStr::new("any-id")]);
    broker.stop();
    for partition in ["hang-0", "hang-1", "__transaction_state-0"] {
        adopt(&case.data_dirs[0].join(partition), &log_dir);
    }
    copy_tree(&log_dir, &theirs.join("data")).expect("a copy");

    // Abort it with Kafka's own tool, for comparison.
    let broker = run.kafka.start_with_old_transactions(&theirs, &SETTINGS);
    assert_eq!(read(&run, &broker, "hang")[&hang].ends, ENDS_WHILE_HANGING, "before");
    let abort = ["abort", "--topic", "hang", "--partition", "0", "--start-offset", "33"];
    run.kafka.transactions_tool(&broker, &abort);
    let by_kafka = read(&run, &broker, "hang");
    let their_dir = broker.log_dir();
    broker.stop();
    let their_log = segments(&their_dir.join("hang-0"));

    // Abort it with redrive, which puts the marker alone in a new segment. A dry run reports the same.
    let args = ["hang-0", "--producer-id", "8"];
    let dry = redrive_abort(&log_dir, &[&args[..], &["--dry-run"]].concat());
    let mut done = redrive_abort(&log_dir, &[&args[..], &["--in-place"]].concat());
    done["dryRun"] = true.into();
    assert_eq!(done, dry);
    assert_eq!((&done["outcome"], &done["offset"]), (&"aborted".into(), &ENDS_WHILE_HANGING.end.into()));
    assert_eq!(done["replicas"], Value::from(vec![1]), "by the broker's metadata log");
    let our_log = fs::read(done["segment"].as_str().expect("a path")).expect("a log");
    let their_marker = batches(&their_log).pop().expect("a marker");
    assert_eq!(BatchFrame::new(their_marker).expect("a batch").base_offset(), Offset(ENDS_WHILE_HANGING.end));
    assert_eq!(masked(&our_log), masked(their_marker));

    copy_tree(&log_dir, &interrupted.join("data")).expect("a copy");
    interrupt_abort(&interrupted.join("data"));

    // A broker serves the same after either abort.
    let ends = BTreeMap::from([(hang.clone(), ENDS_AFTER_ABORT.end), (other.clone(), OTHER_END)]);
    let broker = run.kafka.start_with_old_transactions(&ours, &SETTINGS);
    let found = read(&run, &broker, "hang");
    assert_eq!(found[&hang].ends, ENDS_AFTER_ABORT, "the honest one is open");
    assert_eq!(found[&hang].ends, by_kafka[&hang].ends);
    assert_eq!(served(&found, &hang), served(&by_kafka, &hang));

    // Fencing `honest` adds one more marker, and leaves nothing open.
    run.kafka.drive_by(Driver::Store, &broker, "fence", &[OsStr::new("honest")]);
    let freed = read(&run, &broker, "hang");
    let log_file = broker.log_file();
    broker.stop();
    assert_opened(&log_file, &log_dir, &ends);
    assert_eq!(
        freed[&hang].ends,
        Ends { start: 0, end: 85, stable: 85 },
        "the coordinator has ended the honest one"
    );
    let expected = outcomes(&dump_of(&case, "dump", &hang), |_| false);
    assert_eq!(served(&freed, &hang), expected);
    let unblocked =
        expected.range(ENDS_AFTER_ABORT.stable..).filter(|(_, is_committed)| **is_committed).count();
    assert!(unblocked > 10, "{unblocked} committed records follow");

    let broker = run.kafka.start_with_old_transactions(&interrupted, &SETTINGS);
    let recovered = read(&run, &broker, "hang");
    let log_file = broker.log_file();
    let their_dir = broker.log_dir();
    broker.stop();
    assert_eq!(recovered, found, "the broker repairs an interrupted abort");
    let text = fs::read(log_file).expect("the broker's log");
    let loaded = ends_when_loaded(&String::from_utf8_lossy(&text));
    assert_eq!(ends.keys().map(|one| loaded[one]).collect::<Vec<_>>(), [ENDS_AFTER_ABORT.end, OTHER_END]);
    assert_eq!(strays(&their_dir), [""; 0]);
    assert!(!their_dir.join(format!("hang-1/{OTHER_END:020}.txnindex")).exists());
}
