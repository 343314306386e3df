//! An application reads its own event log: whole, in pages, at random offsets and as a table.
//!
//! `events` defines the records and the reads. `stores` writes the records to redrive in several *shapes*, which differ
//! in their commits and codecs. `peers` writes them to the other engines. A *floor* is a bare loop that checks and
//! decodes the same files, as a baseline for redrive.

mod events;
#[cfg(feature = "peers")]
mod peers;
mod stores;

use std::path::{Path, PathBuf};

use self::events::{EventLog, EventsRead, consume, scatter};
use self::stores::CommitShape;
use super::nodes::finish_writeback;
use crate::floors::{self, FloorPass};
use crate::suite::{Bench, Benchmark, Outcome, Unit, alternating, timed};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "event-log",
    "Reading an event log, against redb, fjall and raft-engine",
    "One thread reads records with keys of 16 bytes and values of 100, with a warm page cache. Each case opens its engine \
     again, outside the time, so the engine's own caches and mappings start empty. Two bare loops check and decode the same \
     files: one lends each record, and the other also gives it a reference count. The loops take turns with a whole read \
     in separate rounds. Times are per returned record.",
    run,
)
// Disk space and then memory, each at the default and at the full size.
.gib([3, 5], [3, 5]);

const PAGE_RECORDS: usize = 100;
/// Random reads avoid this many offsets at the end of a log, which may have only markers and aborted records.
const END_MARGIN_OFFSETS: u64 = 100;

/// The name of each shape. The codec `producer` means no compression here.
const SHAPES: [(&str, CommitShape); 6] = [
    ("appends", CommitShape::Appends),
    ("commits of 1", CommitShape::Commits { records: 1, codec: "producer" }),
    ("commits of 10", CommitShape::Commits { records: 10, codec: "producer" }),
    ("commits of 5,000", CommitShape::Commits { records: 5000, codec: "producer" }),
    ("64 producers with aborts", CommitShape::Interleaved),
    ("zstd commits of 100", CommitShape::Commits { records: 100, codec: "zstd" }),
];

type Floor = fn(&[PathBuf]) -> Outcome<FloorPass>;

const COUNTING_FLOOR: &str = "counting loop";
const BORROWING_FLOOR: &str = "borrowing loop";
/// The same read as the case `replay`, but in the rounds of the floors.
const BESIDE_FLOORS: &str = "replay beside the loops";

/// Records one round of some cases.
type CaseGroup<'a> = Box<dyn Fn(&mut Bench) -> Outcome + 'a>;

fn run(b: &mut Bench) -> Outcome {
    // The sizes are for a smoke, a default and a full run.
    let records = b.size(1000, 500_000, 2_000_000);
    b.record("records", Unit::Count, records as f64);

    let mut dirs = Vec::new();
    for (name, shape) in SHAPES {
        let dir = b.temp_dir()?;
        shape.fill(dir.path(), records)?;
        dirs.push(dir);
        declare_ratios(b, name);
    }

    let mut steps: Vec<CaseGroup<'_>> = Vec::new();
    for ((name, _), dir) in SHAPES.into_iter().zip(&dirs) {
        let dir = dir.path();
        steps.push(Box::new(move |b| {
            let end = stores::open(dir)?.offsets(0)?.end as u64;
            measure_reads(b, name, records, end, &|| Ok(Box::new(stores::open(dir)?)))?;
            measure_table(b, name, records, dir)
        }));
    }

    #[cfg(not(feature = "peers"))]
    b.skip("redb, fjall and raft-engine", super::engines::NEEDS_PEERS);
    #[cfg(feature = "peers")]
    for (name, open) in peers::PEERS {
        let dir = b.temp_dir()?;
        let fill_and_close = || open(dir.path(), records).map(drop);
        fill_and_close()?;
        // A peer's positions count its events, so the end position is the number of events.
        let end = records;
        let events_to_add = 0;
        steps.push(Box::new(move |b| {
            measure_reads(b, name, records, end, &|| open(dir.path(), events_to_add))
        }));
    }
    finish_writeback(b)?;

    for round in b.fewest_rounds() {
        for step in alternating(round, &steps) {
            step(b)?;
        }
    }

    for ((name, shape), dir) in SHAPES.into_iter().zip(&dirs) {
        if shape.suits_a_bare_loop() {
            compare_with_floors(b, name, records, dir.path())?;
        }
    }
    Ok(())
}

