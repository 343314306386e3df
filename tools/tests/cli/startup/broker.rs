//! Starts a real broker on a [`Node`], and finds out what it serves.

use std::time::Duration;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::{DescribeTransactionsRequest, TransactionalId};
use redrive_kafka::{Broker, Kafka, QUIET, wait_for};
use redrive_wire::Connection;

use super::answers::{self, Answers};
use super::node::Node;
use crate::cluster::protocol::{DESCRIBE_TRANSACTIONS_VERSION, NO_ERROR};

/// A broker that has started needs under a second for these small logs.
const SERVING_LIMIT: Duration = Duration::from_secs(5);
const LOADING_LIMIT: Duration = Duration::from_secs(120);

/// Starts a broker on a node's two disks, with further settings. `None` if it exits.
pub(super) fn launch(kafka: &Kafka, node: &Node, settings: &[&str]) -> Option<Broker> {
    let disks = format!("log.dirs={},{}", node.path("disk1").display(), node.path("disk2").display());
    // Without a limit, a broker that cannot read its metadata waits for ever.
    let own = [&*disks, "server.max.startup.time.ms=15000", "log.cleaner.dedupe.buffer.size=2000000"];
    let broker = kafka.start(node.root(), &[&QUIET[..], &own, settings].concat()).ok();
    keep_unformatted(node);
    broker
}

/// The start script formats the disks unless this file exists.
fn keep_unformatted(node: &Node) {
    node.write("data/meta.properties", []);
}

fn start(kafka: &Kafka, node: &Node) -> Option<Broker> {
    keep_unformatted(node);
    launch(kafka, node, &[])
}

/// Returns a broker's answers about a [real](Node::real) node, or `None` if it exits.
pub(super) fn observe_node(kafka: &Kafka, node: &Node) -> Option<Answers> {
    let mut broker = start(kafka, node)?;
    let address = broker.address();
    let connect = || Connection::connect(&address, SERVING_LIMIT).ok();
    // Whatever is still unavailable after the limit shows as an error code in the answers.
    let _ = broker
        .wait_for("service", SERVING_LIMIT, |_| answers::is_serving(&mut connect()?).ok()?.then_some(()));
    Answers::ask(&mut connect()?).ok()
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
    let response = Connection::connect(address, SERVING_LIMIT)
        .ok()?
        .call_at(&request, DESCRIBE_TRANSACTIONS_VERSION)
        .ok()?;
    let answers = [NO_ERROR, ResponseError::TransactionalIdNotFound.code()];
    response.transaction_states.iter().all(|state| answers.contains(&state.error_code)).then_some(())
}
