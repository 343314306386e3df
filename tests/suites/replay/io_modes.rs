//! I/O modes: selection by page cache residency, unavailable modes, and io_uring on large, damaged or changing files.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use redrive::Error;
use redrive::error::Reason;
use redrive::io::{Cache, DirectFile, FileSystem, Storage};
use redrive::replay::{Identity, IoChoice, IoUsed, Loaded, Replay, ReplayedPartition};
use redrive_tests::harness::hooked::{Hooks, with_hooks};
use redrive_tests::harness::replay::{self as harness, PARTITION, ROOT, ReferenceDir, Root};
use redrive_tests::kernel_probe;
use redrive_tests::logs::{
    BatchSpec, RecordSpec, Rng, SegmentFile, Shape, TransactionValue, encode_key, random_log,
};
use redrive_tests::scale::scaled;

use super::support::{HEADER_BYTES, WHOLE_LOG, assert_equals_reference, threads};

fn value(producer_id: i64) -> Option<Vec<u8>> {
    Some(TransactionValue { producer_id, ..TransactionValue::default() }.encode())
}

/// Batches of one record each, of about 180 bytes.
fn segment(base_offset: i64, batches: i64) -> SegmentFile {
    let batch = |offset: i64| {
        let key = encode_key(0, format!("some-transactional-id-{}", offset % 1009).as_bytes());
        BatchSpec::single(offset, key, value(offset)).encode()
    };
    SegmentFile { base_offset, bytes: (base_offset..base_offset + batches).flat_map(batch).collect() }
}

fn path(root: &Path, base_offset: i64) -> PathBuf {
    root.join(PARTITION).join(format!("{base_offset:020}.log"))
}

fn replay(storage: Arc<dyn Storage>, root: &Path, thread_count: usize) -> Replay {
    Replay::open(storage, [root]).expect("a log directory").skip_refused().threads(threads(thread_count))
}

/// Describes an outcome, without its timings.
fn describe(outcome: &ReplayedPartition) -> String {
    match &outcome.result {
        Ok((map, stats)) => {
            let entries: BTreeMap<_, _> = harness::entries(map).into_iter().collect();
            let offsets = (stats.log_start_offset, stats.log_end_offset, stats.gaps, stats.gap_offsets);
            let counts = (stats.bytes, stats.batches, stats.records, stats.tombstones, outcome.live_bytes());
            format!("{offsets:?} {counts:?} {:?} {:?} {entries:?}", stats.tail, stats.skipped)
        }
        Err(error) => format!("{}: {error}", error.kind()),
    }
}

/// Asserts that io_uring and positioned reads give the same result.
#[track_caller]
fn assert_uring_equals_pread(root: &Path, lenient: bool, what: &str) {
    let run = |io, threads, chunk_bytes, identity| {
        let replay =
            replay(Arc::new(FileSystem), root, threads).io(io).chunk_bytes(chunk_bytes).lenient(lenient);
        harness::run_one(&replay.identity(identity))
    };
    let expected = describe(&run(IoChoice::Pread, 1, 256 << 10, Identity::Exact));
    for (threads, chunk_bytes, identity) in [
        (1, HEADER_BYTES, Identity::Exact),
        (1, 5000, Identity::Hash),
        (3, 1000, Identity::Exact),
        (2, 256 << 10, Identity::Exact),
    ] {
        let found = describe(&run(IoChoice::Uring, threads, chunk_bytes, identity));
        assert!(
            found == expected,
            "{what}, {threads} threads, chunks of {chunk_bytes}:\n{found}\n{expected}"
        );
    }
}

