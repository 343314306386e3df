//! Cases about the last stable offset, the transaction index and what consumers get, and its worked
//! examples. Logs and right results are data, in `fixtures/cases/committed.json`.

use std::sync::Arc;

use super::support::{
    By, COMMITTED, Restart, UNCOMMITTED, all_batches, append, bounds, check, consumed, fetch, index,
    index_file, index_files, offsets, replicate, replicated, restart, row,
};
use redrive::Error;
use redrive::batch::BatchFrame;
use redrive::io::{Fault, Region};
use redrive::log::validate::AppendOrigin;
use redrive::log::{LeaderRequest, ReadUpTo};
use redrive::producer_state::{CommittedRecords, ConsumeDamage, ConsumeOptions, Isolation};
use redrive::segment::index::AbortedTransaction;
use redrive::segment::{BatchFacts, NeedsRecovery, Segment, SegmentConfig, SegmentFileState, SegmentWriter};
use redrive::types::{Offset, ProducerId};
use redrive_tests::harness::log::{
    Fixture, NOW, every_batch, log_name, memory, places, request, segments_of,
};
use redrive_tests::logs::BatchSpec;
use redrive_tests::rows::{lists, number, numbers};

// ---- last stable offset ----

#[test]
fn c03_r182_data_outside_of_transactions_is_stable() {
    check("c03_r182");
}

#[test]
fn c03_r183_a_transaction_is_unstable_until_its_marker_is_replicated() {
    check("c03_r183");
}

#[test]
fn c03_r184_the_last_stable_offset_of_two_transactions() {
    check("c03_r184");
}

#[test]
fn c03_r185_no_read_gives_a_batch_at_its_limit() {
    let text = row("c03_r189")["log"].as_str().expect("a log").to_owned();
    for place in places() {
        let log = place.open(&every_batch());
        append(&log, &text, By::Follower, |_| {});
        log.update_high_watermark(Offset(75)).expect("an offset");
        let offsets = log.offsets();
        let limits = [
            (ReadUpTo::LogEnd, offsets.log_end_offset),
            (ReadUpTo::HighWatermark, offsets.high_watermark),
            (ReadUpTo::LastStable, offsets.last_stable_offset),
        ];
        assert_eq!(limits.map(|(_, limit)| limit.0), [90, 75, 36]);
        for (up_to, limit) in limits {
            for from in 0..=limit.0 {
                for bytes_max in [1, 200, 1 << 20] {
                    let read = log.read(Offset(from), bytes_max, up_to, true).expect("a read");
                    assert_eq!(read.bytes.is_empty(), from == limit.0, "from {from} up to {limit}");
                    let found = bounds(&read.bytes);
                    assert!(
                        found.iter().all(|(_, last)| *last < limit.0),
                        "{found:?} from {from} up to {limit}"
                    );
                }
            }
        }
    }
}

#[test]
fn c03_r186_last_stable_offsets_of_markers() {
    check("c03_r186");
}

#[test]
fn c03_r187_nothing_below_the_log_start_is_unstable() {
    let row = row("c03_r187");
    for place in places() {
        let log = place.open(&segments_of(3));
        append(&log, row["log"].as_str().expect("a log"), By::Follower, |_| {});
        replicate(&log);
        assert_eq!(log.last_stable_offset(), Offset(0));
        for start in lists(&row["starts"]) {
            log.increment_log_start_offset(Offset(start[0])).expect("moved");
            assert_eq!(log.last_stable_offset(), Offset(start[1]));
        }
        assert!(log.delete_old_segments(NOW).expect("deleted").count() > 0);
        assert_eq!(log.last_stable_offset(), Offset(8));
    }
}

#[test]
fn c03_r188_a_transaction_over_two_segments() {
    check("c03_r188");
}

/// Also the ninth worked example.
#[test]
fn c03_r189_the_index_of_a_long_mixed_log() {
    check("c03_r189");
}

