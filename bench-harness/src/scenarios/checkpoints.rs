//! Times loads of `__transaction_state` from index checkpoints, against full replays.
//!
//! The *tail* is the records that were appended after the checkpoint, which the load must still replay.
//!
//! `b.size` picks a value for a smoke, default or full run. `b.rounds_within(0)` gives just enough rounds for a
//! confidence interval.

use std::fs;
use std::ops::ControlFlow;
use std::path::Path;

use redrive::internals::CoordinatorBatches;
use redrive::replay::{Checkpoints, ReplayedPartition, TransactionEntry};
use redrive::transaction_log::TransactionState::{Ongoing, PrepareAbort, PrepareCommit};
use redrive::transaction_log::encode_key;
use tempfile::TempDir;

use crate::suite::{Bench, Benchmark, Cache, Dataset, Outcome, Unit, Writer, alternating, count, timed};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "checkpoints",
    "Load from checkpoints",
    "Time in a fresh process until any id of 50 partitions can be answered and the pending completions are read. A \
     tail has new records for existing ids: the oldest ones, or ids that are scattered evenly over the log. Deferring the counts by \
     state, as an election does, saves a lookup for each. redrive uses all processors, and Kafka loads on one thread.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([1, 23], [2, 4])
.child(load);

/// The unfinished transactions per partition, when logs of different sizes are compared.
const UNFINISHED: usize = 100;
/// The tail records per partition in that comparison.
const TAIL: usize = 200;

/// The ways in which [`load`] treats checkpoints. `auto` uses them, and `off` ignores them. `deferred` uses them, and
/// leaves counting the ids by state until after the timed load.
const MODES: [&str; 3] = ["auto", "off", "deferred"];
const MODES_WITHOUT_DEFERRED: [&str; 2] = ["auto", "off"];

/// A summary of a load, which must be the same in every mode. It has, in this order:
///
/// - the number of transactions that are prepared but not complete,
/// - the sum of their offsets,
/// - the number of records,
/// - the number of ids in each state.
type LoadAnswer = (usize, i64, u64, [u64; 8]);

/// The changes that `prepare` makes to each partition of a dataset.
#[derive(Clone, Copy, Default)]
struct PartitionChanges {
    /// If set, the unfinished transactions beyond this number are deleted before the checkpoint is written.
    unfinished_max: Option<usize>,
    /// The number of records that are appended after the checkpoint.
    tail: usize,
}

/// The record that `append` writes for an id.
#[derive(Clone, Copy)]
enum AppendedRecord {
    SameValue,
    Tombstone,
}

fn partitions(b: &Bench) -> u32 {
    b.size(2, 50, 50)
}

fn run(b: &mut Bench) -> Outcome {
    let data = b.dataset(Writer::Distinct, b.size(1_000, 2_000_000, 10_000_000), partitions(b))?;
    let one_percent = (data.records / 100 / u64::from(partitions(b))) as usize;
    // A smaller log replays too quickly for these targets.
    let has_targets = b.size(false, false, true);
    scattered(b, &data)?;

    // The cold cases come last, because they evict the pages that the dataset's small appends have left.
    for (cache, state) in [(Cache::Warm, "warm"), (Cache::Cold, "cold")] {
        let dir = prepare(b, &data, PartitionChanges::default())?;
        for (name, tail, required, goal) in
            [("no tail", 0, 20.0, 100.0), ("1 % tail", one_percent, 8.0, 25.0)]
        {
            for partition in redrive::replay(dir.path())?.run()?.partitions {
                append_tail(&partition, tail)?;
            }
            let cases = ["checkpoints", "full replay", "counts deferred"]
                .map(|how| format!("{name}, {state}, {how}"));

            // Without a tail there are no counts to defer.
            let modes = if tail > 0 { &MODES[..] } else { &MODES_WITHOUT_DEFERRED[..] };
            for round in b.rounds_within(0) {
                measure_round(b, round, dir.path(), cache, &cases, modes)?;
            }

            let [from_checkpoints, full_replay, counts_deferred] = &cases;
            let ratio = b.speedup(from_checkpoints, full_replay);
            if has_targets && (cache == Cache::Warm || tail == 0) {
                ratio.required(required).goal(goal);
            }
            if tail > 0 {
                b.speedup(counts_deferred, full_replay);
            }
        }
    }

    for kafka in b.kafka_loads(&data)? {
        b.record("Kafka, no tail", Unit::Seconds, kafka.first);
    }
    let against_kafka = b.speedup("1 % tail, warm, checkpoints", "Kafka, no tail");
    if has_targets {
        against_kafka.required(500.0).goal(3000.0);
    }
    b.note(format!("{} ids, unless a case says otherwise.", count(data.ids as f64)));
    by_size(b)
}

