//! `redrive verify`: coordinator state, checked against the data partitions.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use redrive_tests::corpus;
use redrive_tests::files::{copy_tree, files_in};
use redrive_tests::logs::{BatchSpec, CONTROL, TransactionValue};
use serde_json::{Value, json};

use crate::common::{
    COMMIT, COMPLETE_COMMIT, LOG_OVERHEAD, ONGOING, PREPARE_COMMIT, Run, batches, data, edit_file, hold,
    redrive, write_log, write_topic,
};
use crate::find_hanging::transaction;

/// The timestamp of all records in these tests.
const TIME: i64 = 1_700_000_000_000;

/// Findings about single files, which these tests ignore.
const FILE_KINDS: [&str; 5] =
    ["preallocated", "missing-indexes", "torn-tail", "left-out", "snapshot-beyond-log"];

const NO_FINDINGS: [&str; 0] = [];

fn verify(roots: &[&Path], args: &[&str]) -> Run {
    let roots = roots.iter().map(|root| root.to_str().expect("text"));
    redrive(["verify", "--format", "ndjson"].into_iter().chain(roots).chain(args.iter().copied()))
}

/// The findings of a run, except those about single files.
fn found(run: &Run) -> Vec<Value> {
    run.lines().into_iter().filter(|line| !FILE_KINDS.iter().any(|kind| line["kind"] == *kind)).collect()
}

/// The severity and kind of each of those findings, as in "error hanging-transaction".
fn kinds(run: &Run) -> Vec<String> {
    found(run).iter().map(|line| format!("{} {}", line["severity"], line["kind"]).replace('"', "")).collect()
}

/// Directories of one broker, and of all brokers of the cluster.
#[test]
fn real_directories_have_errors_only_if_a_transaction_hangs() {
    let mut checked = 0;
    for case in corpus::cases() {
        let dirs: Vec<_> = case.data_dirs.iter().map(|dir| &**dir).collect();
        let mut choices = vec![&dirs[..1], &dirs[..], &dirs[dirs.len() - 1..]];
        // A case with one broker has only one choice.
        choices.dedup();
        for some in choices {
            let run = verify(some, &[]);

            // Skipped markers show only with both brokers: one has the coordinator, and the other the data.
            let is_wrong =
                case.name == "data-hanging" || case.name == "txn-state-markers-skipped" && some.len() == 2;
            let errors: Vec<_> = found(&run).into_iter().filter(|line| line["severity"] == "error").collect();
            assert_eq!(errors.is_empty(), !is_wrong, "{} {errors:?}", case.name);
        }
        checked += 1;
    }
    assert!(checked > 26, "{checked} cases");
}

#[test]
fn hanging_transactions_are_those_of_find_hanging() {
    let case = corpus::case("txn-state-markers-skipped");
    let dirs: Vec<_> = case.data_dirs.iter().map(|dir| &**dir).collect();
    let locations = |lines: Vec<Value>| -> BTreeSet<String> {
        let of_kind = lines.into_iter().filter(|line| line["kind"] == "hanging-transaction");
        let names = ["path", "offset", "producerId", "producerEpoch", "transactionalId"];
        of_kind.map(|line| names.map(|name| line[name].to_string()).join(" ")).collect()
    };

    let arguments = ["find-hanging", "--format", "ndjson"].into_iter();
    let hanging = redrive(arguments.chain(dirs.iter().map(|dir| dir.to_str().expect("text")))).expect(1);
    let hanging = locations(hanging.lines());
    assert!(hanging.len() > 10);
    assert_eq!(locations(verify(&dirs, &[]).expect(1).lines()), hanging);
}

