//! Starts a real broker on a [`Node`], and finds out what it serves.

use std::time::Duration;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use kafka_protocol::messages::{
    DescribeTransactionsRequest, FetchRequest, GroupId, OffsetFetchRequest, TopicName, TransactionalId,
};
use redrive_kafka::{Broker, Kafka, QUIET, wait_for};
use redrive_wire::Connection;

use super::node::{GROUPS, Node, orders};

/// A broker that has started needs under a second for these small logs.
const SERVING_LIMIT: Duration = Duration::from_secs(8);
const LOADING_LIMIT: Duration = Duration::from_secs(120);

/// `None` if the broker exits.
fn start(kafka: &Kafka, node: &Node) -> Option<Broker> {
    // This keeps the start script from formatting the disks.
    node.write("data/meta.properties", []);
    let disks = format!("log.dirs={},{}", node.path("disk1").display(), node.path("disk2").display());
    // Without a limit, a broker that cannot read its metadata waits for ever.
    let own = [&*disks, "server.max.startup.time.ms=15000", "log.cleaner.dedupe.buffer.size=2000000"];
    kafka.start(node.root(), &[&QUIET[..], &own].concat()).ok()
}

/// Returns `exits`, `loses-data` or `serves`.
pub(super) fn observe_node(kafka: &Kafka, node: &Node) -> &'static str {
    let Some(mut broker) = start(kafka, node) else { return "exits" };
    let address = broker.address();
    match broker.wait_for("the data", SERVING_LIMIT, |_| serves_everything(&address)) {
        Ok(true) => "serves",
        Err(error) if error.to_string().contains("Kafka exited") => "exits",
        Ok(false) | Err(_) => "loses-data",
    }
}

/// Whether all records and committed offsets are there. `None` while a request fails.
fn serves_everything(address: &str) -> Option<bool> {
    let mut connection = Connection::connect(address, SERVING_LIMIT).ok()?;
    let mut is_complete = true;
    for partition in 0..2 {
        let partition = FetchPartition::default().with_partition(partition).with_partition_max_bytes(1 << 20);
        let topic =
            FetchTopic::default().with_topic(TopicName("orders".into())).with_partitions(vec![partition]);
        let response = connection.call_at(&FetchRequest::default().with_topics(vec![topic]), 12).ok()?;
        let data = response.responses.first()?.partitions.first().filter(|data| data.error_code == 0)?;
        is_complete &= data.records.as_deref() == Some(&orders());
    }
    for (group, offset) in GROUPS {
        let group = OffsetFetchRequestGroup::default().with_group_id(GroupId(group.into())).with_topics(None);
        let response = connection.call_at(&OffsetFetchRequest::default().with_groups(vec![group]), 8).ok()?;
        let group = response.groups.first().filter(|group| group.error_code == 0)?;
        let offsets = group.topics.iter().flat_map(|topic| &topic.partitions);
        is_complete &= offsets.map(|partition| partition.committed_offset).eq([offset]);
    }
    Some(is_complete)
}

/// Returns `loads` or `fails` for each partition of `__consumer_offsets`.
pub(super) fn observe_loads(kafka: &Kafka, node: &Node, partitions: usize) -> Vec<&'static str> {
    let broker = start(kafka, node).expect("a broker starts even if its coordinator cannot load");
    let outcomes = wait_for("the loads", LOADING_LIMIT, || {
        let log = broker.log()?;
        // The broker's registration starts a new leader epoch, which can interrupt the first load.
        let lines: Vec<_> = log
            .lines()
            .filter(|line| line.contains(" metadata from ") && !line.contains("Stopped loading"))
            .collect();
        let outcome = |partition| {
            let has = |start| {
                let message = format!("{start} metadata from __consumer_offsets-{partition} with");
                lines.iter().any(|line| line.contains(&message))
            };
            let loads = has("Finished loading of").then_some("loads");
            loads.or_else(|| has("Failed to load").then_some("fails"))
        };
        Ok((0..partitions).map(outcome).collect())
    });
    outcomes.unwrap()
}

/// Returns `loads` or `fails` for each partition of `__transaction_state`, given an id in each.
pub(super) fn observe_transaction_loads(kafka: &Kafka, node: &Node, ids: &[String]) -> Vec<&'static str> {
    let mut broker = start(kafka, node).expect("a broker starts even if its coordinator cannot load");
    let address = broker.address();
    // The log cannot tell: an interrupted load ends with the same message as a complete one.
    broker.wait_for("the loads", LOADING_LIMIT, |_| has_loaded(&address, ids)).unwrap();
    let log = broker.log().unwrap();
    let outcome = |partition| {
        let error =
            format!("Error loading transactions from transaction log __transaction_state-{partition} ");
        if log.contains(&error) { "fails" } else { "loads" }
    };
    (0..ids.len()).map(outcome).collect()
}

/// `Some` once the coordinator of each id answers.
fn has_loaded(address: &str, ids: &[String]) -> Option<()> {
    let ids = ids.iter().map(|id| TransactionalId(id.clone().into())).collect();
    let request = DescribeTransactionsRequest::default().with_transactional_ids(ids);
    let response = Connection::connect(address, SERVING_LIMIT).ok()?.call_at(&request, 0).ok()?;
    let answers = [0, ResponseError::TransactionalIdNotFound.code()];
    response.transaction_states.iter().all(|state| answers.contains(&state.error_code)).then_some(())
}
