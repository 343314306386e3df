//! Measures a *table*, the key-value view of a compacted topic: its load time, memory and lookups, and how much it
//! slows a writer.
//!
//! `b.size` picks a value for a smoke, default or full run. `b.rounds_within(0)` gives just enough rounds for a
//! confidence interval.

use std::collections::HashMap;
use std::fs;
use std::hint::black_box;
use std::path::Path;

use redrive::batch::{BatchFrame, Decompressor, Limits};
use redrive::store::TableOptions;
use redrive::{Offset, Producer, ReadUpTo, Store, Table, Topic};
use serde::{Deserialize, Serialize};

use super::table_logs::{self, COMMIT_RECORDS, Key, key, scramble, value};
use crate::facts::anonymous_bytes;
use crate::suite::{Bench, Benchmark, Outcome, Unit, alternate, alternating, timed};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "table",
    "The table of a keyed topic",
    "One warm partition with 20-byte keys and 100-byte JSON values, written in commits of 100 records. Each load runs in a \
     fresh process, from an open store until the first lookup. The `HashMap` is filled from `read_committed`.",
    run,
)
.child(child)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([2, 6], [2, 5]);

const CHECKPOINT: &str = "redrive-table-checkpoint";
/// The value of `compression.type` that keeps the producer's batches, which are not compressed here.
const UNCOMPRESSED: &str = "producer";

/// The cost of one pass over the topic, as a fresh process measured it.
#[derive(Serialize, Deserialize)]
struct PassCost {
    seconds: f64,
    /// The time to count the keys afterwards.
    count_seconds: f64,
    /// The growth of the process's anonymous memory.
    bytes: f64,
    /// The number of keys, if the pass loaded a table or map. For the other passes, the number of records.
    count: u64,
}

fn run(b: &mut Bench) -> Outcome {
    let records = b.size(2_000, 1_000_000, 5_000_000);
    b.note(format!("Each log has {records} records, and as many keys unless they are updated."));
    let dir = b.temp_dir()?;
    let keys = records;
    table_logs::write(dir.path(), UNCOMPRESSED, 0..records, keys)?;
    loads(b, dir.path(), keys)?;
    lookups(b, dir.path(), keys)?;
    reopening(b, dir.path(), keys)?;
    drop(dir);
    updates(b, records)?;
    codecs(b, records)?;
    commits(b)
}

/// Runs the measurement `what` in a [`child`] process, and checks that it has counted `count` keys or records.
fn measure(b: &Bench, dir: &Path, what: &str, count: u64) -> Outcome<PassCost> {
    let measured: PassCost = b.in_child(&[what, &dir.to_string_lossy()])?;
    b.same_answer(format!("the count of {what:?}"), measured.count, count)?;
    Ok(measured)
}

/// Runs two measurements of [`child`] in the round's order.
fn measure_both(
    b: &Bench,
    round: u32,
    dir: &Path,
    [first, second]: [&str; 2],
    count: u64,
) -> Outcome<(PassCost, PassCost)> {
    let (first, second) =
        alternate(round, || measure(b, dir, first, count), || measure(b, dir, second, count));
    Ok((first?, second?))
}

/// Compares loads of the table with filling a `HashMap`, and with only iterating over the records.
fn loads(b: &mut Bench, dir: &Path, keys: u64) -> Outcome {
    for round in b.rounds_within(0) {
        for (what, case, memory_case) in alternating(
            round,
            [
                ("one thread", "load, 1 thread", Some("memory per key")),
                ("two threads", "load, 2 threads", None),
                ("HashMap", "HashMap", Some("HashMap, memory per key")),
                ("iterator", "read_committed iterator alone", None),
            ],
        ) {
            let measured = measure(b, dir, what, keys)?;
            b.record(case, Unit::Seconds, measured.seconds);
            if let Some(memory_case) = memory_case {
                b.record(memory_case, Unit::Bytes, measured.bytes / keys as f64);
            }
        }
    }

    b.speedup("load, 1 thread", "HashMap");
    b.speedup("memory per key", "HashMap, memory per key");
    b.speedup("load, 2 threads", "load, 1 thread").required(1.5).goal(1.9);
    Ok(())
}

