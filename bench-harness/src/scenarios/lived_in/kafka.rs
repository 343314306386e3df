//! A Kafka broker on copies of used stores.
//!
//! The broker creates the topics, and its files are then replaced while it is stopped. For an election, it is fenced until
//! its next heartbeat. Like a follower, it then has its producer state in memory, and loads both coordinators' logs.

use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use redrive_kafka::{Broker, Cluster, Controllers, Kafka, QUIET, output};
use tempfile::TempDir;

use super::client::{Application, WrongPosition};
use super::history::Shape;
use super::restarts::{CLEAN, KILLED, SPAN, Used, bulk, prepare_cache, random_delay, record_cold};
use super::servers::{FETCH, WINDOW};
use crate::broker::{BROKER, CONTROLLER, loaded_ids};
use crate::data;
use crate::facts::storage_read_bytes_of;
use crate::scenarios::nodes::{KAFKA_ELECTED, WAIT_LIMIT, first_logged, logged, now};
use crate::storage_reads::StorageReads;
use crate::suite::{Bench, Cache, Outcome, Unit};

const SETTINGS: [&str; 4] = [
    "transaction.state.log.num.partitions=1",
    "offsets.topic.num.partitions=1",
    "log.cleaner.enable=false",
    // With the defaults, a killed broker would wait up to 9 s for its old session to end.
    "broker.session.timeout.ms=3000",
];
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(300);
const SAMPLE_ATTEMPTS: usize = 10;
/// Ends the line that Kafka 4 logs at the end of a load whose group coordinator was already answering.
const IGNORED_LOAD: &str = "because context is in ACTIVE state";
/// Kafka 4 continues with "of metadata", and Kafka 3 with "offsets". The transaction coordinator has a number there.
const OFFSETS_LOADED: &str = "Finished loading of";

/// One broker and its controller.
pub(super) struct Peer {
    cluster: Cluster,
    /// The live heap before any history.
    empty_heap_bytes: Option<f64>,
    _dir: TempDir,
}

impl Peer {
    pub(super) fn start(b: &mut Bench, kafka: &Kafka) -> Outcome<Self> {
        let dir = b.temp_dir()?;
        let mut settings = Vec::from_iter(QUIET.iter().chain(&SETTINGS).map(ToString::to_string));
        settings.push(format!("broker.heartbeat.interval.ms={}", HEARTBEAT_INTERVAL.as_millis()));
        let cluster = Cluster::start(kafka, dir.path(), 1, Controllers::Dedicated, |_| settings.clone())?;
        let mut peer = Self { cluster, empty_heap_bytes: None, _dir: dir };
        peer.cluster.create_transaction_log(None)?;
        peer.cluster.create_offsets_log(None)?;
        peer.empty_heap_bytes = peer.heap_bytes(b);
        Ok(peer)
    }

    pub(super) fn measure(&mut self, b: &mut Bench, used: &Used) -> Outcome {
        let history = used.history;
        let application = Application {
            history,
            position: used.position,
            addresses: vec![self.broker().address().parse()?],
            backoff: Duration::from_millis(20),
        };
        // Each sample takes up to half a minute, so the default size repeats only the cases of the README.
        let all = b.kafka_rounds() as u32;
        let few = b.size(1, 1, all);
        let (kills, elections) = match history.shape {
            Shape::Flink => (all, all),
            Shape::Streams => (b.size(0, 0, all), few),
        };

        self.create_topic(&application)?;
        let mut has_history = false;
        for _ in 0..few {
            sample(|| {
                self.broker().stop()?;
                if !has_history {
                    replace_logs(used.dir.path(), &self.broker().log_dir())?;
                    has_history = true;
                }
                self.restart(b, &application, used, CLEAN)
            })?;
        }
        for round in 0..kills {
            sample(|| {
                application.work(random_delay(round, 300))?;
                self.broker().kill();
                self.restart(b, &application, used, KILLED)
            })?;
        }
        for _ in 0..elections {
            sample(|| self.try_election(b, &application, used))?;
        }
        for round in 0..kills {
            sample(|| {
                application.work(random_delay(round, 300))?;
                self.broker().kill();
                self.restart_cold(b, &application, used, KILLED)
            })?;
        }
        for _ in 0..kills.min(few) {
            sample(|| {
                self.broker().stop()?;
                self.restart_cold(b, &application, used, CLEAN)
            })?;
        }
        Ok(())
    }

