//! `verify` and `find-hanging` give no false all-clear and no harmful advice.

use std::fs;
use std::path::{Path, PathBuf};

use redrive_tests::corpus;
use redrive_tests::logs::{BatchSpec, TransactionValue, encode_key};
use redrive_tests::scale::scratch_dir;
use serde_json::{Value, json};

use crate::common::{
    ABORT, COMPLETE_ABORT, EMPTY, PREPARE_ABORT, PREPARE_COMMIT, Run, batches, data, edit_file, finish, hold,
    redrive, write_file, write_log, write_topic,
};
use crate::find_hanging::{late_data, transaction};

const TIME: i64 = 1_700_000_000_000;

fn run(command: &str, roots: &[impl AsRef<Path>]) -> Run {
    redrive(command.split(' ').chain(roots.iter().map(|root| root.as_ref().to_str().unwrap())))
}

/// Copies a corpus case to a path with a quote and spaces, which printed commands must escape.
fn copy(case: &str) -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::Builder::new().prefix("it's a ").tempdir().unwrap();
    let root = corpus::case(case).copy_to(dir.path()).unwrap().remove(0);
    (dir, root)
}

fn errors(roots: &[impl AsRef<Path>]) -> Vec<Value> {
    let findings = run("verify --format ndjson", roots).lines().into_iter();
    findings.filter(|finding| finding["severity"] == "error").collect()
}

/// Runs the last printed command that starts with `prefix`.
fn follow(finding: &Value, prefix: &str) -> Run {
    let mut commands =
        finding["remedy"].as_array().unwrap().iter().filter_map(|step| step["command"].as_str());
    let command =
        commands.rfind(|command| command.starts_with(prefix)).unwrap_or_else(|| panic!("{finding}"));
    let script = format!("redrive() {{ \"$0\" \"$@\"; }}; {command}");
    finish(std::process::Command::new("sh").args(["-c", &script, env!("CARGO_BIN_EXE_redrive")])).expect(0)
}

#[test]
fn verify_predicts_startup() {
    let corrupt =
        [BatchSpec { crc_flip: 1, ..BatchSpec::single(0, vec![], None) }, BatchSpec::single(1, vec![], None)];
    let corrupt: Vec<u8> = corrupt.iter().flat_map(BatchSpec::encode).collect();

    // The file, its new content (`None` deletes it), the kind of the finding, and the predicted startup.
    let cases: [(&str, Option<&[u8]>, &str, &str); 9] = [
        ("lost+found/x", Some(b""), "foreign-name", "fails"),
        ("meta.properties", Some(b""), "identity", "fails"),
        ("events-0/partition.metadata", Some(b""), "identity", "fails"),
        ("events-0/partition.metadata", None, "missing-file", "loses-data"),
        ("events-0/notes.swap", Some(b""), "misleading-name", "fails"),
        ("events-0/00000000000000000000.log", None, "missing-records", "loses-data"),
        ("events-0/leader-epoch-checkpoint", Some(b"0\n1\n9 0\n"), "epoch-mismatch", "needs-repair"),
        ("__cluster_metadata-0/00000000000000000000.log", Some(&corrupt), "crc", "fails"),
        (
            "__cluster_metadata-0/00000000000000000002-0000000001.checkpoint",
            Some(&corrupt),
            "records",
            "fails",
        ),
    ];
    for (name, bytes, kind, startup) in cases {
        let (_dir, root) = copy("data-mixed");
        let path = root.join(name);
        match bytes {
            Some(bytes) => write_file(&path, bytes),
            None => fs::remove_file(&path).unwrap(),
        }

        assert_eq!(run("verify --format json", &[&root]).expect(1).json()["startup"], startup, "{name}");
        let errors = errors(&[&root]);
        let is_expected = |error: &Value| error["kind"] == kind && error["remedy"][0]["command"].is_string();
        assert!(errors.iter().any(is_expected), "{name}: {errors:?}");
    }
}

#[test]
fn partial_copies_pass_without_an_all_clear() {
    let (_dir, root) = copy("txn-state-v0");
    run("verify", &[&root]).expect(0).prints("checkpointed partitions are absent (6 in total");

    fs::remove_file(root.join("meta.properties")).unwrap();
    run("verify", &[&root]).expect(0).prints("has no meta.properties");

    // With this file, the directory is taken for a broker's own, so the absent files are errors.
    write_file(root.join("bootstrap.checkpoint"), "");
    let count = |kind: &str| errors(&[&root]).iter().filter(|error| error["kind"] == kind).count();
    assert_eq!((count("missing-file"), count("missing-records")), (1, 6));
    run("verify", &[root.join("__transaction_state-0")]).expect(0);
}

