//! `redrive read --latest`, checked against a Java consumer and on small logs.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use redrive::io::FileSystem;
use redrive::log_dir::{LogDir, PartitionDir};
use redrive::producer_state::Isolation;
use redrive::types::Offset;
use redrive_tests::corpus;
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec, SegmentFile, TRANSACTIONAL, write_partition};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::{ABORT, COMMIT, Run, hold, listing, redrive, write_file, write_topic};
use crate::read::{consumed, difference, offsets, read};

/// Runs `redrive read` with options that are separated by spaces.
pub(crate) fn run(dir: &Path, options: &str) -> Run {
    read(dir, &Vec::from_iter(options.split(' ')))
}

/// The last record of each key, unless it is a tombstone, in offset order.
fn last_per_key(consumed: &[Value]) -> Vec<Value> {
    let keyed = consumed.iter().filter(|record| !record["key"].is_null());
    let last: BTreeMap<_, _> = keyed.map(|record| (record["key"].to_string(), record)).collect();
    let mut live: Vec<_> = last.into_values().filter(|record| !record["value"].is_null()).cloned().collect();
    live.sort_by_key(|record| record["offset"].as_i64());
    live
}

#[test]
fn the_latest_records_equal_the_last_that_a_java_consumer_got_for_each_key() {
    let mut logs = 0;
    let mut live = 0;
    let mut dropped = 0;
    for case in corpus::cases() {
        let root = &case.data_dirs[0];
        let before = listing(root);
        for oracle in fs::read_dir(case.oracle.join("consumed")).into_iter().flatten() {
            let file = oracle.unwrap().file_name().into_string().unwrap();
            let (name, isolation) = file.split(".jsonl").next().unwrap().rsplit_once('.').unwrap();
            let consumed = consumed(&case, name, isolation).unwrap();
            let expected = last_per_key(&consumed);
            let options = format!("{name} --latest --isolation {isolation} --format ndjson");
            let printed = run(root, &options);
            let is_held_back =
                printed.code == Some(3) && printed.stderr.contains("an open transaction hides");
            let code = if is_held_back { 3 } else { 0 };
            let printed = printed.expect(code).lines();
            assert_eq!(difference(&printed, &expected), None, "{} {options}", case.name);

            let summary = &run(root, &format!("{options} --summary")).expect(code).json()["summary"];
            let keyless = consumed.iter().filter(|record| record["key"].is_null()).count();
            let counts = ["liveKeys", "records", "keylessRecords"].map(|field| &summary[field]);
            assert_eq!(counts, [expected.len(), consumed.len(), keyless], "{} {options}", case.name);
            logs += 1;
            live += expected.len();
            dropped += consumed.len() - expected.len();
        }
        assert_eq!(listing(root), before);
    }
    println!("{logs} logs, {live} live records, {dropped} others");
    assert!(logs >= 50 && live > 1000 && dropped > 1000);
}

/// The offsets of the live records, by the iterator that the tests of `read` compare with Java's consumer.
fn live_offsets(dir: &LogDir, partition: &PartitionDir, isolation: Isolation) -> Vec<i64> {
    let mut records = dir.open_log(partition).unwrap().log.records(Offset(0), isolation);
    let mut last = BTreeMap::new();
    while let Some(record) = records.next().unwrap() {
        if let Some(key) = record.key {
            let live_offset = record.value.map(|_| record.offset.0);
            last.insert(key.to_vec(), live_offset);
        }
    }
    BTreeSet::from_iter(last.into_values().flatten()).into_iter().collect()
}