/// Compares the table's load with a `HashMap` on a log that has ten records per key.
fn updates(b: &mut Bench, records: u64) -> Outcome {
    let dir = b.temp_dir()?;
    let keys = records / 10;
    table_logs::write(dir.path(), UNCOMPRESSED, 0..records, keys)?;
    for round in b.rounds_within(0) {
        let (table, map) = measure_both(b, round, dir.path(), ["one thread", "HashMap"], keys)?;
        let cases = ["load, 10 records per key", "HashMap, 10 records per key"];
        b.pair(cases, Unit::Seconds, [table.seconds, map.seconds]);
    }
    // Check that the log still has all its records. If compaction had removed any, the loads would have had less work.
    measure(b, dir.path(), "iterator", records)?;
    Ok(())
}

/// Compares the load of a compressed log with only decompressing it.
fn codecs(b: &mut Bench, keys: u64) -> Outcome {
    for codec in ["lz4", "zstd"] {
        let dir = b.temp_dir()?;
        table_logs::write(dir.path(), codec, 0..keys, keys)?;
        let load = format!("load, {codec}");
        let baseline = format!("only decompressing, {codec}");
        for round in b.rounds_within(0) {
            let (table, decompressing) =
                measure_both(b, round, dir.path(), ["one thread", "decompress"], keys)?;
            b.record(&load, Unit::Seconds, table.seconds);
            b.record(&baseline, Unit::Seconds, decompressing.seconds);
        }
        b.cost(load, baseline).required(2.0).goal(1.2);
    }
    Ok(())
}

/// Writes a checkpoint, updates 1% of the keys, and loads the log with and without it.
fn reopening(b: &mut Bench, dir: &Path, keys: u64) -> Outcome {
    let store = Store::open(dir)?;
    table_logs::topic(&store)?.table()?.checkpoint()?;
    store.close()?;
    drop(store);

    let path = dir.join(table_logs::PARTITION).join(CHECKPOINT);
    let checkpoint = fs::read(&path)?;
    table_logs::write(dir, UNCOMPRESSED, keys..keys + keys / 100, keys)?;

    for round in b.rounds_within(0) {
        let resume = || {
            // A store may replace the checkpoint when it closes, so the original is restored before each load.
            fs::write(&path, &checkpoint)?;
            measure(b, dir, "checkpoint", keys)
        };
        let (resumed, full) = alternate(round, resume, || measure(b, dir, "one thread", keys));
        let resumed = resumed?;
        let full = full?;

        let cases = ["load from a checkpoint, 1% tail", "load without the checkpoint"];
        b.pair(cases, Unit::Seconds, [resumed.seconds, full.seconds]).required(8.0).goal(40.0);
        b.record("the same and the first len", Unit::Seconds, resumed.seconds + resumed.count_seconds);
    }
    Ok(())
}

/// A lookup that gives one byte of the value, so that the value is read.
type Get<'a> = Box<dyn Fn(&Key) -> Outcome<u8> + 'a>;

/// The position of that byte: a digit of the amount.
const READ_AT: usize = 45;

/// Compares lookups of random keys in the table with those in the peers, redb and fjall.
fn lookups(b: &mut Bench, dir: &Path, keys: u64) -> Outcome {
    let store = Store::open(dir)?;
    let table = table_logs::topic(&store)?.table_with(TableOptions::default().checkpoints(false))?;
    let ours: Get<'_> = Box::new(|key| Ok(table.get(key)?.ok_or("a key is missing")?[READ_AT]));
    let peers_dir = b.temp_dir()?;
    let peers = peers::filled(b, peers_dir.path(), keys)?;

    let count = b.size(200, 50_000, 100_000);
    let mut cases = vec![("random get".to_owned(), &ours)];
    cases.extend(peers.iter().map(|(name, get)| (format!("{name}, random get"), get)));

    // Pass 0 maps the pages and fills the caches, and is not recorded. Pass 1 is round 0, and so on. That is why
    // `alternating` gets `pass + 1`, which is even or odd as the round is.
    for pass in std::iter::once(0).chain(b.rounds_within(0).map(|round| round + 1)) {
        let numbers = (0..count).map(|number| scramble(u64::from(pass) << 32 | number) % keys);
        let expected: u64 = numbers.clone().map(|number| u64::from(value(number)[READ_AT])).sum();
        let sought: Vec<Key> = numbers.map(key).collect();

        for (case, get) in alternating(pass + 1, &cases) {
            let (sum, seconds) =
                timed(|| sought.iter().map(|key| get(key).map(u64::from)).sum::<Outcome<u64>>());
            b.same_answer(case, sum?, expected)?;
            if pass > 0 {
                b.record(case, Unit::Seconds, seconds / count as f64);
            }
        }
    }

    for (name, _) in &peers {
        b.cost("random get", format!("{name}, random get")).required(1.0).goal(0.3);
    }
    Ok(store.close()?)
}

