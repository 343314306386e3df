//! More threads change neither the result of a load nor what it can load.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rayon::prelude::*;
use redrive::Error;
use redrive::io::{Cache, DirectFile, FileSystem, Storage};
use redrive::replay::{Cancel, IoChoice, IoUsed, Observer, Replay, ReplayedPartition};
use redrive_tests::harness::hooked::{Hooks, with_hooks};
use redrive_tests::harness::replay::{self as harness, PARTITION, ReferenceDir, Root};
use redrive_tests::isolation::ran_in_child;
use redrive_tests::logs::{SegmentFile, Shape, random_log};
use redrive_tests::scale::scaled;
use redrive_tests::seccomp::refuse_new_threads;

use super::parallel::with_dense_indexes;
use super::support::{WHOLE_LOG, assert_equals_reference, segment_of, threads};

fn assert_any_threads_equal_the_model(log: &[SegmentFile], chunk_bytes: usize) {
    let reference = ReferenceDir::new().load(log, WHOLE_LOG).expect("loaded by the reference model");
    let replay = with_dense_indexes(log).replay().chunk_bytes(chunk_bytes);
    for count in [1, 2, 16, 64] {
        for io in [IoChoice::Mmap, IoChoice::Pread] {
            let outcome = harness::run_one(&replay.clone().io(io).threads(threads(count)));
            assert_equals_reference(&outcome, &reference, &format!("{count} threads, {io:?}"));
        }
    }
}

#[test]
fn random_logs_equal_the_model_on_any_number_of_threads() {
    for seed in 0..scaled(2, 60) {
        let log =
            random_log(seed, &Shape { segments_max: 6, batches_per_segment_max: 80, ..Shape::default() });
        assert_any_threads_equal_the_model(&log.segments, 200);
    }
}

#[test]
fn a_compacted_log_with_a_dirty_tail_equals_the_model_on_any_number_of_threads() {
    assert_any_threads_equal_the_model(&[segment_of((0..3000).chain((0..3000).rev()))], 4000);
}

#[test]
fn a_parallel_iterator_has_every_entry_in_log_order() {
    let pool = rayon::ThreadPoolBuilder::new().num_threads(4).build().expect("a pool");
    let mut logs = Vec::from([0, 1, 256, 2000].map(|ids| vec![segment_of((0..ids).chain(0..ids / 2))]));
    logs.extend((0..4).map(|seed| random_log(seed, &Shape::default()).segments));

    for log in logs {
        let outcome = harness::run_one(&Root::of(&log).replay());
        let map = outcome.map().expect("loaded");
        let parallel: Result<Vec<_>, _> = pool.install(|| map.par_iter()?.collect());
        assert_eq!(parallel.expect("read"), Vec::from_iter(map.iter().map(|entry| entry.expect("read"))));
    }
}

#[test]
fn a_parallel_iterator_reports_a_segment_that_was_deleted() {
    let disk = tempfile::tempdir().expect("a directory");
    Root::of(&[segment_of(0..1000)]).on_disk(disk.path());
    let outcome = harness::run_one(&redrive::replay(disk.path()).expect("opened"));

    std::fs::remove_dir_all(disk.path().join(PARTITION)).expect("removed");
    let entries: Result<Vec<_>, _> = outcome.map().expect("loaded").par_iter().expect("sorted").collect();
    assert!(matches!(entries, Err(Error::Io { .. } | Error::Changed { .. })), "{entries:?}");
}

#[test]
fn a_load_takes_only_the_threads_that_pay_unless_a_number_is_chosen() {
    let log = [segment_of(0..1000)];
    let replay = Root::of(&log).replay().chunk_bytes(log[0].bytes.len() / 90);
    let used = |replay: Replay| replay.run().expect("a load").threads;

    assert_eq!(used(replay.clone().threads_at_most(threads(64))), 10);
    assert_eq!(used(replay.clone().threads_at_most(threads(4))), 4);
    assert_eq!(used(replay.threads(threads(64))), 64);
}

