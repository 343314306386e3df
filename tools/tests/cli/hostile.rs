//! Hostile ids, topics and file names in every command.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use redrive_tests::logs::TransactionValue;
use serde_json::{Value, json};

use crate::common::{
    ONGOING, PREPARE_COMMIT, Run, batches, redrive, states, topic_partitions, value, write_file, write_log,
};

/// Longest id that a key can hold.
const ID_BYTES_MAX: usize = 32_767;

/// The ids, as stored.
fn hostile_ids() -> Vec<Vec<u8>> {
    let mut ids: Vec<Vec<u8>> = [
        "\u{1b}[31mred\u{1b}]0;title\u{7}",
        "two\nlines\r\n",
        "back\u{8}\u{8}\u{7f}tab\t",
        "right\u{202e}tfel",
        "iso\u{2066}late\u{2069}\u{61c}\u{200f}",
        "zero\u{200b}\u{feff}width",
        "line\u{2028}\u{2029}separators",
        "c1\u{9b}31m\u{85}",
        "<script>alert(1)</script>",
        "=cmd|' /C calc'!A0",
        "\\u{1b}",
        "\"quoted\"",
        "",
        " ",
        "e\u{301}\u{1f600}",
        "tag\u{e0041}",
    ]
    .iter()
    .map(|text| text.as_bytes().to_vec())
    .collect();
    ids.push(b"nul\0".to_vec());
    ids.push(b"bad\xff\xfe".to_vec());
    ids.push(b"cut\xe2\x80".to_vec());
    ids.push(vec![b'x'; ID_BYTES_MAX]);
    ids.push("\u{202e}".repeat(ID_BYTES_MAX / 3).into_bytes());
    ids
}

/// A log with every hostile id, open in hostile topics.
fn write_hostile(root: &Path) -> Vec<Vec<u8>> {
    let ids = hostile_ids();
    let records: Vec<(&[u8], Option<TransactionValue>)> = ids
        .iter()
        .map(|id| {
            let topic = topic_partitions(id, [1]);
            (&**id, Some(TransactionValue { partitions: Some(vec![topic]), ..value(ONGOING) }))
        })
        .collect();
    write_log(root, 0, &batches(&records));
    ids
}

/// Whether a character could move a cursor, break a line, or reorder or hide text.
fn is_harmful(c: char) -> bool {
    let is_control = c.is_control() && c != '\n';
    let is_separator = matches!(c, '\u{2028}' | '\u{2029}');
    let sets_direction =
        matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let is_invisible = matches!(c, '\u{200b}'..='\u{200d}' | '\u{feff}' | '\u{e0000}'..='\u{e007f}');
    is_control || is_separator || sets_direction || is_invisible
}

/// Asserts that neither output stream has a harmful character.
fn assert_harmless(run: &Run) {
    for text in [run.text(), &run.stderr] {
        let bad = text.chars().find(|&c| is_harmful(c));
        assert_eq!(bad, None, "{:?}", text.chars().take(2000).collect::<String>());
    }
}

/// The stored bytes of an id or topic as the JSON gives them.
fn stored(row: &Value, name: &str) -> Vec<u8> {
    let text = row[name].as_str().expect("the text");
    match row.get(format!("{name}Base64")) {
        Some(bytes) => {
            let bytes = STANDARD.decode(bytes.as_str().expect("base64")).expect("base64");
            assert!(String::from_utf8(bytes.clone()).is_err(), "base64 for valid UTF-8");
            assert!(text.contains('\u{fffd}'));
            bytes
        }
        None => text.as_bytes().to_vec(),
    }
}

#[test]
fn hostile_ids_round_trip_through_list() {
    let root = tempfile::tempdir().unwrap();
    let mut ids = write_hostile(root.path());
    let dir = root.path().to_str().unwrap();
    let lines = redrive(["list", "--format", "ndjson", dir]).expect(0);
    assert_harmless(&lines);

    let rows = lines.lines();
    let mut listed: Vec<_> = rows.iter().map(|row| stored(row, "transactionalId")).collect();
    listed.sort();
    ids.sort();
    assert_eq!(listed, ids);

    for row in &rows {
        let topic = &row["transactionPartitions"][0];
        assert_eq!(stored(topic, "topic"), stored(row, "transactionalId"));
    }
    let document = redrive(["list", "--format", "json", dir]).expect(0);
    assert_harmless(&document);
    assert_eq!(document.json()["transactions"], Value::Array(rows));

    let table = redrive(["list", dir]).expect(0);
    assert_harmless(&table);
    let lines: Vec<_> = table.text().lines().collect();
    assert_eq!(lines.len(), 1 + ids.len() + 2, "a heading, a line for each id, a blank one and the count");
    assert!(lines.iter().all(|line| line.chars().count() < 300), "long ids are truncated");

    for part in [
        "x… (32,767 bytes)",
        r"right\u{202e}tfel",
        r"two\u{a}lines\u{d}\u{a}",
        r"\\u{1b}",
        r"\u{1b}[31mred\u{1b}]0;title\u{7}",
        "<script>alert(1)</script>",
        "=cmd|",
    ] {
        table.prints(part);
    }
}

