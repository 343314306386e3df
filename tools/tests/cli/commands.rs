//! The output of `replay`, `list` and `describe`, on the corpus and on small logs. Also the exit statuses that all
//! commands share, and the generated completions and man pages.

use std::fs;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::answers::command_names;
use crate::common::{
    COMPLETE_ABORT, COMPLETE_COMMIT, EMPTY, ONGOING, PREPARE_ABORT, PREPARE_COMMIT, batches, command, finish,
    listing, plain, redrive, states, value, write_file, write_log,
};
use redrive_tests::corpus::{self, Case, MapEntry};
use redrive_tests::logs::TransactionValue;
use serde_json::{Value, json};

fn first_dir(case: &Case) -> &Path {
    &case.data_dirs[0]
}

fn ids(rows: &[Value]) -> Vec<&str> {
    rows.iter().map(|row| row["transactionalId"].as_str().expect("an id")).collect()
}

/// The expected row of `list`, with Kafka's field names in place of the oracle's.
fn expected_row(entry: &MapEntry) -> Value {
    let partitions: Vec<Value> = entry
        .partitions
        .iter()
        .flatten()
        .map(|(topic, ids)| json!({ "topic": topic, "partitionIds": ids }))
        .collect();
    json!({
        "partition": entry.partition,
        "offset": entry.offset,
        "valueVersion": entry.value_version,
        "transactionalId": entry.id,
        "producerId": entry.producer_id,
        "previousProducerId": entry.previous_producer_id,
        "nextProducerId": entry.next_producer_id,
        "producerEpoch": entry.producer_epoch,
        "nextProducerEpoch": entry.next_producer_epoch,
        "transactionTimeoutMs": entry.timeout_ms,
        "transactionStatus": entry.state,
        "transactionPartitions": partitions,
        "transactionLastUpdateTimestampMs": entry.last_update_ms,
        "transactionStartTimestampMs": entry.start_ms,
        "clientTransactionVersion": entry.client_transaction_version,
    })
}

#[test]
fn list_equals_kafkas_map_for_every_corpus_case() {
    let mut compared = 0;
    for case in corpus::cases() {
        let run =
            redrive(["list".as_ref(), first_dir(&case).as_os_str(), "--format".as_ref(), "ndjson".as_ref()]);
        let Some(mut map) = case.map() else {
            // The case has no transaction log to list.
            run.expect(3);
            continue;
        };
        map.sort_by(|a, b| (a.partition, a.id.as_bytes()).cmp(&(b.partition, b.id.as_bytes())));
        let rows = run.expect(0).lines();
        assert_eq!(rows.len(), map.len(), "{}", case.name);

        for (row, entry) in rows.iter().zip(&map) {
            assert_eq!(*row, expected_row(entry), "{}", case.name);
        }
        let document = redrive(["list", "--format", "json", "--", &first_dir(&case).to_string_lossy()]);
        let document = document.expect(0).json();
        assert_eq!(document["transactions"], Value::Array(rows), "{}", case.name);
        assert_eq!(document["refused"], json!([]));
        compared += 1;
    }
    assert!(compared >= 20, "{compared} cases with a map");
}

