//! Compares the acknowledgements that clients got with what they read, and with the files as the reference model parses them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use redrive::inspect::verify::Verify;
use redrive::io::FileSystem;
use redrive_tests::naive::{NaiveOptions, load_partition, next_batch};

use super::cluster::{Cluster, LOGS, NODES, PARTITIONS, TOPIC, client};
use super::workload::{Outcomes, Writer};

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Violation {
    ReplicasDiffer,
    Hanging,
    /// A transaction is visible, but not exactly once in each partition.
    NotExactlyOnce,
    UncommittedVisible,
    Lost(Vec<String>),
    /// A `read_committed` consumer saw something other than the committed records.
    WrongRead,
}

#[derive(Clone)]
pub(super) struct History {
    pub outcomes: Outcomes,
    pub consumed: [Vec<String>; 3],
    pub logs: [[Vec<u8>; 5]; 3],
    pub states: Vec<&'static str>,
}

impl History {
    /// Heals the cluster, consumes the topic, stops the nodes and verifies their directories.
    pub(super) fn collect(cluster: &mut Cluster, writers: impl IntoIterator<Item = Writer>) -> Self {
        cluster.heal();
        let mut outcomes = Outcomes::new();
        for mut writer in writers {
            writer.until_complete();
            outcomes.extend(writer.outcomes);
        }
        let consumed = PARTITIONS.map(|partition| {
            client(&cluster.addresses)
                .read_committed(TOPIC, partition)
                .unwrap()
                .iter()
                .map(|value| text(value))
                .collect()
        });
        // A restarted node has equal logs before it truncates and replays them, so wait until it applies something new.
        for address in cluster.addresses {
            client(&[address]).create_topic("barrier", 1, 3, &[]).unwrap();
        }
        for node in NODES {
            cluster.stop(node);
            let verify = Verify::open(Arc::new(FileSystem), [cluster.dir(node)]).unwrap();
            let report = verify.run(&AtomicBool::new(false), &mut |_| {}).unwrap();
            assert_eq!(report.errors(), 0, "{:?}", report.all_findings().collect::<Vec<_>>());
            assert_eq!(report.partitions.len(), LOGS.len() + 1);
        }
        let load =
            |name| load_partition(&cluster.dir(0).join(name), &NaiveOptions::default()).unwrap().entries;
        let states = LOGS[3..].iter().flat_map(load).map(|(_, entry)| entry.state).collect();
        Self { outcomes, consumed, logs: NODES.map(|node| cluster.logs(node)), states }
    }

    pub(super) fn check(&self) -> Result<(), Violation> {
        let require = |holds: bool, violation| if holds { Ok(()) } else { Err(violation) };
        require(self.logs.iter().all(|logs| *logs == self.logs[0]), Violation::ReplicasDiffer)?;
        require(
            self.states.iter().all(|state| state.starts_with("Complete") || *state == "Empty"),
            Violation::Hanging,
        )?;
        let committed = self.logs[0][..3].iter().map(|log| committed(log)).collect::<Result<Vec<_>, _>>()?;
        let mut visible = BTreeMap::<_, Vec<_>>::new();
        for (values, partition) in committed.iter().zip(PARTITIONS) {
            values.iter().for_each(|value| visible.entry(value).or_default().push(partition));
        }
        require(visible.values().all(|partitions| *partitions == PARTITIONS), Violation::NotExactlyOnce)?;
        require(
            visible.keys().all(|value| self.outcomes.get(*value) == Some(&true)),
            Violation::UncommittedVisible,
        )?;
        let lost = self
            .outcomes
            .iter()
            .filter(|(value, is_committed)| **is_committed && !visible.contains_key(value));
        let lost: Vec<_> = lost.map(|(value, _)| value.clone()).collect();
        require(lost.is_empty(), Violation::Lost(lost))?;
        require(committed == self.consumed, Violation::WrongRead)
    }
}

/// The values of a log that are committed or not transactional, in log order.
fn committed(mut log: &[u8]) -> Result<Vec<String>, Violation> {
    const COMMIT: &[u8] = &[0, 0, 0, 1];
    let (mut open, mut values) = (BTreeMap::<i64, Vec<usize>>::new(), Vec::new());
    while let Some(batch) = next_batch(log, log.len() as u64).unwrap() {
        let payload = batch.decompress(1 << 20).unwrap();
        for record in batch.records(&payload).unwrap() {
            if !batch.header.is_control() {
                if batch.header.attributes & 0x10 != 0 {
                    open.entry(batch.header.producer_id).or_default().push(values.len());
                }
                values.push(record.value.map(text));
            } else if let Some(ended) = open.remove(&batch.header.producer_id)
                && record.key != Some(COMMIT)
            {
                ended.into_iter().for_each(|index| values[index] = None);
            }
        }
        log = &log[batch.bytes.len()..];
    }
    if open.is_empty() { Ok(values.into_iter().flatten().collect()) } else { Err(Violation::Hanging) }
}

fn text(value: &[u8]) -> String {
    String::from_utf8(value.to_vec()).unwrap()
}
