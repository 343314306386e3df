//! Producers that record their acknowledgements. Each transaction writes one unique value to every partition.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use redrive_wire::{Producer, Protocol};

use super::cluster::{Cluster, PARTITIONS, TOPIC, client, until};

/// The way in which a transaction ends.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Decision {
    Commit,
    Abort,
}

/// The acknowledged decision of each transaction, by its value. Producers retry until they know it.
pub(super) type Acknowledgements = BTreeMap<String, Decision>;

pub(super) struct Writer {
    pub id: String,
    pub producer: Producer,
    pub acknowledgements: Acknowledgements,
}

impl Writer {
    /// Writers with even numbers use transaction version 2, and the others version 1.
    pub(super) fn new(cluster: &Cluster, number: usize) -> Self {
        let id = format!("billing-{number}");
        let protocol = if number.is_multiple_of(2) { Protocol::V2 } else { Protocol::V1 };
        let producer = Producer::init(client(&cluster.addresses), &id, protocol).unwrap();
        Self { id, producer, acknowledgements: Acknowledgements::new() }
    }

    /// Begins a transaction, and writes its value to every partition.
    pub(super) fn send(&mut self) {
        self.producer.send(TOPIC, &PARTITIONS, self.value().as_bytes()).unwrap();
    }

    pub(super) fn end(&mut self, decision: Decision) {
        self.producer.end(decision == Decision::Commit).unwrap();
        self.acknowledgements.insert(self.value(), decision);
    }

    /// Runs whole transactions. Every fourth one of a writer aborts.
    pub(super) fn run(&mut self, transactions: usize) {
        for _ in 0..transactions {
            self.send();
            let is_fourth = self.acknowledgements.len() % 4 == 3;
            self.end(if is_fourth { Decision::Abort } else { Decision::Commit });
        }
    }

    /// Waits until the last transaction has all of its markers.
    pub(super) fn until_complete(&mut self) {
        until("the transaction completes", || {
            self.producer.client.transaction_state(&self.id).unwrap().starts_with("Complete")
        });
    }

    /// The value of the current transaction, such as `billing-0 000002` for the third.
    fn value(&self) -> String {
        format!("{} {:06}", self.id, self.acknowledgements.len())
    }
}

/// Four writers on their own threads.
pub(super) struct Workload {
    stop: Arc<AtomicBool>,
    threads: Vec<WriterThread>,
}

struct WriterThread {
    /// The number of transactions that have ended.
    done: Arc<AtomicUsize>,
    thread: JoinHandle<Writer>,
}

impl WriterThread {
    fn spawn(mut writer: Writer, stop: Arc<AtomicBool>) -> Self {
        let done = Arc::new(AtomicUsize::new(0));
        let counter = done.clone();
        let thread = thread::spawn(move || {
            while !stop.load(Relaxed) {
                writer.run(1);
                counter.fetch_add(1, Relaxed);
                thread::sleep(Duration::from_millis(5));
            }
            writer
        });
        Self { done, thread }
    }
}

impl Workload {
    pub(super) fn start(cluster: &Cluster) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let spawn = |number| WriterThread::spawn(Writer::new(cluster, number), stop.clone());
        Self { threads: (0..4).map(spawn).collect(), stop }
    }

    /// Waits until every writer has both begun and ended a transaction.
    pub(super) fn until_progress(&self) {
        for WriterThread { done, thread } in &self.threads {
            // The next transaction to end may have begun before this call.
            let target = done.load(Relaxed) + 2;
            until("a writer makes progress", || done.load(Relaxed) >= target || thread.is_finished());
            assert!(!thread.is_finished(), "a writer failed");
        }
    }

    pub(super) fn finish(self) -> Vec<Writer> {
        self.stop.store(true, Relaxed);
        self.threads.into_iter().map(|writer| writer.thread.join().unwrap()).collect()
    }
}