#[test]
fn replay_counts_equal_those_of_the_corpus() {
    let mut compared = 0;
    for case in corpus::cases() {
        let Some(counts) = case.info.get("transactionLog").filter(|counts| counts.is_object()) else {
            continue;
        };
        let run =
            redrive(["replay", "--format", "json", "--threads", "3", &first_dir(&case).to_string_lossy()]);
        let document = run.expect(0).json();
        let partitions = document["partitions"].as_array().expect("a list of partitions");
        let sum =
            |member: &str| partitions.iter().map(|p| p[member].as_u64().expect("a number")).sum::<u64>();
        for (corpus_field, field) in [
            ("segments", "segments"),
            ("batches", "batches"),
            ("emptyBatches", "emptyBatches"),
            ("records", "records"),
            ("tombstoneRecords", "tombstones"),
            ("offsetGaps", "gaps"),
            ("idsInMap", "ids"),
        ] {
            // The corpus counts gaps between records, the engine those between batches.
            if corpus_field == "offsetGaps" && counts["batches"] != counts["records"] {
                continue;
            }
            if let Some(expected) = counts.get(corpus_field).and_then(Value::as_u64) {
                assert_eq!(sum(field), expected, "{corpus_field} of {}", case.name);
                if document.get(field).is_some() {
                    assert_eq!(document[field], expected, "{corpus_field} of {}", case.name);
                }
                compared += 1;
            }
        }
        let by_state = document["byState"].as_object().expect("counts by state");
        assert_eq!(by_state.len(), 8, "every state is listed, even without ids");

        let mut expected = counts["idsPerState"].as_object().expect("ids per state").clone();
        for (state, ids) in by_state {
            assert_eq!(*ids, expected.remove(state).unwrap_or(json!(0)), "{state} of {}", case.name);
        }
        assert!(expected.is_empty(), "{expected:?}");
        let pending =
            by_state["PrepareCommit"].as_u64().unwrap() + by_state["PrepareAbort"].as_u64().unwrap();
        assert_eq!(document["pendingCompletion"], pending);
        assert_eq!(document["partitionsLoaded"], partitions.len());
        assert_eq!(document["partitionsRefused"], 0);
    }
    assert!(compared > 100, "{compared} counts compared");
}

#[test]
fn json_fields_keep_their_order() {
    let run =
        redrive(["list", "--limit", "1", "--format", "ndjson", "--state", "ongoing", &plain()]).expect(0);
    let members = [
        "partition",
        "offset",
        "valueVersion",
        "transactionalId",
        "producerId",
        "previousProducerId",
        "nextProducerId",
        "producerEpoch",
        "nextProducerEpoch",
        "transactionTimeoutMs",
        "transactionStatus",
        "transactionPartitions",
        "transactionLastUpdateTimestampMs",
        "transactionStartTimestampMs",
        "clientTransactionVersion",
    ];
    let positions: Vec<_> = members.iter().map(|member| run.text().find(&format!("\"{member}\":"))).collect();
    assert!(positions.iter().all(Option::is_some) && positions.is_sorted(), "{}", run.text());
}

#[test]
fn the_summary_shows_state_counts_and_the_next_command() {
    let run = redrive(["replay", &plain()]).expect(0);
    run.prints("__transaction_state  50 partitions")
        .prints("loaded 50 of 50 partitions in")
        .prints("ids 5,000    records 39,681 (87 % superseded)")
        .prints("pending completion  none")
        .prints("Ongoing 16 · oldest ");

    let prepared = corpus::case("txn-state-prepared");
    let dir = first_dir(&prepared).to_string_lossy().into_owned();
    let run = redrive(["replay", &dir]).expect(0);
    run.prints("PrepareCommit 12 · PrepareAbort 18");

    let command = run.text().lines().find(|line| line.contains("redrive list")).expect("the next command");
    assert!(command.contains("--state PrepareCommit --state PrepareAbort"), "{command}");
    let list =
        redrive(["list", "--state", "PrepareCommit", "--state", "PrepareAbort", "--format", "ndjson", &dir]);
    assert_eq!(list.expect(0).lines().len(), 12 + 18);

    let run = redrive(["replay", "--format", "ndjson", &plain()]).expect(0);
    assert_eq!(run.lines().len(), 50, "a line for each partition");
}

#[test]
fn a_tolerated_torn_tail_is_reported_and_is_not_an_error() {
    let case = corpus::case("unclean-torn-txn-state");
    let dir = first_dir(&case).to_string_lossy().into_owned();
    let run = redrive(["replay", &dir]).expect(0);
    run.prints("torn tail");
    run.prints("byte 137,005");

    let tail =
        redrive(["replay", "--format", "json", &dir]).expect(0).json()["partitions"][0]["tail"].clone();
    assert_eq!(tail["offset"], 1074);
    assert_eq!(tail["position"], 137_005);
    assert_eq!(tail["bytes"], 70);

    let run = redrive(["describe", &dir, "id-0", "--history", "--format", "ndjson"]).expect(0);
    run.warns("torn append");
    assert!(!run.lines().is_empty());
}

