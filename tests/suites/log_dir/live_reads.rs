//! Reading a log directory while its owner appends, rolls and compacts.
//!
//! The log is a transaction log, and an id is a transactional id. The races are deterministic: see [`at_every_access`].

use std::num::NonZero;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;

use redrive::Error;
use redrive::compaction::{Cleaner, CleanerConfig, CleaningRange};
use redrive::internals::{Access, CoordinatorRecord, LogState, Overlay, SegmentReader, recover_partition};
use redrive::io::{FileSystem, Storage};
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::log_dir::LogDir;
use redrive::producer_state::Isolation;
use redrive::replay::{IoChoice, Loaded, Replay};
use redrive::testing::{CrashStorage, MemoryStorage};
use redrive::types::{Offset, TopicPartition};
use redrive_tests::harness::hooked::{hooked, with_open_hook};
use redrive_tests::harness::log::NOW;
use redrive_tests::logs::{TransactionValue, encode_key};

/// The size of the batch with the middle segment's live id.
const LIVE_BATCH_BYTES: usize = 114;
/// A delete horizon adds 3 bytes to a tombstone. With this many, the compacted middle segment has a batch boundary at
/// its old length, just before the live id. A reader that used the old length would miss that id without an error.
const ALIGNED_TOMBSTONES: usize = LIVE_BATCH_BYTES / 3;

// The kind of record that `put` appends.
const LIVE: bool = true;
const TOMBSTONE: bool = false;

// Whether compaction can merge the first two segments.
const MERGED: bool = true;
const SEPARATE: bool = false;

// What happens to the files of the segments that compaction has replaced.
const REMOVE_FILES: bool = true;
const KEEP_FILES: bool = false;

fn memory() -> Arc<dyn Storage> {
    let storage = MemoryStorage::new();
    storage.create_directory("/");
    Arc::new(storage)
}

fn open(storage: &Arc<dyn Storage>, log_dir: &Path, preallocate: bool) -> Log {
    let config = LogConfig {
        cleanup_policy: CleanupPolicy::COMPACT,
        segment_bytes: 4 << 20,
        segment_index_bytes: 1200,
        preallocate,
        ..LogConfig::default()
    };
    let partition = TopicPartition::new("__transaction_state", 0);
    recover_partition(
        storage.clone(),
        &log_dir.join(partition.to_string()),
        partition,
        config,
        &LogState::default(),
    )
    .expect("a log")
    .0
}

fn put(log: &Log, id: &str, is_live: bool) {
    let key = encode_key(0, id.as_bytes());
    let value = is_live.then(|| TransactionValue::default().encode());
    let record = CoordinatorRecord { timestamp_ms: NOW, key: &key, value: value.as_deref() };
    log.append_as_coordinator([record], 0, NOW).expect("an append");
}

/// Three segments with one live id each. In the middle one, the tombstones come before that id.
fn three_segments(storage: &Arc<dyn Storage>, log_dir: &Path, tombstones: usize, merges: bool) -> Log {
    let preallocate = false;
    let log = open(storage, log_dir, preallocate);
    put(&log, "first", LIVE);
    log.roll(NOW).expect("a roll");

    for number in 0..tombstones {
        put(&log, &format!("gone-{number}"), TOMBSTONE);
    }
    let before = log.size();
    put(&log, "middle-", LIVE);
    assert_eq!(log.size() - before, LIVE_BATCH_BYTES as u64);
    log.roll(NOW).expect("a roll");

    put(&log, "last", LIVE);
    if !merges {
        // This limit is too small for the first two segments together.
        log.set_config(LogConfig { segment_bytes: before as u32 + 100, ..log.config() }).expect("a size");
    }
    log
}

fn compact(log: &Log, removes_files: bool) {
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    let active = log.segment_base_offsets().pop().expect("a segment");
    let range = CleaningRange { first_dirty_offset: Offset(0), first_uncleanable_offset: active };
    let config = CleanerConfig { dedupe_buffer_bytes: 1 << 16, ..CleanerConfig::default() };
    Cleaner::new(&config)
        .and_then(|mut cleaner| cleaner.clean(log, range, NOW, &|_| ControlFlow::Continue(())))
        .expect("a pass");
    if removes_files {
        assert!(log.remove_deleted(i64::MAX).expect("a removal") > 0);
    }
}

fn load(storage: Arc<dyn Storage>, log_dir: &Path, io: IoChoice) -> Loaded {
    Replay::open(storage, [log_dir])
        .and_then(|replay| replay.io(io).threads(NonZero::<usize>::MIN).run())
        .expect("a load")
}

/// Runs `read` repeatedly, with a compaction pass and a roll before its first file access, then its second, and so on.
/// `read` also gets the number of tombstones in the log.
fn at_every_access(read: impl Fn(Arc<dyn Storage>, usize)) {
    for (tombstones, merges, removes_files) in [
        (ALIGNED_TOMBSTONES, SEPARATE, REMOVE_FILES),
        (ALIGNED_TOMBSTONES, SEPARATE, KEEP_FILES),
        (5, SEPARATE, REMOVE_FILES),
        (5, MERGED, REMOVE_FILES),
        (5, MERGED, KEEP_FILES),
    ] {
        for at in 0.. {
            let storage = memory();
            let accesses = Arc::new(AtomicUsize::new(0));
            let log = three_segments(&storage, Path::new("/"), tombstones, merges);
            let counter = accesses.clone();
            let hook = move || {
                if counter.fetch_add(1, SeqCst) == at {
                    compact(&log, removes_files);
                    log.roll(NOW).expect("a roll");
                }
                Ok(())
            };

            read(with_open_hook(storage, hook), tombstones);

            // The read ended before the chosen access, so every access has had its turn.
            if accesses.load(SeqCst) <= at {
                assert!(at > 10, "only {at} accesses");
                break;
            }
        }
    }
}

