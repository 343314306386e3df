//! `redrive verify`: coordinator state, checked against the data partitions.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use redrive_tests::corpus;
use redrive_tests::logs::{BatchSpec, TransactionValue};
use serde_json::{Value, json};

use crate::common::{Run, batches, data, hold, redrive, write_log, write_topic};
use crate::find_hanging::transaction;

/// The timestamp of all records in these tests.
const TIME: i64 = 1_700_000_000_000;

/// Findings about single files, which these tests ignore.
const FILE_KINDS: [&str; 5] =
    ["preallocated", "missing-indexes", "torn-tail", "left-out", "snapshot-beyond-log"];

fn verify(roots: &[&Path], args: &[&str]) -> Run {
    let roots = roots.iter().map(|root| root.to_str().expect("text"));
    redrive(["verify", "--format", "ndjson"].into_iter().chain(roots).chain(args.iter().copied()))
}

fn found(run: &Run) -> Vec<Value> {
    run.lines().into_iter().filter(|line| !FILE_KINDS.iter().any(|kind| line["kind"] == *kind)).collect()
}

fn kinds(run: &Run) -> Vec<String> {
    found(run).iter().map(|line| format!("{} {}", line["severity"], line["kind"]).replace('"', "")).collect()
}

/// Directories of one broker, and of all brokers of the cluster.
#[test]
fn real_directories_have_errors_only_if_a_transaction_hangs() {
    let mut checked = 0;
    for case in corpus::cases() {
        let dirs: Vec<_> = case.data_dirs.iter().map(|dir| &**dir).collect();
        for some in [&dirs[..1], &dirs[..], &dirs[dirs.len() - 1..]] {
            let run = verify(some, &[]);
            let is_wrong =
                case.name == "data-hanging" || case.name == "txn-state-markers-skipped" && some.len() == 2;
            let errors: Vec<_> = found(&run).into_iter().filter(|line| line["severity"] == "error").collect();
            assert_eq!(errors.is_empty(), !is_wrong, "{} {errors:?}", case.name);
            checked += 1;
        }
    }
    assert!(checked > 80, "{checked}");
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
    assert_eq!(
        (&finding["topic"], &finding["partition"], &finding["offset"], &finding["producerId"]),
        (&json!("hang"), &json!(1), &json!(offset), &json!(987_654))
    );
    let text = redrive(["verify", case.data_dirs[0].to_str().expect("text")]).expect(1);
    assert!(
        text.text().contains("  2 open transactions checked against the coordinators\n"),
        "{}",
        text.text()
    );
    assert!(text.text().ends_with("  2 errors, 1 note\n"), "{}", text.text());
}

/// Truncates a real broker's partition at its last marker.
#[test]
fn a_lost_marker_leaves_its_transaction_hanging() {
    let dir = tempfile::tempdir().unwrap();
    let root = &corpus::case("unclean-stop").copy_to(dir.path()).unwrap()[0];
    assert_eq!(kinds(&verify(&[root], &[]).expect(0)), [""; 0]);
    let partition = root.join("events-0");
    let mut logs: Vec<_> = fs::read_dir(&partition).unwrap().map(|file| file.unwrap().path()).collect();
    logs.retain(|path| path.extension().is_some_and(|suffix| suffix == "log"));
    let last = logs.iter().max().unwrap();
    let bytes = fs::read(last).unwrap();
    let (mut at, mut marker) = (0, 0);
    while at < bytes.len() {
        let length = u32::from_be_bytes(bytes[at + 8..at + 12].try_into().unwrap()) as usize;
        if bytes[at + 22] & 0x20 != 0 {
            marker = at;
        }
        at += 12 + length;
    }
    fs::write(last, &bytes[..marker]).unwrap();
    let run = verify(&[root], &[]).expect(1);
    assert_eq!(kinds(&run), ["error hanging-transaction"], "{}", run.text());
}

