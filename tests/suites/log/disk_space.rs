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

#[test]
fn space_ahead_is_bounded_and_freed_when_the_segment_ends() {
    // The temporary directory of the system is often a tmpfs.
    let root = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let is_ext4 = is_ordinary_ext4(root.path());
    let storages: [Arc<dyn Storage>; 2] =
        [Arc::new(FileSystem), Arc::new(FileCache::new(Arc::new(FileSystem), NonZero::<usize>::MIN))];
    let config = LogConfig::default();
    for (number, storage) in storages.into_iter().enumerate() {
        for ending in ["roll", "close", "crash"] {
            let dir = Fixture::on(storage.clone(), root.path().join(format!("{ending}-{number}")));
            let (mut log, mut batches) = (dir.open(&config), Vec::new());
            while log.size() < 2 << 20 {
                batches.push(append(&log));
                let allowed = if log.size() < 1 << 20 { 0 } else { log.size() / 8 };
                assert!(!is_ext4 || unused(&dir) <= allowed + SLACK, "at {} bytes", log.size());
            }
            assert_eq!(fs::metadata(dir.path(SEGMENT)).expect("a segment").len(), log.size());
            assert!(!is_ext4 || unused(&dir) > 200_000, "{ending}");
            if ending == "crash" {
                drop(log);
                log = dir.open_unclean(&config).0;
                assert!(!is_ext4 || unused(&dir) <= SLACK);
            }
            let modified = UNIX_EPOCH + Duration::from_secs(1_000_000);
            let file = fs::File::open(dir.path(SEGMENT)).expect("a segment");
            file.set_modified(modified).expect("a time");
            let view = log.view().segments()[0].bytes().expect("bytes");
            match ending {
                "close" => log.close().expect("a close"),
                _ => drop(log.roll(NOW).expect("a roll")),
            }
            assert!(!is_ext4 || unused(&dir) <= SLACK, "{ending}");
            assert_eq!(file.metadata().and_then(|metadata| metadata.modified()).expect("a time"), modified);
            assert!(*view == batches.concat() && *view == dir.file(SEGMENT), "{ending}");
        }
    }
}
