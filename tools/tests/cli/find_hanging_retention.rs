//! Open transactions whose records or earlier marker retention, DeleteRecords or compaction has removed.

use std::path::Path;

use redrive::producer_state::{BatchMetadata, ProducerEntry, ProducerSnapshot};
use redrive::types::{Offset, ProducerId};
use redrive_tests::logs::{BatchSpec, SegmentFile, write_partition};
use redrive_tests::scale::scratch_dir;
use serde_json::{Value, json};

use crate::common::{
    COMMIT, COMPLETE_COMMIT, PREPARE_COMMIT, Run, batches, command, data, finish, hold, write_file, write_log,
};
use crate::find_hanging::transaction;

/// The time of the producer's only commit, and of its marker.
const COMMIT_MS: i64 = 1_700_000_000_000;
const PRODUCER: i64 = 7;
/// The first offset of the open transaction.
const OPEN_SINCE: i64 = 4;
const END: i64 = 9;

/// Writes `orders-0` with these segments, and a transaction log with the commit. Each letter of a segment is a batch:
///
/// - `p` is a plain record, and `o` another producer's marker, both from before the commit;
/// - `m` is the commit's marker;
/// - `e` and `l` are the producer's records, created earlier and later than the commit;
/// - `-` is an offset that compaction has removed.
fn write_logs(root: &Path, first_base: i64, segments: &[&str]) {
    let mut offset = first_base;
    let mut files = Vec::new();
    for letters in segments {
        let mut file = SegmentFile { base_offset: offset, bytes: Vec::new() };
        for letter in letters.chars() {
            let (batch, after_ms) = match letter {
                'm' => (BatchSpec::marker(offset, PRODUCER, 0, COMMIT, 0), 0),
                'o' => (BatchSpec::marker(offset, PRODUCER + 1, 0, COMMIT, 0), -1),
                'e' => (data(offset, PRODUCER, &["early"]), -1),
                'l' => (data(offset, PRODUCER, &["late"]), 1),
                _ => (BatchSpec::single(offset, b"key".to_vec(), None), -1),
            };
            if letter != '-' {
                file.bytes.extend(BatchSpec { base_timestamp: COMMIT_MS + after_ms, ..batch }.encode());
            }
            offset += 1;
        }
        files.push(file);
    }
    assert_eq!(offset, END);
    write_partition(&root.join("orders-0"), &files).unwrap();
    write_file(root.join("orders-0/leader-epoch-checkpoint"), format!("0\n1\n0 {first_base}\n"));

    let prepared = transaction(PREPARE_COMMIT, PRODUCER, Some(("orders", 0)));
    let mut completed = transaction(COMPLETE_COMMIT, PRODUCER, None);
    completed.last_update_timestamp_ms = COMMIT_MS + 10;
    let mut states = batches(&[(b"id", Some(prepared)), (b"id", Some(completed))]);
    states[1].base_timestamp = COMMIT_MS + 10;
    write_log(root, 0, &states);
}

/// Writes a snapshot in which the producer's transaction is open, or else one without producers.
fn write_snapshot(root: &Path, offset: i64, is_open: bool) {
    let entry = ProducerEntry {
        producer_id: ProducerId(PRODUCER),
        producer_epoch: 0,
        last_batch: Some(BatchMetadata {
            last_sequence: 0,
            last_offset: Offset(OPEN_SINCE),
            offset_delta: 0,
        }),
        last_timestamp: COMMIT_MS - 1,
        coordinator_epoch: 0,
        current_txn_first_offset: Some(Offset(OPEN_SINCE)),
    };
    let snapshot = ProducerSnapshot { entries: Vec::from_iter(is_open.then_some(entry)) };
    write_file(root.join(format!("orders-0/{offset:020}.snapshot")), snapshot.encode().unwrap());
}

fn run(root: &Path, line: &str) -> Run {
    finish(command().current_dir(root).args(line.split(' ')).arg("--format=json"))
}

