//! `redrive compact`: its output and its copy. The input must never change.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use redrive_tests::corpus;
use redrive_tests::scale::scratch_dir;
use serde_json::{Value, json};

use crate::common::{
    COMPLETE_COMMIT, EMPTY, ONGOING, PREPARE_COMMIT, Run, batches, files, listing, redrive, states, value,
    write_file, write_log,
};

const TRANSACTION_LOG: &str = "__transaction_state";

pub(crate) fn text(path: &Path) -> &str {
    path.to_str().expect("text")
}

pub(crate) fn compact(root: &Path, args: &[&str]) -> Run {
    redrive(["compact", text(root)].iter().chain(args))
}

/// The names, sizes, modification times and contents of a directory's files.
pub(crate) type State = (Vec<(PathBuf, u64, SystemTime)>, BTreeMap<PathBuf, Vec<u8>>);

pub(crate) fn state(dir: &Path) -> State {
    (listing(dir), files(dir))
}

/// The partitions of a JSON report, without the timings.
pub(crate) fn figures(document: &Value) -> Vec<Value> {
    let mut partitions = document["partitions"].as_array().expect("partitions").clone();
    for partition in &mut partitions {
        partition.as_object_mut().expect("an object").retain(|field, _| !field.starts_with("loadSeconds"));
    }
    partitions
}

/// Bytes of the segments of a partition.
fn log_bytes(dir: &Path) -> u64 {
    let logs = listing(dir).into_iter().filter(|(path, ..)| path.extension().is_some_and(|end| end == "log"));
    logs.map(|(_, len, _)| len).sum()
}