/// Measures a tail that updates every hundredth id. To count the states, a load must read each such id's older record,
/// which the checkpoint covers. Here no two of those records share a page.
fn scattered(b: &mut Bench, data: &Dataset) -> Outcome {
    let dir = prepare(b, data, PartitionChanges::default())?;
    for partition in redrive::replay(dir.path())?.run()?.partitions {
        let entries = partition.map().into_iter().flat_map(|map| map.iter());
        append(&partition, entries.step_by(100), AppendedRecord::SameValue)?;
    }

    let cases = ["checkpoints", "full replay"].map(|how| format!("scattered 1 % tail, warm, {how}"));
    for round in b.rounds_within(0) {
        measure_round(b, round, dir.path(), Cache::Warm, &cases, &MODES_WITHOUT_DEFERRED)?;
    }
    let [from_checkpoints, full_replay] = &cases;
    b.speedup(from_checkpoints, full_replay);
    Ok(())
}

/// Compares loads of a small and a large log that have the same tail and the same number of unfinished transactions.
fn by_size(b: &mut Bench) -> Outcome {
    let sizes = b.size([100, 1_000], [100_000, 2_000_000], [1_000_000, 100_000_000]);
    let cases = sizes.map(|ids| format!("{} ids", count(ids as f64)));
    let changes = PartitionChanges { unfinished_max: Some(UNFINISHED), tail: TAIL };
    let mut dirs = Vec::new();
    for ids in sizes {
        dirs.push(prepare(b, &b.dataset(Writer::Distinct, ids, partitions(b))?, changes)?);
    }

    for round in b.rounds_within(0) {
        for (case, dir) in alternating(round, cases.iter().zip(&dirs)) {
            // The larger log may not fit in the page cache, so an untimed load caches just the pages that a load reads.
            b.in_child::<(LoadAnswer, f64)>(&[&dir.path().to_string_lossy(), "auto"])?;
            measure(b, case, dir.path(), "auto")?;
        }
    }

    let [small_log, large_log] = &cases;
    b.cost(large_log, small_log).required(3.0).goal(1.2);
    b.note(format!(
        "The cases named by their ids are warm, with at most {UNFINISHED} open transactions and {TAIL} tail records per \
         partition."
    ));
    Ok(())
}

/// Records one load in each mode under the corresponding case, and checks that all give the same answer.
fn measure_round(
    b: &mut Bench,
    round: u32,
    root: &Path,
    cache: Cache,
    cases: &[String],
    modes: &[&str],
) -> Outcome {
    let mut first_answer = None;
    for (case, mode) in alternating(round, cases.iter().zip(modes)) {
        b.cache(root, cache)?;
        let answer = measure(b, case, root, mode)?;
        let expected = *first_answer.get_or_insert(answer);
        b.same_answer("pending completions and counts", answer, expected)?;
    }
    Ok(())
}

/// Loads the log directory `root` in a child process, and records the time.
fn measure(b: &mut Bench, case: &str, root: &Path, mode: &str) -> Outcome<LoadAnswer> {
    let (answer, seconds) = b.in_child(&[&root.to_string_lossy(), mode])?;
    b.record(case, Unit::Seconds, seconds);
    Ok(answer)
}

