//! Fault cases and hazards of reading committed records: what once went wrong in brokers and their clients. Logs and right
//! results are data, in `fixtures/cases/committed.json`.

use std::sync::Arc;

use super::support::{
    self, By, COMMITTED, Restart, UNCOMMITTED, append, check, consumed, fetch, forget_counts, index,
    index_file, offsets, replicate, replicated, restart, row,
};
use redrive::Error;
use redrive::batch::Limits;
use redrive::io::{FileSystem, MemoryStorage};
use redrive::log::{FetchLimits, LogConfig, ReadUpTo};
use redrive::log_dir::LogDir;
use redrive::types::Offset;
use redrive_tests::corpus;
use redrive_tests::harness::log::{
    self as harness, NOW, every_batch, follow, lead, lead_marker, memory, places, range, timed, transactional,
};
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec};
use redrive_tests::rows::{lists, number, numbers};

/// The log lists the transaction as open; it cannot know that the coordinator has ended it.
#[test]
fn fc_33_data_behind_the_end_of_its_transaction() {
    check("fc_33");
}

#[test]
fn fc_34_open_transactions_that_are_late() {
    let row = row("fc_34");
    let timeout_ms = number(&row["timeoutMs"]);
    let log = memory().0.open(&every_batch());
    let idle_ms: Vec<Option<i64>> =
        row["idleMs"].as_array().expect("times").iter().map(|idle| idle.as_i64()).collect();
    for (producer, idle_ms) in (0..).zip(&idle_ms) {
        let batch = timed(0, &[idle_ms.map_or(-1, |idle_ms| NOW - idle_ms)]);
        let batch = BatchSpec { producer_id: producer, producer_epoch: 0, base_sequence: 0, ..batch };
        lead(&log, &transactional(batch));
    }
    let open = log.ongoing_transactions();
    assert_eq!(open.len(), idle_ms.len());
    let late = open.iter().filter(|open| open.is_late(NOW, timeout_ms));
    let late: Vec<i64> = late.map(|late| NOW - late.last_timestamp).collect();
    assert_eq!(late, numbers(&row["late"]));
}

#[test]
fn fc_35_aborted_transactions_behind_the_border_of_segments() {
    check("fc_35");
}

#[test]
fn fc_36_transactions_around_the_range_of_a_read() {
    check("fc_36_segments");
    check("fc_36_overlap");
}

#[test]
fn fc_37_commit_abort_commit() {
    check("fc_37");
}

#[test]
fn fc_38_aborted_batches_of_any_codec() {
    let row = row("fc_38");
    let text = row["log"].as_str().expect("a log");
    for one in Codec::ALL {
        for other in Codec::ALL {
            let name = |codec: Codec| format!("{codec:?}").to_lowercase();
            let log = replicated(&text.replace("ONE", &name(one)).replace("OTHER", &name(other)));
            let expected = (offsets(row["committed"].as_str().expect("offsets")), number(&row["next"]));
            assert_eq!(consumed(&log, 0, COMMITTED), expected, "{one:?}, {other:?}");
            // From the middle of either batch.
            for from in [25, 75] {
                let expected: Vec<i64> =
                    expected.0.iter().copied().filter(|offset| *offset >= from).collect();
                assert_eq!(consumed(&log, from, COMMITTED).0, expected, "{one:?}, {other:?}, from {from}");
            }
        }
    }
}

#[test]
fn fc_39_uncommitted_reads_are_not_filtered() {
    check("fc_39");
    let log = replicated(row("fc_39")["log"].as_str().expect("a log"));
    assert!(fetch(&log, 0, 1 << 20, UNCOMMITTED).aborted_transactions.is_empty());
}

#[test]
fn fc_40_reads_end_at_the_last_stable_offset() {
    check("fc_40");
}

/// The same while somebody moves the high watermark is in `committed_threads`.
#[test]
fn fc_41_a_marker_that_is_not_replicated() {
    check("fc_41");
}

#[test]
fn fc_42_searches_by_time_end_at_the_last_stable_offset() {
    let row = row("fc_42");
    for place in places() {
        let log = place.open(&every_batch());
        for (offset, time) in (0..).zip(numbers(&row["times"])) {
            let batch = timed(offset, &[time]);
            let producer = BatchSpec { producer_id: 1, producer_epoch: 0, base_sequence: 0, ..batch.clone() };
            follow(&log, &[if offset == 1 { transactional(producer) } else { batch }]);
        }
        replicate(&log);
        for lookup in row["lookups"].as_array().expect("look-ups") {
            for (up_to, expected) in
                [(ReadUpTo::LastStable, &lookup[1]), (ReadUpTo::HighWatermark, &lookup[2])]
            {
                let found =
                    log.find_by_timestamp(number(&lookup[0]), up_to, &Limits::default()).expect("a search");
                assert_eq!(found.map(|found| found.offset.0), expected.as_i64(), "{up_to:?}, {lookup}");
            }
        }
    }
}

