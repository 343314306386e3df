//! Times restarts of a Kafka broker on copies of the stores that the scenario has filled, and measures its heap.
//!
//! The broker first creates the topics. While it is stopped, its files are then replaced with the store's. A *history*
//! is the transactions that have filled a store, and a *position* is a group's committed offset.

use std::fmt::Display;
use std::process::Command;
use std::thread;
use std::time::Duration;

use redrive_kafka::{Broker, Cluster, Controllers, Kafka, output};
use tempfile::TempDir;

use super::client::{Application, NO_POSITION, ResumeTimes, WrongPosition};
use super::history::{History, HistoryShape};
use super::launch::{BACKOFF, Conditions, EMPTY, KAFKA, Launch, work_before_kill};
use super::restarts::{FilledStore, dominant_items};
use crate::broker::{self, BROKER, CONTROLLER, FENCING, loaded_ids};
use crate::scenarios::nodes::{KAFKA_ELECTED, WAIT_LIMIT};
use crate::suite::{Bench, Cache, Outcome, Unit};

const SETTINGS: [&str; 4] = [
    "transaction.state.log.num.partitions=1",
    "offsets.topic.num.partitions=1",
    "log.cleaner.enable=false",
    // With the default, each kill would be followed by a wait of 9 s for the fencing.
    "broker.session.timeout.ms=3000",
];
/// The endings of the files that belong to the topics' contents, and not to the cluster or to redrive.
const HISTORY_FILES: &[&str] =
    &[".log", ".index", ".timeindex", ".txnindex", ".snapshot", "-offset-checkpoint", "-epoch-checkpoint"];
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(300);
/// The most restarts that are tried in order to get one valid sample.
const SAMPLE_ATTEMPTS: usize = 10;
/// Kafka 4 ends a log line with this when it ignores a finished load, because the group coordinator is already serving.
const IGNORED_LOAD: &str = "because context is in ACTIVE state";

/// The Kafka cluster that redrive is compared with: one broker and its controller.
pub(super) struct Peer {
    cluster: Cluster,
    is_running: bool,
    /// The live heap before any history.
    empty_heap_bytes: Option<f64>,
    _dir: TempDir,
}

impl Peer {
    pub(super) fn start(b: &mut Bench, kafka: &Kafka) -> Outcome<Self> {
        let dir = b.temp_dir()?;
        let heartbeat = format!("broker.heartbeat.interval.ms={}", HEARTBEAT_INTERVAL.as_millis());
        let settings = [&SETTINGS[..], &[&heartbeat]].concat();
        let cluster = broker::start(kafka, dir.path(), 1, Controllers::Dedicated, &settings)?;

        let mut peer = Self { cluster, is_running: true, empty_heap_bytes: None, _dir: dir };
        peer.cluster.create_transaction_log(None)?;
        peer.cluster.create_offsets_log(None)?;
        peer.empty_heap_bytes = peer.heap_bytes(b);
        Ok(peer)
    }

    /// Kills and restarts the broker while it has only the client's own few commits.
    pub(super) fn measure_empty(&mut self, b: &mut Bench, history: History) -> Outcome {
        let application = self.application(history, NO_POSITION)?;
        application.create_topic()?;
        application.resume()?;
        for round in 0..b.kafka_rounds() as u32 {
            self.restart(b, &application, EMPTY, Conditions::KILLED, round)?;
        }
        Ok(())
    }

    /// Gives the broker a copy of a store, and times its restarts under each of the conditions.
    pub(super) fn measure(&mut self, b: &mut Bench, filled: &FilledStore) -> Outcome {
        let application = self.application(filled.history, filled.position)?;
        // Each sample takes up to half a minute, so only a full run takes every sample several times. Each `size` picks
        // the value for a smoke, a default or a full run.
        let usual_rounds = b.kafka_rounds() as u32;
        let clean_rounds = b.size(1, 1, usual_rounds);
        let kill_rounds = match filled.history.shape {
            HistoryShape::Flink => usual_rounds,
            HistoryShape::Streams => b.size(0, 0, usual_rounds),
        };

        // Call `create_topic` only if the topic is missing. That function also reads the topic, and so would wait for a
        // transaction that an earlier restart has left open.
        if !self.broker().log_dir().join(format!("{}-0", filled.history.topic_name())).exists() {
            application.create_topic()?;
        }
        self.shut_down()?;
        broker::replace_logs(filled.dir.path(), &self.broker().log_dir(), HISTORY_FILES, HISTORY_FILES)?;

        for (conditions, rounds) in [
            (Conditions::CLEAN, clean_rounds),
            (Conditions::KILLED, kill_rounds),
            (Conditions::COLD_KILLED, kill_rounds),
            (Conditions::COLD_CLEAN, kill_rounds.min(clean_rounds)),
        ] {
            for round in 0..rounds {
                self.restart(b, &application, filled.history, conditions, round)?;
                let ids = loaded_ids(&self.broker().log()?);
                b.same_answer("the ids of Kafka and of the store", ids, Some(filled.ids))?;
                if conditions.cache == Cache::Warm {
                    self.measure_heap(b, &application, filled)?;
                }
            }
        }
        Ok(())
    }