/// Makes a copy and returns its report. Checks that the dry run predicted it, that it verifies, and that the input is
/// unchanged.
fn checked_copy(root: &Path, out: &Path, args: &[&str]) -> Value {
    let before = state(root);
    let with = |more: &[&'static str]| [args, more].concat();
    let dry = compact(root, &with(&["--dry-run", "--format", "json"])).expect(0).json();
    assert!(before == state(root), "a dry run changed {root:?}");

    let made =
        compact(root, &[args, &["--format", "json", "--accept-data-loss", "--out", text(out)]].concat())
            .expect(0)
            .json();
    assert!(before == state(root), "a copy changed {root:?}");
    // The delete horizon depends on the current time, and so does the size of a compressed batch that has one.
    let slack = if args.is_empty() { 0 } else { 20 };
    let [size, planned] = [&made, &dry].map(|one| one["bytesAfter"].as_i64().expect("bytes"));
    assert!((size - planned).abs() <= slack, "{root:?}: {size}, and not {planned} bytes");

    let without_size = |document: &Value| {
        let mut partitions = figures(document);
        partitions.iter_mut().for_each(|one| drop(one["bytesAfter"].take()));
        partitions
    };
    assert_eq!(without_size(&made), without_size(&dry), "{root:?}");
    assert_files_match_report(root, out, &made);

    let found = redrive(["verify", text(out), "--format", "json"]).expect(0).json();
    assert_eq!(found["errors"], 0, "{found}");
    assert_eq!(found["notes"], 0, "{found}");
    made
}

/// Checks the segment sizes, the checkpoints and the clean shutdown marker of `out`, the copy of `root`.
fn assert_files_match_report(root: &Path, out: &Path, made: &Value) {
    let partitions = made["partitions"].as_array().expect("partitions");
    let mut cleaned = format!("0\n{}\n", partitions.len());
    for partition in partitions {
        let topic = partition["topic"].as_str().expect("a topic");
        let number = &partition["partition"];
        assert_eq!(partition["bytesAfter"], log_bytes(&out.join(format!("{topic}-{number}"))), "{root:?}");
        cleaned.push_str(&format!("{topic} {number} {}\n", partition["cleanedToOffset"]));
    }

    // A broker's cleaner resumes at this checkpoint. The other checkpoints list only the copied partitions.
    let checkpoint = |name: &str| fs::read_to_string(out.join(name)).expect("a checkpoint");
    assert_eq!(checkpoint("cleaner-offset-checkpoint"), cleaned);

    // A version and the number of entries precede the entries.
    for name in ["recovery-point-offset-checkpoint", "replication-offset-checkpoint"] {
        assert_eq!(checkpoint(name).lines().count(), 2 + partitions.len(), "{name} of {root:?}");
    }
    let epoch = |root: &Path| fs::read_to_string(root.join(".kafka_cleanshutdown")).ok();
    let unknown = "{\"version\":0,\"brokerEpoch\":-1}".to_owned();
    assert_eq!(epoch(out), epoch(root).or(Some(unknown)));
}

/// Like [`checked_copy`], for a transaction log: the copy loads to the same ids and states, at the same offsets.
fn checked_copy_of_transaction_log(root: &Path, out: &Path) -> Value {
    let made = checked_copy(root, out, &[]);

    let list = |dir: &Path| redrive(["list", text(dir), "--format", "ndjson"]).expect(0);
    assert_eq!(list(root).text(), list(out).text(), "{root:?}");

    let replay = |dir: &Path| redrive(["replay", text(dir), "--format", "json"]).expect(0).json();
    let after = replay(out);
    assert_eq!(replay(root)["byState"], after["byState"]);

    let partitions = made["partitions"].as_array().expect("partitions").iter();
    for (cleaned, load) in partitions.zip(after["partitions"].as_array().expect("partitions")) {
        if cleaned["cleanedToOffset"] == cleaned["logEndOffset"] {
            assert_eq!(cleaned["recordsAfter"], load["records"], "{root:?}");
            let live = load["ids"].as_u64().expect("ids") + load["tombstones"].as_u64().expect("tombstones");
            assert_eq!(load["records"], live, "{root:?}: a record for each id, and no other");
        }
    }
    made
}

#[test]
fn compacted_logs_of_real_brokers_load_as_before() {
    let dir = scratch_dir().unwrap();
    let mut cases = 0;
    let mut partial = 0;
    for case in corpus::cases() {
        let root = &case.data_dirs[0];
        let names = fs::read_dir(root).expect("a root").flatten().map(|entry| entry.file_name());
        if !names.into_iter().any(|name| name.to_string_lossy().starts_with(TRANSACTION_LOG)) {
            continue;
        }
        let made = checked_copy_of_transaction_log(root, &dir.path().join(&case.name));
        let ends = made["partitions"].as_array().expect("partitions").iter();
        partial += ends.filter(|one| one["cleanedToOffset"] != one["logEndOffset"]).count();
        cases += 1;
    }
    assert!(cases >= 15, "{cases} cases");
    assert!(partial > 0, "the high watermark checkpoint of a killed broker lags");
}

#[test]
fn a_compacted_generated_log_loads_as_before() {
    let dir = scratch_dir().unwrap();
    let root = dir.path().join("data");
    let args = ["--ids", "500", "--partitions", "4", "--tombstones", "0.2", "--segment-bytes", "65536"];
    redrive(["generate", "update-heavy", "--out", text(&root)].into_iter().chain(args)).expect(0);

    // An existing empty directory is accepted.
    let out = dir.path().join("out");
    fs::create_dir(&out).unwrap();
    let made = checked_copy_of_transaction_log(&root, &out);
    let sum = |name: &str| made[name].as_u64().expect("a number");
    assert!(sum("bytesAfter") * 5 < sum("bytesBefore"), "{made}");
    assert_eq!(made["out"], text(&out.canonicalize().unwrap()));

    // A second pass changes nothing, and covers only the selected partitions.
    let again = compact(&out, &["--dry-run", "--partition", "2", "--partition", "3", "--format", "json"]);
    let again = again.expect(0).json();
    assert_eq!(again["bytesBefore"], again["bytesAfter"]);

    let numbers: Vec<_> = figures(&again).iter().map(|one| one["partition"].clone()).collect();
    assert_eq!(numbers, [2, 3]);
    assert!(figures(&again).iter().all(|one| one["segmentsReplaced"] == 0), "{again}");
}

/// The newest record of each key that a consumer gets, without tombstones, some of which expire.
fn newest(root: &Path) -> BTreeMap<String, Value> {
    let args = ["read", text(root), "table-0", "--isolation", "read-committed", "--format", "ndjson"];
    let records = redrive(args).expect(0).lines().into_iter();
    let records = records.map(|record| (record["key"].as_str().expect("a key").to_owned(), record));
    let mut newest: BTreeMap<_, _> = records.collect();
    newest.retain(|_, record| !record["value"].is_null());
    newest
}

#[test]
fn a_keyed_topic_keeps_the_newest_committed_records() {
    let dir = scratch_dir().unwrap();
    for (pass, has_open_transaction) in
        [("0-before", true), ("1-pass", true), ("2-pass", false), ("3-pass", false)]
    {
        let root = &corpus::case(&format!("data-compacted-{pass}")).data_dirs[0];
        let out = dir.path().join(pass);
        let made = checked_copy(root, &out, &["--topic", "table"]);
        let records = newest(root);
        assert!(records.len() > 20, "{} keys", records.len());
        assert!(newest(&out) == records, "{pass}");
        assert_eq!(made["loadSecondsBefore"], Value::Null);
        assert_eq!(made["liveBytes"], Value::Null);

        let [partition] = &figures(&made)[..] else { panic!("{made}") };
        let end = &partition["cleanedToOffset"];
        assert_eq!(end != &partition["logEndOffset"], has_open_transaction, "{partition}");
        let run = compact(root, &["--topic", "table", "--dry-run"]).expect(0);
        let remark = format!("from offset {end}: a transaction is open since offset");
        assert_eq!(run.text().contains(&remark), has_open_transaction, "{}", run.text());
    }
}

/// A marker above the high watermark may still be truncated. The transactions with markers at 429 and 853 span a segment
/// boundary.
#[test]
fn compaction_ends_at_the_last_stable_offset_and_keeps_the_later_batches() {
    let dir = scratch_dir().unwrap();
    let root = &corpus::case("data-compacted-0-before").copy_to(&dir.path().join("case")).expect("a copy")[0];
    let checkpoint = root.join("replication-offset-checkpoint");
    fs::remove_file(&checkpoint).expect("a checkpoint");

    for (high_watermark, end) in
        [(0, 0), (423, 419), (429, 419), (430, 430), (853, 848), (854, 851), (1611, 1428)]
    {
        write_file(&checkpoint, format!("0\n1\ntable 0 {high_watermark}\n"));
        let made = checked_copy(root, &dir.path().join(high_watermark.to_string()), &["--topic", "table"]);
        assert_eq!(figures(&made)[0]["cleanedToOffset"], end, "replicated to {high_watermark}");

        let out = dir.path().join(high_watermark.to_string());
        assert!(newest(&out) == newest(root), "replicated to {high_watermark}");
        let tail =
            |root| redrive(["read", text(root), "table-0", "--from", &end.to_string(), "--format", "ndjson"]);
        assert_eq!(tail(&out).expect(0).text(), tail(root).expect(0).text());
    }
}

#[test]
fn one_record_above_the_high_watermark_is_kept_and_supersedes_nothing() {
    let dir = scratch_dir().unwrap();
    let root = dir.path().join("data");
    let out = dir.path().join("out");
    let mut log = batches(
        &[ONGOING, PREPARE_COMMIT, COMPLETE_COMMIT, ONGOING].map(|status| (&b"a"[..], Some(value(status)))),
    );
    log[3].partition_leader_epoch = 5;
    write_log(&root, 0, &log);
    let epochs = "0\n2\n0 0\n5 3\n";
    write_file(root.join("__transaction_state-0/leader-epoch-checkpoint"), epochs);
    let high_watermark = "0\n1\n__transaction_state 0 3\n";
    write_file(root.join("replication-offset-checkpoint"), high_watermark);

    assert_eq!(figures(&checked_copy_of_transaction_log(&root, &out))[0]["cleanedToOffset"], 3);
    let read = |name: &str| fs::read(out.join(name)).unwrap();
    assert_eq!(read("__transaction_state-0/00000000000000000000.log"), log[2].encode());
    assert_eq!(read("__transaction_state-0/00000000000000000003.log"), log[3].encode());
    assert_eq!(read("__transaction_state-0/leader-epoch-checkpoint"), epochs.as_bytes());
    assert_eq!(read("replication-offset-checkpoint"), high_watermark.as_bytes());
}

#[test]
fn every_format_reports_the_same_sizes() {
    let dir = scratch_dir().unwrap();
    let root = dir.path().join("data");
    let log = states(&[("a", ONGOING), ("b", EMPTY), ("a", EMPTY)]);
    let bytes: Vec<usize> = log.iter().map(|batch| batch.encode().len()).collect();
    write_log(&root, 3, &log);
    let root = root.canonicalize().unwrap();

    let run = compact(&root, &["--dry-run", "--format", "json"]).expect(0);
    assert_eq!(run.stderr, "");
    let mut document = run.json();
    let live = run.json()["liveBytes"].clone();
    let all: usize = bytes.iter().sum();
    let after = bytes[1] + bytes[2];
    assert_eq!(live, after, "both batches have one record");

    // Timings and the cache state vary, so they are checked here and taken out of the exact comparison.
    for document in [&mut document["partitions"][0].clone(), &mut document] {
        let [before, after] = ["loadSecondsBefore", "loadSecondsAfter"]
            .map(|name| document[name].take().as_f64().expect("a time"));
        assert!(before > after, "{before}, {after}");
    }

    let cache = document["cacheBefore"].take();
    assert!(["warm", "mixed", "cold"].contains(&cache.as_str().expect("text")));
    let partition = json!({
        "topic": TRANSACTION_LOG, "partition": 3, "outcome": "cleaned", "bytesBefore": all, "liveBytes": live,
        "deadBytes": all as u64 - live.as_u64().expect("a number"), "bytesAfter": after, "recordsBefore": 3,
        "recordsAfter": 2, "segments": 1, "segmentsReplaced": 1, "segmentsWritten": 1, "cleanedToOffset": 3,
        "logEndOffset": 3,
    });
    let expected = json!({
        "logDir": text(&root), "out": null, "partitionsRefused": 0, "bytesBefore": all, "liveBytes": live,
        "bytesAfter": after, "loadSecondsBefore": null, "loadSecondsAfter": null, "cacheBefore": null,
        "cacheAfter": null, "partitions": [partition],
    });
    document["partitions"] = figures(&document).into();
    assert_eq!(document, expected);

    let lines = compact(&root, &["--dry-run", "--format", "ndjson"]).expect(0).lines();
    assert_eq!(figures(&json!({ "partitions": lines })), figures(&document));

    let run = compact(&root, &["--dry-run"]).expect(0);
    assert_eq!(run.stderr, "redrive: this was a dry run: nothing was changed\n");
    let left = format!("would be left: {after} B (");
    run.prints("__transaction_state-3")
        .prints("1 of 1 → 1")
        .prints("  1 partition · ")
        .prints(&left)
        .prints(" before (measured, page cache: ");

    let out = dir.path().join("out");
    let run = compact(&root, &["--out", text(&out)]).expect(0);
    assert_eq!(run.stderr, "");

    let copy = format!("  compacted copy: {}\n", text(&out.canonicalize().unwrap()));
    assert!(run.text().ends_with(&copy), "{}", run.text());
}

#[test]
fn tombstones_are_kept_until_their_delete_horizon() {
    let dir = scratch_dir().unwrap();
    write_log(
        &dir.path().join("original"),
        0,
        &batches(&[(b"a", Some(value(EMPTY))), (b"a", None), (b"b", None)]),
    );
    let records_left = |from: &str, to: &str, args: &[&str]| {
        let from = dir.path().join(from);
        let to = dir.path().join(to);
        checked_copy(&from, &to, args)["partitions"][0]["recordsAfter"].clone()
    };

    // The first pass keeps both tombstones, and its retention alone decides when they expire.
    assert_eq!(records_left("original", "expired", &["--delete-retention-ms", "0"]), 2);
    assert_eq!(records_left("expired", "expired-again", &[]), 0, "the first pass has set the horizon");
    assert_eq!(records_left("original", "retained", &[]), 2);
    assert_eq!(records_left("retained", "retained-again", &["--delete-retention-ms", "0"]), 2);
}

#[test]
fn a_torn_tail_is_truncated_and_reported() {
    let dir = scratch_dir().unwrap();
    let root = &corpus::case("unclean-torn-txn-state").data_dirs[0];
    for (mode, out) in [("--dry-run", None), ("--out", Some(dir.path().join("out")))] {
        let args: Vec<&str> = [mode].into_iter().chain(out.as_deref().map(text)).collect();
        compact(root, &args).expect(0).warns("ignoring the last 70 bytes");
    }
}
