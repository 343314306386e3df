//! The pending markers of ids in PrepareCommit and PrepareAbort, checked against Kafka's dumps of the data partitions.

use std::collections::BTreeMap;
use std::fs;

use redrive::producer_state::{ProducerEntry, ProducerSnapshot};
use redrive::types::ProducerId;
use redrive_tests::corpus::{self, Case, MapEntry};
use redrive_tests::logs::{BatchSpec, TransactionValue};
use serde_json::{Value, json};

use crate::common::{
    COMMIT, PREPARE_ABORT, PREPARE_COMMIT, batches, data, listing, mark_clean_shutdown, redrive, write_file,
    write_log, write_topic,
};
use crate::find_hanging::transaction;

/// The timestamp of every record in these tests.
const TIME: i64 = 1_700_000_000_000;

/// A producer in the dump of a partition: the first offset of its open transaction, and its last marker.
#[derive(Default)]
struct Dumped {
    open: Option<i64>,
    marker: Option<DumpedMarker>,
}

struct DumpedMarker {
    producer_epoch: i16,
    timestamp: i64,
    /// The fields that `list --markers` should print for it.
    fields: Value,
}

/// Parses Kafka's dumps of a partition, by producer id. Returns `None` if no broker of the case has the partition.
fn dumped(case: &Case, partition: &str) -> Option<BTreeMap<i64, Dumped>> {
    let found = ["dump", "dump-broker-2"].into_iter().zip(&case.data_dirs);
    let (dump, dir) = found.map(|(dump, dir)| (dump, dir.join(partition))).find(|(_, dir)| dir.is_dir())?;
    let mut segments: Vec<_> = fs::read_dir(dir).unwrap().map(|file| file.unwrap().file_name()).collect();
    segments.sort();

    let mut producers: BTreeMap<i64, Dumped> = BTreeMap::new();
    for name in segments.iter().filter_map(|name| name.to_str()).filter(|name| name.ends_with(".log")) {
        let text = case.oracle_text(&format!("{dump}/{partition}/{name}.txt")).expect("a dump");
        let mut batch = BTreeMap::new();
        for line in text.lines() {
            // A line has `name: value` pairs. It describes a batch, or a record of the last batch.
            let words: Vec<_> = line.split(' ').collect();
            let pairs = words.windows(2).filter_map(|pair| Some((pair[0].strip_suffix(':')?, pair[1])));
            let of_line: BTreeMap<_, _> = pairs.collect();
            if of_line.contains_key("baseOffset") {
                batch = of_line;
                let producer = producers.entry(batch["producerId"].parse().unwrap()).or_default();
                if batch["isTransactional"] == "true" && batch["isControl"] == "false" {
                    producer.open = producer.open.or(batch["baseOffset"].parse().ok());
                }
            } else if let Some(control) = of_line.get("endTxnMarker") {
                let number = |name: &str| of_line[name].parse::<i64>().expect("a number");
                let fields = json!({
                    "offset": number("offset"),
                    "control": control,
                    "coordinatorEpoch": number("coordinatorEpoch"),
                });
                let marker = DumpedMarker {
                    producer_epoch: batch["producerEpoch"].parse().unwrap(),
                    timestamp: number("CreateTime"),
                    fields,
                };
                let producer = batch["producerId"].parse().unwrap();
                producers.insert(producer, Dumped { open: None, marker: Some(marker) });
            }
        }
    }
    Some(producers)
}

/// The JSON fields of a marker, except its partition.
fn expected(entry: &MapEntry, dumped: Option<&BTreeMap<i64, Dumped>>) -> Value {
    let Some(dumped) = dumped else { return json!({ "marker": "absent" }) };
    let Some(producer) = dumped.get(&entry.producer_id) else { return json!({ "marker": "unknown" }) };
    if let Some(open) = producer.open {
        return json!({ "marker": "missing", "currentTxnStartOffset": open });
    }
    match &producer.marker {
        // A marker from before the transaction's start belongs to an earlier transaction.
        Some(marker)
            if marker.producer_epoch == entry.producer_epoch && marker.timestamp >= entry.start_ms =>
        {
            let mut fields = marker.fields.clone();
            fields["marker"] = "written".into();
            fields
        }
        _ => json!({ "marker": "missing" }),
    }
}

