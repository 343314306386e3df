//! `--memory` bounds the anonymous memory of every command.

use std::fs;
use std::io::{Read, Seek};
use std::path::Path;
use std::time::Duration;

use redrive::io::{FileSystem, Storage};
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec, TransactionValue};

use crate::answers::command_names;
use crate::common::{
    ONGOING, Run, batches, command, data, redrive, states, topic_partitions, value, write_log, write_topic,
};
use crate::offsets_log::OffsetsLog;

const MEMORY: &str = "--memory=6M";
/// The limit, and an allowance of 32 MiB for the process itself.
const BOUND_KIB: u64 = (6 + 32) << 10;

/// Runs a command line in a directory. Also returns the most resident anonymous memory that was seen, in KiB.
fn measure(dir: &Path, line: &str) -> (Run, u64) {
    let [mut stdout, mut stderr] = [(); 2].map(|()| tempfile::tempfile().unwrap());
    let mut command = command();
    command.args(line.split(' ')).current_dir(dir);
    let mut child =
        command.stdout(stdout.try_clone().unwrap()).stderr(stderr.try_clone().unwrap()).spawn().unwrap();

    // `spawn` can return while the child still has the memory of this process.
    let exe_of = |process: &str| fs::read_link(format!("/proc/{process}/exe")).ok();
    while exe_of(&child.id().to_string()) == exe_of("self") {
        std::thread::yield_now();
    }

    let mut peak_kib = 0;
    while child.try_wait().unwrap().is_none() {
        let status = fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap_or_default();
        let kib = status.split_whitespace().skip_while(|word| *word != "RssAnon:").nth(1);
        peak_kib = peak_kib.max(kib.map_or(0, |kib| kib.parse().unwrap()));
        std::thread::sleep(Duration::from_millis(1));
    }

    let [stdout, stderr] = [&mut stdout, &mut stderr].map(|file| {
        let mut bytes = Vec::new();
        file.rewind().and_then(|()| file.read_to_end(&mut bytes)).unwrap();
        bytes
    });
    (Run { code: child.wait().unwrap().code(), stdout, stderr: String::from_utf8(stderr).unwrap() }, peak_kib)
}

/// Runs a command line in a directory, without a check of its memory.
fn unchecked(dir: &Path, line: &str) -> Run {
    measure(dir, line).0
}

/// Runs a command line with the limit [`MEMORY`], and asserts that it stays within [`BOUND_KIB`].
#[track_caller]
fn bounded(dir: &Path, line: &str) -> Run {
    let (run, peak_kib) = measure(dir, &format!("{line} {MEMORY}"));
    assert!(peak_kib <= BOUND_KIB, "{line}: {peak_kib} KiB");
    run
}

#[track_caller]
fn assert_refused(run: Run) {
    let run = run.expect(3);
    run.warns("--memory is 6.3 MB; raise it");
    let text = format!("{}{}", run.text(), run.stderr);
    assert!(!text.contains("corrupt"), "{text}");
}

/// Writes 2,000 ids with 32 kB each: ten times the limit.
fn write_wide_log(root: &Path) {
    let topic = topic_partitions(b"orders", 0..8000);
    let wide = TransactionValue { partitions: Some(vec![topic]), ..value(ONGOING) }.encode();
    let ids: Vec<_> = (0..2000).map(|number| format!("id-{number}")).collect();
    let mut log = batches(&Vec::from_iter(ids.iter().map(|id| (id.as_bytes(), None))));
    for batch in &mut log {
        batch.records[0].value = Some(wide.clone());
    }

    write_log(root, 0, &log);
}