/// Three ids in partition 0; in partition 1 the second of three batches has a wrong CRC.
/// Returns the segment and the byte position of that batch.
fn write_damaged_log(root: &Path) -> (String, u64) {
    write_log(root, 0, &states(&[("a", ONGOING), ("b", PREPARE_COMMIT), ("c", COMPLETE_COMMIT)]));
    let mut second = states(&[("d", EMPTY), ("e", PREPARE_ABORT), ("f", COMPLETE_ABORT)]);
    let position = second[0].encode().len() as u64;
    second[1].crc_flip = 1;
    let segment = write_log(root, 1, &second).canonicalize().unwrap();
    (segment.display().to_string(), position)
}

#[test]
fn a_refused_partition_is_reported_with_its_offset_and_position() {
    let root = tempfile::tempdir().unwrap();
    let (path, position) = write_damaged_log(root.path());
    let dir = root.path().to_str().unwrap();

    let document = redrive(["replay", "--format", "json", dir]).expect(1).json();
    assert_eq!(document["partitionsLoaded"], 1);
    assert_eq!(document["partitionsRefused"], 1);
    assert_eq!(document["ids"], 3, "a refused partition gives none");

    let refused = &document["partitions"][1];
    assert_eq!(refused["partition"], 1);
    assert_eq!(refused["outcome"], "refused");

    let error = &refused["error"];
    assert_eq!(error["kind"], "corrupt");
    assert_eq!(error["path"], json!(path));
    assert_eq!(error["offset"], 1);
    assert_eq!(error["position"], json!(position));
    assert_eq!(error["transactionalId"], "e");
    assert!(error["reason"].as_str().unwrap().starts_with("CRC does not match: stored 0x"), "{error}");
    assert!(error["broker"].as_str().unwrap().contains("a broker"), "{error}");

    let text = redrive(["replay", dir]).expect(1);
    text.prints("loaded 1 of 2")
        .prints("__transaction_state-1  CRC does not match")
        .prints(&path)
        .prints("transactional id e");
    text.prints(&format!("offset 1  byte {position}"));
}

#[test]
fn list_and_describe_report_a_refused_partition_and_show_the_others() {
    let root = tempfile::tempdir().unwrap();
    let (path, position) = write_damaged_log(root.path());
    let dir = root.path().to_str().unwrap();

    let list = redrive(["list", "--format", "ndjson", dir]).expect(1);
    assert_eq!(ids(&list.lines()), ["a", "b", "c"]);
    assert_eq!(list.stderr.lines().count(), 1, "{}", list.stderr);
    assert!(
        list.stderr.starts_with("redrive: __transaction_state-1 was refused: ")
            && list.stderr.contains(&path)
    );

    let list = redrive(["list", "--format", "json", dir]).expect(1).json();
    assert_eq!(list["refused"][0]["error"]["position"], position);

    redrive(["describe", dir, "d"]).expect(1).warns("partitions were refused that may hold it");
    redrive(["describe", dir, "a"]).expect(1).prints("Ongoing");

    let run = redrive(["describe", dir, "d", "f", "--history", "--format", "ndjson"]).expect(1);
    assert_eq!(ids(&run.lines()), ["d"], "a history ends where the log is damaged");
}

#[test]
fn a_lenient_replay_skips_only_the_corrupt_batch() {
    let root = tempfile::tempdir().unwrap();
    let (_, position) = write_damaged_log(root.path());
    let dir = root.path().to_str().unwrap();

    let lenient = redrive(["replay", "--lenient", "--format", "json", dir]).expect(1).json();
    assert_eq!(lenient["lenient"], true);
    assert_eq!(lenient["ids"], 5);
    assert_eq!(lenient["partitions"][1]["skipped"]["batches"], 1);
    assert_eq!(lenient["partitions"][1]["skipped"]["places"][0]["position"], position);
    redrive(["replay", "--lenient", dir]).expect(1).prints("skipped      __transaction_state-1");

    // The intact partition needs no leniency.
    redrive(["replay", "--partition", "0", dir]).expect(0);
}

