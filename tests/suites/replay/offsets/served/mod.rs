//! The offsets that a store serves from a replayed map, a checkpoint and the changes above them.

mod updates;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use redrive::inspect::verify::Verify;
use redrive::io::Storage;
use redrive::offsets_log::{CONSUMER_OFFSETS_TOPIC, OffsetCommit};
use redrive::store::{FetchedOffset, block_on};
use redrive::testing::{CrashFault, CrashStorage, ManualClock};
use redrive::{Durability, Offset, Partition, Store, Topic, TopicConfig, TopicPartition};
use redrive_tests::corpus::fixtures;
use redrive_tests::harness::hooked::{Hooks, with_hooks};
use redrive_tests::logs::{BatchSpec, RecordSpec, Rng};
use redrive_tests::scale::scaled;

use super::model::{Key, State, Step};
use super::writer::{
    CLASSIC_GROUP, COMMIT, NO_PRODUCER, OFFSET_COMMIT, Written, commits, empty_classic_group, expected,
    group_key, marker, of_producer, offset_key, random_batches,
};

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

const DIR: &str = "/store";
const CHECKPOINT: &str = "/store/__consumer_offsets-0/redrive-offsets-checkpoint";
const FIRST_SEGMENT: &str = "/store/__consumer_offsets-0/00000000000000000000.log";
const NOW_MS: i64 = 1_900_000_000_000;
/// Values of `redrive.checkpoint.min.bytes`.
const ALWAYS: i64 = 1;
const NEVER: i64 = i64::MAX;

// The values of OffsetFetch's `require_stable`.
const STABLE_ONLY: bool = true;
const LAST_COMMITTED: bool = false;

/// The calls that a store has made to its storage, and the faults to inject into them.
#[derive(Default)]
struct Observed {
    /// Each load starts by opening the checkpoint.
    loads: AtomicUsize,
    /// The checkpoints that were written as whole files.
    checkpoints: AtomicUsize,
    has_read_first_segment: AtomicBool,
    /// Whether a read by any thread counts as that of a load.
    loads_on_any_thread: AtomicBool,
    fails_checkpoints: AtomicBool,
    checkpoint_bytes_read: AtomicUsize,
    /// An update appends to the checkpoint, and syncs it twice.
    update_syncs: AtomicUsize,
    /// The writes and syncs of updates.
    update_steps: AtomicUsize,
    /// A disk, and the number of the step at which its process stops.
    crash: OnceLock<(CrashStorage, usize)>,
}

impl Observed {
    fn on_call(&self, method: &str, path: &Path) -> io::Result<()> {
        let is_loader = thread::current()
            .name()
            .is_some_and(|name| name == "redrive-offsets" || name.starts_with("redrive-load-"));
        let is_loading = is_loader || self.loads_on_any_thread.load(SeqCst);
        let is_temporary = path == Path::new(CHECKPOINT).with_extension("tmp");

        if matches!(method, "write_at" | "sync_data") && path == Path::new(CHECKPOINT) {
            let step = self.update_steps.fetch_add(1, SeqCst);
            if let Some((disk, _)) = self.crash.get().filter(|(_, crash_step)| *crash_step == step) {
                disk.set_fault(disk.operations(), CrashFault::Stop);
            }
        }

        match method {
            "open" if path == Path::new(CHECKPOINT) => _ = self.loads.fetch_add(1, SeqCst),
            "rename" if is_temporary => _ = self.checkpoints.fetch_add(1, SeqCst),
            "sync_data" if path == Path::new(CHECKPOINT) => _ = self.update_syncs.fetch_add(1, SeqCst),
            "write_at" if is_temporary && self.fails_checkpoints.load(SeqCst) => {
                return Err(io::ErrorKind::StorageFull.into());
            }
            "map" | "read_at" if is_loading && path == Path::new(FIRST_SEGMENT) => {
                self.has_read_first_segment.store(true, SeqCst);
            }
            _ => {}
        }
        Ok(())
    }
}

struct Observer(Arc<Observed>);

impl Hooks for Observer {
    fn before(&self, method: &'static str, path: &Path) -> io::Result<()> {
        self.0.on_call(method, path)
    }

