//! Asks every coordinator whether it is loading, for a command that has other work to do with the same client.
//!
//! The probe's poller keeps a connection for each coordinator, and runs until the client is cancelled. A survey sends
//! the same requests over the client's shared connections, and sends them only once unless it finds a load.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::progress::OpenLoad;
use super::sizes::{LARGE_BYTES, Sizes};
use super::watch::LoadWatch;
use crate::cluster::{Bootstrap, Broker, Client, ClusterError, Topic, Topology};
use crate::diagnosis::question::{DEFAULT_ID_PREFIX, ask, last_write_ms, probe_ids};
use crate::failure::{Failure, check_interrupt};
use crate::input::coordinator::Coordinator;
use crate::output::console::{Console, Style};
use crate::output::text::now_ms;
use crate::parallel::spawn;

/// Explains error 14 from a cluster that has nothing to load.
pub(crate) const NO_TRANSACTION_LOG: &str = "without __transaction_state, no load delays a producer; an idempotent \
    producer also gets COORDINATOR_LOAD_IN_PROGRESS (14) while a broker waits for producer ids, and retries; if that \
    lasts, check the controller";

/// The time between the requests to a broker during a load.
const INTERVAL: Duration = Duration::from_millis(100);
/// How often the waiting thread looks at the answers.
const TICK: Duration = Duration::from_millis(5);
/// How long a load is timed before its first report, which should come within two seconds of the command.
const TIMING_PERIOD: Duration = Duration::from_millis(1200);
/// How long to wait for a silent broker if no other one is loading or has a large partition.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// A node id, and one of that broker's coordinators.
type CoordinatorId = (i32, Coordinator);

/// The answers of a cluster's coordinators, which a thread for each broker keeps up to date.
pub(crate) struct Survey<'a> {
    client: &'a Client,
    /// The brokers and leaders at the start.
    topology: Topology,
    started: Instant,
    /// `started` as Unix time in ms.
    started_ms: u64,
    answers: Mutex<Answers>,
}

#[derive(Default)]
struct Answers {
    watches: BTreeMap<CoordinatorId, LoadWatch>,
    /// The error of each coordinator whose last request failed.
    errors: BTreeMap<CoordinatorId, ClusterError>,
    /// The brokers whose first requests have not ended.
    awaited: BTreeSet<i32>,
    /// The Unix time in ms of the last answer that reported a load.
    last_load_ms: Option<u64>,
    sizes: BTreeMap<CoordinatorId, Sizes>,
    /// The partitions whose sizes were last asked for.
    sized_partitions: BTreeMap<CoordinatorId, Vec<i32>>,
    watched_seconds: BTreeMap<CoordinatorId, f64>,
}

/// What a survey knows at one moment.
pub(crate) struct SurveyResult {
    pub(crate) loads: Vec<OpenLoad>,
    /// The Unix time in ms of the last answer that reported a load, if any has.
    pub(crate) last_load_ms: Option<u64>,
    /// Why some coordinator's state is unknown.
    pub(crate) obstacle: Option<String>,
    /// The sizes of the partitions that each broker leads.
    pub(crate) sizes: BTreeMap<CoordinatorId, Sizes>,
    /// The longest time for which each coordinator was seen loading, even if that load has ended.
    pub(crate) watched_seconds: BTreeMap<CoordinatorId, f64>,
}

