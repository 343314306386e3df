//! The main loop of a mirror.
//!
//! In each *round*, one thread per leader fetches for about a second. Between rounds, the loop reports stalled
//! partitions, refreshes the metadata, restarts the copies that have become invalid, and saves the progress.
//!
//! A *copy* is the mirror's local log of one partition. It is *invalid* if it may be wrong, for example because the
//! leader's log was truncated. The *manifest* is the file that records each copy's leader and progress.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{panic, thread};

use parking_lot::Mutex;
use redrive::transaction_log::partition_for;

use super::directory::MirrorDirectory;
use super::fetcher::{FETCH_BYTES_MAX, Fetcher, test_read};
use super::gaps::Compaction;
use super::replica::PartitionCopy;
use super::retention::Retention;
use super::space::TemporarySpace;
use super::topic_ids::TopicIdRecorder;
use crate::cluster::{Bootstrap, Broker, Client, ClusterError, Configs, Leader, NamedTopic, Topology};
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::input::manifest::read_manifests;
use crate::input::values::{parse_millis, parse_size};
use crate::output::console::{Console, Style};
use crate::output::text::now_ms;
use crate::process::memory::cap_threads;
use crate::progress::Bar;

/// The interval between saves, and between metadata requests while nothing fails.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(crate) struct CopyFlags {
    /// Keep copying new records until Ctrl-C or SIGTERM
    #[arg(long, short)]
    follow: bool,

    /// Bytes to fetch per second from all brokers together, such as 20M
    #[arg(long, alias = "rate-limit", value_name = "SIZE", value_parser = parse_rate)]
    max_rate: Option<NonZero<u64>>,

    /// The topic's lowest delete.retention.ms since the last run [default: the cluster's, or 1 day without DESCRIBE_CONFIGS]
    #[arg(long, value_name = "MS", value_parser = parse_millis, hide_short_help = true)]
    delete_retention_ms: Option<i64>,
}

/// What to copy, besides the topics that the directory already mirrors.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Scope<'a> {
    /// The coordinators whose logs are copied. If this and `topics` are both empty, a new mirror gets the transaction
    /// log.
    pub(crate) coordinators: &'a [Coordinator],
    /// Valid topic names.
    pub(crate) topics: &'a [String],
    /// If any groups are named, only the partitions that hold them are fetched, and the others stay incomplete.
    pub(crate) groups: &'a [String],
    /// Whether to copy each log that the cluster has and the user may read, instead of `coordinators`.
    pub(crate) takes_all_readable: bool,
}

pub(super) struct Mirror<'a> {
    pub(super) directory: MirrorDirectory,
    flags: CopyFlags,
    fetcher: Fetcher<'a>,
    bootstrap: Bootstrap<'a>,
    pub(super) topology: Topology,
    /// The connection to each leader, by its address.
    connections: BTreeMap<String, Broker<'a>>,
    /// The limit on the mirror's size. Only a temporary mirror has one.
    space: Option<TemporarySpace>,
}

impl<'a> Mirror<'a> {
    pub(super) fn open(
        client: &'a Client,
        out: &Path,
        scope: Scope<'_>,
        flags: CopyFlags,
        console: &mut Console,
    ) -> Result<Self, Failure> {
        let (coordinators, named) = wanted_topics(out, scope)?;
        let (bootstrap, topology) = if scope.takes_all_readable {
            discover(client, console)?
        } else {
            Bootstrap::connect(client, &coordinators, &named, console)?
        };

        let fetcher = Fetcher {
            client,
            follow: flags.follow,
            compaction: BTreeMap::new(),
            fetch_bytes: FETCH_BYTES_MAX.into(),
            started_ms: now_ms(),
            max_rate: flags.max_rate,
            next_fetch: Mutex::new(Instant::now()),
            is_redirected: false.into(),
            bar: Bar::new("mirroring", console.shows_progress),
        };

        let mut directory = MirrorDirectory::open(out, &topology)?;
        let groups = topology.topics.iter().find(|topic| topic.coordinator == Coordinator::Group);
        if let Some(count) = groups.and_then(|topic| NonZero::new(topic.partitions as u32))
            && !scope.groups.is_empty()
        {
            for copy in &mut directory.copies {
                let holds = |group: &String| partition_for(group.as_bytes(), count) == copy.state.partition;
                copy.is_wanted = scope.groups.iter().any(holds);
            }
        }
        Ok(Self { directory, flags, fetcher, bootstrap, topology, connections: BTreeMap::new(), space: None })
    }

