//! The disk space, memory and descriptors that this process holds.

use std::collections::HashMap;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::facts::{anonymous_bytes, mapped_bytes};
use crate::suite::Outcome;

const DESCRIPTORS: &str = "/proc/self/fd";

/// The use of each resource over time. A point is the end of an interval in seconds, and the highest sample in it.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Resources {
    pub(super) disk: Vec<(f64, f64)>,
    pub(super) heap: Vec<(f64, f64)>,
    pub(super) mapped: Vec<(f64, f64)>,
    pub(super) descriptors: Vec<(f64, f64)>,
}

impl Resources {
    /// Takes a sample at each tick. `heap_before_open` is the memory that the process had before it opened the engine.
    pub(super) fn measure(
        ticks: impl Iterator<Item = f64>,
        dir: &Path,
        heap_before_open: f64,
    ) -> Outcome<Self> {
        let mut resources = Self::default();
        let mut disk = DiskUse::new(dir)?;
        for end in ticks {
            let disk_bytes = disk.bytes()? as f64;
            let heap_bytes = (anonymous_bytes()? - heap_before_open).max(0.0);
            add_sample(&mut resources.disk, end, disk_bytes);
            add_sample(&mut resources.heap, end, heap_bytes);
            add_sample(&mut resources.mapped, end, mapped_bytes()?);
            add_sample(&mut resources.descriptors, end, fs::read_dir(DESCRIPTORS)?.count() as f64);
        }
        Ok(resources)
    }
}

/// Adds a sample to the point of the interval that ends at `end`. A point keeps only its highest sample.
fn add_sample(points: &mut Vec<(f64, f64)>, end: f64, sample: f64) {
    match points.last_mut() {
        Some((last_end, peak)) if *last_end == end => *peak = peak.max(sample),
        _ => points.push((end, sample)),
    }
}

/// The allocated space of a directory's files. Unlike `du`, it includes unlinked files that are still open or mapped.
struct DiskUse {
    dir: PathBuf,
    /// The bytes of each inode in the last sample.
    sizes: HashMap<u64, u64>,
}

impl DiskUse {
    fn new(dir: &Path) -> Outcome<Self> {
        Ok(Self { dir: dir.canonicalize()?, sizes: HashMap::new() })
    }

    /// Returns the allocated bytes now. Files that disappear during the sample are skipped.
    fn bytes(&mut self) -> Outcome<u64> {
        let earlier = std::mem::take(&mut self.sizes);
        let mut directories = vec![self.dir.clone()];
        while let Some(dir) = directories.pop() {
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                match entry.metadata() {
                    Ok(metadata) if metadata.is_dir() => directories.push(entry.path()),
                    Ok(metadata) => self.add(&metadata),
                    Err(_) => {}
                }
            }
        }

        // Add the files that are still open, which may have been unlinked.
        for link in fs::read_dir(DESCRIPTORS)?.flatten().map(|entry| entry.path()) {
            let is_inside = fs::read_link(&link).is_ok_and(|path| path.starts_with(&self.dir));
            if let Ok(metadata) = fs::metadata(&link)
                && is_inside
                && metadata.is_file()
            {
                self.add(&metadata);
            }
        }

        // Add the unlinked files that are only mapped. Only a privileged process can stat a file through its mapping,
        // so use each one's size from the previous sample.
        let dir = self.dir.to_string_lossy();
        let maps = fs::read("/proc/self/maps")?;
        for mapping in String::from_utf8_lossy(&maps).lines().filter(|line| line.contains(&*dir)) {
            let inode: u64 = mapping.split_whitespace().nth(4).ok_or("a mapping has no inode")?.parse()?;
            if let Some(bytes) = earlier.get(&inode) {
                self.sizes.entry(inode).or_insert(*bytes);
            }
        }
        Ok(self.sizes.values().sum())
    }

    fn add(&mut self, file: &Metadata) {
        self.sizes.insert(file.ino(), file.blocks() * 512);
    }
}

#[cfg(test)]
mod tests {
    use redrive::io::{FileSystem, Storage};

    use super::*;

    #[test]
    fn an_unlinked_file_counts_once_until_it_is_closed_and_unmapped() {
        const MIB: u64 = 1 << 20;
        // tmpfs counts blocks at once, whereas ZFS counts them later, and after compression.
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("a directory");
        let nested = dir.path().join("nested");
        fs::create_dir(&nested).expect("a directory");
        for (name, mib) in [("closed", 2), ("open", 4), ("mapped", 8)] {
            fs::write(nested.join(name), vec![1; mib << 20]).expect("a file");
        }
        let open = fs::File::open(nested.join("open")).expect("a descriptor");
        let mapped = FileSystem.open(&nested.join("mapped")).and_then(|file| file.map()).expect("a mapping");
        let mut disk = DiskUse::new(dir.path()).expect("the directory");
        let mut mib = || disk.bytes().expect("a sample") / MIB;
        assert_eq!(mib(), 14);
        fs::remove_dir_all(&nested).expect("unlinked");
        assert_eq!(mib(), 12);
        drop(open);
        assert_eq!(mib(), 8);
        drop(mapped);
        assert_eq!(mib(), 0);
    }
}
