//! Runs `redrive-replay` on a real broker's files.

use std::fs;
use std::path::Path;
use std::process::Command;

use redrive_tests::corpus::fixtures;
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
    assert!(text.contains("5000 ids from 39681 records (5.5 MB)"), "{text}");
    assert!(text.contains("Ongoing                  16\n"), "{text}");
}

#[test]
fn the_two_rates_agree_with_the_size_of_the_log() {
    let (_, text) = run(&fixtures().join("txn-state-50"));
    let line = text.lines().find_map(|line| line.strip_prefix("rate: ")).expect("a rate");
    let rates: Vec<f64> = line.split(' ').filter_map(|word| word.parse().ok()).collect();
    let [records_per_second, megabytes_per_second] = rates[..] else { panic!("{line}") };
    // The log has 39,681 records in 5.5 MB. Both that size and the printed rate are rounded.
    let expected = records_per_second * 5.5 / 39_681.0;
    assert!((megabytes_per_second - expected).abs() <= 0.05 + expected / 100.0, "{line}");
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