    /// Tells the user the size of the copy, and limits it to `space`. A copy that does not fit is refused, now or while
    /// it grows.
    pub(super) fn confine(&mut self, space: TemporarySpace, console: &mut Console) -> Result<(), Failure> {
        let bytes = self.bytes_on_leaders();
        space.check(bytes.unwrap_or(0))?;
        console.say(Style::Dim, space.announce(bytes));
        self.space = Some(space);
        Ok(())
    }

    /// The size of the wanted partitions, if every leader reports it.
    fn bytes_on_leaders(&self) -> Option<u64> {
        let mut by_leader = BTreeMap::<_, Vec<_>>::new();
        let copies = self.directory.copies.iter().zip(self.leaders());
        for (copy, leader) in copies.filter(|(copy, _)| copy.is_wanted) {
            let address = self.topology.brokers.get(&leader.id)?;
            by_leader
                .entry((address.clone(), copy.topic().to_owned()))
                .or_default()
                .push(copy.state.partition);
        }

        let mut total: u64 = 0;
        for ((address, topic), partitions) in by_leader {
            let sizes = self.fetcher.client.broker(&address).partition_sizes(&topic, &partitions).ok()?;
            for partition in &partitions {
                total = total.saturating_add(*sizes.get(partition)?);
            }
        }
        Some(total)
    }

    /// The leader of each copy's partition, in the order of the copies.
    fn leaders(&self) -> Vec<Leader> {
        let topics = self.topology.all_topics();
        let leader = |copy: &PartitionCopy| {
            let topic = topics.iter().find(|topic| topic.name == copy.topic())?;
            topic.leaders.get(copy.state.partition as usize).copied()
        };
        let offline = Leader { id: -1, epoch: -1 };
        self.directory.copies.iter().map(|copy| leader(copy).unwrap_or(offline)).collect()
    }

    /// Copies until every partition has caught up or, when following, until the client is cancelled.
    pub(super) fn run(&mut self, console: &mut Console) -> Result<(), Failure> {
        let mut last_save = Instant::now();
        let mut is_following = false;
        let mut was_stalled = false;
        let mut topic_ids = TopicIdRecorder::default();
        // A mirror can do without the settings. `warn_about_retention` tells the user what that means.
        if let Err(error) = self.fetcher.client.retry_and_warn(console, || self.read_compaction()) {
            tracing::info!(%error, "cannot read the topics' settings");
        }
        self.warn_about_retention(console);

        loop {
            self.prepare_round(console)?;
            self.round()?;
            if self.directory.copies.iter().any(|copy| copy.needs_topic_id_check) {
                self.refresh_metadata()?;
            }

            let copies = &self.directory.copies;
            let client = self.fetcher.client;
            let done = copies.iter().filter(|copy| copy.has_caught_up || !copy.is_wanted).count();
            let is_done = done == copies.len();
            self.fetcher.bar.partitions(done, copies.len());
            // The reader of a temporary mirror asks the cluster itself.
            let is_temporary = !self.directory.keeps_removed;
            if is_done && !is_temporary {
                topic_ids.refresh(client, &mut self.directory.manifests);
            }
            if is_done && !self.flags.follow {
                return Ok(());
            }
            if client.cancel.is_cancelled() {
                return if is_done { Ok(()) } else { Err(Failure::Interrupted) };
            }

            if let Some(space) = &self.space {
                space.check(copies.iter().map(|copy| copy.log.size()).sum())?;
            }
            self.check_timeout(is_following)?;
            let stalled = self.stalled(client.warning_delay());
            if !was_stalled && let Some(failure) = &stalled {
                console.say(Style::Warning, format!("{failure}; still retrying"));
            }
            was_stalled = stalled.is_some();

            let is_save_due = last_save.elapsed() >= SAVE_INTERVAL;
            self.back_off_if_failing();
            let has_trouble = copies.iter().any(|copy| copy.failing.is_some() || copy.invalid.is_some());
            if is_save_due || has_trouble {
                self.refresh_metadata()?;
            }
            if is_save_due || (is_done && self.directory.has_unsaved_completion()) {
                self.directory.save(console)?;
                if let Err(error) = self.read_compaction() {
                    tracing::info!(%error, "cannot refresh the topics' settings");
                }
                last_save = Instant::now();
            }

            if is_done && !is_following {
                is_following = true;
                // Remove the progress bar.
                self.fetcher.bar = Bar::new("", false);
                self.warn_about_missed(console);
                console.say(Style::Good, "caught up; following until Ctrl-C");
            }
        }
    }

    /// Fails if a partition has kept failing for the client's timeout. A mirror that `is_following` has caught up once,
    /// and keeps retrying instead.
    fn check_timeout(&self, is_following: bool) -> Result<(), Failure> {
        let client = self.fetcher.client;
        match self.stalled(client.timeout()) {
            Some(failure) if !is_following => Err(Failure::Input(client.timed_out(&failure.to_string()))),
            _ => Ok(()),
        }
    }

