//! Replay of the corpus, checked against Kafka's own classes.

use std::collections::BTreeSet;
use std::num::NonZero;
use std::path::Path;

use redrive::error::Reason;
use redrive::replay::{Identity, IoChoice, Loaded, Order, Replay};
use redrive::transaction_log::{TransactionState, partition_for};
use redrive_tests::corpus::{self, Case, MapEntry, TRANSACTION_STATE};
use redrive_tests::harness::replay as harness;
use redrive_tests::naive::{self, NaiveOptions};
use redrive_tests::scale::scaled;

use super::support::{HEADER_BYTES, threads};

/// The one case whose transaction log ends within a batch.
const TORN: &str = "unclean-torn-txn-state";

fn open(path: &Path, thread_count: usize, io: IoChoice) -> Replay {
    redrive::replay(path).expect("a log directory").threads(threads(thread_count)).io(io)
}

/// The loaded ids in the format and order of the oracle.
fn as_oracle(loaded: &Loaded) -> Vec<MapEntry> {
    let mut lines = Vec::new();
    for outcome in &loaded.partitions {
        let map = outcome.map().unwrap_or_else(|| panic!("{:?}", outcome.error()));
        for (id, entry) in harness::entries(map) {
            lines.push(MapEntry::new(outcome.topic_partition.partition, &id, &entry));
        }
    }
    // Java orders strings by their UTF-16 units.
    lines.sort_by_key(|line| (line.id.encode_utf16().collect::<Vec<_>>(), line.partition));
    lines
}

#[track_caller]
fn assert_equals_oracle(case: &Case, expected: &[MapEntry], loaded: &Loaded, how: &str) {
    let found = as_oracle(loaded);
    for (found, expected) in found.iter().zip(expected) {
        assert_eq!(found, expected, "{}, {how}", case.name);
    }
    assert_eq!(found.len(), expected.len(), "{}, {how}", case.name);

    for line in expected {
        let entry = loaded.get(&line.id).expect("complete").unwrap_or_else(|| panic!("{}", line.id));
        assert_eq!(entry.offset().0, line.offset, "{}, {how}: look-up of {}", case.name, line.id);
    }
}

/// The cases that have a transaction log, with their expected maps.
fn cases_with_map() -> Vec<(Case, Vec<MapEntry>)> {
    let cases: Vec<_> =
        corpus::cases().into_iter().filter_map(|case| case.map().map(|map| (case, map))).collect();
    let ids: usize = cases.iter().map(|(_, map)| map.len()).sum();
    assert_eq!(cases.len(), 23, "cases with a map");
    assert_eq!(ids, 6660, "ids in their maps");
    cases
}

#[test]
fn every_map_equals_kafkas_for_every_number_of_threads_with_mmap_and_pread() {
    assert_maps_equal_kafkas(&[IoChoice::Mmap, IoChoice::Pread]);
}

#[test]
#[ignore = "needs io_uring; run by .ci/run external"]
fn every_map_equals_kafkas_for_every_number_of_threads_with_io_uring() {
    assert_maps_equal_kafkas(&[IoChoice::Uring]);
}

/// One of the choices, by turn, or all of them in a deep run.
fn by_turn<T>(choices: &[T], turn: usize) -> &[T] {
    scaled(std::slice::from_ref(&choices[turn % choices.len()]), choices)
}

fn assert_maps_equal_kafkas(modes: &[IoChoice]) {
    let settings = [
        (Identity::Exact, Order::LargestFirst, 256 << 10),
        (Identity::Exact, Order::SmallestFirst, HEADER_BYTES),
        (Identity::Hash, Order::AsGiven, HEADER_BYTES),
        (Identity::Hash, Order::LargestFirst, 5000),
    ];
    for (number, (case, expected)) in cases_with_map().into_iter().enumerate() {
        for &io in modes {
            if io == IoChoice::Uring {
                harness::require_uring(&case.data_dirs[0]);
            }

            // A short run rotates the thread counts and settings over the cases.
            for &threads in by_turn(&[1, 2, 3, 8], number) {
                for &(identity, order, chunk_bytes) in by_turn(&settings, number / 4 + io as usize) {
                    let replay = open(&case.data_dirs[0], threads, io).order(order).chunk_bytes(chunk_bytes);
                    let loaded = replay.identity(identity).run().expect("a load");

                    let how =
                        format!("{io:?}, {threads} threads, {identity:?}, {order:?}, {chunk_bytes} bytes");
                    assert_equals_oracle(&case, &expected, &loaded, &how);
                    assert!((threads.min(loaded.partitions.len())..=threads).contains(&loaded.threads));
                    assert!(!loaded.is_moving);
                    assert!(!loaded.lenient);
                    assert!(loaded.is_complete());
                    assert_eq!(loaded.identity, identity);
                }
            }
        }
    }
}

