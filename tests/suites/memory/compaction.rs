//! Memory of a compaction pass, apart from its key map.
//!
//! `REDRIVE_MIB` makes the log longer, up to any length: 10,240 for the 10 GiB that the bound is promised for.

use std::ops::ControlFlow;

use redrive::compaction::{Cleaner, CleanerConfig, CleaningRange};
use redrive::internals::CoordinatorBatches;
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::types::Offset;
use redrive_tests::harness::log::{NOW, on_disk};
use redrive_tests::isolation::ran_in_child;

use crate::peak_of;

/// The limit on allocations other than the key map.
const OVERHEAD_MAX: usize = 64 << 20;
const RECORDS_PER_APPEND: u64 = 4096;

/// Appends records of 200 bytes, each key twenty times. Returns the number of keys.
fn fill(log: &Log, bytes: u64) -> u64 {
    let keys = bytes / 200 / 20;
    let value = [7; 90];
    let mut batches = CoordinatorBatches::new(Offset(0), 0);
    let mut number = 0;
    while log.size() < bytes {
        batches.restart(log.log_end_offset(), 0);
        for _ in 0..RECORDS_PER_APPEND {
            let key = format!("{:036}", number * 7919 % keys);
            batches.push(NOW, key.as_bytes(), Some(&value)).expect("a record");
            number += 1;
        }
        log.append_as_follower(batches.bytes(), 0, NOW).expect("an append");
    }

    log.roll(NOW).expect("a roll");
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    keys
}

#[test]
fn a_compaction_pass_allocates_at_most_64_mib_besides_its_key_map() {
    if ran_in_child() {
        return;
    }

    let mib = std::env::var("REDRIVE_MIB").map_or(96, |text| text.parse::<u64>().expect("a number"));
    let segment_bytes = if mib < 1024 { 16 << 20 } else { 1 << 30 };
    let config = LogConfig { cleanup_policy: CleanupPolicy::COMPACT, segment_bytes, ..LogConfig::default() };
    let dir = on_disk();
    let log = dir.open(&config);
    let keys = fill(&log, mib << 20);

    // As much as the keys need. The map is mapped memory, which is not counted here.
    let dedupe_buffer_bytes = keys as usize * 24 + 100;
    let config = CleanerConfig { dedupe_buffer_bytes, checks_all: true, ..CleanerConfig::default() };
    let range =
        CleaningRange { first_dirty_offset: Offset(0), first_uncleanable_offset: log.log_end_offset() };

    let (report, peak) = peak_of(|| {
        let mut cleaner = Cleaner::new(&config).expect("a cleaner");
        cleaner.clean(&log, range, NOW, &|_| ControlFlow::Continue(())).expect("a compaction pass")
    });
    assert_eq!(report.keys as u64, keys, "{report:?}");
    assert_eq!(report.records_after, keys, "{report:?}");

    println!("{mib} MiB, {keys} keys: {peak} bytes at most beside the map");
    assert!(peak <= OVERHEAD_MAX);
}
