//! `Store` on simulated storage, which can stop at any operation.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use redrive::coordinator::{
    Clock, InitProducerIdRequest, PartitionSet, ProducerIdAndEpoch, SystemClock, TransactionVersion,
};
use redrive::log_dir::LogDir;
use redrive::store::block_on;
use redrive::testing::{CrashFault, CrashStorage};
use redrive::types::{Offset, ProducerId};
use redrive::{Store, TopicConfig};

use crate::checker::Checker;
use crate::image::Image;
use crate::workload::{PARTITIONS, Partition, Producer, SETTINGS, Workload, Writer};

const ROOT: &str = "/data";
const TRANSACTION_TIMEOUT_MS: i32 = 5000;
const TWO_DAYS_MS: i64 = 2 * 86_400_000;

/// The system clock plus the time that the test has skipped.
#[derive(Debug, Default)]
struct SkippingClock(AtomicI64);

impl Clock for SkippingClock {
    fn now_ms(&self) -> i64 {
        SystemClock.now_ms() + self.0.load(Ordering::Relaxed)
    }
}

struct Embedded {
    store: Store,
    clock: Arc<SkippingClock>,
}

impl Embedded {
    fn open(storage: &CrashStorage, clock: &Arc<SkippingClock>) -> Self {
        let options =
            SETTINGS.iter().fold(Store::options(), |options, (name, value)| options.set(name, value));
        let options = options
            .set("transaction.state.log.segment.bytes", 4096)
            .set("log.retention.check.interval.ms", 2)
            .set("log.cleaner.backoff.ms", 2)
            .set("redrive.checkpoint.min.bytes", 256)
            .keep_open_transactions();
        let store = options.storage(Arc::new(storage.clone())).clock(clock.clone()).open(ROOT);
        Self { store: store.unwrap(), clock: Arc::clone(clock) }
    }
}

fn identity(producer: &Producer) -> (&[u8], ProducerIdAndEpoch, TransactionVersion) {
    (
        producer.transactional_id.as_deref().unwrap_or_default().as_bytes(),
        ProducerIdAndEpoch { producer_id: ProducerId(producer.id), producer_epoch: producer.epoch },
        if producer.bumps_epoch { TransactionVersion::V2 } else { TransactionVersion::V1 },
    )
}

impl Writer for Embedded {
    fn now_ms(&self) -> i64 {
        self.clock.now_ms()
    }

    fn create_topic(&mut self, name: &str, properties: &[(&str, &str)]) -> Option<()> {
        let config = properties
            .iter()
            .fold(TopicConfig::partitions(PARTITIONS), |all, (name, value)| all.set(name, value));
        self.store.topic(name, config).ok().map(drop)
    }

    fn init(&mut self, producer: &Producer) -> Option<(i64, i16)> {
        let (id, request) =
            (producer.transactional_id.as_deref(), InitProducerIdRequest::new(TRANSACTION_TIMEOUT_MS));
        let next = block_on(self.store.broker().init_producer_id(id.map(str::as_bytes), &request)).ok()?;
        Some((next.producer_id.0, next.producer_epoch))
    }

    fn add_partition(&mut self, producer: &Producer, partition: Partition) -> Option<()> {
        let (id, producer, version) = identity(producer);
        block_on(self.store.broker().add_partitions(
            id,
            producer,
            &PartitionSet::from_iter([partition]),
            version,
        ))
        .ok()
    }

    fn produce(
        &mut self,
        producer: &Producer,
        (topic, number): Partition,
        mut batch: Vec<u8>,
    ) -> Option<i64> {
        let (broker, (id, _, version)) = (self.store.broker(), identity(producer));
        let partition = broker.partition(topic, number).ok()?;
        let appended =
            block_on(async { broker.append(&partition, &mut batch, Some((id, version))).await?.await });
        Some(appended.ok()?.first_offset.0)
    }

    fn end(&mut self, producer: &Producer, commits: bool) -> Option<(i64, i16)> {
        let (id, producer, version) = identity(producer);
        let next = block_on(self.store.broker().end_transaction(id, producer, commits, version)).ok()?;
        Some((next.producer_id.0, next.producer_epoch))
    }

    fn delete_records(&mut self, (topic, number): Partition, below: i64) -> Option<()> {
        self.store
            .broker()
            .partition(topic, number)
            .ok()?
            .log()
            .increment_log_start_offset(Offset(below))
            .ok()
            .map(drop)
    }
}

/// Starts a store repeatedly on one directory. Each start ends with a clean shutdown or a kill.
fn run(seed: u64, starts: u64, checker: &mut Checker) {
    let (storage, clock) = (CrashStorage::new(seed), Arc::default());
    let mut workload = Workload::new(seed, &mut Embedded::open(&storage, &clock));
    for start in 1..=starts {
        let mut writer = Embedded::open(&storage, &clock);
        let mut step = |workload: &mut Workload| {
            workload.step(&mut writer);
            clock.0.fetch_add(if workload.rng.once_in(1500) { TWO_DAYS_MS } else { 10 }, Ordering::Relaxed);
        };
        (0..100).for_each(|_| step(&mut workload));
        let is_killed = start % 4 != 0;
        if is_killed {
            let last = storage.operations() + workload.rng.below(200) as usize;
            storage.set_fault(last, CrashFault::Stop);
            // Often the kill hits the retention and compaction that a pause makes due.
            if workload.rng.once_in(2) {
                clock.0.fetch_add(2000, Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(10));
            }
            while storage.operations() <= last {
                step(&mut workload);
            }
        }
        let closed = writer.store.close();
        assert!(is_killed || closed.is_ok(), "seed {seed}: {closed:?}");
        drop(writer);
        storage.kill();
        checker.count("kills", is_killed);
        let image = Image::read(&storage, &[PathBuf::from(ROOT)]);
        if is_killed {
            check_killed(&image, checker);
        } else {
            checker.check(&image);
        }
    }
}

/// A kill between the journal's sync and the logs' writes is an error in exactly the logs that the journal extends.
fn check_killed(image: &Image, checker: &mut Checker) {
    let copy = image.storage();
    LogDir::open(copy.clone(), ROOT.as_ref()).unwrap().discard_journal().unwrap();
    let applied = Image::read(&*copy, &image.roots);
    let segments = applied.files.iter().filter(|(path, _)| path.extension().is_some_and(|own| own == "log"));
    let extended = segments.filter(|(path, bytes)| bytes.len() > image.files.get(*path).map_or(0, Vec::len));
    checker.behind_journal = extended.map(|(path, _)| path.parent().unwrap().to_owned()).collect();
    checker.check(image);
    let was_behind = !std::mem::take(&mut checker.behind_journal).is_empty();
    checker.count("records only in the journal", was_behind);
    if was_behind {
        checker.check(&applied);
    }
}

#[test]
#[ignore = "is slow; run by .ci/deep soak"]
fn directories_of_a_store_have_no_errors() {
    let (mut checker, runs, starts) = (Checker::new("Store"), 10, 30);
    (0..runs).for_each(|number| run(crate::seed() * 1000 + number, starts, &mut checker));
    let floors = ["kills", "clean shutdowns", "unfinished deletions or swaps", "log start inside a segment"];
    let floors = [&floors.map(|event| (event, 20))[..], &[("records only in the journal", 5)]].concat();
    checker.finish(runs * starts, &floors);
}
