//! `redrive abort`: the marker, the output, and the refusals, which write nothing.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use redrive_tests::corpus;
use redrive_tests::logs::{BatchSpec, RecordSpec};
use redrive_tests::scale::scratch_dir;
use redrive_tests::vectors::hex;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::{
    ABORT, COMPLETE_ABORT, COMPLETE_COMMIT, ONGOING, PREPARE_ABORT, PREPARE_COMMIT, Run, batches, copy_of,
    data, files, hold, listing, mark_clean_shutdown, redrive, write_file, write_log, write_topic,
};
use crate::find_hanging::{late_data, transaction};

/// Most directories here have no metadata log, so this accepts that the replicas are unknown.
fn abort(root: &Path, args: &[&str]) -> Run {
    redrive(["abort", root.to_str().expect("text"), "--accept-data-loss"].iter().chain(args))
}

/// Leaves the files of a cleanly stopped broker.
fn mark_stopped(root: &Path) {
    mark_clean_shutdown(root);
    write_file(root.join(".lock"), "");
}

/// A real broker's directory, in which producer 8 has a hanging transaction and producer 9 an ongoing one.
fn hanging() -> (TempDir, PathBuf) {
    let (dir, root) = copy_of("data-hanging");
    write_file(root.join(".lock"), "");
    (dir, root)
}

