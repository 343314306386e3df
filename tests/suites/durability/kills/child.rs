//! The child process that is killed, and the definitions that it shares with its parent.

use std::io::Write as _;
use std::num::NonZero;
use std::path::Path;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use redrive::Error;
use redrive::durability::{Durability, GroupCommit, Syncer, WhyNotDurable};
use redrive::internals::CoordinatorRecord;
use redrive::io::FileSystem;
use redrive::log::validate::AppendOrigin;
use redrive::log::{AppendInfo, Appended, LeaderRequest, Log, LogConfig};
use redrive::log_dir::files::Uuid;
use redrive::log_dir::{LogDirRecovery, LogManager, OpenOptions};
use redrive::types::{Offset, ProducerId, TopicPartition};
use redrive_tests::logs::{BatchSpec, RecordSpec, Rng, TRANSACTIONAL};

use redrive_tests::harness::log::{NOW, request};

/// Environment variables of the child: the log directory, the seed, and the number of the run on that directory.
pub(crate) const ROOT: &str = "REDRIVE_KILLS_ROOT";
pub(crate) const SEED: &str = "REDRIVE_KILLS_SEED";
pub(crate) const RUN: &str = "REDRIVE_KILLS_RUN";

/// Partition 0 is a coordinator's. Partition 1 never deletes, so its producer state can be checked in full. Partition 2
/// gets long batches in some runs.
pub(crate) const PARTITIONS: usize = 3;
const COORDINATORS: usize = 0;
pub(crate) const KEEPS_ALL: usize = 1;

/// Maximum records in a batch.
pub(crate) const RECORDS_MAX: i64 = 6;

pub(crate) fn partition(number: usize) -> TopicPartition {
    match number {
        COORDINATORS => TopicPartition::new("__transaction_state", 0),
        other => TopicPartition::new("payments", other as i32),
    }
}

fn config(partition: &TopicPartition) -> LogConfig {
    LogConfig {
        segment_bytes: if partition.partition == 2 { 1 << 20 } else { 64 << 10 },
        index_interval_bytes: 300,
        segment_index_bytes: 16 << 10,
        file_delete_delay_ms: 0,
        producer_id_expiration_ms: i64::from(i32::MAX),
        ..LogConfig::default()
    }
}

pub(crate) fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

/// Whether this run writes batches so long that a kill is likely to tear one.
pub(crate) fn has_long_batches(run: i64) -> bool {
    run % 4 == 3
}

pub(crate) fn open(path: &Path, run: i64) -> Result<(LogManager, LogDirRecovery), Error> {
    let now_ms = NOW + (run << 20);
    let threads = NonZero::new(2).expect("two");
    let options = OpenOptions { threads, config: &config, may_reset: false, now_ms, progress: None };
    let (root, recovery) = LogManager::open(Arc::new(FileSystem), path, &options)?;
    for partition in (0..PARTITIONS).map(partition) {
        // Fails if the partition could not be opened.
        root.create(&partition, Some(Uuid([7; 16])), config(&partition), now_ms)?;
    }
    Ok((root, recovery))
}

pub(crate) fn log(root: &LogManager, number: usize) -> Arc<Log> {
    root.log(&partition(number)).expect("an open log")
}

/// The parameters that determine a batch's bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Batch {
    pub(crate) partition: usize,
    /// The run number, then a 20-bit counter. It is also the batch's timestamp, by which the parent identifies it.
    pub(crate) id: i64,
    /// −1 for a record of a coordinator. Odd ones have transactions.
    pub(crate) producer_id: i64,
    /// −1 for a marker.
    pub(crate) sequence: i64,
    pub(crate) records: i64,
}

impl Batch {
    fn is_marker(&self) -> bool {
        self.producer_id >= 0 && self.sequence < 0
    }

