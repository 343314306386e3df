//! Runs each workload on each engine, and checks that no increment was lost.
//!
//! Each engine holds the keys in one partition, keyspace or table. redrive gives each thread a transactional id of its
//! own. "With locks", the program holds a mutex from its read until the commit returns. fjall repeats an optimistic
//! transaction until it has no conflict, and redb runs one write transaction at a time.

use std::path::Path;
use std::time::Duration;

use super::subject::{Redrive, Subject, THREADS_MAX, WithLocks};
use super::workload::{Data, YcsbWorkload};
use crate::scenarios::engines::NEEDS_PEERS;
use crate::suite::{Bench, Benchmark, Outcome, Unit, alternating, timed};

pub(in crate::scenarios) const BENCHMARK: Benchmark = Benchmark::new(
    "ycsb",
    "YCSB and a hot counter, against fjall and redb",
    "Requests per second on 100,000 keys of 16 bytes with values of 1,000 bytes, chosen with YCSB's skew of 0.99. Every write is a \
     durable commit. A replaces a value in half of its requests and B in 5%, and C only reads. F is like A, but each write increments \
     the old value: with `Producer::transact`, under the program's own 1,024 locks, in fjall's optimistic transactions, and in redb's \
     write transactions. The hot counter is such a write to one key in every request. Each round loads every engine in turn.",
    run,
)
// Disk space and then memory, each at the default and at the full size.
.gib([2, 2], [2, 2]);

const REDRIVE: &str = "redrive";
const WITH_LOCKS: &str = "redrive with locks";
const FASTER_PEER: &str = "faster peer";
const WORKLOADS: [YcsbWorkload; 5] =
    [YcsbWorkload::C, YcsbWorkload::B, YcsbWorkload::A, YcsbWorkload::F, YcsbWorkload::HotCounter];

type Open = fn(&Path) -> Outcome<Box<dyn Subject>>;

const OURS: [(&str, Open); 2] = [
    (REDRIVE, |dir| Ok(Box::new(Redrive::open(dir)?))),
    (WITH_LOCKS, |dir| Ok(Box::new(WithLocks::open(dir)?))),
];
#[cfg(feature = "peers")]
const PEERS: &[(&str, Open)] = &[
    ("fjall", |dir| Ok(Box::new(super::peers::Fjall::open(dir)?))),
    ("redb", |dir| Ok(Box::new(super::peers::Redb::open(dir)?))),
];
#[cfg(not(feature = "peers"))]
const PEERS: &[(&str, Open)] = &[];

fn case(engine: &str, workload: YcsbWorkload, threads: usize) -> String {
    format!("{engine}, {}, {threads} thread{}", workload.name(), if threads == 1 { "" } else { "s" })
}

/// Each workload with one thread and with the most threads. The hot counter runs only with the most.
fn loads() -> impl Iterator<Item = (YcsbWorkload, usize)> {
    let all = WORKLOADS.into_iter().flat_map(|workload| [(workload, 1), (workload, THREADS_MAX)]);
    all.filter(|load| *load != (YcsbWorkload::HotCounter, 1))
}

fn run(b: &mut Bench) -> Outcome {
    if PEERS.is_empty() {
        b.skip("fjall and redb", NEEDS_PEERS);
    }
    // The sizes are for a smoke, a default and a full run.
    let key_count = b.size(100, 100_000, 100_000);
    let data = Data::new(key_count);
    for round in b.fewest_rounds() {
        for (engine, open) in alternating(round, OURS.iter().chain(PEERS)) {
            measure(b, &data, engine, *open)?;
        }
        // The better of the two peers' rates in this round is a case of its own, which serves as a baseline.
        for (workload, threads) in loads() {
            let rates =
                PEERS.iter().filter_map(|(peer, _)| b.valid_sample(&case(peer, workload, threads), round));
            if let Some(rate) = rates.reduce(f64::max) {
                b.record(case(FASTER_PEER, workload, threads), Unit::PerSecond, rate);
            }
        }
    }

    for (workload, threads) in loads() {
        for baseline in [WITH_LOCKS, FASTER_PEER] {
            let ratio = b.speedup(case(REDRIVE, workload, threads), case(baseline, workload, threads));
            match (workload, threads, baseline) {
                (YcsbWorkload::F, THREADS_MAX, FASTER_PEER) => ratio.required(2.0).goal(5.0),
                (YcsbWorkload::HotCounter, THREADS_MAX, WITH_LOCKS) => ratio.required(0.7),
                (YcsbWorkload::F, THREADS_MAX, WITH_LOCKS) => ratio.required(0.9).goal(1.2),
                _ => continue,
            };
        }
    }
    Ok(())
}

fn measure(b: &mut Bench, data: &Data, engine: &str, open: Open) -> Outcome {
    let dir = b.temp_dir()?;
    let subject = &*open(dir.path())?;
    let time = Duration::from_millis(b.size(5, 200, 1500));
    data.load(subject)?;
    for (workload, threads) in loads() {
        let name = case(engine, workload, threads);
        // Locks matter only for increments, so the engine with locks records only those workloads. It runs the others
        // too, so that all engines have had the same writes.
        let is_recorded = engine != WITH_LOCKS || workload.increments();
        let before = data.sum_counters(subject)?;
        let (done, seconds) = timed(|| data.run(subject, workload, threads, time));
        let done = done?;
        if is_recorded {
            b.record(&name, Unit::PerSecond, done.requests as f64 / seconds);
        }
        if workload.increments() {
            let added = data.sum_counters(subject)?.wrapping_sub(before);
            // Every write has left one latency, and must have added exactly 1 to a counter.
            let writes = done.write_latencies.len() as u64;
            b.same_answer(format!("the increments of {name}"), added, writes)?;
        }
        if workload == YcsbWorkload::HotCounter {
            b.latencies(&name, done.write_latencies);
        }
    }
    Ok(())
}