#[test]
fn fc_43_a_long_run_of_aborted_records() {
    const RECORDS: i64 = 500;
    let row = row("fc_43");
    let (aborted, bytes_max) = (number(&row["aborted"]), number(&row["bytes"]) as u32);
    let log = memory().0.open(&LogConfig::default());
    let value = Some(vec![b'v'; 88]);
    let records = (0..RECORDS as i32).map(|delta| RecordSpec::new(delta, b"key".to_vec(), value.clone()));
    let mut batch = transactional(BatchSpec {
        producer_id: 1,
        producer_epoch: 0,
        base_timestamp: NOW,
        records: records.collect(),
        ..BatchSpec::default()
    });
    while log.log_end_offset().0 < aborted {
        batch.base_sequence = log.log_end_offset().0 as i32;
        lead(&log, &batch);
    }
    lead_marker(&log, 1, 0, false);
    lead(&log, &range(0, 0));
    replicate(&log);
    assert!(log.size() > 20_000_000, "{} bytes", log.size());
    let (mut at, mut calls, mut found) = (0, 0, Vec::new());
    while at < log.last_stable_offset().0 {
        let fetch = fetch(&log, at, bytes_max, COMMITTED);
        assert!(fetch.bytes.len() <= bytes_max as usize && fetch.aborted_transactions.len() <= 1);
        let mut records = fetch.records();
        while let Some(record) = records.next().expect("a record") {
            found.push(record.offset.0);
        }
        assert!(records.next_offset().0 > at, "no way forward from {at}");
        (at, calls) = (records.next_offset().0, calls + 1);
    }
    assert_eq!(found, [number(&row["committed"])]);
    assert!(calls > 300, "{calls} calls");
}

#[test]
fn fc_44_a_batch_without_its_last_records() {
    check("fc_44_middle");
    check("fc_44_last");
}

#[test]
fn fc_45_a_control_batch_without_its_record() {
    check("fc_45");
}

#[test]
fn fc_46_a_truncation_into_an_open_transaction() {
    let row = row("fc_46");
    for place in places() {
        let log = place.open(&every_batch());
        append(&log, row["log"].as_str().expect("a log"), By::Leader, |_| {});
        log.update_high_watermark(Offset(number(&row["highWatermark"]))).expect("an offset");
        for step in lists(&row["truncate"]) {
            assert!(log.truncate_to(Offset(step[0]), NOW).expect("truncated"));
            let offsets = log.offsets();
            assert_eq!((offsets.last_stable_offset.0, offsets.log_end_offset.0), (step[1], step[2]));
        }
        assert!(log.ongoing_transactions().is_empty());
        assert_eq!(lead(&log, &range(0, 0)).first_offset, Offset(0));
        assert_eq!(log.last_stable_offset(), Offset(0));
        replicate(&log);
        assert_eq!(log.last_stable_offset().0, number(&row["then"]));
    }
}

#[test]
fn fc_47_a_log_start_inside_a_transaction_and_inside_a_batch() {
    let row = row("fc_47");
    let (start, stable) = (number(&row["start"]), numbers(&row["stable"]));
    for place in places() {
        // One batch that contains the log start offset, or one batch per record.
        for text in [row["open"].as_str().expect("a log").to_owned(), "p1 0..9".to_owned()] {
            let log = place.open(&every_batch());
            append(&log, &text, By::Leader, |_| {});
            replicate(&log);
            assert!(log.increment_log_start_offset(Offset(start)).expect("moved"));
            assert_eq!(log.last_stable_offset().0, stable[0]);
            lead_marker(&log, 1, 0, false);
            replicate(&log);
            assert_eq!((log.last_stable_offset().0, index(&log)), (stable[1], lists(&row["index"])));
            for from in start..stable[1] {
                assert_eq!(consumed(&log, from, COMMITTED), (vec![], stable[1]));
            }
            log.truncate_fully_and_start_at(Offset(0), None, NOW).expect("emptied");
        }
        let served = (offsets(row["served"].as_str().expect("offsets")), 10);
        let log = place.open(&every_batch());
        append(&log, row["copied"].as_str().expect("a log"), By::Leader, |_| {});
        replicate(&log);
        assert!(log.increment_log_start_offset(Offset(start)).expect("moved"));
        let read = log.read(Offset(start), 1 << 20, ReadUpTo::LogEnd, true).expect("a read");
        let replica = memory().0.open(&every_batch());
        replica.truncate_fully_and_start_at(Offset(start), None, NOW).expect("emptied");
        replica.append_as_follower(&read.bytes, 0, NOW).expect("an append").expect("a batch");
        assert_eq!((replica.log_start_offset(), replica.log_end_offset()), (Offset(0), Offset(10)));
        for log in [log, replica] {
            replicate(&log);
            for isolation in [COMMITTED, UNCOMMITTED] {
                assert_eq!(consumed(&log, start, isolation), served);
            }
            // An existing reader gets no error, but no records below it either.
            log.increment_log_start_offset(Offset(start)).expect("moved");
            let below = log
                .snapshot()
                .fetch(Offset(start - 1), &FetchLimits::default(), UNCOMMITTED)
                .expect("a fetch");
            assert!(below.bytes.is_empty());
        }
    }
}