/// Most partitions of the corpus have no consumer's output. For the transaction log, it has the result of Kafka's loader.
#[test]
fn every_topic_of_the_corpus_has_the_last_record_of_each_key() {
    let mut partitions = 0;
    let mut ids = 0;
    for case in corpus::cases().into_iter().chain(corpus::offsets_cases()) {
        for root in &case.data_dirs {
            let dir = LogDir::open(Arc::new(FileSystem), root).unwrap();
            let topics = dir
                .partitions()
                .chunk_by(|one, next| one.topic_partition.topic == next.topic_partition.topic);
            for (topic_partitions, isolation) in topics.flat_map(|topic_partitions| {
                [(topic_partitions, Isolation::ReadCommitted), (topic_partitions, Isolation::ReadUncommitted)]
            }) {
                let topic = &topic_partitions[0].topic_partition.topic;
                let options =
                    format!("--topic {topic} --latest --isolation {} --format ndjson", isolation.name());
                let position =
                    |line: &Value| (line["partition"].as_i64().unwrap(), line["offset"].as_i64().unwrap());
                let printed: Vec<_> = run(root, &options).lines().iter().map(position).collect();

                let mut expected = Vec::new();
                for partition in topic_partitions {
                    let number = i64::from(partition.topic_partition.partition);
                    expected.extend(
                        live_offsets(&dir, partition, isolation).into_iter().map(|offset| (number, offset)),
                    );
                }
                assert!(printed == expected, "{} {options}", case.name);
                partitions += topic_partitions.len();

                let is_loaded = topic == corpus::TRANSACTION_STATE && *root == case.data_dirs[0];
                let Some(map) = is_loaded.then(|| case.map()).flatten() else { continue };
                let loaded =
                    BTreeSet::from_iter(map.iter().map(|entry| (i64::from(entry.partition), entry.offset)));
                assert!(printed.iter().eq(&loaded), "{} {options}", case.name);
                ids += loaded.len();
            }
        }
    }
    println!("{partitions} partitions, {ids} transactional ids");
    assert!(partitions > 200 && ids > 10_000);
}

/// `a=1` is a record, `a` a tombstone, and `=1` has no key. A producer makes the batch transactional.
pub(crate) fn batch(base_offset: i64, producer: Option<i64>, records: &str) -> BatchSpec {
    let record = |(text, offset_delta): (&str, i32)| {
        let (key, value) =
            text.split_once('=').map_or((text, None), |(key, value)| (key, Some(value.into())));
        RecordSpec {
            offset_delta,
            key: (!key.is_empty()).then(|| key.into()),
            value,
            ..RecordSpec::default()
        }
    };

    let records = records.split(' ').zip(0..).map(record).collect();
    let plain = BatchSpec { base_offset, records, ..BatchSpec::default() };
    let Some(producer_id) = producer else { return plain };
    BatchSpec { attributes: TRANSACTIONAL, producer_id, producer_epoch: 0, base_sequence: 0, ..plain }
}

/// Plain records, then a committed, an aborted and an open transaction.
fn orders() -> Vec<BatchSpec> {
    vec![
        BatchSpec { codec: Codec::Lz4, ..batch(0, None, "a=1 b=1 c=1 =keyless") },
        batch(4, Some(7), "a=22 b"),
        BatchSpec::marker(6, 7, 0, COMMIT, 3),
        batch(7, Some(8), "c=aborted"),
        BatchSpec::marker(8, 8, 0, ABORT, 3),
        batch(9, Some(9), "d=open a"),
    ]
}

/// A log directory with two partitions of `orders`. The key `a` is in both.
fn topic() -> TempDir {
    let root = tempfile::tempdir().unwrap();
    write_topic(root.path(), "orders-0", &orders());
    write_topic(root.path(), "orders-1", &[batch(0, None, "x=1 a=4444 x=333")]);
    root
}

const COMMITTED: &str = "--latest --isolation read-committed";

#[test]
fn the_isolation_level_and_the_log_start_offset_decide_which_records_count() {
    let root = topic();
    let lines = |options: &str| run(root.path(), &format!("orders-0 {options} --format ndjson")).expect(0);
    let committed = lines(COMMITTED);
    assert_eq!(offsets(&committed), [2, 4]);
    assert_eq!(committed.lines()[1], lines("--from 4").lines()[0], "the format is that of a plain read");
    assert_eq!(
        committed.stderr,
        "redrive: orders-0: an open transaction hides offsets 9 to 10 from read-committed; if it stays open, run \
         `redrive find-hanging`\n\
         redrive: log start offset 0, high watermark 11, last stable offset 9, log end offset 11\n\
         redrive: skipped 1 record without a key\n"
    );

    let uncommitted = lines("--latest --isolation read-uncommitted");
    assert_eq!(offsets(&uncommitted), [7, 9]);
    assert_eq!(offsets(&lines(&format!("{COMMITTED} --max-records 1"))), [2]);
    assert!(lines("--latest --max-records 0").stdout.is_empty());

    write_file(root.path().join("log-start-offset-checkpoint"), "0\n1\norders 0 3\n");
    assert_eq!(offsets(&lines(COMMITTED)), [4]);
}

