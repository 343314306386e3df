//! The child process that is killed, and the definitions that it shares with its parent.
//!
//! The child reports its progress on standard output. `history` defines the lines that follow `open`.

use std::ffi::OsString;
use std::io::Write as _;
use std::path::Path;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use redrive::durability::{Durability, GroupCommit, WhyNotDurable};
use redrive::internals::{LogDirRecovery, LogManager, recover_logs};
use redrive::io::FileSystem;
use redrive::log::{AppendInfo, Appended, Log, LogConfig};
use redrive::testing::ManualClock;
use redrive::types::{ProducerId, TopicPartition};
use redrive::{Error, Logs, LogsOptions};
use redrive_tests::harness::handle::{self, CHECKPOINT_INTERVAL_MS};
use redrive_tests::harness::log::NOW;
use redrive_tests::logs::{BatchSpec, Rng, TRANSACTIONAL};
use redrive_tests::models::partition::{Batch, Partition};
use redrive_tests::scale::setting;
use redrive_tests::workload::{Generator, Kind, Operation, Outcome, Shape};

/// Environment variables of the child: the log directory, the seed, and the number of the run on that directory.
pub(crate) const ROOT: &str = "REDRIVE_KILLS_ROOT";
pub(crate) const SEED: &str = "REDRIVE_KILLS_SEED";
pub(crate) const RUN: &str = "REDRIVE_KILLS_RUN";

pub(crate) const PARTITIONS: usize = 3;
/// The partition that a coordinator writes.
const TRANSACTION_LOG: usize = 0;
/// The partition that never deletes, so that its producer state can be checked in full.
pub(crate) const KEEPS_ALL: usize = 1;
/// The partition that gets long batches in some runs.
const LONG_BATCHES: usize = 2;

/// The width of the counter in [`Announced::id`].
const COUNTER_BITS: u32 = 20;
const NO_PRODUCER: i64 = -1;
const NO_SEQUENCE: i64 = -1;

fn is_transactional(producer: i64) -> bool {
    producer % 2 == 1
}

/// Maximum records in a batch.
const RECORDS_MAX: i64 = 6;

/// The operations of the thread that does not append.
const MAINTENANCE: [(Kind, u64); 8] = [
    (Kind::Flush, 4),
    (Kind::Sync, 4),
    (Kind::CheckpointOffsets, 2),
    (Kind::Roll, 1),
    (Kind::RemoveDeleted, 1),
    (Kind::TruncateTail, 2),
    (Kind::Replicate, 3),
    (Kind::DeleteMost, 2),
];

fn shape(value_bytes_max: i64) -> Shape {
    Shape { records_max: RECORDS_MAX, padding: 0..=value_bytes_max, tail: 40, ..Shape::default() }
}

pub(crate) fn partition(number: usize) -> TopicPartition {
    match number {
        TRANSACTION_LOG => TopicPartition::new("__transaction_state", 0),
        LONG_BATCHES => TopicPartition::new("long", 0),
        other => TopicPartition::new("payments", other as i32),
    }
}

fn config(segment_bytes: u32) -> LogConfig {
    LogConfig {
        segment_bytes,
        index_interval_bytes: 300,
        segment_index_bytes: 16 << 10,
        file_delete_delay_ms: 0,
        producer_id_expiration_ms: i64::from(i32::MAX),
        ..LogConfig::default()
    }
}

/// Whether this run writes batches so long that a kill is likely to tear one.
pub(crate) fn has_long_batches(run: i64) -> bool {
    run % 4 == 3
}

fn options(clock: &Arc<ManualClock>) -> LogsOptions {
    // The longest batches would fill a small segment each.
    let options = handle::options(Arc::new(FileSystem), config(64 << 10)).topic("long", config(1 << 20));
    options.clock(Arc::clone(clock) as _)
}

fn clock_of(run: i64) -> Arc<ManualClock> {
    Arc::new(ManualClock::new(NOW + (run << COUNTER_BITS)))
}

/// Opens the directory as the child does, but starts no job.
pub(crate) fn open(path: &Path, run: i64) -> Result<(LogManager, LogDirRecovery), Error> {
    let clock = clock_of(run);
    let (root, recovery) = recover_logs(path, &options(&clock))?;
    if root.logs().len() == PARTITIONS {
        return Ok((root, recovery));
    }

    // The child was killed before it had created them all.
    drop(root);
    create_logs(&Logs::open(path, options(&clock))?)?;
    recover_logs(path, &options(&clock))
}

