//! `redrive dump` on crafted files: comparison with `kafka-dump-log`, hostile text in every format, and corruption.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::Parser;
use redrive_tests::logs::TransactionValue;
use redrive_tests::scale::{scaled, scratch_dir};
use redrive_tests::vectors;
use redrive_tools::internals::{DumpArgs, Status, dump_files};
use serde_json::Value;

use crate::common::{ONGOING, topic_partitions, write_file};

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    args: DumpArgs,
}

/// The result of a dump, which these tests run in their own process.
pub(crate) struct Answer {
    pub(crate) status: Status,
    pub(crate) out: String,
    pub(crate) err: String,
}

/// Where the output goes. Kafka's format escapes control characters only on a terminal.
#[derive(PartialEq)]
enum Sink {
    Pipe,
    Terminal,
}

fn dump_to(files: OsString, options: &[&str], sink: Sink) -> Answer {
    let mut words: Vec<OsString> = vec!["dump".into(), "--files".into(), files];
    words.extend(options.iter().map(OsString::from));
    let args = Cli::try_parse_from(words).expect("options of dump").args;
    let mut out = Vec::new();
    let mut err = Vec::new();
    let status = dump_files(&args, sink == Sink::Terminal, &mut out, &mut err).expect("output to memory");
    let text = |bytes| String::from_utf8(bytes).expect("dumps are UTF-8");
    Answer { status, out: text(out), err: text(err) }
}

pub(crate) fn dump(path: &Path, options: &[&str]) -> Answer {
    dump_to(path.into(), options, Sink::Pipe)
}

fn dump_as_kafka(path: &Path, options: &[&str]) -> Answer {
    dump(path, &[options, &["--format", "kafka"]].concat())
}

fn write(dir: &Path, path: &str, bytes: &[u8]) -> PathBuf {
    let path = dir.join(path);
    write_file(&path, bytes);
    path
}

fn text<'a>(run: &'a Value, member: &str) -> &'a str {
    run[member].as_str().unwrap_or_else(|| panic!("{member} of {run}"))
}

fn options(run: &Value) -> Vec<&str> {
    let options = run["options"].as_array().expect("a list of options");
    options.iter().map(|option| option.as_str().expect("an option")).collect()
}

/// A line without the reason why a record was skipped, which is in each tool's own words.
fn without_reason(line: &str) -> &str {
    match line.find("Error at offset ").and_then(|at| line[at..].find("skipping.").map(|end| at + end)) {
        Some(end) => &line[..end + "skipping.".len()],
        None => line,
    }
}

pub(crate) fn sorted(text: &str) -> Vec<&str> {
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    lines
}

/// Runs with the options that Kafka's tool had, and compares all output.
fn compare(dir: &Path, path: &str, run: &Value) {
    let what = format!("{path} {:?}", options(run));
    let answer = dump_as_kafka(&dir.join(path), &options(run));
    let relative = |text: &str| text.replace(&format!("{}/", dir.display()), "");
    let out = relative(&answer.out);
    let err = relative(&answer.err);
    let expected = text(run, "stdout");
    for (number, (found, expected)) in out.split('\n').zip(expected.split('\n')).enumerate() {
        assert_eq!(without_reason(found), without_reason(expected), "{what}, line {}", number + 1);
    }
    assert_eq!(out.split('\n').count(), expected.split('\n').count(), "lines of {what}");
    match run["exit_code"].as_i64() {
        None | Some(0) => {
            assert_eq!(sorted(&err), sorted(text(run, "stderr")), "{what}");
            assert_eq!(answer.status, Status::Fine, "{what}");
        }
        Some(1) => {
            assert_eq!(answer.status, Status::FoundWrong, "{what}");
            assert_eq!(err.lines().count(), 1, "one sentence in {err:?} of {what}");
        }
        other => panic!("exit code {other:?} of {what}"),
    }
}

/// Writes the files, and repeats each run of Kafka's tool on them. Returns the number of runs.
fn compare_all(files: &[Value]) -> usize {
    // All files come first, because the dump of an index reads its log.
    let dir = scratch_dir().unwrap();
    for file in files {
        let bytes = vectors::bytes(file, "hex").expect("every file has bytes");
        write(dir.path(), text(file, "path"), &bytes);
    }

    let mut runs = 0;
    for file in files {
        for run in file["runs"].as_array().expect("a list of runs") {
            compare(dir.path(), text(file, "path"), run);
            runs += 1;
        }
    }
    runs
}

