//! Kills the coordinator of a three-node cluster, and times each phase until clients commit again.
//!
//! The *outage* runs from the kill to the first new commit. It has five phases:
//!
//! 1. *Detection* ends when the cluster notices that the killed node, the *victim*, has failed.
//! 2. *Election* ends when there is a new coordinator.
//! 3. *Load* ends when the new coordinator answers.
//! 4. *Re-drive* ends when it has completed the transaction that the kill has interrupted.
//! 5. *Next transaction* ends with the first new commit.
//!
//! The *window* is the part of the outage after the election.
//!
//! `b.size` picks a value for a smoke, default or full run.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{OnceLock, mpsc};
use std::thread;
use std::time::Duration;

use redrive_kafka::{Controllers, Jvm, Kafka, output};
use redrive_wire::{Client, Producer, Protocol};

use super::nodes::{
    ELECTED, KAFKA_ELECTED, Nodes, WAIT_LIMIT, finish_writeback, first_logged, now, until_idle, until_logged,
};
use crate::broker::{self, FENCING};
use crate::suite::{Bench, Benchmark, Outcome, Size, Unit, alternating};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "failover",
    "Failover",
    "Three nodes run on loopback, and the coordinator of eight producers is killed while they commit. Detection and \
     election come from the servers' logs. The later phases are those of the median producer: until the coordinator \
     answers, until the interrupted transaction is complete, and until a new one is committed.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([2, 5], [6, 10])
.child(super::server::serve);

const PRODUCERS: usize = 8;
const PARTITIONS: [i32; 3] = [0, 1, 2];
/// Makes a transaction commit instead of abort.
const COMMIT: bool = true;
const WINDOW: &str = "election to first commit";
/// The outage as a client sees it, with the detection of the failure.
const OUTAGE: &str = "kill to first commit";
/// The name of a cluster with few ids. It shows whether the window depends on the number of ids.
const SMALL: &str = "redrive with 1,000 ids";
/// The node id of Kafka's controller, which follows those of the three brokers.
const CONTROLLER: i32 = 4;
/// The node ids of Kafka's brokers and its controller.
const KAFKA_NODES: [i32; 4] = [1, 2, 3, CONTROLLER];
/// The most extra attempts that replace invalid samples of Kafka. A sample is invalid if a running broker misses its
/// heartbeats and so loses its session.
const KAFKA_REPEATS_MAX: u32 = 3;

/// The end of each phase, in order and in seconds after the kill.
type PhaseEnds = [f64; 5];

/// The ends of the phases that one producer sees, in seconds after the kill.
#[derive(Clone, Copy)]
struct ClientPhaseEnds {
    loaded: f64,
    redriven: f64,
    committed: f64,
}

fn run(b: &mut Bench) -> Outcome {
    let ids = b.size(5_000, 1_000_000, 5_000_000);
    let dir = b.temp_dir()?;
    let small = generate(b, dir.path(), 1_000)?;
    let large = generate(b, dir.path(), ids)?;
    let timeout_ms = timeout_ms(b);
    b.record("ids", Unit::Count, ids as f64);
    b.record("timeout", Unit::Seconds, f64::from(timeout_ms) / 1e3);

    let flags = [format!("--election-timeout-ms={timeout_ms}")];
    let mut clusters =
        [("redrive", Nodes::start(b, &large, &flags)?), (SMALL, Nodes::start(b, &small, &flags)?)];

    // The window is a few syncs long, and noisy. The clusters take turns, with four times the kills at full size.
    let kills = samples(b) * b.size(1, 1, 4);
    for round in 0..kills {
        for (name, nodes) in alternating(round, &mut clusters) {
            let timeline = measure(b, nodes, round)?;
            record(b, name, timeline, None);
        }
    }
    drop(clusters);

    if let Some(kafka) = b.kafka() {
        let kafka = kafka.with_jvm(Jvm::Production { heap_mib: 3072 });
        record_kafka_samples(b, &kafka, &large)?;
        b.note(
            "Kafka has a separate controller, 3 GiB heaps, replication factor 3, min.insync.replicas=2 and no fsync. Its \
             session timeout equals redrive's election timeout, and spans four heartbeats. Each kill has a new cluster, and moves a third of the ids.",
        );
    }

    b.note(format!(
        "Each node holds {ids} ids with finished transactions, in {} partitions. redrive syncs on a majority, has a \
         {timeout_ms} ms election timeout, and moves all ids. Each kill waits for the nodes to be idle and for their \
         standbys to be warm. Clients retry every 5 ms.",
        state_partitions(b)
    ));

    let window = |name| format!("{name}, {WINDOW}");
    b.speedup(format!("redrive, {OUTAGE}"), format!("Kafka, {OUTAGE}"));
    b.speedup(window("redrive"), window("Kafka")).required(20.0).goal(200.0);
    b.cost(window("redrive"), window(SMALL)).required(1.5).goal(1.0);
    Ok(())
}