#[test]
fn a_log_of_ten_times_the_limit_is_answered_within_the_bound_on_any_number_of_threads() {
    let dir = tempfile::tempdir().unwrap();
    write_wide_log(&dir.path().join("logs"));

    let run = |line: &str| bounded(dir.path(), &format!("{line} --threads=256 --format=json"));
    assert_eq!(run("profile logs --io=pread --runs=0").expect(0).json()["ids"], 2000);
    assert_eq!(run("replay logs --io=pread").expect(0).json()["ids"], 2000);

    for line in ["verify logs", "compact logs --dry-run", "recover logs --dry-run"] {
        let run = run(line);
        assert!(run.code == Some(0) && run.json().is_object(), "{line}: {:?} {}", run.code, run.stderr);
    }

    // Sorting holds all records of the partition.
    assert_refused(run("list logs --io=pread"));
    // With a data partition, the check holds every open transaction.
    write_topic(&dir.path().join("logs"), "orders-0", &[]);
    assert_refused(run("verify logs"));
}

#[test]
fn a_batch_larger_than_the_bound_is_refused_and_not_called_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    write_large_batches(&dir.path().join("logs"), 1, 48 << 20);
    unchecked(dir.path(), "replay logs --io=pread").expect(0);
    for line in
        ["replay logs --io=pread", "describe logs a --io=pread", "profile logs --io=pread", "verify logs"]
    {
        assert_refused(bounded(dir.path(), line));
    }
}

#[test]
fn latest_values_are_read_within_the_bound_or_refused() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("logs");
    write_wide_log(&root);
    let run = |options: &str| {
        bounded(dir.path(), &format!("read logs {options} --latest --io=pread --threads=256"))
    };
    assert_eq!(run("__transaction_state-0").expect(0).text().lines().count(), 2000);

    let summary = run("--topic=__transaction_state --summary --format=json").expect(0).json();
    assert_eq!(summary["summary"]["liveKeys"], 2000);

    // One value is larger than the bound.
    let large =
        BatchSpec { codec: Codec::Zstd, ..BatchSpec::single(0, b"k".to_vec(), Some(vec![0; 48 << 20])) };
    write_topic(&root, "large-0", &[large]);
    unchecked(dir.path(), "read logs large-0 --latest").expect(0);
    assert_refused(run("large-0"));

    // The keys alone, 300,000 of them, exceed a limit of 1 MiB.
    let batch = |first: i32| {
        let record =
            |delta: i32| RecordSpec::new(delta, (first + delta).to_be_bytes().into(), Some(Vec::new()));
        BatchSpec {
            base_offset: first.into(),
            records: (0..1000).map(record).collect(),
            ..BatchSpec::default()
        }
    };

    write_topic(&root, "keys-0", &Vec::from_iter((0..300_000).step_by(1000).map(batch)));
    let run = unchecked(dir.path(), "read logs keys-0 --latest --io=pread --memory=1M").expect(3);
    assert!(run.stdout.is_empty() && run.stderr.contains("--memory is 1.0 MB; raise it"), "{}", run.stderr);
}

#[test]
fn a_map_that_does_not_fit_exits_with_3_and_names_the_option() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("logs");
    write_log(&root, 0, &states(&[("a", ONGOING)]));
    OffsetsLog::at(0).commit("billing", 1, 7).write(&root, 0);
    for line in [
        "replay logs",
        "list logs",
        "describe logs a",
        "profile logs",
        "offsets logs",
        "checkpoint logs --out=c",
    ] {
        let run = unchecked(dir.path(), &format!("{line} --memory=1 --io=pread"));
        assert!(run.code == Some(3) && run.stderr.contains("--memory is 1 B"), "{line}: {run:?}");
    }
}