/// The corpus has a marker for a producer id that was never issued. Its offset comes from `kafka-dump-log`.
#[test]
fn a_stray_marker_is_found_at_its_offset() {
    let case = corpus::case("data-hanging");
    let dump = case.oracle_text("dump/hang-1/00000000000000000000.log.txt").expect("a dump");
    let stray = dump.lines().find(|line| line.contains("producerId: 987654 ")).expect("a marker");
    let offset: i64 = stray.split(' ').nth(1).and_then(|offset| offset.parse().ok()).expect("an offset");
    let run = verify(&[&case.data_dirs[0]], &[]).expect(1);
    let strays: Vec<_> =
        found(&run).into_iter().filter(|line| line["kind"] == "marker-without-transaction").collect();
    let [finding] = &strays[..] else { panic!("{strays:?}") };
    assert_eq!(finding["topic"], "hang");
    assert_eq!(finding["partition"], 1);
    assert_eq!(finding["offset"], json!(offset));
    assert_eq!(finding["producerId"], 987_654);

    let text = redrive(["verify", case.data_dirs[0].to_str().expect("text")]).expect(1);
    text.prints("  2 open transactions checked against the coordinators\n");
    assert!(text.text().ends_with("  2 errors, 1 note\n"), "{}", text.text());
}

/// The byte position of the last control batch of a segment.
fn last_marker_position(segment: &[u8]) -> usize {
    let mut position = 0;
    let mut marker = None;
    while position < segment.len() {
        let batch = &segment[position..];
        let length = u32::from_be_bytes(batch[8..12].try_into().unwrap());
        let attributes = i16::from_be_bytes(batch[21..23].try_into().unwrap());
        if attributes & CONTROL != 0 {
            marker = Some(position);
        }
        position += LOG_OVERHEAD + length as usize;
    }
    marker.unwrap_or(0)
}

/// Truncates a real broker's partition at its last marker.
#[test]
fn a_lost_marker_leaves_its_transaction_hanging() {
    let dir = tempfile::tempdir().unwrap();
    let root = &corpus::case("unclean-stop").copy_to(dir.path()).unwrap()[0];
    assert_eq!(kinds(&verify(&[root], &[]).expect(0)), NO_FINDINGS);

    let last = files_in(&root.join("events-0"), "log").pop().unwrap();
    edit_file(last, |bytes| bytes.truncate(last_marker_position(bytes)));

    let run = verify(&[root], &[]).expect(1);
    assert_eq!(kinds(&run), ["error hanging-transaction"], "{}", run.text());
}

#[test]
fn an_id_outside_the_partition_of_its_hash_is_misplaced() {
    let root = tempfile::tempdir().unwrap();
    // By Kafka's hash txn-0 belongs in partition 1 of 2, and the others in 0.
    let id = |id: &'static [u8]| (id, Some(transaction(COMPLETE_COMMIT, 7, None)));
    let others = [id(b"txn-1"), id(b"order-service-7")];
    write_log(root.path(), 0, &batches(&others));
    write_log(root.path(), 1, &batches(&[id(b"txn-0")]));
    assert_eq!(kinds(&verify(&[root.path()], &[]).expect(0)), NO_FINDINGS);

    let misplaced = [&others[..], &[id(b"txn-0")]].concat();
    write_log(root.path(), 0, &batches(&misplaced));
    let run = verify(&[root.path()], &[]).expect(1);
    let [finding] = &found(&run)[..] else { panic!("{}", run.text()) };
    assert_eq!(finding["kind"], "misplaced-id");
    assert_eq!(finding["severity"], "error");
    assert_eq!(finding["partition"], 0);
    assert_eq!(finding["offset"], 2);
    assert_eq!(finding["transactionalId"], "txn-0");
    assert_eq!(finding["expectedPartition"], 1);
    assert_eq!(finding["partitionCount"], 2);

    let message = finding["message"].as_str().expect("text");
    assert!(message.contains("partition 1 of 2 (assumed; "), "{message}");
    // An expired id is not misplaced.
    write_log(root.path(), 0, &batches(&[&misplaced[..], &[(b"txn-0", None)]].concat()));
    verify(&[root.path()], &[]).expect(0);

    // These ids fit a count of 97, and the real count is unknown.
    write_log(root.path(), 0, &batches(&[id(b"a")]));
    write_log(root.path(), 1, &batches(&[id(b"b")]));
    verify(&[root.path()], &[]).expect(0);
    let run = verify(&[root.path()], &["--transaction-partitions", "2"]).expect(1);
    run.prints("partition 1 of 2 (set by --transaction-partitions)");
}