/// Measures failovers of Kafka until enough of them are valid, or the extra attempts are used up.
fn record_kafka_samples(b: &mut Bench, kafka: &Kafka, data: &Path) -> Outcome {
    let mut missing = samples(b);
    let attempts_max = missing + KAFKA_REPEATS_MAX;
    for _ in 0..attempts_max {
        let (timeline, invalid) = measure_kafka(b, kafka, data)?;
        record(b, "Kafka", timeline, invalid);
        if invalid.is_none() {
            missing -= 1;
        }
        if missing == 0 {
            break;
        }
    }
    Ok(())
}

/// The samples of each side. Six are the fewest that give a confidence interval.
fn samples(b: &Bench) -> u32 {
    b.rounds_or(b.size(1, 6, 6)).end
}

/// The time after which a node counts as failed, for both redrive and Kafka. The defaults are 1 s in redrive and 9 s in
/// Kafka. The comparison uses 3 s, because JVMs that share few processors can miss a second of heartbeats.
fn timeout_ms(b: &Bench) -> u32 {
    let is_quick_test = b.options.size == Size::Smoke && b.options.kafka.is_none();
    if is_quick_test { 1000 } else { 3000 }
}

fn state_partitions(b: &Bench) -> usize {
    b.size(6, 50, 50)
}

/// Generates a transaction log in which every id's last transaction is complete.
fn generate(b: &Bench, dir: &Path, ids: u64) -> Outcome<PathBuf> {
    let path = dir.join(ids.to_string());
    let arguments = format!(
        "generate distinct --ids={ids} --partitions={} --tombstones=0 --ongoing=0 --prepare-commit=0 --prepare-abort=0",
        state_partitions(b)
    );
    output(b.redrive().args(arguments.split(' ')).arg("--out").arg(&path))?;
    Ok(path)
}

/// Records the phases of one failover. The small cluster is only a baseline, so only its window is recorded. `invalid`
/// is the reason to exclude the samples, if any.
fn record(b: &mut Bench, name: &str, timeline: PhaseEnds, invalid: Option<&str>) {
    let mut record = |case: &str, seconds: f64| {
        b.invalid = invalid.map(str::to_owned);
        b.record(format!("{name}, {case}"), Unit::Seconds, seconds);
    };
    let [detected, elected, loaded, redriven, committed] = timeline;
    if name != SMALL {
        record("detection", detected);
        record("election", elected - detected);
        record("load", loaded - elected);
        record("re-drive", redriven - loaded);
        record("next transaction", committed - redriven);
        record(OUTAGE, committed);
    }
    record(WINDOW, committed - elected);
}

/// Measures one failover of redrive, and then restarts the victim.
fn measure(b: &Bench, nodes: &mut Nodes, round: u32) -> Outcome<PhaseEnds> {
    let trial = Trial::prepare(b, &nodes.addresses, round)?;
    let victim = trial.victim;
    let logs = nodes.logs.clone();
    let timeline = trial.run(&logs, ["election started", ELECTED], || nodes.kill(victim))?;
    nodes.restart(b, victim)?;
    Ok(timeline)
}