#[test]
fn markers_match_kafkas_dumps() {
    let mut counts: BTreeMap<String, u64> = BTreeMap::new();
    for case in corpus::cases() {
        let mut pending = case.map().unwrap_or_default();
        pending.retain(|entry| entry.state.starts_with("Prepare"));
        if pending.is_empty() {
            continue;
        }

        let before = listing(&case.data_dirs[0]);
        let all = ["list", "--markers", "--format", "ndjson"].map(Into::into);
        let dirs = case.data_dirs.iter().map(|dir| dir.clone().into_os_string());
        let rows = redrive(all.into_iter().chain(dirs)).expect(0).lines();

        let mut by_partition: BTreeMap<String, u64> = BTreeMap::new();
        for row in &rows {
            let Some(entry) = pending.iter().find(|entry| row["transactionalId"] == *entry.id) else {
                assert_eq!(row.get("markers"), None, "{row}");
                continue;
            };
            let mut markers = Vec::new();
            for (topic, numbers) in entry.partitions.iter().flatten() {
                for number in numbers {
                    let partition = format!("{topic}-{number}");
                    let mut marker = expected(entry, dumped(&case, &partition).as_ref());
                    let status = marker["marker"].as_str().expect("a word").to_owned();
                    *counts.entry(status).or_default() += 1;
                    marker["topic"] = json!(topic);
                    marker["partition"] = json!(number);
                    markers.push(marker);
                    *by_partition.entry(partition).or_default() += 1;
                }
            }
            assert_eq!(row["markers"], Value::Array(markers), "{} {}", case.name, entry.id);
        }

        // `replay` counts the same markers.
        let all = ["replay", "--markers", "--format", "json"].map(Into::into);
        let dirs = case.data_dirs.iter().map(|dir| dir.clone().into_os_string());
        let replay = redrive(all.into_iter().chain(dirs)).expect(0).json();
        let counted = replay["markers"].as_array().expect("markers by partition");
        assert_eq!(counted.len(), by_partition.len());

        for partition in counted {
            let name =
                format!("{}-{}", partition["topic"].as_str().expect("a topic"), partition["partition"]);
            let sum =
                ["written", "missing", "unknown", "absent"].map(|name| partition[name].as_u64().unwrap());
            assert_eq!(sum.iter().sum::<u64>(), by_partition[&name], "{name}");
        }
        assert_eq!(before, listing(&case.data_dirs[0]), "nothing is changed");
    }
    assert!(counts["written"] > 25 && counts["missing"] > 60, "{counts:?}");
}

#[test]
fn a_prepared_id_shows_its_missing_markers() {
    let case = corpus::case("txn-state-prepared");
    let [first, second] = [0, 1].map(|number: usize| case.data_dirs[number].to_str().expect("text"));
    let text = redrive(["describe", first, "ends-3", "--log-dir", second]).expect(0);
    text.prints("  markers                     local-0  ABORT at offset 29, coordinator epoch 0\n")
        .prints("                              orders-0  missing: open since offset 10\n");

    // The second broker has the other partitions.
    redrive(["describe", first, "ends-3"]).expect(0).prints("orders-0  not in these directories\n");
    assert!(!redrive(["describe", first, "open-0"]).expect(0).text().contains("markers"));

    let table = redrive(["list", "--markers", "--state", "preparecommit", first, second]).expect(0);
    assert!(table.text().lines().next().is_some_and(|line| line.ends_with("MARKERS")), "{}", table.text());
    table.prints("missing orders-0 orders-2\n");
    redrive(["list", "--markers", first]).expect(3).warns("such as orders-0");
    assert!(!redrive(["list", first]).expect(0).text().contains("MARKERS"));

    let summary = redrive(["replay", "--markers", first, second]).expect(0);
    summary.prints("  markers             missing 35 · written 15\n").prints(" orders-0  missing 14\n");
}

