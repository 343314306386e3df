//! Measures the cost of decoding every id after a replay. A broker pays it if it keeps the ids in its own structures.
//!
//! The baselines are *floors*: bare loops that check and decode every record of the files.
//!
//! `b.rounds_within` takes a time budget in seconds.

use std::collections::HashMap;
use std::hint::black_box;
use std::ops::ControlFlow;
use std::time::Instant;

use redrive::replay::{Loaded, PartitionMap};
use redrive::transaction_log::TransactionState;

use crate::logs::ONE_THREAD;
use crate::suite::{Bench, Benchmark, Cache, Dataset, Outcome, Unit, alternating, timed};
use crate::{data, floors};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "every-id",
    "Decoding every id after a replay",
    "One thread loads a warm, compacted log, and then decodes each id and its value, borrowed or owned. The baselines are bare \
     loops that check and decode every record of the files. Times are per id.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([1, 3], [1, 4]);

const BORROWED: &str = "for_each with view";
const OWNED: &str = "iter with metadata";
const BORROWING_FLOOR: &str = "borrowing loop";
const OWNING_FLOOR: &str = "owning loop";

fn run(b: &mut Bench) -> Outcome {
    let data = b.standard_dataset()?;
    b.note(&data);
    for round in b.rounds_within(30) {
        b.cache(&data.root, Cache::Warm)?;
        let (loaded, seconds) = timed(|| redrive::replay(&data.root)?.threads(ONE_THREAD).run());
        let loaded = loaded?;
        b.record("load", Unit::Seconds, seconds / data.ids as f64);

        for case in alternating(round, [BORROWED, BORROWING_FLOOR, OWNED, OWNING_FLOOR]) {
            let seconds = match case {
                BORROWED | OWNED => time_engine(b, &data, &loaded, case)?,
                _ => time_floor(b, &data, case)?,
            };
            b.record(case, Unit::Seconds, seconds / data.ids as f64);
        }
    }

    b.cost(BORROWED, "load");
    b.cost(OWNED, "load");
    b.cost(BORROWED, BORROWING_FLOOR).required(1.25).goal(1.0);
    b.cost(OWNED, OWNING_FLOOR).required(1.7).goal(1.2);
    Ok(())
}

/// Returns the seconds in which the engine visits every id of the loaded maps.
fn time_engine(b: &Bench, data: &Dataset, loaded: &Loaded, case: &str) -> Outcome<f64> {
    let decode = if case == BORROWED { decode_borrowed } else { decode_owned };
    let (ids, seconds) = timed(|| loaded.maps().map(decode).sum::<Outcome<u64>>());
    b.same_answer(case, ids?, data.ids)?;
    Ok(seconds)
}

/// Returns the seconds in which a bare loop decodes every record of the files.
fn time_floor(b: &Bench, data: &Dataset, case: &str) -> Outcome<f64> {
    let floor = if case == BORROWING_FLOOR { floors::borrowed_ids } else { floors::owned_ids };
    let pass = floor(&data::segments(&data.root)?)?;
    b.same_answer(case, pass.records, data.records)?;
    Ok(pass.seconds)
}

/// Loads a log directory on one thread, and keeps every id and its value as owned objects: in one `list`, or in a
/// `map` by id for each partition, as Kafka's loader does. Prints the seconds and the number of ids.
pub(super) fn load_and_decode(arguments: &[String]) -> Outcome {
    let [root, collection] = arguments else {
        return Err("expected a log directory, and list or map".into());
    };
    let is_map = collection == "map";
    let started = Instant::now();
    let loaded = redrive::replay(root)?.threads(ONE_THREAD).run()?;
    let mut list = Vec::with_capacity(if is_map {
        0
    } else {
        loaded.maps().map(PartitionMap::len).sum::<Result<_, _>>()?
    });
    let mut maps = Vec::new();
    for map in loaded.maps() {
        let mut by_id = HashMap::with_capacity(if is_map { map.len()? } else { 0 });
        map.for_each(&TransactionState::ALL, |entry| {
            // A value that cannot be decoded is left out, so the caller's check of the count fails.
            if let Ok(view) = entry.view() {
                if is_map {
                    by_id.insert(entry.id().into_owned(), view.to_metadata());
                } else {
                    list.push((entry.id().into_owned(), view.to_metadata()));
                }
            }
            ControlFlow::Continue(())
        })?;
        maps.push(by_id);
    }
    let ids = black_box(&list).len() + black_box(&maps).iter().map(HashMap::len).sum::<usize>();
    println!("{}", serde_json::to_string(&(started.elapsed().as_secs_f64(), ids))?);
    Ok(())
}

fn decode_borrowed(map: &PartitionMap) -> Outcome<u64> {
    let mut count = 0;
    map.for_each(&TransactionState::ALL, |entry| {
        black_box(&entry.id());
        count += u64::from(black_box(&entry.view()).is_ok());
        ControlFlow::Continue(())
    })?;
    Ok(count)
}

fn decode_owned(map: &PartitionMap) -> Outcome<u64> {
    let mut count = 0;
    for entry in map.iter() {
        count += u64::from(black_box(entry?.metadata()).is_ok());
    }
    Ok(count)
}
