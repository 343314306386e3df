//! The public functions of `redrive-tools` that the binary does not call.
//!
//! A command installs signal handlers, so its test runs in a child process.

use std::fs;
use std::path::Path;

use redrive_tests::isolation::ran_in_child;
use redrive_tools::console::{ColorChoice, Console};
use redrive_tools::dump::DumpStatus;
use redrive_tools::failure::{Failure, Status};
use redrive_tools::load::LoadArgs;
use redrive_tools::{compact, describe, generate, profile, read, recover};
use tempfile::{NamedTempFile, tempdir};

use crate::common::{EMPTY, assert_contains, batches, value, write_log};

fn parse<A: clap::Args>(arguments: &[&str]) -> A {
    let command = A::augment_args(clap::Command::new("test").no_binary_name(true));
    A::from_arg_matches(&command.try_get_matches_from(arguments).unwrap()).unwrap()
}

/// Returns the results and messages that `work` prints.
fn printed_by(work: impl FnOnce(&mut Console)) -> String {
    let file = NamedTempFile::new().unwrap();
    let is_quiet = true;
    let mut console = Console::new(ColorChoice::Never, is_quiet);
    console.out = Box::new(file.as_file().try_clone().unwrap());
    console.err = Box::new(file.as_file().try_clone().unwrap());

    work(&mut console);
    fs::read_to_string(&file).unwrap()
}

/// Runs a command that must find no problem, and returns what it prints.
fn output_of<A: clap::Args>(
    run: fn(&A, &mut Console) -> Result<Status, Failure>,
    arguments: &[&str],
) -> String {
    printed_by(|console| assert_eq!(run(&parse(arguments), console).unwrap(), Status::Fine))
}

/// Writes a transaction log with one record of the id `billing`.
fn write_billing(root: &Path) {
    write_log(root, 0, &batches(&[(b"billing", Some(value(EMPTY)))]));
}

#[test]
fn describe_and_read_print_the_id_of_a_log() {
    if ran_in_child() {
        return;
    }
    let dir = tempdir().unwrap();
    write_billing(dir.path());
    let root = dir.path().to_str().unwrap();

    assert_contains(&output_of(describe::run, &[root, "billing"]), "Empty");
    assert_contains(&output_of(read::run, &[root, "__transaction_state-0"]), "billing");
}

#[test]
fn profile_finds_every_generated_id_in_a_compacted_copy() {
    if ran_in_child() {
        return;
    }
    let generated_dir = tempdir().unwrap();
    let compacted_dir = tempdir().unwrap();
    let generated = generated_dir.path().to_str().unwrap();
    let compacted = compacted_dir.path().to_str().unwrap();

    output_of(generate::run, &["update-heavy", "--ids=23", "--partitions=1", "--out", generated]);
    output_of(compact::run, &[generated, "--out", compacted]);

    assert_contains(&output_of(profile::run, &[compacted]), "ids 23    records 23");
}

#[test]
fn recover_marks_a_directory_as_cleanly_shut_down() {
    if ran_in_child() {
        return;
    }
    let dir = tempdir().unwrap();
    write_billing(dir.path());

    output_of(recover::run, &[dir.path().to_str().unwrap(), "--in-place"]);

    assert!(dir.path().join(".kafka_cleanshutdown").exists());
}

#[test]
fn a_load_reports_a_corrupt_partition_in_its_status_json_and_warnings() {
    if ran_in_child() {
        return;
    }
    let dir = tempdir().unwrap();
    let mut log = batches(&[(b"a", Some(value(EMPTY))), (b"b", Some(value(EMPTY)))]);
    log[0].crc_flip = 1;
    write_log(dir.path(), 0, &log);

    let warnings = printed_by(|console| {
        let load = parse::<LoadArgs>(&[]).load(&[dir.path().to_owned()], console).unwrap();
        assert_eq!(load.status(), Status::FoundWrong);
        assert_eq!(load.refused_json().len(), 1);
        load.warn(console);
    });

    assert_contains(&warnings, "CRC");
}

#[test]
fn each_status_of_dump_has_its_documented_exit_code() {
    assert_eq!(DumpStatus::Clean.code(), 0);
    assert_eq!(DumpStatus::FoundWrong.code(), 1);
    assert_eq!(DumpStatus::Usage.code(), 2);
    assert_eq!(DumpStatus::Unreadable.code(), 3);
}