#[test]
fn filters_select_the_matching_ids() {
    let root = tempfile::tempdir().unwrap();
    let now_ms = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis()).unwrap();
    const HOUR_MS: i64 = 3_600_000;
    let started = |status, producer_id, start_ms: i64| TransactionValue {
        producer_id,
        start_timestamp_ms: start_ms,
        last_update_timestamp_ms: now_ms,
        ..value(status)
    };

    let never_started = TransactionValue { last_update_timestamp_ms: now_ms - 5 * HOUR_MS, ..value(0) };
    write_log(
        root.path(),
        0,
        &batches(&[
            (b"pay-2", Some(started(ONGOING, 7, now_ms - 3 * HOUR_MS))),
            (b"pay-1", Some(started(PREPARE_COMMIT, 8, now_ms - HOUR_MS))),
            (b"etl", Some(started(COMPLETE_COMMIT, 9, now_ms + HOUR_MS))),
            (b"gone", Some(value(ONGOING))),
            (b"gone", None),
        ]),
    );
    write_log(root.path(), 1, &batches(&[(b"idle", Some(never_started))]));

    let dir = root.path().to_str().unwrap();
    let listed = |filters: &[&str]| {
        let run = redrive(["list", "--format", "ndjson", dir].iter().chain(filters)).expect(0);
        ids(&run.lines()).join(" ")
    };

    assert_eq!(listed(&[]), "etl pay-1 pay-2 idle");
    assert_eq!(listed(&["--state", "ONGOING"]), "pay-2");
    assert_eq!(listed(&["--state", "Empty", "--state", "PrepareCommit"]), "pay-1 idle");
    assert_eq!(listed(&["--id-pattern", "pay-."]), "pay-1 pay-2");
    assert_eq!(listed(&["--id-pattern", "pay"]), "");
    assert_eq!(listed(&["--producer-id", "9"]), "etl");
    assert_eq!(listed(&["--topic-partition", "orders-3"]), "pay-1 pay-2");
    assert_eq!(listed(&["--topic-partition", "orders-1"]), "");
    assert_eq!(listed(&["--older-than", "2h"]), "pay-2 idle");
    assert_eq!(listed(&["--older-than", "30m"]), "pay-1 pay-2 idle");
    assert_eq!(listed(&["--partition", "1"]), "idle");
    assert_eq!(listed(&["--limit", "2"]), "etl pay-1");
    assert_eq!(listed(&["--limit", "0"]), "");
    assert_eq!(listed(&["--state", "ongoing", "--older-than", "4h"]), "");

    // The first row is `etl`: partition, offset, state, producer id, epoch, and a time in the future ("in ...").
    let table = redrive(["list", dir]).expect(0);
    let first = table.text().lines().nth(1).unwrap();
    assert_eq!(
        first.split_whitespace().collect::<Vec<_>>()[..6],
        ["0", "2", "CompleteCommit", "9", "0", "in"]
    );
    assert!(table.text().ends_with("4 of 4 ids\n"));
}

