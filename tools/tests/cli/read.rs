//! `redrive read`, checked against a Java consumer and on corrupt logs.

use std::fs;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use redrive_tests::corpus::{self, Case};
use redrive_tests::files::files_in;
use redrive_tests::logs::{BatchSpec, RecordSpec, SegmentFile, write_partition};
use serde_json::{Value, json};

use crate::common::{
    ABORT, COMMIT, Run, data, listing, mark_clean_shutdown, redrive, write_file, write_topic,
};

pub(crate) fn read(dir: &Path, args: &[&str]) -> Run {
    redrive(["read", dir.to_str().expect("text")].iter().chain(args))
}

/// The offsets of the records that were printed.
pub(crate) fn offsets(run: &Run) -> Vec<i64> {
    run.lines().iter().map(|line| line["offset"].as_i64().expect("an offset")).collect()
}

/// A consumed record in this command's format. The oracle has only the length of long keys and values.
fn expected(line: &str) -> Value {
    let mut record: Value = serde_json::from_str(line).expect("JSON");
    let headers = record["headers"].as_array().expect("headers").iter();
    let headers: Vec<Value> = headers.map(|header| json!({ "key": header[0], "value": header[1] })).collect();
    record["headers"] = headers.into();
    record.as_object_mut().expect("an object").remove("leaderEpoch");
    record
}

/// A printed value in the oracle's form. Where the oracle has a length and a hash, only the length is compared.
fn abbreviated(value: &Value, expected: &Value) -> Value {
    match (value.as_str(), &expected["len"]) {
        (Some(text), Value::Number(_)) => {
            // The text is base64.
            let padding = text.bytes().rev().take_while(|byte| *byte == b'=').count();
            json!({ "len": text.len() / 4 * 3 - padding, "sha256": expected["sha256"] })
        }
        _ => value.clone(),
    }
}

/// Whether a printed record has every field of a consumed one.
fn is_same_record(printed: &Value, consumed: &Value) -> bool {
    let is_same = |printed: &Value, consumed: &Value| abbreviated(printed, consumed) == *consumed;

    let printed_headers = printed["headers"].as_array().cloned().unwrap_or_default();
    let consumed_headers = consumed["headers"].as_array().expect("headers");
    let has_same_headers = printed_headers.len() == consumed_headers.len()
        && printed_headers
            .iter()
            .zip(consumed_headers)
            .all(|(one, other)| one["key"] == other["key"] && is_same(&one["value"], &other["value"]));

    let mut fields = consumed.as_object().expect("an object").iter().filter(|(field, _)| *field != "headers");
    has_same_headers && fields.all(|(field, value)| is_same(&printed[field], value))
}

/// The first difference between what was printed and what was consumed.
pub(crate) fn difference(printed: &[Value], consumed: &[Value]) -> Option<String> {
    for (printed, consumed) in printed.iter().zip(consumed) {
        if !is_same_record(printed, consumed) {
            return Some(format!("{printed} is not {consumed}"));
        }
    }
    (printed.len() != consumed.len()).then(|| format!("{} records, not {}", printed.len(), consumed.len()))
}

/// The records that a Java consumer got from a partition, if the case has them.
pub(crate) fn consumed(case: &Case, partition: &str, isolation: &str) -> Option<Vec<Value>> {
    let text = case.oracle_text(&format!("consumed/{partition}.{isolation}.jsonl"))?;
    Some(text.lines().map(expected).collect())
}