#[test]
fn a_partition_or_a_topic_is_printed_in_each_format() {
    let root = topic();
    let print = |options: &str| run(root.path(), &format!("{options} {COMMITTED}")).expect(0);
    let first = "           2  2023-11-14 22:13:20.000  \"c\": \"1\"\n";
    assert!(print("orders-0").text().starts_with(first));
    assert!(print("--topic orders").text().starts_with(&format!("   0{first}")));

    let mut document = print("--topic orders --partition 0 --format json").json();
    let whole = print("--topic orders --format json").json();
    assert_eq!(whole["partitions"][0], document);
    assert_eq!(whole["partitions"][1]["records"].as_array().unwrap().len(), 2);
    assert_eq!([&whole["partitionCount"], &whole["missingPartitions"]], [&json!(null), &json!([])]);

    // Apart from the selection of records, the document equals that of a plain read.
    let mut plain = run(root.path(), "orders-0 --isolation read-committed --format json").json();
    assert_eq!(document["records"].take(), json!([plain["records"][2], plain["records"][4]]));
    plain["records"].take();
    assert_eq!(document, plain);

    let limited = print("--topic orders --format ndjson --max-records 3");
    let positions =
        limited.lines().iter().map(|line| json!([line["partition"], line["offset"]])).collect::<Value>();
    assert_eq!(positions, json!([[0, 2], [0, 4], [1, 1]]));
    limited.warns("found 2 partitions of orders; it may have more");
    assert_eq!(print("--topic orders --format json --max-records 1").json()["partitions"][1], json!(null));
}

#[test]
fn a_key_is_looked_up_as_text_or_bytes() {
    let root = topic();
    let keys: [&[u8]; 3] = [b"\0\xff\x1b", b"", b"\xff"];
    let batches =
        keys.iter().zip(0..).map(|(key, offset)| BatchSpec::single(offset, key.to_vec(), Some(vec![])));
    write_topic(root.path(), "binary-0", &Vec::from_iter(batches));
    let look_up = |options: &str| run(root.path(), &format!("{options} {COMMITTED} --format ndjson"));
    for (options, expected) in [
        ("orders-0 --key a", &[4][..]),
        ("--topic orders --key a", &[4, 1]),
        ("--topic orders --key x", &[2]),
        ("binary-0 --key-hex 00Ff1b", &[0]),
        ("binary-0 --key-base64 AP8b", &[0]),
        ("binary-0 --key=", &[1]),
    ] {
        assert_eq!(offsets(&look_up(options).expect(0)), expected, "{options}");
    }

    let binary = root.path().join("binary-0");
    let raw = [
        "read".as_ref(),
        binary.as_os_str(),
        "--latest".as_ref(),
        "--key".as_ref(),
        OsStr::from_bytes(b"\xff"),
    ];
    assert!(redrive(raw).expect(0).text().ends_with("\"\\xff\": \"\"\n"));

    // Deleted, only in an open transaction, in another case, and unknown.
    for (option, shown) in
        [("--key b", "b"), ("--key d", "d"), ("--key A", "A"), ("--key-hex 1bff", "\\u{1b}\\xff")]
    {
        let missing = look_up(&format!("orders-0 {option}")).expect(1);
        let message = format!("redrive: the key \"{shown}\" has no value\n");
        assert!(missing.stdout.is_empty() && missing.stderr.ends_with(&message), "{}", missing.stderr);
    }
}