#[test]
fn describe_shows_every_field_and_the_history() {
    let root = tempfile::tempdir().unwrap();

    // Tag 4 is the last producer epoch, which the JSON also lists as a raw tag. Tag 9 is unknown.
    let tagged = TransactionValue { tags: vec![(4, vec![0, 7]), (9, b"new".to_vec())], ..value(ONGOING) };
    let path = write_log(
        root.path(),
        0,
        &batches(&[
            (b"a", Some(value(EMPTY))),
            (b"gone", Some(value(EMPTY))),
            (b"a", Some(tagged)),
            (b"gone", None),
        ]),
    );

    let dir = root.path().to_str().unwrap();
    let run = redrive(["describe", dir, "a"]).expect(0);
    run.prints("Ongoing")
        .prints("orders-0,3")
        .prints("producer id                 1000")
        .prints("1 min (60000 ms)")
        .prints("last producer epoch         7")
        .prints("tag 9, base64 bmV3");
    assert!(!run.text().contains("tag 4"));

    let document = redrive(["describe", dir, "a", "b", "--format", "json"]).expect(1).json();
    assert_eq!(document["transactions"][0]["lastProducerEpoch"], 7);
    let unknown = json!([{ "tag": 4, "data": "AAc=" }, { "tag": 9, "data": "bmV3" }]);
    assert_eq!(document["transactions"][0]["unknownTaggedFields"], unknown);
    assert_eq!(document["missing"], json!([{ "transactionalId": "b" }]));

    let run = redrive(["describe", dir, "b"]).expect(1);
    assert!(run.stderr.starts_with("redrive: there is no transactional id b: it never existed"), "{run:?}");

    let history =
        redrive(["describe", dir, "a", "gone", "--history", "--format", "ndjson"]).expect(0).lines();
    let seen: Vec<_> = history
        .iter()
        .map(|row| (row["offset"].as_i64(), row["tombstone"].as_bool(), row["transactionStatus"].as_str()))
        .collect();
    assert_eq!(
        seen,
        [
            (Some(0), Some(false), Some("Empty")),
            (Some(2), Some(false), Some("Ongoing")),
            (Some(1), Some(false), Some("Empty")),
            (Some(3), Some(true), None),
        ]
    );
    assert_eq!(history[0]["path"], fs::canonicalize(path).unwrap().to_str().unwrap());
    assert_eq!(history[0]["position"], 0);
    assert_eq!(history[0]["timestamp"], 1_700_000_000_000_i64);

    let text = redrive(["describe", dir, "gone", "--history"]).expect(0);
    text.prints("tombstone");
    text.prints("not in the map");

    let document = redrive(["describe", dir, "gone", "--history", "--format", "json"]).expect(0).json();
    assert_eq!(document["history"].as_array().unwrap().len(), 2);
    assert_eq!(document["transactions"], json!([]));
}

#[test]
fn histories_end_in_the_state_that_the_list_shows() {
    let rows = redrive(["list", "--format", "ndjson", "--partition", "7", &plain()]).expect(0).lines();
    let wanted: Vec<_> = ids(&rows).into_iter().take(20).collect();
    let args = ["describe", "--partition", "7", "--history", "--format", "ndjson", &plain()];
    let history = redrive(args.iter().chain(&wanted)).expect(0).lines();
    for row in rows.iter().take(20) {
        let last = history.iter().rfind(|record| record["transactionalId"] == row["transactionalId"]);
        let last = last.expect("a record of every id");
        for member in row.as_object().unwrap().keys() {
            assert_eq!(last[member], row[member], "{member} of {row}");
        }
    }
    assert!(history.len() > 20, "{} records", history.len());
}

#[test]
fn bad_usage_exits_with_2() {
    let dir = plain();
    for args in [
        vec![],
        vec!["nonsense"],
        vec!["replay"],
        vec!["replay", "--threads", "0", &dir],
        vec!["replay", "--io", "fastest", &dir],
        vec!["replay", "--partition", "-1", &dir],
        vec!["list", "--state", "Open", &dir],
        vec!["list", "--id-pattern", "(", &dir],
        vec!["list", "--older-than", "soon", &dir],
        vec!["list", "--topic-partition", "orders", &dir],
        vec!["describe", &dir],
        vec!["completions", "dos"],
        vec!["man", "nonsense"],
    ] {
        let run = redrive(&args).expect(2);
        assert!(run.stdout.is_empty() && !run.stderr.is_empty(), "{args:?}");
    }
}

#[test]
fn help_and_version_go_to_standard_output_and_exit_with_0() {
    for args in [vec!["--help"], vec!["--version"], vec!["list", "--help"], vec!["help", "replay"]] {
        let run = redrive(&args).expect(0);
        assert!(!run.stdout.is_empty() && run.stderr.is_empty(), "{args:?}");
    }
}

#[test]
fn unreadable_input_exits_with_3() {
    let root = tempfile::tempdir().unwrap();
    let empty = root.path().to_str().unwrap();
    let missing = root.path().join("missing");
    let file = root.path().join("file");
    write_file(&file, "text");
    let missing = missing.to_str().unwrap();
    let file = file.to_str().unwrap();
    let dir = plain();
    for (args, part) in [
        (vec!["replay", missing], "missing"),
        (vec!["replay", empty], "is not a Kafka log directory"),
        (vec!["replay", file], "file"),
        (
            vec!["list", &dir, "--partition", "7", "--partition", "99"],
            "no partition 99 of topic \"__transaction_state\" in",
        ),
        (vec!["replay", "--partition", "99", "--partition", "50", &dir], "no partitions 50, 99 of topic"),
        (vec!["list", &dir, "--topic", "orders"], "\"orders\""),
        (vec!["describe", missing, "a"], "missing"),
        (vec!["dump", "--files", missing], "missing"),
    ] {
        let run = redrive(&args).expect(3);
        run.warns(part);
        if args[0] != "dump" {
            assert!(run.stderr.starts_with("redrive: ") && run.stderr.lines().count() == 1);
            assert!(run.stdout.is_empty(), "{args:?}");
        }
    }
}