#[test]
fn records_equal_those_that_a_java_consumer_got() {
    let mut logs = 0;
    let mut records = 0;
    for case in corpus::cases() {
        // Some oracles were recorded after the copy was taken.
        let root = &case.data_dirs[0];
        for entry in fs::read_dir(root).expect("a root").flatten() {
            let name = entry.file_name().into_string().expect("text");
            if !corpus::has_text(&case.oracle.join(format!("fetch/{name}.read_committed.16384.jsonl"))) {
                continue;
            }
            for (isolation, arg) in
                [("read_committed", "read-committed"), ("read_uncommitted", "read-uncommitted")]
            {
                let Some(consumed) = consumed(&case, &name, isolation) else { continue };
                let run = read(root, &[&name, "--isolation", arg, "--format", "ndjson"]).expect(0);
                let mut printed = run.lines();
                assert_eq!(difference(&printed, &consumed), None, "{} {name} {arg}", case.name);
                let last = run.stderr.lines().last().expect("a line");
                assert!(last.starts_with("redrive: log start offset "), "{last}");
                logs += 1;
                records += printed.len();

                // The comparison detects a changed or missing record.
                if let Some(mut last) = printed.pop() {
                    let expected = &consumed[printed.len()..];
                    last["timestamp"] = json!(1);
                    assert!(difference(&[last], expected).is_some());
                    assert!(difference(&[], expected).is_some());
                }
            }
        }
    }
    assert!(logs > 40 && records > 10_000, "{logs} logs, {records} records");
}

/// A committed, an aborted and an open transaction, and a non-transactional record.
fn small() -> Vec<BatchSpec> {
    let plain = BatchSpec { attributes: 0, producer_epoch: -1, base_sequence: -1, ..data(7, -1, &["plain"]) };
    vec![
        data(0, 7, &["a", "b"]),
        BatchSpec::marker(2, 7, 0, COMMIT, 3),
        data(3, 8, &["c"]),
        BatchSpec::marker(4, 8, 0, ABORT, 3),
        data(5, 9, &["d", "e"]),
        plain,
    ]
}

/// The offsets that the command reports for [`small`].
const OFFSETS: &str = "log start offset 0, high watermark 8, last stable offset 5, log end offset 8";

#[test]
fn options_select_the_offsets_and_the_isolation_level() {
    let root = tempfile::tempdir().unwrap();
    write_topic(root.path(), "orders-0", &small());
    write_topic(root.path(), "orders-1", &[data(0, 7, &["other"])]);
    let before = listing(root.path());
    let read =
        |args: &[&str]| read(root.path(), &[&["orders-0", "--format", "ndjson"], args].concat()).expect(0);
    let all = read(&[]);
    assert_eq!(offsets(&all), [0, 1, 3, 5, 6, 7], "uncommitted ones by default");
    assert_eq!(all.stderr, format!("redrive: {OFFSETS}\n"));
    assert_eq!(offsets(&read(&["--isolation", "read-committed"])), [0, 1]);
    assert_eq!(offsets(&read(&["--isolation", "read_uncommitted"])), [0, 1, 3, 5, 6, 7]);
    assert_eq!(offsets(&read(&["--from", "1"])), [1, 3, 5, 6, 7], "in the middle of a batch");
    assert!(offsets(&read(&["--from", "8"])).is_empty());
    assert_eq!(offsets(&read(&["--max-records", "3"])), [0, 1, 3]);
    assert!(offsets(&read(&["--max-records", "0"])).is_empty());
    assert_eq!(
        offsets(&read(&["--show-control", "--max-records", "3"])),
        [0, 1, 2, 3],
        "markers do not count"
    );

    let lines = read(&["--show-control"]).lines();
    let first = json!({
        "offset": 0, "timestamp": 1_700_000_000_000_i64, "timestampType": "CreateTime", "key": BASE64_STANDARD.encode("k"),
        "value": BASE64_STANDARD.encode("a"), "headers": [], "producerId": 7, "producerEpoch": 0, "transactional": true,
    });
    assert_eq!(lines[0], first);
    assert_eq!(lines[7]["producerId"], -1);
    assert_eq!(lines[7]["transactional"], false);
    assert_eq!(lines[7]["value"], BASE64_STANDARD.encode("plain"));

    let marker = |offset: i64, control: &str, producer: i64| {
        json!({
            "offset": offset, "control": control, "producerId": producer, "producerEpoch": 0, "coordinatorEpoch": 3,
        })
    };
    assert_eq!((&lines[2], &lines[4]), (&marker(2, "COMMIT", 7), &marker(4, "ABORT", 8)));

    // The fields keep their order.
    let members: Vec<_> = ["offset", "timestamp", "timestampType", "key", "value", "headers", "producerId"]
        .map(|member| all.text().find(&format!("\"{member}\":")))
        .into();
    assert!(members.is_sorted() && members[0].is_some());

    assert_eq!(before, listing(root.path()), "nothing is changed");
}