    fn after_read(&self, path: &Path, _: u64, bytes: &mut [u8]) {
        if path == Path::new(CHECKPOINT) {
            self.0.checkpoint_bytes_read.fetch_add(bytes.len(), SeqCst);
        }
    }
}

/// A follower, which leads only while it is checked.
struct Replica {
    store: Store,
    topic: Topic,
    partition: Partition,
    observed: Arc<Observed>,
}

impl Replica {
    fn open(disk: &CrashStorage, checkpoint_bytes_min: i64) -> Outcome<Self> {
        Self::open_throttled(disk, checkpoint_bytes_min, 1 << 30)
    }

    fn open_throttled(
        disk: &CrashStorage,
        checkpoint_bytes_min: i64,
        bytes_per_second: i64,
    ) -> Outcome<Self> {
        let observed = Arc::new(Observed::default());
        let store = Store::options()
            .storage(with_hooks(Arc::new(disk.clone()), Observer(Arc::clone(&observed))))
            .clock(Arc::new(ManualClock::new(NOW_MS)))
            .replicated()
            .durability(Durability::PageCache)
            .set("transaction.state.log.num.partitions", 1)
            .set("num.io.threads", 1)
            .set("log.index.size.max.bytes", 4096)
            .set("log.cleaner.threads", 0)
            .set("log.cleaner.dedupe.buffer.size", 1 << 16)
            .set("redrive.checkpoint.min.bytes", checkpoint_bytes_min)
            .set("redrive.checkpoint.io.max.bytes.per.second", bytes_per_second)
            .open(DIR)?;
        let topic = store.topic(CONSUMER_OFFSETS_TOPIC, TopicConfig::consumer_offsets(1))?;
        Ok(Self { partition: topic.partition(0)?, topic, store, observed })
    }

    fn append(&self, batches: &[Written]) -> Outcome {
        Ok(batches.iter().try_for_each(|(batch, _)| self.partition.append_as_follower(&batch.encode()))?)
    }

    /// Appends the batches, and raises the high watermark to the log end.
    fn replicate(&self, batches: &[Written]) -> Outcome {
        self.append(batches)?;
        Ok(self.partition.set_high_watermark(self.partition.offsets().log_end_offset)?)
    }

    fn wait_until_warm(&self) {
        let started = Instant::now();
        while !self.store.broker().are_offsets_loaded() {
            assert!(started.elapsed() < Duration::from_secs(60), "the follower never loaded its offsets");
            thread::yield_now();
        }
    }

    /// Compares every kind of read with the model's state after a history.
    fn check(&self, history: &[Written], context: &str) -> Outcome {
        self.replicate(&[])?;
        self.partition.become_leader(1000)?;
        let served = block_on(self.store.broker().group_partition(""))?;
        let model = expected(history);

        // Every key and group that the history mentions, including deleted ones.
        let mut keys = BTreeSet::new();
        let mut ids = BTreeSet::new();
        for step in history.iter().flat_map(|(_, steps)| steps) {
            match step {
                Step::Offset(key, _) => {
                    keys.insert(key);
                    ids.insert(&key.0);
                }
                Step::Group(id, _) => _ = ids.insert(id),
                _ => {}
            }
        }

        let pending = BTreeSet::from_iter(model.pending.keys().map(|(_, key)| key));
        let mut existing = Vec::new();
        for id in ids {
            let keys = Vec::from_iter(keys.iter().copied().filter(|key| key.0 == *id));
            let mut all = Vec::from_iter(keys.iter().map(|key| committed(&model, key)));
            let names = Vec::from_iter(all.iter().map(|(name, _)| name.clone()));
            assert_eq!(block_on(served.fetch(id, Some(&names), LAST_COMMITTED))?, all, "{context}");
            for (key, (_, fetched)) in keys.iter().zip(block_on(served.fetch(id, Some(&names), STABLE_ONLY))?)
            {
                assert_eq!(fetched == FetchedOffset::Unstable, pending.contains(key), "{context}: {key:?}");
            }
            all.retain(|(_, fetched)| *fetched != FetchedOffset::None);
            assert_eq!(block_on(served.fetch(id, None, LAST_COMMITTED))?, all, "{context}");

            let is_classic = model.groups.get(id) == Some(&"classic");
            let exists = is_classic || !all.is_empty() || keys.iter().any(|key| pending.contains(key));
            let found = block_on(served.group(id))?;
            assert_eq!(found.as_ref().map(Option::is_some), exists.then_some(is_classic), "{context}: {id}");
            existing.extend(found.map(|metadata| (id.clone(), metadata)));
        }

        assert_eq!(block_on(served.groups())?, existing, "{context}");
        Ok(self.partition.become_follower()?)
    }
}