    fn ignored_loads(&mut self) -> Outcome<usize> {
        Ok(self.broker().log()?.matches(IGNORED_LOAD).count())
    }

    /// Like [`Application::resume`], but returns `None` if Kafka answered before it had loaded, as it can after two quick
    /// elections. An old position is an error unless the log gets more ignored loads than `ignored_before`.
    fn resume(&mut self, application: &Application, mut ignored_before: usize) -> Outcome<Option<[f64; 2]>> {
        let mut is_first_answer = true;
        loop {
            let error = match application.resume() {
                Ok(times) => return Ok(is_first_answer.then_some(times)),
                Err(error) => error,
            };
            if error.downcast_ref::<WrongPosition>().is_none_or(|wrong| wrong.found > wrong.expected) {
                return Err(error);
            }
            let more_ignored =
                |log: &str| Some(log.matches(IGNORED_LOAD).count()).filter(|count| *count > ignored_before);
            let explanation = format!("the ignored load that would explain why {error}");
            ignored_before = self.broker().wait_for(&explanation, WAIT_LIMIT, more_ignored)?;
            eprintln!("      Kafka answered before it had loaded: {error}");
            is_first_answer = false;
        }
    }

    fn broker(&mut self) -> &mut Broker {
        self.cluster.broker(BROKER)
    }

    fn create_topic(&self, application: &Application) -> Outcome {
        let history = application.history;
        let mut client = application.client();
        client.create_topic(history.topic_name(), history.partitions, 1, &[])?;
        // A partition can be read once its directory exists.
        for partition in 0..history.partitions {
            client.read_committed(history.topic_name(), partition)?;
        }
        Ok(())
    }

    fn restart(
        &mut self,
        b: &mut Bench,
        application: &Application,
        used: &Used,
        case: &str,
    ) -> Outcome<bool> {
        let invalid = prepare_cache(b, &self.broker().log_dir(), Cache::Warm)?;
        let Some(seconds) = self.time_restart(b, application, used)? else { return Ok(false) };
        b.invalid = invalid;
        record(b, used, case, Unit::Seconds, seconds);

        let ignored_loads = self.ignored_loads()?;
        if let Some((bytes, empty)) = self.heap_bytes(b).zip(self.empty_heap_bytes) {
            let (item, items) = bulk(used.history, used.ids);
            record(b, used, &format!("heap per {item}"), Unit::Bytes, (bytes - empty) / items);
        }
        // The collection may have outlasted the broker's session, and so have caused another load.
        thread::sleep(HEARTBEAT_INTERVAL);
        self.resume(application, ignored_loads)?;
        Ok(true)
    }

    /// Only the log directory is evicted, so the JVM and Kafka's jars start from the cache.
    fn restart_cold(
        &mut self,
        b: &mut Bench,
        application: &Application,
        used: &Used,
        kind: &str,
    ) -> Outcome<bool> {
        let dir = self.broker().log_dir();
        let invalid = prepare_cache(b, &dir, Cache::Cold)?;
        let before = StorageReads::now(&dir)?;
        let Some(seconds) = self.time_restart(b, application, used)? else { return Ok(false) };
        let requests = StorageReads::now(&dir)?.since(before).requests;
        let reads = storage_read_bytes_of(self.broker().pid()).map(|bytes| StorageReads { bytes, requests });
        let case = format!("{}, cold {kind}", used.history);
        let baseline = format!("{}, Kafka, cold {kind}", used.history);
        record_cold(b, &baseline, seconds, reads, invalid);
        b.speedup(&case, &baseline);
        for what in ["read", "requests"] {
            b.speedup(format!("{case}, {what} {SPAN}"), format!("{baseline}, {what} {SPAN}"));
        }
        Ok(true)
    }

    /// Returns the seconds until the first commit. A broker that restarts before it is fenced is elected twice, and starts
    /// over. Only its last load counts, which favors Kafka, because that one has a warmer JVM and page cache.
    fn time_restart(&mut self, b: &Bench, application: &Application, used: &Used) -> Outcome<Option<f64>> {
        let started = now();
        self.broker().restart()?;
        // Each start has a new log.
        let Some([_, committed]) = self.resume(application, 0)? else { return Ok(None) };
        self.check_ids(b, used)?;
        let seconds = committed - started;
        let elections = logged(&[self.broker().log_file()], KAFKA_ELECTED, started, seconds)?;
        Ok(Some(seconds - (elections.end - elections.start)))
    }

