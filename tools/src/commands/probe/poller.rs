//! Polls the coordinators.
//!
//! A *link* is one coordinator of one broker. Each link has a thread and a connection, so that a link that hangs delays no
//! other. The thread asks about each partition that the broker leads.
//!
//! Here a partition is an index into the topology, which can have both topics. With [`Names`], each named id takes the
//! place of a partition.
//!
//! Only a broker's own errors and silence open a window. Throttling, a handshake that succeeds and a pause of this
//! process leave its partitions unobserved instead.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kafka_protocol::messages::FetchRequest;
use kafka_protocol::protocol::StrBytes;
use parking_lot::Mutex;

use super::elections::Elections;
use super::loading::{LoadProgress, LoadWatch};
use super::names::Names;
use super::question::{Answer, ask, previous_epochs, probe_ids};
use super::windows::{Cause, DELAY_MS_MAX, Partition, ProbeReport, Subject, USUAL_MIN_ISR};
use crate::cluster::{Broker, Client, ClusterError, Leader, Topology, Wait};
use crate::input::coordinator::Coordinator;
use crate::output::text::now_ms;

/// The interval between metadata requests while every coordinator answers.
pub(super) const METADATA_INTERVAL: Duration = Duration::from_secs(5);
/// A longer handshake counts as no response. Kafka's clients have the same `socket.connection.setup.timeout.ms`.
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);

pub(super) struct Poller<'a> {
    client: &'a Client,
    settings: PollSettings<'a>,
    pub(super) state: Mutex<PollerState>,
}

/// What to poll, and how.
#[derive(Clone, Copy)]
pub(super) struct PollSettings<'a> {
    pub(super) names: Option<&'a Names>,
    pub(super) id_prefix: &'a str,
    pub(super) interval: Duration,
    /// Whether the probe is a gate. Every poll then also fetches the metadata, and loads are timed.
    pub(super) is_gate: bool,
    /// Whether a broker that refuses the connection from the start is an outage, and not the end of the probe.
    pub(super) is_exporter: bool,
}

pub(super) struct PollerState {
    pub(super) report: ProbeReport,
    /// Every broker seen so far, and the leaders with the highest epochs.
    pub(super) topology: Topology,
    /// Whether the partitions are named ids.
    pub(super) is_named: bool,
    pub(super) links: BTreeMap<LinkId, Link>,
    /// The error that ends the probe.
    pub(super) fatal: Option<ClusterError>,
    /// Messages for the main thread to print.
    pub(super) warnings: Vec<String>,
    /// Why the clients of the coordinator that is not watched cannot work.
    pub(super) creation_obstacle: Option<String>,
    /// The warnings that are given only once.
    warned: BTreeSet<String>,
    /// The id to ask about, by partition.
    ids: Vec<StrBytes>,
    /// The history of each partition of the group coordinator. The transaction coordinator checks the epoch of a load.
    elections: BTreeMap<usize, Elections>,
    started: Instant,
}

/// A node id, and one of that broker's coordinators.
pub(super) type LinkId = (i32, Coordinator);

/// The state of the connection to a coordinator.
#[derive(Default)]
pub(super) struct Link {
    /// When the last request was answered, or `None` if it failed.
    pub(super) answered_ms: Option<u64>,
    /// Whether the last request failed for want of a login.
    pub(super) lacks_credentials: bool,
    /// The wait of the request in flight.
    wait: Arc<Mutex<Wait>>,
    /// The broker's `min.insync.replicas` for the coordinator's topic, if it could be read.
    min_isr: Option<usize>,
    min_isr_read: Option<Instant>,
    /// Whether the broker applies `min_isr` even to a partition with fewer replicas, as Kafka did before 3.7.
    is_min_isr_strict: bool,
    /// The coordinator's load, which only a gate follows.
    load: LoadWatch,
}

