//! Reads of real brokers' logs, compared with their fetch responses, a Java consumer's records and DescribeProducers.

use std::sync::Arc;

use redrive::io::FileSystem;
use redrive::log_dir::{LogCopy, LogDir};
use redrive::producer_state::Isolation;
use redrive::types::TopicPartition;
use redrive_tests::corpus;
use redrive_tests::corpus::Case;
use redrive_tests::harness::answers::{consumed, fetched, lines, producers};

/// The logs of a case for which the broker's responses were recorded.
fn logs(case: &Case) -> Vec<LogCopy> {
    let Some(dir) = case.data_dirs.first() else { return Vec::new() };
    let dir = LogDir::open(Arc::new(FileSystem), dir).expect("a log directory");
    let has_oracle = |partition: &TopicPartition| {
        lines(case, &format!("fetch/{partition}.read_committed.16384.jsonl")).is_some()
    };
    dir.partitions()
        .iter()
        .filter(|partition| has_oracle(&partition.topic_partition))
        .map(|partition| {
            let copy = dir.open_log(partition);
            copy.unwrap_or_else(|error| panic!("{}: {error}", case.name))
        })
        .collect()
}

#[test]
fn fetch_responses_match_the_brokers() {
    let mut fetches = 0;
    let mut aborted = 0;
    for case in corpus::cases() {
        for copy in logs(&case) {
            let log = &copy.log;
            for bytes_max in [16_384, 1 << 20] {
                let name = format!("fetch/{}.read_committed.{bytes_max}.jsonl", log.topic_partition());
                for expected in lines(&case, &name).expect("an answer") {
                    let context = format!("{} {name}: {expected}", case.name);
                    let found = fetched(log, &expected);
                    for (field, value) in found.as_object().expect("an object") {
                        assert_eq!(value, &expected[field], "{field} of {context}");
                    }
                    fetches += 1;
                    aborted += found["abortedTransactions"].as_array().map_or(0, Vec::len);
                }
            }
        }
    }
    assert!(fetches > 200 && aborted > 500, "{fetches} fetches, {aborted} aborted transactions");
}

#[test]
fn records_match_those_that_a_java_consumer_received() {
    let mut records = 0;
    for case in corpus::cases() {
        for copy in logs(&case) {
            let log = &copy.log;
            for isolation in [Isolation::ReadUncommitted, Isolation::ReadCommitted] {
                let name = format!("consumed/{}.{}.jsonl", log.topic_partition(), isolation.name());
                let Some(expected) = lines(&case, &name) else { continue };
                let (found, end) = consumed(log, isolation);
                for (number, (found, expected)) in found.iter().zip(&expected).enumerate() {
                    assert_eq!(found, expected, "{} {name}, record {number}", case.name);
                }
                assert_eq!(found.len(), expected.len(), "{} {name}", case.name);

                let offsets = log.offsets();
                let limit = match isolation {
                    Isolation::ReadUncommitted => offsets.high_watermark,
                    Isolation::ReadCommitted => offsets.last_stable_offset,
                };
                assert_eq!(end, limit, "{} {name}", case.name);
                records += found.len();
            }
        }
    }
    assert!(records > 10_000, "{records} records");
}

#[test]
fn producers_match_those_that_the_broker_described() {
    let mut described = 0;
    let mut open = 0;
    for case in corpus::cases() {
        let Some(expected) = case.oracle_json("producers.json") else { continue };
        for copy in logs(&case) {
            let name = copy.log.topic_partition().to_string();
            let Some(expected) = expected[&name].as_array() else { continue };
            let found = producers(&copy.log);
            open += found.iter().filter(|found| !found["currentTransactionStartOffset"].is_null()).count();
            described += found.len();
            for (found, expected) in found.iter().zip(expected) {
                assert_eq!(found, expected, "{} {name}", case.name);
            }
            assert_eq!(found.len(), expected.len(), "{} {name}", case.name);
        }
    }
    assert!(described > 1500 && open > 20, "{described} producers, {open} open transactions");
}
