//! Reopening after a crash, against raft-engine.
//!
//! A process commits the records and exits without closing its engine. Opening changes a directory, so each round
//! opens a new copy of what that process left.
//!
//! `b.size` picks a value for a smoke, default or full run.

use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::time::Instant;

use redrive::Store;
use serde::{Deserialize, Serialize};

use super::table_logs::{self, COMMIT_RECORDS, key, value};
use crate::data;
use crate::suite::{Bench, Benchmark, Cache, Outcome, Unit, alternating, count, stdout_of};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "reopen",
    "Reopening after a crash, against raft-engine",
    "The time in a fresh process from opening a warm directory until a read returns: the last record by its offset, \
     or by its key. The records have 20-byte keys and 100-byte JSON values, and were written to one partition in \
     durable commits of 100 by a process that did not close its engine. The `Store` has default options.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([1, 4], [2, 5])
.child(child);

/// The last record, as a fresh process found it.
#[derive(Serialize, Deserialize)]
struct Reopened {
    seconds: f64,
    value: Vec<u8>,
    /// The number of records or keys, counted after the time was taken.
    count: u64,
}

/// A storage engine, and a way to find a record in it.
struct Subject {
    case: &'static str,
    /// Commits the given number of records, and leaks the engine, so that the process ends as in a crash.
    write: fn(&Path, u64) -> Outcome,
    /// Opens the engine, and reads the last record. It gets the same number of records as `write`.
    reopen: fn(&Path, u64) -> Outcome<Reopened>,
}

const SUBJECTS: &[Subject] = &[
    Subject { case: "by offset", write, reopen: by_offset },
    #[cfg(feature = "peers")]
    Subject { case: "raft-engine, by offset", write: peer::write_entries, reopen: peer::by_index },
    Subject { case: "by key", write, reopen: by_key },
    #[cfg(feature = "peers")]
    Subject { case: "raft-engine, by key", write: peer::write_pairs, reopen: peer::by_key },
];

fn run(b: &mut Bench) -> Outcome {
    let records = b.size(2_000, 1_000_000, 5_000_000);
    let argument = records.to_string();
    let mut crashed = Vec::new();
    for subject in SUBJECTS {
        let dir = b.temp_dir()?;
        stdout_of(&mut b.child(&["write", subject.case, &dir.path().to_string_lossy(), &argument]))?;
        crashed.push((subject.case, dir));
    }

    for round in b.rounds() {
        for (case, dir) in alternating(round, &crashed) {
            let copy = b.temp_dir()?;
            copy_durably(dir.path(), copy.path())?;
            b.cache(copy.path(), Cache::Warm)?;
            let found: Reopened = b.in_child(&["reopen", case, &copy.path().to_string_lossy(), &argument])?;
            b.same_answer(format!("the last value of \"{case}\""), &found.value[..], &value(records - 1))?;
            b.same_answer(format!("the count of \"{case}\""), found.count, records)?;
            b.record(case, Unit::Seconds, found.seconds);
        }
    }

    b.note(format!(
        "Each log has {} records with distinct keys. redrive checks the CRCs after its last recovery checkpoint. By \
         key, it also loads a table without a table checkpoint, which checks all of them.",
        count(records as f64)
    ));
    if cfg!(feature = "peers") {
        b.note(
            "raft-engine has 16 MiB files, so that it recovers on all processors. By offset it stores log entries, and \
             checks the CRCs of their index and of each file's last batch. By key it stores pairs, which it keeps in memory.",
        );
    } else {
        b.skip("raft-engine", "build with --features peers");
    }

    for case in ["by offset", "by key"] {
        b.speedup(case, format!("raft-engine, {case}"));
    }
    Ok(())
}

/// Copies a directory and syncs every file. Otherwise a recovery that syncs these files would also pay for writing the
/// copy.
fn copy_durably(from: &Path, to: &Path) -> Outcome {
    data::copy(&data::files_below(from)?, from, to)?;
    for file in data::files_below(to)? {
        File::open(file)?.sync_all()?;
    }
    Ok(())
}

/// Runs the step `write` or `reopen` of one subject. Takes the step, the case, a directory and the number of records.
fn child(arguments: &[String]) -> Outcome {
    let [step, case, dir, records] = arguments else { return Err("expected four arguments".into()) };
    let subject = SUBJECTS.iter().find(|subject| subject.case == case).ok_or("unknown case")?;
    let dir = Path::new(dir);
    let records = records.parse()?;
    match step.as_str() {
        "write" => (subject.write)(dir, records)?,
        "reopen" => println!("{}", serde_json::to_string(&(subject.reopen)(dir, records)?)?),
        _ => return Err(format!("unknown step {step:?}").into()),
    }
    Ok(())
}

