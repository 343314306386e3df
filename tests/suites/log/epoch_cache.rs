//! The leader epoch cache on its own.

use redrive::log::LeaderEpochCheckpoint;
use redrive::log::epochs::{EpochEndOffset, LeaderEpochFileCache, NegativeEpoch};
use redrive::types::Offset;

/// A cache with these epochs and start offsets.
fn cache(entries: &[(i32, i64)]) -> LeaderEpochFileCache {
    let mut cache = LeaderEpochFileCache::default();
    for &(epoch, start) in entries {
        assert_eq!(cache.assign(epoch, Offset(start)), Ok(true), "{epoch} at {start}");
    }
    cache
}

/// Asserts the entries, that assigning the last again changes nothing, and that they survive a checkpoint.
#[track_caller]
fn assert_entries(mut cache: LeaderEpochFileCache, expected: &[(i32, i64)]) {
    let entries: Vec<_> = cache.entries().iter().map(|entry| (entry.epoch, entry.start_offset.0)).collect();
    assert_eq!(entries, expected);

    let last = *cache.entries().last().expect("an entry");
    assert_eq!(cache.assign(last.epoch, last.start_offset), Ok(false), "nothing new");

    let file = LeaderEpochCheckpoint::parse(cache.encode().as_bytes()).expect("a file");
    assert_eq!(file.dropped, 0);
    assert_eq!(LeaderEpochFileCache::from_checkpoint(file), cache);
}

#[test]
fn truncation_from_the_end_removes_epochs_that_start_at_or_after_the_offset() {
    for (offset, left) in [(20, 3), (16, 2), (11, 2), (10, 1), (0, 0)] {
        let mut cache = cache(&[(0, 0), (1, 10), (2, 16)]);
        let changed = cache.truncate_from_end(Offset(offset));
        assert_eq!(cache.entries().len(), left, "{offset}");
        assert_eq!(changed, left != 3, "{offset}");
    }
}

#[test]
fn a_cleared_cache_has_no_entries() {
    let mut cache = cache(&[(0, 0), (1, 10), (2, 16)]);
    assert!(cache.clear());
    assert!(cache.entries().is_empty());
    assert!(!cache.clear());
    assert_eq!(cache.encode(), "0\n0\n");
}

#[test]
fn assigning_an_epoch_ignores_a_repeat_and_removes_newer_epochs() {
    let assigned = |mut cache: LeaderEpochFileCache, entries: &[(i32, i64)]| {
        for &(epoch, start) in entries {
            cache.assign(epoch, Offset(start)).expect("not negative");
        }
        cache
    };

    assert_entries(assigned(cache(&[]), &[(1, 0), (2, 11), (3, 20), (3, 25)]), &[(1, 0), (2, 11), (3, 20)]);
    assert_entries(assigned(cache(&[(1, 0), (2, 11), (3, 20)]), &[(2, 30)]), &[(1, 0), (2, 30)]);
}

#[test]
fn truncation_from_the_start_raises_the_first_remaining_epoch() {
    let mut cache = cache(&[(0, 0), (1, 7), (2, 10)]);
    assert!(cache.truncate_from_start(Offset(8)));
    assert!(!cache.truncate_from_start(Offset(8)), "already truncated");
    assert_entries(cache, &[(1, 8), (2, 10)]);
}

#[test]
fn truncation_from_the_end_keeps_an_epoch_that_contains_the_offset() {
    let mut cache = cache(&[(0, 0), (1, 7), (2, 10)]);
    assert!(cache.truncate_from_end(Offset(9)));
    assert!(!cache.truncate_from_end(Offset(9)), "already truncated");
    assert_entries(cache, &[(0, 0), (1, 7)]);
}

#[test]
fn an_empty_cache_ignores_truncation_and_rejects_negative_entries() {
    let mut cache = LeaderEpochFileCache::default();
    assert!(!cache.truncate_from_start(Offset(5)));
    assert!(!cache.truncate_from_end(Offset(5)));
    for (epoch, start_offset) in [(-1, Offset(0)), (0, Offset(-1))] {
        assert_eq!(cache.assign(epoch, start_offset), Err(NegativeEpoch { epoch, start_offset }));
    }
}

#[test]
fn an_epoch_ends_where_the_next_starts_or_at_the_log_end() {
    let cache = cache(&[(1, 0), (2, 11), (4, 20)]);
    let end = Offset(30);

    // Each row has the requested epoch, and the epoch and end offset of the answer.
    for (requested, expected) in [
        (-1, None),
        (4, Some((4, 30))),
        (5, None),
        (0, Some((0, 0))),
        (1, Some((1, 11))),
        (2, Some((2, 20))),
        (3, Some((2, 20))),
    ] {
        let expected = expected.map(|(epoch, end)| EpochEndOffset { epoch, end_offset: Offset(end) });
        assert_eq!(cache.end_offset_for(requested, end), expected, "epoch {requested}");
    }
    assert_eq!(LeaderEpochFileCache::default().end_offset_for(0, end), None);

    assert_eq!(cache.previous_epoch(1), None);
    assert_eq!(cache.previous_epoch(2), Some(1));
    assert_eq!(cache.previous_epoch(9), Some(4));

    assert_eq!(cache.next_epoch(0), Some(1));
    assert_eq!(cache.next_epoch(2), Some(4));
    assert_eq!(cache.next_epoch(4), None);

    assert_eq!(cache.latest_epoch(), Some(4));
    assert_eq!(cache.entry(3), None);
    assert_eq!(cache.entry(2).map(|entry| entry.start_offset), Some(Offset(11)));

    let at = |offset| cache.epoch_for_offset(Offset(offset));
    assert_eq!(
        [at(-1), at(0), at(10), at(11), at(19), at(20), at(99)],
        [None, Some(1), Some(1), Some(2), Some(2), Some(4), Some(4)]
    );
}