/// Measures one failover of a new Kafka cluster. Also returns the reason to exclude the sample, if any.
fn measure_kafka(b: &Bench, kafka: &Kafka, data: &Path) -> Outcome<(PhaseEnds, Option<&'static str>)> {
    let dir = b.temp_dir()?;
    let count = format!("transaction.state.log.num.partitions={}", state_partitions(b));
    let session = format!("broker.session.timeout.ms={}", timeout_ms(b));
    let heartbeat = format!("broker.heartbeat.interval.ms={}", timeout_ms(b) / 4);

    let brokers = 3;
    let mut cluster =
        broker::start(kafka, dir.path(), brokers, Controllers::Dedicated, &[&count, &session, &heartbeat])?;
    cluster.create_transaction_log(Some(data))?;
    let logs = KAFKA_NODES.map(|node| cluster.broker(node).log_file());
    until_logged(&logs, "Completed loading transaction metadata", state_partitions(b))?;
    let quarter_seconds_max = 100;
    until_idle(&KAFKA_NODES.map(|node| cluster.broker(node).pid()), quarter_seconds_max);
    let addresses = cluster.bootstrap().split(',').map(str::parse).collect::<Result<Vec<_>, _>>()?;

    let round = 0;
    let trial = Trial::prepare(b, &addresses, round)?;
    // Kafka's node ids start at 1.
    let victim = trial.victim as i32 + 1;

    // A broker that has lost its session has also lost its partitions, so the kill might not move a third of the ids.
    let moved = cluster.leaders()?.iter().filter(|leader| **leader == victim).count();
    let is_balanced = (3 * moved).abs_diff(state_partitions(b)) < 3;
    let fencings = cluster.broker(CONTROLLER).log()?.matches(FENCING).count();
    let kill = || Ok(cluster.broker(victim).signal(nix::sys::signal::SIGKILL)?);

    let timeline = trial.run(&logs, ["Fencing broker", KAFKA_ELECTED], kill)?;
    // The controller must have fenced the victim, and no other broker.
    let is_only_fencing = cluster.broker(CONTROLLER).log()?.matches(FENCING).count() == fencings + 1;
    let is_valid = is_balanced && is_only_fencing;
    Ok((timeline, (!is_valid).then_some("a running broker lost its session")))
}

/// Producers that share a coordinator, each with an open transaction.
struct Trial {
    client: Client,
    /// The index of the coordinator among the addresses of the nodes.
    victim: usize,
    writers: Vec<FailoverClient>,
}

impl Trial {
    fn prepare(b: &Bench, addresses: &[SocketAddr], round: u32) -> Outcome<Self> {
        finish_writeback(b)?;
        let mut client = Client::new(addresses);
        let topic = format!("orders-{round}");
        let replication_factor = 3;
        for address in addresses {
            Client::new(&[*address]).create_topic(
                &topic,
                PARTITIONS.len() as i32,
                replication_factor,
                &[],
            )?;
        }

        let coordinator = client.find_coordinator("billing-0")?;
        let mut writers = Vec::new();
        for id in (0..1000).map(|number| format!("billing-{number}")) {
            if writers.len() < PRODUCERS && client.find_coordinator(&id)? == coordinator {
                let mut producer = Producer::init(Client::new(addresses), &id, Protocol::V2)?;
                producer.client.retry_backoff = Duration::from_millis(5);
                writers.push(FailoverClient { id, topic: topic.clone(), producer, committed: Vec::new() });
            }
        }
        b.same_answer("producers", writers.len(), PRODUCERS)?;

        // The first round has a longer warm-up. Every fourth transaction aborts.
        let warm_up_transactions = if round == 0 { b.size(2, 20, 20) } else { 2 };
        for number in 0..warm_up_transactions {
            let commit = number % 4 != 0;
            writers.iter_mut().try_for_each(|writer| writer.transaction(commit))?;
        }
        // These transactions stay open until the failover.
        writers.iter_mut().try_for_each(|writer| writer.send(COMMIT))?;

        // Leadership can move during the warm-up on a busy machine.
        let coordinator = client.find_coordinator(&writers[0].id)?;
        let victim =
            addresses.iter().position(|address| *address == coordinator).ok_or("unknown coordinator")?;
        Ok(Self { client, victim, writers })
    }