#[test]
fn the_test_vectors_dump_as_in_kafka() {
    assert_eq!(compare_all(vectors::list("dump_files")), 27);
}

/// Files that no broker writes; `fixtures/dump/make_cases.py` says how they and the answers were made.
#[test]
fn crafted_files_dump_as_in_kafka() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures/dump/cases.json");
    let cases: Value = serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
    let cases = cases.as_array().expect("a list of files");
    assert_eq!(compare_all(cases), 136);
}

#[test]
fn a_directory_written_by_kafkas_log_classes_dumps_as_in_kafka() {
    let golden = vectors::group("golden_log_dir");
    let dir = scratch_dir().unwrap();
    let files = golden["closed"].as_object().expect("files of the closed directory");
    for (name, hex) in files {
        write(dir.path(), name, &vectors::hex(hex.as_str().expect("hex")));
    }

    let dumps = golden["dumps"].as_array().expect("a list of dumps");
    assert_eq!(dumps.len(), 11);
    for run in dumps {
        compare(dir.path(), text(run, "file"), run);
    }
}

#[test]
fn output_differs_from_kafka_4_1_to_4_3_only_in_naming_states() {
    let older = vectors::group("dump_transaction_log_4_1_to_4_3");
    let newer = vectors::named("dump_files", "transaction_state_segment");
    let dir = scratch_dir().unwrap();
    let bytes = vectors::bytes(newer, "hex").expect("the file has bytes");
    let path = write(dir.path(), text(older, "path"), &bytes);
    let answer = dump_as_kafka(&path, &options(older));

    // The names by state number. The unknown states 8 and 9 keep their numbers, as strings.
    let names = [
        "Empty",
        "Ongoing",
        "PrepareCommit",
        "PrepareAbort",
        "CompleteCommit",
        "CompleteAbort",
        "Dead",
        "PrepareEpochFence",
        "8",
        "9",
    ];
    let mut expected = text(older, "stdout").to_owned();
    for (number, name) in names.iter().enumerate() {
        let member = "\"transactionStatus\":";
        expected = expected.replace(&format!("{member}{number},"), &format!("{member}\"{name}\","));
    }

    let found = answer.out.replace(&format!("{}/", dir.path().display()), "");
    let without_reasons = |text: &str| text.lines().map(without_reason).collect::<Vec<_>>().join("\n");
    assert_eq!(without_reasons(&found), without_reasons(&expected));
}

#[test]
fn decoder_class_options_are_refused_in_one_line() {
    for option in ["--value-decoder-class", "--key-decoder-class"] {
        for words in [&[option][..], &[option, "org.example.Decoder"]] {
            let answer = dump(Path::new("x.log"), words);
            assert_eq!((answer.status, &answer.out[..]), (Status::BadUsage, ""));
            assert!(answer.err.starts_with(option) && answer.err.lines().count() == 1, "{}", answer.err);
        }
    }
}

#[test]
fn an_unreadable_file_exits_with_3_and_creates_nothing() {
    let dir = scratch_dir().unwrap();
    let time_index = write(dir.path(), "t-0/00000000000000000000.timeindex", &[0; 12]);
    for format in ["kafka", "text", "json", "ndjson"] {
        for name in ["log", "index", "snapshot", "txnindex"] {
            let path = dir.path().join(format!("t-0/00000000000000000007.{name}"));
            let answer = dump(&path, &["--format", format]);
            assert_eq!(answer.status, Status::Unreadable, "{format} {name}");
            assert_eq!(answer.err.lines().count(), 1, "{}", answer.err);
        }
        dump(&time_index, &["--format", format]);
    }
    assert_eq!(dump(&dir.path().join("t-0"), &[]).status, Status::Unreadable);
    assert_eq!(fs::read_dir(dir.path().join("t-0")).unwrap().count(), 1);
}

