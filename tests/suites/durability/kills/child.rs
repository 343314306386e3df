//! The process that is killed, and what it and its parent both know.

use std::io::Write as _;
use std::num::NonZero;
use std::path::Path;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use redrive::Error;
use redrive::io::FileSystem;
use redrive::log::validate::AppendOrigin;
use redrive::log::{AppendInfo, Appended, CoordinatorRecord, LeaderRequest, Log, LogConfig};
use redrive::log_dir::checkpoint::Uuid;
use redrive::log_dir::{LogRoot, OpenOptions, RootRecovery};
use redrive::sync::{Durability, GroupCommit, Syncer, WhyNotDurable};
use redrive::types::{Offset, ProducerId, TopicPartition};
use redrive_tests::logs::{BatchSpec, RecordSpec, Rng, TRANSACTIONAL};

use redrive_tests::harness::log::{NOW, request};

/// Where the child finds its root; its seed, and how many lived on the root before it.
pub(crate) const ROOT: &str = "REDRIVE_KILLS_ROOT";
pub(crate) const SEED: &str = "REDRIVE_KILLS_SEED";
pub(crate) const LIFE: &str = "REDRIVE_KILLS_LIFE";

/// That of a coordinator; one that loses nothing by deletion, so that all is known of its producers; and one that has
/// lives with long batches only.
pub(crate) const PARTITIONS: usize = 3;
const COORDINATORS: usize = 0;
pub(crate) const KEEPS_ALL: usize = 1;

/// Most records of a batch.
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

/// Whether batches are so long that a kill may well fall into the writing of one.
pub(crate) fn is_of_long_batches(life: i64) -> bool {
    life % 4 == 3
}

pub(crate) fn open(path: &Path, life: i64) -> Result<(LogRoot, RootRecovery), Error> {
    let now_ms = NOW + (life << 20);
    let threads = NonZero::new(2).expect("two");
    let options = OpenOptions { threads, config: &config, may_reset: false, now_ms, progress: None };
    let (root, recovery) = LogRoot::open(Arc::new(FileSystem), path, &options)?;
    for partition in (0..PARTITIONS).map(partition) {
        // Refused where it could not be opened.
        root.create(&partition, Some(Uuid([7; 16])), config(&partition), now_ms)?;
    }
    Ok((root, recovery))
}

pub(crate) fn log(root: &LogRoot, number: usize) -> Arc<Log> {
    root.log(&partition(number)).expect("an open log")
}

/// What is enough to make the bytes of a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Batch {
    pub(crate) partition: usize,
    /// Above that of every batch of another life before it, by the twenty bits that a life has. The clock goes on with it,
    /// so that a batch is known again by its time.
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
        let words = if self.partition == 2 && is_of_long_batches(id >> 20) { 20_000 } else { 30 };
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

    /// Appends it as the leader, that of this life.
    pub(crate) fn lead(&self, log: &Log, life: i64) -> Appended {
        let origin = if self.is_marker() { AppendOrigin::Coordinator } else { AppendOrigin::Client };
        let request = LeaderRequest { origin, ..request(life as i32, NOW + self.id) };
        let appended = log.append_as_leader(&mut self.spec().encode(), &request);
        appended.unwrap_or_else(|error| panic!("{self:?}: {error}")).expect("a batch")
    }
}

// ---- the child ----
/// One write, so that other threads' lines do not come in between.
fn say(lines: &str) {
    std::io::stdout().write_all(lines.as_bytes()).expect("the parent listens");
}

struct Child {
    logs: Vec<Arc<Log>>,
    /// Truncation is exclusive. Otherwise an append reported after it might or might not have been truncated.
    cuts: [RwLock<()>; PARTITIONS],
    next_id: AtomicI64,
    life: i64,
}

