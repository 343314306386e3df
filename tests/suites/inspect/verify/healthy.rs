//! Files that look inconsistent but that healthy writers leave, each next to the damage that it resembles.

use redrive::inspect::verify::Severity;
use redrive_tests::logs::BatchSpec;

use super::orders::*;
use super::root::Root;

const NONE: [&str; 0] = [];

fn errors(root: &Root) -> Vec<&'static str> {
    let report = root.verify();
    let errors = report.all_findings().filter(|finding| finding.severity == Severity::Error);
    errors.map(|finding| finding.kind.name()).collect()
}

fn name(offset: i64, suffix: &str) -> String {
    format!("orders-0/{offset:020}.{suffix}")
}

/// One segment, with snapshots by offset.
fn partition(batches: &[BatchSpec], snapshots: &[(i64, &[Producer])]) -> Root {
    let root = Root::default().clean().file(&name(batches[0].base_offset, "log"), log(batches));
    snapshots
        .iter()
        .fold(root, |root, (offset, producers)| root.file(&name(*offset, "snapshot"), snapshot(producers)))
}

#[test]
fn a_snapshot_below_the_log_start_is_ignored() {
    // Producer 7 had a transaction open at offset 4. Producers 7 and 9 then wrote to segments that are now deleted.
    let old = [(7, 0, 0, 3, 0, TIME, -1, 3)];
    let new = [(7, 0, 5, 9, 0, TIME, 1, -1), (8, 0, 0, 20, 0, TIME, -1, 20), (9, 0, 0, 15, 0, TIME, 1, -1)];
    assert_eq!(
        errors(&partition(&[data(20, 8, 1)], &[(4, &old), (20, &[new[0], new[2]]), (21, &new)])),
        NONE
    );
    assert_eq!(errors(&partition(&[data(20, 8, 1)], &[(4, &old), (21, &new)])), NONE);
    assert_eq!(
        errors(&partition(&[data(20, 8, 1)], &[(21, &[(8, 0, 0, 19, 0, TIME, -1, 19)])])),
        ["snapshot-differs"]
    );
}

#[test]
fn a_producer_that_expired_and_returned_may_have_lost_fields() {
    let commit = |offset| BatchSpec::marker(offset, 7, 0, true, 3);
    let with_data = |entry| partition(&[data(0, 7, 1), commit(1), data(2, 7, 1)], &[(3, &[entry])]);
    assert_eq!(errors(&with_data((7, 0, 0, 2, 0, TIME, -1, 2))), NONE);
    assert_eq!(errors(&with_data((7, 0, 0, 2, 0, TIME, 2, 2))), ["snapshot-differs"]);
    assert_eq!(errors(&with_data((7, 0, -1, -1, 0, TIME, 3, 2))), ["snapshot-differs"]);
    let with_marker = |entry| partition(&[data(0, 7, 1), commit(1), commit(2)], &[(3, &[entry])]);
    assert_eq!(errors(&with_marker((7, 0, -1, -1, 0, TIME, 3, -1))), NONE);
    assert_eq!(errors(&with_marker((7, 0, -1, -1, 0, TIME, -1, -1))), ["snapshot-differs"]);
}

#[test]
fn an_expired_producer_may_return_when_the_state_is_rebuilt() {
    let with = |entry| partition(&batches(), &[(3, &[]), (4, &[entry, PRODUCERS[1]])]);
    assert_eq!(errors(&with(PRODUCERS[0])), NONE);
    assert_eq!(errors(&with((7, 0, 1, 3, 1, TIME, 3, -1))), ["producer-not-in-log"]);
}

#[test]
fn state_rebuilt_after_delete_records_may_ignore_deleted_batches() {
    let batches = [data(0, 7, 1), data(1, 8, 1), data(2, 7, 1), BatchSpec::marker(3, 7, 0, false, 3)];
    let root = partition(&batches, &[(3, &[(7, 0, 0, 2, 0, TIME, -1, 2)])])
        .file(TXN_INDEX, txn_index(&[(7, 2, 3, 4)]));
    assert_eq!(errors(&root.clone().file("log-start-offset-checkpoint", "0\n1\norders 0 2\n")), NONE);
    assert!(
        errors(&root).contains(&"aborted-transaction-false") && errors(&root).contains(&"snapshot-differs")
    );
}