fn create_logs(logs: &Logs) -> Result<Vec<Arc<Log>>, Error> {
    (0..PARTITIONS).map(partition).map(|name| logs.log(&name.topic, name.partition)).collect()
}

pub(crate) fn log(root: &LogManager, number: usize) -> Arc<Log> {
    root.log(&partition(number)).expect("an open log")
}

/// The parameters that determine a batch's bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Announced {
    pub(crate) partition: usize,
    /// The run number, then a 20-bit counter. It is also the batch's timestamp, by which the parent identifies it.
    pub(crate) id: i64,
    /// [`NO_PRODUCER`] for a record of a coordinator. Producers with odd ids are transactional.
    pub(crate) producer_id: i64,
    /// [`NO_SEQUENCE`] for a marker.
    pub(crate) sequence: i64,
}

impl Announced {
    /// The batch at offset 0, with the run number as its leader epoch.
    pub(crate) fn spec(&self) -> BatchSpec {
        let Self { partition, id, producer_id, sequence } = *self;
        let run = id >> COUNTER_BITS;
        let is_long = partition == LONG_BATCHES && has_long_batches(run);
        let mut generator = Generator::new(id as u64, shape(if is_long { 160_000 } else { 240 }));
        generator.now_ms = NOW + id;
        generator.leader_epoch = run as i32;

        if producer_id == NO_PRODUCER {
            return generator.single(0);
        }
        if sequence == NO_SEQUENCE {
            return generator.marker(0, producer_id, 0);
        }
        let attributes = if is_transactional(producer_id) { TRANSACTIONAL } else { 0 };
        BatchSpec {
            attributes,
            producer_id,
            producer_epoch: 0,
            base_sequence: sequence as i32,
            ..generator.data(0)
        }
    }
}

/// Performs an append, which must succeed.
pub(crate) fn append(log: &Log, operation: &Operation, now_ms: i64) -> Appended {
    match operation.perform(log, now_ms) {
        Ok(Outcome::Appended(appended)) => appended,
        other => panic!("{operation:?}: {other:?}"),
    }
}

// ---- the child ----

/// Uses one write, so that the lines of different threads do not interleave.
fn report_line(lines: &str) {
    std::io::stdout().write_all(lines.as_bytes()).expect("the parent listens");
}

struct Child {
    logs: Vec<Arc<Log>>,
    /// Truncation is exclusive. Otherwise an append reported after it might or might not have been truncated.
    truncations: [RwLock<()>; PARTITIONS],
    next_id: AtomicI64,
}

/// The child's main function. `path` is its log directory.
pub(crate) fn main(path: OsString) {
    // Exit on a panic: the other threads would run forever.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::exit(101);
    }));

    let seed = setting(SEED).expect("a seed");
    let run = setting(RUN).expect("a run") as i64;
    report_line("\nbegins\n");
    let clock = clock_of(run);
    let handle = Logs::open(path, options(&clock)).expect("a log directory");
    let logs = create_logs(&handle).expect("the logs");

    let modes = [
        Durability::PageCache,
        Durability::EachAppend,
        Durability::Group(GroupCommit::default()),
        Durability::OnFlush,
    ];

    // The partitions rotate through the modes.
    for (log, number) in logs.iter().zip(seed..) {
        log.set_durability(modes[number as usize % modes.len()]).expect("set");
    }
    report_line("open\n");

    // Two threads append to each partition, and this one maintains all of them.
    let child = Child { logs, truncations: Default::default(), next_id: AtomicI64::new(run << COUNTER_BITS) };
    std::thread::scope(|scope| {
        for (number, thread) in (0..PARTITIONS).flat_map(|number| [(number, 0), (number, 1)]) {
            let child = &child;
            let rng = Rng::new(seed << 8 | (number * 2 + thread) as u64);
            scope.spawn(move || child.append(number, thread as i64, rng));
        }
        child.maintain(&clock, Generator::new(seed, shape(0)));
    });
}