fn committed(model: &State, key: &Key) -> (TopicPartition, FetchedOffset) {
    let commit = model.committed.get(key).map(|(_, value)| OffsetCommit {
        offset: value.offset,
        leader_epoch: value.leader_epoch,
        metadata: value.metadata.clone(),
        commit_timestamp_ms: value.commit_ms,
        expire_timestamp_ms: value.expire_ms,
        topic_id: value.topic_id,
    });
    (TopicPartition::new(&key.1, key.2), commit.map_or(FetchedOffset::None, FetchedOffset::Committed))
}

fn end_of(history: &[Written]) -> i64 {
    history.last().map_or(0, |(batch, _)| batch.last_offset() + 1)
}

/// Moves a batch to the end of a history, and closes the gaps between its records.
fn after(history: &[Written], (mut batch, steps): Written) -> Written {
    batch.base_offset = end_of(history);
    batch.records.iter_mut().zip(0..).for_each(|(record, delta)| record.offset_delta = delta);
    (batch, steps)
}

fn single(offset: i64, key: Vec<u8>, value: Option<Vec<u8>>, step: Step) -> Written {
    let records = vec![RecordSpec::new(0, key, value)];
    (BatchSpec { base_offset: offset, records, ..of_producer(NO_PRODUCER) }, vec![step])
}

/// What happens to a follower before it gets more batches.
#[derive(Clone, Copy)]
enum Event {
    Restart,
    Truncation,
    Roll,
    SometimesReset,
    PowerLoss,
    Nothing,
}

const EVENT_WEIGHTS: [(Event, u64); 6] = [
    (Event::Restart, 2),
    (Event::Truncation, 1),
    (Event::Roll, 1),
    (Event::SometimesReset, 1),
    (Event::PowerLoss, 1),
    (Event::Nothing, 6),
];

#[test]
fn random_appends_truncations_and_restarts_of_a_follower_equal_the_model() -> Outcome {
    let mut checkpoints = 0;
    let mut warm_elections = 0;
    for seed in 0..scaled(4, 200) {
        let disk = CrashStorage::new(seed);
        let mut rng = Rng::new(seed);
        let mut history = Vec::new();
        let mut batches =
            random_batches(seed, 400).into_iter().filter(|(batch, _)| batch.records.len() <= 10);
        let mut replica = Replica::open(&disk, ALWAYS)?;

        for step in 0..30 {
            let loads = replica.observed.loads.load(SeqCst);
            match rng.pick_weighted(&EVENT_WEIGHTS) {
                Event::Restart => {
                    replica.store.close()?;
                    checkpoints += replica.observed.checkpoints.load(SeqCst);
                    replica = Replica::open(&disk, *rng.pick(&[ALWAYS, ALWAYS, 2000, NEVER]))?;
                }
                Event::Truncation => {
                    history.truncate(history.len().saturating_sub(rng.below(6) as usize));
                    replica.partition.truncate_to(Offset(end_of(&history)))?;
                }
                Event::Roll => _ = replica.partition.log().roll(NOW_MS)?,
                Event::SometimesReset if rng.once_in(3) => {
                    history.clear();
                    replica.partition.reset(Offset(0))?;
                }
                Event::PowerLoss => {
                    replica.partition.log().sync()?;
                    disk.set_fault(disk.operations(), CrashFault::Stop);
                    drop(replica.store.close());
                    disk.power_loss(seed);
                    disk.clear_fault();
                    replica = Replica::open(&disk, ALWAYS)?;
                }
                Event::SometimesReset | Event::Nothing => {}
            }

            for batch in batches.by_ref().take(rng.below(6) as usize) {
                let (mut batch, steps) = after(&history, batch);
                batch.base_offset += i64::from(!history.is_empty() && rng.once_in(20));
                history.push((batch, steps));
                replica.append(&history[history.len() - 1..])?;
            }

            replica.check(&history, &format!("seed {seed}, step {step}"))?;
            warm_elections += usize::from(replica.observed.loads.load(SeqCst) == loads);
        }
    }
    assert!(checkpoints >= 5 && warm_elections >= 40, "{checkpoints}, {warm_elections}");
    Ok(())
}

