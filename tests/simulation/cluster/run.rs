//! Runs one seed: its events while the clients work, then a time without faults, two drills, and the final checks.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use redrive::batch::BatchBuilder;
use redrive::internals::vary_thresholds;
use redrive::io::Storage;
use redrive::{Durability, NewRecord, Offset, TopicPartition};
use redrive_tests::logs::Rng;

use super::client::{Client, Ending, TRANSACTION_TIMEOUT};
use super::cluster::Cluster;
use super::drills::Drills;
use super::ledger::CLIENTS;
use super::network::spawn;
use super::node::{Node, directory};
use super::plan::{Bug, CLICKS, EXPIRATION, Event, NODES, OFFSETS, PRICES, STATE, STOCK};
use crate::faults::{Fault, FaultKind};
use crate::rules::{Checked, Invariant};
use crate::scheduler::{Failure, Scheduler, lock, simulate};
use crate::{events, trace};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The polls for which an event waits for the clients, which the faults may have blocked.
const EVENT_POLLS_MAX: u32 = 16;
/// The polls within which a cluster without faults must settle. They outlast a transaction's timeout.
const SETTLING_POLLS_MAX: u32 = 360;
/// The small files that a replica can do without. The first is in each partition.
const REPLACEABLE: [(&str, u64); 3] = [
    ("leader-epoch-checkpoint", 4),
    ("replication-offset-checkpoint", 1),
    ("recovery-point-offset-checkpoint", 1),
];

pub(super) struct Outcome {
    pub(super) result: Checked,
    pub(super) counts: BTreeMap<&'static str, u64>,
}

pub(super) fn run(seed: u64, bug: Option<Bug>) -> Outcome {
    events::listen();
    let (result, _) = simulate(seed, move |scheduler| {
        let cluster = Cluster::new(seed, bug);
        vary_thresholds(cluster.plan.threshold_seed);
        events::take_counts();
        let mut runner = Runner { scheduler, cluster: &cluster, random: Rng::new(!seed) };
        cluster.report(runner.run());
        let result = cluster.checked();

        cluster.has_faults.store(false, Relaxed);
        lock(&cluster.unanswered).clear();
        scheduler.reseed(seed);
        (0..NODES).for_each(|id| runner.kill(id));
        let mut counts = events::take_counts();
        counts.append(&mut lock(&cluster.counts));
        for (event, count) in cluster.disks.iter().flat_map(|disk| disk.events()) {
            *counts.entry(event).or_default() += count;
        }
        Outcome { result, counts }
    });

    result.unwrap_or_else(|failure| {
        let violation = match failure {
            Failure::Hang(threads) => {
                Invariant::Progress.violated(format!("these threads do not end: {threads:?}"))
            }
            Failure::Panic(message) => Invariant::NoPanic.violated(message),
        };
        Outcome { result: Err(violation), counts: BTreeMap::new() }
    })
}

struct Runner<'a> {
    scheduler: &'a Scheduler,
    cluster: &'a Arc<Cluster>,
    random: Rng,
}