#[test]
fn c03_r190_an_index_that_cannot_be_written() {
    let row = row("c03_r190");
    let (place, storage) = memory();
    let log = place.open(&every_batch());
    append(&log, row["log"].as_str().expect("a log"), By::Leader, |_| {});
    let name = format!("{:020}.txnindex", 0);
    storage.inject(place.path(&name), Fault::WriteAt(0));
    let marker = BatchSpec { base_timestamp: NOW, ..BatchSpec::marker(0, 1, 0, false, 0) };
    let coordinator = LeaderRequest { origin: AppendOrigin::Coordinator, ..request(0, NOW) };
    let failed = log.append_as_leader(&mut marker.encode(), &coordinator).expect_err("no index");
    assert_eq!(failed.error_name(), row["error"].as_str());
    let (end, stable) = (number(&row["end"]), number(&row["stable"]));
    replicate(&log);
    assert_eq!((log.log_end_offset().0, log.last_stable_offset().0), (end, stable));
    assert_eq!(consumed(&log, 0, COMMITTED), (vec![], stable));
    drop(log);
    storage.inject(place.path(&name), Fault::ShortReads(1 << 20));
    let (log, _) = place.open_unclean(&every_batch());
    replicate(&log);
    assert_eq!(index(&log), lists(&row["index"]));
    assert_eq!((log.last_stable_offset().0, consumed(&log, 0, COMMITTED)), (end, (vec![], end)));
}

#[test]
fn c03_r191_a_transaction_that_is_truncated_away() {
    for place in places() {
        let log = place.open(&every_batch());
        append(&log, "n 0, p1 1, p2 2, n 3", By::Leader, |_| {});
        for (end, stable) in [(2, 1), (1, 1)] {
            log.truncate_to(Offset(end), NOW).expect("truncated");
            replicate(&log);
            assert_eq!(log.last_stable_offset(), Offset(stable));
        }
        assert!(log.ongoing_transactions().is_empty());
    }
}

#[test]
fn c03_r192_an_aborted_transaction_after_an_unclean_restart() {
    for how in Restart::ALL {
        for place in places() {
            let log = place.open(&every_batch());
            append(&log, "p1 0, A(p1)@1", By::Leader, |_| {});
            let log = restart(&place, log, &every_batch(), how, None);
            replicate(&log);
            assert_eq!(
                (log.last_stable_offset(), log.producer_state().first_unstable_offset()),
                (Offset(2), None)
            );
        }
    }
}

// ---- transaction index ----

/// Only a search that was still incomplete finds the later entry.
#[test]
fn c03_r193_searches_for_ranges() {
    let row = row("c03_r193");
    let entries = lists(&row["index"]);
    for place in places() {
        let log = place.open(&every_batch());
        append(&log, "n 0..99 | n 100", By::Follower, |_| {});
        log.close().expect("closed");
        drop(log);
        place.put(format!("{:020}.txnindex", 0), &index_file(&entries));
        place.put(format!("{:020}.txnindex", 100), &index_file(&[vec![9, 0, 100, 101]]));
        let log = place.open(&every_batch());
        replicate(&log);
        let sizes: Vec<u32> =
            all_batches("n 0..99").iter().map(|batch| batch.encode().len() as u32).collect();
        for range in row["ranges"].as_array().expect("ranges") {
            let (from, end) = (number(&range[0]), number(&range[1]));
            let bytes_max = sizes[from as usize..end as usize].iter().sum();
            let fetch = fetch(&log, from, bytes_max, COMMITTED);
            assert_eq!(bounds(&fetch.bytes).last(), Some(&(end - 1, end - 1)));
            let mut expected: Vec<i64> = numbers(&range[2]);
            if range[3] == false {
                expected.push(9);
            }
            let found: Vec<i64> =
                fetch.aborted_transactions.iter().map(|entry| entry.producer_id.0).collect();
            assert_eq!(found, expected, "{range}");
        }
    }
}