#[test]
fn a_profile_that_lacks_memory_does_not_blame_the_log() {
    let dir = tempfile::tempdir().unwrap();
    write_log(&dir.path().join("logs"), 0, &states(&[("a", ONGOING)]));
    let profile = |code| {
        let line = "profile logs --memory=1 --io=pread --metrics-file=out.prom --format=json";
        let verdict = unchecked(dir.path(), line).expect(code).json()["verdict"].to_string();
        (verdict, fs::read_to_string(dir.path().join("out.prom")).unwrap())
    };

    let (verdict, metrics) = profile(3);
    assert!(verdict.contains("needs more --memory") && !verdict.contains("verify"), "{verdict}");
    assert!(metrics.lines().all(|line| line.starts_with('#')), "{metrics}");

    // An unreadable segment in another partition still counts.
    fs::create_dir_all(dir.path().join("logs/__transaction_state-1/00000000000000000000.log")).unwrap();
    let (verdict, metrics) = profile(1);
    assert!(verdict.contains("could not be read"), "{verdict}");

    let is_invalid = |line: &str| line.starts_with("redrive_profile_estimate_valid") && line.ends_with(" 0");
    assert!(metrics.lines().any(is_invalid), "{metrics}");
}

#[test]
fn the_trial_of_a_recovery_in_place_does_not_hold_the_index_files() {
    let dir = tempfile::tempdir().unwrap();
    // Each batch gets index entries. Those of 12 open logs fit, but not beside a dry run's copies of their files.
    let batch = |offset: i64| BatchSpec {
        base_timestamp: offset,
        max_timestamp: Some(offset),
        ..BatchSpec::single(offset, Vec::new(), None)
    };
    let segment = write_topic(dir.path(), "orders-0", &Vec::from_iter((0..50_000).map(batch)));
    for number in 1..12 {
        let partition = dir.path().join(format!("orders-{number}"));
        fs::create_dir(&partition).unwrap();
        fs::hard_link(&segment, partition.join(segment.file_name().unwrap())).unwrap();
    }

    let recover =
        |mode| bounded(dir.path(), &format!("recover . {mode} --index-interval-bytes 0 --threads 1"));
    assert_refused(recover("--dry-run"));
    recover("--in-place").expect(0);
}

#[test]
fn a_recovery_that_stops_at_the_bound_can_be_run_again() {
    let dir = tempfile::tempdir().unwrap();
    write_topic(dir.path(), "orders-0", &[data(0, 7, &[&"x".repeat(48 << 20)])]);
    let run = bounded(dir.path(), "recover . --in-place");
    assert!(run.stderr.contains("It is safe to run the recovery again"), "{:?} {}", run.code, run.stderr);
    assert_refused(run);
    unchecked(dir.path(), "recover . --in-place").expect(0);
    assert!(fs::metadata(dir.path().join("orders-0/00000000000000000000.log")).unwrap().len() > 48 << 20);
}

#[test]
fn a_zstd_window_larger_than_the_bound_is_not_called_corrupt() {
    const BATCH_HEADER_BYTES: usize = 61;
    const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

    let dir = tempfile::tempdir().unwrap();
    let plain = BatchSpec { attributes: 0, ..data(0, 7, &["x"]) };
    let records = &plain.encode()[BATCH_HEADER_BYTES..];

    // No content size, and a window of 2^(10 + 17) bytes, which is 128 MiB.
    let frame_header = [0, 17 << 3];
    // The size of a raw block, and the flag of the last block.
    let block_header = [(records.len() as u8) << 3 | 1, 0, 0];
    let frame = [&ZSTD_MAGIC[..], &frame_header, &block_header, records].concat();
    let batch = BatchSpec { codec: Codec::Zstd, payload: Some(frame), ..plain };
    write_topic(dir.path(), "orders-0", &[batch]);

    redrive(["verify".as_ref(), dir.path()]).expect(0);
    assert_refused(bounded(dir.path(), "verify ."));
}