impl Runner<'_> {
    fn run(&mut self) -> Checked {
        let cluster = self.cluster;
        self.heal()?;
        let clients = Vec::from_iter((0..CLIENTS).map(|number| {
            let client = Client::new(cluster, number);
            spawn(format!("client-{number}"), move || client.run_during_faults())
        }));
        let reader = Arc::clone(cluster);
        let reader = spawn("table-reader".to_owned(), move || {
            while reader.has_faults.load(Relaxed) {
                reader.report(reader.check_table());
                thread::sleep(POLL_INTERVAL);
            }
        });
        for &event in &cluster.plan.events {
            self.reseed();
            self.update_prices();
            self.let_clients_work()?;
            self.inject(event)?;
            cluster.check_committed_offset(self.random.below(CLIENTS as u64) as usize)?;
        }

        trace(|| "the faults end".to_owned());
        self.reseed();
        cluster.has_faults.store(false, Relaxed);
        *lock(&cluster.round_trip) = Duration::ZERO;
        self.heal()?;
        let mut clients = Vec::from_iter(clients.into_iter().map(|client| client.join().expect("no panic")));
        reader.join().expect("no panic");
        // The clients stay silent, so that no later marker hides a hanging transaction.
        self.step_clock(TRANSACTION_TIMEOUT);
        self.settle()?;

        // Any replica must be able to lead. The first attempt may find that its id has expired.
        self.reseed();
        self.inject(Event::MoveLeaders)?;
        let has_committed = (0..2).any(|_| clients[0].transact(Ending::Commit).is_ok());
        Invariant::Progress.require(has_committed, || "a client cannot commit without faults".to_owned())?;
        clients[0].finish_abandoned();
        self.settle()?;

        for drill in cluster.plan.drills {
            self.reseed();
            Drills { scheduler: self.scheduler, cluster }.run(drill)?;
            self.settle()?;
        }
        cluster.check_table()?;
        cluster.check_replicas()?;
        cluster.check_marker_copies()?;
        cluster.check_transactions()?;

        for node in cluster.live_nodes() {
            self.reseed();
            node.expect("close", node.store.close());
            cluster.check_directory(node.link.id)?;
        }
        Ok(())
    }

    fn reseed(&mut self) {
        self.scheduler.reseed(self.random.draw());
    }

    /// Waits for a moment, restarts the nodes whose disks have failed, and checks the offsets.
    fn poll(&mut self) -> Checked {
        thread::sleep(POLL_INTERVAL);
        let nodes = lock(&self.cluster.nodes).clone();
        for (id, _) in nodes.into_iter().filter(|(_, node)| !node.link.is_healthy()) {
            self.cluster.count("disk faults");
            self.restart(id)?;
            self.publish()?;
        }
        self.cluster.check_latest_offsets()?;
        self.cluster.check_deletions()?;
        self.cluster.checked()
    }

    fn poll_until(&mut self, polls_max: u32, is_done: impl Fn() -> bool) -> Checked<bool> {
        for _ in 0..polls_max {
            self.poll()?;
            if is_done() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn let_clients_work(&mut self) -> Checked {
        let cluster = self.cluster;
        let begun = || lock(&cluster.ledger).transactions.len();
        let goal = begun() + *self.random.pick(&[0, 1, 1, 3]);
        self.poll_until(EVENT_POLLS_MAX, || begun() >= goal).map(drop)
    }

    fn settle(&mut self) -> Checked {
        let cluster = self.cluster;
        self.reseed();
        let is_settled = self.poll_until(SETTLING_POLLS_MAX, || cluster.unsettled().is_none())?;
        Invariant::Progress
            .require(is_settled, || format!("the cluster does not settle: {:?}", cluster.unsettled()))
    }

    fn inject(&mut self, event: Event) -> Checked {
        let cluster = self.cluster;
        let id = self.random.below(NODES as u64) as usize;
        trace(|| format!("{event:?}, node {id}"));
        match event {
            Event::Kill => {
                cluster.check_replicas()?;
                self.kill(id);
                cluster.fence(id);
            }
            Event::Bounce => self.restart(id)?,
            Event::DiskFault => self.arm(id),
            Event::Depose | Event::Isolate => {
                let Some(node) = cluster.node(id) else { return Ok(()) };
                node.link.reaches_controller.store(false, Relaxed);
                node.link.reaches_nodes.store(event == Event::Depose, Relaxed);
                cluster.fence(id);
            }
            Event::Heal => {
                cluster.check_replicas()?;
                // A node that was away may have records that its successor lacks.
                let is_away = |id: &usize| {
                    cluster.node(*id).is_none_or(|node| !node.link.reaches_controller.load(Relaxed))
                };
                if let Some(away) = (0..NODES).find(is_away).filter(|_| self.random.once_in(2)) {
                    self.lose_small_file(away);
                }
                self.heal()?;
                // The fault then meets a truncation or a reset.
                if self.random.once_in(3) {
                    self.arm(id);
                }
                return Ok(());
            }
            Event::MoveLeaders => lock(&cluster.metadata).values_mut().for_each(|one| cluster.elect(one)),
            Event::DeleteRecords => return self.delete_records(),
            Event::Compact => self.compact(),
            Event::StepClock => {
                // One pass starts the time after which the next removes markers.
                self.compact();
                self.step_clock(EXPIRATION);
                self.let_clients_work()?;
                self.compact();
            }
        }
        self.publish()
    }

    /// Tells the metadata to the nodes that can hear it, in any order and at different times.
    fn publish(&mut self) -> Checked {
        let mut nodes = self.cluster.live_nodes();
        nodes.sort_by_cached_key(|_| self.random.draw());
        for node in nodes.iter().filter(|node| node.link.reaches_controller.load(Relaxed)) {
            thread::sleep(Duration::from_millis(*self.random.pick(&[0, 0, 50, 500])));
            node.apply_metadata();
            self.cluster.check_latest_offsets()?;
        }
        Ok(())
    }

    /// Picks one of `kinds`. A store that does not sync promises nothing after a power loss.
    fn fault_kind(&mut self, kinds: &[FaultKind]) -> FaultKind {
        match *self.random.pick(kinds) {
            FaultKind::PowerLoss if self.cluster.plan.durability == Durability::PageCache => FaultKind::Kill,
            kind => kind,
        }
    }

    fn arm(&mut self, id: usize) {
        if self.cluster.node(id).is_some_and(|node| node.link.is_healthy()) {
            let kind = self.fault_kind(&FaultKind::ALL);
            let fault =
                Fault { kind, call: None, skip: self.random.below(48), repeats: 0, seed: self.random.draw() };
            self.cluster.disks[id].arm(Some(fault));
        }
    }

    fn kill(&mut self, id: usize) {
        let Some(node) = lock(&self.cluster.nodes).remove(&id) else { return };
        trace(|| format!("  node {id} dies"));
        self.cluster.disks[id]
            .crash(self.fault_kind(&[FaultKind::Kill, FaultKind::PowerLoss]), self.random.draw());
        node.stop();
    }

    /// Stops a node, cleanly if it still runs, and removes or empties one kind of small file.
    fn lose_small_file(&mut self, id: usize) {
        if let Some(node) = self.cluster.node(id) {
            node.link.is_closing.store(true, Relaxed);
            // A disk fault may fail it.
            let _ = node.store.close();
        }
        self.kill(id);

        let name = self.random.pick_weighted(&REPLACEABLE);
        let is_emptied = self.random.once_in(3);
        trace(|| format!("  node {id} loses {name}"));
        self.cluster.count("lost files");
        let disk = &self.cluster.disks[id];
        for (path, _) in
            disk.walk(Path::new(&directory(id))).into_iter().filter(|(path, _)| path.ends_with(name))
        {
            disk.storage.remove_file(&path).expect("a disk without faults");
            if is_emptied {
                disk.storage.create_file(&path).expect("a disk without faults");
            }
        }
    }

    fn restart(&mut self, id: usize) -> Checked {
        let cluster = self.cluster;
        self.kill(id);
        self.reseed();
        cluster.disks[id].arm(None);
        Node::start(cluster, id).map_err(|error| {
            Invariant::Availability.violated(format!("node {id} does not start: {error}"))
        })?;
        lock(&cluster.metadata).values_mut().filter(|one| one.leader == id).for_each(|one| one.epoch += 1);
        cluster.check_deletions()
    }

    fn heal(&mut self) -> Checked {
        for id in 0..NODES {
            match self.cluster.node(id).filter(|node| node.link.is_healthy()) {
                Some(node) => {
                    self.cluster.disks[id].arm(None);
                    node.link.reaches_controller.store(true, Relaxed);
                    node.link.reaches_nodes.store(true, Relaxed);
                }
                None => self.restart(id)?,
            }
        }
        self.publish()
    }

    fn step_clock(&self, step: Duration) {
        let _clock = lock(&self.cluster.clock);
        self.scheduler.step_wall_clock(step);
    }

    /// Appends a batch without a producer, which supersedes all earlier ones. An election may lose it.
    fn update_prices(&self) {
        let name = TopicPartition::new(PRICES, 0);
        let Some(node) = self.cluster.node(self.cluster.assignment(&name).leader) else { return };
        let timestamp = self.scheduler.now_ms();
        let mut batch = BatchBuilder::new(Offset(0));
        for key in 0..10 {
            batch
                .push(&NewRecord { timestamp, key: Some(&[key]), value: Some(b"1"), headers: &[] })
                .expect("a small record");
        }
        drop(node.partition(&name).append(&mut batch.build().expect("a batch"), None));
    }

    fn compact(&self) {
        for topic in [STOCK, PRICES, OFFSETS, STATE] {
            let name = TopicPartition::new(topic, 0);
            if let Some(node) = self.cluster.node(self.cluster.assignment(&name).leader) {
                node.expect("compact", node.store.get_topic(topic).expect("a topic").compact());
            }
        }
    }

    fn delete_records(&mut self) -> Checked {
        let name = TopicPartition::new(CLICKS, 0);
        let assignment = self.cluster.assignment(&name);
        let Some(node) = self.cluster.node(assignment.leader) else { return Ok(()) };
        let Ok(partition) = node.broker.leader_partition(CLICKS, 0, assignment.epoch) else { return Ok(()) };
        let start = Offset((partition.offsets().high_watermark.0 - self.random.below(4) as i64).max(0));
        let deleted = node.store.get_topic(CLICKS).expect("a topic").delete_records(0, start.0);
        node.wake_followers();

        if node.expect("delete_records", deleted).is_some()
            && self.poll_until(EVENT_POLLS_MAX, || {
                node.link.is_alive() && node.have_followers_deleted(&name, start)
            })?
        {
            self.cluster.count("acknowledged deletions");
            let mut ledger = lock(&self.cluster.ledger);
            ledger.deleted_below = ledger.deleted_below.max(start);
        }
        Ok(())
    }
}