impl Child {
    /// Announces batches, appends them, and reports the result and later the ticket. Returns the operation and its offset.
    fn send(&self, announced: &[Announced]) -> (Operation, i64) {
        let line = |Announced { partition, id, producer_id, sequence }: &Announced| {
            format!("will {partition} {id} {producer_id} {sequence}\n")
        };
        report_line(&announced.iter().map(line).collect::<String>());

        let number = announced[0].partition;
        let mut batches: Vec<Batch> = announced.iter().map(|batch| Batch::new(batch.spec())).collect();
        let operation = if number == TRANSACTION_LOG {
            Operation::Coordinate(batches)
        } else {
            Operation::Lead(batches.remove(0))
        };
        let appended = append(&self.logs[number], &operation, self.now_ms());

        let AppendInfo { first_offset, bytes, .. } = appended.info;
        let ids: String = announced.iter().map(|batch| format!(" {}", batch.id)).collect();
        report_line(&format!("did {number} {bytes} {first_offset}{ids}\n"));
        let end = appended.ticket.offset();
        appended.ticket.on_done(move |result| match result {
            Ok(()) => report_line(&format!("done {number} {end}\n")),
            Err(error) => assert!(matches!(error.reason, WhyNotDurable::Truncated(_)), "{error}"),
        });
        (operation, first_offset.0)
    }

    fn now_ms(&self) -> i64 {
        NOW + self.next_id.load(Ordering::Relaxed)
    }

    /// Appends to a partition until the kill, and retries some batches, which must be duplicates.
    fn append(&self, number: usize, thread: i64, mut rng: Rng) {
        let log = &self.logs[number];
        let next_batch = |producer_id, sequence| {
            let id = self.next_id.fetch_add(1, Ordering::Relaxed);
            Announced { partition: number, id, producer_id, sequence }
        };

        loop {
            if rng.once_in(64) {
                // Keeps the log small enough to check.
                std::thread::sleep(Duration::from_millis(1));
            }

            let _no_truncation = self.truncations[number].read().unwrap_or_else(PoisonError::into_inner);
            if number == TRANSACTION_LOG {
                self.send(
                    &(0..1 + rng.below(4)).map(|_| next_batch(NO_PRODUCER, NO_SEQUENCE)).collect::<Vec<_>>(),
                );
                continue;
            }

            // Each thread has two producers of its own, one of them transactional.
            let producer_id = thread * 2 + rng.below(2) as i64;
            if is_transactional(producer_id) && rng.once_in(4) {
                self.send(&[next_batch(producer_id, NO_SEQUENCE)]);
                continue;
            }

            let producers = log.producer_state().unwrap();
            let last = producers.entry(ProducerId(producer_id)).and_then(|entry| entry.last_batch().copied());
            let sequence = last.map_or(0, |last| i64::from(last.metadata.last_sequence) + 1);
            let (operation, first_offset) = self.send(&[next_batch(producer_id, sequence)]);
            if rng.once_in(8) {
                let again = append(log, &operation, self.now_ms());
                assert!(again.is_duplicate, "{operation:?}: {again:?}");
                assert_eq!(again.first_offset.0, first_offset, "{operation:?}: {again:?}");
            }
        }
    }

    /// Flushes, rolls, truncates and deletes at random.
    fn maintain(&self, clock: &ManualClock, mut generator: Generator) {
        loop {
            std::thread::sleep(Duration::from_micros(generator.rng.below(3000)));
            let number = generator.rng.below(PARTITIONS as u64) as usize;
            let log = &self.logs[number];
            generator.now_ms = self.now_ms();
            let kind = generator.kind(&MAINTENANCE);
            let _exclusive = (kind == Kind::TruncateTail)
                .then(|| self.truncations[number].write().unwrap_or_else(PoisonError::into_inner));

            // The parent has the batches. These operations need only the offsets.
            let mut offsets = Partition::starting_at(log.log_start_offset().0);
            offsets.high_watermark = log.high_watermark().0;
            offsets.end = log.log_end_offset().0;
            let operation = generator.operation(kind, &offsets, log).expect("an operation");

            let perform = || _ = operation.perform(log, generator.now_ms).expect("no failure");
            match operation {
                Operation::CheckpointOffsets => clock.advance(CHECKPOINT_INTERVAL_MS),
                // This truncation is skipped: it could remove the batch that holds the log start, and end the log below it.
                Operation::Truncate(at) if at < offsets.start + RECORDS_MAX => {}
                Operation::Truncate(at) => {
                    report_line(&format!("truncating {number} {at}\n"));
                    perform();
                    report_line(&format!("truncated {number} {at}\n"));
                }
                Operation::Delete { .. } if number == KEEPS_ALL => {}
                Operation::Delete { start, .. } => {
                    report_line(&format!("deletes {number} {start}\n"));
                    perform();
                }
                _ => perform(),
            }
        }
    }
}
