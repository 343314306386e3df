//! Times the load of one huge partition in which keys repeat, which is the usual shape of a long outage.

mod consumers;

use std::num::NonZero;
use std::path::Path;

use redrive::replay::CpuPath;
use redrive_tools::text::counted;

use self::consumers::KEYS;
use super::{offsets, offsets_logs, replay};
use crate::logs::{self, ONE_THREAD};
use crate::read;
use crate::suite::{Bench, Benchmark, Outcome, Unit, Writer, alternating, count, quantity};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "skew",
    "Replay of one huge partition",
    "A full load of a single uncompacted partition in a fresh process, with a warm page cache. The cases that begin with \
     \"offsets\" load `__consumer_offsets`, and the others `__transaction_state`. A checked read only checks each CRC, and \
     gives each segment to one thread.",
    run,
)
.gib([2, 12], [4, 14])
.child(offsets::child);

const BUDGET_SECONDS: u64 = 8;

fn run(b: &mut Bench) -> Outcome {
    let partitions = 1;
    // This log and that of the consumers each have about 355 MB at the default size.
    let transactions = b.dataset(Writer::UpdateHeavy, b.size(100, 80_000, 800_000), partitions)?;
    b.record("ids", Unit::Count, transactions.ids as f64);
    b.record("records", Unit::Count, transactions.records as f64);
    replay::compare(b, &transactions, BUDGET_SECONDS)?;
    plain_commits(b)?;
    transactional_commits(b)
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

    fn case(self, log: &str, threads: NonZero<usize>) -> String {
        format!("{log}, {}, {}", self.line(), counted(threads.get() as u64, "thread"))
    }
}

/// Measures the log of the [`consumers`], who commit eight partitions of a topic together.
fn plain_commits(b: &mut Bench) -> Outcome {
    const LOG: &str = "offsets";
    const KAFKA: &str = "offsets, Kafka, first load";
    let commits_per_key = b.size(100, 16_667, 166_667);
    let dir = b.temp_dir()?;
    consumers::write(dir.path(), commits_per_key)?;
    compare_readers(b, LOG, dir.path(), KEYS * commits_per_key)?;

    b.speedup(Reader::Load.case(LOG, ONE_THREAD), KAFKA);
    offsets::record_kafka(b, KAFKA, dir.path(), b.kafka_rounds())
}

/// Measures commits in transactions. Most neighbours have different topics, so the load must compare every key.
fn transactional_commits(b: &mut Bench) -> Outcome {
    let commits_per_key = b.size(100, 10_000, 100_000);
    let dir = offsets_logs::generate(b, KEYS, &format!("streams --transactions={commits_per_key}"))?;
    compare_readers(b, "offsets in transactions", dir.path(), KEYS * commits_per_key)
}

/// Times each [`Reader`] on each number of threads. The names of the cases begin with `log`.
fn compare_readers(b: &mut Bench, log: &str, dir: &Path, records: u64) -> Outcome {
    let segments = logs::files(dir, "log")?;
    b.record(format!("{log}, keys"), Unit::Count, KEYS as f64);
    b.record(format!("{log}, records"), Unit::Count, records as f64);

    let mut cases = Vec::new();
    for threads in replay::thread_counts(b) {
        cases.extend([(Reader::Load, threads), (Reader::CheckedRead, threads)]);
        b.speedup(Reader::Load.case(log, threads), Reader::CheckedRead.case(log, threads));
        if threads != ONE_THREAD {
            b.speedup(Reader::Load.case(log, threads), Reader::Load.case(log, ONE_THREAD));
        }
    }

    for round in b.rounds_within(BUDGET_SECONDS) {
        for &(reader, threads) in alternating(round, &cases) {
            let seconds = match reader {
                Reader::Load => {
                    let load = offsets::load(b, dir, threads, CpuPath::Auto)?;
                    b.same_answer(
                        format!("{log}, keys and records"),
                        (load.offsets, load.records),
                        (KEYS, records),
                    )?;
                    let bytes = quantity(load.bytes as f64, Unit::Bytes);
                    b.note(format!(
                        "The log of {log} has {} commits of {KEYS} keys in {bytes}.",
                        count(records as f64)
                    ));
                    load.seconds
                }
                Reader::CheckedRead => read::checked(&segments, threads)?,
            };
            let case = b.record(reader.case(log, threads), Unit::Seconds, seconds);
            case.plot(&format!("Load time of the {log}"), "threads", reader.line(), threads.get() as f64);
        }
    }
    Ok(())
}
