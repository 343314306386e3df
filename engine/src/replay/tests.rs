//! Loads from in-memory storage, small enough for Miri. Random logs, the corpus and fault cases are in the test crate.

use std::num::NonZero;
use std::sync::Arc;

use super::*;
use crate::format::batch::{BatchBuilder, NewRecord};
use crate::format::error::{BrokerView, Error, Reason};
use crate::format::transaction_log::TransactionState::{
    CompleteCommit, Empty, Ongoing, PrepareAbort, PrepareCommit,
};
use crate::format::transaction_log::{TransactionMetadata, TransactionState, ValueVersion, encode_key};
use crate::format::types::{Offset, ProducerId};
use crate::sys::io::memory::{Fault, MemoryStorage};

const ROOT: &str = "/logs";

fn value(state: TransactionState, producer_id: i64) -> Vec<u8> {
    let metadata = TransactionMetadata {
        producer_id: ProducerId(producer_id),
        producer_epoch: 0,
        transaction_timeout_ms: 60_000,
        state,
        partitions: (state != Empty).then(Vec::new),
        last_update_timestamp_ms: 1,
        start_timestamp_ms: -1,
        previous_producer_id: ProducerId::NONE,
        next_producer_id: ProducerId::NONE,
        next_producer_epoch: -1,
        client_transaction_version: 0,
        unknown_tagged_fields: Vec::new(),
    };
    let mut out = Vec::new();
    metadata.encode(ValueVersion::V1, &mut out).expect("a small value");
    out
}

/// A batch with a record for each id; no state is a tombstone.
fn batch(offset: i64, records: &[(&str, Option<TransactionState>)]) -> Vec<u8> {
    let mut builder = BatchBuilder::new(Offset(offset));
    for (number, (id, state)) in records.iter().enumerate() {
        let at = offset + number as i64;
        let mut key = Vec::new();
        encode_key(id.as_bytes(), &mut key).expect("a short id");
        let value = state.map(|state| value(state, at));
        let record = NewRecord { timestamp: 1, key: Some(&key), value: value.as_deref(), headers: &[] };
        builder.push(&record).expect("a small record");
    }
    // The leader that appended it had an epoch, as with every broker.
    builder.leader_epoch(0).build().expect("a batch")
}

fn segment(storage: &MemoryStorage, partition: i32, base: i64, batches: &[Vec<u8>]) -> String {
    let path = format!("{ROOT}/__transaction_state-{partition}/{base:020}.log");
    storage.write(&path, batches.concat());
    path
}

fn load(storage: &MemoryStorage, io: IoChoice) -> Loaded {
    let replay = Replay::open(Arc::new(storage.clone()), [ROOT]).expect("a log directory");
    replay.skip_refused().io(io).chunk_bytes(100).threads(NonZero::<usize>::MIN).run().expect("a load")
}

fn refusal(storage: &MemoryStorage) -> (Reason, u64, BrokerView) {
    let [mapped, read] = [IoChoice::Mmap, IoChoice::Pread].map(|io| {
        let loaded = load(storage, io);
        match loaded.partitions[0].error() {
            Some(Error::Corrupt(corruption)) => {
                (corruption.reason.clone(), corruption.position, corruption.broker)
            }
            other => panic!("{other:?}"),
        }
    });
    assert_eq!(mapped, read);
    mapped
}

#[test]
fn the_newest_record_of_an_id_counts() {
    let storage = MemoryStorage::new();
    segment(
        &storage,
        0,
        0,
        &[
            batch(0, &[("a", Some(Empty)), ("b", Some(Empty)), ("c", Some(Ongoing))]),
            batch(3, &[("a", Some(Ongoing)), ("a", Some(PrepareCommit))]),
        ],
    );
    segment(&storage, 0, 5, &[batch(7, &[("b", None), ("d", Some(PrepareAbort))])]);
    segment(&storage, 1, 0, &[batch(0, &[("e", Some(CompleteCommit))])]);

    for io in [IoChoice::Mmap, IoChoice::Pread] {
        let loaded = load(&storage, io);
        assert!(loaded.is_complete());
        let state = |id: &str| {
            loaded.get(id).expect("nothing was refused").map(|entry| (entry.state(), entry.offset().0))
        };
        assert_eq!(state("a"), Some((PrepareCommit, 4)));
        assert_eq!(state("b"), None);
        assert_eq!(state("c"), Some((Ongoing, 2)));
        assert_eq!(state("e"), Some((CompleteCommit, 0)));

        let pending: Vec<_> =
            loaded.pending_completion().map(|entry| entry.expect("still there").id().into_owned()).collect();
        assert_eq!(pending, ["a", "d"]);
        let stats = loaded.partitions[0].stats().expect("loaded");
        assert_eq!((stats.records, stats.tombstones, stats.batches, stats.segments), (7, 1, 3, 2));
        assert_eq!((stats.gaps, stats.gap_offsets, stats.log_end_offset), (1, 2, Offset(9)));
        assert_eq!(stats.by_state.pending_completion(), 2);
    }
}

