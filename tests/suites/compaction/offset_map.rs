//! Capacity and reuse of the offset map.

use std::ops::ControlFlow;

use redrive::Error;
use redrive::compaction::{Cleaner, CleanerConfig};
use redrive_tests::harness::log::{NOW, memory};

use crate::harness::notation::{
    Writing, batches, clean, compacted, range, records, room_for, stop_and_check,
};
use crate::retained_records_cases::check;

#[test]
fn c03_r234_a_map_that_is_half_full_has_every_key() {
    let log = memory().0.open(&compacted());
    let keys = 3000;
    let text = |key| format!("n {key}; ");
    let once: String = (0..keys).map(text).collect();
    Writing::default().append(&log, &format!("{once} | {once} |"));
    let config = CleanerConfig {
        dedupe_buffer_bytes: (128 * keys as usize).div_ceil(3),
        load_factor: 0.5,
        ..CleanerConfig::default()
    };
    let report = clean(&log, &config, keys, NOW).expect("a cleaning");
    assert_eq!((report.keys as i64, report.end_offset.0), (keys, 2 * keys));
    assert!(records(&log).into_iter().eq(keys..2 * keys));
}

#[test]
fn c03_r235_a_full_map_finds_no_other_key_and_takes_none() {
    check("c03_r235");
}

#[test]
fn c03_r236_a_cleaner_forgets_the_keys_of_the_last_log() {
    let mut cleaner = Cleaner::new(&room_for(10)).expect("a cleaner");
    for (text, from, left) in [("n a; n b; n a |", 0, &[1, 2][..]), ("n a; n b | n c |", 2, &[0, 1, 2])] {
        let log = memory().0.open(&compacted());
        Writing::default().append(&log, text);
        let cleaned = cleaner.clean(&log, range(&log, from), NOW, &|_| ControlFlow::Continue(()));
        cleaned.expect("a cleaning");
        assert_eq!(records(&log), left);
    }
}

#[test]
fn c03_r237_a_part_of_the_keys() {
    check("c03_r237");
}

#[test]
fn fc_56_more_keys_than_the_map_takes() {
    let mut text = String::new();
    for _ in 0..2 {
        (0..1000).for_each(|key| text += &format!("n {key}; "));
    }
    let whole = memory().0.open(&compacted());
    Writing::default().append(&whole, &format!("{text} |"));
    clean(&whole, &room_for(2000), 0, NOW).expect("a cleaning");
    assert!(records(&whole).into_iter().eq(1000..2000));

    let place = memory().0;
    let mut log = place.open(&compacted());
    Writing::default().append(&log, &format!("{text} |"));
    let config = CleanerConfig { dedupe_buffer_bytes: 2134, load_factor: 0.9, ..CleanerConfig::default() };
    let mut end = 0;
    while end < 2000 {
        let report = clean(&log, &config, end, NOW).expect("a cleaning");
        assert!(report.end_offset.0 > end && report.keys == 90.min(2000 - end as usize), "{report:?}");
        end = report.end_offset.0;
        log = stop_and_check(&place, log, "a small map");
    }
    assert!(batches(&log) == batches(&whole));
    for (dedupe_buffer_bytes, load_factor) in [(42, 1.0), (2133, 0.009), (0, 0.9), (2000, 0.0)] {
        let refused =
            Cleaner::new(&CleanerConfig { dedupe_buffer_bytes, load_factor, ..CleanerConfig::default() });
        assert!(matches!(refused, Err(Error::Config { .. })), "{refused:?}");
    }
}

/// The map has room for all offsets that there may be, unless the machine has not.
#[test]
fn a_map_larger_than_the_machine() {
    let log = memory().0.open(&compacted());
    Writing::default().append(&log, "n a; gap 4000000000; n a |");
    let config = CleanerConfig { dedupe_buffer_bytes: usize::MAX, ..room_for(1) };
    let report = clean(&log, &config, 0, NOW).expect("a cleaning");
    assert_eq!((report.keys, records(&log)), (2, vec![4_000_000_001, 4_000_000_002]));
}
