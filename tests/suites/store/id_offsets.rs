//! After a crash, the id offsets leave only a short tail of `__transaction_state` to replay.
//!
//! The *id offsets* are a file with the offset of each transactional id's newest record. A background job extends it
//! in *steps* as the log grows. A restarted store answers from that file at first, and replaces this first index once it
//! has replayed the whole log.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::{fs, thread};

use redrive::compaction::Cleaner;
use redrive::coordinator::TransactionVersion::V2;
use redrive::coordinator::{Clock, PartitionSet, ProducerIdAndEpoch, SystemClock, TransactionFilter};
use redrive::store::{Store, StoreOptions, TopicConfig, block_on};
use redrive::testing::CrashStorage;
use redrive::transaction_log::TransactionState;
use redrive_tests::corpus::fixtures;
use redrive_tests::harness::log::{cleanable_from, with_map_for};

use super::hooked::{counting, hooked};
use super::image::{Image, capture, restore, without_journal};
use super::layout::BASE_OFFSET_LOW_BYTE;
use super::support::{DAY_MS, DIR, Outcome, STATE, eventually, init, on};

const FILE: &str = "__transaction_state-0/redrive-id-offsets";
const FIRST_SEGMENT: &str = "__transaction_state-0/00000000000000000000.log";
const EXPIRATION_INTERVAL: &str = "transaction.remove.expired.transaction.cleanup.interval.ms";
/// The growth of the log between two steps.
const STEP_BYTES: u64 = 800;

/// The producer and the state of each id, or `None` for an unknown id.
type States = BTreeMap<String, Option<(ProducerIdAndEpoch, TransactionState)>>;

fn small_steps(options: StoreOptions) -> StoreOptions {
    options
        .set("redrive.checkpoint.min.bytes", STEP_BYTES / 4)
        .set("log.flush.offset.checkpoint.interval.ms", 1)
        .set("log.cleaner.threads", 0)
        .keep_open_transactions()
}

fn name(number: u32) -> String {
    format!("id-{number}")
}

/// Writes one record for each of these ids.
fn use_ids(store: &Store, numbers: Range<u32>) -> Outcome {
    for number in numbers {
        init(&store.broker(), name(number).as_bytes())?;
    }
    Ok(())
}

fn states(store: &Store, numbers: Range<u32>) -> States {
    let state = |id: String| {
        let found = block_on(store.broker().describe_transaction(id.as_bytes())).ok();
        (id, found.map(|found| (found.producer(), found.state())))
    };
    numbers.map(name).map(state).collect()
}

/// Whether this thread's jobs replace the first index of a store.
fn replaces_index() -> bool {
    matches!(thread::current().name(), Some("redrive-standby" | "redrive-metrics"))
}

/// The system's clock plus some time. The steps wait for their interval, so they need a clock that runs.
#[derive(Debug, Default)]
struct Shifted(AtomicI64);

impl Shifted {
    fn advance(&self, ms: i64) {
        self.0.fetch_add(ms, Ordering::SeqCst);
    }
}

impl Clock for Shifted {
    fn now_ms(&self) -> i64 {
        SystemClock.now_ms() + self.0.load(Ordering::SeqCst)
    }
}

/// A store on a copy of the files, whose first index is kept until [`release`](Self::release).
struct Restarted {
    store: Store,
    disk: CrashStorage,
    is_held: Arc<AtomicBool>,
}

impl Restarted {
    fn open(image: &Image) -> Outcome<Self> {
        let is_held = Arc::new(AtomicBool::new(true));
        let holds = Arc::clone(&is_held);
        let disk = restore(image);
        let options = hooked(&disk, move |_, _| {
            eventually(|| !holds.load(Ordering::SeqCst) || !replaces_index());
            Ok(())
        });

        // Expiration reads every id.
        let options = options.set(EXPIRATION_INTERVAL, DAY_MS);
        let opened = small_steps(options).open(DIR).inspect_err(|_| is_held.store(false, Ordering::SeqCst));
        let restarted = Self { store: opened?, disk, is_held };

        // The lookup of an unused id waits for the load.
        states(&restarted.store, u32::MAX - 1..u32::MAX);
        Ok(restarted)
    }

    /// Whether the load has succeeded, and has read less than a step of the log.
    fn has_short_tail(&self) -> bool {
        let status = &self.store.broker().coordinator().standby_status()[&0];
        status.indexed_offset.is_some() && status.bytes_replayed < STEP_BYTES
    }