impl<'a> Survey<'a> {
    /// Finds the leaders of the `chosen` coordinators, or else of each that the cluster has. It retries like any live
    /// command.
    pub(crate) fn connect(
        client: &'a Client,
        chosen: Option<&[Coordinator]>,
        console: &mut Console,
    ) -> Result<Self, Failure> {
        let mut bootstrap = Bootstrap::new(client, chosen.unwrap_or(&Coordinator::ALL));
        let mut lacks_transaction_log = false;
        let topology = client.retry_and_warn(console, || {
            let found = match chosen {
                Some(_) => bootstrap.topology(),
                // A denial shows in the answers, so no request tests the ACLs.
                None => bootstrap.discover(&|_, _| Ok(0)).map(|(topology, _)| topology),
            };
            lacks_transaction_log = match &found {
                Ok(topology) => topology.absent == Some(Coordinator::Transaction),
                Err(ClusterError::Absent(_)) => matches!(chosen, None | Some([Coordinator::Transaction])),
                Err(_) => false,
            };
            found
        });
        if lacks_transaction_log {
            console.say(Style::Dim, NO_TRANSACTION_LOG);
        }
        let topology = topology?;

        let answers = Answers { awaited: topology.brokers.keys().copied().collect(), ..Answers::default() };
        let started = Instant::now();
        let started_ms = now_ms().unsigned_abs();
        Ok(Self { client, topology, started, started_ms, answers: Mutex::new(answers) })
    }

    /// Runs `work` while threads follow the loads. `work` starts once the coordinators have answered and any load has
    /// been timed briefly. Returns the result of `work` and the last answers. The client is cancelled afterwards.
    pub(crate) fn during<T>(
        &self,
        work: impl FnOnce(SurveyResult) -> Result<T, Failure>,
    ) -> Result<(T, SurveyResult), Failure> {
        thread::scope(|scope| {
            // The scope waits for its threads, so they must be told to stop, also after an error or a panic.
            let _stop = CancelOnDrop(self.client);
            for (&id, address) in &self.topology.brokers {
                spawn(scope, move || self.follow(id, address))?;
            }

            while !self.has_first_result() {
                self.client.sleep(TICK);
            }
            check_interrupt(&self.client.cancel)?;
            let done = work(self.result())?;
            Ok((done, self.result()))
        })
    }

    /// Whether the wait before `work` is over.
    fn has_first_result(&self) -> bool {
        let answers = self.answers.lock();
        let elapsed = self.started.elapsed();
        if self.client.cancel.is_cancelled() {
            true
        } else if answers.last_load_ms.is_some() {
            elapsed >= TIMING_PERIOD
        } else {
            let mut largest = answers.sizes.values().filter_map(Sizes::largest);
            let has_large_partition = largest.any(|(_, replica)| replica.bytes >= LARGE_BYTES);
            let limit = if has_large_partition { TIMING_PERIOD } else { SILENCE_MAX };
            answers.awaited.is_empty() || elapsed >= limit
        }
    }

    fn result(&self) -> SurveyResult {
        let answers = self.answers.lock();
        let now_ms = self.now_ms();
        let answering = answers.watches.iter().filter(|(id, _)| !answers.errors.contains_key(id));
        let loads = answering.filter_map(|(&(broker, of), watch)| watch.open_load(broker, of, now_ms));

        let error = answers.errors.values().next().map(ToString::to_string);
        let silence = answers.awaited.first().map(|id| format!("broker {id} has not answered"));
        SurveyResult {
            loads: loads.collect(),
            last_load_ms: answers.last_load_ms,
            obstacle: error.or(silence),
            sizes: answers.sizes.clone(),
            watched_seconds: answers.watched_seconds.clone(),
        }
    }

    /// Unix time in ms that never jumps.
    fn now_ms(&self) -> u64 {
        self.started_ms + self.started.elapsed().as_millis() as u64
    }

    /// Asks one broker once, and then repeatedly if any broker has been loading.
    fn follow(&self, id: i32, address: &str) {
        let known_topology = Some(&self.topology);
        self.ask_broker(id, &mut self.client.broker(address), known_topology);
        self.answers.lock().awaited.remove(&id);

        let mut broker = None;
        loop {
            self.client.sleep(INTERVAL);
            if self.client.cancel.is_cancelled() {
                return;
            }
            let has_seen_load = self.answers.lock().last_load_ms.is_some();
            if has_seen_load {
                let broker = broker.get_or_insert_with(|| self.client.broker(address));
                let known_topology = None;
                self.ask_broker(id, broker, known_topology);
            }
        }
    }