const WITHOUT_TABLE: &str = "commit without a table";
const WITH_TABLE: &str = "commit with a table";
const WITH_GET: &str = "commit and a get";

/// The writer of one case of `commits`, which has a store of its own.
struct CaseWriter {
    case: &'static str,
    producer: Producer,
    topic: Topic,
    table: Option<Table>,
    /// The time of all its commits so far.
    seconds: f64,
}

impl CaseWriter {
    fn open(dir: &Path, case: &'static str) -> Outcome<Self> {
        let store = Store::open(dir.join(case))?;
        let topic = table_logs::create_topic(&store)?;
        let table = if case == WITHOUT_TABLE { None } else { Some(topic.table()?) };
        Ok(Self { case, producer: store.producer("writer")?, topic, table, seconds: 0.0 })
    }

    /// Makes the commit with this number. In the case `WITH_GET`, it then looks up one of the new keys.
    fn commit(&self, number: u64) -> Outcome {
        let first = number * COMMIT_RECORDS;
        // With no limit on the keys, each record has a new one.
        let keys = u64::MAX;
        table_logs::commit(&self.producer, &self.topic, first..first + COMMIT_RECORDS, keys)?;
        if self.case == WITH_GET
            && let Some(table) = &self.table
        {
            table.get(key(first))?.ok_or("a committed key is missing")?;
        }
        Ok(())
    }
}

/// Measures how much a table slows durable commits. The three stores take turns, so that a slow sync is as likely for
/// each.
fn commits(b: &mut Bench) -> Outcome {
    let turns = b.size(1, 10, 30);
    let commits_per_turn = b.size(2, 20, 20);
    for round in b.rounds_within(0) {
        let dir = b.temp_dir()?;
        let mut writers = Vec::new();
        for case in [WITHOUT_TABLE, WITH_TABLE, WITH_GET] {
            writers.push(CaseWriter::open(dir.path(), case)?);
        }

        for turn in 0..turns {
            for writer in alternating(round, &mut writers) {
                let mut numbers = turn * commits_per_turn..(turn + 1) * commits_per_turn;
                let (result, seconds) = timed(|| numbers.try_for_each(|number| writer.commit(number)));
                result?;
                writer.seconds += seconds;
            }
        }

        let commits = turns * commits_per_turn;
        for CaseWriter { case, table, seconds, .. } in writers {
            if let Some(table) = table {
                b.same_answer("the number of keys", table.len()? as u64, commits * COMMIT_RECORDS)?;
            }
            b.record(case, Unit::Seconds, seconds / commits as f64);
        }
    }
    b.cost(WITH_TABLE, WITHOUT_TABLE).required(1.15).goal(1.03);
    b.cost(WITH_GET, WITHOUT_TABLE);
    Ok(())
}

/// Measures one pass over the topic of a store, and prints the result.
fn child(arguments: &[String]) -> Outcome {
    let [what, dir] = arguments else { return Err("expected a measurement and a directory".into()) };
    let store = Store::open(dir)?;
    let topic = table_logs::topic(&store)?;
    let full = |threads| TableOptions::default().threads(threads).checkpoints(false);
    let measured = match what.as_str() {
        "one thread" => load_table(&topic, full(1))?,
        "two threads" => load_table(&topic, full(2))?,
        "checkpoint" => load_table(&topic, TableOptions::default().threads(1))?,
        "HashMap" => load_map(&topic)?,
        "iterator" => pass(|| {
            let mut records = topic.read_committed(0, ..)?;
            Ok(records.try_fold(0, |count, record| {
                record.map(|record| count + u64::from(record.value().is_some()))
            })?)
        })?,
        "decompress" => pass(|| decompress(&topic))?,
        _ => return Err(format!("unknown measurement {what:?}").into()),
    };
    println!("{}", serde_json::to_string(&measured)?);
    Ok(store.close()?)
}

/// Times work that returns a count.
fn pass(work: impl FnOnce() -> Outcome<u64>) -> Outcome<PassCost> {
    let before = anonymous_bytes()?;
    let (count, seconds) = timed(work);
    Ok(PassCost { seconds, count_seconds: 0.0, bytes: (anonymous_bytes()? - before).max(0.0), count: count? })
}