#[test]
#[ignore = "needs io_uring; run by .ci/run external"]
fn io_uring_reads_batches_of_any_size_across_block_boundaries() {
    let disk = tempfile::tempdir().expect("a temporary directory");
    let reference_dir = ReferenceDir::new();
    let mut rng = Rng::new(5);
    let mut segments = vec![segment(0, scaled(10_000, 40_000))];
    for number in 1..scaled(2, 4) {
        let mut offset = number * 100_000;
        let mut bytes = Vec::new();
        // Up to three blocks of the largest size, and more than fits in front of a block of the smallest.
        for size in [1, 1000, 3, 60_000, 70_000, 1, 3_100_000, 5, 200_000, 2, 2, 1_048_576 - HEADER_BYTES, 9]
        {
            let mut records = Vec::new();
            let mut filled = 0;
            while filled < size {
                let id = format!("{}-{}", "x".repeat(rng.below(9000) as usize), rng.below(50));
                filled += id.len() + 100;
                let key = encode_key(0, id.as_bytes());
                records.push(RecordSpec::new(records.len() as i32, key, value(offset)));
            }
            let batch = BatchSpec { base_offset: offset, records, ..BatchSpec::single(0, Vec::new(), None) };
            bytes.extend(batch.encode());
            offset = batch.last_offset() + 1;
        }
        segments.push(SegmentFile { base_offset: number * 100_000, bytes });
    }

    Root::of(&segments).on_disk(disk.path());
    kernel_probe::require_uring();
    let reference = reference_dir.load(&segments, WHOLE_LOG).expect("loaded by the reference model");
    let outcome = harness::run_one(&replay(Arc::new(FileSystem), disk.path(), 1).io(IoChoice::Uring));
    assert_equals_reference(&outcome, &reference, "by io_uring");
    assert_uring_equals_pread(disk.path(), false, "all sizes");
}

#[derive(Clone, Copy)]
enum Damage {
    FlippedBit,
    Truncation,
    Nothing,
}

#[test]
#[ignore = "needs io_uring; run by .ci/run external"]
fn io_uring_and_pread_report_corruption_alike() {
    let disk = tempfile::tempdir().expect("a temporary directory");
    Root::of(&[segment(0, 3)]).on_disk(disk.path());
    kernel_probe::require_uring();
    let mut refused = 0;
    for seed in 0..scaled(18, 60) {
        let shape = Shape { segments_max: 4, batches_per_segment_max: 60, ..Shape::default() };
        let mut log = random_log(seed, &shape).segments;
        let mut rng = Rng::new(seed);
        let damaged = rng.below(log.len() as u64) as usize;
        let bytes = &mut log[damaged].bytes;
        let at = rng.below(bytes.len().max(1) as u64) as usize;
        let damage = [Damage::FlippedBit, Damage::Truncation, Damage::Nothing][seed as usize % 3];
        match (damage, bytes.get_mut(at)) {
            (Damage::FlippedBit, Some(byte)) => *byte ^= 1 << rng.below(8),
            (Damage::Truncation, Some(_)) => bytes.truncate(at),
            (Damage::Nothing, _) | (_, None) => {}
        }

        fs::remove_dir_all(disk.path().join(PARTITION)).expect("removed");
        Root::of(&log).on_disk(disk.path());
        for lenient in [false, true] {
            assert_uring_equals_pread(disk.path(), lenient, &format!("seed {seed}, lenient {lenient}"));
        }
        refused +=
            usize::from(harness::run_one(&replay(Arc::new(FileSystem), disk.path(), 1)).error().is_some());
    }
    assert!(scaled(3..12, 10..40).contains(&refused), "{refused} refused");
}

// A load opens a segment for direct I/O twice: to probe it, and then to read it.
const PROBE: u32 = 1;
const READ: u32 = 2;

/// Injects a fault when a segment is opened for direct I/O.
struct ChangingSegment {
    path: PathBuf,
    change: Change,
    opened: Mutex<u32>,
}

#[derive(Clone, Copy, Debug)]
enum Change {
    Len(u64),
    Appended,
    /// Opening fails with this error, from the given attempt on.
    Refused(io::ErrorKind, u32),
}

/// The file system, on which `change` happens to the segment at `path`.
fn changing(path: PathBuf, change: Change) -> Arc<dyn Storage> {
    with_hooks(Arc::new(FileSystem), ChangingSegment { path, change, opened: Mutex::new(0) })
}

impl Hooks for ChangingSegment {
    fn open_direct(&self, storage: &dyn Storage, path: &Path) -> io::Result<DirectFile> {
        if path != self.path {
            return storage.open_direct(path);
        }
        let mut opened = self.opened.lock().unwrap_or_else(PoisonError::into_inner);
        *opened += 1;
        let file = storage.open_direct(path);
        let writable = || File::options().append(true).open(path).expect("the segment");
        match self.change {
            Change::Refused(kind, from) if *opened >= from => return Err(kind.into()),
            Change::Len(len) if *opened == READ => writable().set_len(len).expect("another length"),
            Change::Appended if *opened == READ => writable().write_all(&[7; 9000]).expect("appended"),
            _ => {}
        }
        file
    }
}

