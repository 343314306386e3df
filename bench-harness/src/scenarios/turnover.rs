//! Checks that the memory of a `Store` does not grow while transactional ids are created and expire. In one *turnover*,
//! a set of new ids is created, and then all of them expire.
//!
//! `b.size` picks a value for a smoke, default or full run.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use redrive::coordinator::{Clock, SystemClock};
use redrive::durability::Durability;
use redrive::internals::SteppedCoordinator;
use redrive::store::{Store, StoreError, Topic, TopicConfig};
use redrive::testing::ManualClock;

use crate::facts::anonymous_bytes;
use crate::suite::{Bench, Benchmark, Outcome, Unit};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "turnover",
    "Memory over id turnovers",
    "In each turnover, new ids commit one transaction each through `Store`, and the clock then advances until they all \
     expire. Anonymous resident memory is sampled while the ids are live.",
    run,
);

const THREADS: usize = 32;
const DAY_MS: i64 = 86_400_000;

fn run(b: &mut Bench) -> Outcome {
    let dir = b.temp_dir()?;
    let ids = b.size(32, 20_000, 50_000);
    let clock = Arc::new(ManualClock::new(SystemClock.now_ms()));
    let options = Store::options().clock(clock.clone()).durability(Durability::PageCache);
    let store = options.set("log.cleaner.backoff.ms", 100).open(&dir)?;
    let orders = store.topic("orders", TopicConfig::partitions(1).set("retention.ms", DAY_MS))?;

    let mut samples = Vec::new();
    for turnover in 0..10 {
        create_ids(&store, &orders, turnover * ids, ids)?;
        b.same_answer("live ids", wait_for_id_count(&store, ids), ids)?;
        samples.push(anonymous_bytes()?);

        // An idle id expires after seven days.
        clock.advance(8 * DAY_MS);
        SteppedCoordinator::of(&store.broker()).run_maintenance();
        b.same_answer("ids after expiration", wait_for_id_count(&store, 0), 0)?;
    }

    for (case, turnovers) in [
        ("turnover 1", 0..1),
        ("turnovers 2 to 4", 1..4),
        ("turnovers 5 to 7", 4..7),
        ("turnovers 8 to 10", 7..10),
    ] {
        b.record(case, Unit::Bytes, samples[turnovers].iter().copied().fold(0.0, f64::max));
    }
    b.cost("turnovers 8 to 10", "turnovers 2 to 4").required(1.2);
    b.note(format!("{ids} ids per turnover; the maximum of each group."));
    Ok(store.close()?)
}

/// Commits one transaction with each of `count` new ids.
fn create_ids(store: &Store, orders: &Topic, first: usize, count: usize) -> Outcome {
    let commit = |id| -> Result<(), StoreError> {
        let mut txn = store.producer(&format!("session-{id}"))?.begin()?;
        txn.send(orders, 0, "key", "value")?;
        txn.commit()
    };
    thread::scope(|scope| {
        let start = |thread| {
            scope.spawn(move || (first + thread..first + count).step_by(THREADS).try_for_each(commit))
        };
        let threads: Vec<_> = (0..THREADS).map(start).collect();
        threads.into_iter().try_for_each(|thread| Ok(thread.join().map_err(|_| "a client panicked")??))
    })
}

/// Waits up to a minute until the store has `expected` ids and no commit is pending. Returns the number of ids.
fn wait_for_id_count(store: &Store, expected: usize) -> usize {
    let started = Instant::now();
    loop {
        let metrics = store.metrics();
        let is_settled = metrics.ids as usize == expected && metrics.prepare_commit == 0;
        if is_settled || started.elapsed() > Duration::from_secs(60) {
            return metrics.ids as usize;
        }
        thread::sleep(Duration::from_millis(10));
    }
}