#[test]
fn hostile_ids_are_escaped_in_every_command() {
    let root = tempfile::tempdir().unwrap();
    let ids = write_hostile(root.path());
    let dir = root.path().as_os_str();
    let log = root.path().join("__transaction_state-0/00000000000000000000.log");
    for format in ["text", "json", "ndjson"] {
        let format = OsStr::new(format);
        assert_harmless(&redrive([OsStr::new("replay"), "--format".as_ref(), format, dir]).expect(0));

        let dump = ["dump", "--transaction-log-decoder", "--files"].map(OsStr::new);
        assert_harmless(
            &redrive(dump.into_iter().chain([log.as_os_str(), "--format".as_ref(), format])).expect(0),
        );

        // An argument cannot contain a NUL byte.
        for id in ids.iter().filter(|id| !id.contains(&0)) {
            for history in [None, Some(OsStr::new("--history"))] {
                let id = OsStr::from_bytes(id);
                let args = [OsStr::new("describe"), "--format".as_ref(), format];
                let args = args.into_iter().chain(history).chain([dir, id]);
                let run = redrive(args).expect(0);
                assert_harmless(&run);
                assert!(!run.stdout.is_empty() && run.stderr.is_empty(), "{id:?}: {}", run.stderr);
            }

            let mut missing = id.clone();
            missing.truncate(1000);
            missing.insert(0, b'\x1b');
            let args =
                [OsStr::new("describe"), "--format".as_ref(), format, dir, OsStr::from_bytes(&missing)];
            assert_harmless(&redrive(args).expect(1));
        }
    }
}

#[test]
fn a_hostile_id_in_a_corrupt_record_is_escaped() {
    for id in hostile_ids() {
        let root = tempfile::tempdir().unwrap();
        let mut batches = batches(&[(&id, Some(value(ONGOING))), (b"next", Some(value(ONGOING)))]);
        batches[0].crc_flip = 1;
        write_log(root.path(), 0, &batches);
        let dir = root.path().to_str().unwrap();
        let text = redrive(["replay", dir]).expect(1);
        assert_harmless(&text);
        text.prints("transactional id ");

        let document = redrive(["replay", "--format", "json", dir]).expect(1);
        assert_harmless(&document);
        let error = &document.json()["partitions"][0]["error"];
        assert_eq!(stored(error, "transactionalId"), id);
        let list = redrive(["list", dir]).expect(1);
        assert_harmless(&list);
        assert_eq!(list.stderr.lines().count(), 1, "one sentence");
    }
}

#[test]
fn hostile_file_names_are_escaped() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("\u{1b}[2J\n\u{202e}logs");
    write_log(&dir, 0, &states(&[("a", PREPARE_COMMIT)]));
    fs::create_dir(dir.join("\u{1b}]0;x\u{7}\n")).unwrap();
    write_file(dir.join("__transaction_state-0/\u{9b}31m"), "");

    for (args, code) in [
        (vec!["replay"], 0),
        (vec!["replay", "--format", "json"], 0),
        (vec!["list"], 0),
        (vec!["list", "--partition", "9"], 3),
    ] {
        let args = args.iter().map(OsStr::new).chain([dir.as_os_str()]);
        assert_harmless(&redrive(args).expect(code));
    }
    assert_harmless(&redrive(["list", "--state", "\u{1b}[31m\u{202e}", "."]).expect(2));

    let missing = dir.join("missing\n\u{1b}[31m");
    let run = redrive([OsStr::new("replay"), missing.as_os_str()]).expect(3);
    assert_harmless(&run);
    assert_eq!(run.stderr.lines().count(), 1, "{}", run.stderr);
}