#[test]
fn checking_nothing_is_a_failure() {
    let root = scratch_dir().unwrap();
    write_file(root.path().join("meta.properties"), "broker.id=1");
    fs::create_dir(root.path().join("broker-1")).unwrap();
    for command in ["verify", "find-hanging"] {
        run(command, &[&root]).expect(3).warns("nothing was checked");
        run(&format!("{command} --topic odrers"), &[&root]).expect(3).warns("odrers");
    }
}

/// An index rebuild would truncate the segment at the corrupt batch.
#[test]
fn corruption_is_reported_under_a_broker_and_rules_out_a_rebuild() {
    let (_dir, root) = copy("txn-state-v0");

    // One bit flips in the first batch's record, and one in the first index entry's position.
    for (extension, at) in [("log", 70), ("index", 7)] {
        let path = root.join("__transaction_state-0/00000000000000000000").with_extension(extension);
        edit_file(&path, |bytes| bytes[at] ^= 1);
    }

    let stopped = errors(&[&root]);
    let _lock = hold(&root);

    // Under a running broker, the same repair follows the steps that save the coordinator's state.
    let mut running = errors(&[&root]);
    for finding in &mut running {
        let saving: Vec<_> = finding["remedy"].as_array_mut().unwrap().drain(..3).collect();
        assert!(saving[0]["action"].as_str().unwrap().ends_with("skip to the step that stops this broker"));
    }
    assert_eq!(running, stopped);
    assert_eq!(stopped.len(), 2);
    assert_eq!(stopped[0]["remedy"], stopped[1]["remedy"]);
    follow(&stopped[0], "mv ");
    run("verify", &[&root]).expect(0);
}

#[test]
fn an_undecodable_transaction_value_is_an_error() {
    let root = scratch_dir().unwrap();
    write_log(root.path(), 0, &[BatchSpec::single(0, encode_key(0, b"a"), Some(vec![0; 5]))]);
    assert_eq!(errors(&[&root])[0]["kind"], "records");
}

#[test]
fn replicas_form_one_cluster() {
    let roots = [(); 3].map(|()| scratch_dir().unwrap());
    let identify = |number: usize, node: usize, cluster: &str| {
        write_file(
            roots[number].path().join("meta.properties"),
            format!("broker.id={node}\ncluster.id={cluster}\n"),
        );
    };

    for (number, root) in roots.iter().enumerate() {
        identify(number, number, "one");
        // The first replica lags: it lacks the marker.
        let replicated_batches = if number == 0 { 1 } else { 2 };
        write_topic(root.path(), "orders-0", &late_data(7)[..replicated_batches]);
        write_log(root.path(), 0, &batches(&[(b"a", Some(transaction(COMPLETE_ABORT, 7, None)))]));
    }
    run("verify", &roots).expect(0).prints("[replica-lags]");
    run("find-hanging", &roots).expect(0);

    // The longest replica is a deposed leader. Its extra record will be truncated, so it does not hang.
    write_topic(roots[0].path(), "orders-0", &late_data(7));
    write_file(roots[1].path().join("orders-0/leader-epoch-checkpoint"), "0\n2\n0 0\n1 2\n");
    run("find-hanging", &roots).expect(0).warns("diverges at offset 2");
    assert_eq!(errors(&roots).iter().map(|error| &error["kind"]).collect::<Vec<_>>(), ["replica-diverges"]);

    // Two directories claim the same broker id.
    identify(2, 1, "one");
    assert_eq!(errors(&roots)[0]["kind"], "duplicate-partition");

    // One directory belongs to another cluster.
    identify(2, 2, "two");
    for command in ["verify", "find-hanging"] {
        run(command, &roots).expect(3).warns("cluster");
    }
}

#[test]
fn lost_records_decide_nothing() {
    for topic in ["orders", "__transaction_state"] {
        let root = scratch_dir().unwrap();
        write_topic(root.path(), "orders-0", &late_data(7));
        write_log(root.path(), 0, &batches(&[(b"a", Some(transaction(COMPLETE_ABORT, 7, None)))]));

        // The recovery point, 9, is past the end of the log.
        write_file(root.path().join("recovery-point-offset-checkpoint"), format!("0\n1\n{topic} 0 9\n"));
        run("find-hanging", &[&root]).expect(1).prints("1 undecided, 1 partition not fully checked");
        assert!(!run("verify", &[&root]).expect(1).text().contains("hanging-transaction"));
    }
}