    /// Pauses before the next round, if a partition is failing.
    fn back_off_if_failing(&self) {
        let copies = &self.directory.copies;
        let failures = copies.iter().filter_map(|copy| copy.failing.as_ref());
        let Some(since) = failures.map(|failing| failing.since).max() else { return };
        // The pause holds up every partition, so it grows with the length of a failure only if no partition is healthy.
        let has_healthy = copies.iter().any(|copy| self.fetcher.needs(copy) && copy.failing.is_none());
        self.fetcher.client.back_off(if has_healthy { Instant::now() } else { since });
    }

    /// Applies leader changes, and restarts the invalid copies. The manifest is saved before a copy is emptied or
    /// fetched from a new leader, so that a crash cannot hide either event.
    fn prepare_round(&mut self, console: &mut Console) -> Result<(), Failure> {
        let mut has_changed = false;
        for (leader, copy) in self.leaders().into_iter().zip(&mut self.directory.copies) {
            let has_leader = leader.id >= 0;
            let has_moved = if has_leader { copy.set_leader(leader) } else { false };
            has_changed |= has_moved || copy.invalid.is_some();
        }
        if has_changed {
            self.directory.save(console)?;
            self.directory.back_up(PartitionCopy::lost_by_restart, console)?;
        }
        for copy in &mut self.directory.copies {
            if let Some(reason) = copy.invalid {
                copy.restart(reason)?;
                console
                    .say(Style::Warning, format!("copying {} again: {reason}", copy.log.topic_partition()));
            }
        }
        Ok(())
    }

    /// Fetches for one round, with a thread for each leader.
    fn round(&mut self) -> Result<(), Failure> {
        let leaders = self.leaders();
        let Self { directory, fetcher, topology, connections, .. } = self;
        let mut by_leader = BTreeMap::<_, BTreeMap<_, Vec<_>>>::new();
        for (copy, leader) in directory.copies.iter_mut().zip(leaders) {
            if !fetcher.needs(copy) {
                continue;
            }
            match topology.brokers.get(&leader.id) {
                Some(address) => {
                    let topics = by_leader.entry(address.clone()).or_default();
                    topics.entry(copy.topic().to_owned()).or_default().push(copy);
                }
                None => copy.fail(ClusterError::Retriable(
                    "it has no leader; start one of its replicas".to_owned(),
                ))?,
            }
        }

        connections.retain(|key, _| by_leader.contains_key(key));
        for key in by_leader.keys() {
            connections.entry(key.clone()).or_insert_with(|| fetcher.client.broker(key));
        }

        // Each thread holds a stack and a response, so under a memory bound the leaders take turns.
        let batch_len = cap_threads(NonZero::<usize>::MAX).get();
        let fetcher = &*fetcher;
        let mut work = connections.values_mut().zip(by_leader.into_values()).peekable();
        while work.peek().is_some() && !fetcher.client.cancel.is_cancelled() {
            thread::scope(|scope| {
                let batch = work.by_ref().take(batch_len);
                let threads: Vec<_> = batch
                    .map(|(broker, topics)| {
                        scope.spawn(move || fetcher.round(broker, topics.into_values().collect()))
                    })
                    .collect();
                threads
                    .into_iter()
                    .try_for_each(|thread| thread.join().unwrap_or_else(|panic| panic::resume_unwind(panic)))
            })?;
        }
        Ok(())
    }

    /// Returns the error of a partition that has been failing for `timeout`.
    fn stalled(&self, timeout: Duration) -> Option<Failure> {
        self.directory.copies.iter().find_map(|copy| {
            let failing = copy.failing.as_ref().filter(|failing| failing.since.elapsed() >= timeout)?;
            Some(copy.failure(&failing.last_error))
        })
    }

    /// Fetches the metadata again. After a transient error, the old metadata stays in use.
    fn refresh_metadata(&mut self) -> Result<(), Failure> {
        match self.bootstrap.topology() {
            Err(ClusterError::Retriable(error) | ClusterError::Absent(error)) => {
                tracing::info!(?error, "cannot refresh the metadata")
            }
            topology => {
                self.topology = topology?;
                self.directory.update(&self.topology)?;
            }
        }
        Ok(())
    }

    fn warn_about_retention(&self, console: &mut Console) {
        let mut named = self.topology.named.iter().map(|topic| &topic.name);
        let Some(topic) = named.find(|topic| self.fetcher.compaction[*topic].delete_retention_ms.is_none())
        else {
            return;
        };
        let sentence = format!(
            "cannot read delete.retention.ms of {topic}, so partitions that were compacted since the last run are copied \
             again, and this run assumes one day; grant DESCRIBE_CONFIGS, or pass --delete-retention-ms"
        );
        console.say(Style::Warning, sentence);
    }

