//! Logs with more segments than the process may have open files.

use std::process::Command;
use std::time::Duration;

use redrive_tests::logs::{SegmentFile, write_partition};
use redrive_tests::scale::{scaled, scratch_dir};

use crate::common::finish_within;
use crate::read_latest::batch;

/// Recovery syncs several files for each segment, and a deep run has 15,000 segments on a disk.
const TIME_LIMIT: Duration = Duration::from_secs(600);

#[test]
fn a_log_with_more_segments_than_open_files_is_read_recovered_and_changed() {
    let count: i64 = scaled(150, 15_000);
    let script = format!("ulimit -n {} && exec \"$0\" \"$@\"", scaled(100, 1024));
    let dir = scratch_dir().unwrap();

    // Each segment has one record. The last is in an open transaction, which is aborted below.
    let segment = |base_offset| {
        let producer = (base_offset == count - 1).then_some(7);
        SegmentFile {
            base_offset,
            bytes: batch(base_offset, producer, &format!("k{base_offset}=1")).encode(),
        }
    };

    write_partition(&dir.path().join("d/orders-0"), &Vec::from_iter((0..count).map(segment))).unwrap();

    let run = |args: &str| {
        let mut command = Command::new("sh");
        command.args(["-c", &script, env!("CARGO_BIN_EXE_redrive")]).args(args.split(' '));
        finish_within(TIME_LIMIT, command.current_dir(dir.path())).expect(0)
    };
    let records = |args: &str| run(args).text().lines().count() as i64;

    run("recover d --dry-run");
    assert_eq!(records("read d orders-0"), count);

    run("recover d --in-place");
    run("abort d orders-0 --producer-id 7 --even-if-undecided --accept-data-loss --in-place");
    run("verify d");
    run("find-hanging d");
    assert_eq!(records("read d orders-0 --latest --isolation read-committed"), count - 1);
    run("compact d --topic orders --accept-data-loss --out compacted");
    assert_eq!(records("read compacted orders-0 --isolation read-committed"), count - 1);
}
