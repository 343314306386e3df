//! `redrive describe-producers`, checked against real brokers' responses.

use redrive_tests::corpus;
use redrive_tests::logs::BatchSpec;
use serde_json::{Value, json};

use crate::common::{COMMIT, data, redrive, write_file, write_topic};

/// Converts the Java client's output, which omits −1, to the fields of the broker's response.
fn expected(producer: &Value) -> Value {
    let or_none = |field: &str| producer[field].as_i64().unwrap_or(-1);
    json!({
        "producerId": producer["producerId"],
        "producerEpoch": producer["producerEpoch"],
        "lastSequence": producer["lastSequence"],
        "lastTimestamp": producer["lastTimestamp"],
        "coordinatorEpoch": or_none("coordinatorEpoch"),
        "currentTxnStartOffset": or_none("currentTransactionStartOffset"),
    })
}

#[test]
fn producers_equal_those_that_the_broker_described() {
    let mut producers = 0;
    let mut open = 0;
    for case in corpus::cases() {
        let Some(described) = case.oracle_json("producers.json") else { continue };
        for (partition, described) in described.as_object().expect("partitions") {
            let root = case.data_dirs[0].to_str().expect("text");
            let described: Vec<Value> =
                described.as_array().expect("producers").iter().map(expected).collect();
            let run = redrive(["describe-producers", root, partition, "--format", "ndjson"]).expect(0);
            assert_eq!(run.lines(), described, "{} {partition}", case.name);
            producers += described.len();

            let is_open = |producer: &&Value| producer["currentTxnStartOffset"] != -1;
            let described: Vec<Value> = described.iter().filter(is_open).cloned().collect();
            let run =
                redrive(["describe-producers", root, partition, "--open", "--format", "json"]).expect(0);
            assert_eq!(
                run.json()["activeProducers"],
                Value::Array(described.clone()),
                "{} {partition}",
                case.name
            );
            open += described.len();
        }
    }
    assert!(producers > 1500 && open > 15, "{producers} producers, {open} open transactions");
}

#[test]
fn the_table_is_filtered_and_invalid_producer_state_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let batches = [data(0, 70, &["a", "b"]), BatchSpec::marker(2, 70, 0, COMMIT, 3), data(3, 8, &["c"])];
    let log = write_topic(root.path(), "orders-0", &batches);
    let dir = log.parent().unwrap().to_str().unwrap();

    // The columns: producer id, epoch, coordinator epoch, last sequence, date, time, start of the open transaction.
    let text = redrive(["describe-producers", dir]).expect(0);
    let rows: Vec<Vec<&str>> = text.text().lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(rows[1], ["8", "0", "none", "0", "2023-11-14", "22:13:20.000", "3"], "by producer id");
    assert_eq!(rows[2], ["70", "0", "3", "1", "2023-11-14", "22:13:20.000", "none"]);
    assert!(text.text().ends_with("\n\n2 of 2 producers\n") && text.stderr.is_empty());

    let text = redrive(["describe-producers", "--open", dir]).expect(0);
    assert!(text.text().ends_with("\n\n1 of 2 producers\n"), "{}", text.text());
    let document = redrive(["describe-producers", "--format", "json", dir]).expect(0).json();
    assert_eq!(document["topic"], "orders");
    assert_eq!(document["lastStableOffset"], 3);

    let root = root.path().to_str().unwrap();
    redrive(["describe-producers", root]).expect(2);
    redrive(["describe-producers", root, "orders"]).expect(2);
    redrive(["describe-producers", root, "orders-1"]).expect(3);

    // No broker starts with a producer that leaves its own transaction.
    let outside = BatchSpec { attributes: 0, base_sequence: 1, ..data(4, 8, &["d"]) };
    let bytes =
        [batches.as_slice(), &[outside]].concat().iter().flat_map(BatchSpec::encode).collect::<Vec<u8>>();
    write_file(&log, bytes);
    let run = redrive(["describe-producers", dir]).expect(1);
    assert!(run.stdout.is_empty() && run.stderr.contains("at offset 4, byte "), "{}", run.stderr);
}
