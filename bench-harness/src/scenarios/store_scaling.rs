//! Checks that `Store` scales linearly. It measures CPU time with some number of topics, partitions, segments or ids,
//! and again with ten times as many.
//!
//! `b.size` picks a value for a smoke, default or full run.

use std::path::Path;
use std::time::Duration;

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use redrive::store::{Producer, Topic};
use redrive::{Store, TopicConfig};

use crate::suite::{Bench, Benchmark, Outcome, Unit, count};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "store-scaling",
    "Store with ten times the topics, partitions, segments and ids",
    "User and system CPU time of all threads, with default options and one 100-byte record for each topic, partition, \
     segment or id. Reopening includes closing.",
    run,
);

/// The name and CPU seconds of each step.
type Steps = Vec<(&'static str, f64)>;
/// Runs its steps in a directory, with the given number of topics, partitions, segments or ids.
type Workload = fn(&Path, usize) -> Outcome<Steps>;

const VALUE: [u8; 100] = [7; 100];

fn run(b: &mut Bench) -> Outcome {
    let workloads: [(_, Workload, usize); 4] = [
        ("topics", topics, 200),
        ("partitions", partitions, 200),
        ("segments", segments, 500),
        ("ids", ids, 1000),
    ];
    for (subject, workload, size) in workloads {
        let size = b.size(2, size, size);
        let name = |step, size| format!("{step} {} {subject}", count(size as f64));
        for _ in b.rounds_up_to(b.size(1, 1, 3)) {
            let small = workload(b.temp_dir()?.path(), size)?;
            let large = workload(b.temp_dir()?.path(), size * 10)?;
            for ((step, small), (_, large)) in small.into_iter().zip(large) {
                b.record(name(step, size * 10), Unit::Seconds, large);
                b.record(name(step, size), Unit::Seconds, small);
                b.cost(name(step, size * 10), name(step, size)).required(15.0).goal(10.0);
            }
        }
    }
    Ok(())
}

/// Runs `work`, and adds its CPU time to `steps`.
fn step<T>(steps: &mut Steps, name: &'static str, work: impl FnOnce() -> Outcome<T>) -> Outcome<T> {
    let before = processor_time();
    let result = work()?;
    steps.push((name, (processor_time() - before).as_secs_f64()));
    Ok(result)
}

fn topics(dir: &Path, count: usize) -> Outcome<Steps> {
    life_cycle(dir, count, 1)
}

fn partitions(dir: &Path, count: usize) -> Outcome<Steps> {
    life_cycle(dir, 1, count.try_into()?)
}

/// Creates topics of `partitions` partitions each, writes and reads them, reopens the store and deletes them.
fn life_cycle(dir: &Path, topics: usize, partitions: i32) -> Outcome<Steps> {
    let mut steps = Steps::new();
    let store = Store::open(dir)?;
    let names = Vec::from_iter((0..topics).map(|n| format!("topic-{n}")));
    let producer = store.producer("p")?;

    let topics: Vec<_> = step(&mut steps, "create", || {
        names.iter().map(|name| Ok(store.topic(name, TopicConfig::partitions(partitions))?)).collect()
    })?;
    step(&mut steps, "commit to", || commit(&producer, &topics))?;
    step(&mut steps, "read", || topics.iter().try_for_each(|topic| read(topic, 1)))?;

    drop((producer, topics));
    let store = reopen(&mut steps, dir, store)?;
    step(&mut steps, "delete", || Ok(names.iter().try_for_each(|name| store.delete_topic(name))?))?;
    Ok(steps)
}

fn segments(dir: &Path, count: usize) -> Outcome<Steps> {
    let mut steps = Steps::new();
    let store = Store::open(dir)?;
    // A segment holds one batch and its marker.
    let topic = [store.topic("orders", TopicConfig::partitions(1).set("segment.bytes", 300))?];
    let producer = store.producer("p")?;

    step(&mut steps, "write", || (0..count).try_for_each(|_| commit(&producer, &topic)))?;
    if topic[0].partition(0)?.log().segments_count() < count {
        return Err("the commits share segments".into());
    }

    step(&mut steps, "read", || read(&topic[0], count))?;
    drop((producer, topic));
    reopen(&mut steps, dir, store)?;
    Ok(steps)
}

fn ids(dir: &Path, count: usize) -> Outcome<Steps> {
    let mut steps = Steps::new();
    let store = Store::open(dir)?;
    let topic = [store.topic("orders", TopicConfig::partitions(1))?];

    step(&mut steps, "commit with", || {
        (0..count).try_for_each(|id| commit(&store.producer(&format!("p-{id}"))?, &topic))
    })?;

    read(&topic[0], count)?;
    drop(topic);
    reopen(&mut steps, dir, store)?;
    Ok(steps)
}

fn reopen(steps: &mut Steps, dir: &Path, store: Store) -> Outcome<Store> {
    step(steps, "reopen", move || {
        store.close()?;
        drop(store);
        Ok(Store::open(dir)?)
    })
}

/// Commits one record to every partition.
fn commit(producer: &Producer, topics: &[Topic]) -> Outcome {
    let mut txn = producer.begin()?;
    for topic in topics {
        (0..topic.partition_count()).try_for_each(|partition| txn.send(topic, partition, "key", VALUE))?;
    }
    Ok(txn.commit()?)
}

/// Reads every partition, and fails unless each has `expected` records.
fn read(topic: &Topic, expected: usize) -> Outcome {
    for partition in 0..topic.partition_count() {
        let found =
            topic.read_committed(partition, ..)?.try_fold(0, |count, record| record.map(|_| count + 1))?;
        if found != expected {
            return Err(format!("{expected} commits, but {found} records").into());
        }
    }
    Ok(())
}

/// Processor time of this process.
fn processor_time() -> Duration {
    let usage = getrusage(UsageWho::RUSAGE_SELF).expect("it is always known");
    let micros = (usage.user_time() + usage.system_time()).num_microseconds();
    Duration::from_micros(micros.unsigned_abs())
}
