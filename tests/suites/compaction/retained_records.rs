//! Records and producer state that survive a pass, where `retained_records_cases` cannot express the test.

use redrive::producer_state::Isolation;
use redrive::types::Offset;
use redrive_tests::harness::log::{NOW, batches_from, lead_at, memory, produced, timed};
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec, TransactionValue, encode_key};

use crate::harness::DELETE_RETENTION_MS;
use crate::harness::notation::{
    NotationWriter, append, batches, check_unclean_restart, clean, committed, compacted, last_offsets,
    last_sequences, records, seal, with_map_for, written,
};

#[test]
fn a_rewritten_batch_keeps_unknown_tags_in_its_values() {
    let (dir, _) = memory();
    let log = dir.open(&compacted());
    let value = |tags: &[(u32, &[u8])]| {
        let tags = tags.iter().map(|(tag, bytes)| (*tag, bytes.to_vec())).collect();
        TransactionValue { version: 1, producer_id: 1000, tags, ..TransactionValue::default() }.encode()
    };
    let [previous, next] = [900_i64, 1200].map(i64::to_be_bytes);

    // Kafka defines the tags 0 to 2, and not the tag 9.
    let tagged = value(&[(0, &previous), (1, &next), (2, &2_i16.to_be_bytes()), (9, b"new")]);
    let record = |delta, id: &[u8], value| RecordSpec::new(delta, encode_key(0, id), Some(value));

    // The first record is superseded, which forces a rewrite of its batch.
    for codec in [Codec::None, Codec::Zstd] {
        let base_offset = log.log_end_offset().0;
        let both = vec![record(0, b"old", value(&[])), record(1, b"new", tagged.clone())];
        append(&log, &BatchSpec { base_offset, codec, records: both, ..BatchSpec::default() });
        let newer = vec![record(0, b"old", value(&[]))];
        append(&log, &BatchSpec { base_offset: base_offset + 2, records: newer, ..BatchSpec::default() });
        seal(&log);

        clean(&log, &with_map_for(10), base_offset, NOW).expect("a pass");
        assert_eq!(records(&log), [base_offset + 1, base_offset + 2]);
        assert_eq!(batches(&log)[0].records[0].value.as_ref(), Some(&tagged));
    }
}

#[test]
fn a_leader_rejects_a_record_without_a_key() {
    let log = memory().0.open(&compacted());
    let mut batch = timed(0, &[NOW; 3]);
    batch.records[1].key = None;

    let refused = lead_at(&log, &batch, 0, NOW).expect_err("a record without a key");
    assert!(refused.to_string().contains("key"), "{refused}");
    assert_eq!(log.size(), 0);
    assert_eq!(log.log_end_offset(), Offset(0));
}

#[test]
fn an_empty_control_batch_is_removed_once_its_producer_has_expired() {
    let (dir, _) = memory();
    let log = dir.open(&compacted());
    let mut writer = NotationWriter::default();
    writer.append(&log, "n a; n b; n c");
    let marker = BatchSpec::marker(3, 4, 0, true, 0);
    append(&log, &BatchSpec { records: vec![], last_offset_delta: Some(0), ..marker });
    writer.append(&log, "n d |");
    let log = check_unclean_restart(&dir, log, "a control batch without its record");

    clean(&log, &with_map_for(10), 0, NOW).expect("a pass");
    assert_eq!(last_offsets(&log), [0, 1, 2, 3, 4]);

    log.remove_expired_producers(i64::MAX);
    clean(&log, &with_map_for(10), 0, NOW).expect("a pass");
    assert_eq!(committed(&log), [0, 1, 2, 4]);
    assert_eq!(last_offsets(&log), [0, 1, 2, 4]);
    check_unclean_restart(&dir, log, "a control batch without its record");
}

