//! Runs `redrive-replay` on a real broker's files.

use std::fs;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::thread;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redrive_tests::corpus::fixtures;
use redrive_tests::files::copy_tree;
use redrive_tests::scale::scratch_dir;

/// Returns the exit code, and standard output followed by standard error.
fn run(argument: &Path) -> (i32, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_redrive-replay")).arg(argument).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code().unwrap(), text)
}

#[test]
fn a_brokers_directory_is_summarized() {
    let (code, text) = run(&fixtures().join("txn-state-50"));
    assert_eq!(code, 0, "{text}");
    assert!(text.starts_with("loaded 50 of 50 partitions"), "{text}");
    assert!(text.contains("5,000 ids from 39,681 records (5.5 MB)"), "{text}");
    assert!(text.contains("Ongoing                    16\n"), "{text}");
}

#[test]
fn the_two_rates_agree_with_the_size_of_the_log() {
    let (_, text) = run(&fixtures().join("txn-state-50"));
    let line = text.lines().find_map(|line| line.strip_prefix("rate: ")).expect("a rate");
    let (records, bytes) = line.split_once(", ").expect("two rates");
    let value = |rate: &str| {
        let (number, unit) = rate.split_once(' ').expect("a unit");
        let power = ["k", "M", "G"].iter().position(|prefix| unit.starts_with(prefix)).map_or(0, |at| at + 1);
        number.parse::<f64>().unwrap() * 1000f64.powi(power as i32)
    };
    // The log has 39,681 records in 5.5 MB, or 139 bytes each. Rounding can change each rate by 5 %.
    assert!((124.0..155.0).contains(&(value(bytes) / value(records))), "{line}");
}

#[test]
fn a_corrupt_partition_is_named_and_fails_the_run() {
    let segment = "__transaction_state-0/00000000000000000000.log";
    let mut bytes = fs::read(fixtures().join("txn-state-50").join(segment)).unwrap();
    bytes[80] ^= 1;
    let dir = scratch_dir().unwrap();
    fs::create_dir(dir.path().join("__transaction_state-0")).unwrap();
    fs::write(dir.path().join(segment), bytes).unwrap();

    let (code, text) = run(dir.path());
    assert_eq!(code, 1, "{text}");
    assert!(text.contains("__transaction_state-0 was refused"), "{text}");
}

#[test]
fn a_directory_without_the_log_fails_the_run() {
    let dir = scratch_dir().unwrap();
    let (code, text) = run(dir.path());
    assert_eq!(code, 3, "{text}");
    assert!(text.contains(dir.path().to_str().unwrap()), "{text}");
}

#[test]
fn a_mirror_is_left_to_the_cli() {
    let dir = scratch_dir().unwrap();
    fs::create_dir(dir.path().join("__transaction_state-0")).unwrap();
    fs::write(dir.path().join("redrive-mirror.json"), "{}").unwrap();
    let (code, text) = run(dir.path());
    assert_eq!(code, 3, "{text}");
    assert!(text.contains("is a mirror"), "{text}");
}

#[test]
fn an_option_is_refused_with_the_usage() {
    let (code, text) = run(Path::new("--threads"));
    assert_eq!(code, 2);
    assert!(text.starts_with("usage: "), "{text}");
}

/// The command that grows `input` to `ids`, with its copy below `temporary`.
fn grow_command(input: &Path, ids: &str, temporary: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_redrive-replay"));
    command.arg(input).args(["--grow-to", ids]).env("TMPDIR", temporary);
    command
}

/// Like [`run`] with `--grow-to`, and checks that no temporary file is left.
fn grow(input: &Path, ids: &str) -> (i32, String) {
    let temporary = scratch_dir().unwrap();
    let output = grow_command(input, ids, temporary.path()).output().unwrap();
    assert_eq!(fs::read_dir(temporary.path()).unwrap().count(), 0);
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code().unwrap(), text)
}

/// Copies the files of one partition of the fixture into `log_directory`, as partition `to`.
fn copy_partition(from: i32, log_directory: &Path, to: i32) {
    let target = log_directory.join(format!("__transaction_state-{to}"));
    copy_tree(&fixtures().join(format!("txn-state-50/__transaction_state-{from}")), &target).unwrap();
}

#[test]
fn a_grown_copy_has_the_requested_number_of_ids() {
    for (ids, expected) in [("1", ": 1 ids from 1 records"), ("12,345", ": 12,345 ids from 12,345 records")] {
        let (code, text) = grow(&fixtures().join("txn-state-50"), ids);
        assert_eq!(code, 0, "{text}");
        for part in ["5,000 ids from 39,681 records", "a temporary copy", expected, "plain read", "threads: "]
        {
            assert!(text.contains(part), "{part}: {text}");
        }
    }
}

#[test]
fn a_broker_with_only_some_partitions_can_be_grown() {
    let dir = scratch_dir().unwrap();
    copy_partition(7, dir.path(), 7);
    let (code, text) = grow(dir.path(), "1000");
    assert_eq!(code, 0, "{text}");
    assert!(text.contains(": 1,000 ids from 1,000 records"), "{text}");
}

#[test]
fn ids_in_the_wrong_partition_are_not_grown() {
    let dir = scratch_dir().unwrap();
    copy_partition(7, dir.path(), 8);
    let (code, text) = grow(dir.path(), "1000");
    assert_eq!(code, 3, "{text}");
    assert!(text.contains("the ids are not where"), "{text}");
}

