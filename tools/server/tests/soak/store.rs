//! The soak of `Store`, on simulated storage that can stop at any operation.
//!
//! [`run`] sends the workload through [`Embedded`], skips time so that timers fire, and checks the directory after
//! every shutdown or kill.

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
use crate::workload::{Identity, PARTITIONS, Partition, Producer, SETTINGS, Workload, Writer};

const ROOT: &str = "/data";
const TRANSACTION_TIMEOUT_MS: i32 = 5000;
const TWO_DAYS_MS: i64 = 2 * 86_400_000;

/// The system clock plus the time that the test has skipped.
#[derive(Debug, Default)]
struct SkippingClock(AtomicI64);

impl SkippingClock {
    fn skip_ms(&self, ms: i64) {
        self.0.fetch_add(ms, Ordering::Relaxed);
    }
}

impl Clock for SkippingClock {
    fn now_ms(&self) -> i64 {
        SystemClock.now_ms() + self.0.load(Ordering::Relaxed)
    }
}

/// Sends the workload's requests to a store's broker API.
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

/// Conversions to the types of the broker API.
impl Producer {
    fn id_bytes(&self) -> &[u8] {
        self.transactional_id.as_deref().unwrap_or_default().as_bytes()
    }

    fn id_and_epoch(&self) -> ProducerIdAndEpoch {
        ProducerIdAndEpoch { producer_id: ProducerId(self.identity.id), producer_epoch: self.identity.epoch }
    }

    fn version(&self) -> TransactionVersion {
        if self.bumps_epoch { TransactionVersion::V2 } else { TransactionVersion::V1 }
    }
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

    fn init(&mut self, producer: &Producer) -> Option<Identity> {
        let id = producer.transactional_id.as_deref();
        let request = InitProducerIdRequest::new(TRANSACTION_TIMEOUT_MS);
        let next = block_on(self.store.broker().init_producer_id(id.map(str::as_bytes), &request)).ok()?;
        Some(Identity { id: next.producer_id.0, epoch: next.producer_epoch })
    }

    fn add_partition(&mut self, producer: &Producer, partition: Partition) -> Option<()> {
        let broker = self.store.broker();
        let partitions = PartitionSet::from_iter([partition]);
        let added = broker.add_partitions(
            producer.id_bytes(),
            producer.id_and_epoch(),
            &partitions,
            producer.version(),
        );
        block_on(added).ok()
    }

    fn produce(
        &mut self,
        producer: &Producer,
        (topic, number): Partition,
        mut batch: Vec<u8>,
    ) -> Option<i64> {
        let broker = self.store.broker();
        let partition = broker.partition(topic, number).ok()?;
        let transaction = Some((producer.id_bytes(), producer.version()));

        // The first wait is for the append, and the second for its acknowledgement.
        let appended = block_on(async { broker.append(&partition, &mut batch, transaction).await?.await });
        Some(appended.ok()?.first_offset.0)
    }

    fn end(&mut self, producer: &Producer, commits: bool) -> Option<Identity> {
        let broker = self.store.broker();
        let ended =
            broker.end_transaction(producer.id_bytes(), producer.id_and_epoch(), commits, producer.version());
        let next = block_on(ended).ok()?;
        Some(Identity { id: next.producer_id.0, epoch: next.producer_epoch })
    }

    fn delete_records(&mut self, (topic, number): Partition, below: i64) -> Option<()> {
        let partition = self.store.broker().partition(topic, number).ok()?;
        partition.log().increment_log_start_offset(Offset(below)).ok().map(drop)
    }
}

/// Starts a store repeatedly on one directory. Each start ends with a clean shutdown or a kill.
fn run(seed: u64, starts: u64, checker: &mut Checker) {
    let storage = CrashStorage::new(seed);
    let clock = Arc::default();
    let mut workload = Workload::new(seed, &mut Embedded::open(&storage, &clock));

    for start in 1..=starts {
        let mut writer = Embedded::open(&storage, &clock);
        let mut step = |workload: &mut Workload| {
            workload.step(&mut writer);
            clock.skip_ms(if workload.rng.once_in(1500) { TWO_DAYS_MS } else { 10 });
        };
        for _ in 0..100 {
            step(&mut workload);
        }

        // Three of four starts end with a kill, which stops the storage at one of its next 200 operations.
        let is_killed = start % 4 != 0;
        if is_killed {
            let last = storage.operations() + workload.rng.below(200) as usize;
            storage.set_fault(last, CrashFault::Stop);
            // Often the kill hits the retention and compaction that a pause makes due.
            if workload.rng.once_in(2) {
                clock.skip_ms(2000);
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

/// A kill between the journal's sync and the logs' writes leaves records only in the journal. `verify` must report
/// exactly the logs that lack such records, and nothing once the journal is applied.
fn check_killed(image: &Image, checker: &mut Checker) {
    // Discarding the journal first applies it to the logs.
    let copy = image.storage();
    LogDir::open(copy.clone(), ROOT.as_ref()).unwrap().discard_journal().unwrap();
    let applied = Image::read(&*copy, &image.roots);

    // A log was behind the journal if that has made one of its segments longer.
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
    let mut checker = Checker::new("Store");
    let runs = 10;
    let starts = 30;
    for number in 0..runs {
        run(crate::seed() * 1000 + number, starts, &mut checker);
    }

    let floors = [
        ("kills", 20),
        ("clean shutdowns", 20),
        ("unfinished deletions or swaps", 20),
        ("log start inside a segment", 20),
        ("records only in the journal", 5),
    ];
    checker.finish(runs * starts, &floors);
}