#[test]
fn an_id_outside_the_partition_of_its_hash_is_misplaced() {
    let root = tempfile::tempdir().unwrap();
    // By Kafka's hash txn-0 belongs in partition 1 of 2, and the others in 0.
    let id = |id: &'static [u8]| (id, Some(transaction(4, 7, None)));
    let others = [id(b"txn-1"), id(b"order-service-7")];
    write_log(root.path(), 0, &batches(&others));
    write_log(root.path(), 1, &batches(&[id(b"txn-0")]));
    assert_eq!(kinds(&verify(&[root.path()], &[]).expect(0)), [""; 0]);
    let misplaced = [&others[..], &[id(b"txn-0")]].concat();
    write_log(root.path(), 0, &batches(&misplaced));
    let run = verify(&[root.path()], &[]).expect(1);
    let [finding] = &found(&run)[..] else { panic!("{}", run.text()) };
    assert_eq!((&finding["kind"], &finding["severity"]), (&json!("misplaced-id"), &json!("error")));
    assert_eq!((&finding["partition"], &finding["offset"]), (&json!(0), &json!(2)));
    assert_eq!(finding["transactionalId"], "txn-0");
    assert_eq!((&finding["expectedPartition"], &finding["partitionCount"]), (&json!(1), &json!(2)));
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
    assert!(run.text().contains("partition 1 of 2 (set by --transaction-partitions)"), "{}", run.text());

    // The ids show that these are two of fifty partitions.
    let part = tempfile::tempdir().unwrap();
    for name in ["__transaction_state-3", "__transaction_state-17"] {
        fs::create_dir(part.path().join(name)).unwrap();
        for entry in fs::read_dir(corpus::plain_data_dir().join(name)).unwrap().flatten() {
            fs::copy(entry.path(), part.path().join(name).join(entry.file_name())).unwrap();
        }
    }
    assert_eq!(kinds(&verify(&[part.path()], &[]).expect(0)), [""; 0]);
    verify(&[part.path()], &["--transaction-partitions", "50"]).expect(0);
    let run = verify(&[part.path()], &["--transaction-partitions", "49"]).expect(1);
    assert_eq!(found(&run).len(), 40, "twenty of each partition");
    assert!(run.text().contains("more errors and 0 more notes"));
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
    write_topic(root.path(), "orders-0", &[data(0, 7, &["a"]), BatchSpec::marker(1, 7, 1, true, 0)]);
    let of = |producer_id, epoch| {
        Some(TransactionValue { producer_epoch: epoch, ..transaction(4, producer_id, None) })
    };
    assert_eq!(kinds_with(&batches(&[(b"a", of(7, 1))])), [""; 0]);
    assert_eq!(kinds_with(&batches(&[(b"a", of(7, 0))])), ["error marker-without-transaction"]);
    assert_eq!(kinds_with(&batches(&[(b"a", of(8, 0))])), ["error marker-without-transaction"]);
    // The id had it before, or expired.
    assert_eq!(kinds_with(&batches(&[(b"a", of(7, 1)), (b"a", of(8, 0)), (b"a", of(9, 0))])), [""; 0]);
    assert_eq!(kinds_with(&batches(&[(b"a", of(7, 1)), (b"a", None), (b"b", of(8, 0))])), [""; 0]);
    // Compaction may have removed its record.
    let mut cleaned = batches(&[(b"b", of(8, 0)), (b"c", of(9, 0))]);
    cleaned[1].base_offset = 5;
    assert_eq!(kinds_with(&cleaned), ["note marker-without-transaction"]);
    // Another broker may have it: so few ids do not establish the partition count.
    write_log(root.path(), 0, &batches(&[(b"b", of(8, 0))]));
    assert_eq!(kinds(&verify(&[root.path()], &[]).expect(0)), [""; 0]);
    assert_eq!(kinds(&verify(&[root.path()], &["--transaction-partitions", "2"]).expect(0)), [""; 0]);
    // Likewise for an open transaction.
    write_topic(root.path(), "orders-0", &[data(0, 7, &["a"])]);
    let run = redrive(["verify", root.path().to_str().expect("text")]).expect(0);
    assert!(
        run.text().contains("1 open transaction checked against the coordinators, 1 undecided"),
        "{}",
        run.text()
    );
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
    let ended = [data(0, 7, &["a"]), BatchSpec::marker(1, 7, 0, true, 0)];
    write_topic(root.path(), "orders-0", &ended);
    let at = |status, epoch, partition| TransactionValue {
        producer_epoch: epoch,
        start_timestamp_ms: TIME,
        ..transaction(status, 7, partition)
    };
    let (here, elsewhere) = (Some(("orders", 0)), Some(("orders", 1)));
    assert_eq!(kinds_with(&[(b"a", Some(at(1, 0, here)))]), ["note ongoing-without-data"]);
    assert_eq!(
        kinds_with(&[(b"a", Some(at(1, 0, elsewhere)))]),
        [""; 0],
        "that partition is not in the input"
    );

    let completed = |epoch, partition| {
        let (decided, done) = (at(2, epoch, partition), at(4, epoch, None));
        [(&b"a"[..], Some(decided)), (&b"a"[..], Some(done))]
    };
    assert_eq!(kinds_with(&completed(0, here)), [""; 0]);
    assert_eq!(kinds_with(&completed(1, here)), ["note completed-without-marker"]);
    assert_eq!(kinds_with(&completed(1, elsewhere)), [""; 0]);
    assert_eq!(kinds_with(&completed(1, here)[..1]), [""; 0], "it is still being completed");
    // The data partition was copied before the commit.
    let older = ended.map(|batch| BatchSpec { base_timestamp: TIME - 1, ..batch });
    write_topic(root.path(), "orders-0", &older);
    assert_eq!(kinds_with(&completed(1, here)), [""; 0]);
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
    assert_eq!((&document["openTransactions"], &document["undecidedTransactions"]), (&json!(2), &json!(0)));
    assert_eq!((&document["errors"], document["findings"].as_array().map(Vec::len)), (&json!(2), Some(3)));
    let lock = hold(root);
    assert_skipped(&[], "a broker is running; ");
    drop(lock);
    fs::remove_dir_all(root.join("__transaction_state-0")).unwrap();
    assert_skipped(&[], "no partition of __transaction_state is in these directories\n");
    let document = redrive(["verify", dir, "--format", "json"]).expect(0).json();
    assert_eq!(document["openTransactions"], Value::Null);
}