/// A group with metadata, plain and transactional offsets, and an open transaction. It ends at offset 8.
fn history() -> Vec<Written> {
    vec![
        commits(0, NO_PRODUCER, "g", &[(0, 10), (1, 11)]),
        single(
            2,
            group_key(CLASSIC_GROUP, b"g"),
            Some(empty_classic_group()),
            Step::Group("g".into(), "classic"),
        ),
        commits(3, 7, "h", &[(0, 20)]),
        marker(4, 7, COMMIT),
        commits(5, 8, "g", &[(1, 30), (2, 31)]),
        commits(7, NO_PRODUCER, "g", &[(1, 40)]),
    ]
}

/// Writes and closes that history in two segments, so that only a replay reads the first.
fn written(checkpoint_bytes_min: i64) -> Outcome<CrashStorage> {
    let disk = CrashStorage::new(0);
    let replica = Replica::open(&disk, checkpoint_bytes_min)?;
    replica.append(&history()[..4])?;
    replica.partition.log().roll(NOW_MS)?;
    replica.append(&history()[4..])?;
    replica.check(&history(), "before the close")?;
    replica.store.close()?;
    Ok(disk)
}

/// Opens and checks a store, and returns whether it has replayed its log.
fn is_replayed(disk: &CrashStorage, history: &[Written], context: &str) -> Outcome<bool> {
    let replica = Replica::open(disk, NEVER)?;
    replica.check(history, context)?;
    replica.store.close()?;
    Ok(replica.observed.has_read_first_segment.load(SeqCst))
}

fn put_checkpoint(disk: &CrashStorage, bytes: &[u8]) -> io::Result<()> {
    let _ = disk.remove_file(Path::new(CHECKPOINT));
    disk.create_file(Path::new(CHECKPOINT))?.write_at(0, bytes)
}

#[test]
fn a_follower_that_drops_only_unreplicated_records_is_elected_without_a_load() -> Outcome {
    let replica = Replica::open(&written(NEVER)?, NEVER)?;
    replica.wait_until_warm();
    replica.append(&[commits(8, NO_PRODUCER, "g", &[(0, 99)])])?;
    replica.partition.truncate_to(Offset(8))?;

    let tail = vec![marker(8, 8, COMMIT), commits(9, NO_PRODUCER, "g", &[(5, 50), (6, 60)])];
    replica.append(&tail)?;
    // This high watermark is inside the last batch.
    replica.partition.set_high_watermark(Offset(10))?;
    replica.wait_until_warm();

    replica.check(&[history(), tail].concat(), "after the election")?;
    assert_eq!(replica.observed.loads.load(SeqCst), 1);
    Ok(())
}

#[test]
fn a_follower_that_restarts_its_log_at_a_later_offset_forgets_the_old_offsets() -> Outcome {
    let replica = Replica::open(&written(ALWAYS)?, NEVER)?;
    replica.wait_until_warm();

    replica.partition.reset(Offset(8))?;
    let snapshot = [commits(8, NO_PRODUCER, "g", &[(3, 1)])];
    replica.append(&snapshot)?;
    replica.check(&snapshot, "after the reset")
}

#[test]
fn a_long_backlog_is_replayed_and_checkpointed_by_a_follower_that_closes() -> Outcome {
    let disk = written(ALWAYS)?;
    let replica = Replica::open(&disk, ALWAYS)?;
    replica.wait_until_warm();
    let offsets = Vec::from_iter((0..1000).map(|number| (number % 40, number.into())));
    let backlog =
        Vec::from_iter((0..30).map(|n| commits(8 + 1000 * n, NO_PRODUCER, &format!("group-{n}"), &offsets)));

    // On one core, a load starts no pool, and runs on the thread that has found the backlog.
    let has_one_core = thread::available_parallelism()?.get() == 1;
    replica.observed.loads_on_any_thread.store(has_one_core, SeqCst);
    replica.replicate(&backlog)?;
    replica.store.close()?;
    assert!(replica.observed.has_read_first_segment.load(SeqCst));
    assert!(!is_replayed(&disk, &[history(), backlog].concat(), "after the backlog")?);
    Ok(())
}

