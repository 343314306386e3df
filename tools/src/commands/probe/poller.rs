//! Polls the coordinators.
//!
//! Each broker has a thread, so that one that hangs delays no other. It describes one unused transactional id per
//! partition that the broker leads, and TRANSACTIONAL_ID_NOT_FOUND shows that the coordinator is serving.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::time::{Duration, Instant};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::{DescribeTransactionsRequest, DescribeTransactionsResponse, TransactionalId};
use parking_lot::Mutex;
use redrive::transaction_log::partition_for;

use super::windows::{Cause, Partition, Report};
use crate::cluster::{Broker, Client, ClusterError, Topology};
use crate::output::text::now_ms;

/// The interval between metadata requests while every coordinator answers.
const METADATA_INTERVAL: Duration = Duration::from_secs(5);
/// A broker that is silent for this long counts as unavailable since the request was sent.
const NO_RESPONSE_MS: u64 = 1000;

pub(super) struct Poller<'a> {
    client: &'a Client,
    interval: Duration,
    /// By partition.
    ids: Vec<TransactionalId>,
    started: Instant,
    start_ms: u64,
    pub(super) state: Mutex<State>,
}

pub(super) struct State {
    pub(super) report: Report,
    /// Every broker seen so far, and the leaders with the highest epochs.
    pub(super) topology: Topology,
    /// The error that ends the probe.
    pub(super) fatal: Option<ClusterError>,
    /// Messages for the main thread to print.
    pub(super) warnings: Vec<String>,
    /// When each busy broker's current poll began.
    pending: BTreeMap<i32, u64>,
}

impl<'a> Poller<'a> {
    pub(super) fn new(client: &'a Client, topology: Topology, id_prefix: &str, interval: Duration) -> Self {
        let (count, start_ms) = (topology.leaders.len(), now_ms().unsigned_abs());
        let report = Report {
            cluster_id: topology.cluster_id.clone(),
            start_ms,
            interval_ms: interval.as_millis() as u64,
            partitions: (0..count).map(|partition| Partition { partition, ..Partition::default() }).collect(),
            ..Report::default()
        };
        let state = Mutex::new(State {
            report,
            topology,
            fatal: None,
            warnings: Vec::new(),
            pending: BTreeMap::new(),
        });
        Self { client, interval, started: Instant::now(), ids: probe_ids(id_prefix, count), start_ms, state }
    }

    /// Unix time in ms that never jumps.
    pub(super) fn now_ms(&self) -> u64 {
        self.start_ms + self.started.elapsed().as_millis() as u64
    }

    /// Polls one broker until the client is cancelled.
    pub(super) fn run(&self, id: i32) {
        let mut broker = self.client.broker("");
        let (mut refreshed, mut has_answered, mut has_warned) = (Instant::now(), false, false);
        while !self.client.cancel.is_cancelled() {
            let started = Instant::now();
            let mut state = self.state.lock();
            if broker.address() != state.topology.brokers[&id] {
                broker = self.client.broker(&state.topology.brokers[&id]);
            }
            let refreshes = refreshed.elapsed() >= METADATA_INTERVAL
                || state.report.partitions.iter().any(|p| p.open.is_some());
            state.pending.insert(id, self.now_ms());
            drop(state);
            refreshed = if refreshes { started } else { refreshed };
            let result = self.poll(id, &mut broker, refreshes);
            let mut state = self.state.lock();
            state.pending.remove(&id);
            match result {
                Ok(has_sent) => has_answered |= has_sent,
                Err(_) if self.client.cancel.is_cancelled() => {}
                // Later ones count as outages: a restarting broker may reject credentials that it has not loaded yet.
                Err(error @ ClusterError::Fatal(_)) if !has_answered => state.fatal = Some(error),
                Err(error) => {
                    tracing::debug!(id, ?error, "poll failed");
                    if !has_warned && (!has_answered || matches!(error, ClusterError::Fatal(_))) {
                        has_warned = true;
                        state.warnings.push(format!("broker {id}, advertised as {error}"));
                    }
                    state.fail_broker(id, self.now_ms(), Cause::Disconnected);
                }
            }
            drop(state);
            self.client.sleep(self.interval.saturating_sub(started.elapsed()));
        }
    }