#[test]
fn the_summary_counts_keys_and_bytes_and_ranks_the_largest() {
    let root = topic();
    let summarize = |options: &str| run(root.path(), &format!("{options} {COMMITTED} --summary")).expect(0);
    let whole = summarize("--topic orders --format json").json();
    let mut summary = whole["summary"].clone();
    assert!(summary["scannedBytes"].take().as_u64() > Some(0));

    // Each of these records has 7 bytes besides its key and value.
    let expected = json!({
        "liveKeys": 4, "records": 9, "tombstones": 1, "keylessRecords": 1, "abortedRecords": 1,
        "liveBytes": 42, "deadBytes": 49, "keyBytes": 4, "valueBytes": 10, "scannedBytes": null,
        "largestKeys": [
            { "partition": 1, "offset": 1, "key": "YQ==", "valueBytes": 4 },
            { "partition": 1, "offset": 2, "key": "eA==", "valueBytes": 3 },
            { "partition": 0, "offset": 4, "key": "YQ==", "valueBytes": 2 },
            { "partition": 0, "offset": 2, "key": "Yw==", "valueBytes": 1 },
        ],
    });
    assert_eq!(summary, expected);
    assert_eq!(Value::from(summarize("--topic orders --format ndjson").lines()), whole["partitions"]);
    assert_eq!(summarize("orders-1 --format json").json(), whole["partitions"][1]);

    let text = summarize("--topic orders");
    let lines: Vec<_> =
        text.text().lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" ")).collect();
    assert_eq!(lines[3], "total 4 9 1 1 42 B 49 B 54 %");
    assert_eq!(lines[6], "1 1 4 B \"a\"");

    write_topic(root.path(), "odd-0", &[batch(0, None, "\u{1b}[2J\n=1")]);
    assert!(summarize("odd-0").text().ends_with("\"\\u{1b}[2J\\u{a}\"\n"));
    write_topic(root.path(), "empty-0", &[]);
    assert_eq!(summarize("empty-0").text().lines().count(), 2);
}

#[test]
fn missing_partitions_are_named_and_the_others_are_printed() {
    let root = topic();

    // The directory has the partitions 0, 1 and 4, and a checkpoint names partition 6.
    write_topic(root.path(), "orders-4", &[batch(0, None, "y=1")]);
    write_file(root.path().join("recovery-point-offset-checkpoint"), "0\n1\norders 6 10\n");
    let all = run(root.path(), "--topic orders --latest --format json").expect(3);
    assert_eq!(all.json()["missingPartitions"], json!([2, 3, 5, 6]));
    assert_eq!(all.json()["partitions"].as_array().unwrap().len(), 3);
    all.warns("lacks 4 partitions of orders (2,3,5,6)");

    let lookup = run(root.path(), "--topic orders --latest --key z").expect(3);
    assert!(lookup.stderr.ends_with("has no value in the part that could be read\n"), "{}", lookup.stderr);

    // The list of missing partitions is bounded.
    write_topic(root.path(), "orders-2147483647", &[]);
    run(root.path(), "--topic orders --latest").expect(3).warns("lacks 10,000 partitions");

    for (partition, id) in [("orders-0", "AAAAAAAAAAAAAAAAAAAAAg"), ("orders-1", "AAAAAAAAAAAAAAAAAAAAAw")] {
        let metadata = format!("version: 0\ntopic_id: {id}");
        write_file(root.path().join(partition).join("partition.metadata"), metadata);
    }
    let mixed = run(root.path(), "--topic orders --latest").expect(3);
    assert!(mixed.stdout.is_empty() && mixed.stderr.contains("different topic ids"), "{}", mixed.stderr);
}

#[test]
fn the_metadata_log_gives_the_number_of_partitions() {
    let node = corpus::nodes().join("node");
    let options = "--topic orders --latest --summary --format json";
    let whole = run(&node, options).expect(0).json();
    assert_eq!(whole["partitionCount"], 24);
    assert_eq!(whole["partitions"].as_array().unwrap().len(), 24);

    let one_disk = run(&node.join("disk1"), options).expect(3).json();
    assert_eq!(one_disk["missingPartitions"], json!([2, 3, 6, 7, 10, 11, 14, 15, 18, 19, 22, 23]));
}