impl<'a> Poller<'a> {
    pub(super) fn new(client: &'a Client, topology: &Topology, settings: PollSettings<'a>) -> Self {
        let report = ProbeReport {
            cluster_id: topology.cluster_id.clone(),
            bootstrap_server: client.bootstrap.join(","),
            start_ms: now_ms().unsigned_abs(),
            interval_ms: settings.interval.as_millis() as u64,
            ..ProbeReport::default()
        };
        let state = PollerState {
            report,
            topology: Topology {
                topics: Vec::new(),
                leaders: Vec::new(),
                replicas: Vec::new(),
                ..topology.clone()
            },
            is_named: settings.names.is_some(),
            links: BTreeMap::new(),
            fatal: None,
            warnings: Vec::new(),
            creation_obstacle: None,
            warned: BTreeSet::new(),
            ids: Vec::new(),
            elections: BTreeMap::new(),
            started: Instant::now(),
        };

        let poller = Self { client, settings, state: Mutex::new(state) };
        poller.watch(topology);
        poller
    }

    /// Adds the brokers and coordinators that are not watched yet. The other partitions keep their indexes.
    pub(super) fn watch(&self, found: &Topology) {
        let mut state = self.state.lock();
        state.topology.brokers.extend(found.brokers.clone());
        let mut end = 0;
        for topic in &found.topics {
            let range = end..end + topic.partitions;
            end = range.end;
            if state.report.has(topic.coordinator) {
                continue;
            }

            let ids = match self.settings.names {
                Some(names) => names.ids(topic.coordinator),
                None => probe_ids(self.settings.id_prefix, topic.partitions),
            };
            for (number, id) in ids.iter().enumerate() {
                let subject =
                    if state.is_named { Subject::Name(id.to_string()) } else { Subject::Partition(number) };
                if topic.coordinator == Coordinator::Group {
                    let index = state.report.partitions.len();
                    state
                        .elections
                        .entry(index)
                        .or_default()
                        .count_from(found.leaders[range.start + number].epoch);
                }
                state.report.partitions.push(Partition {
                    topic: topic.coordinator,
                    subject,
                    ..Partition::default()
                });
            }

            state.ids.extend(ids);
            state.topology.topics.push(*topic);
            state.topology.leaders.extend_from_slice(&found.leaders[range.clone()]);
            state.topology.replicas.extend_from_slice(&found.replicas[range]);
        }
        state.observe_offline();
    }

    /// Polls one coordinator until the client is cancelled.
    pub(super) fn run(&self, link @ (id, _): LinkId) {
        let mut broker = self.client.broker("");
        let mut refreshed: Option<Instant> = None;
        let mut has_answered = false;
        let mut has_warned = false;

        while !self.client.cancel.is_cancelled() {
            let started = Instant::now();
            let mut state = self.state.lock();
            if broker.address() != state.topology.brokers[&id] {
                broker = self.client.broker(&state.topology.brokers[&id]);
                state.links.entry(link).or_default().wait = broker.wait();
            }
            let refreshes = self.settings.is_gate
                || refreshed.is_none_or(|at| at.elapsed() >= METADATA_INTERVAL)
                || state.suspects_an_election();
            drop(state);
            refreshed = if refreshes { Some(started) } else { refreshed };

            let was_logged_out = broker.lacks_credentials();
            let result = self.poll(link, &mut broker, refreshes);
            let mut state = self.state.lock();
            state.links.entry(link).or_default().lacks_credentials = broker.lacks_credentials();
            match result {
                Ok(has_sent) => has_answered |= has_sent,
                Err(_) if self.client.cancel.is_cancelled() => return,
                // A fatal error after the first answer counts as an outage: a restarting broker may reject credentials that it has not loaded yet.
                Err(error @ ClusterError::Fatal(_)) if !has_answered && !self.settings.is_exporter => {
                    state.fatal = Some(error)
                }
                // The broker was not asked, so this time is unobserved, and not a window.
                Err(error) if broker.lacks_credentials() => {
                    if !was_logged_out {
                        state
                            .warnings
                            .push(format!("{error}; broker {id} is unobserved until the login works again"));
                    }
                    state.end_request(link, None);
                }
                Err(error) => {
                    tracing::debug!(id, ?error, "poll failed");
                    if !has_warned && (!has_answered || matches!(error, ClusterError::Fatal(_))) {
                        has_warned = true;
                        state.warnings.push(error.advertised_by(id).to_string());
                    }
                    state.fail(link);
                }
            }
            state.observe_offline();
            drop(state);
            self.client.sleep(self.settings.interval.saturating_sub(started.elapsed()));
        }
    }