#[test]
fn the_partition_count_of_a_partial_log_is_inferred_from_its_ids() {
    // The ids show that these are two of fifty partitions.
    let part = tempfile::tempdir().unwrap();
    for name in ["__transaction_state-3", "__transaction_state-17"] {
        copy_tree(&corpus::plain_data_dir().join(name), &part.path().join(name)).unwrap();
    }
    assert_eq!(kinds(&verify(&[part.path()], &[]).expect(0)), NO_FINDINGS);
    verify(&[part.path()], &["--transaction-partitions", "50"]).expect(0);
    let run = verify(&[part.path()], &["--transaction-partitions", "49"]).expect(1);
    assert_eq!(found(&run).len(), 40, "twenty of each partition");
    run.prints("more errors and 0 more notes");

    // With one partition renamed, no count fits.
    fs::rename(part.path().join("__transaction_state-3"), part.path().join("__transaction_state-4")).unwrap();
    assert_eq!(kinds(&verify(&[part.path()], &[]).expect(0)), ["note partition-count-unknown"]);
    verify(&[part.path()], &["--transaction-partitions", "0"]).expect(2);
}

#[test]
fn a_marker_of_an_unknown_producer_or_epoch_is_reported() {
    let root = tempfile::tempdir().unwrap();
    let kinds_with = |ids: &[BatchSpec]| {
        write_log(root.path(), 0, ids);
        kinds(&verify(&[root.path()], &["--transaction-partitions", "1"]))
    };

    // The marker has producer id 7 and epoch 1.
    write_topic(root.path(), "orders-0", &[data(0, 7, &["a"]), BatchSpec::marker(1, 7, 1, COMMIT, 0)]);
    let completed_by = |producer_id, epoch| {
        Some(TransactionValue { producer_epoch: epoch, ..transaction(4, producer_id, None) })
    };
    assert_eq!(kinds_with(&batches(&[(b"a", completed_by(7, 1))])), NO_FINDINGS);
    assert_eq!(kinds_with(&batches(&[(b"a", completed_by(7, 0))])), ["error marker-without-transaction"]);
    assert_eq!(kinds_with(&batches(&[(b"a", completed_by(8, 0))])), ["error marker-without-transaction"]);

    // The id had it before, or expired.
    assert_eq!(
        kinds_with(&batches(&[
            (b"a", completed_by(7, 1)),
            (b"a", completed_by(8, 0)),
            (b"a", completed_by(9, 0))
        ])),
        NO_FINDINGS
    );
    assert_eq!(
        kinds_with(&batches(&[(b"a", completed_by(7, 1)), (b"a", None), (b"b", completed_by(8, 0))])),
        NO_FINDINGS
    );

    // Compaction may have removed its record.
    let mut cleaned = batches(&[(b"b", completed_by(8, 0)), (b"c", completed_by(9, 0))]);
    cleaned[1].base_offset = 5;
    assert_eq!(kinds_with(&cleaned), ["note marker-without-transaction"]);

    // Another broker may have it: so few ids do not establish the partition count.
    write_log(root.path(), 0, &batches(&[(b"b", completed_by(8, 0))]));
    assert_eq!(kinds(&verify(&[root.path()], &[]).expect(0)), NO_FINDINGS);
    assert_eq!(kinds(&verify(&[root.path()], &["--transaction-partitions", "2"]).expect(0)), NO_FINDINGS);

    // Likewise for an open transaction.
    write_topic(root.path(), "orders-0", &[data(0, 7, &["a"])]);
    let run = redrive(["verify", root.path().to_str().expect("text")]).expect(0);
    run.prints("1 open transaction checked against the coordinators, 1 undecided");

    let run = verify(&[root.path()], &["--transaction-partitions", "1"]).expect(1);
    assert_eq!(kinds(&run), ["error hanging-transaction"]);
}

