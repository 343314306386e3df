//! Durable commits a second through `redrive-server` and through Kafka, with the same client.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use redrive_kafka::Process;
use redrive_wire::{Client, Producer, Protocol, RequestError};

use crate::suite::{Bench, Benchmark, Outcome, Unit, alternating};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "server",
    "Commits through the server",
    "One node serves 64 producers over loopback, which share its processors. Each transaction writes one 100-byte \
     record to one of 8 partitions and commits, with transaction protocol 2.",
    run,
)
.gib([1, 1], [2, 2])
.child(serve);

const PRODUCERS: usize = 64;
const PARTITIONS: i32 = 8;
const TOPIC: &str = "orders";
const STATE_PARTITIONS: &str = "transaction.state.log.num.partitions=50";
const SYNC_EACH_APPEND: &str = "log.flush.interval.messages=1";
/// Admits a producer as soon as its previous markers are written, instead of 20 ms later.
const SHORT_BACKOFF: &str = "add.partitions.to.txn.retry.backoff.ms=1";
/// Part of the names of HotSpot's compiler threads.
const JIT_THREADS: &str = "CompilerThre";

fn run(b: &mut Bench) -> Outcome {
    let [warm_up_max, warm_up_step] =
        b.size([50, 50], [20_000, 2000], [100_000, 2000]).map(Duration::from_millis);
    let dir = b.temp_dir()?;
    let (_default, default) = start(b, &dir.path().join("default"), &[])?;
    let (_equal, equal) = start(b, &dir.path().join("equal"), &["--set", STATE_PARTITIONS])?;
    let mut loads = vec![
        ("redrive", Clients::new(equal, warm_up_step / 4)?),
        ("redrive, 1 state partition", Clients::new(default, warm_up_step / 4)?),
    ];

    let settings = [STATE_PARTITIONS, SYNC_EACH_APPEND, SHORT_BACKOFF];
    let kafka = b.kafka().map(|kafka| kafka.start(&dir.path().join("kafka"), &settings)).transpose()?;
    if let Some(kafka) = &kafka {
        let mut load = Clients::new(kafka.address().parse()?, warm_up_step)?;
        let seconds = load.warm_up_jit(kafka.pid(), warm_up_max, warm_up_step)?.as_secs();
        b.note(format!("Kafka warmed up for {seconds} s and {} commits.", load.commits));
        loads.push(("Kafka", load));
    }

    // The empty name matches every thread, so `before` has the time of the compiler threads and of the whole JVM.
    let jvm_time = |threads| kafka.as_ref().map_or(Duration::ZERO, |kafka| cpu_time(kafka.pid(), threads));
    let before = [JIT_THREADS, ""].map(jvm_time);
    let round_time = Duration::from_millis(b.size(50, 1000, 2000));
    for round in b.rounds_within(0) {
        for (name, load) in alternating(round, &mut loads) {
            let started = Instant::now();
            let latencies = load.run(PRODUCERS, round_time)?;
            b.record(*name, Unit::PerSecond, latencies.len() as f64 / started.elapsed().as_secs_f64());
            b.latencies(*name, latencies);
        }
    }

    if kafka.is_some() {
        let share = jvm_time(JIT_THREADS)
            .saturating_sub(before[0])
            .div_duration_f64(jvm_time("").saturating_sub(before[1]));
        b.note(format!(
            "During the rounds, JIT compilation took {:.0}% of Kafka's CPU time. The higher that is, the more the ratio \
             exceeds the one against a long-running broker.",
            share * 100.0
        ));
    }

    for (name, load) in &mut loads {
        b.same_answer(format!("commits and readable records of {name}"), load.commits, load.read_back()?)?;
    }
    b.speedup("redrive", "Kafka").required(1.5).goal(5.0);
    b.speedup("redrive, 1 state partition", "Kafka");
    b.note(format!(
        "Both sync records, transaction state and markers before acknowledging them: redrive through its Raft log, \
         and Kafka with `{SYNC_EACH_APPEND}`, which is not its default. Both have 50 state partitions unless stated. \
         Kafka also has `{SHORT_BACKOFF}`."
    ));
    Ok(())
}