    /// Reads each topic's compaction settings. A topic whose settings cannot be read keeps its last values. Only
    /// transient errors are returned.
    fn read_compaction(&mut self) -> Result<(), ClusterError> {
        let declared_ms = self.flags.delete_retention_ms;
        let mut result: Result<(), ClusterError> = Ok(());
        // The address of each broker that has not yet failed to answer.
        let mut answering = self.topology.brokers.clone();
        for NamedTopic { name: topic, leaders, .. } in self.topology.all_topics() {
            let unknown = Compaction::new(&Configs::new(), declared_ms);
            let known = self.fetcher.compaction.entry(topic.clone()).or_insert(unknown);
            // After a transient error, no further topic is asked for, because each would cost another timeout.
            let configs = match &result {
                Ok(()) => self.bootstrap.ask_any(|broker| broker.topic_configs(&topic)),
                Err(error) => Err(error.clone()),
            };
            match configs {
                Ok(configs) => {
                    let previous = *known;
                    *known = Compaction::new(&configs, declared_ms);
                    // Also ask each leader, because its cleaner applies that broker's own defaults.
                    for id in BTreeSet::from_iter(leaders.iter().map(|leader| leader.id)) {
                        let broker = answering.get(&id).map(|address| self.fetcher.client.broker(address));
                        match broker.and_then(|mut broker| broker.topic_configs(&topic).ok()) {
                            Some(configs) => known.include(Compaction::new(&configs, declared_ms)),
                            // The fetches report a leader that is down. Here, keep its previous settings.
                            None => {
                                answering.remove(&id);
                                known.include(previous);
                            }
                        }
                    }
                }
                Err(ClusterError::Fatal(error)) => {
                    tracing::info!(topic, error, "cannot read the topic's settings")
                }
                Err(error) => result = Err(error),
            }

            let retention = Retention::followed(&topic, known.retention, self.flags.follow);
            for copy in self.directory.copies.iter_mut().filter(|copy| copy.topic() == topic) {
                copy.set_compaction(*known);
                copy.retention = retention;
            }
        }
        result
    }

    /// Warns about the partitions that may have missed a tombstone. It names one of them, and counts the others.
    pub(super) fn warn_about_missed(&self, console: &mut Console) {
        let all = self.directory.copies.iter().filter_map(|copy| Some((copy, copy.state.missed?)));
        let Some((copy, missed)) = all.clone().max_by_key(|(_, missed)| missed.cause) else { return };
        let others = match all.count() - 1 {
            0 => String::new(),
            count => format!(" (and {count} more)"),
        };
        console.say(Style::Warning, format!("{}{others}: {missed}", copy.log.topic_partition()));
    }
}

/// Returns the coordinators and the other topics that `scope` names or that `out` already has.
fn wanted_topics(out: &Path, scope: Scope<'_>) -> Result<(Vec<Coordinator>, Vec<String>), Failure> {
    let mut named = BTreeSet::new();
    named.extend(read_manifests(out)?.into_keys());
    named.extend(scope.topics.iter().cloned());
    // Move the coordinators' topics from `named` to `coordinators`.
    let mut coordinators = Vec::new();
    for coordinator in Coordinator::ALL {
        let is_named = named.remove(coordinator.topic());
        if is_named || scope.coordinators.contains(&coordinator) {
            coordinators.push(coordinator);
        }
    }
    if coordinators.is_empty() && named.is_empty() {
        coordinators.push(Coordinator::Transaction);
    }

    // `verify` would compare the two topics, and mistake each transaction that ended between their fetches for a
    // hanging one.
    if coordinators.contains(&Coordinator::Transaction)
        && let Some(topic) = named.first()
    {
        return Err(Failure::Usage(format!(
            "one mirror cannot have both __transaction_state and {topic}, because their copies would be of different \
             moments; choose another --out for one of them"
        )));
    }
    Ok((coordinators, named.into_iter().collect()))
}

/// Connects, and finds the coordinators' logs that exist and that the user may read.
fn discover<'a>(client: &'a Client, console: &mut Console) -> Result<(Bootstrap<'a>, Topology), Failure> {
    let mut bootstrap = Bootstrap::new(client, &Coordinator::ALL);
    let (topology, omission) = client.retry_and_warn(console, || bootstrap.discover(&test_read))?;
    omission.iter().for_each(|omission| console.say(Style::Warning, omission));
    Ok((bootstrap, topology))
}

fn parse_rate(text: &str) -> Result<NonZero<u64>, String> {
    NonZero::new(parse_size(text.trim_end_matches("/s"))?).ok_or_else(|| "must be above 0".to_owned())
}