/// Declares the ratios of a shape. Those whose baseline does not run are dropped.
fn declare_ratios(b: &mut Bench, name: &str) {
    for (case, baseline) in [
        ("replay", "replay"),
        ("pages", "pages"),
        ("one record", "one record"),
        ("table iteration", "replay"),
    ] {
        b.cost(format!("{name}, {case}"), format!("redb, {baseline}"));
    }
    b.cost(format!("{name}, replay"), "raft-engine, replay");
}

/// Times a whole read against the floors. These cases have short rounds of their own, so that they run close together.
fn compare_with_floors(b: &mut Bench, name: &str, records: u64, dir: &Path) -> Outcome {
    let own_case = format!("{name}, {BESIDE_FLOORS}");
    b.cost(&own_case, format!("{name}, {COUNTING_FLOOR}"));

    let segments = stores::segments(dir)?;
    let measure_floor = |b: &mut Bench, floor_name: &str, floor: Floor| {
        let case = format!("{name}, {floor_name}");
        let pass = floor(&segments)?;
        b.same_answer(&case, pass.records, records)?;
        b.record(case, Unit::Seconds, pass.seconds / records as f64);
        Ok(())
    };
    let steps: [CaseGroup<'_>; 3] = [
        Box::new(|b| {
            let topic = stores::open(dir)?;
            measure(b, own_case.clone(), records, || read_to_end(&topic, usize::MAX))
        }),
        Box::new(|b| measure_floor(b, COUNTING_FLOOR, floors::counted_records)),
        Box::new(|b| measure_floor(b, BORROWING_FLOOR, floors::borrowed_records)),
    ];

    for round in b.fewest_rounds() {
        for step in alternating(round, &steps) {
            step(b)?;
        }
    }
    Ok(())
}

/// Times a case, and records its time per record. `read` returns the number of records read, which must be `records`.
fn measure(b: &mut Bench, case: String, records: u64, read: impl FnOnce() -> Outcome<u64>) -> Outcome {
    let (count, seconds) = timed(read);
    b.same_answer(&case, count?, records)?;
    b.record(case, Unit::Seconds, seconds / records as f64);
    Ok(())
}

/// Times three ways to read a log: in one call, in pages, and single records at random positions. `end` is the position
/// after the last event.
fn measure_reads(
    b: &mut Bench,
    name: &str,
    records: u64,
    end: u64,
    open: &dyn Fn() -> Outcome<Box<dyn EventLog>>,
) -> Outcome {
    for (case, page) in [("replay", usize::MAX), ("pages", PAGE_RECORDS)] {
        let log = open()?;
        measure(b, format!("{name}, {case}"), records, || read_to_end(&*log, page))?;
    }

    let log = open()?;
    let seeks = records / 100;
    measure(b, format!("{name}, one record"), seeks, || {
        let mut total = 0;
        for number in 0..seeks {
            let position = scatter(number) % (end - END_MARGIN_OFFSETS);
            total += log.read(position, 1)?.count;
        }
        Ok(total)
    })
}

/// Reads a whole log, `page` events at a time, and returns their number.
fn read_to_end(log: &dyn EventLog, page: usize) -> Outcome<u64> {
    let mut total = 0;
    let mut from = 0;
    loop {
        let EventsRead { count, next } = log.read(from, page)?;
        if count == 0 {
            return Ok(total);
        }
        total += count;
        from = next;
    }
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