#[test]
fn an_index_and_a_snapshot_may_disagree_about_records_that_compaction_removed() {
    // The aborted batch at offset 1 is gone.
    let batches = [data(0, 8, 1), data(2, 7, 1), BatchSpec::marker(3, 7, 0, false, 3)];
    let (open, other) = ((7, 0, 0, 1, 0, TIME, -1, 1), (8, 0, 0, 0, 0, TIME, -1, 0));
    let with = |producers: &[Producer], first| {
        errors(&partition(&batches, &[(2, producers)]).file(TXN_INDEX, txn_index(&[(7, first, 3, 0)])))
    };
    assert_eq!(with(&[open, other], 2), NONE);
    assert_eq!(with(&[other], 1), NONE);
    assert!(with(&[open, other], 3).contains(&"aborted-transaction-false"));
}

#[test]
fn a_rebuilt_snapshot_may_lack_a_transaction_whose_records_compaction_removed() {
    let batches = [data(0, 8, 1), data(2, 9, 1), BatchSpec::marker(3, 7, 0, false, 3)];
    let (before, after) = ((8, 0, 0, 0, 0, TIME, -1, 0), (9, 0, 0, 2, 0, TIME, -1, 2));
    let (open, closed) = ((7, 0, 0, 1, 0, TIME, -1, 1), (7, 0, 0, 1, 0, TIME, -1, -1));
    let differs = |after| {
        let root = partition(&batches, &[(2, &[open, before]), (3, &[closed, before, after])]);
        errors(&root).contains(&"snapshot-differs")
    };
    assert!(!differs(after));
    assert!(differs((9, 0, 0, 2, 0, TIME, -1, -1)), "this transaction's records are still there");
}

#[test]
fn a_rebuilt_snapshot_may_start_a_transaction_after_the_records_that_compaction_removed() {
    let other = (8, 0, 0, 0, 0, TIME, -1, 0);
    let differs = |batches: &[BatchSpec], first| {
        let (open, rebuilt) = ((7, 0, 0, 1, 0, TIME, -1, 1), (7, 0, 0, 2, 0, TIME, -1, first));
        errors(&partition(batches, &[(2, &[open, other]), (3, &[rebuilt, other])]))
    };
    let compacted = [data(0, 8, 1), data(2, 7, 1)];
    assert_eq!(differs(&compacted, 1), NONE);
    assert_eq!(differs(&compacted, 2), NONE);
    assert_eq!(differs(&compacted, 0), NONE, "the earlier snapshot may be the rebuilt one");
    assert_eq!(differs(&[data(0, 8, 1), data(1, 7, 1), data(2, 7, 1)], 0), ["snapshot-differs"]);
    assert_eq!(differs(&[data(0, 8, 1), data(1, 7, 1), data(2, 7, 1)], 2), ["snapshot-differs"]);
}

#[test]
fn a_snapshot_may_keep_a_transaction_that_the_rebuilt_one_before_it_lacks() {
    let other = (8, 0, 0, 0, 0, TIME, -1, 0);
    let original = (7, 0, 0, 2, 0, TIME, -1, 1);
    let compacted = partition(&[data(0, 8, 1), data(2, 7, 1)], &[(2, &[other]), (3, &[original, other])]);
    assert_eq!(errors(&compacted), NONE);
    let first = (8, 0, 1, 1, 1, TIME, -1, 0);
    let complete = partition(&[data(0, 8, 2), data(2, 7, 1)], &[(2, &[first]), (3, &[original, first])]);
    assert_eq!(errors(&complete), ["snapshot-differs"]);
}

#[test]
fn a_snapshot_may_keep_the_timestamp_of_a_marker_that_compaction_removed() {
    let other = (8, 0, 0, 3, 0, TIME, -1, 3);
    let with_marker = (7, 0, 0, 0, 0, TIME + 5, 3, -1);
    let rebuilt = (7, 0, 0, 0, 0, TIME, -1, -1);
    let batches = [data(0, 7, 1), data(3, 8, 1)];
    assert_eq!(errors(&partition(&batches, &[(3, &[rebuilt]), (4, &[with_marker, other])])), NONE);
}

/// Retention trims the leader epochs first. After a kill at that point, they stay trimmed.
#[test]
fn leader_epochs_may_start_after_the_first_batch() {
    assert_eq!(errors(&small().file(EPOCHS, "0\n1\n0 3\n").crashed()), NONE);
    assert_eq!(errors(&small().file(EPOCHS, "0\n1\n0 3\n")), NONE);
    assert_eq!(errors(&small().file(EPOCHS, "0\n1\n1 3\n")), ["epoch-mismatch"]);
}