#[test]
fn a_replica_that_copies_after_a_marker_was_removed_keeps_the_transaction_open() {
    let config = compacted();
    let (_dir, leader) = written(&config, "p1 k; A1; n d |");

    // Expire the producer, so that its last batch need not be retained.
    assert_eq!(leader.remove_expired_producers(i64::MAX), 1);

    // A replica that has the transaction's record, and fetches the rest from `leader`.
    let copy = || {
        let (dir, log) = written(&config, "p1 k");
        for batch in batches_from(&leader, 1) {
            log.append_as_follower(&batch, 0, NOW).expect("an append").expect("a batch");
        }
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
        check_unclean_restart(&dir, log, "a copy")
    };

    // The first pass removes the aborted record, and the second sets the horizon of its marker at offset 1.
    for (after, retained) in
        [(0, &[1, 2][..]), (0, &[1, 2]), (DELETE_RETENTION_MS - 1, &[1, 2]), (DELETE_RETENTION_MS, &[2])]
    {
        clean(&leader, &with_map_for(10), 0, NOW + after).expect("a pass");
        assert_eq!(records(&leader), retained);

        let replica = copy();
        let open: Vec<_> = replica.ongoing_transactions().iter().map(|open| open.first_offset.0).collect();
        let has_marker = retained.contains(&1);
        if has_marker {
            assert_eq!(committed(&replica), [2]);
            assert_eq!(replica.last_stable_offset().0, 3);
            assert!(open.is_empty());
        } else {
            assert!(committed(&replica).is_empty());
            assert_eq!(replica.last_stable_offset().0, 0);
            assert_eq!(open, [0]);
        }
    }
}

#[test]
fn of_many_batches_with_the_same_sequence_only_the_last_header_remains() {
    // Offsets 0 to 99 are the batches of producer 6, and 100 is its marker.
    let (dir, log) = written(&compacted(), &format!("{} C6; n k |", "g6 k; ".repeat(100)));

    clean(&log, &with_map_for(10), 0, NOW).expect("a pass");
    let log = check_unclean_restart(&dir, log, "one sequence");
    assert_eq!(records(&log), [100, 101]);
    assert_eq!(last_offsets(&log), [99, 100, 101]);
    assert_eq!(last_sequences(&log), [[6, 0]]);
}

#[test]
fn the_log_end_survives_the_loss_of_the_active_segment_after_its_last_batches_are_emptied() {
    let (dir, log) = written(&compacted(), "n a b c d e f g h a b | n a b c d e f g h; p1 x; A1 |");
    assert_eq!(log.remove_expired_producers(i64::MAX), 1);

    // The passes remove the aborted record, set its marker's horizon, and empty the marker's batch.
    for (after, marker) in [(0, Some(19)), (0, Some(19)), (DELETE_RETENTION_MS, None)] {
        clean(&log, &with_map_for(100), 0, NOW + after).expect("a pass");
        assert_eq!(records(&log), Vec::from_iter((10..18).chain(marker)));
    }
    assert_eq!(last_offsets(&log), [17, 19]);

    drop(log);
    let end = 20;
    let last = dir.names().into_iter().filter(|name| name.starts_with(&format!("{end:020}")));
    last.for_each(|name| dir.remove(name));

    let (log, _) = dir.open_unclean(&compacted());
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    let mut reader = log.records(Offset(0), Isolation::ReadCommitted);
    while reader.next().expect("a record").is_some() {}
    assert_eq!(log.log_end_offset().0, end);
    assert_eq!(reader.next_offset().0, end);
}

#[test]
fn duplicate_batches_are_recognised_after_compaction_and_a_restart() {
    let (dir, log) = written(&compacted(), "i1 1 2 3; i2 3 1 4; i3 1 4 |");
    clean(&log, &with_map_for(10), 0, NOW).expect("a pass");
    let log = check_unclean_restart(&dir, log, "duplicates");

    for (producer, count, offsets) in [(1, 3, (0, 2)), (2, 3, (3, 5)), (3, 2, (6, 7))] {
        let again = lead_at(&log, &produced(0, count, producer, 0, 0), 0, NOW).expect("no error");
        let again = again.expect("a batch");
        assert_eq!((again.first_offset.0, again.last_offset.0), offsets);
    }
    assert_eq!(log.log_end_offset().0, 8);
}