/// Before transaction version 2, all transactions of a producer have the same epoch.
#[test]
fn markers_of_other_transactions_do_not_count() {
    let root = tempfile::tempdir().unwrap();
    let marker = |offset, is_commit, time| BatchSpec {
        base_timestamp: time,
        ..BatchSpec::marker(offset, 7, 0, is_commit, 2)
    };
    write_topic(root.path(), "orders-0", &[data(0, 7, &["a"]), marker(1, COMMIT, TIME)]);

    let dir = root.path().to_str().unwrap();
    // Writes a decision to the transaction log, and returns what `describe` says about its marker.
    let decided = |status, start_ms| {
        let value =
            TransactionValue { start_timestamp_ms: start_ms, ..transaction(status, 7, Some(("orders", 0))) };
        write_log(root.path(), 0, &batches(&[(b"a", Some(value))]));
        let text = redrive(["describe", dir, "a"]).expect(0);
        let line =
            text.text().lines().find(|line| line.trim_start().starts_with("markers")).expect("markers");
        line.trim_start().strip_prefix("markers").expect("a name").trim().to_owned()
    };
    assert_eq!(decided(PREPARE_COMMIT, TIME), "orders-0  COMMIT at offset 1, coordinator epoch 2");
    assert_eq!(decided(PREPARE_COMMIT, TIME + 1), "orders-0  missing, but nothing is open");

    let opposite = "orders-0  COMMIT at offset 1, coordinator epoch 2, the opposite of what was decided";
    assert_eq!(decided(PREPARE_ABORT, TIME), opposite);
    // A newer transaction is open: the coordinator would end that one.
    let again = BatchSpec { base_sequence: 1, ..data(2, 7, &["b"]) };
    write_topic(root.path(), "orders-0", &[data(0, 7, &["a"]), marker(1, COMMIT, TIME), again]);
    assert_eq!(decided(PREPARE_COMMIT, TIME), "orders-0  missing: open since offset 2");

    // The partition has never seen the producer.
    write_topic(root.path(), "orders-0", &[data(0, 8, &["a"])]);
    assert_eq!(decided(PREPARE_COMMIT, TIME), "orders-0  unknown, but nothing is open");

    // Its segment was deleted, and the snapshot still has the producer.
    let log = write_topic(root.path(), "orders-0", &[data(9, 8, &["a"])]);
    let producer = ProducerEntry {
        producer_id: ProducerId(7),
        producer_epoch: 0,
        last_batch: None,
        last_timestamp: TIME,
        coordinator_epoch: 2,
        current_txn_first_offset: None,
    };

    let snapshot = ProducerSnapshot { entries: vec![producer] };
    write_file(log.with_file_name("00000000000000000010.snapshot"), snapshot.encode().unwrap());
    fs::rename(&log, log.with_file_name("00000000000000000009.log")).unwrap();
    mark_clean_shutdown(root.path());
    assert_eq!(decided(PREPARE_COMMIT, TIME), "orders-0  written, then removed by compaction or retention");
}

#[test]
fn only_partitions_of_prepared_transactions_are_opened() {
    let root = tempfile::tempdir().unwrap();
    // A non-transactional batch inside an open transaction, which a broker refuses to load.
    let outside = BatchSpec { attributes: 0, base_sequence: 1, ..data(1, 7, &["b"]) };
    write_topic(root.path(), "orders-1", &[data(0, 7, &["a"]), outside.clone()]);
    write_topic(root.path(), "orders-0", &[data(0, 7, &["a"])]);
    write_log(root.path(), 0, &batches(&[(b"a", Some(transaction(PREPARE_COMMIT, 7, Some(("orders", 0)))))]));
    let dir = root.path().to_str().unwrap();
    let run = redrive(["list", "--markers", dir]).expect(0);
    assert!(run.text().contains("missing orders-0") && run.stderr.is_empty(), "{}", run.stderr);

    write_topic(root.path(), "orders-0", &[data(0, 7, &["a"]), outside]);
    for args in [&["list", "--markers", dir][..], &["replay", "--markers", dir], &["describe", dir, "a"]] {
        let run = redrive(args).expect(1);
        run.warns("cannot check the markers in orders-0: ");
        run.prints("unknown");
    }
    redrive(["list", dir]).expect(0);

    // The marker may come after the corruption.
    let mut damaged = [data(0, 7, &["a"]), BatchSpec::marker(1, 7, 0, COMMIT, 0)];
    damaged[1].crc_flip = 1;
    let next = BatchSpec { base_offset: 2, ..data(2, 8, &["b"]) };
    write_topic(root.path(), "orders-0", &[damaged[0].clone(), damaged[1].clone(), next]);
    let run = redrive(["list", "--markers", "--format", "ndjson", dir]).expect(1);
    let marker = &run.lines()[0]["markers"][0];
    assert_eq!(marker["marker"], "unknown");
    assert!(
        marker["reason"].as_str().is_some_and(|reason| reason.contains("at offset 1, byte ")),
        "{marker}"
    );
}