#[test]
fn a_leader_keeps_its_state_through_a_burst_of_commits() -> Outcome {
    let replica = Replica::open(&written(ALWAYS)?, NEVER)?;
    replica.partition.become_leader(1)?;
    let served = block_on(replica.store.broker().group_partition(""))?;

    let offsets =
        Vec::from_iter((0..1000).map(|n| (TopicPartition::new("orders", n), OffsetCommit::new(1, 1))));
    (0..20).try_for_each(|_| served.commit("burst", &offsets, None).map(drop))?;
    replica.replicate(&[])?;

    assert_eq!(block_on(served.fetch("burst", None, STABLE_ONLY))?.len(), 1000);
    assert_eq!(replica.observed.loads.load(SeqCst), 1);
    Ok(())
}

#[test]
fn the_fixture_is_used_and_its_open_transaction_commits() -> Outcome {
    let name = "offsets-checkpoint-v3.bin";
    let disk = written(NEVER)?;
    assert!(is_replayed(&disk, &history(), "without a checkpoint")?);

    put_checkpoint(&disk, &fs::read(fixtures().join(name))?)?;
    assert!(!is_replayed(&disk, &history(), name)?);

    let tail = vec![marker(8, 8, COMMIT)];
    Replica::open(&disk, NEVER)?.replicate(&tail)?;
    assert!(!is_replayed(&disk, &[history(), tail].concat(), "with a tail")?);
    Ok(())
}

#[test]
fn earlier_versions_are_replaced_without_an_append() -> Outcome {
    for name in ["offsets-checkpoint-v1.bin", "offsets-checkpoint-v2.bin"] {
        let disk = written(NEVER)?;
        put_checkpoint(&disk, &fs::read(fixtures().join(name))?)?;

        let replica = Replica::open(&disk, ALWAYS)?;
        replica.check(&history(), name)?;
        replica.store.close()?;

        let version = &disk.content(CHECKPOINT).ok_or("no checkpoint")?[8..12];
        assert_eq!(version, 3_u32.to_be_bytes());
    }
    Ok(())
}

/// A closed store whose checkpoint has many blocks: `groups` groups of 10 offsets, and as many offsets in the group `large`.
fn written_in_blocks(groups: i64) -> Outcome<(CrashStorage, Vec<Written>)> {
    let mut history = Vec::new();
    for number in 0..groups {
        let own = Vec::from_iter((0..10).map(|partition| (partition, number)));
        history.push(commits(end_of(&history), NO_PRODUCER, &format!("group-{number}"), &own));
        let of_large = Vec::from_iter((0..10).map(|part| (10 * number as i32 + part, number)));
        history.push(commits(end_of(&history), NO_PRODUCER, "large", &of_large));
    }

    let disk = CrashStorage::new(0);
    let replica = Replica::open(&disk, ALWAYS)?;
    replica.append(&history)?;
    replica.partition.log().roll(NOW_MS)?;
    history.push(commits(end_of(&history), NO_PRODUCER, "last", &[(0, 1)]));
    replica.replicate(&history[history.len() - 1..])?;
    replica.wait_until_warm();
    replica.store.close()?;
    Ok((disk, history))
}