#[test]
fn committed_transactions_are_recognised() {
    let dirs = &corpus::case("txn-state-markers-skipped").data_dirs;
    let findings = run("find-hanging --format ndjson", dirs).expect(1).lines();
    for finding in &findings {
        assert_eq!(finding["committed"], finding["transactionStatus"] == "CompleteCommit", "{finding}");
    }
    let committed = findings.iter().find(|finding| finding["committed"] == true).unwrap();
    assert_eq!(committed["records"], follow(committed, "redrive read").lines().len());
    run("verify", dirs).prints("this transaction was committed");
}

#[test]
fn only_a_commit_after_the_partitions_last_marker_makes_a_transaction_committed() {
    // Before transaction version 2, only the time of the previous marker tells a lost marker from late data.
    let root = scratch_dir().unwrap();
    write_topic(root.path(), "orders-0", &late_data(7));
    for (status, partition, time, is_committed) in [
        (PREPARE_COMMIT, 0, TIME + 1, true),
        (PREPARE_COMMIT, 0, TIME, false),
        (PREPARE_ABORT, 0, TIME + 1, false),
        (PREPARE_COMMIT, 1, TIME + 1, false),
    ] {
        let decision = TransactionValue {
            last_update_timestamp_ms: time,
            ..transaction(status, 7, Some(("orders", partition)))
        };
        write_log(
            root.path(),
            0,
            &batches(&[(b"a", Some(decision)), (b"a", Some(transaction(EMPTY, 7, None)))]),
        );
        assert_eq!(
            run("find-hanging --format ndjson", &[&root]).expect(1).lines()[0]["committed"],
            is_committed
        );
    }
}

#[test]
fn a_commit_that_damage_leaves_in_doubt_is_not_stated_as_a_fact() {
    let root = scratch_dir().unwrap();
    let [earlier_data, marker, open_data] = late_data(7);
    let first_segment = write_topic(root.path(), "orders-0", &[earlier_data, marker]);
    write_file(first_segment.with_file_name("00000000000000000002.log"), open_data.encode());
    let commit = TransactionValue {
        last_update_timestamp_ms: TIME,
        ..transaction(PREPARE_COMMIT, 7, Some(("orders", 0)))
    };
    write_log(root.path(), 0, &batches(&[(b"a", Some(commit)), (b"a", Some(transaction(EMPTY, 7, None)))]));
    // Recovery writes the snapshots, from which the open transaction is known in spite of the damage.
    run("recover --in-place", &[&root]).expect(0);

    // The segment ends with the marker that shows the commit to be an earlier transaction's.
    edit_file(&first_segment, |bytes| *bytes.last_mut().unwrap() ^= 1);

    run("find-hanging", &[&root]).expect(1).prints("this transaction may have been committed");
}

#[test]
fn printed_commands_run() {
    // One broker keeps the coordinator, and the other the data.
    let (_coordinator_dir, coordinator) = copy("data-hanging");
    let (_leader_dir, leader) = copy("data-hanging");
    for path in [coordinator.join("hang-0"), coordinator.join("hang-1"), leader.join("__transaction_state-0")]
    {
        fs::remove_dir_all(path).unwrap();
    }

    let findings = run("find-hanging --format ndjson --now 2030-01-01T00:00:00Z", &[coordinator, leader])
        .expect(1)
        .lines();
    assert_eq!(findings[0]["committed"], json!(false), "this record arrived after the commit");
    follow(&findings[0], "redrive abort");
    follow(&findings[1], "redrive describe").prints("Ongoing");
}

#[test]
fn blocked_groups_and_the_timeout_unit_are_named() {
    let dirs = &corpus::case("consumer-offsets-txn").data_dirs;
    let late = run("find-hanging --now 1798153096000 --max-transaction-timeout 15", dirs).expect(1);
    late.prints("consumer group grp-").warns("write 15m");
}

#[test]
fn compaction_just_before_a_snapshot_is_no_error() {
    let root = scratch_dir().unwrap();
    let log = [BatchSpec::single(0, b"k".to_vec(), None), data(1, 5, &["a"])];
    let path = write_topic(root.path(), "kv-0", &log);
    write_file(
        path.with_file_name("00000000000000000002.log"),
        BatchSpec::marker(2, 5, 0, ABORT, 0).encode(),
    );
    run("recover --in-place", &[&root]).expect(0);

    // Compaction removes the aborted batch, after recovery has written the snapshots.
    // A broker that does this leaves no valid manifest.
    fs::remove_file(path.with_file_name("09223372036854775805.index.deleted")).unwrap();
    write_file(path, log[0].encode());
    run("verify", &[&root]).expect(0);
}