#[test]
#[ignore = "needs io_uring; run by .ci/run external"]
fn a_segment_that_shrinks_is_refused_and_appended_bytes_are_ignored() {
    let disk = tempfile::tempdir().expect("a temporary directory");
    let segments = [segment(0, 300), segment(300, 300), segment(600, 300)];
    let root = Root::of(&segments).partition("__transaction_state-1", &[segment(0, 5)]);
    root.on_disk(disk.path());
    kernel_probe::require_uring();
    let whole = describe(&replay(Arc::new(FileSystem), disk.path(), 1).run().expect("a load").partitions[0]);

    // `changed` is a base offset. After the last segment, at 600, the reads go on to the next partition.
    for (threads, lenient, changed) in
        [(1, false, 300), (1, true, 600), (3, false, 600), (3, true, 300), (1, false, 0)]
    {
        let len = segments[changed as usize / 300].bytes.len() as u64;
        let run = |change| {
            root.on_disk(disk.path());
            let storage = changing(path(disk.path(), changed), change);
            let replay = replay(storage, disk.path(), threads).chunk_bytes(700).lenient(lenient);
            let loaded = replay.io(IoChoice::Uring).run().expect("a load");
            assert_eq!(loaded.io, IoUsed::Uring);
            assert_eq!(loaded.partitions[1].map().expect("not touched").len().unwrap(), 5);
            loaded.partitions[0].clone()
        };

        for kept in [0, 1, 511, 512, 4095, 4096, 4097, 20_000, len - 1] {
            match run(Change::Len(kept)).error() {
                Some(Error::Corrupt(corruption)) => {
                    assert_eq!(corruption.reason, Reason::Shrunk { expected: len, found: kept });
                    assert_eq!(corruption.path, path(disk.path(), changed));
                }
                other => panic!("truncated at {kept}: {other:?}"),
            }
        }
        assert_eq!(describe(&run(Change::Appended)), whole);

        match run(Change::Refused(io::ErrorKind::NotFound, READ)).error() {
            Some(Error::Io { operation: "open", path: named, .. }) => {
                assert_eq!(*named, path(disk.path(), changed));
            }
            other => panic!("{other:?}"),
        }
        match run(Change::Refused(io::ErrorKind::Unsupported, READ)).error() {
            Some(Error::IoUnavailable { io: "uring", path: Some(named), .. }) => {
                assert_eq!(*named, path(disk.path(), changed));
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn forcing_an_unavailable_io_mode_is_an_error() {
    let root = Root::of(&[segment(0, 3)]);
    match root.replay().io(IoChoice::Uring).run() {
        Err(error @ Error::IoUnavailable { .. }) => {
            assert_eq!(error.kind(), "io-unavailable");
            assert!(error.to_string().starts_with("cannot use I/O mode uring"), "{error}");
        }
        other => panic!("{other:?}"),
    }
}

#[test]
#[ignore = "needs io_uring; run by .ci/run external"]
fn a_segment_without_direct_reads_rules_out_io_uring() {
    let disk = tempfile::tempdir().expect("a temporary directory");
    Root::of(&[segment(0, 3), segment(3, 3)]).on_disk(disk.path());
    kernel_probe::require_uring();

    // One segment on a file system without direct reads is enough.
    let change = Change::Refused(io::ErrorKind::Unsupported, PROBE);
    let loads = |io| replay(changing(path(disk.path(), 3), change), disk.path(), 1).io(io).run();
    match loads(IoChoice::Uring) {
        Err(Error::IoUnavailable { io: "uring", path: Some(named), source }) => {
            assert_eq!(named, path(disk.path(), 3));
            assert_eq!(source.kind(), io::ErrorKind::Unsupported);
        }
        other => panic!("{other:?}"),
    }

    evict(disk.path());
    let loaded = loads(IoChoice::Auto).expect("a load");
    assert_ne!(loaded.io, IoUsed::Uring);
    assert_eq!(loaded.partitions[0].map().expect("loaded").len().unwrap(), 6);
}

/// Drops the segments from the page cache, where that can be done.
fn evict(root: &Path) {
    for entry in fs::read_dir(root.join(PARTITION)).expect("a partition") {
        let file = File::open(entry.expect("an entry").path()).expect("a segment");
        file.sync_all().expect("written");
        redrive::internals::evict_file(&file).expect("evicted");
    }
}

#[test]
#[ignore = "needs io_uring and a page cache that can be dropped; run by .ci/run external"]
fn auto_mode_is_chosen_by_page_cache_residency() {
    let disk = tempfile::tempdir().expect("a temporary directory");
    Root::of(&[segment(0, 4000), segment(4000, 10), segment(4010, 0)]).clean().on_disk(disk.path());
    let run = |io| {
        let loaded = replay(Arc::new(FileSystem), disk.path(), 2).io(io).counts_live_bytes(false).run();
        let loaded = loaded.expect("a load");
        assert_eq!(loaded.partitions[0].map().expect("loaded").len().unwrap(), 1009);
        (loaded.cache, loaded.io)
    };

    kernel_probe::require_eviction();
    evict(disk.path());
    assert_eq!(run(IoChoice::Pread).0, Cache::Cold);
    assert_eq!(run(IoChoice::Auto), (Cache::Warm, IoUsed::Mmap), "positioned reads have warmed it");

    harness::require_uring(disk.path());
    evict(disk.path());
    assert_eq!(run(IoChoice::Auto), (Cache::Cold, IoUsed::Uring));
    assert_eq!(run(IoChoice::Auto), (Cache::Cold, IoUsed::Uring), "direct I/O does not fill the page cache");
    assert_eq!(run(IoChoice::Uring), (Cache::Cold, IoUsed::Uring));

    evict(disk.path());
    fs::read(path(disk.path(), 0)).expect("readable");
    assert_eq!(run(IoChoice::Auto), (Cache::Mixed, IoUsed::Pread), "one file of two");
    assert_eq!(run(IoChoice::Mmap), (Cache::Warm, IoUsed::Mmap), "now fully cached");
}

#[test]
fn auto_mode_follows_the_residency_that_the_storage_reports() {
    let root = Root::of(&[segment(0, 30), segment(30, 1), segment(31, 0)]);
    let names = [path(Path::new(ROOT), 0), path(Path::new(ROOT), 30)];
    use Cache::{Cold, Mixed, Warm};

    // Each row has the residency of two segments, the load's view of it, and the mode that it chooses.
    for (caches, found, used) in [
        ([None, None], Mixed, IoUsed::Pread),
        ([Some(Warm), Some(Warm)], Warm, IoUsed::Mmap),
        ([Some(Warm), None], Mixed, IoUsed::Pread),
        ([Some(Warm), Some(Cold)], Mixed, IoUsed::Pread),
        ([Some(Cold), Some(Cold)], Cold, IoUsed::Pread),
        ([Some(Mixed), Some(Cold)], Mixed, IoUsed::Pread),
    ] {
        for is_locked in [false, true] {
            let storage = root.clone().file(".lock", Vec::new()).in_memory();
            for (name, cache) in names.iter().zip(caches) {
                cache.into_iter().for_each(|cache| storage.set_cached(name, cache));
            }
            if is_locked {
                storage.lock(Path::new(ROOT).join(".lock"));
            }

            let loaded: Loaded = harness::open(storage).run().expect("a load");
            let used = if is_locked { IoUsed::Pread } else { used };
            assert_eq!(loaded.cache, found, "{caches:?}");
            assert_eq!(loaded.io, used, "{caches:?}");
            assert_eq!(loaded.is_moving, is_locked, "{caches:?}");
            assert_eq!(loaded.partitions[0].map().expect("loaded").len().unwrap(), 31);
        }
    }

    let loaded = Root::of(&[segment(0, 0)]).replay().run().expect("a load");
    assert_eq!(loaded.cache, Warm, "an empty log counts as cached");
    assert_eq!(loaded.io, IoUsed::Mmap, "an empty log counts as cached");
}

#[test]
fn many_small_cached_segments_are_read_by_position() {
    for (count, batches, used) in [(63, 1, IoUsed::Mmap), (64, 1, IoUsed::Pread), (64, 600, IoUsed::Mmap)] {
        let segments = Vec::from_iter((0..count).map(|number| segment(number * batches, batches)));
        let storage = Root::of(&segments).in_memory();
        for segment in &segments {
            storage.set_cached(path(Path::new(ROOT), segment.base_offset), Cache::Warm);
        }
        let loaded = harness::open(storage).run().expect("a load");
        assert_eq!(loaded.cache, Cache::Warm, "{count} segments of {batches} batches");
        assert_eq!(loaded.io, used, "{count} segments of {batches} batches");
        assert_eq!(loaded.partitions[0].stats().expect("loaded").records, (count * batches) as u64);
    }
}
