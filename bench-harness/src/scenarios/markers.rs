//! Measures the cost of encoding, validating, appending and syncing transaction markers. The baselines write or sync
//! each marker by itself, to show the gain from writing many at once.
//!
//! [`endings`] compares markers with Kafka's.
//!
//! `b.size` picks a value for a smoke, default or full run. `b.rounds_within(0)` gives just enough rounds for a
//! confidence interval.

mod endings;

use std::collections::VecDeque;
use std::fs::File;
use std::hint::black_box;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use redrive::Logs;
use redrive::batch::{BatchBuilder, EndTransactionMarker, NewRecord, TransactionMarker};
use redrive::durability::{Durability, GroupCommit};
use redrive::internals::MarkerBatches;
use redrive::log::{Log, LogConfig, MarkerRequest};
use redrive::log_dir::{EndedTransaction, LedLog, MarkerError, end_transactions};
use redrive::types::{Offset, ProducerId, TopicPartition};

use crate::logs::{self, NOW_MS};
use crate::statistics::median;
use crate::suite::{Bench, Benchmark, Outcome, Unit, alternate, alternating, timed};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "markers",
    "Transaction markers",
    "Times are per marker, on 10 logs in turn. Each appended marker ends an open transaction unless stated; \
     opening it is not timed. The cases that have a floor are in CPU time.",
    |b| {
        measure(b, b.size(1000, 250_000, 500_000))?;
        endings::measure(b)
    },
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([2, 3], [3, 4]);

/// Logs that take turns.
const LOGS: usize = 10;
/// Transactions that are outstanding at once.
const TRANSACTIONS: usize = 1000;

