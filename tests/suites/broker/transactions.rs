//! Transactions as a coordinator describes them and as redrive loads them, and their comparison.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::Value;

/// A transactional id, with the fields of DescribeTransactions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Transaction {
    pub(crate) transactional_id: String,
    /// Partition of `__transaction_state`.
    pub(crate) partition: i32,
    pub(crate) state: String,
    pub(crate) producer_id: i64,
    pub(crate) producer_epoch: i16,
    pub(crate) transaction_timeout_ms: i32,
    /// -1 where no transaction was ever begun.
    pub(crate) transaction_start_time_ms: i64,
    pub(crate) topic_partitions: BTreeSet<(String, i32)>,
}

/// Loads `__transaction_state` with redrive.
pub(crate) fn load_redrive(log_dir: &Path) -> Vec<Transaction> {
    let loaded = redrive::replay(log_dir).expect("a log directory").run().expect("a load");
    let mut transactions = Vec::new();
    for outcome in &loaded.partitions {
        let (map, _) = outcome.result.as_ref().expect("no partition is refused");
        for entry in map.iter() {
            let entry = entry.expect("the log is still there");
            let value = entry.metadata().expect("values in a map were decoded before");
            transactions.push(Transaction {
                transactional_id: entry.id().into_owned(),
                partition: outcome.topic_partition.partition,
                state: value.state.to_string(),
                producer_id: value.producer_id.0,
                producer_epoch: value.producer_epoch,
                transaction_timeout_ms: value.transaction_timeout_ms,
                transaction_start_time_ms: value.start_timestamp_ms,
                topic_partitions: value
                    .partitions
                    .unwrap_or_default()
                    .iter()
                    .flat_map(|topic| {
                        topic.partition_ids.iter().map(|&id| (topic.topic_name().into_owned(), id))
                    })
                    .collect(),
            });
        }
    }
    transactions
}

/// Reads the driver's answer, one JSON object a line.
pub(crate) fn parse(answer: &str) -> Vec<Transaction> {
    answer
        .lines()
        .map(|line| {
            let object: Value = serde_json::from_str(line).expect("the driver writes JSON");
            assert_eq!(object["coordinatorId"], 1, "there is only one broker: {line}");
            let text = |value: &Value| value.as_str().expect("a string").to_owned();
            Transaction {
                transactional_id: text(&object["transactionalId"]),
                partition: number(&object["partition"]),
                state: text(&object["state"]),
                producer_id: number(&object["producerId"]),
                producer_epoch: number(&object["producerEpoch"]),
                transaction_timeout_ms: number(&object["transactionTimeoutMs"]),
                transaction_start_time_ms: number(&object["transactionStartTimeMs"]),
                topic_partitions: object["topicPartitions"]
                    .as_array()
                    .expect("an array")
                    .iter()
                    .map(|pair| (text(&pair[0]), number(&pair[1])))
                    .collect(),
            }
        })
        .collect()
}

fn number<T: TryFrom<i64>>(value: &Value) -> T {
    let number = value.as_i64().and_then(|number| T::try_from(number).ok());
    number.unwrap_or_else(|| panic!("{value} is no number of its field's width"))
}

/// Completes a prepared transaction, as a coordinator does after loading it.
pub(crate) fn completed(mut found: Transaction) -> Transaction {
    let complete = match found.state.as_str() {
        "PrepareCommit" => "CompleteCommit",
        "PrepareAbort" => "CompleteAbort",
        _ => return found,
    };
    found.state = complete.to_owned();
    found.topic_partitions.clear();
    found
}

/// Lists the differences between the coordinator's response and a load.
pub(crate) fn differences(described: &[Transaction], loaded: &[Transaction]) -> Vec<String> {
    let mut found: BTreeMap<&str, Vec<&Transaction>> = BTreeMap::new();
    for transaction in loaded {
        found.entry(&transaction.transactional_id).or_default().push(transaction);
    }

    let mut differences = Vec::new();
    for expected in described {
        let id = expected.transactional_id.as_str();
        match found.remove(id).as_deref() {
            None => differences.push(format!("{id:?} was not loaded")),
            Some([one]) if *one == expected => {}
            Some([one]) => differences.push(format!("{id:?}: described {expected:?}, loaded {one:?}")),
            Some(several) => {
                let partitions: Vec<_> = several.iter().map(|found| found.partition).collect();
                differences.push(format!("{id:?} was loaded from partitions {partitions:?}"));
            }
        }
    }
    differences.extend(found.keys().map(|id| format!("{id:?} was loaded, the coordinator does not know it")));
    differences
}