#[test]
fn a_hanging_transaction_is_aborted() {
    let (_dir, root) = hanging();
    let files_before = files(&root);
    let listing_before = listing(&root);
    let args = |more: &[&'static str]| [&["hang-0", "--producer-id", "8"], more].concat();

    // A dry run gives the same answer however the transaction is named.
    let dry = abort(&root, &args(&["--dry-run"])).expect(0);
    let notice = "redrive: this was a dry run: nothing was changed\n";
    assert_eq!(dry.stderr, notice);

    let dry_json = abort(&root, &args(&["--dry-run", "--format", "json"])).expect(0).json();
    let by_offset = ["hang-0", "--start-offset", "33", "--dry-run", "--format", "ndjson"];
    assert_eq!(abort(&root, &by_offset).expect(0).json(), dry_json);
    assert_eq!(
        abort(&root.join("hang-0"), &["--producer-id", "8", "--dry-run"]).expect(0).text(),
        dry.text()
    );
    assert!(files_before == files(&root) && listing_before == listing(&root), "a dry run changed something");

    let run = abort(&root, &args(&["--in-place"])).expect(0);
    let predicted = run.text().replacen("aborted", "would abort", 1).replace("moved", "would move");
    assert_eq!((&predicted[..], &run.stderr[..]), (dry.text(), ""));

    for part in [
        "hang-0  aborted the transaction of producer 8 epoch 0, open since offset 33\n",
        "      transactional id late is CompleteCommit since ",
        "  marker at offset 83, coordinator epoch 0, leader epoch 0, in 00000000000000000083.log\n",
        "  last stable offset moved from 33 to 34; 1 transaction still open, the oldest from producer 9\n",
    ] {
        run.prints(part);
    }

    let expected = json!({
        "outcome": "aborted", "dryRun": true, "path": root.join("hang-0"), "topic": "hang", "partition": 0,
        "producerId": 8, "producerEpoch": 0, "coordinatorEpoch": 0, "startOffset": 33,
        "lastTimestamp": 1_796_067_113_319_i64, "transactionalId": "late", "transactionStatus": "CompleteCommit",
        "reason": dry_json["reason"], "replicas": null, "offset": 83, "leaderEpoch": 0,
        "segment": root.join("hang-0/00000000000000000083.log"), "lastStableOffsetBefore": 33,
        "lastStableOffset": 34, "logEndOffset": 84, "openTransactions": 1,
    });
    assert_eq!(dry_json, expected);

    // Only the files of the new segment were added.
    let mut after = files(&root);
    let new = ["index", "log", "timeindex", "txnindex"]
        .map(|suffix| after.remove(&root.join(format!("hang-0/00000000000000000083.{suffix}"))));
    assert_eq!(after, files_before);

    // The offset index is empty, the log has the marker, and the other indexes have one entry each.
    let lengths = new.each_ref().map(|file| file.as_ref().map(Vec::len));
    assert_eq!(lengths, [Some(0), Some(78), Some(12), Some(34)]);

    // The marker has the current time, so the expected batch takes its timestamp from it.
    const BASE_TIMESTAMP: std::ops::Range<usize> = 27..35;
    let marker = new[1].as_ref().expect("a log");
    let time = i64::from_be_bytes(marker[BASE_TIMESTAMP].try_into().expect("8 bytes"));
    assert!(time > 1_700_000_000_000);

    let expected = BatchSpec { base_timestamp: time, ..BatchSpec::marker(83, 8, 0, ABORT, 0) };
    assert_eq!(*marker, expected.encode());

    // The other commands accept the result.
    redrive(["find-hanging", root.to_str().expect("text")]).expect(0);
    let errors = redrive(["verify", "--format", "ndjson", root.to_str().expect("text")]).expect(1).lines();
    let errors: Vec<_> = errors.iter().filter(|line| line["severity"] == "error").collect();

    // This error is in another partition, and existed before.
    assert!(matches!(&errors[..], [stray] if stray["producerId"] == 987_654), "{errors:?}");
    let recovery = redrive(["recover", root.to_str().expect("text"), "--dry-run"]).expect(0);
    assert!(recovery.text().ends_with("  no repair was needed\n"), "{}", recovery.text());

    // A second abort has nothing to do.
    assert_refused(
        &root,
        &["hang-0", "--producer-id", "8"],
        "not-open",
        1,
        "open transactions: producer 9 since offset 34",
    );
}

#[test]
fn the_marker_gets_the_epoch_of_a_leader_that_has_written_nothing() {
    let (_dir, root) = hanging();
    // The log ends at offset 83.
    write_file(root.join("hang-0/leader-epoch-checkpoint"), "0\n2\n0 0\n2 83\n");
    let aborted = abort(&root, &["hang-0", "--producer-id", "8", "--in-place", "--format", "json"]);
    assert_eq!(aborted.expect(0).json()["leaderEpoch"], 2);
    assert!(!redrive(["verify", root.to_str().expect("text")]).text().contains("epoch-mismatch"));
}

/// Checks that both modes explain the refusal and write nothing.
/// `kind` is the refusal's name in the JSON, `code` the exit status, and `part` a part of the message.
#[track_caller]
fn assert_refused(root: &Path, args: &[&str], kind: &str, code: i32, part: &str) {
    let before = (files(root), listing(root));
    for mode in ["--in-place", "--dry-run"] {
        let text = abort(root, &[args, &[mode]].concat()).expect(code);
        assert_eq!(text.text(), "");
        text.warns(part);
        let run = abort(root, &[args, &[mode, "--format", "json"]].concat()).expect(code);
        let document = run.json();
        assert_eq!(document["outcome"], "refused", "{document}");
        assert_eq!(document["kind"], json!(kind), "{document}");
        assert_eq!(format!("redrive: {}\n", document["message"].as_str().expect("a sentence")), run.stderr);
        assert_eq!(document["dryRun"], mode == "--dry-run");
    }
    assert!(before == (files(root), listing(root)), "something was changed");
}

#[test]
fn a_transaction_that_does_not_hang_is_refused() {
    let (_dir, root) = hanging();
    let ongoing = "is Ongoing since 2026-11-30 19:31:54.324 UTC, and has the partition";
    for (options, kind, part) in [
        ("hang-0 --producer-id 9", "coordinated", ongoing),
        ("hang-0 --start-offset 34 --even-if-undecided", "coordinated", ongoing),
        ("hang-0 --producer-id 7", "not-open", "8 since offset 33, 9 since offset 34"),
        ("hang-0 --start-offset 32", "not-open", "that begins at offset 32; open transactions"),
        ("hang-1 --producer-id 8", "not-open", "of producer 8; no transaction is open"),
        ("__transaction_state-0 --producer-id 8", "not-open", "no transaction is open"),
    ] {
        assert_refused(&root, &Vec::from_iter(options.split(' ')), kind, 1, part);
    }
}

#[test]
fn a_decided_transaction_that_awaits_its_markers_is_refused() {
    for status in [PREPARE_COMMIT, PREPARE_ABORT] {
        let root = scratch_dir().expect("a directory");
        write_topic(root.path(), "orders-0", &[data(0, 7, &["a"])]);
        write_log(root.path(), 0, &batches(&[(b"a", Some(transaction(status, 7, Some(("orders", 0)))))]));
        mark_stopped(root.path());
        let args = ["orders-0", "--producer-id", "7"];
        assert_refused(root.path(), &args, "coordinated", 1, "transactional id a is Prepare");
    }
}

/// Coordinators in other directories count, and a missing directory proves nothing.
#[test]
fn an_abort_without_the_coordinators_log_is_undecided() {
    let make = || {
        let root = scratch_dir().expect("a directory");
        write_topic(root.path(), "orders-0", &late_data(7));
        mark_stopped(root.path());
        root
    };

    let root = make();
    let args = ["orders-0", "--producer-id", "7"];
    assert_refused(root.path(), &args, "undecided", 3, "no readable partition of __transaction_state");

    let coordinator_with = |id: &[u8], status| {
        let dir = scratch_dir().expect("a directory");
        write_log(dir.path(), 0, &batches(&[(id, Some(transaction(status, 7, Some(("orders", 0)))))]));
        mark_stopped(dir.path());
        dir
    };

    let completed = coordinator_with(b"a", COMPLETE_ABORT);
    let ongoing = coordinator_with(b"b", ONGOING);
    let with_completed = [&args[..], &["--coordinator", completed.path().to_str().expect("text")]].concat();
    let with_ongoing = [&args[..], &["--coordinator", ongoing.path().to_str().expect("text")]].concat();
    assert_refused(root.path(), &with_ongoing, "coordinated", 1, "transactional id b is Ongoing");

    // The coordinator's directory may belong to a running broker.
    let lock = hold(completed.path());
    let run =
        abort(root.path(), &[&with_completed[..], &["--dry-run", "--format", "json"]].concat()).expect(0);
    run.warns("a running broker holds the directory");
    assert_eq!(run.json()["transactionalId"], "a");
    drop(lock);
    abort(root.path(), &[&with_completed[..], &["--in-place"]].concat()).expect(0);

    // The user can overrule the refusal. The marker then follows the three batches, at offset 3.
    let root = make();
    let run =
        abort(root.path(), &[&args[..], &["--even-if-undecided", "--in-place", "--format", "json"]].concat());
    let document = run.expect(0).json();
    assert!(
        document["reason"].as_str().is_some_and(|reason| reason.starts_with("unknown whether it hangs: "))
    );
    assert_eq!(document["transactionalId"], Value::Null);
    assert_eq!(document["lastStableOffset"], 4);
}

#[test]
fn a_replicated_or_unrecovered_log_is_refused() {
    let args = ["hang-0", "--producer-id", "8"];
    let (_dir, root) = hanging();
    let (_other_dir, other) = hanging();
    let with_other = [&args[..], &["--coordinator", other.to_str().expect("text")]].concat();
    assert_refused(&root, &with_other, "other-replica", 1, "hang-0 has other replicas, one of them in ");

    let log = root.join("hang-0/00000000000000000000.log");
    let whole = fs::read(&log).expect("a log");
    write_file(&log, &whole[..whole.len() - 1]);
    assert_refused(
        &root,
        &args,
        "needs-recovery",
        1,
        "hang-0 has to be recovered first: its last batches cannot be read",
    );

    write_file(&log, &whole);

    fs::remove_file(root.join(".kafka_cleanshutdown")).expect("removed");
    assert_refused(&root, &args, "needs-recovery", 1, "was not cleanly shut down");
    redrive(["recover", root.to_str().expect("text"), "--in-place"]).expect(0);
    abort(&root, &[&args[..], &["--in-place"]].concat()).expect(0);
}

/// The messages are as Kafka 4.4's MetadataRecordSerde writes them: the partition is created, then reassigned.
#[test]
fn replicas_in_the_metadata_log_rule_out_an_offline_abort() {
    let (_dir, root) = hanging();

    // The same topic id, in hex and in base64.
    let id = "0102030405060708090a0b0c0d0e0f10";
    write_file(root.join("hang-0/partition.metadata"), "version: 0\ntopic_id: AQIDBAUGBwgJCgsMDQ4PEA");

    // A PartitionRecord with the replicas 1 and 2. Then two PartitionChangeRecords: one moves the partition to broker
    // 300, and the other sets only the leader and the in-sync replicas.
    let on_two = format!("01030000000000{id}0300000001000000020200000001010100000001000000040000000500");
    let on_one = format!("01050200000000{id}040005020000012c0205020000012c030101040101");
    let in_sync = format!("01050200000000{id}0200050200000001010400000001");
    let batches = |first: i64, messages: &[&String]| -> Vec<u8> {
        let batch = |(at, message): (i64, &&String)| BatchSpec {
            records: vec![RecordSpec { key: None, ..RecordSpec::new(0, Vec::new(), Some(hex(message))) }],
            ..BatchSpec { base_offset: at, ..BatchSpec::default() }
        };
        (first..).zip(messages).flat_map(|one| batch(one).encode()).collect()
    };

    let metadata = root.join("__cluster_metadata-0");
    fs::create_dir(&metadata).expect("made");
    let log = "00000000000000000000.log";
    let snapshot = "00000000000000000002-0000000001.checkpoint";

    let args = ["hang-0", "--producer-id", "8"];
    let advises = |part: &str| {
        ["find-hanging", "verify"]
            .map(|name| redrive([name, root.to_str().expect("text")]).text().contains(part))
    };
    let assert_ruled_out = || {
        assert_refused(&root, &args, "other-replica", 1, "other replicas, on brokers 1, 2: a marker");
        assert_eq!(advises("redrive abort"), [false; 2]);
    };

    let assert_allowed = || {
        assert_eq!(advises("or, as it has no other replica, after"), [true; 2]);
        let without_consent = ["abort", root.to_str().expect("text"), "--dry-run", "--format", "json"];
        let run = redrive(without_consent.iter().chain(&args)).expect(0);
        assert_eq!(run.json()["replicas"], json!([300]));
        assert_eq!(run.stderr, "redrive: this was a dry run: nothing was changed\n");
    };

    write_file(metadata.join(log), batches(0, &[&on_two, &in_sync]));
    assert_ruled_out();
    write_file(metadata.join(log), batches(0, &[&on_two, &on_one, &in_sync]));
    assert_allowed();

    // A snapshot overrides the log below its end offset.
    write_file(metadata.join(snapshot), batches(0, &[&on_two]));
    assert_ruled_out();

    write_file(metadata.join(log), batches(0, &[&on_two, &in_sync, &on_one]));
    assert_allowed();
}

#[test]
fn a_running_brokers_directory_is_refused() {
    let (dir, root) = hanging();
    let lock = hold(&root);
    let before = (files(&root), listing(&root));
    for mode in ["--in-place", "--dry-run"] {
        let run = abort(&root, &["hang-0", "--start-offset", "33", mode, "--format", "json"]).expect(3);
        assert_eq!(run.text(), "");

        let hint = "abort --topic hang --partition 0 --start-offset 33\n";
        assert!(run.stderr.starts_with("redrive: a running broker holds ") && run.stderr.ends_with(hint));
    }
    drop(lock);

    // Without the lock, bad usage and missing inputs change nothing either.
    for (args, code) in [
        (&["hang-0", "--producer-id", "8"][..], 2),
        (&["hang-0", "--in-place"], 2),
        (&["hang-0", "--producer-id", "8", "--in-place", "--dry-run"], 2),
        (&["hang-0", "--producer-id", "8", "--start-offset", "33", "--dry-run"], 2),
        (&["hang-0", "--producer-id", "-1", "--dry-run"], 2),
        (&["--producer-id", "8", "--in-place"], 2),
        (&["hang-7", "--producer-id", "8", "--in-place"], 3),
        (&["hang-0", "--producer-id", "8", "--in-place", "--coordinator", "no/such/dir"], 3),
    ] {
        assert_eq!(abort(&root, args).expect(code).text(), "");
    }
    assert_eq!(
        abort(&dir.path().join("missing"), &["hang-0", "--producer-id", "8", "--in-place"]).code,
        Some(3)
    );
    assert!(before == (files(&root), listing(&root)), "something was changed");
}

#[test]
fn a_metadata_log_that_cannot_be_read_in_full_prevents_an_abort() {
    fn with_file(metadata: &Path, name: &str, bytes: &str) {
        fs::create_dir(metadata).unwrap();
        write_file(metadata.join("00000000000000000005.log"), "");
        write_file(metadata.join(name), bytes);
    }
    type Damage = fn(&Path);
    let cases: [(&str, Damage); 5] = [
        ("its last segment is lost", |path| {
            with_file(path, "leader-epoch-checkpoint", "0\n2\n1 0\n2 9\n");
            fs::rename(path.join("00000000000000000005.log"), path.join("00000000000000000000.log")).unwrap();
        }),
        ("its lookup fails", |path| symlink(path, path).unwrap()),
        ("its disk is not mounted", |path| symlink("absent", path).unwrap()),
        ("its snapshot is corrupt", |path| {
            with_file(path, "00000000000000000005-0000000001.checkpoint", "?")
        }),
        ("its snapshot is missing", |path| with_file(path, "quorum-state", "")),
    ];
    for (case, damage) in cases {
        let (_dir, root) = hanging();
        damage(&root.join("__cluster_metadata-0"));
        let before = files(&root);
        let run = abort(&root, &["hang-0", "--producer-id", "8", "--in-place"]).expect(3);
        assert!(run.stderr.contains("cannot tell whether hang-0 has other replicas"), "{case}: {run:?}");
        assert!(files(&root) == before, "{case}");
    }
}

/// Adds the journal of an unrelated store.
fn add_mismatched_journal(root: &Path) {
    let journal = "redrive-journal-0";
    fs::copy(corpus::fixtures().join("journal-v1").join(journal), root.join(journal)).expect("a copy");
}

#[test]
fn a_journal_that_the_logs_do_not_match_prevents_an_abort() {
    let root = scratch_dir().unwrap();
    write_topic(root.path(), "orders-0", &late_data(7));
    mark_stopped(root.path());
    let coordinator = scratch_dir().unwrap();
    write_log(coordinator.path(), 0, &batches(&[(b"billing", Some(transaction(COMPLETE_ABORT, 7, None)))]));
    let args = ["orders-0", "--producer-id", "7", "--coordinator", coordinator.path().to_str().unwrap()];
    abort(root.path(), &[&args[..], &["--dry-run"]].concat()).expect(0);

    add_mismatched_journal(coordinator.path());
    let write = [&args[..], &["--in-place"]].concat();
    let before = files(&root.path().join("orders-0"));
    abort(root.path(), &write).expect(3).warns("may not hang");

    add_mismatched_journal(root.path());
    fs::remove_file(root.path().join(".kafka_cleanshutdown")).unwrap();
    let run = abort(root.path(), &[&write[..], &["--even-if-undecided"]].concat()).expect(1);
    run.warns("not cleanly shut down");
    assert!(before == files(&root.path().join("orders-0")), "the partition was changed");
}

#[test]
fn a_journal_that_the_logs_do_not_match_keeps_verify_from_advising_an_abort() {
    let root = scratch_dir().unwrap();
    write_log(root.path(), 0, &batches(&[(b"billing", Some(transaction(COMPLETE_COMMIT, 7, None)))]));
    write_topic(root.path(), "orders-0", &late_data(7));
    let verify = || redrive(["verify", root.path().to_str().unwrap(), "--format", "json"]).expect(1);
    let before = verify();
    add_mismatched_journal(root.path());
    let after = verify();
    for part in ["hanging-transaction", "abort --topic"] {
        before.prints(part);
        assert!(!after.text().contains(part), "{}", after.text());
    }
    after.prints("do not match its journal");
}
