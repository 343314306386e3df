//! The main loop of a mirror.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{panic, thread};

use parking_lot::Mutex;
use redrive::transaction_log::partition_for;

use super::directory::Directory;
use super::fetcher::{DEFAULT_DELETE_RETENTION_MS, Fetcher, test_read};
use super::replica::Replica;
use super::space::{Space, partition_bytes};
use crate::cluster::{Bootstrap, Broker, Client, ClusterError, Leader, Topology};
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::input::manifest::read_manifests;
use crate::input::values::parse_size;
use crate::output::console::{Console, Style};
use crate::output::text::{duration, now_ms};
use crate::process::memory::cap_threads;
use crate::progress::Bar;

const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// A planned leader change is over sooner, and needs no warning.
const WARNING_DELAY: Duration = Duration::from_secs(2);
/// The interval between saves, and between metadata requests while nothing fails.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(super) struct CopyFlags {
    /// Keep copying new records until Ctrl-C or SIGTERM
    #[arg(long, short)]
    follow: bool,

    /// Bytes to fetch per second from all brokers together, such as 20M
    #[arg(long, alias = "rate-limit", value_name = "SIZE", value_parser = parse_rate)]
    max_rate: Option<NonZero<u64>>,

    /// The topic's delete.retention.ms [default: the cluster's, or 1 day without DESCRIBE_CONFIGS]
    #[arg(long, value_name = "MS", hide_short_help = true)]
    delete_retention_ms: Option<i64>,
}

/// What to copy, besides the topics that the directory already mirrors.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Scope<'a> {
    /// If there are neither these nor `topics`, a new mirror gets the transaction log.
    pub(crate) coordinators: &'a [Coordinator],
    /// Valid topic names.
    pub(crate) topics: &'a [String],
    /// If there are any, only their partitions are fetched, and the others stay incomplete.
    pub(crate) groups: &'a [String],
    /// Whether to copy each log that the cluster has and the user may read, instead of `coordinators`.
    pub(crate) takes_all_readable: bool,
}

