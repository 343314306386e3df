//! Whether a broker can write to its log directories, as it must before it serves anything.

use std::os::unix::fs::MetadataExt;

use nix::sys::statvfs::{FsFlags, statvfs};
use redrive::internals::inspect::Origin;
use redrive::internals::verify::{Finding, FindingKind};
use redrive::log_dir::LogDir;
use redrive::log_dir::files::layout::META_PROPERTIES;

use super::configuration::error_at;
use crate::input::load::shown_path;
use crate::output::text::{counted, size};

/// Startup may write a producer snapshot, the leader epochs and two sparse indexes for each partition.
const FILES_PER_PARTITION: u64 = 4;
/// An allowance for the checkpoints, the quorum state and the first appends to the metadata log.
const OTHER_FILES: u64 = 256;
const BYTES_PER_FILE: u64 = 4096;

/// The state of the file systems that hold brokers' log directories.
#[derive(Debug, Default)]
pub(super) struct Space {
    /// One for each directory on a full file system.
    pub(super) findings: Vec<Finding>,
    /// Why it is unknown whether the space is enough.
    pub(super) doubt: Option<String>,
}

/// Whether a file system has the space and inodes for a broker's startup.
enum FreeSpace {
    Enough,
    /// It has run out of the named resource.
    Exhausted(&'static str),
    /// It may not have enough. The text continues a sentence about the file system.
    Doubtful(String),
}

impl Space {
    pub(super) fn of(dirs: &[LogDir]) -> Self {
        let mut space = Self::default();
        let belongs_to_broker = |dir: &&LogDir| {
            dir.meta_properties().is_some() && !dir.is_single_partition() && Origin::of(dir) == Origin::Broker
        };
        for dir in dirs.iter().filter(belongs_to_broker) {
            match free_space(dir) {
                FreeSpace::Enough => {}
                FreeSpace::Exhausted(resource) => {
                    let reason = format!(
                        "its file system has no free {resource}, so a broker exits or takes this directory offline"
                    );
                    space.findings.push(error_at(dir.root(), FindingKind::DiskFull(reason)));
                }
                FreeSpace::Doubtful(doubt) => {
                    space.doubt = Some(format!("the file system of {} {doubt}", shown_path(dir.root())));
                }
            }
        }
        space
    }
}

/// Describes a directory on a read-only mount. That is usual for an inspection, but a disk error also causes it.
pub(super) fn read_only_mount(dirs: &[LogDir]) -> Option<String> {
    let dir = dirs
        .iter()
        .find(|dir| statvfs(dir.root()).is_ok_and(|found| found.flags().contains(FsFlags::ST_RDONLY)))?;
    Some(format!(
        "{} is mounted read-only here, and a broker must be able to write to it",
        shown_path(dir.root())
    ))
}

fn free_space(dir: &LogDir) -> FreeSpace {
    let stats = match statvfs(dir.root()) {
        Ok(stats) => stats,
        Err(error) => return FreeSpace::Doubtful(format!("does not report its free space: {error}")),
    };
    // A broker that runs as root may also use the reserved blocks. Its user is taken from the owner of a file, because
    // a volume's top directory often belongs to root whichever user runs the broker.
    let runs_as_root = dir.root().join(META_PROPERTIES).metadata().is_ok_and(|metadata| metadata.uid() == 0);
    // These are `None` if there is no limit, which a file system reports as a total of 0. Btrfs does so for inodes.
    let free_bytes =
        (stats.blocks() > 0).then(|| stats.blocks_available().saturating_mul(stats.fragment_size()));
    let free_inodes = (stats.files() > 0).then(|| stats.files_available());
    let files_needed = dir.partitions().len() as u64 * FILES_PER_PARTITION + OTHER_FILES;

    match (free_bytes, free_inodes) {
        // A full read-only file system is only a doubt, because it may be an image of the disk, which is always full.
        (Some(0), _) | (_, Some(0)) if stats.flags().contains(FsFlags::ST_RDONLY) => {
            FreeSpace::Doubtful("is read-only, and has no free space".to_owned())
        }
        (Some(0), _) if runs_as_root && stats.blocks_free() > 0 => {
            FreeSpace::Doubtful("has no free space outside the reserve for root".to_owned())
        }
        (Some(0), _) => FreeSpace::Exhausted("space"),
        (_, Some(0)) => FreeSpace::Exhausted("inodes"),
        (Some(bytes), _) if bytes < files_needed * BYTES_PER_FILE => {
            FreeSpace::Doubtful(format!("has only {} of free space", size(bytes)))
        }
        (_, Some(inodes)) if inodes < files_needed => {
            FreeSpace::Doubtful(format!("has only {}", counted(inodes, "free inode")))
        }
        _ => FreeSpace::Enough,
    }
}
