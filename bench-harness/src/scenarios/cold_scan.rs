//! Times full scans of a topic that is not in the page cache, against a plain read of its files.
//!
//! `b.size` picks a value for a smoke, default or full run.

use std::hint::black_box;
use std::num::NonZero;
use std::path::Path;
use std::time::Instant;

use redrive::{Store, Topic};

use super::engines::{self, Layout};
use super::steady::Workload;
use super::table_logs::scramble;
use crate::data::files_below;
use crate::facts::storage_read_bytes;
use crate::page_cache::{self, Cache};
use crate::read;
use crate::storage_reads::StorageReads;
use crate::suite::{Bench, Benchmark, EngineName, Outcome, Unit, alternating};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "cold-scan",
    "Scans of a topic outside the page cache, against a plain read",
    "A table is filled and closed. Its files are evicted before each case: a plain read of the files, a read of the topic, \
     an iteration over the table, and the same iteration with a get of a random key after every 1,000 records. All but the \
     first include opening the store. Requests are those of the whole device.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([2, 2], [2, 2]);

/// The iteration with gets looks up one random key after every this many records.
const RECORDS_PER_GET: u64 = 1000;

const PLAIN_READ: &str = "plain read";

/// Reads a whole topic, and returns the number of records.
type Scan = fn(&Topic, Workload) -> Outcome<u64>;

const SCANS: [(&str, Scan); 3] = [
    ("read_committed", read_topic),
    ("iteration", |topic, workload| iterate(topic, workload, RandomGets::Without)),
    ("iteration with gets", |topic, workload| iterate(topic, workload, RandomGets::With)),
];

/// Whether an iteration also looks up random keys.
#[derive(Clone, Copy)]
enum RandomGets {
    With,
    Without,
}

fn run(b: &mut Bench) -> Outcome {
    if storage_read_bytes().is_none() {
        b.skip("cold-scan", "the kernel does not count the bytes that a process reads from storage");
        return Ok(());
    }
    let workload =
        Workload { keys: b.size(200, 1_000_000, 1_000_000), value_bytes: 1000, commit_records: 100 };
    let dir = b.temp_dir()?;
    let engine = engines::open(EngineName::Redrive, dir.path(), Layout::one_topic(1))?;
    workload.fill(&*engine)?;
    engine.close()?;

    let cases = [(PLAIN_READ, None)].into_iter().chain(SCANS.map(|(name, scan)| (name, Some(scan))));
    let cases = Vec::from_iter(cases);
    for round in b.rounds() {
        for &(name, scan) in alternating(round, &cases) {
            match scan {
                None => measure(b, name, dir.path(), || read_files(dir.path()))?,
                Some(scan) => {
                    measure(b, name, dir.path(), || open_and_scan(dir.path(), workload, name, scan))?
                }
            }
        }
    }

    for (name, _) in SCANS {
        b.cost(name, PLAIN_READ);
    }
    Ok(())
}

/// Evicts the files and runs a case. Dropping its result is not measured.
fn measure<T>(b: &mut Bench, name: &str, dir: &Path, case: impl FnOnce() -> Outcome<T>) -> Outcome {
    let eviction = page_cache::bring_and_check(&files_below(dir)?, Cache::Cold)?;
    // `not_cold` is the reason to exclude the samples, if some pages stayed in the cache.
    let not_cold = eviction.err();

    let before = StorageReads::now(dir)?;
    let started = Instant::now();
    let _result = case()?;
    let seconds = started.elapsed().as_secs_f64();

    StorageReads::now(dir)?.since(before).record(b, name, "in all", &not_cold);
    b.invalid = not_cold;
    b.record(name, Unit::Seconds, seconds);
    Ok(())
}

fn read_files(dir: &Path) -> Outcome<u64> {
    Ok(read::buffered(&files_below(dir)?, NonZero::<usize>::MIN)?)
}

/// Returns the store, so that closing it is not measured.
fn open_and_scan(dir: &Path, workload: Workload, name: &str, scan: Scan) -> Outcome<Store> {
    let store = Store::open(dir)?;
    let topic = store.get_topic(&engines::topic_name(0)).ok_or("the topic is missing")?;
    let records = scan(&topic, workload)?;
    if records != workload.keys {
        return Err(format!("{name} gave {records} records instead of {}", workload.keys).into());
    }
    Ok(store)
}

fn read_topic(topic: &Topic, _: Workload) -> Outcome<u64> {
    let mut records = 0;
    for record in topic.read_committed(0, ..)? {
        black_box(record?.value().and_then(<[u8]>::last).copied());
        records += 1;
    }
    Ok(records)
}

fn iterate(topic: &Topic, workload: Workload, gets: RandomGets) -> Outcome<u64> {
    let has_gets = matches!(gets, RandomGets::With);
    let table = topic.table()?;
    let mut records = 0;
    for record in table.iter()? {
        black_box(record?.value().and_then(<[u8]>::last).copied());
        if has_gets && records % RECORDS_PER_GET == 0 {
            table.get(engines::key(scramble(records) % workload.keys))?.ok_or("a key is missing")?;
        }
        records += 1;
    }
    Ok(records)
}
