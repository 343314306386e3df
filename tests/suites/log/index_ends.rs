//! An open that leaves all but the end of the active segment's indexes in their files.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use redrive::log::{Log, LogConfig};
use redrive::types::Offset;
use redrive_tests::harness::hooked::{Hooks, with_hooks};
use redrive_tests::harness::log::{Fixture, NOW, every_batch, fill, first, index_name, memory};

use crate::support::{AT_LEAST_ONE, fill_and_shut_down, offset_at_time};

/// More than one chunk of an index in memory.
const BATCHES: i64 = 9000;
const TIME_INDEX: &str = "00000000000000000000.timeindex";

/// Counts the bytes that are read from index files.
struct IndexBytes(Arc<AtomicUsize>);

impl Hooks for IndexBytes {
    fn after_read(&self, path: &Path, _: u64, bytes: &mut [u8]) {
        if path.to_string_lossy().ends_with("index") {
            self.0.fetch_add(bytes.len(), SeqCst);
        }
    }
}

fn config() -> LogConfig {
    LogConfig { segment_index_bytes: 1 << 20, ..every_batch() }
}

/// A cleanly closed log with this many batches.
fn closed(batches: i64) -> Fixture {
    let dir = memory().0;
    fill_and_shut_down(&dir, &config(), batches);
    dir
}

#[track_caller]
fn assert_finds_all(log: &Log) {
    for offset in (0..log.log_end_offset().0).rev() {
        assert_eq!(first(log, offset, 1, AT_LEAST_ONE), Some(offset));
    }
    for offset in (0..log.log_end_offset().0).step_by(97) {
        assert_eq!(offset_at_time(log, NOW + offset), Some(offset));
    }
}

#[test]
fn an_open_an_append_and_a_read_at_the_end_need_as_little_of_a_long_index_as_of_a_short_one() {
    let [short, long] = [BATCHES / 10, BATCHES].map(|batches| {
        let dir = closed(batches);
        let bytes = Arc::new(AtomicUsize::new(0));
        let counted = with_hooks(Arc::clone(&dir.storage), IndexBytes(Arc::clone(&bytes)));
        let log = Fixture::on(counted, &dir.directory).open(&config());

        fill(&log, 2);
        assert_eq!(first(&log, batches - 100, 1, AT_LEAST_ONE), Some(batches - 100));
        let before_search = bytes.load(SeqCst);

        assert_finds_all(&log);
        before_search
    });
    assert_eq!(long, short);
}

#[test]
fn appends_and_a_truncation_leave_the_files_of_a_log_that_has_loaded_its_whole_indexes() {
    for truncated_to in [None, Some(BATCHES - 10), Some(5000)] {
        let [partly, wholly] = [false, true].map(|loads_all| {
            let dir = closed(BATCHES);
            let log = dir.open(&config());
            if loads_all {
                assert_finds_all(&log);
            }

            fill(&log, 600);
            if let Some(offset) = truncated_to {
                log.truncate_to(Offset(offset), NOW).expect("a truncation");
            }

            log.close().expect("closed");
            assert_finds_all(&log);
            [dir.file(index_name(0)), dir.file(TIME_INDEX)]
        });
        assert!(partly == wholly, "{truncated_to:?}");
    }
}

#[test]
fn damage_before_the_end_of_an_index_hides_no_batch() {
    for byte in [0, 0x7f, 0xff] {
        let dir = closed(1000);
        dir.edit(index_name(0), |bytes| bytes[800..900].fill(byte));
        dir.edit(TIME_INDEX, |bytes| bytes[2400..2500].fill(byte));

        let log = dir.open(&config());
        fill(&log, 2);
        assert_finds_all(&log);
    }
}
