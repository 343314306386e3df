//! Unmodified exactly-once applications, while leaders and the applications are killed.
//!
//! Apart from the plain consumers of one test, each application reads the topic `input` and writes the topic `output`. [`run`] feeds it, does the kills, and
//! returns the committed records of both topics, which the test then compares.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use redrive_kafka::{Kafka, Process, wait_for};
use redrive_tests::logs::Rng;
use redrive_tests::scale::setting;
use redrive_wire::{Connection, Producer, Protocol};
use tempfile::TempDir;

use super::cluster::{Cluster, PARTITIONS, REPLICAS, client};
use crate::harness::{eventually, require_kcat};
use crate::outcome::outcome_of;
use crate::programs::{Program, join};
use crate::requests::groups::Member;

const GROUP: &str = "app";
const WAIT_LIMIT: Duration = Duration::from_secs(300);

/// The committed records of each partition.
type Records = [Vec<String>; 3];

/// The contents of the topics that an application reads and writes.
struct Topics {
    input: Records,
    output: Records,
}

struct Plan {
    /// The number of kills of the leader, and also that of kills of an instance.
    kills: usize,
    /// The number of processes of the application.
    instances: usize,
}

/// The parameters of one start of an application's process.
struct Launch<'a> {
    instance: usize,
    servers: &'a str,
    /// A directory that all instances share, and that outlasts their restarts.
    dir: &'a Path,
    are_kills_over: bool,
}

