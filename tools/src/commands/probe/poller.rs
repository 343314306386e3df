//! Polls the coordinators.
//!
//! A *link* is one coordinator of one broker. Each link has a thread and a connection, so that a link that hangs delays
//! no other. The thread asks about each partition that the broker leads.
//!
//! Here a `partition` is an index into the topology, which can have both topics. Its `number` is the one that Kafka
//! gives it within its topic. With [`Names`], each named id takes the place of a partition.
//!
//! Only a broker's own errors and silence open a [window](super::command). Throttling, a handshake that succeeds and a
//! pause of this process leave its partitions *unobserved* instead.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kafka_protocol::messages::FetchRequest;
use kafka_protocol::protocol::StrBytes;
use parking_lot::Mutex;

use super::elections::{Elections, MissedLoad, ONE_READ_BYTES, PartitionHistory};
use super::last_commit;
use super::names::Names;
use super::windows::{DELAY_MS_MAX, Partition, ProbeReport, Subject, USUAL_MIN_ISR};
use crate::cluster::{Broker, Client, ClusterError, Leader, Topology, Wait};
use crate::diagnosis::loading::{LoadProgress, LoadWatch, Sizes};
use crate::diagnosis::question::{Answer, Cause, ask, previous_epochs, probe_ids};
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
    /// Whether the probe is a gate, which waits for the state in `--wait-for`. Every poll then also fetches the
    /// metadata, and loads are timed.
    pub(super) is_gate: bool,
    /// Whether the probe exports metrics. If so, a broker that rejects the probe from the start counts as an outage,
    /// and does not end the probe.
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
    /// Why Kafka cannot create the topic of a coordinator that does not exist yet.
    pub(super) creation_obstacle: Option<String>,
    /// Whether a large group partition became ready without a check of its [`last_commit`].
    pub(super) has_unchecked_load: bool,
    /// The warnings that are given only once.
    warned: BTreeSet<String>,
    /// The id to ask about, by partition.
    ids: Vec<StrBytes>,
    /// The election history of each partition of the group coordinator, which can answer before it has loaded. The
    /// transaction coordinator needs none, because it checks the epoch of a load.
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
    /// How long the request in flight has waited. The link's thread updates it, and the other threads read it.
    wait: Arc<Mutex<Wait>>,
    /// The broker's `min.insync.replicas` for the coordinator's topic, if it could be read.
    min_isr: Option<usize>,
    /// When the probe last tried to read `min_isr`.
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
            has_unchecked_load: false,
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
        // `found` lists the partitions of its topics one after the other. `range` has the indexes of one topic.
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
                    state.elections.insert(index, Elections::new(found.leaders[range.start + number]));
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
        let mut refreshed_at: Option<Instant> = None;
        let mut has_answered = false;
        let mut has_warned = false;

        while !self.client.cancel.is_cancelled() {
            let started = Instant::now();
            let mut state = self.state.lock();
            // The address differs in the first round, and after the broker has moved.
            if broker.address() != state.topology.brokers[&id] {
                broker = self.client.broker(&state.topology.brokers[&id]);
                state.links.entry(link).or_default().wait = broker.wait();
            }
            let is_refresh_due = self.settings.is_gate
                || refreshed_at.is_none_or(|at| at.elapsed() >= METADATA_INTERVAL)
                || state.suspects_an_election();
            drop(state);
            if is_refresh_due {
                refreshed_at = Some(started);
            }

            let was_logged_out = broker.lacks_credentials();
            let result = self.poll(link, &mut broker, is_refresh_due);
            let mut state = self.state.lock();
            state.links.entry(link).or_default().lacks_credentials = broker.lacks_credentials();
            match result {
                Ok(has_sent) => has_answered |= has_sent,
                Err(_) if self.client.cancel.is_cancelled() => return,
                // A fatal error ends the probe only before the first answer. Later it counts as an outage, because a
                // restarting broker may reject credentials that it has not loaded yet.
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
                    // An outage of a broker that has answered before needs no warning, because it shows as a window.
                    let may_be_misconfigured = !has_answered || matches!(error, ClusterError::Fatal(_));
                    if may_be_misconfigured && !has_warned {
                        has_warned = true;
                        state.warnings.push(error.advertised_by(id).to_string());
                    }
                    state.record_failure(link);
                }
            }
            state.observe_offline();
            drop(state);
            self.client.sleep(self.settings.interval.saturating_sub(started.elapsed()));
        }
    }

    /// Asks about each partition of a link once, after fetching the metadata if that is due. Returns whether a request
    /// was sent.
    fn poll(
        &self,
        link @ (id, coordinator): LinkId,
        broker: &mut Broker<'_>,
        is_refresh_due: bool,
    ) -> Result<bool, ClusterError> {
        if is_refresh_due {
            self.refresh_metadata(link, broker)?;
        }

        let state = self.state.lock();
        let asked = state.led_by(link);
        let ids: Vec<_> = asked.iter().map(|&partition| state.ids[partition].clone()).collect();
        let reads_min_isr = state.needs_min_isr(link, &asked);
        drop(state);

        if asked.is_empty() {
            self.follow_load(link, broker, &[]);
            return Ok(is_refresh_due);
        }
        if reads_min_isr {
            self.read_min_isr(link, broker)?;
        }

        let response = ask(broker, coordinator, ids.iter().cloned())?;
        let premature = self.premature_answers(link, broker, &asked, &response);
        let mut state = self.state.lock();
        let now_ms = state.record_answer(link);
        if u128::try_from(response.throttle_time_ms).is_ok_and(|ms| ms > self.settings.interval.as_millis()) {
            state.warn_once(format!(
                "broker {id} throttles the probe, which may miss short windows; raise the client's request_percentage quota"
            ));
        }

        let loads_without_history = state.loads_without_history(&asked, &response);
        let mut answers = Vec::new();
        for (partition, asked_id) in asked.into_iter().zip(&ids) {
            // Another thread may have learnt of a new leader while the request was in flight.
            if state.topology.leaders[partition].id != id {
                continue;
            }
            match response.cause(asked_id) {
                Ok(cause) => {
                    let cause = if premature.contains(&partition) { Some(Cause::Loading) } else { cause };
                    if let Subject::Partition(number) = state.report.partitions[partition].subject {
                        answers.push((number as i32, cause));
                    }
                    state.record_result(partition, cause, now_ms);
                }
                Err(error) => {
                    let address = broker.address();
                    let asked_id = asked_id.as_str();
                    state.fatal =
                        Some(error.map(|text| format!("{address}: cannot describe {asked_id}: {text}")));
                }
            }
        }
        drop(state);

        self.follow_load(link, broker, &answers);
        self.read_missed_elections(link, broker, &loads_without_history);
        Ok(true)
    }

    /// Finds the large group partitions that seem to have finished a load, but lack their [`last_commit`].
    fn premature_answers(
        &self,
        link @ (_, coordinator): LinkId,
        broker: &mut Broker<'_>,
        asked: &[usize],
        response: &Answer,
    ) -> Vec<usize> {
        let mut state = self.state.lock();
        // Only a gate follows the loads. A fetch would also delay the polls by which any other probe times its windows.
        if !self.settings.is_gate {
            state.skip_last_commits(asked);
            return Vec::new();
        }

        let (Coordinator::Group, Some(Link { load, .. }), Some(count)) =
            (coordinator, state.links.get(&link), NonZero::new(state.elections.len() as u32))
        else {
            return Vec::new();
        };
        let pending = load.pending();
        let mut newly_ready = Vec::new();
        for &partition in asked {
            let Subject::Partition(number) = state.report.partitions[partition].subject else { continue };
            let number = number as i32;
            let may_be_large = load.sizes.bytes([&number]).is_none_or(|bytes| bytes > ONE_READ_BYTES);
            if may_be_large
                && pending.contains(&number)
                && matches!(response.cause(&state.ids[partition]), Ok(None))
            {
                newly_ready.push((partition, number));
            }
        }
        drop(state);

        let mut premature = Vec::new();
        for (partition, number) in newly_ready {
            match last_commit::is_missing(broker, number, count) {
                Some(false) => {}
                Some(true) => {
                    let warning = format!("__consumer_offsets-{number} {}", last_commit::MISSING_WARNING);
                    self.state.lock().warn_once(warning);
                    premature.push(partition);
                }
                None => {
                    let mut state = self.state.lock();
                    state.has_unchecked_load = true;
                    state.skip_last_commits(&[partition]);
                }
            }
        }
        premature
    }

    /// Fetches a broker's view of the leaders, and merges it into the topology.
    fn refresh_metadata(
        &self,
        link @ (_, coordinator): LinkId,
        broker: &mut Broker<'_>,
    ) -> Result<(), ClusterError> {
        let fetched = match self.settings.names {
            Some(names) => names.locate(broker, &[coordinator]),
            None => Topology::fetch(broker, &[coordinator]),
        };
        let topology = match fetched {
            Ok(topology) => Some(topology),
            // This broker has not learnt of a new topic yet.
            Err(ClusterError::Absent(_)) => None,
            Err(error) => return Err(error),
        };

        let mut state = self.state.lock();
        state.record_answer(link);
        if let Some(topology) = topology {
            state.merge(link, topology);
        }
        Ok(())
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

        let numbers: Vec<_> = answers.iter().map(|(number, _)| *number).collect();
        let sizes = Sizes::fetch(broker, coordinator, &numbers);
        if broker.is_connected() {
            let mut state = self.state.lock();
            state.record_answer(link);
            state.links.entry(link).or_default().load.sizes = sizes;
        }
    }

    /// Finds the elections that preceded the probe, for group partitions that were already loading at their first
    /// response. `loads` has the numbers of those partitions.
    ///
    /// A partition was served in the last epoch that has a record, so its elections are counted from that epoch.
    fn read_missed_elections(&self, link: LinkId, broker: &mut Broker<'_>, loads: &[i32]) {
        if loads.is_empty() {
            return;
        }

        // `elections` has the group partitions in order, so a position in it is a partition's number.
        let state = self.state.lock();
        let led = state.elections.keys().zip(0..).filter(|(index, _)| state.link_of(**index) == link);
        let epochs: Vec<_> =
            led.map(|(index, number)| (number, state.topology.leaders[*index].epoch)).collect();
        drop(state);

        let mut written_epochs = match previous_epochs(broker, &epochs) {
            Ok(epochs) => epochs,
            Err(error) => return tracing::debug!(%error, "cannot read the previous leader epochs"),
        };
        // A partition without a record has no such epoch.
        written_epochs.retain(|_, epoch| *epoch >= 0);
        let sizes = broker.partition_sizes(Coordinator::Group.topic(), loads).unwrap_or_default();
        let history = |(number, epoch): &(i32, i32)| {
            Some(PartitionHistory {
                is_loading: loads.contains(number),
                epochs_since_write: epoch.saturating_sub(*written_epochs.get(number)?),
                bytes: sizes.get(number).copied(),
            })
        };
        let histories: Vec<_> = epochs.iter().filter_map(history).collect();

        let mut state = self.state.lock();
        state.record_answer(link);
        let missed_load = MissedLoad::of(&histories);
        let numbered = state.elections.values_mut().zip(0..);
        for (elections, number) in numbered.filter(|(_, number)| loads.contains(number)) {
            elections.set_history(epochs.iter().find(|(led, _)| *led == number).and_then(history));
            if let Some(missed_load) = missed_load
                && let Some(epoch) = written_epochs.get(&number)
            {
                elections.missed_start(*epoch, missed_load);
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
        state.record_answer(id);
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

    /// The loads of the coordinators that answer.
    pub(super) fn loads(&self) -> Vec<LoadProgress> {
        let now_ms = self.now_ms();
        let answering = self.links.iter().filter(|(_, link)| link.answered_ms.is_some());
        let loads = answering.filter_map(|(&(broker, of), link)| link.load.open_load(broker, of, now_ms));
        loads.map(|load| load.progress()).collect()
    }

    /// Records the brokers that leave a request unanswered.
    pub(super) fn observe_silent_brokers(&mut self) {
        (0..self.topology.leaders.len()).for_each(|partition| self.observe_silence(partition));
    }

    fn time_ms(&self, at: Instant) -> u64 {
        self.report.start_ms + at.duration_since(self.started).as_millis() as u64
    }

    /// The link to a partition's current leader.
    fn link_of(&self, partition: usize) -> LinkId {
        (self.topology.leaders[partition].id, self.report.partitions[partition].topic)
    }

    /// How long the request in flight to a partition's coordinator has waited.
    fn wait(&self, partition: usize) -> Wait {
        self.links.get(&self.link_of(partition)).map(|link| *link.wait.lock()).unwrap_or_default()
    }

    /// The start and end of a broker's silence in Unix ms, if it is long enough to count as unavailability.
    fn long_silence(&self, wait: Wait) -> Option<(u64, u64)> {
        let to_ms = self.time_ms(wait.silent_at?);
        let length_ms = wait.silence.as_millis() as u64;
        (length_ms >= DELAY_MS_MAX)
            .then(|| (to_ms.saturating_sub(length_ms).max(self.report.start_ms), to_ms))
    }

    /// Records a long silence of a partition's coordinator. A handshake is allowed more time than a request.
    fn observe_silence(&mut self, partition: usize) {
        let wait = self.wait(partition);
        let is_in_normal_handshake = wait.is_connecting && wait.silence < HANDSHAKE_MAX;
        if !is_in_normal_handshake && let Some(period) = self.long_silence(wait) {
            self.report.observe_period(partition, period, Cause::NoResponse);
        }
    }

    /// Records the partitions that have no leader, or whose leader is not a known broker.
    fn observe_offline(&mut self) {
        let now_ms = self.now_ms();
        for (partition, leader) in self.topology.leaders.iter().enumerate() {
            if !self.topology.brokers.contains_key(&leader.id) {
                self.report.observe(partition, now_ms, Err(Cause::NotAvailable));
            }
        }
    }

    /// Leaves the next answers of these partitions to the check of their epochs.
    fn skip_last_commits(&mut self, partitions: &[usize]) {
        for partition in partitions {
            if let Some(elections) = self.elections.get_mut(partition) {
                elections.skip_last_commit();
            }
        }
    }

    /// Finds the group partitions that are loading at their first response, and whose epoch shows more than one
    /// election. Returns their numbers.
    fn loads_without_history(&self, asked: &[usize], response: &Answer) -> Vec<i32> {
        let mut loads = Vec::new();
        for &partition in asked {
            let epoch = self.topology.leaders[partition].epoch;
            if let Subject::Partition(number) = self.report.partitions[partition].subject
                && epoch > 1
                && self.elections.get(&partition).is_some_and(Elections::lacks_history)
                && matches!(response.cause(&self.ids[partition]), Ok(Some(Cause::Loading)))
            {
                loads.push(number as i32);
            }
        }
        loads
    }

    /// Records a leader's response about one partition. `cause` is `None` if the coordinator serves it.
    fn record_result(&mut self, partition: usize, cause: Option<Cause>, now_ms: u64) {
        self.follow_elections(partition, cause, now_ms);
        let isr_cause = self.check_isr(partition);
        let result = match cause.or(isr_cause) {
            Some(cause) => Err(cause),
            None => Ok(self.topology.leaders[partition].id),
        };
        self.report.observe(partition, now_ms, result);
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
                    self.report.mark_uncertain(partition, doubt_ms);
                }
            }
        }
    }

    fn suspects_an_election(&self) -> bool {
        self.report.partitions.iter().any(|partition| partition.open.is_some())
            || self.links.values().any(|link| self.long_silence(*link.wait.lock()).is_some())
    }

    /// Ends a request that a broker has answered, and returns the time.
    fn record_answer(&mut self, id: LinkId) -> u64 {
        self.led_by(id).into_iter().for_each(|partition| self.observe_silence(partition));
        let now_ms = self.now_ms();
        self.end_request(id, Some(now_ms));
        now_ms
    }

    /// Ends a request that has failed. The broker was unavailable while it was silent, even during a handshake.
    fn record_failure(&mut self, id: LinkId) {
        let now_ms = self.now_ms();
        for partition in self.led_by(id) {
            self.observe_silence(partition);
            if let Some(period) = self.long_silence(self.wait(partition)) {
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

    /// Whether to read `min.insync.replicas` now. Brokers log each denied request, so it is read once, and then again
    /// only while a replica is out of sync or a window is open. It is not read while the metadata hides the replicas.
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
        let link = self.links.get(&self.link_of(partition))?;
        let min_isr = link.min_isr;
        let replicas = &self.topology.replicas[partition];
        let required = min_isr.unwrap_or(USUAL_MIN_ISR);
        let has_too_few_replicas = (1..required).contains(&replicas.assigned.len());
        let is_below = replicas.is_below(required) || (link.is_min_isr_strict && has_too_few_replicas);

        let reported = &mut self.report.partitions[partition];
        reported.min_isr = min_isr;
        reported.writes_in_doubt = is_below && min_isr.is_none();
        if !is_below {
            return None;
        }
        if min_isr.is_some() {
            return Some(Cause::NotEnoughReplicas);
        }

        let topic = reported.topic.topic();
        self.warn_once(format!(
            "only the leader of a partition of {topic} is in sync, so writes may fail unnoticed; grant \
             DESCRIBE_CONFIGS on the topic, to check min.insync.replicas"
        ));
        None
    }

    fn led_by(&self, id: LinkId) -> Vec<usize> {
        (0..self.topology.leaders.len()).filter(|&partition| self.link_of(partition) == id).collect()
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
        // `found` has only this coordinator's partitions. `first` is the index at which they start in the topology.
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

    /// Returns the coordinator to assume for a named id, after the broker `from` has said that it is `found`.
    ///
    /// FindCoordinator gives no epoch that would reveal a stale answer. So, like a client, the probe stays with a
    /// coordinator until that coordinator fails or names another. The probe counts these changes, and uses the count as
    /// the epoch.
    fn with_epoch(&self, partition: usize, found: Leader, from: i32) -> Leader {
        let known = self.topology.leaders[partition];
        let is_failing = self.report.partitions[partition].open.is_some();
        if found.id != known.id && (is_failing || from == known.id) {
            Leader { id: found.id, epoch: known.epoch.saturating_add(1) }
        } else {
            known
        }
    }

    /// Records the last period of a leader that is being replaced. If the probe is still trying to connect to that
    /// leader, the leader was down and not merely slow, so the period counts as disconnected.
    fn observe_deposed(&mut self, partition: usize) {
        self.observe_silence(partition);
        let wait = self.wait(partition);
        if !wait.is_connecting {
            return;
        }

        let reported = &self.report.partitions[partition];
        let period = if reported.open.is_some() {
            Some((reported.observed_ms, self.now_ms()))
        } else {
            self.long_silence(wait)
        };
        if let Some(period) = period {
            self.report.observe_period(partition, period, Cause::Disconnected);
        }
    }
}