    /// Records nothing and returns false if the group coordinator kept its state. That happens if the broker learns of
    /// its fencing and of its election at once.
    fn try_election(&mut self, b: &mut Bench, application: &Application, used: &Used) -> Outcome<bool> {
        let log = self.broker().log()?;
        let elections = log.matches(KAFKA_ELECTED).count();
        let ignored_loads = self.ignored_loads()?;
        let offset_loads = log.matches(OFFSETS_LOADED).count();

        let fenced = now();
        self.cluster.fence(BROKER, CONTROLLER)?;
        // Until it learns that it was fenced, the broker answers from its old state.
        let is_elected = |log: &str| (log.matches(KAFKA_ELECTED).count() > elections).then_some(());
        self.broker().wait_for("the election", WAIT_LIMIT, is_elected)?;
        let Some(times) = self.resume(application, ignored_loads)? else { return Ok(false) };
        let [fetched, committed] = times.map(|time| time - fenced);
        if self.broker().log()?.matches(OFFSETS_LOADED).count() == offset_loads {
            eprintln!("      Kafka kept its offsets; repeating the election");
            return Ok(false);
        }
        let elected = first_logged(&[self.broker().log_file()], KAFKA_ELECTED, fenced, fetched)?;
        self.check_ids(b, used)?;
        let is_disturbed = self.broker().log()?.matches(KAFKA_ELECTED).count() > elections + 1;
        let invalid = is_disturbed.then(|| "the broker lost its session and loaded again".to_owned());
        for (case, end) in [(FETCH, fetched), (WINDOW, committed)] {
            b.invalid.clone_from(&invalid);
            record(b, used, case, Unit::Seconds, end - elected);
        }
        Ok(true)
    }

    /// Checks the ids of the last load.
    fn check_ids(&mut self, b: &Bench, used: &Used) -> Outcome {
        b.same_answer("the ids of Kafka and of the store", loaded_ids(&self.broker().log()?), Some(used.ids))
    }

    /// Returns the heap in use after a full collection, or reports it as skipped.
    fn heap_bytes(&mut self, b: &mut Bench) -> Option<f64> {
        let pid = self.broker().pid().to_string();
        let total = || -> Outcome<f64> {
            let histogram = output(Command::new("jcmd").args([&pid, "GC.class_histogram"]))?;
            let bytes =
                histogram.lines().find_map(|line| line.strip_prefix("Total")?.split_whitespace().nth(1));
            Ok(bytes.ok_or("jcmd printed no total")?.parse()?)
        };
        total().map_err(|error| b.skip("Kafka's heap", error)).ok()
    }
}

/// Repeats an attempt until it returns true, which means that it has recorded its sample.
fn sample(mut attempt: impl FnMut() -> Outcome<bool>) -> Outcome {
    for _ in 0..SAMPLE_ATTEMPTS {
        if attempt()? {
            return Ok(());
        }
    }
    Err(format!("in {SAMPLE_ATTEMPTS} attempts, Kafka never loaded its offsets before it answered").into())
}

/// Records a sample of Kafka, as the baseline of redrive's case.
fn record(b: &mut Bench, used: &Used, case: &str, unit: Unit, value: f64) {
    let baseline = format!("{}, Kafka, {case}", used.history);
    b.record(&baseline, unit, value);
    b.speedup(format!("{}, {case}", used.history), baseline);
}

/// Empties a stopped broker's partitions, and copies a closed store's files and offset checkpoints into its directory.
fn replace_logs(store: &Path, broker: &Path) -> Outcome {
    for file in data::files_below(broker)? {
        if is_history(file.strip_prefix(broker)?) {
            fs::remove_file(file)?;
        }
    }
    let mut files = data::files_below(store)?;
    files.retain(|file| file.strip_prefix(store).is_ok_and(is_history));
    data::copy(&files, store, broker)
}

/// Whether a path in a log directory belongs to the topics' contents, and not to the cluster or to redrive.
fn is_history(path: &Path) -> bool {
    let endings =
        [".log", ".index", ".timeindex", ".txnindex", ".snapshot", "-offset-checkpoint", "-epoch-checkpoint"];
    let name = path.to_string_lossy();
    !path.starts_with("__cluster_metadata-0") && endings.iter().any(|ending| name.ends_with(ending))
}