fn kills() -> usize {
    setting("REDRIVE_KILLS").unwrap_or(20) as usize
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep clients"]
fn kafka_streams_counts_exactly_through_kills() {
    let kafka = Kafka::for_test();
    let Topics { input, output } =
        word_count(&kafka, "exactly_once_v2", Plan { kills: kills(), instances: 2 });
    assert_eq!(check_counts(&input, &output), Ok(()));

    // The check must notice both a repeated and a lost record.
    let partition = output.iter().position(|records| records.len() > 1).unwrap();
    let mut repeated = output.clone();
    repeated[partition].insert(0, output[partition][0].clone());
    assert!(check_counts(&input, &repeated).is_err());

    let mut shortened = output;
    shortened[partition].pop();
    assert!(check_counts(&input, &shortened).is_err());
}

/// The planted bug: without transactions, the application repeats the input since its last commit.
#[test]
#[ignore = "is slow and needs Java; run by .ci/deep clients"]
fn the_checker_catches_an_application_that_is_only_at_least_once() {
    let kafka = Kafka::for_test();
    let Topics { input, output } = word_count(&kafka, "at_least_once", Plan { kills: 3, instances: 1 });
    println!("{}", check_counts(&input, &output).unwrap_err());
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep clients"]
fn transactional_message_copier_copies_exactly_through_kills() {
    let kafka = Kafka::for_test();
    let plan = Plan { kills: kills(), instances: 1 };
    let Topics { input, output } = run(plan, |Launch { servers, are_kills_over, .. }| {
        // Small transactions keep it busy during the kills, and large ones then clear the backlog.
        let size = if are_kills_over { 500 } else { 3 };
        let arguments = format!(
            "org.apache.kafka.tools.TransactionalMessageCopier --broker-list {servers} --input-topic input \
             --input-partition 0 --output-topic output --consumer-group {GROUP} --transactional-id copier \
             --transaction-size {size} --enable-random-aborts --group-mode --use-group-metadata"
        );
        let mut java = kafka.java(&[]);
        java.args(arguments.split(' '));
        java
    });

    assert!(
        input == output,
        "{:?} records in, {:?} out",
        input.map(|it| it.len()),
        output.map(|it| it.len())
    );
}

/// The fetches are large enough for `sendfile`. Half of each transaction's records have the same key, so that compaction
/// rewrites every segment.
#[test]
#[ignore = "is slow and needs Java and kcat; run by .ci/deep clients"]
fn java_and_librdkafka_read_each_record_once_through_kills_and_compaction() {
    const KEPT_PER_ROUND: usize = 300;
    require_kcat();
    let kafka = Kafka::for_test();
    let mut cluster = Cluster::on_disk(&["--set=log.cleaner.backoff.ms=100"]);
    cluster.heal();
    let servers = cluster.addresses;
    let properties = [
        ("cleanup.policy", "compact"),
        ("segment.bytes", "1048576"),
        ("min.cleanable.dirty.ratio", "0.01"),
        ("file.delete.delay.ms", "0"),
    ];
    client(&servers).create_topic("input", 1, REPLICAS, &properties).unwrap();

    // Each consumer prints the keys, and checks the CRCs.
    let kcat = |options: &str| {
        Program::kcat(&servers, &format!("-C -t input -p 0 -E -q -f %k\\n -X check.crcs=true {options}"))
    };
    let java = "consumer.ConsoleConsumer --topic input --partition 0 --offset earliest --isolation-level read_committed \
                --formatter-property print.key=true --formatter-property print.value=false";
    let start_consumers =
        || [Program::java(&kafka, &servers, java), kcat("-X isolation.level=read_committed")];
    let keys = |consumer: &Program, prefix: &str| {
        Vec::from_iter(consumer.printed().lines().filter(|line| line.starts_with(prefix)).map(str::to_owned))
    };
    let begin = |keys: &[String]| {
        let mut producer = Program::kcat(&servers, "-P -t input -p 0 -E -K : -X transactional.id=feeder");
        for key in keys {
            producer.write(&format!("{key}:{key:2000}\nreplaced:{key:2000}\n"));
        }
        producer
    };

    let live = start_consumers();
    let uncommitted = kcat("-X isolation.level=read_uncommitted");
    let mut expected = Vec::new();
    for round in 0..kills() {
        // The next producer aborts this one's transaction.
        let aborted = format!("aborted-{round}-");
        let abandoned = begin(&Vec::from_iter((0..20).map(|number| format!("{aborted}{number}"))));
        eventually("the uncommitted records", || !keys(&uncommitted, &aborted).is_empty());
        drop(abandoned);

        let kept = Vec::from_iter((0..KEPT_PER_ROUND).map(|number| format!("kept-{round}-{number}")));
        begin(&kept).finish().unwrap();
        expected.extend(kept);

        // The kill meets the fetches of that commit.
        let leader = cluster.leader();
        cluster.kill(leader);
        cluster.start(leader);
        eventually("the Java consumer's start", || !keys(&live[0], "kept-").is_empty());
    }

    // Later consumers read the compacted segments.
    eventually("compaction", || {
        let mut consumer = kcat("-e");
        consumer.finish().is_ok() && keys(&consumer, "replaced").len() < expected.len() / 2
    });
    for consumer in live.iter().chain(&start_consumers()) {
        eventually("the last record", || keys(consumer, "kept-").last() == expected.last());
        assert!(keys(consumer, "kept-") == expected, "{}", consumer.printed());
        assert_eq!(keys(consumer, "aborted-"), [""; 0]);
    }
}

/// Each word's counts must be 1, 2, and so on up to its number of input records.
fn check_counts(input: &Records, output: &Records) -> Result<(), String> {
    let mut expected = BTreeMap::new();
    for line in input.iter().flatten() {
        let (word, _) = line.split_once(' ').unwrap();
        *expected.entry(word).or_insert(0) += 1;
    }

    let mut found = BTreeMap::new();
    for line in output.iter().flatten() {
        let (word, count) = line.split_once(' ').unwrap();
        let last = found.entry(word).or_insert(0);
        *last += 1;
        if count != last.to_string() {
            return Err(format!("{word} has count {count} in place of {last}"));
        }
    }

    if found == expected { Ok(()) } else { Err(format!("counted {found:?} in place of {expected:?}")) }
}

/// Runs a Kafka Streams application that writes each input word with its count so far.
fn word_count(kafka: &Kafka, guarantee: &str, plan: Plan) -> Topics {
    let classes = TempDir::new().unwrap();
    let jars = kafka.compile_word_count(classes.path()).unwrap();

    // 100 ms is the default for exactly-once. The other interval is long enough that each kill repeats records.
    let commit_interval_ms = if guarantee == "at_least_once" { 2000 } else { 100 };

    run(plan, |Launch { instance, servers, dir, .. }| {
        let mut java = kafka.java(&[classes.path(), &jars]);
        // RocksDB unpacks its library there at each start.
        java.arg(format!("-Djava.io.tmpdir={}", dir.display())).arg("WordCount").args([
            format!("application.id={GROUP}"),
            format!("bootstrap.servers={servers}"),
            format!("processing.guarantee={guarantee}"),
            format!("state.dir={}/{instance}", dir.display()),
            format!("commit.interval.ms={commit_interval_ms}"),
            "session.timeout.ms=6000".to_owned(),
            "heartbeat.interval.ms=500".to_owned(),
        ]);
        // One instance is a static member, and the other is not.
        java.args((instance == 0).then_some("group.instance.id=first"));
        java
    })
}

/// Feeds the topic `input`, and kills the leader and an instance in turn, each time after the group has progressed.
fn run(Plan { kills, instances }: Plan, command: impl Fn(Launch) -> Command) -> Topics {
    let mut cluster = Cluster::running(&[]);
    let addresses = cluster.addresses;
    for topic in ["input", "output"] {
        client(&addresses).create_topic(topic, 3, REPLICAS, &[]).unwrap();
    }

    let dir = TempDir::new().unwrap();
    let log = dir.path().join("log");
    let servers = join(&addresses);
    let are_kills_over = AtomicBool::new(false);
    let start = |instance| {
        let file = File::options().create(true).append(true).open(&log).unwrap();
        let are_kills_over = are_kills_over.load(Relaxed);
        let mut command = command(Launch { instance, servers: &servers, dir: dir.path(), are_kills_over });
        Process(command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap())
    };
    let mut application =
        Application { processes: (0..instances).map(start).collect(), start: &start, log: &log };

    let mut rng = Rng::new(1);
    let mut pause = || thread::sleep(Duration::from_millis(400 + rng.below(200)));
    thread::scope(|scope| {
        let _stop = SetOnDrop(&are_kills_over);
        scope.spawn(|| feed(&addresses, &are_kills_over));

        for round in 0..kills {
            application.run_until_progress(&cluster);
            pause();
            let leader = cluster.leader();
            cluster.kill(leader);
            cluster.start(leader);

            // The application's next wait restarts the killed instance.
            application.run_until_progress(&cluster);
            pause();
            application.processes[round % instances].0.kill().unwrap();
        }
    });

    // Each input record gives one output record. Duplicates could end this wait early, but the test then finds them.
    let mut input = read(&addresses, "input");
    application.run_until("the output", || {
        thread::sleep(Duration::from_millis(300));
        input = read(&addresses, "input");
        count(&read(&addresses, "output")) >= count(&input)
    });
    drop(application);

    // The run proves something only if each kill of a leader caused an election, and there was enough input.
    let elections = cluster.times_logged("started leading");
    println!(
        "{} records, {elections} elections, {} rebalances",
        count(&input),
        cluster.times_logged("rebalanced")
    );
    assert!(elections > kills);
    assert!(count(&input) > 10 * kills);
    Topics { input, output: read(&addresses, "output") }
}

/// The running instances of an application.
struct Application<'a> {
    processes: Vec<Process>,
    start: &'a dyn Fn(usize) -> Process,
    /// The file to which all instances print.
    log: &'a Path,
}

impl Application<'_> {
    /// Waits for a condition, and restarts each instance that was killed or has exited.
    fn run_until(&mut self, what: &str, mut is_done: impl FnMut() -> bool) {
        let waited = wait_for(what, WAIT_LIMIT, || {
            for (instance, process) in self.processes.iter_mut().enumerate() {
                if process.0.try_wait()?.is_some() {
                    *process = (self.start)(instance);
                }
            }
            Ok(is_done().then_some(()))
        });

        if let Err(error) = waited {
            let printed = std::fs::read(self.log).unwrap();
            let last_lines = &printed[printed.len().saturating_sub(8000)..];
            panic!("{error}\n{}", String::from_utf8_lossy(last_lines));
        }
    }

    /// Waits for several commits, because those in flight at the last kill may still complete.
    fn run_until_progress(&mut self, cluster: &Cluster) {
        let mut highest = None;
        let mut rises = 0;
        self.run_until("progress", || {
            let sum = committed_offset_sum(cluster);
            if sum > highest {
                highest = sum;
                rises += 1;
            }
            rises > 3
        });
    }
}