#[test]
fn a_load_that_races_with_compaction_has_every_id() {
    for io in [IoChoice::Mmap, IoChoice::Pread] {
        at_every_access(|storage, _| {
            let outcome = &load(storage, Path::new("/"), io).partitions[0];
            assert_eq!(outcome.map().map(|map| map.len().unwrap()), Some(3), "{:?}", outcome.error());
        });
    }
}

#[test]
fn a_reader_that_races_with_compaction_gets_every_record() {
    at_every_access(|storage, tombstones| {
        let dir = LogDir::open(storage, Path::new("/")).expect("a log directory");
        let copy = dir.open_log(&dir.partitions()[0]).expect("a log");
        assert!(!copy.recovery.lost_records());
        assert_eq!(copy.log.check_transaction_indexes(Offset(1)).expect("a check"), []);

        let mut records = copy.log.records(Offset(0), Isolation::ReadCommitted);
        assert_eq!(
            std::iter::from_fn(|| records.next().expect("a record").map(drop)).count(),
            tombstones + 3
        );
    });
}

#[test]
fn a_replaced_segment_is_followed_until_it_is_removed() {
    let directory = tempfile::tempdir().expect("a directory");
    let log_dir = Path::new("/");
    for (storage, log_dir) in [
        (memory(), log_dir),
        (Arc::new(Overlay::new(memory())), log_dir),
        (Arc::new(CrashStorage::new(1)), log_dir),
        (Arc::new(FileSystem), directory.path()),
    ] {
        let log = three_segments(&storage, log_dir, ALIGNED_TOMBSTONES, SEPARATE);
        let loaded = load(storage.clone(), log_dir, IoChoice::Pread);
        let dir = LogDir::open(storage, log_dir).expect("a log directory");
        let pinned = dir.pin(&dir.partitions()[0]).expect("a listing");

        compact(&log, KEEP_FILES);
        assert_eq!(
            loaded.get("middle-").expect("a lookup").map(|entry| entry.offset()),
            Some(Offset(1 + ALIGNED_TOMBSTONES as i64))
        );

        log.remove_deleted(i64::MAX).expect("a removal");
        let middle = &pinned.snapshot.segments[1];
        let opened = SegmentReader::open(
            &*pinned.storage,
            &middle.path,
            middle.base_offset,
            middle.len,
            Access::Mapped,
        );
        assert!(matches!(opened, Err(Error::Changed { .. })), "{opened:?}");
    }
}

#[test]
fn preallocated_space_is_not_part_of_the_log() {
    let directory = tempfile::tempdir().expect("a directory");
    for (storage, log_dir) in [(memory(), Path::new("/")), (Arc::new(FileSystem), directory.path())] {
        let preallocate = true;
        let log = open(&storage, log_dir, preallocate);
        for ids in [0, 100, 200] {
            let dir = LogDir::open(storage.clone(), log_dir).expect("a log directory");
            assert_eq!(dir.listing(&dir.partitions()[0]).expect("a listing").0.bytes(), log.size());
            let copy = dir.open_log(&dir.partitions()[0]).expect("a log");
            assert!(!copy.recovery.lost_records());
            assert_eq!(copy.log.log_end_offset(), Offset(ids));

            let outcome = &load(storage.clone(), log_dir, IoChoice::Mmap).partitions[0];
            assert_eq!(outcome.map().map(|map| map.len().unwrap()), Some(ids as usize));
            assert!(outcome.stats().expect("a load").tail.is_none());

            for id in ids..ids + 100 {
                put(&log, &id.to_string(), LIVE);
            }
            log.flush(log.log_end_offset()).expect("a flush");
        }

        // Anything but zeros after the last batch is still reported.
        let segment = storage.open_writable(&log.directory().join("00000000000000000000.log"));
        segment.and_then(|segment| segment.write_at(3 << 20, b"x")).expect("a write");
        assert!(
            load(storage, log_dir, IoChoice::Pread).partitions[0].stats().expect("a load").tail.is_some()
        );
    }
}

#[test]
fn a_checkpoint_that_is_removed_after_the_listing_counts_as_absent() {
    const RECOVERY_POINTS: &str = "/data/recovery-point-offset-checkpoint";
    let disk = Arc::new(MemoryStorage::new());
    disk.create_directory("/data/orders-0");
    disk.write(RECOVERY_POINTS, "0\n1\nlost 0 5\n");
    let before = LogDir::open(disk.clone(), Path::new("/data")).expect("a log directory");
    assert_eq!(before.absent_partitions(), [(TopicPartition::new("lost", 0), Offset(5))]);

    let removing = hooked(disk.clone(), move |call, path| {
        if call == "open" && path == Path::new(RECOVERY_POINTS) {
            disk.remove(RECOVERY_POINTS);
        }
        Ok(())
    });
    let during = LogDir::open(removing, Path::new("/data")).expect("a log directory");
    assert_eq!(during.absent_partitions(), []);
    assert_eq!(during.notices(), []);
}