    /// Asks about each partition of a link once, after fetching the metadata if it `refreshes`. Returns whether a request
    /// was sent.
    fn poll(
        &self,
        link @ (id, coordinator): LinkId,
        broker: &mut Broker<'_>,
        refreshes: bool,
    ) -> Result<bool, ClusterError> {
        if refreshes {
            let topology = match self.settings.names {
                Some(names) => names.locate(broker, &[coordinator]),
                None => Topology::fetch(broker, &[coordinator]),
            };
            let topology = match topology {
                // This broker has not learnt of a new topic yet.
                Err(ClusterError::Absent(_)) => None,
                topology => Some(topology?),
            };
            let mut state = self.state.lock();
            state.answer(link);
            if let Some(topology) = topology {
                state.merge(link, topology);
            }
        }
        let state = self.state.lock();
        let asked = state.led_by(link);
        let ids: Vec<_> = asked.iter().map(|&partition| state.ids[partition].clone()).collect();
        let reads_min_isr = state.needs_min_isr(link, &asked);
        drop(state);

        if asked.is_empty() {
            self.follow_load(link, broker, &[]);
            return Ok(refreshes);
        }
        if reads_min_isr {
            self.read_min_isr(link, broker)?;
        }

        let response = ask(broker, coordinator, ids.iter().cloned())?;
        let mut state = self.state.lock();
        let now_ms = state.answer(link);
        if u128::try_from(response.throttle_time_ms).is_ok_and(|ms| ms > self.settings.interval.as_millis()) {
            state.warn_once(format!(
                "broker {id} throttles the probe, which may miss short windows; raise the client's request_percentage quota"
            ));
        }

        let unexplained = state.loads_without_history(&asked, &response);
        let mut answers = Vec::new();
        for (partition, asked) in asked.into_iter().zip(&ids) {
            match response.cause(asked) {
                _ if state.topology.leaders[partition].id != id => {}
                Ok(cause) => {
                    if let Subject::Partition(number) = state.report.partitions[partition].subject {
                        answers.push((number as i32, cause));
                    }
                    state.follow_elections(partition, cause, now_ms);
                    let cause = cause.or(state.check_isr(partition));
                    state.report.observe(partition, now_ms, cause.map_or(Ok(id), Err));
                }
                Err(error) => {
                    let address = broker.address();
                    let asked = asked.as_str();
                    state.fatal =
                        Some(error.map(|text| format!("{address}: cannot describe {asked}: {text}")));
                }
            }
        }
        drop(state);

        self.follow_load(link, broker, &answers);
        self.read_missed_elections(link, broker, &unexplained);
        Ok(true)
    }

    /// Times a coordinator's load for a gate. `answers` has the number of each partition, and why it is not served.
    fn follow_load(
        &self,
        link @ (_, coordinator): LinkId,
        broker: &mut Broker<'_>,
        answers: &[(i32, Option<Cause>)],
    ) {
        if !self.settings.is_gate {
            return;
        }
        let mut state = self.state.lock();
        let now_ms = state.now_ms();
        let needs_sizes = state.links.entry(link).or_default().load.observe(now_ms, answers);
        drop(state);
        if !needs_sizes {
            return;
        }

        // Without the sizes, which need DESCRIBE on the cluster, the estimate counts partitions.
        let numbers: Vec<_> = answers.iter().map(|(number, _)| *number).collect();
        let bytes = broker.partition_sizes(coordinator.topic(), &numbers).unwrap_or_default();
        if broker.is_connected() {
            let mut state = self.state.lock();
            state.answer(link);
            state.links.entry(link).or_default().load.bytes = bytes;
        }
    }