fn entry(fields: &[i64]) -> AbortedTransaction {
    AbortedTransaction {
        producer_id: ProducerId(fields[0]),
        first_offset: Offset(fields[1]),
        last_offset: Offset(fields[2]),
        last_stable_offset: Offset(fields[3]),
    }
}

/// A segment on its own, in the directory of a log.
fn new_segment(place: &Fixture, base: i64) -> SegmentWriter {
    // The directory is there once something is in it.
    place.put("partition.metadata", b"");
    let config = SegmentConfig { index_interval_bytes: 0, ..SegmentConfig::default() };
    SegmentWriter::create(Arc::clone(&place.storage), &place.directory, Offset(base), config, NOW)
        .expect("a segment")
}

fn open_segment(place: &Fixture, base: i64) -> Arc<Segment> {
    let storage = Arc::clone(&place.storage);
    Arc::new(
        Segment::open(storage, &place.directory, Offset(base), SegmentFileState::Live).expect("a segment"),
    )
}

fn entries(segment: &Segment) -> Vec<AbortedTransaction> {
    segment.aborted_transactions().expect("entries").collect()
}

#[test]
fn c03_r194_markers_go_up() {
    let row = row("c03_r194");
    let marker = number(&row["marker"]);
    for place in places() {
        let mut writer = new_segment(&place, 0);
        writer.append_aborted(&[entry(&[0, 0, marker, marker + 1])]).expect("an entry");
        for marker in numbers(&row["refused"]) {
            let refused = writer.append_aborted(&[entry(&[1, 0, marker, marker + 1])]);
            assert!(matches!(refused, Err(Error::Index { .. })), "{marker}: {refused:?}");
        }
        assert_eq!(entries(writer.segment()).len(), 1);
    }
}

#[test]
fn c03_r195_an_index_that_is_opened_again_goes_on() {
    let row = row("c03_r195");
    let (before, after) = (numbers(&row["before"]), numbers(&row["after"]));
    for place in places() {
        let mut writer = new_segment(&place, 0);
        writer.append_aborted(&[entry(&before)]).expect("an entry");
        writer.close().expect("closed");
        let mut writer =
            SegmentWriter::resume(open_segment(&place, 0), SegmentConfig::default(), NOW).expect("a segment");
        writer.append_aborted(&[entry(&after)]).expect("an entry");
        let expected = [entry(&before), entry(&after)];
        assert_eq!(entries(writer.segment()), expected);
        writer.close().expect("closed");
        assert_eq!(place.file(format!("{:020}.txnindex", 0)), index_file(&[before.clone(), after.clone()]));
        assert_eq!(entries(&open_segment(&place, 0)), expected);
    }
}

#[test]
fn c03_r196_an_index_that_is_empty() {
    for place in places() {
        new_segment(&place, 0).close().expect("closed");
        let name = format!("{:020}.txnindex", 0);
        assert!(!place.names().contains(&name) && entries(&open_segment(&place, 0)).is_empty());
        place.put(&name, b"");
        assert!(entries(&open_segment(&place, 0)).is_empty());
        place.put(&name, &index_file(&[vec![1, 0, 1, 2]]));
        assert!(!entries(&open_segment(&place, 0)).is_empty());
    }
}

#[test]
fn c03_r197_an_entry_of_another_segment() {
    let row = row("c03_r197");
    let base = number(&row["base"]);
    for place in places() {
        new_segment(&place, base).close().expect("closed");
        assert_eq!(open_segment(&place, base).check(0).expect("a look"), None);
        place.put(format!("{base:020}.txnindex"), &index_file(&[numbers(&row["entry"])]));
        let needs = open_segment(&place, base).check(0).expect("a look");
        assert!(matches!(needs, Some(NeedsRecovery::TransactionIndex(_))), "{needs:?}");
    }
}