/// Writes numbered words to the topic `input` until `stop` is set. Every fifth transaction aborts.
fn feed(addresses: &[SocketAddr], stop: &AtomicBool) {
    let mut producer = Producer::init(client(addresses), "feeder", Protocol::V2).unwrap();
    for number in (0..).take_while(|_| !stop.load(Relaxed)) {
        let value = format!("word{} {number}", number % 11);
        producer.send("input", &PARTITIONS, value.as_bytes()).unwrap();
        producer.end(number % 5 != 4).unwrap();
        thread::sleep(Duration::from_millis(50));
    }
}

fn read(addresses: &[SocketAddr], topic: &str) -> Records {
    PARTITIONS.map(|partition| {
        let values = client(addresses).read_committed(topic, partition).unwrap();
        values.iter().map(|value| String::from_utf8_lossy(value).into_owned()).collect()
    })
}

fn count(records: &Records) -> usize {
    records.iter().map(Vec::len).sum()
}

/// The sum of the group's committed offsets, if a node coordinates it.
fn committed_offset_sum(cluster: &Cluster) -> Option<i64> {
    cluster.addresses.into_iter().find_map(|address| {
        let mut connection = Connection::connect(address, WAIT_LIMIT).ok()?;
        let response = connection.call(&Member::new(GROUP).fetch_all()).ok()?;
        let group = response.groups.into_iter().find(|group| outcome_of(group.error_code).is_ok())?;
        let partitions = group.topics.iter().flat_map(|topic| &topic.partitions);
        Some(partitions.map(|partition| partition.committed_offset).sum())
    })
}

/// Stops the feeder also if the test fails.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}