#[test]
fn a_corrupt_partition_is_refused_whole_and_the_others_are_printed() {
    let root = topic();
    let mut batches = [batch(0, None, "a=old"), batch(1, None, "a=new"), batch(2, None, "b=1")];
    batches[1].crc_flip = 1;
    let encode = |batches: &[BatchSpec]| batches.iter().flat_map(BatchSpec::encode).collect();
    let segments = [
        SegmentFile { base_offset: 0, bytes: encode(&batches[..2]) },
        SegmentFile { base_offset: 2, bytes: encode(&batches[2..]) },
    ];
    let dir = root.path().join("orders-2");
    write_partition(&dir, &segments).unwrap();

    // With indexes, recovery does not look at the first segment.
    for (segment, extension) in segments.iter().flat_map(|one| [(one, "index"), (one, "timeindex")]) {
        write_file(dir.join(segment.file_name()).with_extension(extension), "");
    }

    for (options, code) in
        [("--latest", 1), ("--latest --key a", 3), ("--latest --summary", 1), (COMMITTED, 1)]
    {
        let refused = run(root.path(), &format!("orders-2 {options}")).expect(code);
        assert_eq!(refused.text(), "");
        refused.warns("CRC does not match");
    }

    let whole = run(root.path(), "--topic orders --latest --format json").expect(1).json();
    let partitions = &whole["partitions"];
    assert_eq!([&partitions[1]["error"], &partitions[2]["records"]], [&json!(null), &json!([])]);
    assert_eq!(
        [&partitions[2]["error"]["kind"], &partitions[2]["error"]["offset"]],
        [&json!("corrupt"), &json!(1)]
    );

    // In the last segment, a broker would truncate the log there.
    write_topic(root.path(), "cut-0", &batches);
    let cut = run(root.path(), "cut-0 --latest --format ndjson").expect(1);
    assert!(offsets(&cut) == [0] && cut.stderr.contains("a broker would truncate"), "{}", cut.stderr);
}

#[test]
fn aborted_values_stay_hidden_without_the_transaction_indexes() {
    let dir = tempfile::tempdir().unwrap();
    let case = corpus::case("data-mixed");
    let root = case.copy_to(dir.path()).unwrap().remove(0);
    let files = listing(&root).into_iter().map(|(path, ..)| path);
    files
        .filter(|path| path.extension() == Some("txnindex".as_ref()))
        .for_each(|path| fs::remove_file(path).unwrap());
    let options = format!("events-0 {COMMITTED} --format ndjson");
    // The log also has records after an open transaction.
    let printed = run(&root, &options).expect(3);
    printed.warns(".txnindex is missing");
    let consumed = consumed(&case, "events-0", "read_committed").unwrap();
    assert_eq!(difference(&printed.lines(), &last_per_key(&consumed)), None);

    let summary = run(&root, &format!("{options} --summary")).expect(3).json();
    assert_eq!(summary["summary"]["records"], consumed.len());
}

#[test]
fn every_io_mode_gives_the_same_records_and_a_running_brokers_files_are_unchanged() {
    let root = topic();
    let print = |options: &str| run(root.path(), &format!("--topic orders {COMMITTED} {options}")).expect(0);
    let expected = print("--threads 1").stdout;
    for options in ["--io mmap", "--io pread --threads 3"] {
        assert_eq!(print(options).stdout, expected, "{options}");
    }

    let _lock = hold(root.path());
    let before = listing(root.path());
    let moving = print("--io auto");
    assert_eq!(moving.stdout, expected);
    assert_eq!(moving.stderr.matches("a running broker holds the directory").count(), 1);
    assert_eq!(listing(root.path()), before);
}

#[test]
fn options_that_do_not_apply_are_refused() {
    let root = topic();
    for (options, code, message) in [
        ("orders-0 --key a", 2, "--latest"),
        ("orders-0 --summary", 2, "--latest"),
        ("orders-0 --threads 2", 2, "--latest"),
        ("--topic orders", 2, "--topic needs --partition <N>, or --latest"),
        ("orders-0 --latest --from 3", 2, "cannot be used with"),
        ("orders-0 --latest --show-control", 2, "cannot be used with"),
        ("orders-0 --latest --key a --summary", 2, "cannot be used with"),
        ("orders-0 --latest --key a --key-hex 61", 2, "cannot be used with"),
        ("orders-0 --latest --summary --max-records 1", 2, "cannot be used with"),
        ("orders-0 --latest --key-hex abc", 2, "two digits for each byte"),
        ("orders-0 --latest --key-hex é", 2, "two digits for each byte"),
        ("orders-0 --latest --key-base64 !", 2, "like YWxpY2U="),
        ("orders --latest", 2, "name a topic with --topic"),
        ("--latest", 2, "specify a partition"),
        ("--latest --topic order", 3, "no partition of topic \"order\" in "),
        ("orders-2 --latest", 3, "no partition 2 of topic \"orders\" in "),
    ] {
        let refused = run(root.path(), options).expect(code);
        assert!(refused.stdout.is_empty() && refused.stderr.contains(message), "{options}: {refused:?}");
    }
}