/// Loads on two threads. Each partition has the given number of prepared ids, named `PARTITION-OFFSET`, and an ongoing
/// one. Also returns the paths of the segments.
fn load_prepared(storage: &MemoryStorage, counts: &[i64]) -> (Loaded, Vec<String>) {
    let mut paths = Vec::new();
    for (partition, &count) in (0..).zip(counts) {
        let prepared = |offset| batch(offset, &[(&format!("{partition}-{offset}"), Some(PrepareCommit))]);
        let mut batches = Vec::from_iter((0..count).map(prepared));
        batches.push(batch(count, &[("ongoing", Some(Ongoing))]));
        paths.push(segment(storage, partition, 0, &batches));
    }
    let replay = Replay::open(Arc::new(storage.clone()), [ROOT]).expect("a log directory");
    (replay.threads(NonZero::new(2).unwrap()).run().expect("a load"), paths)
}

fn ids_or_changed(entries: impl Iterator<Item = Result<TransactionEntry, Error>>) -> Vec<String> {
    Vec::from_iter(entries.map(|entry| match entry {
        Ok(entry) => entry.id().into_owned(),
        Err(Error::Changed { .. }) => "changed".to_owned(),
        Err(error) => panic!("{error}"),
    }))
}

#[test]
fn pending_completions_beyond_the_read_ahead_are_listed_once() {
    let (loaded, _) = load_prepared(&MemoryStorage::new(), &[2, 0, 40, 1]);
    let ids = ids_or_changed(loaded.pending_completion());
    assert_eq!(ids[..2], ["0-0", "0-1"]);
    assert_eq!(ids[2..42], Vec::from_iter((0..40).map(|offset| format!("2-{offset}"))));
    assert_eq!(ids[42..], ["3-0"]);
}

#[test]
fn only_pending_completions_within_the_limit_are_read_ahead() {
    // With the constants that `pending.rs` has in tests, each of four partitions may read 1 KiB ahead, which is
    // estimated as two entries. Partition 1 has too many entries, and partition 3 has one that is too large.
    let storage = MemoryStorage::new();
    let large = segment(&storage, 3, 0, &[batch(0, &[(&"x".repeat(2000), Some(PrepareAbort))])]);
    let (loaded, paths) = load_prepared(&storage, &[2, 3, 1]);
    let entries = loaded.pending_completion();

    // Emptying the files shows which partitions were read ahead.
    paths.iter().chain([&large]).for_each(|path| storage.write(path, Vec::new()));
    assert_eq!(ids_or_changed(entries), ["0-0", "0-1", "changed", "2-0", "changed"]);
}

#[test]
fn a_few_pending_completions_are_not_read_ahead() {
    let storage = MemoryStorage::new();
    let (loaded, paths) = load_prepared(&storage, &[2, 1]);
    let entries = loaded.pending_completion();
    paths.iter().for_each(|path| storage.write(path, Vec::new()));
    assert_eq!(ids_or_changed(entries), ["changed", "changed"]);
}

#[test]
fn an_error_in_the_read_ahead_of_pending_completions_ends_only_its_partition() {
    let storage = MemoryStorage::new();
    let (loaded, paths) = load_prepared(&storage, &[2, 2, 1]);
    storage.write(&paths[1], Vec::new());
    assert_eq!(ids_or_changed(loaded.pending_completion()), ["0-0", "0-1", "changed", "2-0"]);
}