#[test]
fn json_is_one_document_over_all_files() {
    let dir = scratch_dir().unwrap();
    let log = write(dir.path(), "a-0/00000000000000000000.log", &hostile_log());
    let meta = write(dir.path(), "a-0/partition.metadata", b"version: 0\ntopic_id: AAAAAAAAAAEAAAAAAAAAAg");
    let files = [&log, &meta, &log].map(|path| path.to_str().unwrap()).join(",");
    let answer = dump_to(files.into(), &["--format", "json", "--transaction-log-decoder"], Sink::Pipe);
    let document: Value = serde_json::from_str(&answer.out).unwrap();
    let files = document["files"].as_array().unwrap();
    assert_eq!(files.len(), 3);
    assert_eq!(files[0]["items"], files[2]["items"]);
    assert_eq!(files[1]["items"][0]["topicId"], "AAAAAAAAAAEAAAAAAAAAAg");

    let record = &files[0]["items"][2];
    assert_eq!(record["decodedKey"]["data"]["transactionalId"], HOSTILE[0]);
}

const HOSTILE: [&str; 8] = [
    "\u{1b}[2J\u{1b}]0;title\u{7}",
    "two\nlines\r\n| offset: 7",
    "right\u{202e}to left\u{2066}\u{200f}",
    "<script>alert(1)</script>",
    "=cmd|' /C calc'!A0",
    "\u{9b}31m\u{7f}\u{0}",
    "\"quotes\" and \\backslashes\\",
    "\u{feff}\u{e0041}",
];

fn hostile_ids() -> Vec<Vec<u8>> {
    let mut ids: Vec<Vec<u8>> = HOSTILE.iter().map(|id| id.as_bytes().to_vec()).collect();
    ids.push(b"\xff\xed\xa0\x80 no UTF-8".to_vec());
    ids.push(vec![b'x'; 32_767]);
    ids
}

/// A transaction log with a record per hostile id, whose topic has the same name.
fn hostile_log() -> Vec<u8> {
    use redrive::batch::{BatchBuilder, NewRecord};
    use redrive::types::Offset;
    let mut log = Vec::new();
    for (offset, id) in (0..).zip(hostile_ids()) {
        let mut key = Vec::new();
        redrive::transaction_log::encode_key(&id, &mut key).unwrap();
        let topic = topic_partitions(&id, [3]);
        let transaction = TransactionValue {
            version: 0,
            producer_epoch: 5,
            status: ONGOING,
            partitions: Some(vec![topic]),
            last_update_timestamp_ms: 0,
            start_timestamp_ms: 0,
            ..TransactionValue::default()
        };
        let value = transaction.encode();

        let mut builder = BatchBuilder::new(Offset(offset));
        let header = (&id[..], Some(&id[..]));
        builder
            .push(&NewRecord {
                key: Some(&key),
                value: Some(&value),
                headers: &[header],
                ..NewRecord::default()
            })
            .unwrap();
        log.extend_from_slice(&builder.build().unwrap());
    }
    log
}

/// Whether a terminal could be confused.
fn is_hostile(c: char) -> bool {
    c != '\n' && (c.is_control() || "\u{202e}\u{2066}\u{200f}\u{feff}\u{e0041}".contains(c))
}

#[test]
fn hostile_text_is_escaped_and_round_trips_through_json() {
    let dir = scratch_dir().unwrap();
    let log = write(dir.path(), "\u{1b}]0;x\u{7}\u{202e}-0/00000000000000000000.log", &hostile_log());
    let ids = hostile_ids();
    for decoder in ["--print-data-log", "--transaction-log-decoder", "--offsets-decoder"] {
        for format in ["text", "json", "ndjson"] {
            let answer = dump(&log, &["--format", format, decoder]);
            assert_eq!(answer.out.chars().find(|&c| is_hostile(c)), None, "{format} {decoder}");
            assert_eq!(answer.err.chars().find(|&c| is_hostile(c)), None, "{format} {decoder}");
        }
        let answer = dump_to(log.clone().into(), &["--format", "kafka", decoder], Sink::Terminal);
        assert_eq!(answer.out.chars().find(|&c| is_hostile(c)), None, "kafka {decoder}");
        // Two lines of heading, then one for each batch and one for its record.
        assert_eq!(answer.out.lines().count(), 2 + 2 * ids.len(), "an id cannot add lines");

        let raw = dump_as_kafka(&log, &[decoder]);
        assert!(raw.out.contains("\u{1b}]0;x\u{7}"), "unescaped, as in Kafka, unless on a terminal");
    }

    let answer = dump(&log, &["--format", "ndjson", "--transaction-log-decoder"]);
    assert_eq!(answer.status, Status::Fine, "{}", answer.err);
    let items: Vec<Value> = answer.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let records: Vec<&Value> = items.iter().filter(|item| item["kind"] == "record").collect();
    assert_eq!(records.len(), ids.len());

    for (record, id) in records.into_iter().zip(&ids) {
        let key = &record["decodedKey"]["data"];
        let topic = &record["decodedValue"]["data"]["transactionPartitions"][0];
        let header = &record["headers"][0];
        let base64 = BASE64_STANDARD.encode(id);
        for (object, name, base64_name) in [
            (key, "transactionalId", "transactionalIdBase64"),
            (topic, "topic", "topicBase64"),
            (header, "key", "keyBase64"),
        ] {
            let shown = object[name].as_str().expect("an id is text");
            match str::from_utf8(id) {
                Ok(text) => assert_eq!((shown, &object[base64_name]), (text, &Value::Null)),
                Err(_) => assert_eq!(object[base64_name], base64),
            }
        }
        assert_eq!(header["value"], base64);
    }
}

