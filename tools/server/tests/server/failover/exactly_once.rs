//! Unmodified exactly-once applications, while leaders and the applications are killed.

use std::collections::BTreeMap;
use std::fs::File;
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

use super::cluster::{Cluster, PARTITIONS, client};
use crate::requests::groups::Member;

const GROUP: &str = "app";
const WAIT_LIMIT: Duration = Duration::from_secs(300);

/// The committed records of each partition.
type Records = [Vec<String>; 3];

/// How often the leader is killed, and how often an application.
fn kills() -> usize {
    setting("REDRIVE_KILLS").unwrap_or(20) as usize
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep clients"]
fn kafka_streams_counts_exactly_through_kills() {
    let kafka = Kafka::for_test();
    let (input, output) = word_count(&kafka, "exactly_once_v2", kills(), 2);
    assert_eq!(check_counts(&input, &output), Ok(()));

    let partition = output.iter().position(|records| records.len() > 1).unwrap();
    for damage in [|it: &mut Vec<_>| it.insert(0, String::clone(&it[0])), |it: &mut Vec<_>| drop(it.pop())] {
        let mut damaged = output.clone();
        damage(&mut damaged[partition]);
        assert!(check_counts(&input, &damaged).is_err());
    }
}

/// The planted bug: without transactions, the application repeats the input since its last commit.
#[test]
#[ignore = "is slow and needs Java; run by .ci/deep clients"]
fn the_checker_catches_an_application_that_is_only_at_least_once() {
    let kafka = Kafka::for_test();
    let (input, output) = word_count(&kafka, "at_least_once", 3, 1);
    println!("{}", check_counts(&input, &output).unwrap_err());
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep clients"]
fn transactional_message_copier_copies_exactly_through_kills() {
    let kafka = Kafka::for_test();
    let (input, output) = run(kills(), 1, |_, servers, _, is_last| {
        // Small transactions keep it busy during the kills, and large ones then clear the backlog.
        let size = if is_last { 500 } else { 3 };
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

/// Each word's counts must be 1, 2, and so on up to its number of input records.
fn check_counts(input: &Records, output: &Records) -> Result<(), String> {
    let (mut expected, mut found) = (BTreeMap::new(), BTreeMap::new());
    for line in input.iter().flatten() {
        *expected.entry(line.split_once(' ').unwrap().0).or_insert(0) += 1;
    }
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

fn word_count(kafka: &Kafka, guarantee: &str, kills: usize, instances: usize) -> (Records, Records) {
    let classes = TempDir::new().unwrap();
    let jars = kafka.compile_word_count(classes.path()).unwrap();
    run(kills, instances, |instance, servers, dir, _| {
        let mut java = kafka.java(&[classes.path(), &jars]);
        // RocksDB unpacks its library there at each start.
        java.arg(format!("-Djava.io.tmpdir={}", dir.display())).arg("WordCount").args([
            format!("application.id={GROUP}"),
            format!("bootstrap.servers={servers}"),
            format!("processing.guarantee={guarantee}"),
            format!("state.dir={}/{instance}", dir.display()),
            // The default for exactly-once. Otherwise it is long enough that each kill repeats records.
            format!("commit.interval.ms={}", if guarantee == "at_least_once" { 2000 } else { 100 }),
            "session.timeout.ms=6000".to_owned(),
            "heartbeat.interval.ms=500".to_owned(),
        ]);
        // One instance is a static member, and the other is not.
        java.args((instance == 0).then_some("group.instance.id=first"));
        java
    })
}

/// Feeds the topic `input`, and kills the leader and an instance in turn, each time after the group has progressed.
/// `command` gets the instance, the servers, a directory, and whether the kills are over.
fn run(
    kills: usize,
    instances: usize,
    command: impl Fn(usize, &str, &Path, bool) -> Command,
) -> (Records, Records) {
    let (mut cluster, dir, mut rng) = (Cluster::running(&[]), TempDir::new().unwrap(), Rng::new(1));
    let addresses = cluster.addresses;
    for topic in ["input", "output"] {
        client(&addresses).create_topic(topic, 3, 3, &[]).unwrap();
    }
    let (servers, log) = (addresses.map(|address| address.to_string()).join(","), dir.path().join("log"));
    let is_fed = AtomicBool::new(false);
    let start = |instance| {
        let file = File::options().create(true).append(true).open(&log).unwrap();
        let mut command = command(instance, &servers, dir.path(), is_fed.load(Relaxed));
        Process(command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap())
    };
    let mut processes = Vec::from_iter((0..instances).map(start));
    // Restarts each instance that was killed or has exited.
    let until = |what: &str, processes: &mut [Process], is_done: &mut dyn FnMut() -> bool| {
        let waited = wait_for(what, WAIT_LIMIT, || {
            for (instance, process) in processes.iter_mut().enumerate() {
                if process.0.try_wait()?.is_some() {
                    *process = start(instance);
                }
            }
            Ok(is_done().then_some(()))
        });
        waited.unwrap_or_else(|error| {
            let printed = std::fs::read(&log).unwrap();
            panic!("{error}\n{}", String::from_utf8_lossy(&printed[printed.len().saturating_sub(8000)..]))
        });
    };
    let read = |topic| {
        PARTITIONS.map(|partition| {
            let records = client(&addresses).read_committed(topic, partition).unwrap();
            Vec::from_iter(records.iter().map(|value| String::from_utf8_lossy(value).into_owned()))
        })
    };

    thread::scope(|scope| {
        let _stop = SetOnDrop(&is_fed);
        scope.spawn(|| {
            let mut producer = Producer::init(client(&addresses), "feeder", Protocol::V2).unwrap();
            for number in (0..).take_while(|_| !is_fed.load(Relaxed)) {
                producer
                    .send("input", &PARTITIONS, format!("word{} {number}", number % 11).as_bytes())
                    .unwrap();
                producer.end(number % 5 != 4).unwrap();
                thread::sleep(Duration::from_millis(50));
            }
        });
        for kill in 0..2 * kills {
            // Several commits, because those in flight at the last kill may still complete.
            let mut seen = Vec::new();
            until("progress", &mut processes, &mut || {
                seen.extend(committed(&cluster).filter(|sum| Some(sum) > seen.last()));
                seen.len() > 3
            });
            thread::sleep(Duration::from_millis(400 + rng.below(200)));
            if kill % 2 == 0 {
                let leader = cluster.leader();
                cluster.kill(leader);
                cluster.start(leader);
            } else {
                processes[kill / 2 % instances].0.kill().unwrap();
            }
        }
    });
    let (mut input, count) = (read("input"), |records: &Records| records.iter().map(Vec::len).sum::<usize>());
    // Repeated work can make the output long enough early, but is then a duplicate that the checker finds.
    until("the output", &mut processes, &mut || {
        thread::sleep(Duration::from_millis(300));
        input = read("input");
        count(&read("output")) >= count(&input)
    });
    drop(processes);
    let elections = cluster.count("started leading");
    println!("{} records, {elections} elections, {} rebalances", count(&input), cluster.count("rebalanced"));
    assert!(elections > kills && count(&input) > 10 * kills);
    (input, read("output"))
}

/// The sum of the group's committed offsets, if a node coordinates it.
fn committed(cluster: &Cluster) -> Option<i64> {
    cluster.addresses.into_iter().find_map(|address| {
        let response =
            Connection::connect(address, WAIT_LIMIT).ok()?.call(&Member::new(GROUP).fetch_all()).ok()?;
        let group = response.groups.into_iter().find(|group| group.error_code == 0)?;
        Some(
            group.topics.iter().flat_map(|topic| &topic.partitions).map(|entry| entry.committed_offset).sum(),
        )
    })
}

/// Stops the feeder also if the test fails.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}
