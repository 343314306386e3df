//! Durable commits a second through `redrive-server` and through Kafka, with the same client.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use redrive_kafka::Process;
use redrive_wire::{Client, Producer, Protocol, RequestError};

use crate::suite::{Bench, Benchmark, Outcome, Unit};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "server",
    "Commits through the server",
    "One node serves 64 producers over loopback, which share its processors. Each transaction writes one 100-byte \
     record to one of 8 partitions and commits, with transaction protocol 2.",
    run,
)
.gib([1, 1], [2, 2])
.child(serve);

const PRODUCERS: i32 = 64;
const PARTITIONS: i32 = 8;
const TOPIC: &str = "orders";
const STATE_PARTITIONS: &str = "transaction.state.log.num.partitions=50";
const SYNC_EACH_APPEND: &str = "log.flush.interval.messages=1";
/// Admits a producer as soon as its previous markers are written, instead of 20 ms later.
const SHORT_BACKOFF: &str = "add.partitions.to.txn.retry.backoff.ms=1";

fn run(b: &mut Bench) -> Outcome {
    let [jit_warm_up, round] = b.size([0, 50], [20_000, 2000], [35_000, 2500]).map(Duration::from_millis);
    let dir = b.temp_dir()?;
    let (_default, default) = start(b, &dir.path().join("default"), &[])?;
    let (_equal, equal) = start(b, &dir.path().join("equal"), &["--set", STATE_PARTITIONS])?;
    let mut loads = vec![
        ("redrive", Load::new(equal, round / 4)?),
        ("redrive, 1 state partition", Load::new(default, round / 4)?),
    ];
    let settings = [STATE_PARTITIONS, SYNC_EACH_APPEND, SHORT_BACKOFF];
    let kafka = b.kafka().map(|kafka| kafka.start(&dir.path().join("kafka"), &settings)).transpose()?;
    if let Some(kafka) = &kafka {
        loads.push(("Kafka", Load::new(kafka.address().parse()?, jit_warm_up)?));
    }
    for _ in b.rounds() {
        for (name, load) in &mut loads {
            let started = Instant::now();
            let latencies = load.run(round)?;
            b.record(*name, Unit::PerSecond, latencies.len() as f64 / started.elapsed().as_secs_f64());
            b.latencies(*name, latencies);
        }
    }
    for (name, load) in &mut loads {
        b.same_answer(format!("commits and readable records of {name}"), load.commits, load.read_back()?)?;
    }
    b.speedup("redrive", "Kafka").required(1.5).goal(5.0);
    b.speedup("redrive, 1 state partition", "Kafka");
    b.note(format!(
        "Both sync records, transaction state and markers before acknowledging them: redrive through its Raft log, \
         and Kafka with `{SYNC_EACH_APPEND}`, which is not its default. Both have 50 state partitions unless stated. \
         Kafka also has `{SHORT_BACKOFF}`, and warms up for {jit_warm_up:?}. With few processors its JIT compiler \
         needs minutes, so the ratio is higher than against a long-running broker."
    ));
    Ok(())
}

/// Runs `redrive-server` with these flags.
pub(super) fn serve(flags: &[String]) -> Outcome {
    let arguments = ["redrive-server".into()].into_iter().chain(flags.iter().map(Into::into));
    if redrive_server::run(arguments) == ExitCode::SUCCESS { Ok(()) } else { Err("the server failed".into()) }
}

fn start(b: &Bench, dir: &Path, flags: &[&str]) -> Outcome<(Process, SocketAddr)> {
    let mut command = b.child(&["--listen=127.0.0.1:0", "--log-level=warn", "--log-dir"]);
    let (mut process, mut line) =
        (Process(command.arg(dir).args(flags).stdout(Stdio::piped()).spawn()?), String::new());
    BufReader::new(process.0.stdout.take().ok_or("no output")?).read_line(&mut line)?;
    Ok((process, line.trim_end().strip_prefix("listening on ").ok_or("the server did not start")?.parse()?))
}

/// The producers of one server.
struct Load {
    client: Client,
    producers: Vec<Producer>,
    commits: usize,
}

impl Load {
    fn new(address: SocketAddr, warm_up: Duration) -> Outcome<Self> {
        let mut client = Client::new(&[address]);
        client.create_topic(TOPIC, PARTITIONS, 1, &[])?;
        let init =
            |number| Producer::init(Client::new(&[address]), &format!("producer-{number}"), Protocol::V2);
        let mut load =
            Self { client, producers: (0..PRODUCERS).map(init).collect::<Result<_, _>>()?, commits: 0 };
        load.run(warm_up)?;
        Ok(load)
    }

    /// Returns the latency of every transaction.
    fn run(&mut self, duration: Duration) -> Outcome<Vec<Duration>> {
        let (deadline, mut latencies) = (Instant::now() + duration, Vec::new());
        thread::scope(|scope| -> Outcome {
            let assigned = self.producers.iter_mut().zip((0..PARTITIONS).cycle());
            let threads: Vec<_> = assigned
                .map(|(producer, partition)| scope.spawn(move || commit_until(producer, partition, deadline)))
                .collect();
            for thread in threads {
                latencies.extend(thread.join().map_err(|_| "a producer panicked")??);
            }
            Ok(())
        })?;
        self.commits += latencies.len();
        Ok(latencies)
    }

    fn read_back(&mut self) -> Outcome<usize> {
        (0..PARTITIONS).map(|partition| Ok(self.client.read_committed(TOPIC, partition)?.len())).sum()
    }
}

fn commit_until(
    producer: &mut Producer,
    partition: i32,
    deadline: Instant,
) -> Result<Vec<Duration>, RequestError> {
    let mut latencies = Vec::new();
    while latencies.is_empty() || Instant::now() < deadline {
        let started = Instant::now();
        producer.send(TOPIC, &[partition], &[0; 100])?;
        producer.end(true)?;
        latencies.push(started.elapsed());
    }
    Ok(latencies)
}
