//! Files that look inconsistent but that healthy writers leave, each next to the damage that it resembles.

use redrive::internals::verify::Severity;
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
    let old = [Producer::open(7, 3)];
    let seven = Producer { last_sequence: 5, coordinator_epoch: 1, ..Producer::idle(7, 9) };
    let nine = Producer { coordinator_epoch: 1, ..Producer::idle(9, 15) };
    let new = [seven, Producer::open(8, 20), nine];
    let batches = [data(20, 8, 1)];
    assert_eq!(errors(&partition(&batches, &[(4, &old), (20, &[seven, nine]), (21, &new)])), NONE);
    assert_eq!(errors(&partition(&batches, &[(4, &old), (21, &new)])), NONE);

    let damaged = partition(&batches, &[(21, &[Producer::open(8, 19)])]);
    assert_eq!(errors(&damaged), ["snapshot-differs"], "the batch is at offset 20");
}

#[test]
fn a_producer_that_expired_and_returned_may_have_lost_fields() {
    let only_marker = Producer {
        last_sequence: -1,
        last_offset: -1,
        coordinator_epoch: COORDINATOR_EPOCH,
        ..Producer::idle(7, 0)
    };

    // A producer that returns with data has lost the coordinator epoch of its marker.
    let with_data = |entry| partition(&[data(0, 7, 1), commit(1, 7), data(2, 7, 1)], &[(3, &[entry])]);
    let only_data = Producer::open(7, 2);
    assert_eq!(errors(&with_data(only_data)), NONE);
    let wrong_epoch = Producer { coordinator_epoch: COORDINATOR_EPOCH - 1, ..only_data };
    assert_eq!(errors(&with_data(wrong_epoch)), ["snapshot-differs"]);
    let open_without_batch = Producer { open_from: Some(2), ..only_marker };
    assert_eq!(errors(&with_data(open_without_batch)), ["snapshot-differs"]);

    // A producer that returns with a marker has lost its last batch.
    let with_marker = |entry| partition(&[data(0, 7, 1), commit(1, 7), commit(2, 7)], &[(3, &[entry])]);
    assert_eq!(errors(&with_marker(only_marker)), NONE);
    let without_epoch = Producer { coordinator_epoch: -1, ..only_marker };
    assert_eq!(errors(&with_marker(without_epoch)), ["snapshot-differs"]);
}

#[test]
fn an_expired_producer_may_return_when_the_state_is_rebuilt() {
    let with = |entry| partition(&batches(), &[(3, &[]), (4, &[entry, PRODUCERS[1]])]);
    assert_eq!(errors(&with(PRODUCERS[0])), NONE);

    let damaged = with(Producer { last_offset: 3, ..PRODUCERS[0] });
    assert_eq!(errors(&damaged), ["producer-not-in-log"], "offset 3 belongs to another producer");
}

#[test]
fn state_rebuilt_after_delete_records_may_ignore_deleted_batches() {
    let batches = [data(0, 7, 1), data(1, 8, 1), data(2, 7, 1), abort(3, 7)];
    let root = partition(&batches, &[(3, &[Producer::open(7, 2)])])
        .file(TXN_INDEX, txn_index(&[Aborted { producer: 7, first: 2, marker: 3, stable: 4 }]));
    assert_eq!(errors(&root.clone().file("log-start-offset-checkpoint", "0\n1\norders 0 2\n")), NONE);

    // Without that log start offset, the first two batches count.
    assert!(errors(&root).contains(&"aborted-transaction-false"));
    assert!(errors(&root).contains(&"snapshot-differs"));
}

#[test]
fn an_index_and_a_snapshot_may_disagree_about_records_that_compaction_removed() {
    // The aborted batch at offset 1 is gone.
    let batches = [data(0, 8, 1), data(2, 7, 1), abort(3, 7)];
    let open = Producer::open(7, 1);
    let other = Producer::open(8, 0);
    let with = |producers: &[Producer], first| {
        errors(
            &partition(&batches, &[(2, producers)])
                .file(TXN_INDEX, txn_index(&[Aborted { producer: 7, first, marker: 3, stable: 0 }])),
        )
    };

    assert_eq!(with(&[open, other], 2), NONE, "only the snapshot knows offset 1");
    assert_eq!(with(&[other], 1), NONE, "only the index knows offset 1");
    assert!(with(&[open, other], 3).contains(&"aborted-transaction-false"), "the index omits offset 2");
}

#[test]
fn a_rebuilt_snapshot_may_lack_a_transaction_whose_records_compaction_removed() {
    // The batch of producer 7 at offset 1 is gone.
    let batches = [data(0, 8, 1), data(2, 9, 1), abort(3, 7)];
    let before = Producer::open(8, 0);
    let after = Producer::open(9, 2);
    let open = Producer::open(7, 1);
    let closed = Producer::idle(7, 1);
    let differs = |after| {
        let root = partition(&batches, &[(2, &[open, before]), (3, &[closed, before, after])]);
        errors(&root).contains(&"snapshot-differs")
    };

    assert!(!differs(after));
    assert!(differs(Producer::idle(9, 2)), "this transaction's records are still there");
}