/// The life of the other process; nothing where this one was not started as such.
pub(crate) fn live() {
    let Some(path) = std::env::var_os(ROOT) else { return };
    // The other threads would go on for ever.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::exit(101);
    }));
    let (seed, life) = (setting(SEED, 0), setting(LIFE, 0) as i64);
    say("\nbegins\n");
    let (root, _) = open(Path::new(&path), life).expect("a root");
    let logs: Vec<_> = (0..PARTITIONS).map(|number| log(&root, number)).collect();
    let syncer = Syncer::start(NonZero::<usize>::MIN).expect("a thread");
    for (log, number) in logs.iter().zip(seed..) {
        let durability = match number % 4 {
            0 => Durability::PageCache,
            1 => Durability::EachAppend,
            2 => Durability::Group(GroupCommit::default()),
            _ => Durability::OnFlush,
        };
        // In every mode it flushes segments that were rolled, if there is one.
        let syncer = (number % 4 == 2 || seed % 8 < 4).then(|| Arc::clone(&syncer));
        log.set_durability(durability, syncer).expect("set");
    }
    say("open\n");
    let child = Child { logs, cuts: Default::default(), next_id: AtomicI64::new(life << 20), life };
    std::thread::scope(|scope| {
        for (number, thread) in (0..PARTITIONS).flat_map(|number| [(number, 0), (number, 1)]) {
            let (child, rng) = (&child, Rng::new(seed << 8 | (number * 2 + thread) as u64));
            scope.spawn(move || child.append(number, thread as i64, rng));
        }
        child.keep(&root, Rng::new(seed));
    });
}

impl Child {
    fn announce(&self, batches: &[Batch]) {
        let line = |batch: &Batch| {
            let Batch { partition, id, producer_id, sequence, records } = batch;
            format!("will {partition} {id} {producer_id} {sequence} {records}\n")
        };
        say(&batches.iter().map(line).collect::<String>());
    }

    fn acknowledge(&self, batches: &[Batch], appended: Appended) {
        let (number, AppendInfo { first_offset, bytes, .. }) = (batches[0].partition, appended.info);
        let ids: String = batches.iter().map(|batch| format!(" {}", batch.id)).collect();
        say(&format!("did {number} {bytes} {first_offset}{ids}\n"));
        let end = appended.ticket.offset();
        appended.ticket.on_done(move |result| match result {
            Ok(()) => say(&format!("done {number} {end}\n")),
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
                // A life must not outgrow what can be looked at.
                std::thread::sleep(Duration::from_millis(1));
            }
            let _uncut = self.cuts[number].read().unwrap_or_else(PoisonError::into_inner);
            if number == COORDINATORS {
                let batches: Vec<Batch> = (0..1 + rng.below(4)).map(|_| new(-1, -1, 1)).collect();
                self.announce(&batches);
                let specs: Vec<BatchSpec> = batches.iter().map(Batch::spec).collect();
                let records = specs.iter().map(|spec| CoordinatorRecord {
                    timestamp_ms: spec.base_timestamp,
                    key: spec.records[0].key.as_deref().expect("a key"),
                    value: spec.records[0].value.as_deref(),
                });
                let appended = log.append_coordinator_records(records, self.life as i32, NOW + batches[0].id);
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
            let appended = batch.lead(log, self.life);
            let first_offset = appended.first_offset;
            self.acknowledge(&[batch], appended);
            if !is_marker && rng.once_in(8) {
                let again = batch.lead(log, self.life);
                assert!(again.is_duplicate && again.first_offset == first_offset, "{batch:?}: {again:?}");
            }
        }
    }

    /// What is done to logs beside appending.
    fn keep(&self, root: &LogRoot, mut rng: Rng) {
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
                    let _alone = self.cuts[number].write().unwrap_or_else(PoisonError::into_inner);
                    let end = log.log_end_offset();
                    let at = end.0 - 1 - rng.below(40) as i64;
                    // Not inside the batch that holds the log start: a log may not end below that.
                    if at >= log.log_start_offset().0 + RECORDS_MAX {
                        say(&format!("cutting {number} {at}\n"));
                        log.truncate_to(Offset(at), now_ms).expect("cut");
                        say(&format!("cut {number} {at}\n"));
                    }
                }
                _ if number != KEEPS_ALL => {
                    log.increment_high_watermark(end).expect("an offset");
                    let start = log.high_watermark().0 - rng.below(200) as i64;
                    if start > 0 {
                        say(&format!("deletes {number} {start}\n"));
                        log.increment_log_start_offset(Offset(start)).expect("raised");
                        log.delete_old_segments(now_ms).expect("deleted");
                    }
                }
                _ => drop(log.increment_high_watermark(end).expect("an offset")),
            }
        }
    }
}