/// Asserts that every kind of load refuses partition 0, and only because of this path.
fn assert_not_read(dir: &Path, path: &Path) {
    let dir = dir.to_str().unwrap();
    for io in ["mmap", "pread"] {
        let run = redrive(["replay", "--format", "json", "--io", io, dir]).expect(1);
        assert_harmless(&run);
        let document = run.json();
        assert_eq!(document["partitionsLoaded"], 1);
        assert_eq!(document["partitionsRefused"], 1);

        let error = &document["partitions"][0]["error"];
        assert_eq!(error["kind"], "not-read");
        assert_eq!(error["path"], json!(path.to_str().unwrap()));
        let reason = error["reason"].as_str().unwrap();
        assert!(reason.starts_with("is part of the log but cannot be read: "), "{reason}");
    }

    redrive(["replay", dir]).expect(1).prints(path.to_str().unwrap());
    redrive(["describe", "--history", dir, "a"]).expect(1);
}

#[test]
fn pipes_and_devices_are_never_opened() {
    let temp = tempfile::tempdir().unwrap();
    let root = fs::canonicalize(temp.path()).unwrap();
    write_log(&root, 0, &states(&[("a", ONGOING)]));
    write_log(&root, 1, &states(&[("b", ONGOING)]));
    let mode = Mode::S_IRUSR | Mode::S_IWUSR;
    let partition = root.join("__transaction_state-0");

    // A load needs none of these files, so it succeeds.
    for pipe in [
        partition.join("00000000000000000500.index"),
        partition.join("00000000000000000500.log.deleted"),
        root.join("__transaction_state-2"),
        root.join(".lock"),
    ] {
        mkfifo(&pipe, mode).unwrap();
    }

    let dir = root.to_str().unwrap();
    let document = redrive(["replay", "--format", "json", dir]).expect(0).json();
    assert_eq!(document["ids"], 2);

    let notices = document["partitions"][0]["notices"].as_array().unwrap();
    assert_eq!(notices.len(), 2, "{notices:?}");
    redrive(["describe", "--history", dir, "a"]).expect(0);

    // A pipe or a device in place of a segment makes the load refuse its partition.
    for name in ["00000000000000000500.log", "00000000000000000600.log.swap"] {
        let pipe = partition.join(name);
        mkfifo(&pipe, mode).unwrap();
        assert_not_read(&root, &pipe);
        redrive([OsStr::new("replay"), pipe.as_os_str()]).expect(3);
        redrive([OsStr::new("dump"), "--files".as_ref(), pipe.as_os_str()]).expect(3);
        fs::remove_file(pipe).unwrap();
    }

    let device = partition.join("00000000000000000700.log");
    symlink("/dev/zero", &device).unwrap();
    assert_not_read(&root, &device);

    fs::remove_file(device).unwrap();
    redrive(["replay", "/dev/zero"]).expect(3);

    let checkpoint = root.join("recovery-point-offset-checkpoint");
    mkfifo(&checkpoint, mode).unwrap();
    redrive(["replay", dir]).expect(3).warns(checkpoint.to_str().unwrap());
}

#[test]
fn linked_partitions_are_read_but_segments_linked_from_outside_are_not() {
    let temp = tempfile::tempdir().unwrap();
    let root = fs::canonicalize(temp.path()).unwrap();
    let inside = root.join("inside");
    let outside = root.join("outside");

    // Partition 0 has a segment that links to another directory.
    write_log(&inside, 0, &states(&[("mine", ONGOING)]));
    let foreign = write_log(&outside, 1, &states(&[("foreign", ONGOING)]));
    symlink(&foreign, inside.join("__transaction_state-0/00000000000000000900.log")).unwrap();

    // Partition 1 is itself a link.
    write_log(&outside, 4, &states(&[("moved", ONGOING)]));
    symlink(outside.join("__transaction_state-4"), inside.join("__transaction_state-1")).unwrap();

    // A link to a file in the same log directory is followed.
    let own = write_log(&inside, 3, &states(&[("mine", ONGOING)]));
    fs::create_dir(inside.join("__transaction_state-2")).unwrap();
    let name = "00000000000000000000.log";
    symlink(&own, inside.join("__transaction_state-2").join(name)).unwrap();

    let link = root.join("link");
    symlink(&inside, &link).unwrap();
    for dir in [&inside, &link] {
        let list = redrive(["list", "--format", "json", dir.to_str().unwrap()]).expect(1);
        assert!(!list.text().contains("foreign") && !list.stderr.contains("foreign"), "{}", list.text());
        let document = list.json();
        let numbers = |member: &str| {
            let rows = document[member].as_array().unwrap().iter();
            let mut numbers: Vec<_> = rows.map(|row| row["partition"].as_i64().unwrap()).collect();
            numbers.sort_unstable();
            numbers
        };
        assert_eq!((numbers("transactions"), numbers("refused")), (vec![1, 2, 3], vec![0]));
        assert!(document["refused"].as_array().unwrap().iter().all(|row| row["error"]["kind"] == "not-read"));
    }
}