/// Runs `redrive-server` with these flags.
pub(super) fn serve(flags: &[String]) -> Outcome {
    let arguments = ["redrive-server".into()].into_iter().chain(flags.iter().map(Into::into));
    if redrive_server::run(arguments) == ExitCode::SUCCESS { Ok(()) } else { Err("the server failed".into()) }
}

/// The CPU time of a process's live threads whose name contains `threads`, in steps of 10 ms.
pub(super) fn cpu_time(pid: u32, threads: &str) -> Duration {
    let ticks = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().filter_map(|task| {
        let stat = fs::read_to_string(task.ok()?.path().join("stat")).ok()?;
        let (_, fields) = stat.rsplit_once(')').filter(|(name, _)| name.contains(threads))?;
        // User and system time.
        fields.split_whitespace().skip(11).take(2).map(|field| field.parse::<u64>().ok()).sum::<Option<u64>>()
    });
    Duration::from_millis(10 * ticks.sum::<u64>())
}

/// Starts a single server on a free port, and returns its address once it listens.
pub(super) fn start(b: &Bench, dir: &Path, flags: &[&str]) -> Outcome<(Process, SocketAddr)> {
    let mut command = b.child(&["--listen=127.0.0.1:0", "--log-level=warn", "--log-dir"]);
    let mut process = Process(command.arg(dir).args(flags).stdout(Stdio::piped()).spawn()?);
    let mut line = String::new();
    BufReader::new(process.0.stdout.take().ok_or("no output")?).read_line(&mut line)?;
    Ok((process, line.trim_end().strip_prefix("listening on ").ok_or("the server did not start")?.parse()?))
}

/// The producers of one server.
struct Clients {
    client: Client,
    producers: Vec<Producer>,
    commits: usize,
}

impl Clients {
    fn new(address: SocketAddr, warm_up: Duration) -> Outcome<Self> {
        let mut client = Client::new(&[address]);
        client.create_topic(TOPIC, PARTITIONS, 1, &[])?;
        let init =
            |number| Producer::init(Client::new(&[address]), &format!("producer-{number}"), Protocol::V2);
        let mut load =
            Self { client, producers: (0..PRODUCERS).map(init).collect::<Result<_, _>>()?, commits: 0 };
        load.run(PRODUCERS, warm_up)?;
        Ok(load)
    }

    /// Warms up Kafka's JVM until its JIT compiler is almost idle or `limit` has passed, and returns the time taken.
    ///
    /// The full load makes methods hot, but on few processors it starves the compiler. So it alternates with a light
    /// load, which leaves the compiler time and still keeps those methods in its queue.
    fn warm_up_jit(&mut self, pid: u32, limit: Duration, step: Duration) -> Outcome<Duration> {
        let started = Instant::now();
        let mut idle_steps = 0;
        while started.elapsed() < limit && idle_steps < 3 {
            let before = cpu_time(pid, JIT_THREADS);
            self.run(PRODUCERS, step)?;
            self.run(2, step)?;
            let is_idle = !before.is_zero() && cpu_time(pid, JIT_THREADS).abs_diff(before) < step / 20;
            idle_steps = if is_idle { idle_steps + 1 } else { 0 };
        }
        Ok(started.elapsed())
    }

    /// Returns the latency of every transaction.
    fn run(&mut self, producers: usize, duration: Duration) -> Outcome<Vec<Duration>> {
        let deadline = Instant::now() + duration;
        let mut latencies = Vec::new();
        thread::scope(|scope| -> Outcome {
            let assigned = self.producers.iter_mut().take(producers).zip((0..PARTITIONS).cycle());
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
