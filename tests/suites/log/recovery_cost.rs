//! How the work of recovery grows with the number of segments.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use redrive::internals::Overlay;
use redrive_tests::harness::log::{
    Fixture, every_batch, follow, memory, range, snapshots, state, transactional,
};
use redrive_tests::logs::BatchSpec;

use crate::support::{ABORT, CLEAN_SHUTDOWN, aborts, counting, from_producer};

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

    let (storage, listings) = counting(Arc::new(files), |call| call == "list");
    let overlay = Fixture::on(Arc::new(Overlay::new(storage)), &dir.directory);
    let (_log, report) = overlay.open_as(&every_batch(), &state(is_clean));
    let listings = listings.load(Ordering::Relaxed);

    assert!(report.segments.len() >= bases.len(), "{report:?}");
    assert!(!report.lost_records(), "{report:?}");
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

/// Opens a log that has only its `.log` files, with one aborted transaction across all of them, and counts storage calls.
fn calls_to_rebuild_indexes(segments: i64) -> usize {
    let (dir, files) = memory();
    for base in 0..segments {
        let batch = match base + 1 < segments {
            true => transactional(from_producer(9).sequence(base as i32).at(base).batch()),
            false => BatchSpec::marker(base, 9, 0, ABORT, 0),
        };
        files.write(dir.path(format!("{base:020}.log")), batch.encode());
    }

    let (storage, calls) = counting(Arc::new(files), |_| true);
    let (log, _) = Fixture::on(storage, &dir.directory).open_as(&every_batch(), &state(CLEAN_SHUTDOWN));

    assert_eq!(Vec::from_iter(aborts(&log).iter().map(|one| (one.first, one.marker))), [(0, segments - 1)]);
    calls.load(Ordering::Relaxed)
}

#[test]
fn rebuilding_the_indexes_of_ten_times_the_segments_takes_ten_times_the_reads() {
    let few = calls_to_rebuild_indexes(20);
    let many = calls_to_rebuild_indexes(200);
    assert!(many <= 11 * few, "{few} and {many} calls");
}