/// Runs in the child process. Times one load, and prints its `LoadAnswer` and its seconds as JSON.
fn load(arguments: &[String]) -> Outcome {
    let [root, mode] = arguments else {
        return Err("expected a log directory, and auto, deferred or off".into());
    };
    let location = if mode == "off" { Checkpoints::Off } else { Checkpoints::Auto };
    let (result, seconds) = timed(|| -> Outcome<_> {
        let replay = redrive::replay(root)?.checkpoints(location);
        let replay = if mode == "deferred" { replay.counts_states(false) } else { replay };
        let loaded = replay.run()?;
        let pending =
            loaded.pending_completion().map(|entry| Ok(entry?.offset().0)).collect::<Outcome<Vec<_>>>()?;
        Ok((loaded, pending))
    });
    let (loaded, pending) = result?;

    let problem =
        |one: &ReplayedPartition| one.error().map(ToString::to_string).or(one.checkpoint().rejected);
    if let Some(problem) = loaded.partitions.iter().find_map(|one| problem(one)) {
        return Err(problem.into());
    }

    let records = loaded.partitions.iter().filter_map(|one| Some(one.stats()?.records)).sum();
    let mut by_state = [0; 8];
    for map in loaded.maps() {
        for (total, (_, ids)) in by_state.iter_mut().zip(map.by_state()?.iter()) {
            *total += ids;
        }
    }
    let answer: LoadAnswer = (pending.len(), pending.iter().sum(), records, by_state);
    Ok(serde_json::to_writer(std::io::stdout(), &(answer, seconds))?)
}

/// Links the dataset into a new directory, and adds checkpoints and then a tail.
fn prepare(b: &Bench, data: &Dataset, changes: PartitionChanges) -> Outcome<TempDir> {
    let dir = b.temp_dir()?;
    for file in crate::data::files_below(&data.root)? {
        let link = dir.path().join(file.strip_prefix(&data.root)?);
        if let Some(parent) = link.parent() {
            fs::create_dir_all(parent)?;
        }
        fs::hard_link(&file, link)?;
    }

    // Prepare one partition at a time, through the page cache, so that each is read from the disk only once.
    let replay = redrive::replay(dir.path())?.io(redrive::replay::IoChoice::Mmap);
    for partition in 0..partitions(b) as i32 {
        let load =
            || replay.clone().partitions([partition]).run().map(|mut loaded| loaded.partitions.remove(0));
        if let Some(kept) = changes.unfinished_max {
            let outcome = load()?;
            let open = outcome
                .map()
                .into_iter()
                .flat_map(|map| map.in_states(&[Ongoing, PrepareCommit, PrepareAbort]));
            append(&outcome, open.skip(kept), AppendedRecord::Tombstone)?;
        }
        let outcome = load()?;
        outcome.write_checkpoint(&Checkpoints::Auto, &|_| ControlFlow::Continue(()))?;
        append_tail(&outcome, changes.tail)?;
    }
    Ok(dir)
}

/// Appends a new record for each of the partition's first `records` ids.
pub(crate) fn append_tail(outcome: &ReplayedPartition, records: usize) -> Outcome {
    let entries = outcome.map().into_iter().flat_map(|map| map.iter());
    append(outcome, entries.take(records), AppendedRecord::SameValue)
}

/// Adds a segment with a copy of each entry, or with its tombstone.
fn append(
    outcome: &ReplayedPartition,
    entries: impl Iterator<Item = Result<TransactionEntry, redrive::Error>>,
    record: AppendedRecord,
) -> Outcome {
    let end = outcome.stats().ok_or("the partition was refused")?.log_end_offset;
    let mut batches = CoordinatorBatches::new(end, 0);
    for entry in entries {
        let entry = entry?;
        let mut key = Vec::new();
        encode_key(entry.stored_id(), &mut key)?;
        let value = match record {
            AppendedRecord::SameValue => Some(entry.value()),
            AppendedRecord::Tombstone => None,
        };
        batches.push(0, &key, value)?;
    }
    if !batches.bytes().is_empty() {
        // Replace the file instead of writing to it: an empty segment of this name would be a hard link into the shared
        // dataset, which must not change.
        let path = outcome.directory.join(format!("{:020}.log", end.0));
        redrive::internals::replace_file(&redrive::io::FileSystem, &path, batches.bytes())?;
    }
    Ok(())
}
