//! `profile` of a log whose records are mostly in one partition.

use std::fs::File;
use std::path::Path;

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use serde_json::Value;

use crate::common::{command, finish, listing};

/// Runs a command line in a directory, and returns its JSON output.
fn run(dir: &Path, line: &str) -> Value {
    finish(command().args(line.split(' ')).arg("--format=json").current_dir(dir)).expect(0).json()
}

/// Checks that the `fields` of a coordinator's report, given as JSON pointers, are the same in every way of reading.
fn assert_same_on_any_threads(coordinator: &str, fields: &[&str]) {
    let dir = tempfile::tempdir().unwrap();
    let shape = "--bytes=7M --partitions=3 --segment-bytes=3M --tombstones=0.1";
    run(dir.path(), &format!("generate hot-partition --coordinator={coordinator} {shape} --out=logs"));
    let statistics = |options: &str| {
        let report = run(dir.path(), &format!("profile logs --runs=0 {options}"));
        Vec::from_iter(fields.iter().map(|field| report.pointer(field).expect(field).clone()))
    };

    let expected = statistics("--threads=1 --memory=8M");
    for options in ["--threads=2", "--threads=16 --io=pread", "--threads=64", "--threads=64 --memory=8M"] {
        assert_eq!(statistics(options), expected, "{options}");
    }
}

#[test]
fn a_hot_partition_of_ids_has_one_profile_on_any_number_of_threads() {
    let fields =
        ["/kafka", "/findings", "/liveBytes", "/largestIds", "/busiestIds", "/idGroups", "/oldestOpen"];
    assert_same_on_any_threads("transaction", &fields);
}

#[test]
fn a_hot_partition_of_offsets_has_one_profile_on_any_number_of_threads() {
    let fields = [
        "/consumerOffsets/kafka",
        "/consumerOffsets/findings",
        "/consumerOffsets/liveBytes",
        "/consumerOffsets/busiestGroups",
    ];
    assert_same_on_any_threads("group", &fields);
}

#[test]
#[ignore = "needs io_uring and a page cache that can be dropped; run by .ci/run external"]
fn only_the_first_load_of_a_cold_log_fills_the_page_cache() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    run(dir.path(), "generate update-heavy --bytes=2M --partitions=1 --out=logs");
    let io_modes_from_cold = |options: &str| {
        for (path, _, _) in listing(dir.path()) {
            let file = File::open(dir.path().join(path)).unwrap();
            file.sync_all().unwrap();
            posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).unwrap();
        }
        let report = run(dir.path(), &format!("profile logs --threads=1 {options}"));
        Vec::from_iter(report["runs"].as_array().unwrap().iter().map(|run| run["io"].clone()))
    };

    assert_eq!(io_modes_from_cold("--runs=1 --cold"), ["pread", "mmap", "uring"]);
    assert_eq!(io_modes_from_cold("--runs=0 --io=uring"), ["uring"]);
}