#[test]
fn one_refused_partition_leaves_the_others_and_makes_absence_unknown() {
    let storage = MemoryStorage::new();
    segment(&storage, 0, 0, &[batch(0, &[("a", Some(Empty))])]);
    let mut bad = batch(0, &[("b", Some(Empty))]);
    // In the value, so that the id can still be read.
    let at = bad.len() - 10;
    bad[at] ^= 1;
    segment(&storage, 1, 0, &[bad, batch(1, &[("c", Some(Empty))])]);
    let loaded = load(&storage, IoChoice::Mmap);
    assert!(!loaded.is_complete());
    assert_eq!(loaded.refused().count(), 1);
    assert!(loaded.get("a").expect("found before the refused one matters").is_some());
    assert!(matches!(loaded.get("b"), Err(Error::Incomplete { .. })));
    let error = loaded.partitions[1].error().expect("refused").to_string();
    assert!(error.contains("at offset 0, byte 0: CRC does not match") && error.contains("\"b\""), "{error}");
}

#[test]
fn a_torn_tail_is_tolerated_only_where_an_append_can_have_torn() {
    let whole = batch(0, &[("a", Some(Empty))]);
    let torn = batch(1, &[("a", Some(Ongoing))]);
    let truncated = torn[..torn.len() - 1].to_vec();
    let position = whole.len() as u64;
    let torn_log = |recovery_point: Option<i64>, empty_files: &[&str]| {
        let storage = MemoryStorage::new();
        segment(&storage, 0, 0, &[whole.clone(), truncated.clone()]);
        if let Some(offset) = recovery_point {
            let text = format!("0\n1\n__transaction_state 0 {offset}\n");
            storage.write(format!("{ROOT}/recovery-point-offset-checkpoint"), text.into_bytes());
        }
        for name in empty_files {
            storage.write(format!("{ROOT}/{name}"), Vec::new());
        }
        storage
    };
    let clean_shutdown = ".kafka_cleanshutdown";
    let index = "__transaction_state-0/00000000000000000000.index";

    // Tolerated: a crash, with no recovery point.
    let storage = torn_log(None, &[]);
    let loaded = load(&storage, IoChoice::Pread);
    let tail = loaded.partitions[0].stats().expect("loaded").tail.clone().expect("a tail");
    assert_eq!((tail.position, tail.bytes, tail.offset), (position, truncated.len() as u64, Offset(1)));
    assert_eq!(loaded.get("a").expect("loaded").expect("there").state(), Empty);

    // Refused: the torn batch is below the recovery point, so it had been flushed.
    let storage = torn_log(Some(2), &[]);
    assert!(matches!(refusal(&storage), (Reason::Frame(_), at, BrokerView::Cuts { .. }) if at == position));

    // Tolerated: the torn batch starts at the recovery point.
    let storage = torn_log(Some(1), &[]);
    assert!(load(&storage, IoChoice::Mmap).is_complete());

    // Refused: the shutdown was clean. A broker would still recover the segment, because it has no index.
    let storage = torn_log(Some(1), &[clean_shutdown]);
    assert!(matches!(refusal(&storage), (Reason::Frame(_), at, BrokerView::Cuts { .. }) if at == position));

    // Refused: the same with an index, so that a broker would not notice.
    let storage = torn_log(Some(1), &[clean_shutdown, index]);
    assert!(matches!(refusal(&storage), (Reason::Frame(_), at, BrokerView::Serves) if at == position));

    // Refused: a crash, but another segment follows the torn one.
    let storage = torn_log(Some(1), &[index]);
    segment(&storage, 0, 9, &[batch(9, &[("b", Some(Empty))])]);
    assert!(matches!(
        refusal(&storage),
        (Reason::Frame(_), at, BrokerView::Cuts { later_segments: 1, .. }) if at == position
    ));
}

#[test]
fn a_good_batch_after_a_bad_one_refuses() {
    let mut bad = batch(1, &[("a", Some(Ongoing))]);
    bad[70] ^= 1;
    let storage = MemoryStorage::new();
    segment(&storage, 0, 0, &[batch(0, &[("a", Some(Empty))]), bad, batch(2, &[("b", Some(Empty))])]);
    assert!(matches!(refusal(&storage), (Reason::Crc(_), _, BrokerView::Cuts { .. })));

    let replay = Replay::open(Arc::new(storage.clone()), [ROOT]).expect("a log directory").lenient(true);
    let loaded = replay.run().expect("a load");
    let stats = loaded.partitions[0].stats().expect("lenient loads refuse nothing");
    assert_eq!((stats.skipped.batches, stats.skipped.places.len()), (1, 1));
    assert_eq!(loaded.get("a").expect("loaded").expect("there").state(), Empty);
    assert!(loaded.get("b").expect("loaded").is_some() && !loaded.is_complete());
}