    /// Asks each coordinator of one broker. Without a `topology`, it first fetches the current one from that broker,
    /// because an election can move a load.
    fn ask_broker(&self, id: i32, broker: &mut Broker<'_>, topology: Option<&Topology>) {
        for topic in &self.topology.topics {
            let key = (id, topic.coordinator);
            // Do not repeat a request that has failed for good, because brokers log each denial.
            if matches!(self.answers.lock().errors.get(&key), Some(ClusterError::Fatal(_))) {
                continue;
            }
            let result = match topology {
                Some(known) => self.ask_coordinator(id, broker, topic, known),
                None => Topology::fetch(broker, &[topic.coordinator])
                    .and_then(|current| self.ask_coordinator(id, broker, topic, &current)),
            };
            let errors = &mut self.answers.lock().errors;
            match result {
                Ok(()) => errors.remove(&key),
                Err(error) => errors.insert(key, error),
            };
        }
    }

    /// Asks one coordinator of the broker `id` about the partitions that it leads, and records the answers.
    fn ask_coordinator(
        &self,
        id: i32,
        broker: &mut Broker<'_>,
        topic: &Topic,
        topology: &Topology,
    ) -> Result<(), ClusterError> {
        let of = topic.coordinator;
        let ids = probe_ids(DEFAULT_ID_PREFIX, topic.partitions);
        // The number of each partition that the broker leads, with an unused id that hashes to that partition.
        let mut led = Vec::new();
        for ((coordinator, number), leader) in topology.partitions().zip(&topology.leaders) {
            if coordinator == of && leader.id == id {
                led.extend(ids.get(number).map(|name| (number as i32, name)));
            }
        }

        // The sizes come first, so that even the first report of a load has them.
        let numbers: Vec<_> = led.iter().map(|(number, _)| *number).collect();
        self.update_sizes((id, of), broker, &numbers);

        let mut causes = Vec::new();
        if !led.is_empty() {
            let answer = ask(broker, of, led.iter().map(|&(_, name)| name.clone()))?;
            for &(number, name) in &led {
                // Replace the usual message for a denial, which suggests `--id-prefix`. Only the probe has that option.
                let denied = |_| {
                    ClusterError::Fatal(format!(
                        "broker {id} did not describe the {} {DEFAULT_ID_PREFIX}*, which needs a DESCRIBE ACL",
                        of.id_noun()
                    ))
                };
                causes.push((number, answer.cause(name).map_err(denied)?));
            }
        }

        let mut answers = self.answers.lock();
        let watch = answers.watches.entry((id, of)).or_default();
        let now_ms = self.now_ms();
        let has_new_partitions = watch.observe(now_ms, &causes);
        let pending = watch.pending();
        if let Some(load) = watch.open_load(id, of, now_ms) {
            let longest = answers.watched_seconds.entry((id, of)).or_default();
            *longest = longest.max(load.age.min_seconds);
            answers.last_load_ms = Some(now_ms);
        }
        if !has_new_partitions {
            return Ok(());
        }
        let sizes = answers.sizes.get(&(id, of)).cloned().unwrap_or_default();
        answers.watches.entry((id, of)).or_default().sizes = sizes;
        drop(answers);

        // If the user may not read the last write, the load is reported without it.
        let last_write_ms = last_write_ms(broker, of, &pending).ok().flatten();
        self.answers.lock().watches.entry((id, of)).or_default().last_write_ms = last_write_ms;
        Ok(())
    }

    /// Reads the sizes of the partitions that a broker leads, once for each set of partitions.
    fn update_sizes(&self, key @ (_, of): CoordinatorId, broker: &mut Broker<'_>, led: &[i32]) {
        if led.is_empty() || self.answers.lock().sized_partitions.get(&key).is_some_and(|known| known == led)
        {
            return;
        }
        let sizes = Sizes::fetch(broker, of, led);
        let mut answers = self.answers.lock();
        answers.sizes.insert(key, sizes);
        // A request without a response is repeated in the next round.
        if broker.is_connected() {
            answers.sized_partitions.insert(key, led.to_vec());
        }
    }
}

/// Ends the requests and sleeps of a client.
struct CancelOnDrop<'a>(&'a Client);

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        self.0.cancel.cancel();
    }
}
