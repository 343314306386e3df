//! A Kafka broker on copies of used stores.
//!
//! The broker creates the topics, and its files are then replaced while it is stopped. For an election, it is suspended
//! until it is fenced. Like a follower, it then has its producer state in memory, and loads both coordinators' logs.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use redrive_kafka::{Broker, Cluster, Controllers, Kafka, QUIET, Signal, output};
use tempfile::TempDir;

use super::client::Application;
use super::history::Shape;
use super::restarts::{CLEAN, KILLED, Used, bulk, random_delay, warm};
use super::servers::{FETCH, WINDOW};
use crate::broker::{BROKER, CONTROLLER, FENCING, loaded_ids};
use crate::data;
use crate::scenarios::nodes::{KAFKA_ELECTED, WAIT_LIMIT, first_logged, now};
use crate::suite::{Bench, Outcome, Unit};

const SETTINGS: [&str; 5] = [
    "transaction.state.log.num.partitions=1",
    "offsets.topic.num.partitions=1",
    "log.cleaner.enable=false",
    // With the defaults, a killed broker would wait up to 9 s for its old session to end.
    "broker.session.timeout.ms=2500",
    "broker.heartbeat.interval.ms=200",
];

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
        let settings = |_| QUIET.iter().chain(&SETTINGS).map(ToString::to_string).collect();
        let cluster = Cluster::start(kafka, dir.path(), 1, Controllers::Dedicated, settings)?;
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
        // Each sample takes many seconds, so the default size repeats only the cases of the README.
        let other_rounds = b.size(1, 1, b.kafka_rounds()) as u32;
        let rounds = if history.shape == Shape::Flink { b.kafka_rounds() as u32 } else { other_rounds };

        self.create_topic(&application)?;
        for round in 0..other_rounds {
            self.broker().stop()?;
            if round == 0 {
                replace_logs(used.dir.path(), &self.broker().log_dir())?;
            }
            self.restart(b, &application, used, CLEAN)?;
        }
        for round in 0..rounds {
            application.work(random_delay(round, 300))?;
            // The collection can outlast the broker's session, which is harmless just before a kill.
            if let Some((bytes, empty)) = self.heap_bytes(b).zip(self.empty_heap_bytes) {
                let (item, items) = bulk(history, used.ids);
                record(b, used, &format!("heap per {item}"), Unit::Bytes, (bytes - empty) / items);
            }
            self.broker().kill();
            self.restart(b, &application, used, KILLED)?;
        }
        // These come last, so that the heap has no state of an earlier leadership.
        for _ in 0..rounds {
            self.elect(b, &application, used)?;
        }
        Ok(())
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

    fn restart(&mut self, b: &mut Bench, application: &Application, used: &Used, case: &str) -> Outcome {
        let invalid = warm(b, &self.broker().log_dir())?;
        let started = now();
        self.broker().restart()?;
        let [_, committed] = application.resume()?;
        b.invalid = self.check_loads(b, used, 0)?.or(invalid);
        record(b, used, case, Unit::Seconds, committed - started);
        Ok(())
    }

    fn elect(&mut self, b: &mut Bench, application: &Application, used: &Used) -> Outcome {
        let fencings = self.cluster.broker(CONTROLLER).log()?.matches(FENCING).count();
        self.broker().signal(Signal::SIGSTOP)?;
        wait_for_another(self.cluster.broker(CONTROLLER), FENCING, fencings)?;
        let elections = self.broker().log()?.matches(KAFKA_ELECTED).count();

        let resumed = now();
        self.broker().signal(Signal::SIGCONT)?;
        // Until it learns that it was fenced, the broker answers from its old state.
        wait_for_another(self.broker(), KAFKA_ELECTED, elections)?;
        let [fetched, committed] = application.resume()?.map(|time| time - resumed);
        let elected = first_logged(&[self.broker().log_file()], KAFKA_ELECTED, resumed, fetched)?;
        let invalid = self.check_loads(b, used, elections)?;
        for (case, end) in [(FETCH, fetched), (WINDOW, committed)] {
            b.invalid.clone_from(&invalid);
            record(b, used, case, Unit::Seconds, end - elected);
        }
        Ok(())
    }

    /// Checks the ids of the last load. Returns a reason to exclude the sample if it had more than one election.
    fn check_loads(&mut self, b: &Bench, used: &Used, earlier_elections: usize) -> Outcome<Option<String>> {
        let log = self.broker().log()?;
        b.same_answer("the ids of Kafka and of the store", loaded_ids(&log), Some(used.ids))?;
        let is_disturbed = log.matches(KAFKA_ELECTED).count() > earlier_elections + 1;
        Ok(is_disturbed.then(|| "the broker lost its session and loaded again".to_owned()))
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

/// Records a sample of Kafka, as the baseline of redrive's case.
fn record(b: &mut Bench, used: &Used, case: &str, unit: Unit, value: f64) {
    let baseline = format!("{}, Kafka, {case}", used.history);
    b.record(&baseline, unit, value);
    b.speedup(format!("{}, {case}", used.history), baseline);
}

fn wait_for_another(node: &mut Broker, message: &str, seen: usize) -> Outcome {
    let is_logged = |log: &str| (log.matches(message).count() > seen).then_some(());
    Ok(node.wait_for(&format!("{message:?}"), WAIT_LIMIT, is_logged)?)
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
