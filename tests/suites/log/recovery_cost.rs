//! How the work of recovery grows with the number of segments.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use redrive::io::Overlay;
use redrive_tests::harness::hooked::hooked;
use redrive_tests::harness::log::{Fixture, every_batch, follow, memory, range, snapshots, state};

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

    let listings = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&listings);
    let counting = hooked(Arc::new(files), move |call, _| {
        if call == "list" {
            counter.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    });
    let overlay = Fixture::on(Arc::new(Overlay::new(counting)), &dir.directory);
    let (_log, report) = overlay.open_as(&every_batch(), &state(is_clean));
    let listings = listings.load(Ordering::Relaxed);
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