#[test]
fn a_log_without_ids_is_not_grown() {
    let dir = scratch_dir().unwrap();
    fs::create_dir(dir.path().join("__transaction_state-0")).unwrap();
    fs::write(dir.path().join("__transaction_state-0/00000000000000000000.log"), "").unwrap();
    let (code, text) = grow(dir.path(), "1000");
    assert_eq!(code, 3, "{text}");
    assert!(text.contains("no ids to repeat"), "{text}");
}

#[test]
fn a_size_that_does_not_fit_is_refused() {
    for ids in ["1000000000000000", "18446744073709551615"] {
        let (code, text) = grow(&fixtures().join("txn-state-50"), ids);
        assert_eq!(code, 3, "{text}");
        assert!(text.contains("lower --grow-to"), "{text}");
    }
}

#[test]
fn a_size_that_is_not_a_positive_number_is_refused_with_the_usage() {
    for ids in ["0", "-5", "2M", ""] {
        let (code, text) = grow(&fixtures().join("txn-state-50"), ids);
        assert_eq!(code, 2, "{text}");
        assert!(text.starts_with("error: --grow-to needs a positive number"), "{text}");
    }
}

/// Sends a signal once the command has created its copy. Returns the exit code, and checks that the copy is deleted.
fn signal_during_copy(mut command: Command, temporary: &Path, signal: Signal) -> Option<i32> {
    let entries = || fs::read_dir(temporary).unwrap().count();
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap();
    while entries() == 0 {
        assert_eq!(child.try_wait().unwrap(), None, "the program ended without a copy");
        thread::sleep(Duration::from_millis(2));
    }

    kill(Pid::from_raw(child.id() as i32), signal).unwrap();
    let status = child.wait().unwrap();
    assert_eq!(entries(), 0);
    status.code()
}

#[test]
fn sigbus_ends_the_program_with_a_message() {
    let temporary = tempfile::tempdir().unwrap();
    let mut command = grow_command(&fixtures().join("txn-state-50"), "2000000", temporary.path());
    let child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    while fs::read_dir(temporary.path()).unwrap().count() == 0 {
        thread::sleep(Duration::from_millis(2));
    }

    kill(Pid::from_raw(child.id() as i32), Signal::SIGBUS).unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(3));
    assert!(output.stderr.starts_with(b"error: cannot read a mapped file (SIGBUS)"));
}

#[test]
fn ctrl_c_deletes_the_copy() {
    let temporary = tempfile::tempdir().unwrap();
    let command = grow_command(&fixtures().join("txn-state-50"), "2000000", temporary.path());
    assert_eq!(signal_during_copy(command, temporary.path(), Signal::SIGINT), Some(130));
}

#[test]
fn under_nohup_a_hangup_does_not_end_the_run() {
    let temporary = tempfile::tempdir().unwrap();
    let grow = grow_command(&fixtures().join("txn-state-50"), "300000", temporary.path());
    let mut command = Command::new("nohup");
    command.arg(grow.get_program()).args(grow.get_args()).env("TMPDIR", temporary.path());
    assert_eq!(signal_during_copy(command, temporary.path(), Signal::SIGHUP), Some(0));
}

#[test]
fn an_empty_tmpdir_counts_as_unset() {
    let mut command = grow_command(&fixtures().join("txn-state-50"), "10", Path::new(""));
    let with_empty = command.output().unwrap();
    let without = command.env_remove("TMPDIR").output().unwrap();
    assert_eq!((with_empty.status, with_empty.stderr), (without.status, without.stderr));
}

/// Grows the fixture in a mount namespace of its own, which the shell commands in `setup` prepare.
fn grow_after_mounts(setup: &str, ids: &str) -> Output {
    let temporary = tempfile::tempdir().unwrap();
    let grow = grow_command(&fixtures().join("txn-state-50"), ids, temporary.path());
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-ec", &format!("{setup}; exec \"$@\""), "sh"]);
    command.arg(grow.get_program()).args(grow.get_args()).env("TMPDIR", temporary.path());
    command.output().unwrap()
}

#[test]
#[ignore = "needs user namespaces; run by .ci/run external"]
fn a_file_system_that_reports_no_size_can_hold_the_copy() {
    let output = grow_after_mounts(r#"mount -t ramfs ramfs "$TMPDIR""#, "1000");
    assert!(output.status.success(), "{output:?}");
}

#[test]
#[ignore = "needs user namespaces; run by .ci/run external"]
fn a_container_of_512_mib_has_memory_for_two_million_ids_but_not_for_four() {
    let limit = "mount -t tmpfs limits /sys/fs/cgroup; cd /sys/fs/cgroup; mkdir memory; \
                 echo 536870912 | tee memory.max >memory/memory.limit_in_bytes";
    let output = grow_after_mounts(limit, "2000000");
    assert!(output.status.success(), "{output:?}");

    let output = grow_after_mounts(limit, "4000000");
    assert!(String::from_utf8_lossy(&output.stderr).contains("of memory"), "{output:?}");
}

#[test]
fn an_error_keeps_its_exit_code_if_standard_error_is_closed() {
    let dir = scratch_dir().unwrap();
    let (code_with_reader, _) = run(dir.path());

    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let status = Command::new(env!("CARGO_BIN_EXE_redrive-replay")).arg(dir.path()).stderr(writer).status();
    assert_eq!(status.unwrap().code(), Some(code_with_reader));
}

#[test]
fn control_and_formatting_characters_in_a_path_are_escaped() {
    let (_, text) = run(Path::new("absent-é\u{1b}\u{202e}\u{2066}\u{2028}"));
    assert!(text.contains(r"absent-é\u{1b}\u{202e}\u{2066}\u{2028}"), "{text}");
}