#[test]
fn decreasing_offsets_refuse_the_partition() {
    let storage = MemoryStorage::new();
    segment(&storage, 0, 0, &[batch(5, &[("a", Some(Empty))]), batch(5, &[("a", Some(Empty))])]);
    let (reason, ..) = refusal(&storage);
    assert_eq!(reason, Reason::OffsetGoesBack { expected: Offset(6), found: Offset(5) });

    segment(&storage, 0, 0, &[batch(5, &[("a", Some(Empty))])]);
    segment(&storage, 0, 4, &[]);
    let (reason, ..) = refusal(&storage);
    assert_eq!(reason, Reason::OffsetGoesBack { expected: Offset(6), found: Offset(4) });
}

#[test]
fn offsets_at_the_maximum_do_not_overflow() {
    let storage = MemoryStorage::new();
    let last = i64::MAX;
    let batches = |offsets: &[i64]| -> Vec<Vec<u8>> {
        let one = |offset: &i64| {
            let mut batch = batch(0, &[("a", Some(Empty))]);
            // Outside the checksum; no builder writes such an offset.
            batch[..8].copy_from_slice(&offset.to_be_bytes());
            batch
        };
        offsets.iter().map(one).collect()
    };
    segment(&storage, 0, last - 9, &batches(&[last - 9, last - 1, last]));
    for io in [IoChoice::Mmap, IoChoice::Pread] {
        let stats = load(&storage, io).partitions[0].stats().expect("loaded").clone();
        assert_eq!((stats.records, stats.log_end_offset), (3, Offset(last)));
    }
    segment(&storage, 0, last - 9, &batches(&[last - 9, last - 1, last, last - 1]));
    let (reason, ..) = refusal(&storage);
    assert_eq!(reason, Reason::OffsetGoesBack { expected: Offset(last), found: Offset(last - 1) });
}

/// A lenient load skips a corrupt offset in the first batch of a later segment, at any chunk size.
#[test]
fn a_lenient_load_checks_offsets_against_all_earlier_ones() {
    let storage = MemoryStorage::new();
    segment(&storage, 0, 0, &[0, 1, 2].map(|offset| batch(offset, &[("a", Some(Empty))])));
    segment(&storage, 0, 10, &[batch(0, &[("lies", Some(Empty))]), batch(11, &[("b", Some(Empty))])]);
    let replay = Replay::open(Arc::new(storage), [ROOT]).expect("a log directory").lenient(true);
    for chunk_bytes in [61, 1 << 20] {
        let loaded = replay.clone().chunk_bytes(chunk_bytes).run().expect("a load");
        let stats = loaded.partitions[0].stats().expect("lenient loads refuse nothing");
        assert_eq!((stats.skipped.batches, stats.log_end_offset), (1, Offset(12)));
        assert!(loaded.get("lies").expect("loaded").is_none() && loaded.get("b").expect("loaded").is_some());
    }
}

#[test]
fn files_that_shrink_or_fail_refuse() {
    let storage = MemoryStorage::new();
    let path = segment(&storage, 0, 0, &[batch(0, &[("a", Some(Empty))]), batch(1, &[("b", Some(Empty))])]);
    for fault in [Fault::ShrinksWhenOpened(100), Fault::ShrinksWhenRead(130)] {
        storage.inject(&path, fault);
        for io in [IoChoice::Mmap, IoChoice::Pread] {
            let loaded = load(&storage, io);
            let Some(Error::Corrupt(corruption)) = loaded.partitions[0].error() else {
                panic!("{fault:?} {io:?}")
            };
            assert!(matches!(corruption.reason, Reason::Shrunk { .. }), "{fault:?} {io:?}: {corruption}");
        }
    }
    // A mapping cannot report it: see IoChoice::Mmap.
    storage.inject(&path, Fault::ReadAt(110));
    let loaded = load(&storage, IoChoice::Pread);
    assert!(matches!(loaded.partitions[0].error(), Some(Error::Io { .. })));
    storage.inject(&path, Fault::ShortReads(7));
    assert!(load(&storage, IoChoice::Pread).is_complete());
}