#[test]
fn unwritable_output_exits_with_3() {
    let dir = plain();
    let full = || fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
    for args in [vec!["replay", &dir], vec!["list", &dir], vec!["man"]] {
        let output = command().args(&args).stdout(full()).output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(3), "{stderr}");
        assert!(stderr.starts_with("redrive: cannot write to standard output: "), "{stderr}");
        assert!(stderr.ends_with("; free some space\n"), "{stderr}");
    }

    let parent = tempfile::tempdir().unwrap();
    let run = redrive(["profile", &dir, "--out", parent.path().join("no/such").to_str().unwrap()]).expect(3);
    assert!(run.stderr.ends_with("; create the missing directory\n"), "{}", run.stderr);
}

#[test]
fn several_directories_and_single_partitions_are_read() {
    let root = tempfile::tempdir().unwrap();
    let one = root.path().join("one");
    let two = root.path().join("two");
    write_log(&one, 0, &states(&[("a", ONGOING)]));
    write_log(&two, 1, &states(&[("b", ONGOING)]));
    let one = one.to_str().unwrap();
    let two = two.to_str().unwrap();
    let rows = redrive(["list", "--format", "ndjson", one, two, one]).expect(0).lines();
    assert_eq!(ids(&rows), ["a", "b"]);

    let rows = redrive(["describe", "--log-dir", two, "--format", "ndjson", one, "b", "a"]).expect(0).lines();
    assert_eq!(ids(&rows), ["b", "a"]);
    let single = format!("{two}/__transaction_state-1");
    assert_eq!(redrive(["replay", "--format", "json", &single]).expect(0).json()["ids"], 1);
}

#[test]
fn read_only_commands_leave_the_directory_unchanged() {
    let root = tempfile::tempdir().unwrap();
    let case = corpus::case("unclean-torn-txn-state");
    let dir = case.copy_to(root.path()).unwrap().remove(0);
    let log = dir.join("__transaction_state-0/00000000000000000000.log");
    let before = listing(root.path());
    let dir = dir.to_str().unwrap();
    let log = log.to_str().unwrap();
    for args in [
        vec!["replay", dir],
        vec!["replay", "--lenient", "--io", "pread", dir],
        vec!["list", dir],
        vec!["describe", "--history", dir, "id-1"],
        vec!["dump", "--files", log, "--transaction-log-decoder"],
        vec!["dump", "--files", &log.replace(".log", ".timeindex")],
    ] {
        let run = finish(command().args(&args).current_dir(root.path()));
        assert!(run.code.is_some_and(|code| code < 2), "{args:?}: {}", run.stderr);
    }
    assert_eq!(listing(root.path()), before);
}

#[test]
fn completions_are_generated_for_every_shell() {
    for shell in ["bash", "elvish", "fish", "powershell", "zsh"] {
        let run = redrive(["completions", shell]).expect(0);
        assert!(run.text().contains("older-than"), "{shell}");
    }
}

#[test]
fn man_pages_are_generated_for_every_command() {
    redrive(["man", "list"]).expect(0).prints(".TH").prints("older\\-than");
    let root = tempfile::tempdir().unwrap();
    let out = root.path().join("man");
    let run = redrive(["man", "--out", out.to_str().unwrap()]).expect(0);
    assert!(run.stdout.is_empty());

    let names: Vec<_> = listing(&out).into_iter().map(|(path, ..)| path).collect();
    let pages = command_names().into_iter().map(|name| out.join(format!("redrive-{name}.1")));
    let mut expected = Vec::from_iter(pages);
    expected.push(out.join("redrive.1"));
    expected.sort();
    assert_eq!(names, expected);
}
