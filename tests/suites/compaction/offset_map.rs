//! Capacity and reuse of the offset map.

use redrive::Error;
use redrive::compaction::{Cleaner, CleanerConfig};
use redrive_tests::harness::log::{NOW, memory};

use crate::harness::notation::{
    NotationWriter, batches, check_unclean_restart, clean, compacted, range, records, with_map_for, written,
};
use crate::harness::unthrottled;

#[test]
fn a_map_sized_for_all_keys_at_half_load_compacts_in_one_pass() {
    let log = memory().0.open(&compacted());
    let keys = 3000;
    let text = |key| format!("n {key}; ");
    let once: String = (0..keys).map(text).collect();
    NotationWriter::default().append(&log, &format!("{once} | {once} |"));

    // A slot takes 64/3 bytes, and each key needs two slots at this load.
    let config = CleanerConfig {
        dedupe_buffer_bytes: (128 * keys as usize).div_ceil(3),
        load_factor: 0.5,
        ..CleanerConfig::default()
    };
    let report = clean(&log, &config, keys, NOW).expect("a pass");
    assert_eq!(report.keys as i64, keys);
    assert_eq!(report.end_offset.0, 2 * keys);
    assert!(records(&log).into_iter().eq(keys..2 * keys));
}

#[test]
fn a_reused_cleaner_keeps_no_keys_from_the_previous_log() {
    let mut cleaner = Cleaner::new(&with_map_for(10)).expect("a cleaner");
    for (text, from, retained) in [("n a; n b; n a |", 0, &[1, 2][..]), ("n a; n b | n c |", 2, &[0, 1, 2])] {
        let (_dir, log) = written(&compacted(), text);
        let cleaned = cleaner.clean(&log, range(&log, from), NOW, &unthrottled);
        cleaned.expect("a pass");
        assert_eq!(records(&log), retained);
    }
}

#[test]
fn passes_with_a_small_map_converge_to_one_full_pass() {
    let mut text = String::new();
    for _ in 0..2 {
        (0..1000).for_each(|key| text += &format!("n {key}; "));
    }
    let (_dir, in_one_pass) = written(&compacted(), &format!("{text} |"));
    clean(&in_one_pass, &with_map_for(2000), 0, NOW).expect("a pass");
    assert!(records(&in_one_pass).into_iter().eq(1000..2000));

    let (dir, _) = memory();
    let mut log = dir.open(&compacted());
    NotationWriter::default().append(&log, &format!("{text} |"));

    // The map has 100 slots, and so takes 90 keys.
    let config = CleanerConfig { dedupe_buffer_bytes: 2134, load_factor: 0.9, ..CleanerConfig::default() };
    let mut end = 0;
    while end < 2000 {
        let report = clean(&log, &config, end, NOW).expect("a pass");
        assert!(report.end_offset.0 > end, "{report:?}");
        assert_eq!(report.keys, 90.min(2000 - end as usize), "{report:?}");
        end = report.end_offset.0;
        log = check_unclean_restart(&dir, log, "a small map");
    }
    assert!(batches(&log) == batches(&in_one_pass));
}

#[test]
fn a_map_that_is_too_small_for_a_pass_is_rejected() {
    for (dedupe_buffer_bytes, load_factor) in [(42, 1.0), (2133, 0.009), (0, 0.9), (2000, 0.0)] {
        let refused =
            Cleaner::new(&CleanerConfig { dedupe_buffer_bytes, load_factor, ..CleanerConfig::default() });
        assert!(matches!(refused, Err(Error::Config { .. })), "{refused:?}");
    }
}

#[test]
fn a_huge_buffer_setting_with_a_huge_offset_range_does_not_exhaust_memory() {
    let (_dir, log) = written(&compacted(), "n a; gap 4000000000; n a |");
    let config = CleanerConfig { dedupe_buffer_bytes: usize::MAX, ..with_map_for(1) };
    let report = clean(&log, &config, 0, NOW).expect("a pass");
    assert_eq!(report.keys, 2);
    assert_eq!(records(&log), [4_000_000_001, 4_000_000_002]);
}