#[derive(Default)]
struct Events {
    partitions: Vec<i32>,
}

impl Observer for Events {
    fn partition(&mut self, outcome: &Arc<ReplayedPartition>) {
        assert!(outcome.error().is_none(), "{:?}", outcome.error());
        self.partitions.push(outcome.topic_partition.partition);
    }
}

#[test]
fn a_log_that_fits_the_budget_of_one_thread_loads_on_many_and_is_announced_once() {
    let small = [segment_of(0..1000)];
    let add = |root: Root, number| root.partition(&format!("__transaction_state-{number}"), &small);
    let root = (1..12).fold(Root::of(&[segment_of(0..6000)]), add);
    let replay = root.replay().io(IoChoice::Pread).chunk_bytes(4000);
    let within = |bytes, count| replay.clone().memory_budget(Some(bytes)).threads(threads(count));

    // Find the smallest budget with which one thread loads everything.
    let budgets = Vec::from_iter((1..200).map(|step| step * 10_000));
    let least =
        budgets[budgets.partition_point(|bytes| !within(*bytes, 1).run().expect("a load").is_complete())];

    for count in [2, 16, 64] {
        let mut events = Events::default();
        let loaded = within(least, count).run_with(&mut events, &Cancel::new()).expect("a load");
        assert_eq!(loaded.maps().map(|map| map.len().unwrap()).sum::<usize>(), 17_000, "{count} threads");
        assert!(loaded.peak_map_bytes <= least);

        events.partitions.sort_unstable();
        assert_eq!(events.partitions, Vec::from_iter(0..12));
    }
}

/// Allows direct I/O only to the check that precedes a load.
struct DirectOnlyOnce(AtomicUsize);

impl Hooks for DirectOnlyOnce {
    fn open_direct(&self, storage: &dyn Storage, path: &Path) -> io::Result<DirectFile> {
        match self.0.fetch_add(1, Ordering::Relaxed) {
            0 => storage.open_direct(path),
            _ => Err(io::ErrorKind::Unsupported.into()),
        }
    }
}

#[test]
#[ignore = "needs io_uring and a page cache that can be dropped; run by .ci/run external"]
fn io_uring_that_fails_during_a_load_is_replaced_unless_it_was_requested() {
    let disk = tempfile::tempdir().expect("a directory");
    Root::of(&[segment_of(0..1000)]).on_disk(disk.path());
    harness::require_uring(disk.path());
    let segment =
        std::fs::File::open(disk.path().join(PARTITION).join("00000000000000000000.log")).expect("a segment");
    segment.sync_all().and_then(|()| redrive::internals::evict_file(&segment)).expect("evicted");
    let load = |io| {
        let storage = with_hooks(Arc::new(FileSystem), DirectOnlyOnce(AtomicUsize::new(0)));
        Replay::open(storage, [disk.path()]).expect("opened").io(io).skip_refused().run().expect("a load")
    };

    let automatic = load(IoChoice::Auto);
    assert_eq!(automatic.cache, Cache::Cold);
    assert_eq!(automatic.io, IoUsed::Pread);
    assert!(automatic.is_complete());
    assert!(matches!(load(IoChoice::Uring).partitions[0].error(), Some(Error::IoUnavailable { .. })));
}

#[test]
fn a_load_whose_threads_cannot_start_is_complete_and_reports_one_thread() {
    if ran_in_child() {
        return;
    }
    let replay = with_dense_indexes(&[segment_of(0..100)]).replay().chunk_bytes(200).threads(threads(4));
    assert_eq!(replay.run().expect("a load").threads, 4);

    refuse_new_threads();
    let loaded = replay.run().expect("a load");

    assert_eq!(loaded.threads, 1);
    assert_eq!(loaded.partitions[0].stats().expect("a loaded partition").records, 100);
}
