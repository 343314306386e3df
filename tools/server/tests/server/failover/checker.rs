//! Compares the acknowledgements that clients got with what they read, and with the files as the reference model
//! parses them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use redrive::internals::verify::Verify;
use redrive::io::FileSystem;
use redrive_tests::logs::TRANSACTIONAL;
use redrive_tests::naive::{NaiveOptions, load_partition, next_batch};

use super::cluster::{Cluster, LOGS, NODES, PARTITIONS, REPLICAS, TOPIC, client};
use super::workload::{Acknowledgements, Decision, Writer};

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Violation {
    ReplicasDiffer,
    /// A transaction has not ended, in a partition or at its coordinator.
    Hanging,
    /// A transaction is visible, but not exactly once in each partition.
    NotExactlyOnce,
    /// A value is visible, although its commit was never acknowledged.
    UncommittedVisible,
    /// These values are not visible, although their commits were acknowledged.
    Lost(Vec<String>),
    /// A `read_committed` consumer saw something other than the committed records.
    WrongRead,
}

/// The evidence that a test leaves.
#[derive(Clone)]
pub(super) struct History {
    pub acknowledgements: Acknowledgements,
    /// The values that a `read_committed` consumer got from each partition.
    pub consumed: [Vec<String>; 3],
    /// The bytes of each node's [`LOGS`].
    pub logs: [[Vec<u8>; 5]; 3],
    /// The last state of each transactional id.
    pub states: Vec<&'static str>,
}

impl History {
    /// Heals the cluster, consumes the topic, stops the nodes and verifies their directories.
    pub(super) fn collect(cluster: &mut Cluster, writers: impl IntoIterator<Item = Writer>) -> Self {
        cluster.heal();
        let mut acknowledgements = Acknowledgements::new();
        for mut writer in writers {
            writer.until_complete();
            acknowledgements.extend(writer.acknowledgements);
        }

        let consumed = PARTITIONS.map(|partition| {
            let values = client(&cluster.addresses).read_committed(TOPIC, partition).unwrap();
            values.iter().map(|value| text(value)).collect()
        });

        // A restarted node has equal logs before it truncates and replays them, so wait until it applies something new.
        for address in cluster.addresses {
            client(&[address]).create_topic("barrier", 1, REPLICAS, &[]).unwrap();
        }

        for node in NODES {
            cluster.stop(node);
            let verify = Verify::open(Arc::new(FileSystem), [cluster.dir(node)]).unwrap();
            let report = verify.run(&AtomicBool::new(false), &mut |_| {}).unwrap();
            assert_eq!(report.errors(), 0, "{:?}", report.all_findings().collect::<Vec<_>>());
            assert_eq!(report.partitions.len(), LOGS.len() + 1, "the logs, and the topic `barrier`");
        }

        let states = transaction_states(cluster);
        Self { acknowledgements, consumed, logs: NODES.map(|node| cluster.logs(node)), states }
    }

    /// Returns the first violation.
    pub(super) fn check(&self) -> Result<(), Violation> {
        let require = |holds: bool, violation| if holds { Ok(()) } else { Err(violation) };
        require(self.logs.iter().all(|logs| *logs == self.logs[0]), Violation::ReplicasDiffer)?;

        let have_ended = self.states.iter().all(|state| state.starts_with("Complete") || *state == "Empty");
        require(have_ended, Violation::Hanging)?;

        // `visible` lists, for each committed value, the partitions in which it occurs.
        let topic_logs = &self.logs[0][..PARTITIONS.len()];
        let committed = topic_logs.iter().map(|log| committed_values(log)).collect::<Result<Vec<_>, _>>()?;
        let mut visible = BTreeMap::<_, Vec<_>>::new();
        for (values, partition) in committed.iter().zip(PARTITIONS) {
            for value in values {
                visible.entry(value).or_default().push(partition);
            }
        }
        require(visible.values().all(|partitions| *partitions == PARTITIONS), Violation::NotExactlyOnce)?;

        let were_committed =
            visible.keys().all(|value| self.acknowledgements.get(*value) == Some(&Decision::Commit));
        require(were_committed, Violation::UncommittedVisible)?;

        let mut lost = Vec::new();
        for (value, decision) in &self.acknowledgements {
            if *decision == Decision::Commit && !visible.contains_key(value) {
                lost.push(value.clone());
            }
        }
        require(lost.is_empty(), Violation::Lost(lost))?;

        require(committed == self.consumed, Violation::WrongRead)
    }
}

/// The last state of each transactional id on node 0, which stands for all nodes unless the replicas differ.
fn transaction_states(cluster: &Cluster) -> Vec<&'static str> {
    let transaction_logs = &LOGS[PARTITIONS.len()..];
    let load = |name| load_partition(&cluster.dir(0).join(name), &NaiveOptions::default()).unwrap().entries;
    transaction_logs.iter().flat_map(load).map(|(_, entry)| entry.state).collect()
}

/// The values of a log that are committed or not transactional, in log order.
fn committed_values(mut log: &[u8]) -> Result<Vec<String>, Violation> {
    /// The key of a COMMIT marker.
    const COMMIT: &[u8] = &[0, 0, 0, 1];

    // `open` has the indexes in `values` of each producer's open transaction. An abort sets those values to `None`.
    let mut open = BTreeMap::<i64, Vec<usize>>::new();
    let mut values = Vec::new();
    while let Some(batch) = next_batch(log, log.len() as u64).unwrap() {
        let payload = batch.decompress(1 << 20).unwrap();
        for record in batch.records(&payload).unwrap() {
            let producer_id = batch.header.producer_id;
            if batch.header.is_control() {
                // A repeated marker finds no open transaction.
                let ended = open.remove(&producer_id).unwrap_or_default();
                if record.key != Some(COMMIT) {
                    for index in ended {
                        values[index] = None;
                    }
                }
            } else {
                if batch.header.attributes & TRANSACTIONAL != 0 {
                    open.entry(producer_id).or_default().push(values.len());
                }
                values.push(record.value.map(text));
            }
        }
        log = &log[batch.bytes.len()..];
    }

    if open.is_empty() { Ok(values.into_iter().flatten().collect()) } else { Err(Violation::Hanging) }
}

fn text(value: &[u8]) -> String {
    String::from_utf8(value.to_vec()).unwrap()
}
