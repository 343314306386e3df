//! How the work of recovery grows with the number of segments.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use redrive::io::{Entry, Overlay, Storage, StorageFile};
use redrive::testing::MemoryStorage;
use redrive_tests::harness::log::{Fixture, every_batch, follow, memory, range, snapshots, state};

/// A read-only storage that counts how often it lists a directory.
#[derive(Debug)]
struct CountingStorage {
    files: MemoryStorage,
    listings: AtomicUsize,
}

impl Storage for CountingStorage {
    fn list(&self, directory: &Path) -> io::Result<Vec<Entry>> {
        self.listings.fetch_add(1, Ordering::Relaxed);
        self.files.list(directory)
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        self.files.resolve(path)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn StorageFile>> {
        self.files.open(path)
    }

    fn is_locked(&self, path: &Path) -> io::Result<bool> {
        self.files.is_locked(path)
    }
}

/// Recovers a log with one record in each segment, `step` offsets apart, and returns the number of directory listings.
fn listings_to_recover(segments: i64, step: i64, is_clean: bool) -> usize {
    let (dir, files) = memory();
    let log = dir.open(&every_batch());
    follow(&log, &[range(0, 0)]);
    drop(log);
    let bases: Vec<i64> = (1..segments).map(|number| number * step).collect();
    for &base in &bases {
        dir.put(format!("{base:020}.log"), &range(base, base).encode());
    }

    let counting = Arc::new(CountingStorage { files, listings: AtomicUsize::new(0) });
    let overlay = Fixture::on(Arc::new(Overlay::new(counting.clone())), &dir.directory);
    let (_log, report) = overlay.open_as(&every_batch(), &state(is_clean));
    let listings = counting.listings.load(Ordering::Relaxed);
    assert!(report.segments.len() >= bases.len() && !report.lost_records(), "{report:?}");
    if !is_clean {
        let end = (segments - 1) * step + 1;
        assert_eq!(snapshots(&overlay), [bases, vec![end]].concat());
    }
    listings
}

#[test]
fn recovering_ten_times_the_segments_lists_the_directory_no_more_often() {
    for is_clean in [false, true] {
        // After an offset gap, the producer state is loaded from a snapshot.
        for step in [1, 3] {
            let few = listings_to_recover(5, step, is_clean);
            let many = listings_to_recover(50, step, is_clean);
            assert_eq!(many, few, "step {step}, clean: {is_clean}");
        }
    }
}