/// A full run damages every byte of a file below this size, and every seventh of a larger one.
const SMALL_FILE_BYTES: usize = 400;

/// The smaller files of every kind, to be damaged.
fn samples() -> Vec<(String, Vec<u8>)> {
    let mut files: Vec<(String, Vec<u8>)> = vectors::list("dump_files")
        .iter()
        .map(|file| (text(file, "path").to_owned(), vectors::bytes(file, "hex").expect("bytes")))
        .filter(|(path, bytes)| path.starts_with("orders-0/") || bytes.len() < SMALL_FILE_BYTES)
        .collect();
    for (path, text) in [
        ("r/recovery-point-offset-checkpoint", "0\n2\na 0 1\nb 1 2\n"),
        ("r/leader-epoch-checkpoint", "0\n2\n0 0\n5 200\n"),
        ("r/partition.metadata", "version: 0\ntopic_id: AAAAAAAAAAEAAAAAAAAAAg"),
        ("r/meta.properties", "#\nversion=1\nnode.id=3\ncluster.id=abc\n"),
        ("r/.kafka_cleanshutdown", "{\"version\":0,\"brokerEpoch\":7}"),
    ] {
        files.push((path.to_owned(), text.as_bytes().to_vec()));
    }

    for snapshot in vectors::list("producer_snapshots") {
        let path = format!("{}-0/00000000000000000100.snapshot", text(snapshot, "name"));
        files.push((path, vectors::bytes(snapshot, "hex").expect("bytes")));
    }
    files
}

/// Dumps a corrupt file in each format. Nothing may panic, JSON must be valid, and each error has one line.
fn dump_in_every_format(path: &Path) {
    for decoder in ["--print-data-log", "--offsets-decoder"] {
        dump_as_kafka(path, &[decoder]);
    }
    for options in [&["--format", "ndjson", "--transaction-log-decoder"][..], &["--print-data-log"]] {
        let answer = dump(path, options);
        if options.contains(&"ndjson") {
            let lines = answer.out.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
            let errors = lines.filter(|item| item["kind"] == "error").count();
            assert_eq!(answer.err.lines().count(), errors, "{}", answer.err);
        }
        assert_eq!(answer.status == Status::Fine, answer.err.is_empty(), "{}", answer.err);
    }
}

#[test]
fn corrupt_files_of_every_kind_are_reported_without_a_panic() {
    let dir = scratch_dir().unwrap();
    let samples = samples();
    for (path, bytes) in &samples {
        write(dir.path(), path, bytes);
    }
    let mut dumps = 0;
    for (path, bytes) in samples {
        let file = dir.path().join(&path);
        let step = if bytes.len() < SMALL_FILE_BYTES { 1 } else { 7 } * scaled(5, 1);
        for at in (0..bytes.len()).step_by(step) {
            write_file(&file, &bytes[..at]);
            dump_in_every_format(&file);

            let mut damaged = bytes.clone();
            damaged[at] ^= 1 << (at % 8);
            write_file(&file, &damaged);
            dump_in_every_format(&file);
            dumps += 2;
        }

        // Later files in this directory are checked against the original.
        write_file(&file, &bytes);
    }
    assert!(dumps > scaled(400, 2000), "{dumps} damaged files dumped");
}
