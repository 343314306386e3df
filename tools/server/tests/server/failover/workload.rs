//! Producers that record their acknowledgements. Each transaction writes one unique value to every partition.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use redrive_wire::{Producer, Protocol};

use super::cluster::{Cluster, PARTITIONS, TOPIC, client, until};

/// Whether each value was acknowledged as committed or as aborted. Producers retry until they know.
pub(super) type Outcomes = BTreeMap<String, bool>;

pub(super) struct Writer {
    pub id: String,
    pub producer: Producer,
    pub outcomes: Outcomes,
}

impl Writer {
    pub(super) fn new(cluster: &Cluster, number: usize) -> Self {
        let (id, protocol) = (format!("billing-{number}"), [Protocol::V2, Protocol::V1][number % 2]);
        let producer = Producer::init(client(&cluster.addresses), &id, protocol).unwrap();
        Self { id, producer, outcomes: Outcomes::new() }
    }

    pub(super) fn send(&mut self) {
        self.producer.send(TOPIC, &PARTITIONS, self.value().as_bytes()).unwrap();
    }

    pub(super) fn end(&mut self, commit: bool) {
        self.producer.end(commit).unwrap();
        self.outcomes.insert(self.value(), commit);
    }

    pub(super) fn run(&mut self, transactions: usize) {
        for _ in 0..transactions {
            self.send();
            self.end(self.outcomes.len() % 4 != 3);
        }
    }

    pub(super) fn until_complete(&mut self) {
        until("the transaction completes", || {
            self.producer.client.transaction_state(&self.id).unwrap().starts_with("Complete")
        });
    }

    fn value(&self) -> String {
        format!("{} {:06}", self.id, self.outcomes.len())
    }
}

/// Four writers on their own threads.
pub(super) struct Workload {
    stop: Arc<AtomicBool>,
    threads: Vec<(Arc<AtomicUsize>, JoinHandle<Writer>)>,
}

impl Workload {
    pub(super) fn start(cluster: &Cluster) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let spawn = |number| {
            let (mut writer, stop, done) =
                (Writer::new(cluster, number), stop.clone(), Arc::new(AtomicUsize::new(0)));
            let counter = done.clone();
            let run = move || {
                while !stop.load(Relaxed) {
                    writer.run(1);
                    counter.fetch_add(1, Relaxed);
                    thread::sleep(Duration::from_millis(5));
                }
                writer
            };
            (done, thread::spawn(run))
        };
        Self { threads: (0..4).map(spawn).collect(), stop }
    }

    /// Waits until every writer has both begun and ended a transaction.
    pub(super) fn until_progress(&self) {
        for (done, thread) in &self.threads {
            let target = done.load(Relaxed) + 2;
            until("a writer makes progress", || done.load(Relaxed) >= target || thread.is_finished());
            assert!(!thread.is_finished(), "a writer failed");
        }
    }

    pub(super) fn finish(self) -> Vec<Writer> {
        self.stop.store(true, Relaxed);
        self.threads.into_iter().map(|(_, thread)| thread.join().unwrap()).collect()
    }
}