#[test]
fn a_transaction_without_its_records_or_marker_is_a_note() {
    let root = tempfile::tempdir().unwrap();
    let kinds_with = |ids: &[(&[u8], Option<TransactionValue>)]| {
        write_log(root.path(), 0, &batches(ids));
        kinds(&verify(&[root.path()], &[]).expect(0))
    };
    let ended = [data(0, 7, &["a"]), BatchSpec::marker(1, 7, 0, COMMIT, 0)];
    write_topic(root.path(), "orders-0", &ended);
    let state = |status, epoch, partition| TransactionValue {
        producer_epoch: epoch,
        start_timestamp_ms: TIME,
        ..transaction(status, 7, partition)
    };

    let here = Some(("orders", 0));
    let elsewhere = Some(("orders", 1));
    assert_eq!(kinds_with(&[(b"a", Some(state(ONGOING, 0, here)))]), ["note ongoing-without-data"]);
    assert_eq!(
        kinds_with(&[(b"a", Some(state(ONGOING, 0, elsewhere)))]),
        NO_FINDINGS,
        "that partition is not in the input"
    );

    // The partition has a marker only for epoch 0.
    let completed = |epoch, partition| {
        let decided = state(PREPARE_COMMIT, epoch, partition);
        let done = state(COMPLETE_COMMIT, epoch, None);
        [(&b"a"[..], Some(decided)), (&b"a"[..], Some(done))]
    };
    assert_eq!(kinds_with(&completed(0, here)), NO_FINDINGS);
    assert_eq!(kinds_with(&completed(1, here)), ["note completed-without-marker"]);
    assert_eq!(kinds_with(&completed(1, elsewhere)), NO_FINDINGS);
    assert_eq!(kinds_with(&completed(1, here)[..1]), NO_FINDINGS, "it is still being completed");

    // The data partition was copied before the commit.
    let older = ended.map(|batch| BatchSpec { base_timestamp: TIME - 1, ..batch });
    write_topic(root.path(), "orders-0", &older);
    assert_eq!(kinds_with(&completed(1, here)), NO_FINDINGS);
}

#[test]
fn the_cross_check_is_skipped_for_partial_or_live_input() {
    let dir = tempfile::tempdir().unwrap();
    let root = &corpus::case("data-hanging").copy_to(dir.path()).unwrap()[0];
    let dir = root.to_str().expect("text");
    let assert_skipped = |args: &[&str], reason: &str| {
        let run = redrive(["verify", dir].iter().chain(args)).expect(0);
        let line = format!("  transactions not checked against the coordinators: {reason}");
        assert!(run.text().contains(&line), "{line:?} in {}", run.text());
    };
    assert_skipped(&["--topic", "hang"], "only some partitions were selected\n");

    let document = redrive(["verify", dir, "--format", "json"]).expect(1).json();
    assert_eq!(document["openTransactions"], 2);
    assert_eq!(document["undecidedTransactions"], 0);
    assert_eq!(document["errors"], 2);
    assert_eq!(document["findings"].as_array().map(Vec::len), Some(3));

    let lock = hold(root);
    assert_skipped(&[], "a broker is running; ");
    drop(lock);
    fs::remove_dir_all(root.join("__transaction_state-0")).unwrap();
    assert_skipped(&[], "no partition of __transaction_state is in these directories\n");

    let document = redrive(["verify", dir, "--format", "json"]).expect(0).json();
    assert_eq!(document["openTransactions"], Value::Null);
}