    /// Counts the elections since each partition's last write, for loads that the probe found running. `loads` has the numbers
    /// of the partitions, with their leader epochs.
    fn read_missed_elections(&self, link: LinkId, broker: &mut Broker<'_>, loads: &[(i32, i32)]) {
        if loads.is_empty() {
            return;
        }
        let epochs = match previous_epochs(broker, loads) {
            Ok(epochs) => epochs,
            Err(error) => return tracing::debug!(%error, "cannot read the previous leader epochs"),
        };
        let state = self.state.lock();
        let numbered = state.elections.keys().zip(0..);
        let led: Vec<i32> =
            numbered.filter(|(index, _)| state.link(**index) == link).map(|(_, number)| number).collect();
        drop(state);

        let sizes = broker.partition_sizes(Coordinator::Group.topic(), &led).ok();
        let bytes = sizes.map(|sizes| sizes.into_values().fold(0, u64::saturating_add));
        let mut state = self.state.lock();
        state.answer(link);
        for (elections, number) in state.elections.values_mut().zip(0..) {
            if let Some(epoch) = epochs.get(&number) {
                elections.count_from(*epoch);
                elections.missed_start(bytes);
            }
        }
    }

    /// Reads `min.insync.replicas` from the leader, because a broker's own default applies if the topic has no value.
    fn read_min_isr(
        &self,
        id @ (_, coordinator): LinkId,
        broker: &mut Broker<'_>,
    ) -> Result<(), ClusterError> {
        let configs = broker.topic_configs(coordinator.topic());
        // Kafka 4 has removed `message.format.version`, and 3.7 has added version 16 of Fetch.
        let is_before_3_7 =
            configs.as_ref().is_ok_and(|configs| configs.contains_key("message.format.version"))
                && !broker.supports::<FetchRequest>(16..=16)?;
        let mut state = self.state.lock();
        let link = state.links.entry(id).or_default();
        link.min_isr_read = Some(Instant::now());
        match configs {
            Ok(configs) => {
                link.min_isr = configs.get("min.insync.replicas").and_then(|text| text.parse().ok());
                link.is_min_isr_strict = is_before_3_7;
            }
            Err(error) if !broker.is_connected() => return Err(error),
            Err(error) => tracing::debug!(%error, "cannot read min.insync.replicas"),
        }
        state.answer(id);
        Ok(())
    }
}

impl PollerState {
    /// Unix time in ms that never jumps.
    pub(super) fn now_ms(&self) -> u64 {
        self.time_ms(Instant::now())
    }

    pub(super) fn snapshot(&mut self) -> ProbeReport {
        self.report.snapshot(self.now_ms())
    }

    /// The load that is expected to end last, if a coordinator that answers is loading.
    pub(super) fn slowest_load(&self) -> Option<LoadProgress> {
        let now_ms = self.now_ms();
        let answering = self.links.iter().filter(|(_, link)| link.answered_ms.is_some());
        let loads = answering.filter_map(|(&(broker, of), link)| link.load.open_load(broker, of, now_ms));
        loads.map(|load| load.progress()).max_by(|a, b| a.seconds_left().total_cmp(&b.seconds_left()))
    }

    /// Records the brokers that leave a request unanswered.
    pub(super) fn observe_silent_brokers(&mut self) {
        (0..self.topology.leaders.len()).for_each(|partition| self.observe_silence(partition));
    }

    fn time_ms(&self, at: Instant) -> u64 {
        self.report.start_ms + at.duration_since(self.started).as_millis() as u64
    }

    fn link(&self, partition: usize) -> LinkId {
        (self.topology.leaders[partition].id, self.report.partitions[partition].topic)
    }

    /// The wait for a partition's coordinator.
    fn wait(&self, partition: usize) -> Wait {
        self.links.get(&self.link(partition)).map(|link| *link.wait.lock()).unwrap_or_default()
    }

