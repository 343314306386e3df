//! A broker takes every id of a replay into structures of its own.

use std::hint::black_box;
use std::ops::ControlFlow;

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