    pub(crate) fn spec(&self) -> BatchSpec {
        let Self { id, producer_id, sequence, .. } = *self;
        let (base_timestamp, rng) = (NOW + id, &mut Rng::new(id as u64));
        if self.is_marker() {
            return BatchSpec { base_timestamp, ..BatchSpec::marker(0, producer_id, 0, rng.once_in(2), 0) };
        }
        let words = if self.partition == 2 && has_long_batches(id >> 20) { 20_000 } else { 30 };
        let records = (0..self.records).map(|delta| {
            let value = (0..rng.below(words)).flat_map(|_| rng.draw().to_be_bytes()).collect();
            RecordSpec::new(delta as i32, id.to_be_bytes().to_vec(), Some(value))
        });
        let batch = BatchSpec { base_timestamp, records: records.collect(), ..BatchSpec::default() };
        if producer_id < 0 {
            return batch;
        }
        let attributes = if producer_id % 2 == 1 { TRANSACTIONAL } else { 0 };
        BatchSpec { attributes, producer_id, producer_epoch: 0, base_sequence: sequence as i32, ..batch }
    }

    /// Appends the batch with the run number as the leader epoch.
    pub(crate) fn lead(&self, log: &Log, run: i64) -> Appended {
        let origin = if self.is_marker() { AppendOrigin::Coordinator } else { AppendOrigin::Client };
        let request = LeaderRequest { origin, ..request(run as i32, NOW + self.id) };
        let appended = log.append_as_leader(&mut self.spec().encode(), &request);
        appended.unwrap_or_else(|error| panic!("{self:?}: {error}")).expect("a batch")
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
    run: i64,
}

/// The child's main function. Returns at once in any other process.
pub(crate) fn main() {
    let Some(path) = std::env::var_os(ROOT) else { return };
    // Exit on a panic: the other threads would run forever.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::exit(101);
    }));
    let (seed, run) = (setting(SEED, 0), setting(RUN, 0) as i64);
    report_line("\nbegins\n");
    let (root, _) = open(Path::new(&path), run).expect("a root");
    let logs: Vec<_> = (0..PARTITIONS).map(|number| log(&root, number)).collect();
    let syncer = Syncer::start(NonZero::<usize>::MIN).expect("a thread");
    for (log, number) in logs.iter().zip(seed..) {
        let durability = match number % 4 {
            0 => Durability::PageCache,
            1 => Durability::EachAppend,
            2 => Durability::Group(GroupCommit::default()),
            _ => Durability::OnFlush,
        };
        // A syncer flushes rolled segments in every mode.
        let syncer = (number % 4 == 2 || seed % 8 < 4).then(|| Arc::clone(&syncer));
        log.set_durability(durability, syncer).expect("set");
    }
    report_line("open\n");
    let child = Child { logs, truncations: Default::default(), next_id: AtomicI64::new(run << 20), run };
    std::thread::scope(|scope| {
        for (number, thread) in (0..PARTITIONS).flat_map(|number| [(number, 0), (number, 1)]) {
            let (child, rng) = (&child, Rng::new(seed << 8 | (number * 2 + thread) as u64));
            scope.spawn(move || child.append(number, thread as i64, rng));
        }
        child.maintain(&root, Rng::new(seed));
    });
}

impl Child {
    fn announce(&self, batches: &[Batch]) {
        let line = |batch: &Batch| {
            let Batch { partition, id, producer_id, sequence, records } = batch;
            format!("will {partition} {id} {producer_id} {sequence} {records}\n")
        };
        report_line(&batches.iter().map(line).collect::<String>());
    }

    fn acknowledge(&self, batches: &[Batch], appended: Appended) {
        let (number, AppendInfo { first_offset, bytes, .. }) = (batches[0].partition, appended.info);
        let ids: String = batches.iter().map(|batch| format!(" {}", batch.id)).collect();
        report_line(&format!("did {number} {bytes} {first_offset}{ids}\n"));
        let end = appended.ticket.offset();
        appended.ticket.on_done(move |result| match result {
            Ok(()) => report_line(&format!("done {number} {end}\n")),
            Err(error) => assert!(matches!(error.reason, WhyNotDurable::Truncated(_)), "{error}"),
        });
    }