#[test]
fn a_cancelled_load_fails_and_an_observer_sees_every_partition() {
    struct Count(usize, u64);
    impl Observer for Count {
        fn partition(&mut self, outcome: &Arc<ReplayedPartition>) {
            self.0 += usize::from(outcome.map().is_some());
        }
        fn progress(&mut self, progress: &Progress) {
            self.1 = progress.ids;
        }
    }
    let storage = MemoryStorage::new();
    for partition in 0..3 {
        segment(&storage, partition, 0, &[batch(0, &[("a", Some(Empty)), ("b", Some(Empty))])]);
    }
    let replay = Replay::open(Arc::new(storage), [ROOT]).expect("a log directory");
    let mut count = Count(0, 0);
    assert!(replay.run_with(&mut count, &Cancel::new()).expect("a load").is_complete());
    assert_eq!((count.0, count.1), (3, 6));
    let cancel = Cancel::new();
    cancel.cancel();
    assert!(matches!(replay.run_with(&mut (), &cancel), Err(Error::Cancelled)));
}

#[test]
fn an_unreadable_segment_name_refuses_the_partition() {
    let storage = MemoryStorage::new();
    segment(&storage, 0, 0, &[batch(0, &[("a", Some(Empty))])]);
    storage.create_directory(format!("{ROOT}/__transaction_state-0/00000000000000000001.log"));
    let loaded = load(&storage, IoChoice::Auto);
    assert!(matches!(loaded.partitions[0].error(), Some(Error::NotRead { .. })));
}

#[test]
fn a_checkpoint_above_the_log_is_refused_or_skipped_and_reported() {
    let storage = MemoryStorage::new();
    segment(&storage, 0, 0, &[batch(0, &[("a", Some(Empty))])]);
    storage.write(format!("{ROOT}/log-start-offset-checkpoint"), *b"0\n1\n__transaction_state 0 9\n");
    let (reason, _, broker) = refusal(&storage);
    assert_eq!(reason, Reason::EndsBelowStart { end: Offset(1), start: Offset(9) });
    assert_eq!(broker, BrokerView::DropsLog);

    let replay = Replay::open(Arc::new(storage), [ROOT]).expect("a log directory").lenient(true);
    let loaded = replay.run().expect("a load");
    assert!(!loaded.is_complete());
    assert_eq!(loaded.get("a").expect("nothing was refused").expect("there").state(), Empty);
}

#[test]
fn an_unreadable_recovery_point_tolerates_no_tail() {
    let whole = batch(0, &[("a", Some(Empty))]);
    let storage = MemoryStorage::new();
    segment(&storage, 0, 0, &[whole.clone(), whole[..40].to_vec()]);
    assert!(load(&storage, IoChoice::Auto).is_complete());
    storage.write(format!("{ROOT}/recovery-point-offset-checkpoint"), *b"nonsense");
    assert!(matches!(refusal(&storage), (Reason::Frame(_), _, BrokerView::Cuts { .. })));
}

#[test]
fn a_missing_requested_partition_fails_the_load() {
    let storage = MemoryStorage::new();
    segment(&storage, 3, 0, &[batch(0, &[("a", Some(Empty))])]);
    let replay =
        Replay::open(Arc::new(storage), [ROOT, "/logs/__transaction_state-3"]).expect("a log directory");
    assert_eq!(replay.clone().partitions([3]).run().expect("there").partitions.len(), 1);
    let error = replay.partitions([3, 7]).run().expect_err("7 is not there");
    assert!(matches!(&error, Error::NoPartitions { partitions, .. } if partitions == &[7]), "{error}");
}