#[test]
fn c03_r198_an_index_is_truncated_with_its_segment() {
    let all: Vec<_> = lists(&row("c03_r193")["index"]);
    for pair in lists(&row("c03_r198")["truncate"]) {
        for place in places() {
            let mut writer = new_segment(&place, 0);
            for batch in all_batches("n 0..59") {
                let bytes = batch.encode();
                let facts = BatchFacts::of(&BatchFrame::new(&bytes).expect("a batch"));
                writer.append(&bytes, &[facts]).expect("an append");
            }
            all.iter().for_each(|fields| writer.append_aborted(&[entry(fields)]).expect("an entry"));
            writer.truncate_to(Offset(pair[0]), NOW).expect("truncated");
            let left = &all[..pair[1] as usize];
            assert_eq!(
                entries(writer.segment()),
                left.iter().map(|fields| entry(fields)).collect::<Vec<_>>()
            );
            assert_eq!(index_files(&place), index_file(left));
        }
    }
}

#[test]
fn c03_r199_two_walks_over_one_index() {
    let all = lists(&row("c03_r193")["index"]);
    let all: Vec<_> = all.iter().map(|fields| entry(fields)).collect();
    for place in places() {
        let mut writer = new_segment(&place, 0);
        all.iter().for_each(|entry| writer.append_aborted(&[*entry]).expect("an entry"));
        let segment = writer.close().expect("closed");
        for segment in [segment, open_segment(&place, 0)] {
            let mut slow = segment.aborted_transactions().expect("entries");
            for number in 0..all.len() {
                let fast = segment.aborted_transactions().expect("entries");
                assert_eq!(fast.collect::<Vec<_>>(), all);
                assert_eq!(slow.next(), Some(all[number]));
            }
            assert_eq!(slow.next(), None);
        }
    }
}

// ---- consumers ----

fn respond(text: &str, from: i64, isolation: Isolation, aborted: &[Vec<i64>]) -> CommittedRecords<Region> {
    let bytes: Vec<u8> = all_batches(text).iter().flat_map(BatchSpec::encode).collect();
    let aborted = aborted.iter().map(|entry| (ProducerId(entry[0]), Offset(entry[1])));
    CommittedRecords::new(Region::from(bytes), Offset(from), isolation, aborted)
}

/// What a consumer makes of one response: its records, and where it stands after each batch.
fn check_response(name: &str) {
    let row = row(name);
    let text = row["response"].as_str().expect("batches");
    let from = row["from"].as_i64().unwrap_or(0);
    let aborted = lists(&row["aborted"]);
    let items: Vec<&str> = text.split(", ").collect();
    for (isolation, member) in [(COMMITTED, "committed"), (UNCOMMITTED, "uncommitted")] {
        let Some(expected) = row[member].as_str() else { continue };
        let mut records = respond(text, from, isolation, &aborted);
        let mut found = Vec::new();
        while let Some(record) = records.next().expect("a record") {
            assert!(!record.batch.is_control());
            found.push(record.offset.0);
        }
        assert_eq!(found, offsets(expected), "{name}, {member}");
        for (number, position) in numbers(&row["positions"]).into_iter().enumerate() {
            let mut records = respond(&items[..=number].join(", "), from, isolation, &aborted);
            while records.next().expect("a record").is_some() {}
            assert_eq!(records.next_offset().0, position, "{name}, {member}, behind {}", items[number]);
        }
        assert_eq!(items.len(), numbers(&row["positions"]).len());
    }
}

#[test]
fn c03_r201_an_aborted_transaction() {
    check_response("c03_r201");
}

#[test]
fn c03_r202_a_committed_transaction() {
    check("c03_r202");
}

/// Also the first worked example.
#[test]
fn c03_r203_interleaved_producers() {
    check("c03_r203");
    check_response("c03_r203_response");
}

/// The fourth, fifth and sixth worked examples.
#[test]
fn c03_r204_entries_without_data_and_markers_without_transactions() {
    check_response("c03_r204_stale");
    check_response("c03_r204_twice");
    check_response("c03_r204_compacted");
}

#[test]
fn c03_r205_aborted_records_are_read_uncommitted() {
    check_response("c03_r205");
}

#[test]
fn c03_r206_markers_are_never_delivered() {
    check_response("c03_r206");
}

