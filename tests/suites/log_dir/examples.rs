//! The examples that use a log directory without a store.

#[path = "../../../engine/examples/log.rs"]
#[expect(dead_code, reason = "the tests bring their own directory instead of `main`")]
mod log_example;
#[path = "../../../engine/examples/replay.rs"]
#[expect(dead_code, reason = "the tests bring their own directory instead of `main`")]
mod replay_example;

use std::fs;

use redrive_tests::corpus;
use redrive_tests::harness::log::log_name;

#[test]
fn the_log_example_starts_on_a_new_directory_and_continues_on_it() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("new");

    assert_eq!(log_example::run(&path).unwrap(), ["epoch 0, sequence 0"]);
    assert_eq!(log_example::run(&path).unwrap(), ["epoch 0, sequence 0", "epoch 1, sequence 0"]);

    // The second run's cleaner has removed the first value. The third run also has to recover the logs.
    fs::remove_file(path.join(".kafka_cleanshutdown")).unwrap();
    assert_eq!(log_example::run(&path).unwrap(), ["epoch 1, sequence 0", "epoch 2, sequence 0"]);
}

#[test]
fn the_log_example_fails_after_a_segment_was_lost() {
    let dir = tempfile::tempdir().unwrap();
    log_example::run(dir.path()).unwrap();
    fs::remove_file(dir.path().join("stock-0").join(log_name(0))).unwrap();

    let error = log_example::run(dir.path()).unwrap_err().to_string();

    assert!(error.contains("records from offset 0 up to 4 are missing"), "{error}");
}

#[test]
fn the_replay_example_lists_every_decided_transaction_of_a_healthy_directory() {
    let dir = tempfile::tempdir().unwrap();
    let copies = corpus::case("txn-state-prepared").copy_to(dir.path()).unwrap();

    let mut out = Vec::new();
    replay_example::report(&copies[0], &mut out).unwrap();

    assert_eq!(String::from_utf8(out).unwrap().matches("waits for its markers").count(), 30);
}

#[test]
fn the_replay_example_names_a_corrupt_partition_and_fails_after_it_has_listed_the_others() {
    let dir = tempfile::tempdir().unwrap();
    log_example::run(dir.path()).unwrap();
    let mut bytes = fs::read(dir.path().join("__transaction_state-0").join(log_name(0))).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    let corrupt = dir.path().join("__transaction_state-1");
    fs::create_dir(&corrupt).unwrap();
    fs::write(corrupt.join(log_name(0)), bytes).unwrap();

    let mut out = Vec::new();
    let error = replay_example::report(dir.path(), &mut out).unwrap_err();

    let out = String::from_utf8(out).unwrap();
    assert!(out.starts_with("__transaction_state-0 has 1 ids\n__transaction_state-1 was refused: "), "{out}");
    assert_eq!(error.to_string(), "refused 1 of 2 partitions");
}
