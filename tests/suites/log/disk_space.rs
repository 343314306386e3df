//! Disk space that is allocated ahead of appends.

use std::fs;
use std::num::NonZero;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statfs::{EXT4_SUPER_MAGIC, statfs};
use redrive::batch::{BatchBuilder, NewRecord};
use redrive::io::{FileCache, FileSystem, Storage};
use redrive::log::{Log, LogConfig};
use redrive_tests::harness::log::{Fixture, NOW};

const SEGMENT: &str = "00000000000000000000.log";
/// Covers the rest of the last block, and the file system's own blocks.
const SLACK: u64 = 16 << 10;

fn append(log: &Log) -> Vec<u8> {
    let mut builder = BatchBuilder::new(log.log_end_offset());
    let record = NewRecord { timestamp: NOW, key: None, value: Some(&[7; 50_000]), headers: &[] };
    builder.push(&record).expect("a record").leader_epoch(0);
    let batch = builder.build().expect("a batch");
    log.append_as_follower(&batch, 0, NOW).expect("an append");
    batch
}

fn unused(dir: &Fixture) -> u64 {
    let metadata = fs::metadata(dir.path(SEGMENT)).expect("a segment");
    (metadata.blocks() * 512).saturating_sub(metadata.len())
}

/// ext2 and ext3 have the same magic number but no `fallocate`, and larger blocks would exceed [`SLACK`].
fn is_ordinary_ext4(directory: &Path) -> bool {
    let probe = fs::File::create(directory.join("probe")).expect("a file");
    statfs(directory).expect("a file system").filesystem_type() == EXT4_SUPER_MAGIC
        && fallocate(&probe, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, 1).is_ok()
        && probe.metadata().expect("a size").blocks() * 512 <= 4096
}

/// The disk space that a segment had beyond its length.
struct UnusedSpace {
    /// How the segment ended: by a roll, a close or a crash.
    ending: &'static str,
    /// The log's size and the unused bytes, after each append.
    after_appends: Vec<(u64, u64)>,
    /// Set if the log crashed.
    after_recovery: Option<u64>,
    after_ending: u64,
}

/// Fills a segment and ends it, in each way and on each storage. Checks its length, bytes and modification time, which
/// must hold on any file system, and returns the measurements of its space.
fn fill_and_end_segments(root: &Path) -> Vec<UnusedSpace> {
    let storages: [Arc<dyn Storage>; 2] =
        [Arc::new(FileSystem), Arc::new(FileCache::new(Arc::new(FileSystem), NonZero::<usize>::MIN))];
    let config = LogConfig::default();
    let mut spaces = Vec::new();
    for (number, storage) in storages.into_iter().enumerate() {
        for ending in ["roll", "close", "crash"] {
            let dir = Fixture::on(storage.clone(), root.join(format!("{ending}-{number}")));
            let mut log = dir.open(&config);
            let mut batches = Vec::new();
            let mut after_appends = Vec::new();
            while log.size() < 2 << 20 {
                batches.push(append(&log));
                after_appends.push((log.size(), unused(&dir)));
            }
            assert_eq!(fs::metadata(dir.path(SEGMENT)).expect("a segment").len(), log.size());

            let mut after_recovery = None;
            if ending == "crash" {
                drop(log);
                log = dir.open_unclean(&config).0;
                after_recovery = Some(unused(&dir));
            }

            let modified = UNIX_EPOCH + Duration::from_secs(1_000_000);
            let file = fs::File::open(dir.path(SEGMENT)).expect("a segment");
            file.set_modified(modified).expect("a time");
            let view = log.view().segments()[0].bytes().expect("bytes");
            match ending {
                "close" => log.close().expect("a close"),
                _ => drop(log.roll(NOW).expect("a roll")),
            }
            spaces.push(UnusedSpace { ending, after_appends, after_recovery, after_ending: unused(&dir) });
            assert_eq!(file.metadata().and_then(|metadata| metadata.modified()).expect("a time"), modified);
            assert!(*view == batches.concat(), "{ending}");
            assert!(*view == dir.file(SEGMENT), "{ending}");
        }
    }
    spaces
}

/// The temporary directory of the system is often a tmpfs, so this one is under the build directory.
fn directory_on_disk() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory")
}

#[test]
fn ending_a_large_segment_keeps_its_length_bytes_and_modification_time() {
    assert_eq!(fill_and_end_segments(directory_on_disk().path()).len(), 6);
}

#[test]
#[ignore = "needs a build directory on ext4; run by .ci/run external"]
fn space_ahead_is_bounded_and_freed_when_the_segment_ends() {
    let root = directory_on_disk();
    assert!(
        is_ordinary_ext4(root.path()),
        "this test needs a build directory on ext4 with blocks of at most 4 KiB"
    );

    for UnusedSpace { ending, after_appends, after_recovery, after_ending } in
        fill_and_end_segments(root.path())
    {
        for &(size, unused) in &after_appends {
            let allowed = if size < 1 << 20 { 0 } else { size / 8 };
            assert!(unused <= allowed + SLACK, "{unused} unused bytes at {size} bytes");
        }
        let (_, before_ending) = *after_appends.last().expect("an append");
        assert!(before_ending > 200_000, "{ending}: only {before_ending} bytes were allocated ahead");
        assert!(
            after_recovery.is_none_or(|unused| unused <= SLACK),
            "{after_recovery:?} unused bytes after recovery"
        );
        assert!(after_ending <= SLACK, "{ending}: {after_ending} unused bytes");
    }
}
