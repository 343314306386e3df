//! An application reads its own event log: whole, in pages, at random offsets and as a table.

mod events;
#[cfg(feature = "peers")]
mod peers;
mod stores;

use std::path::Path;

use self::events::{EventLog, consume, scatter};
use self::stores::Shape;
use super::nodes::finish_writeback;
use crate::suite::{Bench, Benchmark, Outcome, Unit, timed};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "event-log",
    "Reading an event log, against redb, fjall and raft-engine",
    "One thread reads records with keys of 16 bytes and values of 100, with a warm page cache. Each case opens its engine \
     again, outside the time, so the engine's own caches and mappings start empty. Times are per returned record.",
    run,
)
.gib([3, 5], [3, 5]);

const PAGE_RECORDS: usize = 100;
/// The last offsets of a log may have only markers and aborted records.
const UNSOUGHT_OFFSETS: u64 = 100;

/// Each shape, with the required and the desired cost of its replay against redb's.
const SHAPES: [(&str, Shape, Option<[f64; 2]>); 6] = [
    ("appends", Shape::Appends, Some([0.4, 0.2])),
    ("commits of 1", Shape::Commits { records: 1, codec: "producer" }, Some([0.4, 0.2])),
    ("commits of 10", Shape::Commits { records: 10, codec: "producer" }, Some([0.25, 0.12])),
    ("commits of 5,000", Shape::Commits { records: 5000, codec: "producer" }, Some([0.25, 0.12])),
    ("64 producers with aborts", Shape::Interleaved, None),
    ("zstd commits of 100", Shape::Commits { records: 100, codec: "zstd" }, None),
];

fn run(b: &mut Bench) -> Outcome {
    let records = b.size(1000, 500_000, 2_000_000);
    b.record("records", Unit::Count, records as f64);
    let mut dirs = Vec::new();
    for (name, shape, targets) in SHAPES {
        let dir = b.temp_dir()?;
        shape.fill(dir.path(), records)?;
        dirs.push((name, dir));
        compare_with_peers(b, name, targets);
    }
    #[cfg(not(feature = "peers"))]
    b.skip("redb, fjall and raft-engine", super::engines::NEEDS_PEERS);
    #[cfg(feature = "peers")]
    let mut peers = Vec::new();
    #[cfg(feature = "peers")]
    for (name, open) in peers::PEERS {
        let dir = b.temp_dir()?;
        open(dir.path(), records)?;
        peers.push((name, open, dir));
    }
    finish_writeback(b)?;

    for _ in b.rounds() {
        for (name, dir) in &dirs {
            let end = stores::open(dir.path())?.offsets(0)?.end as u64;
            measure_reads(b, name, records, end, &|| Ok(Box::new(stores::open(dir.path())?)))?;
            measure_table(b, name, records, dir.path())?;
        }
        #[cfg(feature = "peers")]
        for (name, open, dir) in &peers {
            measure_reads(b, name, records, records, &|| open(dir.path(), 0))?;
        }
    }
    Ok(())
}

fn compare_with_peers(b: &mut Bench, name: &str, replay_targets: Option<[f64; 2]>) {
    let cases = [
        ("replay", "replay", replay_targets),
        ("pages", "pages", Some([0.7, 0.3])),
        ("one record", "one record", Some([2.0, 0.5])),
        ("table iteration", "replay", Some([0.6, 0.3])),
    ];
    for (case, baseline, targets) in cases {
        let ratio = b.cost(format!("{name}, {case}"), format!("redb, {baseline}"));
        if let Some([required, goal]) = replay_targets.and(targets) {
            ratio.required(required).goal(goal);
        }
    }
    b.cost(format!("{name}, replay"), "raft-engine, replay");
}

/// Times a case, which must return `records`.
fn measure(b: &mut Bench, case: String, records: u64, read: impl FnOnce() -> Outcome<u64>) -> Outcome {
    let (count, seconds) = timed(read);
    b.same_answer(&case, count?, records)?;
    b.record(case, Unit::Seconds, seconds / records as f64);
    Ok(())
}

/// `end` is the position after the last event.
fn measure_reads(
    b: &mut Bench,
    name: &str,
    records: u64,
    end: u64,
    open: &dyn Fn() -> Outcome<Box<dyn EventLog>>,
) -> Outcome {
    for (case, page) in [("replay", usize::MAX), ("pages", PAGE_RECORDS)] {
        let log = open()?;
        measure(b, format!("{name}, {case}"), records, || {
            let mut total = 0;
            let mut from = 0;
            while let (count @ 1.., next) = log.read(from, page)? {
                total += count;
                from = next;
            }
            Ok(total)
        })?;
    }
    let log = open()?;
    let seeks = records / 100;
    measure(b, format!("{name}, one record"), seeks, || {
        (0..seeks).map(|number| Ok(log.read(scatter(number) % (end - UNSOUGHT_OFFSETS), 1)?.0)).sum()
    })
}

fn measure_table(b: &mut Bench, name: &str, records: u64, dir: &Path) -> Outcome {
    let topic = stores::open(dir)?;
    let log_bytes = topic.partition(0)?.log().size();
    b.record(format!("{name}, log size"), Unit::Bytes, log_bytes as f64 / records as f64);
    let (table, seconds) = timed(|| topic.table());
    let table = table?;
    b.record(format!("{name}, table load"), Unit::Seconds, seconds / records as f64);
    measure(b, format!("{name}, table iteration"), records, || {
        table.iter()?.map(|record| Ok(consume(record?.value().ok_or("an event has no value")?))).sum()
    })
}