#[test]
fn a_lenient_load_searches_false_batch_headers_only_once() {
    // Headers that each claim the rest of the file but a byte, every one with a wrong CRC, and a good batch at the very
    // end.
    let count = if cfg!(miri) { 12 } else { 300 };
    let good = batch(0, &[("a", Some(Empty))]);
    let mut bytes = Vec::new();
    for number in 0..count {
        let left = (count - number) * 61 + good.len();
        let mut header = good[..61].to_vec();
        header[8..12].copy_from_slice(&(left as i32 - 13).to_be_bytes());
        bytes.extend(header);
    }
    bytes.extend(&good);
    let storage = MemoryStorage::new();
    segment(&storage, 0, 0, &[bytes]);
    let replay = Replay::open(Arc::new(storage), [ROOT]).expect("a log directory").lenient(true);
    let loaded = replay.run().expect("a load");
    assert!(loaded.get("a").expect("nothing was refused").is_some());
    let stats = loaded.partitions[0].stats().expect("loaded");
    assert_eq!(stats.skipped.bytes, count as u64 * 61);
}

#[test]
fn any_progress_interval_works_and_a_refused_partition_counts_as_scanned() {
    struct Last(Progress);
    impl Observer for Last {
        fn progress(&mut self, progress: &Progress) {
            self.0 = *progress;
        }
    }
    let storage = MemoryStorage::new();
    segment(&storage, 0, 0, &[batch(0, &[("a", Some(Empty))])]);
    segment(&storage, 1, 0, &[batch(0, &[("b", Some(Empty))]), vec![0; 99], batch(9, &[("c", Some(Empty))])]);
    for interval in [std::time::Duration::ZERO, std::time::Duration::MAX] {
        let replay = Replay::open(Arc::new(storage.clone()), [ROOT]).expect("a log directory");
        let mut last = Last(Progress::default());
        let loaded = replay
            .skip_refused()
            .progress_interval(interval)
            .run_with(&mut last, &Cancel::new())
            .expect("a load");
        assert_eq!(loaded.refused().count(), 1);
        assert_eq!((last.0.bytes, last.0.ids, last.0.partitions), (last.0.bytes_total, 1, 2));
    }
}

#[test]
fn a_panic_of_the_observer_reaches_the_caller() {
    struct Panics;
    impl Observer for Panics {
        fn partition(&mut self, _: &Arc<ReplayedPartition>) {
            std::panic::resume_unwind(Box::new("from the observer"));
        }
    }
    let storage = MemoryStorage::new();
    segment(&storage, 0, 0, &[batch(0, &[("a", Some(Empty))])]);
    let replay = Replay::open(Arc::new(storage), [ROOT]).expect("a log directory");
    let run = std::panic::AssertUnwindSafe(|| replay.run_with(&mut Panics, &Cancel::new()));
    assert!(std::panic::catch_unwind(run).is_err());
    assert_eq!(replay.run().expect("the next load is untouched").partitions.len(), 1);
}

#[test]
fn an_entry_whose_value_does_not_decode_is_corrupt() {
    let entry = EntryRef { offset: Offset(7), state: Ongoing, stored_bytes: 80, id: b"a", value: &[0, 0, 1] };
    let Err(Error::Corrupt(found)) = entry.to_entry().decode(ROOT.as_ref()) else { panic!("not corrupt") };
    assert!(matches!(found.reason, Reason::Value { offset: Offset(7), .. }), "{found}");
    assert_eq!(found.transactional_id.as_deref(), Some(&b"a"[..]));
}

/// Loads 40 segments, in which record `n` has the id `id_of(n)`, in every mode on one thread and on eight. Compares
/// with the last offset of each id, and returns the peak memory of the default mode.
fn check_many_records(records: i64, id_of: impl Fn(i64) -> i64) -> u64 {
    let storage = MemoryStorage::new();
    let mut expected = std::collections::BTreeMap::new();
    for base in (0..40).map(|number| number * records / 40) {
        let batches = (base..base + records / 40).map(|offset| {
            let id = format!("{:0width$}", id_of(offset), width = 20 + id_of(offset) as usize % 60);
            expected.insert(id.clone(), Offset(offset));
            batch(offset, &[(&id, Some(CompleteCommit))])
        });
        segment(&storage, 0, base, &batches.collect::<Vec<_>>());
    }

    let modes = [IoChoice::Pread, IoChoice::Mmap]
        .map(|io| [Identity::Hash, Identity::Exact].map(|identity| (io, identity)));
    let mut peak = 0;
    for (&(io, identity), threads) in modes.as_flattened().iter().flat_map(|mode| [(mode, 8), (mode, 1)]) {
        let replay = Replay::open(Arc::new(storage.clone()), [ROOT])
            .expect("a log directory")
            .io(io)
            .identity(identity);
        let loaded = replay
            .chunk_bytes(32 << 10)
            .threads(NonZero::new(threads).expect("threads"))
            .run()
            .expect("a load");
        let map = loaded.maps().next().expect("a map");
        let found =
            map.sorted().expect("entries").into_iter().map(|entry| (entry.id().into_owned(), entry.offset()));
        assert!(found.eq(expected.clone()), "{io:?}, {identity:?}, {threads} threads");
        assert_eq!(map.len().unwrap(), expected.len());
        peak = loaded.peak_map_bytes;
    }
    peak
}