    /// Whether the whole log has been read.
    fn is_verified(&self) -> bool {
        self.store.broker().coordinator().standby_status()[&0].is_verified
    }

    fn release(&self) {
        self.is_held.store(false, Ordering::SeqCst);
    }
}

impl Drop for Restarted {
    fn drop(&mut self) {
        self.release();
    }
}

/// The files that a kill leaves once the id offsets have caught up, without the index checkpoint.
fn killed(disk: &CrashStorage, mut before_each_attempt: impl FnMut()) -> Image {
    let mut image = Image::new();
    eventually(|| {
        before_each_attempt();
        image = capture(disk);
        image.retain(|path, _| !path.ends_with("redrive-checkpoint"));
        // A copy of a running store may mix two moments.
        Restarted::open(&image).is_ok_and(|restarted| restarted.has_short_tail())
    });
    image
}

/// Uses some ids, and then waits until a step has covered them. A leader's index advances by 1,024 records, or for the metrics.
fn use_ids_in_steps(store: &Store, disk: &CrashStorage, numbers: Range<u32>) -> Outcome<Image> {
    for first in numbers.clone().step_by(20) {
        use_ids(store, first..numbers.end.min(first + 20))?;
        // The metrics do not wait for a job that holds the index.
        eventually(|| {
            store.metrics();
            store.broker().coordinator().standby_status()[&0].lag == 0
        });
    }

    // An append makes the store look at the index that the metrics have advanced. One is not always enough: a first step
    // that found nothing to cover waits for the log to grow again, and it may have ended after the appends above.
    Ok(killed(disk, || {
        store.metrics();
        init(&store.broker(), b"other").expect("an append");
    }))
}

#[test]
fn a_restart_finds_every_id_and_open_transaction_without_reading_the_whole_log() -> Outcome {
    let disk = CrashStorage::new(0);
    let store = small_steps(on(&disk)).open(DIR)?;
    store.topic("t", TopicConfig::partitions(1))?;
    let broker = store.broker();
    let open = init(&broker, name(0).as_bytes())?;
    block_on(broker.add_partitions(name(0).as_bytes(), open, &PartitionSet::from_iter([("t", 0)]), V2))?;

    use_ids_in_steps(&store, &disk, 1..600)?;
    let image = use_ids_in_steps(&store, &disk, 300..400)?;
    let expected = states(&store, 0..700);
    assert_eq!(expected[&name(0)], Some((open, TransactionState::Ongoing)));

    let restarted = Restarted::open(&image)?;
    // A lookup decodes its id, so the list comes first.
    let filter = TransactionFilter { states: vec!["Ongoing".to_owned()], ..TransactionFilter::default() };
    assert_eq!(restarted.store.broker().list_transactions(&filter)?.transactions.len(), 1);
    assert_eq!(states(&restarted.store, 0..700), expected);
    assert!(!restarted.is_verified(), "a lookup has replayed the log");

    restarted.release();
    eventually(|| restarted.is_verified());
    assert_eq!(states(&restarted.store, 0..700), expected);
    assert_eq!(restarted.store.metrics().ids, 601);
    Ok(())
}

#[test]
fn a_close_ends_a_throttled_step() -> Outcome {
    let disk = CrashStorage::new(0);
    let (options, calls) = counting(&disk, |_, _| thread::current().name() == Some("redrive-runs"));

    let store = small_steps(options).set("redrive.checkpoint.io.max.bytes.per.second", 1).open(DIR)?;
    use_ids(&store, 0..1200)?;
    eventually(|| calls.load(Ordering::SeqCst) > 0);

    store.close()?;
    assert_eq!(disk.content(Path::new(DIR).join(FILE)), None);
    Ok(())
}

#[test]
fn compaction_does_not_outdate_the_id_offsets() -> Outcome {
    let disk = CrashStorage::new(0);
    let store = small_steps(on(&disk)).open(DIR)?;
    use_ids_in_steps(&store, &disk, 0..300)?;
    use_ids_in_steps(&store, &disk, 0..200)?;

    let partition = store.broker().partition(STATE, 0)?;
    let log = partition.log();
    log.roll(0)?;
    let before = use_ids_in_steps(&store, &disk, 300..340)?;

    let size = log.size();
    Cleaner::new(&with_map_for(1000))?
        .clean(log, cleanable_from(log, 0), 0, &|_| ControlFlow::Continue(()))?;
    assert!(log.size() < size * 2 / 3);

    // The files of a kill just after that pass.
    let mut image = killed(&disk, || {});
    image.insert(PathBuf::from(FILE), before[Path::new(FILE)].clone());

    let restarted = Restarted::open(&image)?;
    assert_eq!(states(&restarted.store, 0..400), states(&store, 0..400));
    assert!(restarted.has_short_tail());
    assert!(!restarted.is_verified());
    Ok(())
}