    /// Returns whether a request was sent.
    fn poll(&self, id: i32, broker: &mut Broker<'_>, refreshes: bool) -> Result<bool, ClusterError> {
        if refreshes {
            let topology = Topology::fetch(broker)?;
            self.state.lock().merge(topology);
        }
        let asked = self.state.lock().led_by(id);
        if asked.is_empty() {
            return Ok(refreshes);
        }
        let ids = asked.iter().map(|&partition| self.ids[partition].clone()).collect();
        let response =
            broker.call(&DescribeTransactionsRequest::default().with_transactional_ids(ids), 0..=0)?;
        let mut state = self.state.lock();
        state.pending.remove(&id);
        for partition in asked {
            match cause(&response, &self.ids[partition]) {
                _ if state.topology.leaders[partition].id != id => {}
                Ok(cause) => state.report.observe(partition, self.now_ms(), cause.map_or(Ok(id), Err)),
                Err(error) => {
                    let (address, asked) = (broker.address(), self.ids[partition].as_str());
                    state.fatal =
                        Some(error.map(|text| format!("{address}: cannot describe {asked}: {text}")));
                }
            }
        }
        Ok(true)
    }
}

impl State {
    /// Records the failures that no response reports: offline partitions and silent brokers.
    pub(super) fn tick(&mut self, now_ms: u64) {
        for (partition, leader) in self.topology.leaders.iter().enumerate() {
            if !self.topology.brokers.contains_key(&leader.id) {
                self.report.observe(partition, now_ms, Err(Cause::NotAvailable));
            } else if let Some(&since) =
                self.pending.get(&leader.id).filter(|since| **since + NO_RESPONSE_MS <= now_ms)
            {
                self.report.observe(partition, since, Err(Cause::NoResponse));
            }
        }
    }

    fn led_by(&self, id: i32) -> Vec<usize> {
        (0..self.topology.leaders.len())
            .filter(|&partition| self.topology.leaders[partition].id == id)
            .collect()
    }

    fn fail_broker(&mut self, id: i32, at_ms: u64, cause: Cause) {
        self.led_by(id).into_iter().for_each(|partition| self.report.observe(partition, at_ms, Err(cause)));
    }

    /// Brokers learn of an election at different times, so the highest leader epoch wins.
    fn merge(&mut self, found: Topology) {
        let known = &mut self.topology;
        if (found.topic_id, found.leaders.len()) != (known.topic_id, known.leaders.len()) {
            let reason =
                "the id or partition count of __transaction_state has changed; start the probe again";
            self.fatal = Some(ClusterError::Fatal(reason.to_owned()));
            return;
        }
        known.brokers.extend(found.brokers);
        for (known, found) in
            known.leaders.iter_mut().zip(found.leaders).filter(|(known, found)| found.epoch >= known.epoch)
        {
            *known = found;
        }
    }
}

/// Returns `None` if the coordinator of `id` is serving.
fn cause(
    response: &DescribeTransactionsResponse,
    id: &TransactionalId,
) -> Result<Option<Cause>, ClusterError> {
    let found = response.transaction_states.iter().find(|state| state.transactional_id == *id);
    let code = found.ok_or_else(|| ClusterError::Fatal("the response omits it".to_owned()))?.error_code;
    match ResponseError::try_from_code(code) {
        Some(ResponseError::CoordinatorLoadInProgress) => Ok(Some(Cause::Loading)),
        Some(ResponseError::NotCoordinator) => Ok(Some(Cause::NotCoordinator)),
        Some(ResponseError::TransactionalIdNotFound) => Ok(None),
        Some(error) if error.is_retriable() => Ok(Some(Cause::NotAvailable)),
        _ => ClusterError::check(code).map(|()| None),
    }
}

/// Returns an id that hashes to each partition.
fn probe_ids(prefix: &str, partitions: usize) -> Vec<TransactionalId> {
    let count = NonZero::new(partitions as u32).unwrap_or(NonZero::<u32>::MIN);
    let mut ids = BTreeMap::new();
    let mut number = 0u64;
    while ids.len() < partitions {
        // Short suffixes would miss partitions if their count is a multiple of 31, the base of Java's hash.
        number = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let id = format!("{prefix}{number:016x}");
        ids.entry(partition_for(id.as_bytes(), count)).or_insert(id);
    }
    ids.into_values().map(|id| TransactionalId(id.into())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_partition_gets_an_id() {
        for count in [1, 31, 50, 961] {
            let ids = probe_ids("p-", count as usize);
            assert!(
                ids.iter()
                    .map(|id| partition_for(id.as_bytes(), NonZero::new(count).unwrap()))
                    .eq(0..count as i32)
            );
        }
    }
}