pub(super) struct Mirror<'a> {
    pub(super) directory: Directory,
    flags: CopyFlags,
    fetcher: Fetcher<'a>,
    bootstrap: Bootstrap<'a>,
    pub(super) topology: Topology,
    /// By address and topic.
    connections: BTreeMap<(String, String), Broker<'a>>,
    /// Only a temporary mirror has a limit.
    space: Option<Space>,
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
            Bootstrap::connect_with(client, &coordinators, named)?
        };
        let fetcher = Fetcher {
            client,
            follow: flags.follow,
            delete_retention_ms: BTreeMap::new(),
            started_ms: now_ms(),
            max_rate: flags.max_rate,
            next_fetch: Mutex::new(Instant::now()),
            is_redirected: false.into(),
            bar: Bar::new("mirroring", console.shows_progress),
        };
        let mut directory = Directory::open(out, &topology)?;
        let groups = topology.topics.iter().find(|topic| topic.coordinator == Coordinator::Group);
        if let Some(count) = groups.and_then(|topic| NonZero::new(topic.partitions as u32))
            && !scope.groups.is_empty()
        {
            for replica in &mut directory.replicas {
                let holds =
                    |group: &String| partition_for(group.as_bytes(), count) == replica.state.partition;
                replica.is_wanted = scope.groups.iter().any(holds);
            }
        }
        Ok(Self { directory, flags, fetcher, bootstrap, topology, connections: BTreeMap::new(), space: None })
    }

    /// States the size of the copy, and refuses it, now or later, if it exceeds `space`.
    pub(super) fn confine(&mut self, space: Space, console: &mut Console) -> Result<(), Failure> {
        let bytes = self.bytes_on_leaders();
        space.check(bytes.unwrap_or(0))?;
        console.say(Style::Dim, space.announce(bytes));
        self.space = Some(space);
        Ok(())
    }

    /// The size of the wanted partitions, if every leader reports it.
    fn bytes_on_leaders(&mut self) -> Option<u64> {
        let mut by_leader = BTreeMap::<_, Vec<_>>::new();
        let replicas = self.directory.replicas.iter().zip(self.leaders());
        for (replica, leader) in replicas.filter(|(replica, _)| replica.is_wanted) {
            let address = self.topology.brokers.get(&leader.id)?;
            by_leader
                .entry((address.clone(), replica.topic().to_owned()))
                .or_default()
                .push(replica.state.partition);
        }
        let mut total: u64 = 0;
        for ((address, topic), partitions) in by_leader {
            let connection = self.connections.entry((address.clone(), topic.clone()));
            let broker = connection.or_insert_with(|| self.fetcher.client.broker(&address));
            total = total.saturating_add(partition_bytes(broker, &topic, &partitions)?);
        }
        Some(total)
    }

    /// The leader of each replica, in the same order.
    fn leaders(&self) -> Vec<Leader> {
        let topics = self.topology.all_topics();
        let leader = |replica: &Replica| {
            let topic = topics.iter().find(|topic| topic.name == replica.topic())?;
            topic.leaders.get(replica.state.partition as usize).copied()
        };
        let offline = Leader { id: -1, epoch: -1 };
        self.directory.replicas.iter().map(|replica| leader(replica).unwrap_or(offline)).collect()
    }

    /// Copies until every partition has caught up or, when following, until the client is cancelled.
    pub(super) fn run(&mut self, timeout: Duration, console: &mut Console) -> Result<(), Failure> {
        let (mut saved, mut is_following, mut was_stalled) = (Instant::now(), false, false);
        self.read_retention();
        self.warn_about_retention(console);
        loop {
            self.prepare_round(console)?;
            self.round()?;
            if self.directory.replicas.iter().any(|replica| replica.is_unconfirmed) {
                self.refresh()?;
            }
            let (replicas, client) = (&self.directory.replicas, self.fetcher.client);
            let done = replicas.iter().filter(|replica| replica.has_caught_up || !replica.is_wanted).count();
            let is_done = done == replicas.len();
            self.fetcher.bar.partitions(done, replicas.len());
            if client.cancel.is_cancelled() || is_done && !self.flags.follow {
                return if is_done { Ok(()) } else { Err(Failure::Interrupted) };
            }
            if let Some(space) = &self.space {
                space.check(replicas.iter().map(|replica| replica.log.size()).sum())?;
            }
            if let Some(failure) = self.stalled(timeout).filter(|_| !is_following) {
                return Err(Failure::Input(format!(
                    "{failure}; gave up after {} (--timeout)",
                    duration(timeout)
                )));
            }
            let stalled = self.stalled(timeout.min(WARNING_DELAY));
            if let Some(failure) = stalled.as_ref().filter(|_| !was_stalled) {
                console.say(Style::Warning, format!("{failure}; still retrying"));
            }
            was_stalled = stalled.is_some();
            let is_due = saved.elapsed() >= SAVE_INTERVAL;
            if is_due || replicas.iter().any(|replica| replica.failing.is_some() || replica.invalid.is_some())
            {
                client.sleep(RETRY_BACKOFF);
                self.refresh()?;
            }
            if is_due || is_done && self.directory.has_unsaved_completion() {
                self.directory.save()?;
                self.read_retention();
                saved = Instant::now();
            }
            if is_done && !is_following {
                (is_following, self.fetcher.bar) = (true, Bar::new("", false));
                console.say(Style::Good, "caught up; following until Ctrl-C");
            }
        }
    }

    /// Applies leader changes and restarts. Both are saved first, so that a crash cannot hide them.
    fn prepare_round(&mut self, console: &mut Console) -> Result<(), Failure> {
        let mut has_changed = false;
        for (leader, replica) in self.leaders().into_iter().zip(&mut self.directory.replicas) {
            has_changed |= leader.id >= 0 && replica.set_leader(leader) || replica.invalid.is_some();
        }
        if has_changed {
            self.directory.save()?;
        }
        for replica in &mut self.directory.replicas {
            if let Some(reason) = replica.invalid {
                replica.restart(reason)?;
                console.say(
                    Style::Warning,
                    format!("copying {} again: {reason}", replica.log.topic_partition()),
                );
            }
        }
        Ok(())
    }

    fn round(&mut self) -> Result<(), Failure> {
        let leaders = self.leaders();
        let Self { directory, fetcher, topology, connections, .. } = self;
        let mut by_leader = BTreeMap::<_, Vec<_>>::new();
        for (replica, leader) in directory.replicas.iter_mut().zip(leaders) {
            match topology.brokers.get(&leader.id) {
                _ if !fetcher.needs(replica) => {}
                Some(address) => {
                    by_leader.entry((address.clone(), replica.topic().to_owned())).or_default().push(replica)
                }
                None => replica.fail(ClusterError::Retriable(
                    "it has no leader; start one of its replicas".to_owned(),
                ))?,
            }
        }
        connections.retain(|key, _| by_leader.contains_key(key));
        for key in by_leader.keys() {
            connections.entry(key.clone()).or_insert_with(|| fetcher.client.broker(&key.0));
        }
        // Each thread holds a stack and a response, so under a memory bound the leaders take turns.
        let batch_len = cap_threads(NonZero::<usize>::MAX).get();
        let fetcher = &*fetcher;
        let mut work = connections.values_mut().zip(by_leader.into_values()).peekable();
        while work.peek().is_some() && !fetcher.client.cancel.is_cancelled() {
            thread::scope(|scope| {
                let batch = work.by_ref().take(batch_len);
                let threads: Vec<_> = batch
                    .map(|(broker, replicas)| scope.spawn(move || fetcher.round(broker, replicas)))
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
        self.directory.replicas.iter().find_map(|replica| {
            let (_, error) = replica.failing.as_ref().filter(|(since, _)| since.elapsed() >= timeout)?;
            Some(replica.failure(error))
        })
    }

    fn refresh(&mut self) -> Result<(), Failure> {
        match self.bootstrap.topology() {
            Err(ClusterError::Retriable(error)) => tracing::info!(?error, "cannot refresh the metadata"),
            topology => {
                self.topology = topology?;
                self.directory.update(&self.topology)?;
            }
        }
        Ok(())
    }

    fn warn_about_retention(&self, console: &mut Console) {
        let mut named = self.topology.named.iter().map(|topic| &topic.name);
        let Some(topic) = named.find(|topic| !self.fetcher.delete_retention_ms.contains_key(*topic)) else {
            return;
        };
        let sentence = format!(
            "cannot read delete.retention.ms of {topic}, so partitions that were compacted since the last run are copied \
             again, and this run assumes one day; grant DESCRIBE_CONFIGS, or pass --delete-retention-ms"
        );
        console.say(Style::Warning, sentence);
    }

    fn read_retention(&mut self) {
        for topic in self.topology.all_topics().into_iter().map(|topic| topic.name) {
            let configured = || self.bootstrap.topic_config(&topic, "delete.retention.ms");
            let known = &mut self.fetcher.delete_retention_ms;
            match self.flags.delete_retention_ms.or_else(configured) {
                Some(ms) => _ = known.insert(topic, ms),
                None => {
                    let assumed = known.get(&topic).copied().unwrap_or(DEFAULT_DELETE_RETENTION_MS);
                    tracing::info!(topic, assumed, "cannot read delete.retention.ms");
                }
            }
        }
    }
}

/// Returns the coordinators and the other topics that `scope` names or that `out` already has.
fn wanted_topics(out: &Path, scope: Scope<'_>) -> Result<(Vec<Coordinator>, Vec<String>), Failure> {
    let mut named = BTreeSet::new();
    named.extend(read_manifests(out)?.into_keys());
    named.extend(scope.topics.iter().cloned());
    let mut coordinators = Coordinator::ALL.to_vec();
    coordinators.retain(|of| named.remove(of.topic()) || scope.coordinators.contains(of));
    if coordinators.is_empty() && named.is_empty() {
        coordinators.push(Coordinator::Transaction);
    }
    // `verify` would compare the two, and take each transaction that ended between their fetches for a hanging one.
    if let Some(topic) = named.first().filter(|_| coordinators.contains(&Coordinator::Transaction)) {
        return Err(Failure::Usage(format!(
            "one mirror cannot have both __transaction_state and {topic}, because their copies would be of different \
             moments; choose another --out for one of them"
        )));
    }
    Ok((coordinators, named.into_iter().collect()))
}

fn discover<'a>(client: &'a Client, console: &mut Console) -> Result<(Bootstrap<'a>, Topology), Failure> {
    let mut bootstrap = Bootstrap::new(client, &Coordinator::ALL);
    let (topology, omission) = match bootstrap.discover(&test_read) {
        Err(_) if client.cancel.is_cancelled() => return Err(Failure::Interrupted),
        discovered => discovered?,
    };
    omission.iter().for_each(|omission| console.say(Style::Warning, omission));
    Ok((bootstrap, topology))
}

fn parse_rate(text: &str) -> Result<NonZero<u64>, String> {
    NonZero::new(parse_size(text.trim_end_matches("/s"))?).ok_or_else(|| "must be above 0".to_owned())
}