#[test]
#[cfg_attr(miri, ignore = "megabytes")]
fn threads_that_grow_a_table_together_lose_no_id() {
    // The ids have about 50 bytes on average, so copies would take more than this.
    let bytes_without_copied_ids_max = 20_000 * 30;
    let peak_bytes = check_many_records(20_000, |offset| offset);
    assert!(peak_bytes < bytes_without_copied_ids_max, "a compacted log needs no copies of ids");
}

#[test]
#[cfg_attr(miri, ignore = "megabytes")]
fn ids_that_are_only_updated_after_the_start_are_copied_during_a_mapped_load() {
    // There are 2,000 ids of about 50 bytes on average.
    let bytes_of_copied_ids = 2_000 * 50;
    let peak_bytes = check_many_records(20_000, |offset| offset * 7 % 2_000);
    assert!(peak_bytes > bytes_of_copied_ids);
}

#[test]
#[cfg_attr(miri, ignore = "megabytes")]
fn a_mapped_load_copies_updated_ids_only_if_its_budget_has_room() {
    let storage = MemoryStorage::new();
    let batches = (0..20_000)
        .map(|offset| batch(offset, &[(&format!("{:050}", offset * 7 % 2_000), Some(CompleteCommit))]));
    segment(&storage, 0, 0, &Vec::from_iter(batches));
    let replay = Replay::open(Arc::new(storage), [ROOT]).expect("a log directory");
    let replay = replay.io(IoChoice::Mmap).threads(NonZero::<usize>::MIN).chunk_bytes(32 << 10);
    let has_copies = |budget| {
        let loaded = replay.clone().memory_budget(Some(budget)).run().expect("a load");
        assert_eq!(loaded.maps().next().expect("a map").len().unwrap(), 2_000, "{budget} bytes");
        loaded.peak_map_bytes > 2_000 * 50
    };
    assert_eq!([80 << 10, 256 << 10, 8 << 20].map(has_copies), [false, false, true]);
}

#[test]
#[cfg_attr(miri, ignore = "megabytes")]
fn a_batch_of_very_many_records_keeps_the_last_of_each_id() {
    let storage = MemoryStorage::new();
    let ids = ["a", "b", "c"];
    let records: Vec<_> = (0..100_000)
        .map(|number| (if number == 5 { "early" } else { ids[number % 3] }, Some(Empty)))
        .collect();
    segment(&storage, 0, 0, &[batch(0, &records)]);
    let loaded = load(&storage, IoChoice::Mmap);
    let offset = |id| loaded.get(id).expect("a lookup").expect("an entry").offset().0;
    assert_eq!(["early", "a", "b", "c"].map(offset), [5, 99_999, 99_997, 99_998]);
}

#[test]
fn live_bytes_are_counted_on_first_use_unless_the_load_is_told_to_count_them() {
    let storage = MemoryStorage::new();
    let live = batch(1, &[("a", Some(Ongoing))]);
    let path = segment(&storage, 0, 0, &[batch(0, &[("a", Some(Empty))]), live.clone()]);
    let replay = Replay::open(Arc::new(storage.clone()), [ROOT]).expect("a log directory");
    let replays = [
        replay.clone(),
        replay.clone(),
        replay.clone().counts_live_bytes(true),
        replay.counts_live_bytes(false),
    ];
    let [early, late, counted, never] =
        replays.map(|replay| replay.run().expect("a load").partitions.remove(0));
    let expected = Some(live.len() as u64);
    assert_eq!((early.live_bytes(), never.live_bytes()), (expected, None));
    storage.remove(path);
    assert_eq!((early.live_bytes(), counted.live_bytes(), late.live_bytes()), (expected, expected, None));
    assert!(late.decode_error().is_some());
}