// ---- files that are missing or damaged ----

/// That a recovery makes the same file again is in `log_damage`.
#[test]
fn fc_74_nothing_aborted_is_read_whatever_became_of_the_index() {
    let row = row("fc_74");
    let name = format!("{:020}.txnindex", 0);
    let committed = offsets(row["committed"].as_str().expect("offsets"));
    for damage in ["missing", "missing, and never counted", "33 bytes", "version", "below the base"] {
        for place in places() {
            let log = place.open(&every_batch());
            append(&log, row["log"].as_str().expect("a log"), By::Leader, |_| {});
            log.close().expect("closed");
            drop(log);
            let right = place.file(&name);
            assert_eq!(right, index_file(&lists(&row["index"])));
            match damage {
                "missing" => place.remove(&name),
                "missing, and never counted" => {
                    place.remove(&name);
                    forget_counts(&place);
                }
                "33 bytes" => place.edit(&name, |bytes| bytes.truncate(33)),
                "version" => place.edit(&name, |bytes| bytes[1] = 1),
                _ => place.edit(&name, |bytes| bytes[18..26].copy_from_slice(&(-9i64).to_be_bytes())),
            }
            let opened = place.try_open(&every_batch(), &harness::state(true));
            let (log, report) = match opened {
                Err(Error::Index { path, .. }) if damage == "version" => {
                    assert!(path.ends_with(&name));
                    continue;
                }
                other => other.expect("a log"),
            };
            replicate(&log);
            if damage == "missing, and never counted" {
                // Nothing but the batches says that there was one.
                let wrong = log.check_transaction_indexes(Offset(0)).expect("a look");
                assert_eq!(wrong.iter().map(|base| base.0).collect::<Vec<_>>(), numbers(&row["wrong"]));
            } else {
                assert_eq!(report.segments.len(), 1, "{damage}: {report:?}");
                assert_eq!(place.file(&name), right, "{damage}");
            }
            assert_eq!(consumed(&log, 0, COMMITTED).0, committed, "{damage}");
            assert!(log.check_transaction_indexes(Offset(0)).expect("a look").is_empty(), "{damage}");
        }
    }
}

#[test]
fn fc_80_an_open_transaction_over_a_restart() {
    let row = row("fc_80");
    let stable = numbers(&row["stable"]);
    for how in Restart::ALL {
        for place in places() {
            let log = place.open(&every_batch());
            append(&log, row["log"].as_str().expect("a log"), By::Leader, |_| {});
            replicate(&log);
            let log = restart(&place, log, &every_batch(), how, None);
            assert_eq!((log.last_stable_offset().0, consumed(&log, 0, COMMITTED)), (stable[0], (vec![], 0)));
            lead_marker(&log, 1, 0, false);
            replicate(&log);
            assert_eq!(
                (log.last_stable_offset().0, index(&log)),
                (stable[1], lists(&row["index"])),
                "{how:?}"
            );
            let committed = offsets(row["committed"].as_str().expect("offsets"));
            assert_eq!(consumed(&log, 0, COMMITTED), (committed, stable[1]), "{how:?}");
        }
    }
}

// ---- hazards ----