    /// Lets every producer commit, and kills the coordinator as soon as one of them has an answer. `events` are the
    /// messages in the log files `logs` that end the detection and the election.
    fn run(
        mut self,
        logs: &[PathBuf],
        events: [&str; 2],
        kill: impl FnOnce() -> Outcome,
    ) -> Outcome<PhaseEnds> {
        let killed_at = OnceLock::new();
        let (answered, first_answer) = mpsc::channel();
        let mut times = thread::scope(|scope| {
            let threads: Vec<_> = self
                .writers
                .iter_mut()
                .map(|writer| scope.spawn(|| writer.fail_over(&answered, &killed_at)))
                .collect();

            first_answer.recv()?;
            // The producers wait for `killed_at`, so it must be set even if the kill fails.
            let result = kill();
            killed_at.get_or_init(now);
            result?;
            threads
                .into_iter()
                .map(|thread| thread.join().map_err(|_| "a producer panicked")?)
                .collect::<Outcome<Vec<_>>>()
        })?;

        self.check()?;
        // Take the producer with the median time to its new commit.
        times.sort_by(|a, b| a.committed.total_cmp(&b.committed));
        let ClientPhaseEnds { loaded, redriven, committed } = times[times.len() / 2];
        let [detected, elected] = events.map(|event| first_logged(logs, event, *killed_at.wait(), loaded));
        Ok([detected?, elected?, loaded, redriven, committed])
    }

    /// Checks that each partition has exactly the committed values.
    fn check(&mut self) -> Outcome {
        let mut expected: Vec<_> = self.writers.iter().flat_map(|writer| writer.committed.clone()).collect();
        expected.sort();
        for partition in PARTITIONS {
            let mut found = self.client.read_committed(&self.writers[0].topic, partition)?;
            found.sort();
            if found != expected {
                return Err(format!("partition {partition} has {found:?} instead of {expected:?}").into());
            }
        }
        Ok(())
    }
}

/// A producer, and the values that it has committed or is about to commit.
struct FailoverClient {
    id: String,
    topic: String,
    producer: Producer,
    committed: Vec<String>,
}

impl FailoverClient {
    fn send(&mut self, will_commit: bool) -> Outcome {
        let value = format!("{} {} {will_commit}", self.id, self.committed.len());
        self.producer.send(&self.topic, &PARTITIONS, value.as_bytes())?;
        if will_commit {
            self.committed.push(value);
        }
        Ok(())
    }

    fn transaction(&mut self, commit: bool) -> Outcome {
        self.send(commit)?;
        Ok(self.producer.end(commit)?)
    }

    /// Commits the open transaction across the kill, and then commits a new one. Signals `answered` after the first
    /// attempt to commit, and then waits for the time of the kill in `killed_at`.
    fn fail_over(
        &mut self,
        answered: &mpsc::Sender<()>,
        killed_at: &OnceLock<f64>,
    ) -> Outcome<ClientPhaseEnds> {
        // The first attempt must not retry, because the kill waits for its answer.
        self.producer.client.retry_timeout = Duration::ZERO;
        let attempt = self.producer.end(COMMIT);
        self.producer.client.retry_timeout = WAIT_LIMIT;
        answered.send(())?;

        let killed_at = *killed_at.wait();
        // The signal is asynchronous. Give the victim time to die, so that it cannot answer the next request.
        thread::sleep(Duration::from_millis(100));
        self.producer.client.transaction_state(&self.id)?;
        let loaded = now();

        if attempt.is_err() {
            self.producer.end(COMMIT)?;
        }
        while self.producer.client.transaction_state(&self.id)? != "CompleteCommit" {
            if now() - loaded > WAIT_LIMIT.as_secs_f64() {
                return Err(format!("the transaction of {} is hanging", self.id).into());
            }
            thread::sleep(Duration::from_millis(1));
        }

        let redriven = now();
        self.transaction(COMMIT)?;
        let committed = now();
        Ok(ClientPhaseEnds {
            loaded: loaded - killed_at,
            redriven: redriven - killed_at,
            committed: committed - killed_at,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZero;

    use super::*;

    #[test]
    fn the_outage_includes_the_detection_and_the_window_does_not() {
        let mut b = Bench::standalone(Path::new("."), NonZero::<u32>::MIN);
        record(&mut b, "Kafka", [8.0, 9.0, 12.0, 12.5, 13.0], None);
        let results = b.finish();
        for (case, seconds) in
            [("Kafka, kill to first commit", 13.0), ("Kafka, election to first commit", 4.0)]
        {
            assert_eq!(results.case(case).expect(case).samples, [seconds]);
        }
    }
}