#[test]
fn records_are_printed_in_each_format() {
    let root = tempfile::tempdir().unwrap();
    let mut batches = small();
    batches[0].records[1].headers =
        vec![(b"trace\xff".to_vec(), Some(b"1".to_vec())), (b"none".to_vec(), None)];
    batches[0].records[1].value = None;
    write_topic(root.path(), "orders-0", &batches);

    let document = read(root.path(), &["orders-0", "--format", "json", "--isolation", "read-committed"])
        .expect(0)
        .json();
    let records = document["records"].clone();
    let mut head = document;
    head.as_object_mut().expect("an object").remove("records");
    let coverage = head.as_object_mut().expect("an object").remove("coverage").expect("a field");
    assert_eq!([&coverage["startOffset"], &coverage["endOffset"]], [0, 5]);
    assert_eq!(
        head,
        json!({
            "topic": "orders", "partition": 0, "moving": false, "logStartOffset": 0, "lastStableOffset": 5,
            "highWatermark": 8, "checkpointedHighWatermark": null, "logEndOffset": 8,
            "isolation": "read_committed", "error": null,
        })
    );
    assert_eq!(records.as_array().map(Vec::len), Some(2));

    let headers = json!([
        { "key": "trace\u{fffd}", "keyBase64": "dHJhY2X/", "value": "MQ==" },
        { "key": "none", "value": null },
    ]);
    assert_eq!(records[1]["headers"], headers);
    assert_eq!(records[1]["value"], Value::Null);

    let text = read(root.path(), &["orders-0", "--show-control"]).expect(0);
    let lines: Vec<_> = text.text().lines().collect();
    assert_eq!(lines[0], "           0  2023-11-14 22:13:20.000  \"k\": \"a\"  producer 7 epoch 0");
    assert_eq!(
        lines[1],
        "           1  2023-11-14 22:13:20.000  \"k\": null  \"trace\\xff\"=\"1\"  \"none\"=null  producer 7 epoch 0"
    );
    assert_eq!(
        lines[2],
        "           2  2023-11-14 22:13:20.000  COMMIT  producer 7 epoch 0 coordinator epoch 3"
    );
    assert_eq!(lines[7], "           7  2023-11-14 22:13:20.000  \"k\": \"plain\"");
    assert_eq!(text.stderr, format!("redrive: {OFFSETS}\n"));
}

#[test]
fn a_partition_is_selected_by_name_or_by_path() {
    let root = tempfile::tempdir().unwrap();
    write_topic(root.path(), "my-orders-12", &small());
    let dir = root.path().join("my-orders-12");
    let count = |dir: &Path, args: &[&str]| read(dir, args).expect(0).text().lines().count();
    assert_eq!(count(root.path(), &["my-orders-12"]), 6);
    assert_eq!(count(&dir, &[]), 6);
    assert_eq!(count(&dir, &["my-orders-12"]), 6);

    for (dir, args, code, part) in [
        (root.path(), &[][..], 2, "specify a partition of "),
        (root.path(), &["my-orders"], 2, "write it like orders-0"),
        (root.path(), &["my-orders-12", "--isolation", "serializable"], 2, "read-committed"),
        (root.path(), &["my-orders-12", "--from", "-1"], 2, "--from"),
        (root.path(), &["my-orders-12", "--max-records", "many"], 2, "--max-records"),
        (root.path(), &["my-orders-1"], 3, "no partition 1 of topic \"my-orders\" in "),
        (&dir, &["my-orders-1"], 3, "no partition 1 of topic \"my-orders\" in "),
        (root.path(), &["my-orders-12", "--from", "9"], 3, "offset 9 of my-orders-12 is not between 0 and 8"),
        (&root.path().join("absent"), &["my-orders-12"], 3, "absent"),
    ] {
        let run = read(dir, args).expect(code);
        run.warns(part);
        assert!(run.stdout.is_empty());
    }

    write_file(root.path().join("log-start-offset-checkpoint"), "0\n1\nmy-orders 12 3\n");
    let run = read(root.path(), &["my-orders-12", "--from", "0", "--format", "ndjson"]).expect(0);
    assert_eq!(offsets(&run), [3, 5, 6, 7]);
    assert!(
        run.stderr
            .starts_with("redrive: my-orders-12: the records before the log start offset, 3, were deleted\n"),
        "{run:?}"
    );
}