/// An entry must not say that more is decided than was at its marker: a search would end before a later transaction of the
/// same call.
#[test]
fn c03_h03_several_transactions_of_a_producer_in_a_call() {
    check("c03_h03");
    // Brokers that followed have written such entries.
    let row = row("c03_h03");
    let place = memory().0;
    let log = place.open(&every_batch());
    append(&log, row["log"].as_str().expect("a log"), By::Follower, |_| {});
    log.close().expect("closed");
    drop(log);
    place.put(format!("{:020}.txnindex", 0), &index_file(&lists(&support::row("c03_h03_of_kafka")["index"])));
    let log = place.open(&every_batch());
    replicate(&log);
    let read = &row["reads"][0];
    let batches = support::all_batches(row["log"].as_str().expect("a log"));
    let bytes_max =
        batches.iter().take(number(&read["batches"]) as usize).map(|batch| batch.encode().len() as u32);
    let fetch = fetch(&log, number(&read["from"]), bytes_max.sum(), COMMITTED);
    assert_eq!((support::given(&fetch).0, support::aborted(&fetch)), (vec![], lists(&read["aborted"])));
    assert_eq!(log.check_transaction_indexes(Offset(0)).expect("a look"), [Offset(0)]);
    assert_eq!(index(&log), lists(&row["index"]));
}

/// A marker that is not replicated is none, also after a restart and after a truncation.
#[test]
fn c03_h13_markers_above_the_high_watermark() {
    let row = row("c03_h13");
    let text = row["log"].as_str().expect("a log");
    let end = number(&row["truncate"]);
    for watermark in lists(&row["watermarks"]) {
        let (high_watermark, stable) = (watermark[0], watermark[1]);
        for place in places() {
            let log = place.open(&every_batch());
            append(&log, text, By::Leader, |_| {});
            log.update_high_watermark(Offset(high_watermark)).expect("an offset");
            assert_eq!(log.last_stable_offset().0, stable, "{watermark:?}");
            assert!(log.truncate_to(Offset(end), NOW).expect("truncated"));
            assert_eq!(log.last_stable_offset().0, stable, "{watermark:?}, truncated");
            let mut log = log;
            for how in Restart::ALL {
                log = restart(&place, log, &every_batch(), how, None);
                assert_eq!(log.last_stable_offset().0, stable, "{watermark:?}, {how:?}");
            }
        }
    }
}

/// Consumers skip a producer until they see its ABORT marker, so none may be lost before its records are: wherever
/// the log begins.
#[test]
fn c03_h16_committed_records_behind_aborted_ones() {
    let row = row("c03_h16");
    for start in row["starts"].as_array().expect("starts") {
        for place in places() {
            let mut log = place.open(&every_batch());
            append(&log, row["log"].as_str().expect("a log"), By::Leader, |_| {});
            replicate(&log);
            log.increment_log_start_offset(Offset(number(&start[0]))).expect("moved");
            for how in Restart::ALL {
                let found = consumed(&log, number(&start[0]), COMMITTED).0;
                assert_eq!(found, offsets(start[1].as_str().expect("offsets")), "{start}, {how:?}");
                log = restart(&place, log, &every_batch(), how, None);
            }
        }
    }
}

/// A look at the batches finds indexes that are missing, and what is appended afterwards is right as well.
#[test]
fn c03_h17_transaction_indexes_that_are_missing() {
    let row = row("c03_h17");
    let expected = |member: &str| offsets(row[member].as_str().expect("offsets"));
    for (place, is_counted) in places().into_iter().chain(places()).zip([true, true, false, false]) {
        let log = place.open(&every_batch());
        append(&log, row["log"].as_str().expect("a log"), By::Leader, |_| {});
        log.close().expect("closed");
        drop(log);
        place.with_suffix(".txnindex").iter().for_each(|name| place.remove(name));
        if !is_counted {
            forget_counts(&place);
        }
        let (log, report) = place.open_as(&every_batch(), &harness::state(true));
        replicate(&log);
        let bases = |found: &[Offset]| found.iter().map(|base| base.0).collect::<Vec<_>>();
        if is_counted {
            let recovered: Vec<Offset> = report.segments.iter().map(|segment| segment.base_offset).collect();
            assert_eq!(bases(&recovered), numbers(&row["wrong"]));
        } else {
            assert_ne!(consumed(&log, 0, COMMITTED).0, expected("committed"), "nobody can tell");
            let wrong = log.check_transaction_indexes(Offset(0)).expect("a look");
            assert_eq!(bases(&wrong), numbers(&row["wrong"]));
        }
        assert_eq!(consumed(&log, 0, COMMITTED).0, expected("committed"));
        assert!(log.check_transaction_indexes(Offset(0)).expect("a look").is_empty());

        append(&log, row["more"].as_str().expect("a log"), By::Follower, |_| {});
        replicate(&log);
        for _ in 0..2 {
            assert_eq!(
                (index(&log), consumed(&log, 0, COMMITTED).0),
                (lists(&row["index"]), expected("committedThen"))
            );
            // The last segment is read from its file then.
            log.roll(NOW).expect("rolled");
        }
        log.close().expect("closed");
        drop(log);
        let last = format!("{:020}.txnindex", 6);
        assert_eq!(
            place.file(&last),
            index_file(&lists(&row["index"])[2..]),
            "what is written to is right again"
        );
    }
}