    /// The period in which a broker has been silent, if that is too long.
    fn silence(&self, wait: Wait) -> Option<(u64, u64)> {
        let to_ms = self.time_ms(wait.silent_at?);
        let length_ms = wait.silence.as_millis() as u64;
        (length_ms >= DELAY_MS_MAX)
            .then(|| (to_ms.saturating_sub(length_ms).max(self.report.start_ms), to_ms))
    }

    fn observe_silence(&mut self, partition: usize) {
        let wait = self.wait(partition);
        if let Some(period) =
            self.silence(wait).filter(|_| !wait.is_connecting || wait.silence >= HANDSHAKE_MAX)
        {
            self.report.observe_period(partition, period, Cause::NoResponse);
        }
    }

    fn observe_offline(&mut self) {
        let now_ms = self.now_ms();
        for (partition, leader) in self.topology.leaders.iter().enumerate() {
            if !self.topology.brokers.contains_key(&leader.id) {
                self.report.observe(partition, now_ms, Err(Cause::NotAvailable));
            }
        }
    }

    /// The number and leader epoch of each group partition that is loading at its first response, after more than one election.
    fn loads_without_history(&self, asked: &[usize], response: &Answer) -> Vec<(i32, i32)> {
        let mut loads = Vec::new();
        for &partition in asked {
            let epoch = self.topology.leaders[partition].epoch;
            if let Subject::Partition(number) = self.report.partitions[partition].subject
                && epoch > 1
                && self.elections.get(&partition).is_some_and(Elections::lacks_history)
                && matches!(response.cause(&self.ids[partition]), Ok(Some(Cause::Loading)))
            {
                loads.push((number as i32, epoch));
            }
        }
        loads
    }

    /// Marks a group partition's window as uncertain if the response that ends it may be premature.
    fn follow_elections(&mut self, partition: usize, cause: Option<Cause>, now_ms: u64) {
        let Some(elections) = self.elections.get_mut(&partition) else { return };
        let leader = self.topology.leaders[partition];
        match cause {
            Some(Cause::Loading) => elections.loading(leader, now_ms),
            Some(_) => {}
            None => {
                if let Some(doubt_ms) = elections.answered(leader, now_ms) {
                    self.report.distrust(partition, doubt_ms);
                }
            }
        }
    }

    fn suspects_an_election(&self) -> bool {
        self.report.partitions.iter().any(|partition| partition.open.is_some())
            || self.links.values().any(|link| self.silence(*link.wait.lock()).is_some())
    }

    /// Ends a request that a broker has answered, and returns the time.
    fn answer(&mut self, id: LinkId) -> u64 {
        self.led_by(id).into_iter().for_each(|partition| self.observe_silence(partition));
        let now_ms = self.now_ms();
        self.end_request(id, Some(now_ms));
        now_ms
    }

    /// Ends a request that has failed. The broker was unavailable while it was silent, even during a handshake.
    fn fail(&mut self, id: LinkId) {
        let now_ms = self.now_ms();
        for partition in self.led_by(id) {
            self.observe_silence(partition);
            if let Some(period) = self.silence(self.wait(partition)) {
                self.report.observe_period(partition, period, Cause::Disconnected);
            }
            self.report.observe(partition, now_ms, Err(Cause::Disconnected));
        }
        self.end_request(id, None);
    }

    fn end_request(&mut self, id: LinkId, answered_ms: Option<u64>) {
        let link = self.links.entry(id).or_default();
        link.answered_ms = answered_ms;
        *link.wait.lock() = Wait::default();
    }

    pub(super) fn warn_once(&mut self, warning: String) {
        if self.warned.insert(warning.clone()) {
            self.warnings.push(warning);
        }
    }

    /// `min.insync.replicas` is read once, and again only while it matters, because brokers log each denied request.
    fn needs_min_isr(&self, id: LinkId, partitions: &[usize]) -> bool {
        let mut replicas = partitions.iter().map(|&partition| &self.topology.replicas[partition]);
        match self.links.get(&id).and_then(|link| link.min_isr_read) {
            None => replicas.any(|of| !of.assigned.is_empty()),
            Some(at) if at.elapsed() < METADATA_INTERVAL => false,
            Some(_) => {
                replicas.any(|of| of.in_sync.len() < of.assigned.len())
                    || partitions.iter().any(|&partition| self.report.partitions[partition].open.is_some())
            }
        }
    }