#[test]
fn a_running_brokers_open_transactions_are_those_of_its_newest_snapshot() {
    /// The offset of each snapshot, and whether it has the transaction.
    type Snapshots = &'static [(i64, bool)];
    /// A name, the first base offset, the segments, the log start offset, the snapshots, and the last stable offset of a hang.
    type Case = (&'static str, i64, &'static [&'static str], i64, Snapshots, Option<i64>);
    let cases: [Case; 9] = [
        ("retention has left two segments", 6, &["pp", "p"], 6, &[(6, true), (8, true)], Some(6)),
        ("retention has left the active segment", 6, &["ppp"], 6, &[(6, true)], Some(6)),
        ("retention has left an empty segment", 9, &[""], 9, &[(9, true)], Some(9)),
        ("the broker has then restarted cleanly", 6, &["ppp"], 6, &[(8, true)], Some(6)),
        ("the broker has then crashed and forgotten it", 6, &["ppp"], 6, &[(8, false)], None),
        ("a marker has ended it since", 6, &["pmp"], 6, &[(6, true)], None),
        ("DeleteRecords has passed it in the first segment", 0, &["pppplpppp"], 7, &[], Some(7)),
        ("a later snapshot shows that it was forgotten", 0, &["pppplpppp"], 7, &[(8, false)], None),
        ("the broker has kept it although it was compacted", 0, &["pppp--", "ppp"], 0, &[(6, true)], Some(4)),
    ];
    for (case, first_base, segments, log_start, snapshots, stable) in cases {
        let dir = scratch_dir().unwrap();
        let root = dir.path();
        write_logs(root, first_base, segments);
        snapshots.iter().for_each(|&(offset, is_open)| write_snapshot(root, offset, is_open));
        write_file(root.join("log-start-offset-checkpoint"), format!("0\n1\norders 0 {log_start}\n"));
        let _lock = hold(root);

        let found = run(root, "find-hanging .").expect(stable.is_some().into()).json();
        assert_eq!(found["findings"][0]["lastStableOffset"].as_i64(), stable, "{case}");
        assert_eq!(run(root, "read . orders-0").json()["lastStableOffset"], stable.unwrap_or(END), "{case}");
        let producers = run(root, "describe-producers . orders-0 --open").json();
        let first_offset = producers["activeProducers"][0]["currentTxnStartOffset"].as_i64();
        assert_eq!(first_offset, stable.and(Some(OPEN_SINCE)), "{case}");
    }
}

#[test]
fn a_running_brokers_only_snapshot_that_is_damaged_gives_no_all_clear() {
    let dir = scratch_dir().unwrap();
    write_logs(dir.path(), 6, &["ppp"]);
    write_file(dir.path().join(format!("orders-0/{:020}.snapshot", 6)), "damaged");
    let _lock = hold(dir.path());

    let found = finish(command().current_dir(dir.path()).args(["find-hanging", "."]));
    let text = format!("{}{}", found.text(), found.stderr);
    assert!(found.code != Some(0) && text.contains("the broker itself"), "{text}");
}

#[test]
fn a_transaction_counts_as_committed_only_if_its_marker_cannot_have_been_deleted() {
    const CERTAIN: &str = "was committed";
    const IN_DOUBT: &str = "may have been committed";
    let cases: [(&str, i64, &[&str], Option<&str>); 9] = [
        ("the whole log has no marker", 0, &["ppppepppp"], Some(CERTAIN)),
        ("the marker precedes the record", 0, &["pppmepppp"], None),
        ("an older marker shows that none is missing", 2, &["opepppp"], Some(CERTAIN)),
        ("an older segment shows that none is missing", 2, &["pp", "epppp"], Some(CERTAIN)),
        ("retention may have deleted the marker", 3, &["pepppp"], Some(IN_DOUBT)),
        ("compaction may have removed the marker", 0, &["ppp-", "epppp"], Some(IN_DOUBT)),
        ("the producer's clock may be ahead", 4, &["lpppp"], Some(IN_DOUBT)),
        ("such a record follows a gap", 0, &["ppp-lpppp"], Some(IN_DOUBT)),
        ("no record is left to lose", 6, &["pp", "p"], None),
    ];
    for (case, first_base, segments, warning) in cases {
        let dir = scratch_dir().unwrap();
        write_logs(dir.path(), first_base, segments);
        if first_base > OPEN_SINCE {
            write_snapshot(dir.path(), END - 1, true);
        }

        let finding: Value = run(dir.path(), "find-hanging .").expect(1).json()["findings"][0].take();
        assert_eq!(finding["committed"], json!(warning.is_some()), "{case}: {finding}");
        let remedy = finding["remedy"].to_string();
        for words in [CERTAIN, IN_DOUBT] {
            let is_said = remedy.contains(&format!("this transaction {words}"));
            assert_eq!(is_said, warning == Some(words), "{case}: {remedy}");
        }
    }
}
