//! A broker takes every id of a replay into structures of its own.

use std::hint::black_box;
use std::ops::ControlFlow;
use std::time::Instant;

use redrive::replay::PartitionMap;
use redrive::transaction_log::TransactionState;

use crate::logs::ONE_THREAD;
use crate::suite::{Bench, Benchmark, Cache, Outcome, Unit, timed};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "every-id",
    "Decoding every id after a replay",
    "One thread loads a warm, compacted log, and then decodes each id and its value, borrowed or owned. Times are per id.",
    run,
)
.gib([1, 3], [1, 4]);

const BORROWED: &str = "for_each with view";
const OWNED: &str = "iter with metadata";

fn run(b: &mut Bench) -> Outcome {
    let data = b.standard_dataset()?;
    b.note(&data);
    for _ in b.rounds() {
        b.cache(&data.root, Cache::Warm)?;
        let (loaded, seconds) = timed(|| redrive::replay(&data.root)?.threads(ONE_THREAD).run());
        let loaded = loaded?;
        b.record("load", Unit::Seconds, seconds / data.ids as f64);
        for case in [BORROWED, OWNED] {
            let decode = if case == BORROWED { decode_borrowed } else { decode_owned };
            let (ids, seconds) = timed(|| loaded.maps().map(decode).sum::<Outcome<u64>>());
            b.same_answer(case, ids?, data.ids)?;
            b.record(case, Unit::Seconds, seconds / data.ids as f64);
        }
    }
    b.cost(BORROWED, "load").required(2.0).goal(0.7);
    b.cost(OWNED, "load");
    Ok(())
}

/// Loads a log directory on one thread, and keeps every id and its value as owned objects, as Kafka's loader does. Prints the
/// seconds and the number of ids.
pub(super) fn load_and_decode(arguments: &[String]) -> Outcome {
    let [root] = arguments else { return Err("expected a log directory".into()) };
    let started = Instant::now();
    let loaded = redrive::replay(root)?.threads(ONE_THREAD).run()?;
    let mut decoded = Vec::with_capacity(loaded.maps().map(PartitionMap::len).sum());
    for map in loaded.maps() {
        for entry in map.iter() {
            let entry = entry?;
            decoded.push((entry.id().into_owned(), entry.metadata()?));
        }
    }
    let ids = black_box(&decoded).len();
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
