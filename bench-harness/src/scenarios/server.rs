//! Measures the rate of durable commits through `redrive-server` and through Kafka, with the same client.
//!
//! `b.size` picks a value for a smoke, default or full run. `b.rounds_within(0)` gives just enough rounds for a
//! confidence interval.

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
// The GiB of disk space and then of memory, each at the default and the full size.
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
/// Makes `cpu_time` count every thread, because every name contains the empty string.
pub(super) const ALL_THREADS: &str = "";

fn run(b: &mut Bench) -> Outcome {
    let warm_up_max = Duration::from_millis(b.size(50, 20_000, 100_000));
    let warm_up_step = Duration::from_millis(b.size(50, 2000, 2000));
    let dir = b.temp_dir()?;

    // One server has the default of one state partition, and the other has 50, like Kafka. Each runs until its process
    // handle is dropped.
    let (_default_server, default_address) = start(b, &dir.path().join("default"), &[])?;
    let (_equal_server, equal_address) = start(b, &dir.path().join("equal"), &["--set", STATE_PARTITIONS])?;
    let mut subjects = vec![
        ("redrive", Clients::new(equal_address, warm_up_step / 4)?),
        ("redrive, 1 state partition", Clients::new(default_address, warm_up_step / 4)?),
    ];

    let settings = [STATE_PARTITIONS, SYNC_EACH_APPEND, SHORT_BACKOFF];
    let kafka = match b.kafka() {
        Some(kafka) => Some(kafka.start(&dir.path().join("kafka"), &settings)?),
        None => None,
    };
    if let Some(kafka) = &kafka {
        let mut clients = Clients::new(kafka.address().parse()?, warm_up_step)?;
        let seconds = clients.warm_up_jit(kafka.pid(), warm_up_max, warm_up_step)?.as_secs();
        b.note(format!("Kafka warmed up for {seconds} s and {} commits.", clients.commits));
        subjects.push(("Kafka", clients));
    }

    let jvm_time = |threads| kafka.as_ref().map_or(Duration::ZERO, |kafka| cpu_time(kafka.pid(), threads));
    let jit_time_before = jvm_time(JIT_THREADS);
    let total_time_before = jvm_time(ALL_THREADS);

    let round_time = Duration::from_millis(b.size(50, 1000, 2000));
    for round in b.rounds_within(0) {
        for (name, clients) in alternating(round, &mut subjects) {
            let started = Instant::now();
            let latencies = clients.run(PRODUCERS, round_time)?;
            b.record(*name, Unit::PerSecond, latencies.len() as f64 / started.elapsed().as_secs_f64());
            b.latencies(*name, latencies);
        }
    }

    if kafka.is_some() {
        let jit_time = jvm_time(JIT_THREADS).saturating_sub(jit_time_before);
        let total_time = jvm_time(ALL_THREADS).saturating_sub(total_time_before);
        let share = jit_time.div_duration_f64(total_time);
        b.note(format!(
            "During the rounds, JIT compilation took {:.0}% of Kafka's CPU time. The higher that is, the more the ratio \
             exceeds the one against a long-running broker.",
            share * 100.0
        ));
    }

    for (name, clients) in &mut subjects {
        b.same_answer(
            format!("commits and readable records of {name}"),
            clients.commits,
            clients.read_back()?,
        )?;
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
        // The 12th and 13th fields after the thread's name are its user and system time, in ticks of 10 ms.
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
        let replication_factor = 1;
        client.create_topic(TOPIC, PARTITIONS, replication_factor, &[])?;
        let init =
            |number| Producer::init(Client::new(&[address]), &format!("producer-{number}"), Protocol::V2);
        let mut clients =
            Self { client, producers: (0..PRODUCERS).map(init).collect::<Result<_, _>>()?, commits: 0 };
        clients.run(PRODUCERS, warm_up)?;
        Ok(clients)
    }

    /// Warms up Kafka's JVM until its JIT compiler is almost idle or `limit` has passed, and returns the time taken.
    ///
    /// The full load makes methods hot, but on few processors it starves the compiler. So it alternates with a light
    /// load, which leaves the compiler time and still keeps those methods in its queue.
    fn warm_up_jit(&mut self, pid: u32, limit: Duration, step: Duration) -> Outcome<Duration> {
        const LIGHT_LOAD_PRODUCERS: usize = 2;

        let started = Instant::now();
        let mut idle_steps = 0;
        while started.elapsed() < limit && idle_steps < 3 {
            let before = cpu_time(pid, JIT_THREADS);
            self.run(PRODUCERS, step)?;
            self.run(LIGHT_LOAD_PRODUCERS, step)?;

            // A time of zero means that no compiler thread was found or has run yet, which does not count as idle.
            let is_idle = !before.is_zero() && cpu_time(pid, JIT_THREADS).abs_diff(before) < step / 20;
            idle_steps = if is_idle { idle_steps + 1 } else { 0 };
        }
        Ok(started.elapsed())
    }

    /// Lets the first `producers` producers commit for `duration`, and returns the latency of every transaction.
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
    let commit = true;
    let mut latencies = Vec::new();
    while latencies.is_empty() || Instant::now() < deadline {
        let started = Instant::now();
        producer.send(TOPIC, &[partition], &[0; 100])?;
        producer.end(commit)?;
        latencies.push(started.elapsed());
    }
    Ok(latencies)
}