#[test]
fn hostile_keys_and_values_are_escaped() {
    let root = tempfile::tempdir().unwrap();
    let hostile = "\u{1b}[31m\n\u{202e}\"\\";
    let mut batch = data(0, 7, &[hostile]);
    batch.records[0].key = Some([hostile.as_bytes(), b"\x80\x9b"].concat());
    batch.records[0].headers = vec![(hostile.into(), Some(hostile.into()))];
    batch.records.push(RecordSpec::new(1, vec![b'k'; 100_000], Some(vec![0xff; 100_000])));
    write_topic(root.path(), "orders-0", &[batch]);

    let text = read(root.path(), &["orders-0"]).expect(0);
    assert!(!text.text().contains(['\u{1b}', '\u{202e}']) && text.text().lines().count() == 2);
    text.prints(r#""\u{1b}[31m\u{a}\u{202e}\"\\\x80\x9b": "\u{1b}[31m"#);
    assert!(text.text().lines().all(|line| line.len() < 1000), "long ones are truncated");

    let lines = read(root.path(), &["orders-0", "--format", "ndjson"]).expect(0);
    assert!(!lines.text().contains(['\u{1b}', '\u{202e}']));
    assert_eq!(lines.lines()[0]["headers"][0]["key"], hostile);
}

#[test]
fn aborted_records_stay_hidden_if_the_transaction_index_is_missing_or_wrong() {
    let dir = tempfile::tempdir().unwrap();
    let case = corpus::case("data-mixed");
    let root = case.copy_to(dir.path()).unwrap().remove(0);
    let index = files_in(&root.join("events-0"), "txnindex").remove(0);

    let consumed = consumed(&case, "events-0", "read_committed").expect("records");
    let args = ["events-0", "--isolation", "read-committed", "--format", "ndjson"];

    // The index keeps only its first entry.
    const ENTRY_BYTES: usize = 34;
    let whole = fs::read(&index).unwrap();
    write_file(&index, &whole[..ENTRY_BYTES]);
    let run = read(&root, &args).expect(1);
    assert_eq!(difference(&run.lines(), &consumed), None);

    let sentence = |what: &str| {
        let path = fs::canonicalize(root.join("events-0")).unwrap().join(index.file_name().unwrap());
        format!("redrive: {} {what}; using the abort markers in the log instead\n", path.display())
    };
    assert!(run.stderr.starts_with(&sentence("is incorrect")), "{}", run.stderr);

    fs::remove_file(&index).unwrap();
    let run = read(&root, &args).expect(1);
    assert_eq!(difference(&run.lines(), &consumed), None);
    assert!(run.stderr.starts_with(&sentence("is missing")), "{}", run.stderr);
    assert_eq!(run.stderr.lines().count(), 3, "the index, an open transaction and the offsets");

    // `read_uncommitted` does not need the index.
    let run = read(&root, &["events-0", "--format", "ndjson"]).expect(0);
    assert_eq!(run.stderr.lines().count(), 1);
}

#[test]
fn a_corrupt_batch_ends_the_output_with_an_error() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("orders-0");
    let mut batches = small();
    batches[2].crc_flip = 1;
    let encode = |batches: &[BatchSpec]| batches.iter().flat_map(BatchSpec::encode).collect::<Vec<u8>>();
    let corrupt_position = encode(&batches[..2]).len();
    let segments = [
        SegmentFile { base_offset: 0, bytes: encode(&batches) },
        SegmentFile { base_offset: 8, bytes: encode(&[data(8, 9, &["f"])]) },
    ];
    write_partition(&dir, &segments).unwrap();

    // With indexes and a clean shutdown, recovery does not scan the first segment.
    for segment in &segments {
        write_file(dir.join(segment.file_name()).with_extension("index"), "");
        write_file(dir.join(segment.file_name()).with_extension("timeindex"), "");
    }

    // An entry of version 0: producer id, first offset, last offset and last stable offset.
    let abort: Vec<u8> = [8_i64, 3, 4, 5].iter().flat_map(|field| field.to_be_bytes()).collect();
    let index = dir.join(segments[0].file_name()).with_extension("txnindex");
    write_file(index, [&[0; 2][..], &abort].concat());
    mark_clean_shutdown(root.path());

    let location = format!("{:020}.log at offset 3, byte {corrupt_position}: CRC does not match: ", 0);
    for isolation in ["read-uncommitted", "read-committed"] {
        let run = read(root.path(), &["orders-0", "--format", "ndjson", "--isolation", isolation]).expect(1);
        assert_eq!(offsets(&run), [0, 1]);
        let messages: Vec<_> = run.stderr.lines().collect();
        assert!(messages.len() == 3 && messages[0].contains(&location), "{messages:?}");
        assert!(messages[1].ends_with("--from 4"), "{messages:?}");
        assert!(messages[2].starts_with("redrive: log start offset 0, "), "{messages:?}");
    }

    let document = read(root.path(), &["orders-0", "--format", "json"]).expect(1).json();
    assert_eq!(document["records"].as_array().map(Vec::len), Some(2));
    let error = &document["error"];
    assert_eq!(error["kind"], "corrupt");
    assert_eq!(error["offset"], 3);
    assert_eq!(error["position"], json!(corrupt_position));

    // Reads that start after it or end before it succeed.
    assert_eq!(
        offsets(&read(root.path(), &["orders-0", "--format", "ndjson", "--from", "5"]).expect(0)),
        [5, 6, 7, 8]
    );
    read(root.path(), &["orders-0", "--max-records", "2"]).expect(0);
}