    fn append(&self, number: usize, thread: i64, mut rng: Rng) {
        let (log, rng) = (&self.logs[number], &mut rng);
        let new = |producer_id, sequence, records| {
            let id = self.next_id.fetch_add(1, Ordering::Relaxed);
            Batch { partition: number, id, producer_id, sequence, records }
        };
        loop {
            if rng.once_in(64) {
                // Keeps the log small enough to check.
                std::thread::sleep(Duration::from_millis(1));
            }
            let _no_truncation = self.truncations[number].read().unwrap_or_else(PoisonError::into_inner);
            if number == COORDINATORS {
                let batches: Vec<Batch> = (0..1 + rng.below(4)).map(|_| new(-1, -1, 1)).collect();
                self.announce(&batches);
                let specs: Vec<BatchSpec> = batches.iter().map(Batch::spec).collect();
                let records = specs.iter().map(|spec| CoordinatorRecord {
                    timestamp_ms: spec.base_timestamp,
                    key: spec.records[0].key.as_deref().expect("a key"),
                    value: spec.records[0].value.as_deref(),
                });
                let appended = log.append_coordinator_records(records, self.run as i32, NOW + batches[0].id);
                self.acknowledge(&batches, appended.expect("an append").expect("records"));
                continue;
            }
            let producer_id = thread * 2 + rng.below(2) as i64;
            let is_marker = producer_id % 2 == 1 && rng.once_in(4);
            let producers = log.producer_state();
            let last = producers.entry(ProducerId(producer_id)).and_then(|entry| entry.last_batch().copied());
            let sequence = last.map_or(0, |last| i64::from(last.metadata.last_sequence) + 1);
            let records = 1 + rng.below(RECORDS_MAX as u64) as i64;
            let batch = if is_marker { new(producer_id, -1, 1) } else { new(producer_id, sequence, records) };
            self.announce(&[batch]);
            let appended = batch.lead(log, self.run);
            let first_offset = appended.first_offset;
            self.acknowledge(&[batch], appended);
            if !is_marker && rng.once_in(8) {
                let again = batch.lead(log, self.run);
                assert!(again.is_duplicate && again.first_offset == first_offset, "{batch:?}: {again:?}");
            }
        }
    }

    /// Flushes, rolls, truncates and deletes at random.
    fn maintain(&self, root: &LogManager, mut rng: Rng) {
        loop {
            std::thread::sleep(Duration::from_micros(rng.below(3000)));
            let number = rng.below(PARTITIONS as u64) as usize;
            let (log, now_ms) = (&self.logs[number], NOW + self.next_id.load(Ordering::Relaxed));
            let end = log.log_end_offset();
            match rng.below(16) {
                0..4 => log.flush(Offset(end.0 - rng.below(20) as i64)).expect("flushed"),
                4..8 => log.sync().expect("synced"),
                8..10 => root.checkpoint().expect("written"),
                10 => drop(log.roll(now_ms).expect("rolled")),
                11 => drop(log.remove_deleted(now_ms).expect("removed")),
                12 | 13 => {
                    let _exclusive = self.truncations[number].write().unwrap_or_else(PoisonError::into_inner);
                    let end = log.log_end_offset();
                    let at = end.0 - 1 - rng.below(40) as i64;
                    // Not inside the batch that holds the log start: a log may not end below that.
                    if at >= log.log_start_offset().0 + RECORDS_MAX {
                        report_line(&format!("truncating {number} {at}\n"));
                        log.truncate_to(Offset(at), now_ms).expect("truncated");
                        report_line(&format!("truncated {number} {at}\n"));
                    }
                }
                _ if number != KEEPS_ALL => {
                    log.increment_high_watermark(end).expect("an offset");
                    let start = log.high_watermark().0 - rng.below(200) as i64;
                    if start > 0 {
                        report_line(&format!("deletes {number} {start}\n"));
                        log.increment_log_start_offset(Offset(start)).expect("raised");
                        log.delete_old_segments(now_ms).expect("deleted");
                    }
                }
                _ => drop(log.increment_high_watermark(end).expect("an offset")),
            }
        }
    }
}