#[test]
fn a_load_and_a_fetch_each_read_a_few_pages_of_a_large_checkpoint() -> Outcome {
    let (disk, _) = written_in_blocks(1000)?;
    assert!(disk.content(CHECKPOINT).ok_or("no checkpoint")?.len() > 800_000);

    let replica = Replica::open(&disk, NEVER)?;
    replica.replicate(&[])?;
    replica.partition.become_leader(1)?;
    let served = block_on(replica.store.broker().group_partition(""))?;
    let bytes_read = || replica.observed.checkpoint_bytes_read.swap(0, SeqCst);
    assert!(bytes_read() < 4096);

    for (group, partition, expected) in [("group-500", 3, 500), ("large", 7771, 777)] {
        let fetched =
            block_on(served.fetch(group, Some(&[TopicPartition::new("orders", partition)]), STABLE_ONLY))?;
        assert!(matches!(&fetched[0].1, FetchedOffset::Committed(commit) if commit.offset == expected));
        assert!((1..15_000).contains(&bytes_read()));
    }
    assert_eq!(block_on(served.fetch("large", None, STABLE_ONLY))?.len(), 10_000);
    assert!(!replica.observed.has_read_first_segment.load(SeqCst));
    Ok(())
}

#[test]
fn damage_that_a_request_finds_in_any_block_gives_a_replay_and_the_right_answer() -> Outcome {
    let (disk, history) = written_in_blocks(50)?;
    let intact = disk.content(CHECKPOINT).ok_or("no checkpoint")?;

    // The headers are at both ends.
    for (position, number) in (100..intact.len() - 1000).step_by(scaled(4001, 499)).zip(0..) {
        let mut damaged = intact.clone();
        damaged[position] ^= 1;
        put_checkpoint(&disk, &damaged)?;

        let replica = Replica::open(&disk, NEVER)?;
        replica.replicate(&[])?;
        replica.wait_until_warm();
        let bytes_read = replica.observed.checkpoint_bytes_read.load(SeqCst);
        assert!(bytes_read < 1000, "the load has not read the damage");

        // In every second round, a listing of the groups meets the damage before a fetch does.
        if number % 2 == 0 {
            replica.partition.become_leader(1000)?;
            let served = block_on(replica.store.broker().group_partition(""))?;
            assert_eq!(block_on(served.groups())?.len(), 52);
            replica.partition.become_follower()?;
        }
        replica.check(&history, &format!("byte {position}"))?;
        assert_eq!(replica.observed.loads.load(SeqCst), 1, "the damaged file is not opened again");
        replica.store.close()?;
    }
    Ok(())
}

#[test]
fn damage_that_a_new_record_or_a_close_finds_is_replaced_by_an_intact_checkpoint() -> Outcome {
    // Both groups are in the damaged blocks. A commit reads its block at once, but new metadata only in the merge.
    let changes = [
        commits(0, NO_PRODUCER, "group-2", &[(0, 99)]),
        single(
            0,
            group_key(CLASSIC_GROUP, b"group-1"),
            Some(empty_classic_group()),
            Step::Group("group-1".into(), "classic"),
        ),
    ];
    for change in changes {
        let (disk, mut history) = written_in_blocks(50)?;
        let mut damaged = disk.content(CHECKPOINT).ok_or("no checkpoint")?;
        damaged[1000..9000].fill(0);
        put_checkpoint(&disk, &damaged)?;

        let replica = Replica::open(&disk, ALWAYS)?;
        replica.wait_until_warm();
        history.push(after(&history, change));
        replica.replicate(&history[history.len() - 1..])?;
        replica.store.close()?;
        assert_eq!(replica.observed.checkpoints.load(SeqCst), 1);

        let replica = Replica::open(&disk, NEVER)?;
        replica.check(&history, "after the damage")?;
        let size = disk.content(CHECKPOINT).ok_or("no checkpoint")?.len();
        assert_eq!(replica.observed.checkpoint_bytes_read.load(SeqCst), size, "all of it was used");
    }
    Ok(())
}

#[test]
fn a_damaged_checkpoint_gives_a_replay() -> Outcome {
    let disk = written(ALWAYS)?;
    let intact = disk.content(CHECKPOINT).ok_or("no checkpoint")?;
    assert!(!is_replayed(&disk, &history(), "intact")?);

    for position in (0..intact.len()).step_by(scaled(23, 1)) {
        let mut flipped = intact.clone();
        flipped[position] ^= 1;
        for damaged in [&flipped[..], &intact[..position]] {
            put_checkpoint(&disk, damaged)?;
            assert!(is_replayed(&disk, &history(), "damaged")?, "byte {position}");
        }
    }
    Ok(())
}