/// Returns the record numbers of each commit.
fn commits(records: u64) -> impl Iterator<Item = Range<u64>> {
    (0..records).step_by(COMMIT_RECORDS as usize).map(move |first| first..records.min(first + COMMIT_RECORDS))
}

fn write(dir: &Path, records: u64) -> Outcome {
    let store = Store::open(dir)?;
    let topic = table_logs::create_topic(&store)?;
    let producer = store.producer("writer")?;
    for numbers in commits(records) {
        // With as many keys as records, each record has a new key.
        let keys = records;
        table_logs::commit(&producer, &topic, numbers, keys)?;
    }
    std::mem::forget((store, topic, producer));
    Ok(())
}

fn by_offset(dir: &Path, _: u64) -> Outcome<Reopened> {
    let started = Instant::now();
    let store = Store::open(dir)?;
    let topic = table_logs::topic(&store)?;
    // The end offset is exclusive, and the commit marker is just below it. The last record comes before the marker.
    let offset = topic.offsets(0)?.end - 2;
    let record = topic.read_committed(0, offset..)?.next().ok_or("the last record is missing")??;
    let seconds = started.elapsed().as_secs_f64();

    let value = record.value().unwrap_or_default().to_vec();
    let count = topic.read_committed(0, ..)?.try_fold(0, |count, record| record.map(|_| count + 1))?;
    Ok(Reopened { seconds, value, count })
}

fn by_key(dir: &Path, records: u64) -> Outcome<Reopened> {
    let started = Instant::now();
    let store = Store::open(dir)?;
    let table = table_logs::topic(&store)?.table()?;
    let value = table.get(key(records - 1))?.ok_or("the last key is missing")?.to_vec();
    let seconds = started.elapsed().as_secs_f64();
    Ok(Reopened { seconds, value, count: table.len()? as u64 })
}

#[cfg(feature = "peers")]
mod peer {
    use raft_engine::{Engine, LogBatch};

    use super::{Instant, Outcome, Path, Range, Reopened, commits, key, value};
    use crate::scenarios::raft_engine_peer::{Entries, config};
    use crate::scenarios::table_logs::Key;

    const GROUP: u64 = 1;

    fn write(dir: &Path, records: u64, mut add: impl FnMut(&mut LogBatch, Range<u64>) -> Outcome) -> Outcome {
        let engine = Engine::open(config(dir)?)?;
        let mut batch = LogBatch::default();
        let sync = true;
        for numbers in commits(records) {
            add(&mut batch, numbers)?;
            engine.write(&mut batch, sync)?;
        }
        std::mem::forget(engine);
        Ok(())
    }

    pub(super) fn write_entries(dir: &Path, records: u64) -> Outcome {
        let mut entries = Vec::new();
        write(dir, records, |batch, numbers| {
            entries.resize_with(numbers.clone().count(), Default::default);
            for (entry, number) in entries.iter_mut().zip(numbers) {
                // Raft's indexes start at 1.
                Entries::fill(entry, number + 1, &key(number), &value(number));
            }
            Ok(batch.add_entries::<Entries>(GROUP, &entries)?)
        })
    }

    pub(super) fn write_pairs(dir: &Path, records: u64) -> Outcome {
        write(dir, records, |batch, numbers| {
            for number in numbers {
                batch.put(GROUP, key(number).to_vec(), value(number).to_vec())?;
            }
            Ok(())
        })
    }

    pub(super) fn by_index(dir: &Path, _: u64) -> Outcome<Reopened> {
        let started = Instant::now();
        let engine = Engine::open(config(dir)?)?;
        let last = engine.last_index(GROUP).ok_or("the log is empty")?;
        let entry = engine.get_entry::<Entries>(GROUP, last)?.ok_or("the last entry is missing")?;
        let seconds = started.elapsed().as_secs_f64();

        let value = Entries::record(&entry)[size_of::<Key>()..].to_vec();
        let first = engine.first_index(GROUP).ok_or("the log is empty")?;
        Ok(Reopened { seconds, value, count: last + 1 - first })
    }

    pub(super) fn by_key(dir: &Path, records: u64) -> Outcome<Reopened> {
        let started = Instant::now();
        let engine = Engine::open(config(dir)?)?;
        let value = engine.get(GROUP, &key(records - 1)).ok_or("the last key is missing")?;
        let seconds = started.elapsed().as_secs_f64();

        let mut count = 0;
        // The scan has no start or end key, and continues as long as the callback returns true.
        let reverse = false;
        engine.scan_raw_messages(GROUP, None, None, reverse, |_, _| {
            count += 1;
            true
        })?;
        // The process is about to end, and freeing the pairs would only delay that.
        std::mem::forget(engine);
        Ok(Reopened { seconds, value, count })
    }
}