#[test]
fn records_that_recovery_would_truncate_are_omitted() {
    let root = tempfile::tempdir().unwrap();
    let mut batches = small();
    batches[4].crc_flip = 1;
    let log = write_topic(root.path(), "orders-0", &batches);
    let run = read(root.path(), &["orders-0", "--format", "ndjson"]).expect(1);
    assert_eq!(offsets(&run), [0, 1, 3]);

    let messages: Vec<_> = run.stderr.lines().collect();
    assert!(
        messages[0].contains(" at offset 5, byte ") && messages[0].contains("a broker would truncate"),
        "{messages:?}"
    );
    assert_eq!(
        messages[1],
        "redrive: log start offset 0, high watermark 5, last stable offset 5, log end offset 5"
    );

    // A torn tail is not an error.
    let whole: Vec<u8> = small().iter().flat_map(BatchSpec::encode).collect();
    write_file(&log, &whole[..whole.len() - 5]);
    let run = read(root.path(), &["orders-0", "--format", "ndjson"]).expect(0);
    assert_eq!(offsets(&run), [0, 1, 3, 5, 6]);
    run.warns("the file ends 5 bytes before the batch does");
}

#[test]
fn full_text_prints_long_values_whole_and_keeps_binary_ones_exact() {
    let root = tempfile::tempdir().unwrap();
    let long = "é".repeat(1000);
    let mut batch = data(0, 7, &[&format!("{long}\u{1b}\"")]);
    batch.records[0].headers = vec![(b"h".to_vec(), Some(b"text".to_vec())); 11];
    batch.records.push(RecordSpec::new(1, vec![0xff], Some(vec![0xfe])));
    write_topic(root.path(), "orders-0", &[batch]);
    for selection in [&["orders-0"][..], &["--topic=orders", "--latest", "--isolation=read-uncommitted"]] {
        let print = |format| read(root.path(), &[selection, &["--full-text", format]].concat()).expect(0);
        let text = print("--format=text");
        text.prints(&format!(r#""k": "{long}\u{{1b}}\"""#));
        assert_eq!(text.text().matches(r#""h"="text""#).count(), 11);

        let lines = print("--format=ndjson").lines();
        assert_eq!(lines[0]["value"], format!("{long}\u{1b}\""));
        assert_eq!([&lines[0]["key"], &lines[0]["headers"][0]["value"]], ["k", "text"]);
        assert!(lines[0].get("valueBase64").is_none());
        assert_eq!([&lines[1]["keyBase64"], &lines[1]["valueBase64"]], ["/w==", "/g=="]);
    }
}