#[test]
fn a_checkpoint_of_records_that_were_replaced_is_not_used() -> Outcome {
    let disk = written(ALWAYS)?;
    let mut history = history();
    history[5] = commits(7, NO_PRODUCER, "g", &[(1, 41)]);

    let replica = Replica::open(&disk, NEVER)?;
    replica.wait_until_warm();
    replica.partition.truncate_to(Offset(7))?;
    replica.append(&history[5..])?;
    replica.check(&history, "after the truncation")?;
    replica.store.close()?;
    assert!(is_replayed(&disk, &history, "after a restart")?);
    Ok(())
}

/// Replaces the first segment of a closed store, as compaction does.
fn rewrite_first_segment(disk: &CrashStorage, batches: &[Written]) -> io::Result<()> {
    let bytes = Vec::from_iter(batches.iter().flat_map(|(batch, _)| batch.encode()));
    disk.remove_file(Path::new(FIRST_SEGMENT))?;
    disk.create_file(Path::new(FIRST_SEGMENT))?.write_at(0, &bytes)
}

#[test]
fn a_checkpoint_outlasts_the_compaction_of_earlier_segments() -> Outcome {
    let disk = written(ALWAYS)?;
    let mut kept = history();
    kept[0] = commits(0, NO_PRODUCER, "g", &[(0, 10)]);
    rewrite_first_segment(&disk, &kept[..4])?;
    assert!(!is_replayed(&disk, &history(), "after the compaction")?);
    Ok(())
}

#[test]
fn a_tombstone_that_was_compacted_away_after_the_checkpoint_still_deletes() -> Outcome {
    let disk = written(ALWAYS)?;
    let key = offset_key(OFFSET_COMMIT, b"g", "orders", 0);
    let tombstone = single(8, key, None, Step::Offset(("g".into(), "orders".into(), 0), None));
    let tail = vec![tombstone, commits(9, NO_PRODUCER, "h", &[(0, 21)])];

    // Compaction has removed the tombstone, and the commit that it deletes.
    Replica::open(&disk, NEVER)?.replicate(&tail[1..])?;
    rewrite_first_segment(&disk, &history()[1..4])?;
    assert!(is_replayed(&disk, &[history(), tail].concat(), "after the compaction")?);
    Ok(())
}

#[test]
fn a_checkpoint_whose_segment_is_compacted_is_written_again_and_passes_verify() -> Outcome {
    let disk = written(ALWAYS)?;
    let replica = Replica::open(&disk, ALWAYS)?;
    let tail = vec![marker(8, 8, COMMIT)];
    replica.append(&tail)?;
    let history = [history(), tail].concat();
    replica.check(&history, "before the compaction")?;
    replica.store.close()?;

    let replica = Replica::open(&disk, ALWAYS)?;
    replica.wait_until_warm();
    replica.topic.compact()?;
    replica.check(&history, "after the compaction")?;
    replica.store.close()?;
    assert_eq!(replica.observed.loads.load(SeqCst), 1);
    assert_eq!(replica.observed.checkpoints.load(SeqCst), 1);

    // The log has one segment now. A store that had replayed it would write another checkpoint.
    let replica = Replica::open(&disk, ALWAYS)?;
    replica.check(&history, "after a restart")?;
    replica.store.close()?;
    assert_eq!(replica.observed.checkpoints.load(SeqCst), 0);

    let report = Verify::open(Arc::new(disk), [DIR])?.run(&AtomicBool::new(false), &mut |_| {})?;
    let findings = format!("{:?}", Vec::from_iter(report.all_findings()));
    assert!(!findings.contains("redrive-offsets"), "{findings}");
    Ok(())
}

#[test]
fn a_checkpoint_that_cannot_be_written_leaves_no_file_and_fails_nothing() -> Outcome {
    let disk = CrashStorage::new(0);
    let replica = Replica::open(&disk, ALWAYS)?;
    replica.observed.fails_checkpoints.store(true, SeqCst);
    replica.append(&history())?;
    replica.check(&history(), "on a full disk")?;
    replica.store.close()?;
    assert_eq!([disk.content(CHECKPOINT), disk.content(format!("{CHECKPOINT}.tmp"))], [None, None]);
    Ok(())
}
