//! `redrive dump` on renamed files, missing files and directories.

use std::fs;

use crate::common::{ONGOING, PREPARE_COMMIT, Run, redrive, states, write_file, write_log};
use serde_json::json;

const OWN_FORMATS: [&str; 3] = ["text", "json", "ndjson"];

fn dump(files: &str, format: &str) -> Run {
    redrive(["dump", "--files", files, "--format", format])
}

#[test]
fn a_missing_file_exits_with_3_under_any_name() {
    let root = tempfile::tempdir().unwrap();
    for name in [
        "nope.log",
        "nope.index",
        "nope.timeindex",
        "nope.txnindex",
        "nope.snapshot",
        "nope.checkpoint",
        "nope",
    ] {
        let path = root.path().join(name).to_str().unwrap().to_owned();
        for format in OWN_FORMATS {
            let run = dump(&path, format).expect(3);
            assert!(run.stderr.starts_with(&format!("{path}: cannot be read: No such file")), "{run:?}");
            assert_eq!(run.stderr.lines().count(), 1, "{}", run.stderr);
        }
    }

    // Kafka's tool fails at the name before it looks for the file.
    let path = root.path().join("nope.log").to_str().unwrap().to_owned();
    dump(&path, "kafka").expect(1).warns("\"nope\" is not an offset");
}

#[test]
fn a_copied_log_is_dumped_under_any_name() {
    let root = tempfile::tempdir().unwrap();
    let mut batches = states(&[("a", ONGOING), ("b", PREPARE_COMMIT)]);
    batches[0].base_offset = 41;
    batches[1].base_offset = 42;
    let log = write_log(root.path(), 0, &batches);
    let copy = root.path().join("segment.log");
    fs::copy(&log, &copy).unwrap();
    let empty = root.path().join("empty.log");
    write_file(&empty, "");
    let snapshot = root.path().join("segment.checkpoint");
    fs::copy(&log, &snapshot).unwrap();

    let items = |path: &std::path::Path| {
        dump(path.to_str().unwrap(), "json").expect(0).json()["files"][0]["items"].as_array().unwrap().clone()
    };
    let named = items(&log);
    let copied = items(&copy);
    assert_eq!(named[0], json!({ "kind": "log", "logStartingOffset": 0 }), "the offset in the name");
    assert_eq!(copied[0], json!({ "kind": "log", "logStartingOffset": 41 }), "the offset of the first batch");
    assert_eq!((&named[1..], named.len()), (&copied[1..], 3));
    assert_eq!(items(&empty), [json!({ "kind": "log", "logStartingOffset": 0 })]);
    assert_eq!(items(&snapshot), named[1..], "the name does not tell the end");

    let text = dump(copy.to_str().unwrap(), "text").expect(0);
    assert_eq!(text.text().lines().filter(|line| line.starts_with("batch ")).count(), 2, "{}", text.text());

    let run = dump(copy.to_str().unwrap(), "kafka").expect(1);
    assert!(run.stderr.contains("\"segment\" is not an offset") && !run.text().contains("baseOffset"));
}

#[test]
fn an_index_without_a_base_offset_in_its_name_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| root.path().join(name).to_str().unwrap().to_owned();

    // Each index has one entry, whose offset is relative to the base offset.
    write_file(path("copy.index"), [0, 0, 0, 1, 0, 0, 0, 9]);
    write_file(path("copy.timeindex"), [0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 1]);
    for name in ["copy.index", "copy.timeindex"] {
        for format in OWN_FORMATS {
            dump(&path(name), format).expect(3).warns("its name is not an offset");
        }
        dump(&path(name), "kafka").expect(1).warns("\"copy\" is not an offset");
    }

    // A transaction index stores absolute offsets. An entry starts with its version, 0.
    let entry: Vec<u8> = [&[0, 0][..], &[7_i64, 3, 5, 6].map(i64::to_be_bytes).concat()].concat();
    write_file(path("copy.txnindex"), entry);
    let document = dump(&path("copy.txnindex"), "json").expect(0).json();
    assert_eq!(
        document["files"][0]["items"],
        json!([{
            "kind": "abortedTransaction", "producerId": 7, "firstOffset": 3, "lastOffset": 5, "lastStableOffset": 6
        }])
    );
    dump(&path("copy.txnindex"), "kafka").expect(1);
}

#[test]
fn an_empty_file_name_is_bad_usage_except_in_the_kafka_format() {
    let root = tempfile::tempdir().unwrap();
    let log = write_log(root.path(), 0, &states(&[("a", ONGOING)])).to_str().unwrap().to_owned();
    for files in ["", ",", ",,", &format!("{log},"), &format!(",{log}"), &format!("{log},,{log}")] {
        for format in OWN_FORMATS {
            let run = dump(files, format).expect(2);
            assert!(run.stdout.is_empty() && run.stderr.contains("empty name"), "{files:?}: {}", run.stderr);
        }
    }

    // As in Kafka's tool, where `String.split` drops trailing empty names.
    let ignored = "Ignoring unknown file \n";
    for (files, dumped, stderr) in [
        ("", vec![""], ignored),
        (",", vec![], ""),
        (&format!("{log},,"), vec![&*log], ""),
        (&format!("{log},,{log}"), vec![&*log, "", &*log], ignored),
        (&format!(",{log}"), vec!["", &*log], ignored),
    ] {
        let run = dump(files, "kafka").expect(0);
        let begun: Vec<_> = run.text().lines().filter_map(|line| line.strip_prefix("Dumping ")).collect();
        assert_eq!((begun, &*run.stderr), (dumped, stderr), "{files:?}");
    }
}

#[test]
fn directories_lists_and_server_properties_expand_to_segments() {
    let top = tempfile::tempdir().unwrap();
    let path = |name: &str| top.path().join(name).to_str().unwrap().to_owned();
    let logs = [0, 1].map(|n| write_log(path("volume/data").as_ref(), n, &states(&[("a", ONGOING)])));
    write_file(path("server.properties"), format!("log.dirs={}", path("volume/data")));

    let expected = dump(&format!("{},{}", logs[0].display(), logs[1].display()), "json").expect(0).json();
    let mixed = format!("{},{}", logs[0].display(), logs[1].parent().unwrap().display());
    for input in [path("volume"), path("volume/data"), path("server.properties"), mixed] {
        assert_eq!(
            redrive(["dump", &input, "--format", "JSON", "--max-bytes", "1M"]).expect(0).json(),
            expected
        );
    }

    // The comma in the name of an existing file is no separator.
    fs::copy(&logs[0], path("a,b.log")).unwrap();
    redrive(["dump", &path("a,b.log")]).expect(0).prints("batch baseOffset=0");

    for decoder in
        ["--cluster-metadata-decoder", "--remote-log-metadata-decoder", "--share-group-state-decoder"]
    {
        redrive(["dump", &path("volume"), decoder]).expect(2).warns("use kafka-dump-log");
    }

    logs.iter().for_each(|log| fs::remove_file(log).unwrap());
    write_file(path("volume/data/meta.properties"), "version=1");
    redrive(["dump", &path("volume/data")]).expect(3).warns("no segments");
}