#[test]
fn damage_to_any_part_of_the_file_changes_no_answer() -> Outcome {
    let disk = CrashStorage::new(0);
    let store = small_steps(on(&disk)).open(DIR)?;
    use_ids_in_steps(&store, &disk, 0..80)?;
    let image = use_ids_in_steps(&store, &disk, 70..90)?;
    let expected = states(&store, 0..100);

    for at in (0..image[Path::new(FILE)].len()).step_by(37) {
        let mut image = image.clone();
        let file = image.get_mut(Path::new(FILE)).ok_or("no file")?;
        if at % 3 == 0 {
            file.truncate(at);
        } else {
            file[at] ^= 1;
        }
        assert_eq!(states(&Restarted::open(&image)?.store, 0..100), expected, "at byte {at}");
    }
    Ok(())
}

#[test]
fn an_older_record_with_the_offset_of_the_newest_is_not_served() -> Outcome {
    let disk = CrashStorage::new(0);
    let store = small_steps(on(&disk)).open(DIR)?;
    use_ids(&store, 0..1)?;
    use_ids(&store, 0..60)?;
    store.broker().partition(STATE, 0)?.log().roll(0)?;

    let mut image = without_journal(use_ids_in_steps(&store, &disk, 60..100)?);
    // With a journal or its own producer ids, the store would check all of this small log first.
    image.remove(Path::new("redrive-producer-ids"));
    // The first two batches are of the same id.
    image.get_mut(Path::new(FIRST_SEGMENT)).ok_or("no segment")?[BASE_OFFSET_LOW_BYTE] = 1;

    let restarted = Restarted::open(&image)?;
    assert!(restarted.has_short_tail());
    assert_eq!(states(&restarted.store, 0..1)[&name(0)], None, "a full replay refuses this log");
    assert_eq!(
        restarted.disk.content(Path::new(DIR).join(FILE)),
        None,
        "the next load would try the file again"
    );
    Ok(())
}

#[test]
fn expired_ids_stay_deleted_and_do_not_keep_the_file() -> Outcome {
    let disk = CrashStorage::new(0);
    let clock = Arc::new(Shifted::default());
    let options = on(&disk).clock(clock.clone()).set(EXPIRATION_INTERVAL, 5);
    let store = small_steps(options).open(DIR)?;
    use_ids_in_steps(&store, &disk, 0..300)?;

    clock.advance(8 * DAY_MS);
    eventually(|| store.metrics().ids == 0);

    let image = use_ids_in_steps(&store, &disk, 290..310)?;
    let expected = states(&store, 0..320);
    assert_eq!(expected.values().flatten().count(), 20);

    let restarted = Restarted::open(&image)?;
    assert_eq!(states(&restarted.store, 0..320), expected);
    assert!(!restarted.is_verified(), "a tombstone was taken for a mismatch");
    drop(restarted);

    // Two passes remove the tombstones, and the log is then too small to need the file.
    let topic = store.get_topic(STATE).ok_or("no topic")?;
    topic.compact()?;
    clock.advance(2 * DAY_MS);
    // Without a new record, no pass would run.
    use_ids(&store, 0..1)?;
    topic.compact()?;
    eventually(|| disk.content(Path::new(DIR).join(FILE)).is_none());
    Ok(())
}

#[test]
fn the_fixture_of_version_1_is_read() -> Outcome {
    let fixture = fixtures().join("id-offsets-v1");
    let mut image = Image::new();
    image.insert(FIRST_SEGMENT.into(), fs::read(fixture.join(FIRST_SEGMENT))?);
    let expected = states(&Restarted::open(&image)?.store, 0..80);
    assert_eq!(expected.values().flatten().count(), 70);

    image.insert(FILE.into(), fs::read(fixture.join(FILE))?);
    let restarted = Restarted::open(&image)?;
    assert_eq!(states(&restarted.store, 0..80), expected);
    assert!(restarted.has_short_tail());
    assert!(!restarted.is_verified());
    Ok(())
}