#[test]
fn every_map_equals_kafkas_with_a_small_buffer_and_when_lenient() {
    for (case, expected) in cases_with_map() {
        for buffer_bytes in [HEADER_BYTES, 4096] {
            let replay = open(&case.data_dirs[0], 2, IoChoice::Pread).chunk_bytes(buffer_bytes);
            let loaded = replay.run().expect("a load");
            assert_equals_oracle(&case, &expected, &loaded, &format!("buffer of {buffer_bytes}"));
        }

        let loaded = open(&case.data_dirs[0], 2, IoChoice::Auto).lenient(true).run().expect("a load");
        assert_equals_oracle(&case, &expected, &loaded, "lenient");
        assert!(loaded.lenient && loaded.is_complete(), "{}", case.name);
    }
}

#[test]
fn counts_equal_the_reference_model() {
    let mut tails = 0;
    for (case, _) in cases_with_map() {
        let options = NaiveOptions { readable_prefix: case.name == TORN, ..NaiveOptions::default() };
        let references = naive::load_root(&case.data_dirs[0], TRANSACTION_STATE, &options).expect("a root");
        let loaded = open(&case.data_dirs[0], 2, IoChoice::Auto).run().expect("a load");
        assert_eq!(loaded.partitions.len(), references.len());

        for outcome in &loaded.partitions {
            let what = format!("{} {}", case.name, outcome.topic_partition);
            let reference = references[&outcome.topic_partition.partition]
                .as_ref()
                .expect("loaded by the reference model");
            let stats = outcome.stats().expect("loaded");
            let entries = harness::entries(outcome.map().expect("loaded"));
            harness::assert_same_entries(&entries, &reference.entries, &what);

            if let Some(tail) = &stats.tail {
                // The engine counts the tail's bytes, and the reference model does not.
                let reference_tail = reference.tail.as_ref().expect("a tail");
                assert_eq!(&tail.path, &reference_tail.path);
                assert_eq!(tail.position, reference_tail.position);
                assert!(matches!(tail.reason, Reason::Frame(_)), "{:?}", tail.reason);
                assert_eq!(stats.batches, reference.batches);
                assert_eq!(stats.records, reference.records);
                assert_eq!(tail.offset, stats.log_end_offset);
                tails += 1;
            } else {
                harness::assert_same_counts(stats, reference, &what);
            }
        }
    }
    assert_eq!(tails, 1, "the torn case");
}

/// Every case has the directories of all partitions of its transaction log, so their number is known.
#[test]
fn each_id_is_in_the_partition_of_its_hash() {
    let mut counts = BTreeSet::new();
    for (case, expected) in cases_with_map() {
        let loaded = open(&case.data_dirs[0], 2, IoChoice::Auto).run().expect("a load");
        let count = NonZero::new(loaded.partitions.len() as u32).expect("a partition");
        for line in &expected {
            let partition = partition_for(line.id.as_bytes(), count);
            assert_eq!(partition, line.partition, "{}: {}", case.name, line.id);
        }
        counts.insert(count.get());
    }
    assert!(counts.contains(&1) && counts.contains(&50), "{counts:?}");
}

/// PrepareCommit and PrepareAbort, and nothing else, are handed to a new coordinator.
#[test]
fn pending_completions_are_the_prepared_ids() {
    let mut met = 0;
    for (case, expected) in cases_with_map() {
        let loaded = open(&case.data_dirs[0], 2, IoChoice::Auto).run().expect("a load");
        let pending: BTreeSet<String> =
            loaded.pending_completion().map(|entry| entry.expect("still there").id().into_owned()).collect();
        let prepared = |line: &&MapEntry| line.state == "PrepareCommit" || line.state == "PrepareAbort";
        let prepared: BTreeSet<String> =
            expected.iter().filter(prepared).map(|line| line.id.clone()).collect();
        assert_eq!(pending, prepared, "{}", case.name);

        let counted: u64 = loaded
            .partitions
            .iter()
            .map(|outcome| outcome.stats().expect("loaded").by_state.pending_completion())
            .sum();
        assert_eq!(counted, prepared.len() as u64);
        for entry in loaded.pending_completion() {
            assert!(matches!(
                entry.expect("still there").state(),
                TransactionState::PrepareCommit | TransactionState::PrepareAbort
            ));
        }
        met += prepared.len();
    }
    assert!(met > 50, "{met} prepared ids in the corpus");
}

#[test]
fn one_partition_loads_the_same_by_its_path_or_by_its_number() {
    let case = corpus::case("txn-state-small-v1");
    let expected = case.map().expect("a map");
    for partition in 0..4 {
        let wanted: Vec<_> = expected.iter().filter(|line| line.partition == partition).cloned().collect();
        let dir = case.data_dirs[0].join(format!("{TRANSACTION_STATE}-{partition}"));
        let loaded = open(&dir, 8, IoChoice::Auto).run().expect("a load");
        assert_eq!(as_oracle(&loaded), wanted);

        let loaded =
            open(&case.data_dirs[0], 8, IoChoice::Auto).partitions([partition]).run().expect("a load");
        assert_eq!(as_oracle(&loaded), wanted);
    }
}