/// One measurement of a round.
#[derive(Clone, Copy)]
enum MarkerStep {
    /// Encoding alone, without I/O.
    Encode,
    /// The baselines: one write for each marker, without and with a sync.
    OneByOne,
    /// Appends of `group` markers per call. If `ends_transactions` is set, each marker ends an open transaction.
    AtOnce { case: &'static str, group: usize, ends_transactions: bool },
    /// Markers that are synced by group commit.
    Durable,
}

/// Runs every step in each round, with about `markers` markers.
fn measure(b: &mut Bench, markers: usize) -> Outcome {
    const EACH: &str = "one pwrite each";
    const DURABLE: &str = "durable, 1,000 transactions × 10 logs outstanding";
    const SYNCED: &str = "one fdatasync each";

    let steps = [
        MarkerStep::Encode,
        MarkerStep::OneByOne,
        MarkerStep::AtOnce { case: "64 at once", group: 64, ends_transactions: true },
        MarkerStep::AtOnce { case: "1,024 at once", group: 1024, ends_transactions: true },
        MarkerStep::AtOnce { case: "1,024 at once that end nothing", group: 1024, ends_transactions: false },
        MarkerStep::Durable,
    ];
    for round in b.rounds_within(0) {
        let dir = b.temp_dir()?;
        for step in alternating(round, steps) {
            match step {
                MarkerStep::Encode => {
                    let seconds = encode(round, markers);
                    b.pair(["encoding", "the general batch builder"], Unit::Seconds, seconds);
                }
                MarkerStep::OneByOne => {
                    let (written, synced) = one_by_one(dir.path(), markers)?;
                    b.record(EACH, Unit::Seconds, written);
                    b.record(SYNCED, Unit::Seconds, synced);
                }
                MarkerStep::AtOnce { case, group, ends_transactions } => {
                    b.record(case, Unit::Seconds, at_once(dir.path(), group, markers, ends_transactions));
                    b.speedup(case, EACH);
                }
                MarkerStep::Durable => {
                    b.record(DURABLE, Unit::Seconds, durable(dir.path(), markers));
                }
            }
        }
    }

    b.speedup(DURABLE, SYNCED);
    b.note("The durable case reuses its producers, so only their first markers end a transaction.");
    Ok(())
}

/// Returns a marker of a producer. Every tenth producer aborts.
pub(crate) fn marker(producer: usize) -> TransactionMarker {
    TransactionMarker {
        producer_id: ProducerId(producer as i64),
        producer_epoch: 0,
        end: EndTransactionMarker { committed: !producer.is_multiple_of(10), coordinator_epoch: 0 },
    }
}

/// Returns elapsed seconds per operation.
fn seconds(started: Instant, count: usize) -> f64 {
    started.elapsed().as_secs_f64() / count as f64
}

/// Returns the seconds per marker of the marker encoder and of the general batch builder.
fn encode(round: u32, count: usize) -> [f64; 2] {
    alternate(round, || with_encoder(count), || with_builder(count)).into()
}

fn with_encoder(count: usize) -> f64 {
    let mut batches = MarkerBatches::new(Offset(0), 0);
    let started = Instant::now();
    for producer in 0..count {
        if producer.is_multiple_of(1024) {
            batches.restart(Offset(producer as i64), 0);
        }
        black_box(batches.push(&marker(producer), NOW_MS));
    }
    seconds(started, count)
}

fn with_builder(count: usize) -> f64 {
    let started = Instant::now();
    for producer in 0..count {
        let TransactionMarker { producer_id, producer_epoch, end } = marker(producer);
        let mut builder = BatchBuilder::new(Offset(producer as i64));
        builder.producer(producer_id, producer_epoch, -1).transactional().control();
        black_box(builder.push_marker(NOW_MS, end).expect("a marker").build().expect("a batch"));
    }
    seconds(started, count)
}

/// Returns the seconds per marker if each is encoded and written by itself, and if each is also synced.
fn one_by_one(dir: &Path, count: usize) -> Outcome<(f64, f64)> {
    let path = dir.join("plain");
    let file = File::create_new(&path)?;
    let mut batches = MarkerBatches::new(Offset(0), 0);
    let mut write = |number: usize| {
        batches.restart(Offset(number as i64), 0);
        batches.push(&marker(number), NOW_MS);
        let bytes = batches.bytes();
        file.write_all_at(bytes, (number * bytes.len()) as u64)
    };
    let started = Instant::now();
    (0..count).try_for_each(&mut write)?;
    let written = seconds(started, count);

    let syncs = (count / 1000).clamp(3, 300);
    let mut times = Vec::with_capacity(syncs);
    for number in count..count + syncs {
        let started = Instant::now();
        write(number)?;
        file.sync_data()?;
        times.push(seconds(started, 1));
    }
    Ok((written, median(times)))
}

/// Opens a transaction for each producer, by appending one batch.
pub(crate) fn open_transactions(log: &Log, producers: std::ops::Range<usize>) {
    let mut bytes = Vec::new();
    let mut offset = log.log_end_offset();
    for producer in producers {
        let mut builder = BatchBuilder::new(offset);
        builder.producer(ProducerId(producer as i64), 0, 0).transactional().leader_epoch(0);
        let record = NewRecord { timestamp: NOW_MS, key: None, value: Some(b"value"), headers: &[] };
        builder.push(&record).expect("a record");
        bytes.extend(builder.build().expect("a batch"));
        offset = offset.next();
    }
    log.append_as_follower(&bytes, 0, NOW_MS).expect("an append");
}

/// Returns the seconds per marker, appending `group` markers per call to several logs in turn.
fn at_once(dir: &Path, group: usize, count: usize, ends_transactions: bool) -> f64 {
    // The steps of a round share `dir`, so the name of the log directory includes the step's settings.
    let root = logs::open_root(&dir.join(format!("group{group}{ends_transactions}")), LogConfig::default());
    let logs = Vec::from_iter((0..LOGS as i32).map(|number| root.log("markers", number).expect("a log")));
    let markers: Vec<_> = (0..group)
        .map(|producer| MarkerRequest { marker: marker(producer), transaction_version: 0 })
        .collect();

    let mut written = 0;
    let mut taken = 0.0;
    while written < count {
        for log in &logs {
            if ends_transactions {
                open_transactions(log, 0..group);
            }
            let (appended, seconds) = timed(|| log.append_markers(&markers, 0, NOW_MS).expect("an append"));
            taken += seconds;
            assert!(appended.results.iter().all(Result::is_ok));
            log.update_high_watermark(log.log_end_offset()).expect("an offset");
            written += group;
        }
    }
    taken / written as f64
}

/// Returns the seconds per durable marker. Each transaction spans all logs, and a new one starts whenever one has
/// ended, so that [`TRANSACTIONS`] are outstanding.
fn durable(dir: &Path, count: usize) -> f64 {
    let options = logs::options(LogConfig::default()).durability(Durability::Group(GroupCommit::default()));
    let root = Logs::open(dir.join("durable"), options).expect("a log directory");
    let partitions: Vec<_> =
        (0..LOGS).map(|number| TopicPartition::new(format!("durable{number}"), 0)).collect();
    let logs: Vec<Arc<Log>> = partitions
        .iter()
        .map(|partition| {
            let log = root.log(&partition.topic, partition.partition).expect("a log");
            open_transactions(&log, 0..TRANSACTIONS);
            log.sync().expect("durable");
            log
        })
        .collect();

    let lead = |partition: &TopicPartition| {
        let number = partitions.iter().position(|own| own == partition);
        let log = number.map(|number| Arc::clone(&logs[number]));
        log.map(|log| LedLog { log, leader_epoch: 0 }).ok_or(MarkerError::UnknownTopicOrPartition)
    };
    let ended = |producer: usize| EndedTransaction {
        marker: marker(producer % TRANSACTIONS),
        transaction_version: 0,
        partitions: partitions.clone(),
    };

    let transactions = (count / LOGS).max(2 * TRANSACTIONS);
    // This holds a ticket for each outstanding transaction, which completes when its markers are durable.
    let mut outstanding = VecDeque::new();
    let mut begun = 0;
    let mut done = 0;
    let started = Instant::now();
    while done < transactions {
        let refill_end = transactions.min(done + TRANSACTIONS);
        let batch: Vec<_> = (begun..refill_end).map(ended).collect();
        begun += batch.len();
        let results = end_transactions(&batch, NOW_MS, lead, |_, _| {});
        assert!(results.iter().flat_map(|result| &result.partitions).all(Result::is_ok));
        outstanding.extend(results.into_iter().map(|result| result.ticket));

        // The oldest transaction ends first, and its sync usually covers others.
        outstanding.pop_front().expect("one is outstanding").wait().expect("durable");
        done += 1;
        while let Some(status) = outstanding.front().and_then(|ticket| ticket.status()) {
            status.expect("durable");
            outstanding.pop_front();
            done += 1;
        }
    }
    seconds(started, transactions * LOGS)
}