#[test]
fn a_rebuilt_snapshot_may_start_a_transaction_after_the_records_that_compaction_removed() {
    let other = Producer::open(8, 0);
    let differs = |batches: &[BatchSpec], first| {
        let open = Producer::open(7, 1);
        let rebuilt = Producer { open_from: Some(first), ..Producer::open(7, 2) };
        errors(&partition(batches, &[(2, &[open, other]), (3, &[rebuilt, other])]))
    };

    let compacted = [data(0, 8, 1), data(2, 7, 1)];
    assert_eq!(differs(&compacted, 1), NONE);
    assert_eq!(differs(&compacted, 2), NONE);
    assert_eq!(differs(&compacted, 0), NONE, "the earlier snapshot may be the rebuilt one");

    // Without a gap, the transaction can only start at offset 1.
    assert_eq!(differs(&[data(0, 8, 1), data(1, 7, 1), data(2, 7, 1)], 0), ["snapshot-differs"]);
    assert_eq!(differs(&[data(0, 8, 1), data(1, 7, 1), data(2, 7, 1)], 2), ["snapshot-differs"]);
}

#[test]
fn a_snapshot_may_keep_a_transaction_that_the_rebuilt_one_before_it_lacks() {
    let other = Producer::open(8, 0);
    let original = Producer { open_from: Some(1), ..Producer::open(7, 2) };
    let compacted = partition(&[data(0, 8, 1), data(2, 7, 1)], &[(2, &[other]), (3, &[original, other])]);
    assert_eq!(errors(&compacted), NONE);

    // Here offset 1 is still in the log, and belongs to producer 8.
    let first = Producer { last_sequence: 1, last_offset: 1, offset_delta: 1, ..other };
    let complete = partition(&[data(0, 8, 2), data(2, 7, 1)], &[(2, &[first]), (3, &[original, first])]);
    assert_eq!(errors(&complete), ["snapshot-differs"]);
}

#[test]
fn a_snapshot_may_keep_the_timestamp_of_a_marker_that_compaction_removed() {
    let other = Producer::open(8, 3);
    let with_marker =
        Producer { timestamp: TIME + 5, coordinator_epoch: COORDINATOR_EPOCH, ..Producer::idle(7, 0) };
    let rebuilt = Producer::idle(7, 0);
    let batches = [data(0, 7, 1), data(3, 8, 1)];
    assert_eq!(errors(&partition(&batches, &[(3, &[rebuilt]), (4, &[with_marker, other])])), NONE);
}

#[test]
fn an_expired_producer_may_have_the_older_epoch_of_a_marker_that_compaction_removed() {
    let batches = [BatchSpec { producer_epoch: 1, ..data(0, 7, 1) }, data(3, 8, 1)];
    let differs = |timestamp| {
        let only_marker = Producer { last_sequence: -1, last_offset: -1, timestamp, ..Producer::idle(7, 0) };
        let report = partition(&batches, &[(4, &[only_marker, Producer::open(8, 3)])]).verify();
        report.all_findings().any(|finding| finding.kind.name() == "snapshot-differs")
    };
    assert!(!differs(TIME + 5));
    assert!(differs(TIME), "no later marker explains the epoch");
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
        ("one checkpoint beyond the log", small().file(HIGH_WATERMARKS, "0\n1\norders 0 9\n")),
    ] {
        assert_eq!(errors(&root), NONE, "{name}");
        assert_eq!(root.verify().notes(), 1, "{name}");
    }
}

#[test]
fn a_server_that_installs_a_snapshot_may_have_stale_checkpoints() {
    let root = small().file(HIGH_WATERMARKS, "0\n1\norders 0 9\n").crashed();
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
    // The right value is 3, and the next aborted transaction starts at offset 6.
    let with = |stable| {
        with_aborts(Some(txn_index(&[Aborted { producer: 7, first: 0, marker: 2, stable }, ABORTED[1]])))
    };
    assert_eq!(errors(&with(6)), NONE);
    assert_eq!(with(6).verify().notes(), 1);
    assert_eq!(errors(&with(7)), ["stable-offset-too-large"]);

    // The transaction of producer 9 from offset 5 is aborted in the next segment.
    let later = with(6).file(&name(8, "log"), abort(8, 9).encode());
    let later = later.file(TIME_INDEX, time_index(&[(TIME, 1)]));
    assert_eq!(
        errors(&later.file(
            &name(8, "txnindex"),
            txn_index(&[Aborted { producer: 9, first: 5, marker: 8, stable: 9 }])
        )),
        ["stable-offset-too-large"]
    );
}

#[test]
fn twenty_findings_do_not_hide_an_error_of_another_kind() {
    // Every batch has a wrong max timestamp, and a late one also has a wrong CRC.
    let batch = |offset| BatchSpec {
        max_timestamp: Some(0),
        crc_flip: (offset == 30).into(),
        ..BatchSpec::single(offset, vec![], None)
    };

    let found = errors(&partition(&(0..32).map(batch).collect::<Vec<_>>(), &[]));
    assert_eq!(found.len(), 21);
    assert_eq!(found.last(), Some(&"crc"));
}