/// Times the load of a table until its first lookup returns. Counting its keys is timed separately.
fn load_table(topic: &Topic, options: TableOptions) -> Outcome<PassCost> {
    // The table outlives the pass, so that its memory is measured and dropping it is not timed.
    let mut loaded = None;
    let measured = pass(|| {
        let table = loaded.insert(topic.table_with(options)?);
        table.get(key(0))?.ok_or("the first key is missing")?;
        // The real count replaces this one below.
        Ok(0)
    })?;
    let table = loaded.ok_or("no table was loaded")?;
    let (count, count_seconds) = timed(|| table.len());
    Ok(PassCost { count: count? as u64, count_seconds, ..measured })
}

fn load_map(topic: &Topic) -> Outcome<PassCost> {
    let mut map = HashMap::new();
    let measured = pass(|| {
        for record in topic.read_committed(0, ..)? {
            let record = record?;
            match (record.key(), record.value()) {
                (Some(key), Some(value)) => drop(map.insert(key.to_vec(), value.to_vec())),
                (Some(key), None) => drop(map.remove(key)),
                (None, _) => {}
            }
        }
        Ok(map.len() as u64)
    });
    // The process is about to end, and freeing the entries would take longer than loading them.
    std::mem::forget(map);
    measured
}

/// Decompresses every batch, without checking a CRC or reading a record. Returns the number of records.
fn decompress(topic: &Topic) -> Outcome<u64> {
    let view = topic.partition(0)?.log().view();
    let mut decompressor = Decompressor::new();
    let mut next = Offset(0);
    let mut records = 0;
    let at_least_one = true;
    while next < view.offsets().last_stable_offset {
        let read = view.read(next, u32::MAX / 2, ReadUpTo::LastStable, at_least_one)?;
        let mut rest = &read.bytes[..];
        while !rest.is_empty() {
            let (frame, after) = BatchFrame::parse(rest)?;
            black_box(frame.without_crc_check().records(&mut decompressor, &Limits::default())?);
            if !frame.is_control() {
                records += frame.records_count() as u64;
            }
            next = frame.last_offset().next();
            rest = after;
        }
    }
    Ok(records)
}

#[cfg(not(feature = "peers"))]
mod peers {
    use super::{Bench, Get, Outcome, Path};

    pub(super) fn filled(b: &mut Bench, _: &Path, _: u64) -> Outcome<Vec<(&'static str, Get<'static>)>> {
        b.skip("redb and fjall", "build with --features peers");
        Ok(Vec::new())
    }
}

#[cfg(feature = "peers")]
mod peers {
    use fjall::KeyspaceCreateOptions;
    use redb::{ReadableDatabase, ReadableTable, TableDefinition};

    use super::{Bench, Get, Key, Outcome, Path, READ_AT, key, value};

    const TABLE: TableDefinition<'_, &Key, &[u8]> = TableDefinition::new("state");

    /// The peers with the same keys and values. They are filled in key order, which gives each its best layout.
    pub(super) fn filled(b: &mut Bench, dir: &Path, keys: u64) -> Outcome<Vec<(&'static str, Get<'static>)>> {
        b.note("redb and fjall are filled in key order and have their default caches. redb's lookups share one read transaction.");
        let mut entries: Vec<(Key, u64)> = (0..keys).map(|number| (key(number), number)).collect();
        entries.sort_unstable();
        Ok(vec![("redb", redb(dir, &entries)?), ("fjall", fjall(dir, &entries)?)])
    }

    fn redb(dir: &Path, entries: &[(Key, u64)]) -> Outcome<Get<'static>> {
        let database = redb::Database::create(dir.join("redb"))?;
        let txn = database.begin_write()?;
        let mut table = txn.open_table(TABLE)?;
        for (key, number) in entries {
            table.insert(key, &value(*number)[..])?;
        }
        drop(table);
        txn.commit()?;
        let table = database.begin_read()?.open_table(TABLE)?;
        Ok(Box::new(move |key| {
            // The closure must own the database, to keep it open.
            let _open = &database;
            Ok(table.get(key)?.ok_or("a key is missing")?.value()[READ_AT])
        }))
    }

    fn fjall(dir: &Path, entries: &[(Key, u64)]) -> Outcome<Get<'static>> {
        let database = fjall::Database::builder(dir.join("fjall")).open()?;
        let keyspace = database.keyspace("state", KeyspaceCreateOptions::default)?;
        let mut ingestion = keyspace.start_ingestion()?;
        for (key, number) in entries {
            ingestion.write(&key[..], &value(*number)[..])?;
        }
        ingestion.finish()?;
        Ok(Box::new(move |key| {
            let _open = &database;
            Ok(keyspace.get(key)?.ok_or("a key is missing")?[READ_AT])
        }))
    }
}