/// A cleaner removes all of an aborted transaction of a producer that has expired, its marker too. An old snapshot still says
/// that it is open.
#[test]
fn a_transaction_that_was_cleaned_away_is_not_open() {
    for place in places() {
        let log = place.open(&every_batch());
        append(&log, "p1 0 | n 1, A(p1)@2 | n 3", By::Leader, |_| {});
        log.close().expect("closed");
        drop(log);
        assert_eq!(harness::snapshots(&place), [1, 3, 4]);
        for newer in [3, 4] {
            place.remove(format!("{newer:020}.snapshot"));
        }
        place.remove(format!("{:020}.txnindex", 1));
        forget_counts(&place);
        place.put(harness::log_name(0), b"");
        place.put(harness::log_name(1), &support::all_batches("n 1")[0].encode());
        for base in [0, 1] {
            place.put(harness::index_name(base), b"");
        }
        let (log, report) = place.open_as(&every_batch(), &harness::state(true));
        assert_eq!(report.producers.snapshot, Some(Offset(1)));
        replicate(&log);
        assert!(log.ongoing_transactions().is_empty());
        assert_eq!((log.last_stable_offset(), consumed(&log, 0, COMMITTED)), (Offset(4), (vec![1, 3], 4)));
    }
}

/// A truncation that stops half-way: markers are gone, and readers must not take their transactions for committed.
#[test]
fn a_truncation_that_fails_shows_nothing_aborted() {
    let text = "p1 0, n 1 | n 2 | A(p1)@3, n 4";
    let count = |storage: &MemoryStorage| storage.operations().len();
    let mut refused = 0;
    for later in 0.. {
        let (place, storage) = memory();
        let log = place.open(&every_batch());
        append(&log, text, By::Leader, |_| {});
        replicate(&log);
        storage.refuse_from(count(&storage) + later, std::io::ErrorKind::Other);
        let result = log.truncate_to(Offset(2), NOW);
        let (found, _) = consumed(&log, 0, COMMITTED);
        assert!(!found.contains(&0), "{found:?}, {later} changes were made: {result:?}");
        if result.is_ok() {
            break;
        }
        refused += 1;
    }
    assert!(refused > 5, "{refused} truncations failed");
}

/// Also those that its cleaner made: they say of transactions whose records are gone.
#[test]
fn transaction_indexes_of_real_brokers_are_right() {
    let (mut logs, mut entries) = (0, 0);
    for case in corpus::cases() {
        let Some(dir) = case.data_dirs.first() else { continue };
        let dir = LogDir::open(Arc::new(FileSystem), dir).expect("a log directory");
        for partition in dir.partitions() {
            let Ok(copy) = dir.open_log(partition) else { continue };
            let count = index(&copy.log).len();
            let wrong = copy.log.check_transaction_indexes(Offset(0)).expect("a look");
            assert!(wrong.is_empty(), "{} {}: {wrong:?}", case.name, partition.topic_partition);
            (logs, entries) = (logs + 1, entries + count);
        }
    }
    assert!(logs > 100 && entries > 500, "{logs} logs, {entries} entries");
}

/// An offset index with a wrong entry ends the search for aborted transactions too early.
#[test]
fn a_wrong_offset_index_hides_no_aborted_transaction() {
    let text = "n 0-9, p1 10-19, n 20-39, A(p1)@40 | n 41";
    let batches = support::all_batches(text);
    let sizes: Vec<u32> = batches.iter().map(|batch| batch.encode().len() as u32).collect();
    // The first entry is for the third batch.
    let config = LogConfig { index_interval_bytes: sizes[0], ..every_batch() };
    for place in places() {
        let log = place.open(&config);
        append(&log, text, By::Leader, |_| {});
        log.close().expect("closed");
        drop(log);
        let name = harness::index_name(0);
        let right = [39i32.to_be_bytes(), ((sizes[0] + sizes[1]) as i32).to_be_bytes()].concat();
        assert_eq!(place.file(&name)[..8], right);
        for wrong in 0..39i32 {
            place.edit(&name, |bytes| bytes[..4].copy_from_slice(&wrong.to_be_bytes()));
            let log = place.open(&config);
            replicate(&log);
            let (found, next) = support::given(&fetch(&log, 0, sizes[0] + sizes[1], COMMITTED));
            assert_eq!((found, next), ((0..10).collect(), 20), "an entry says {wrong}");
        }
    }
}
