//! Times the load of one huge partition in which keys repeat, which is the usual shape of a long outage.

use std::num::NonZero;

use redrive::replay::CpuPath;
use redrive_tools::text::counted;

use super::offsets_logs::generate;
use super::{offsets, replay};
use crate::logs::ONE_THREAD;
use crate::suite::{Bench, Benchmark, Outcome, Unit, Writer, alternating, count, quantity};
use crate::{data, read};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "skew",
    "Replay of one huge partition",
    "A full load of a single uncompacted partition in a fresh process, with a warm page cache. The cases that begin with \
     \"offsets\" load `__consumer_offsets`, and the others `__transaction_state`. A checked read only checks each CRC, and \
     gives each segment to one thread.",
    run,
)
.gib([2, 10], [4, 14])
.child(offsets::child);

/// Ten topics of 24 partitions. Under load, Kafka 4 writes the commits of several consumers in one batch, with about a
/// hundred records.
const KEYS: u64 = 240;
const COMMIT_SHAPE: &str = "--group-keys=120 --topic-partitions=24 --batch-records=120";

const BUDGET_SECONDS: u64 = 8;

fn run(b: &mut Bench) -> Outcome {
    let partitions = 1;
    let transactions = b.dataset(Writer::UpdateHeavy, b.size(100, 100_000, 1_000_000), partitions)?;
    replay::compare(b, &transactions, BUDGET_SECONDS)?;
    few_offset_keys(b)
}

#[derive(Clone, Copy)]
enum Reader {
    Load,
    CheckedRead,
}

impl Reader {
    fn line(self) -> &'static str {
        match self {
            Self::Load => "redrive",
            Self::CheckedRead => "checked read",
        }
    }

    fn case(self, threads: NonZero<usize>) -> String {
        format!("offsets, {}, {}", self.line(), counted(threads.get() as u64, "thread"))
    }
}

fn few_offset_keys(b: &mut Bench) -> Outcome {
    const KAFKA: &str = "offsets, Kafka, first load";
    let commits_per_key = b.size(10, 17_000, 170_000);
    let records = KEYS * commits_per_key;
    let logs = generate(b, KEYS, &format!("update-heavy --transactions={commits_per_key} {COMMIT_SHAPE}"))?;
    let mut segments = data::files_below(logs.path())?;
    segments.retain(|path| path.extension().is_some_and(|extension| extension == "log"));

    let mut cases = Vec::new();
    for threads in replay::thread_counts(b) {
        cases.extend([(Reader::Load, threads), (Reader::CheckedRead, threads)]);
        b.speedup(Reader::Load.case(threads), Reader::CheckedRead.case(threads));
        if threads != ONE_THREAD {
            b.speedup(Reader::Load.case(threads), Reader::Load.case(ONE_THREAD));
        }
    }

    for round in b.rounds_within(BUDGET_SECONDS) {
        for &(reader, threads) in alternating(round, &cases) {
            let seconds = match reader {
                Reader::Load => {
                    let load = offsets::load(b, logs.path(), threads, CpuPath::Auto)?;
                    b.same_answer("offsets and records", (load.offsets, load.records), (KEYS, records))?;
                    let bytes = quantity(load.bytes as f64, Unit::Bytes);
                    b.note(format!(
                        "The log of offsets has {} commits of {KEYS} keys in {bytes}.",
                        count(records as f64)
                    ));
                    load.seconds
                }
                Reader::CheckedRead => read::checked(&segments, threads)?,
            };
            let case = b.record(reader.case(threads), Unit::Seconds, seconds);
            case.plot("Load time of the offsets", "threads", reader.line(), threads.get() as f64);
        }
    }

    b.speedup(Reader::Load.case(ONE_THREAD), KAFKA);
    offsets::record_kafka(b, KAFKA, logs.path(), b.kafka_rounds())
}