    fn application(&mut self, history: History, position: i64) -> Outcome<Application> {
        let addresses = vec![self.broker().address().parse()?];
        Ok(Application { history, position, addresses, backoff: BACKOFF })
    }

    fn ignored_loads(&mut self) -> Outcome<usize> {
        Ok(self.broker().log()?.matches(IGNORED_LOAD).count())
    }

    /// Like [`Application::resume`], but returns `None` if Kafka answered before it had loaded, so that the times are
    /// not valid.
    ///
    /// After two quick elections, Kafka can answer with an old position, and later logs that it ignored a load. So
    /// after an old position, this waits for such a line and then tries again. It fails if no such line appears.
    /// `ignored_before` is the number of those lines that the broker's log already had.
    fn resume(
        &mut self,
        application: &Application,
        mut ignored_before: usize,
    ) -> Outcome<Option<ResumeTimes>> {
        let mut is_first_answer = true;
        loop {
            let error = match application.resume() {
                Ok(times) => return Ok(is_first_answer.then_some(times)),
                Err(error) => error,
            };

            // Only a position that is too old can come from an early answer.
            let wrong_position = error.downcast_ref::<WrongPosition>();
            let is_too_old = wrong_position.is_some_and(|wrong| wrong.found <= wrong.expected);
            if !is_too_old {
                return Err(error);
            }

            let more_ignored = |log: &str| {
                let ignored = log.matches(IGNORED_LOAD).count();
                (ignored > ignored_before).then_some(ignored)
            };
            let explanation = format!("the ignored load that would explain why {error}");
            ignored_before = self.broker().wait_for(&explanation, WAIT_LIMIT, more_ignored)?;
            eprintln!("      Kafka answered before it had loaded: {error}");
            is_first_answer = false;
        }
    }

    fn broker(&mut self) -> &mut Broker {
        self.cluster.broker(BROKER)
    }

    /// Shuts the broker down cleanly, unless it is stopped.
    fn shut_down(&mut self) -> Outcome {
        if self.is_running {
            self.broker().stop()?;
            self.is_running = false;
        }
        Ok(())
    }

    /// Kills the broker during a transaction, and waits for its fencing. A broker that restarts earlier replays
    /// metadata in which it still leads, so it is elected twice and loads twice.
    fn kill(&mut self, b: &Bench, application: &Application, round: u32) -> Outcome {
        let fencings = self.cluster.broker(CONTROLLER).log()?.matches(FENCING).count();
        application.commit_for(work_before_kill(b, round))?;
        self.broker().kill();
        self.is_running = false;
        let is_fenced = |log: &str| (log.matches(FENCING).count() > fencings).then_some(());
        Ok(self.cluster.broker(CONTROLLER).wait_for("the fencing", WAIT_LIMIT, is_fenced)?)
    }

    /// Ends the process as the conditions demand, and times a new one until the client's first commit. Repeats that if
    /// the broker was elected twice, or answered before it had loaded.
    fn restart(
        &mut self,
        b: &mut Bench,
        application: &Application,
        contents: impl Display,
        conditions: Conditions,
        round: u32,
    ) -> Outcome {
        for _ in 0..SAMPLE_ATTEMPTS {
            if conditions.is_killed {
                self.kill(b, application, round)?;
            } else {
                self.shut_down()?;
            }

            let launch = Launch::begin(b, &self.broker().log_dir(), conditions)?;
            self.broker().restart()?;
            self.is_running = true;

            // Each start of the broker has a new log file, which has no ignored load yet.
            let ignored_before = 0;
            let Some(ResumeTimes { committed, .. }) = self.resume(application, ignored_before)? else {
                continue;
            };
            if self.broker().log()?.matches(KAFKA_ELECTED).count() == 1 {
                launch.record(b, contents, KAFKA, self.broker().pid(), committed);
                return Ok(());
            }
            eprintln!("      Kafka was elected twice; repeating the restart");
        }
        Err(format!("none of {SAMPLE_ATTEMPTS} restarts of Kafka had a single election and load").into())
    }

    /// Records the broker's heap per id or offset, as the baseline for the store's.
    fn measure_heap(&mut self, b: &mut Bench, application: &Application, filled: &FilledStore) -> Outcome {
        let ignored_loads = self.ignored_loads()?;
        if let Some((bytes, empty)) = self.heap_bytes(b).zip(self.empty_heap_bytes) {
            let (item, items) = dominant_items(filled.history, filled.ids);
            let baseline = format!("{}, {KAFKA}, heap per {item}", filled.history);
            b.record(&baseline, Unit::Bytes, (bytes - empty) / items);
            b.speedup(format!("{}, heap per {item}", filled.history), baseline);
        }

        // Measuring the heap forces a full garbage collection, which may have outlasted the broker's session and so
        // caused another load. Wait until the broker serves again.
        thread::sleep(HEARTBEAT_INTERVAL);
        self.resume(application, ignored_loads)?;
        Ok(())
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
        match total() {
            Ok(bytes) => Some(bytes),
            Err(error) => {
                b.skip("Kafka's heap", error);
                None
            }
        }
    }
}
