//! Chooses the I/O mode of a profile's first load, so that a cold log is read from the disk only once.
//!
//! The statistics need a second pass, because only the end of the load shows which records are live. A cold log would
//! normally be loaded by direct I/O, which leaves nothing in the page cache for that pass.
//!
//! If a cold log fits in three quarters of the available memory, the first load uses buffered reads, so that the
//! statistics can find it in the page cache. A larger log is read from the disk twice, and is not loaded again for
//! timing unless you pass `--runs`. `--io` overrides the choice of reads.

use std::fs;

use redrive::internals::free_container_memory;
use redrive::io::{Cache, FileSystem, Storage};
use redrive::log::SegmentInfo;
use redrive::log_dir::LogDir;

use crate::input::load::{IoArg, LoadArgs};
use crate::input::log_dir::partitions_in;

/// The number of pages that are sampled to find out whether a segment is cached.
const SAMPLED_PAGES: usize = 4;

/// Whether the first load should use buffered reads. That is so if the user has chosen no mode, the log is cold, and
/// the page cache can hold it. A larger log would be evicted before the second pass, so direct I/O stays faster.
pub(crate) fn should_fill_cache(args: &LoadArgs, dirs: &[LogDir]) -> bool {
    if args.io != IoArg::Auto {
        return false;
    }

    let mut segments = Vec::new();
    for dir in dirs {
        for partition in partitions_in(dir, &args.topic) {
            let is_selected =
                args.partition.is_empty() || args.partition.contains(&partition.topic_partition.partition);
            // The load reports a partition that cannot be listed.
            if is_selected && let Ok((log, _)) = dir.listing(partition) {
                segments.extend(log.segments);
            }
        }
    }

    // The largest segment stands for the log. A small one may be cached only because it was written recently.
    let largest = segments.iter().filter(|segment| segment.len > 0).max_by_key(|segment| segment.len);
    largest.is_some_and(|segment| !is_cached(segment))
        && fits_cache(segments.iter().map(|segment| segment.len).sum())
}

/// Whether the page cache can be expected to keep a log of this size.
pub(crate) fn fits_cache(bytes: u64) -> bool {
    cache_capacity().is_some_and(|capacity| bytes <= capacity)
}

/// Whether a segment is in the page cache. One that cannot be opened counts as cached, which leaves the choice to the
/// load.
fn is_cached(segment: &SegmentInfo) -> bool {
    let Ok(file) = FileSystem.open(&segment.path) else { return true };
    file.cached(segment.len, SAMPLED_PAGES) == Cache::Warm
}

/// The bytes that the page cache can be expected to keep: the available memory, less a quarter for the maps.
fn cache_capacity() -> Option<u64> {
    let meminfo = fs::read_to_string("/proc/meminfo").ok()?;
    let value = meminfo.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
    let kib: u64 = value.trim().strip_suffix(" kB")?.parse().ok()?;
    let available = (kib << 10).min(free_container_memory().unwrap_or(u64::MAX));
    Some(available - available / 4)
}