#[test]
fn a_command_that_runs_out_of_memory_leaves_no_files() {
    let dir = tempfile::tempdir().unwrap();
    // The first batch has 41 MB, and is built after its directory is created.
    let batch = "--batch-records=10000 --group-keys=10000 --metadata-bytes=4096";
    let line =
        format!("generate distinct --coordinator=group --ids=20000 --partitions=1 {batch} --out=sample");
    assert_refused(bounded(dir.path(), &line));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn every_command_with_a_log_has_the_option() {
    let names = command_names();
    assert!(names.len() > 15, "{names:?}");

    for name in names.iter().map(String::as_str).filter(|name| !["completions", "man"].contains(name)) {
        assert!(redrive([name, "--help"]).expect(0).text().contains("--memory <SIZE>"), "{name}");
    }
}

#[test]
fn a_partition_that_needs_more_than_its_share_of_the_limit_is_checked_alone() {
    let dir = tempfile::tempdir().unwrap();
    let logs = dir.path().join("logs");
    // An unmapped load keeps a copy of each id. Those of the first partition take 32 MB.
    let ids = Vec::from_iter((0..2000).map(|number| format!("{number:x>16000}")));
    write_log(
        &logs,
        0,
        &batches(&Vec::from_iter(ids.iter().map(|id| (id.as_bytes(), Some(value(ONGOING)))))),
    );
    for partition in 1..16 {
        write_log(&logs, partition, &[]);
    }

    // No id owns this open transaction, which only a load of every partition can show.
    let open = data(0, 77, &["value"]);

    write_topic(&logs, "orders-0", &[open]);
    // With the lock of a running broker, the logs are not mapped.
    let _lock = FileSystem.lock_file(&logs.join(".lock")).unwrap();

    for threads in [1, 16] {
        let run = unchecked(dir.path(), &format!("find-hanging logs --memory=400M --threads={threads}"));
        let text = format!("{}{}", run.text(), run.stderr);
        assert!(text.contains("orders-0") && !text.contains("budget"), "{threads} threads: {text}");
    }
}

/// Writes partitions with one compressed batch each, which needs this much memory while it is read.
fn write_large_batches(root: &Path, partitions: i32, batch_bytes: usize) {
    let mut log = batches(&[(b"a", None)]);
    log[0].records[0].value = Some([value(ONGOING).encode(), vec![0; batch_bytes]].concat());
    log[0].codec = Codec::Zstd;
    for partition in 0..partitions {
        write_log(root, partition, &log);
    }
}

fn restarts(run: &Run) -> usize {
    run.stderr.matches("starting again on one").count()
}

#[test]
fn batches_that_fit_the_bound_only_one_at_a_time_are_answered_on_many_threads() {
    let dir = tempfile::tempdir().unwrap();
    write_large_batches(&dir.path().join("logs"), 4, 30 << 20);

    for threads in [1, 64] {
        let run =
            unchecked(dir.path(), &format!("replay logs --format=json --memory=80M --threads={threads}"));
        assert_eq!(run.expect(0).json()["ids"], 4, "{threads} threads");
    }
}

#[test]
fn a_command_that_lacks_memory_restarts_once_and_only_if_that_is_safe_and_can_help() {
    let dir = tempfile::tempdir().unwrap();
    write_large_batches(&dir.path().join("logs"), 1, 60 << 20);
    write_topic(&dir.path().join("data"), "orders-0", &[data(0, 7, &[&"x".repeat(60 << 20)])]);
    let run = |line: &str| unchecked(dir.path(), &format!("{line} --memory=20M")).expect(3);

    assert_eq!(restarts(&run("replay logs --threads=2")), 1);
    assert_eq!(restarts(&run("replay logs --threads=1")), 0);
    assert_eq!(restarts(&run("recover data --in-place --threads=2")), 0);
    assert_eq!(restarts(&run("profile logs --threads=2")), 1);
}

#[test]
#[cfg(not(target_feature = "crt-static"))]
fn a_command_that_the_dynamic_loader_has_started_does_not_restart() {
    let dir = tempfile::tempdir().unwrap();
    write_large_batches(&dir.path().join("logs"), 1, 60 << 20);
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    let loader = maps.split_whitespace().find(|word| word.contains("/ld-")).unwrap();

    let mut command = std::process::Command::new(loader);
    command.args([env!("CARGO_BIN_EXE_redrive"), "replay", "logs", "--threads=2", "--memory=20M"]);
    assert_eq!(restarts(&crate::common::finish(command.current_dir(&dir)).expect(3)), 0);
}