    /// Returns a cause if a partition's ISR is known to be too small for writes, and warns if it may be.
    fn check_isr(&mut self, partition: usize) -> Option<Cause> {
        let link = self.links.get(&self.link(partition))?;
        let min_isr = link.min_isr;
        let replicas = &self.topology.replicas[partition];
        let required = min_isr.unwrap_or(USUAL_MIN_ISR);
        let is_below = replicas.is_below(required)
            || link.is_min_isr_strict && (1..required).contains(&replicas.assigned.len());
        let state = &mut self.report.partitions[partition];
        state.min_isr = min_isr;
        state.writes_in_doubt = is_below && min_isr.is_none();

        let topic = state.topic.topic();
        match min_isr {
            Some(_) if is_below => return Some(Cause::NotEnoughReplicas),
            None if is_below => self.warn_once(format!(
                "only the leader of a partition of {topic} is in sync, so writes may fail unnoticed; grant \
                 DESCRIBE_CONFIGS on the topic, to check min.insync.replicas"
            )),
            _ => {}
        }
        None
    }

    fn led_by(&self, id: LinkId) -> Vec<usize> {
        (0..self.topology.leaders.len()).filter(|&partition| self.link(partition) == id).collect()
    }

    /// Adds one broker's metadata to the topology.
    ///
    /// Brokers learn of an election at different times, so the highest leader epoch wins. The ISR can change within
    /// an epoch, so the leader's view of the ISR wins.
    fn merge(&mut self, (from, coordinator): LinkId, found: Topology) {
        if let Some(topic) = found.topics.iter().find(|topic| !self.topology.topics.contains(topic)) {
            let reason = format!(
                "the id or partition count of {} has changed; start the probe again",
                topic.coordinator.topic()
            );
            self.fatal = Some(ClusterError::Fatal(reason));
            return;
        }

        self.topology.brokers.extend(found.brokers);
        let first = self.topology.partitions().take_while(|(of, _)| *of != coordinator).count();
        for (partition, (leader, replicas)) in (first..).zip(found.leaders.into_iter().zip(found.replicas)) {
            let known = self.topology.leaders[partition];
            let leader = if self.is_named { self.with_epoch(partition, leader, from) } else { leader };
            if leader.epoch < known.epoch {
                continue;
            }

            if leader.id != known.id {
                self.observe_deposed(partition);
            }
            if leader.epoch > known.epoch && leader.id >= 0 {
                let now_ms = self.now_ms();
                self.elections.entry(partition).and_modify(|elections| elections.elected(now_ms));
            }
            if leader.epoch > known.epoch || leader.id == from {
                self.topology.replicas[partition] = replicas;
            }
            self.topology.leaders[partition] = leader;
        }
    }

    /// FindCoordinator gives no epoch that would reveal a stale answer. So, like a client, the probe stays with a
    /// coordinator until that fails or names another, and counts the changes itself.
    fn with_epoch(&self, partition: usize, found: Leader, from: i32) -> Leader {
        let known = self.topology.leaders[partition];
        let is_failing = self.report.partitions[partition].open.is_some();
        if found.id != known.id && (is_failing || from == known.id) {
            Leader { id: found.id, epoch: known.epoch.saturating_add(1) }
        } else {
            known
        }
    }

    /// A leader that is replaced while the probe is still trying to connect to it was down, not slow.
    fn observe_deposed(&mut self, partition: usize) {
        self.observe_silence(partition);
        let wait = self.wait(partition);
        let state = &self.report.partitions[partition];
        let open = state.open.as_ref().map(|_| (state.observed_ms, self.now_ms()));
        if let Some(period) = open.or_else(|| self.silence(wait)).filter(|_| wait.is_connecting) {
            self.report.observe_period(partition, period, Cause::Disconnected);
        }
    }
}