/// Also the eleventh worked example, with the next one.
#[test]
fn c03_r207_an_emptied_batch() {
    check_response("c03_r207");
}

#[test]
fn c03_r208_a_batch_without_its_last_record() {
    check_response("c03_r208");
}

#[test]
fn c03_r209_a_marker_that_was_emptied() {
    check_response("c03_r209");
}

#[test]
fn c03_r210_a_batch_with_a_wrong_checksum() {
    let row = row("c03_r210");
    let damaged = number(&row["damaged"]);
    for place in places() {
        let log = place.open(&every_batch());
        append(&log, row["log"].as_str().expect("a log"), By::Follower, |_| {});
        log.close().expect("closed");
        drop(log);
        let size = all_batches("n 0")[0].encode().len();
        // The last byte of a record is the number of its headers, the one before belongs to its value.
        place.edit(log_name(0), |bytes| bytes[(damaged as usize + 1) * size - 2] = b'x');
        let log = place.open(&every_batch());
        replicate(&log);
        for isolation in [COMMITTED, UNCOMMITTED] {
            let mut records = log.records(Offset(0), isolation);
            assert_eq!(records.next().expect("a record").map(|record| record.offset), Some(Offset(0)));
            let Err(Error::Corrupt(corruption)) = records.next() else { panic!("a wrong checksum") };
            assert_eq!((corruption.offset.0, corruption.position), (damaged, damaged as u64 * size as u64));
            let text = corruption.to_string();
            assert!(text.contains("t-0") && text.contains(&format!("offset {damaged}")), "{text}");
            assert_eq!(records.next_offset(), Offset(damaged), "it stays there");
            assert!(records.next().is_err());
            let unchecked = ConsumeOptions { check_crcs: false, ..ConsumeOptions::default() };
            let mut records = log.records(Offset(damaged), isolation).options(unchecked);
            let record = records.next().expect("a record").expect("a record");
            assert_eq!((record.offset.0, record.value), (damaged, Some(&b"x"[..])));
        }
        let mut response = fetch(&log, 0, 1 << 20, COMMITTED).records();
        assert!(response.next().expect("a record").is_some());
        let fault = response.next().map(|_| ()).expect_err("a wrong checksum");
        assert!(matches!(fault.what, ConsumeDamage::Crc(_)) && fault.offset.0 == damaged, "{fault}");
    }
}

#[test]
fn c03_r211_a_position_inside_a_batch() {
    check("c03_r211");
}

/// Consumer lag is measured to the last offset that its isolation level allows.
#[test]
fn c03_r212_the_lag_is_against_the_last_stable_offset() {
    let row = row("c03_r212");
    let log = replicated(row["log"].as_str().expect("a log"));
    let fetch = fetch(&log, number(&row["position"]), 1, COMMITTED);
    let offsets = fetch.offsets;
    assert_eq!(offsets.last_stable_offset.0, number(&row["stable"]));
    assert_eq!(offsets.high_watermark.0, number(&row["highWatermark"]));
    assert_eq!(offsets.last_stable_offset.0 - fetch.fetch_offset.0, number(&row["lag"]));
    assert_eq!(
        consumed(&log, fetch.fetch_offset.0, COMMITTED).1,
        offsets.last_stable_offset.0,
        "it reaches 0"
    );
}

// ---- the other worked examples, and the table of results ----

#[test]
fn c03_e02_several_transactions_of_a_producer() {
    check("c03_e02");
}

#[test]
fn c03_e03_markers_without_data() {
    check("c03_e03");
}

#[test]
fn c03_e05_a_marker_twice() {
    check("c03_e05");
}

#[test]
fn c03_e07_a_transaction_over_several_segments() {
    check("c03_e07");
}

#[test]
fn c03_e08_a_response_that_ends_in_a_transaction() {
    check("c03_e08");
}

#[test]
fn c03_e10_a_marker_above_the_high_watermark() {
    check("c03_e10");
}

#[test]
fn results_by_isolation() {
    check("results_by_isolation");
}