#[test]
fn late_leader_epochs_do_not_hide_a_lost_transaction_index() {
    assert!(errors(&with_aborts(None).file(EPOCHS, "0\n1\n0 99\n")).contains(&"missing-transaction-index"));
}

#[test]
fn unfinished_writes_that_startup_repairs_are_errors_only_after_a_clean_shutdown() {
    for (root, kind) in [
        (with_aborts(Some(txn_index(&ABORTED[..1]))), "aborted-transaction-missing"),
        (with_aborts(None), "missing-transaction-index"),
        (small().file(INDEX, index(&[(9, 9999)])), "index-beyond-log"),
        (small().file(EPOCHS, "0\n2\n0 0\n1 9\n"), "epoch-beyond-log"),
        (
            with_aborts(Some(txn_index(&ABORTED))).file(&name(9, "snapshot"), snapshot(&[])),
            "snapshot-beyond-log",
        ),
    ] {
        assert_eq!(errors(&root), [kind]);
        assert_eq!(errors(&root.crashed()), NONE, "{kind}");
    }
}

#[test]
fn damage_that_changes_no_answer_of_a_broker_is_no_error() {
    for (name, root) in [
        ("an empty producer snapshot", small().file(SNAPSHOT, "")),
        ("a partial offset index entry", small().file(INDEX, [0, 0, 1])),
        ("a snapshot after the checkpointed end", small().file(&name(9, "snapshot"), snapshot(&PRODUCERS))),
        ("a zeroed offset index", small().file(INDEX, [0; 16])),
        (
            "one checkpoint beyond the log",
            small().file("replication-offset-checkpoint", "0\n1\norders 0 9\n"),
        ),
    ] {
        assert_eq!(errors(&root), NONE, "{name}");
        assert_eq!(root.verify().notes(), 1, "{name}");
    }
}

#[test]
fn a_server_that_installs_a_snapshot_may_have_stale_checkpoints() {
    let root = small().file("replication-offset-checkpoint", "0\n1\norders 0 9\n").crashed();
    assert_eq!(errors(&root), ["checkpoint-beyond-log"]);
    assert_eq!(errors(&root.file("redrive-raft-snapshot", "")), NONE);
}

#[test]
fn the_indexes_of_a_half_renamed_segment_are_found() {
    let with = |entries: &[Aborted]| with_aborts(None).file(&format!("{TXN_INDEX}.swap"), txn_index(entries));
    assert_eq!(errors(&with(&ABORTED)), NONE);
    assert_eq!(errors(&with(&ABORTED[..1])), ["aborted-transaction-missing"]);
    // A `.cleaned` file makes startup discard the swap.
    assert_eq!(errors(&with(&ABORTED).file(&format!("{LOG}.cleaned"), "")), ["missing-transaction-index"]);
}

#[test]
fn a_stable_offset_that_is_too_large_is_an_error_only_if_it_hides_an_abort() {
    let with = |stable| with_aborts(Some(txn_index(&[(7, 0, 2, stable), ABORTED[1]])));
    assert_eq!((errors(&with(6)), with(6).verify().notes()), (vec![], 1));
    assert_eq!(errors(&with(7)), ["stable-offset-too-large"]);
    // The transaction of producer 9 from offset 5 is aborted in the next segment.
    let later = with(6).file(&name(8, "log"), BatchSpec::marker(8, 9, 0, false, 3).encode());
    let later = later.file(TIME_INDEX, time_index(&[(TIME, 1)]));
    assert_eq!(
        errors(&later.file(&name(8, "txnindex"), txn_index(&[(9, 5, 8, 9)]))),
        ["stable-offset-too-large"]
    );
}

#[test]
fn twenty_findings_do_not_hide_an_error_of_another_kind() {
    let batch = |offset| BatchSpec {
        max_timestamp: Some(0),
        crc_flip: (offset == 30).into(),
        ..BatchSpec::single(offset, vec![], None)
    };
    let found = errors(&partition(&(0..32).map(batch).collect::<Vec<_>>(), &[]));
    assert_eq!((found.len(), found.last()), (21, Some(&"crc")));
}
