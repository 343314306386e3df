//! A store with one partition of `__consumer_offsets`, whose storage calls are counted and whose answers are checked.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::{io, thread};

use redrive::offsets_log::{CONSUMER_OFFSETS_TOPIC, OffsetCommit};
use redrive::store::{FetchedOffset, GroupPartition, block_on};
use redrive::testing::{CrashFault, CrashStorage, ManualClock};
use redrive::{Durability, Partition, Store, Topic, TopicConfig, TopicPartition};
use redrive_tests::harness::hooked::{Hooks, with_hooks};
use redrive_tests::thread_probe::eventually;

use crate::offsets::model::{Key, State, Step};
use crate::offsets::writer::{Written, expected};

pub(super) type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

pub(super) const DIR: &str = "/store";
pub(super) const CHECKPOINT: &str = "/store/__consumer_offsets-0/redrive-offsets-checkpoint";
pub(super) const FIRST_SEGMENT: &str = "/store/__consumer_offsets-0/00000000000000000000.log";
pub(super) const NOW_MS: i64 = 1_900_000_000_000;
pub(super) const LEADER_EPOCH: i32 = 1000;

// Values of `redrive.checkpoint.min.bytes`, which say when a store writes a checkpoint.
pub(super) const ALWAYS: i64 = 1;
pub(super) const NEVER: i64 = i64::MAX;

// The values of OffsetFetch's `require_stable`.
pub(super) const STABLE_ONLY: bool = true;
const LAST_COMMITTED: bool = false;

/// The calls that a store has made to its storage, and the faults to inject into them.
#[derive(Default)]
pub(super) struct Observed {
    /// Each load starts by opening the checkpoint.
    pub(super) loads: AtomicUsize,
    /// The checkpoints that were written as whole files.
    pub(super) checkpoints: AtomicUsize,
    pub(super) has_read_first_segment: AtomicBool,
    /// Whether a read by any thread counts as that of a load.
    pub(super) loads_on_any_thread: AtomicBool,
    pub(super) fails_checkpoints: AtomicBool,
    pub(super) checkpoint_bytes_read: AtomicUsize,
    /// An update appends to the checkpoint, and syncs it twice.
    pub(super) update_syncs: AtomicUsize,
    /// The writes and syncs of updates.
    pub(super) update_steps: AtomicUsize,
    /// A disk, and the number of the step at which its process stops.
    pub(super) crash: OnceLock<(CrashStorage, usize)>,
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
pub(super) struct Replica {
    pub(super) store: Store,
    pub(super) topic: Topic,
    pub(super) partition: Partition,
    pub(super) observed: Arc<Observed>,
}

impl Replica {
    pub(super) fn open(disk: &CrashStorage, checkpoint_bytes_min: i64) -> Outcome<Self> {
        Self::open_throttled(disk, checkpoint_bytes_min, 1 << 30)
    }

    /// Opens a store, and waits until it has loaded its offsets.
    pub(super) fn open_warm(disk: &CrashStorage, checkpoint_bytes_min: i64) -> Outcome<Self> {
        Self::open(disk, checkpoint_bytes_min).inspect(Self::wait_until_warm)
    }

    pub(super) fn open_throttled(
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

    pub(super) fn append(&self, batches: &[Written]) -> Outcome {
        Ok(batches.iter().try_for_each(|(batch, _)| self.partition.append_as_follower(&batch.encode()))?)
    }

    /// Appends the batches, and raises the high watermark to the log end.
    pub(super) fn replicate(&self, batches: &[Written]) -> Outcome {
        self.append(batches)?;
        Ok(self.partition.set_high_watermark(self.partition.offsets().log_end_offset)?)
    }

    /// Waits until the follower has loaded its offsets, so that an election needs no load.
    pub(super) fn wait_until_warm(&self) {
        eventually(|| self.store.broker().are_offsets_loaded());
    }

    /// Elects the replica, and returns its offsets.
    pub(super) fn lead(&self, epoch: i32) -> Outcome<GroupPartition> {
        self.partition.become_leader(epoch)?;
        Ok(block_on(self.store.broker().group_partition(""))?)
    }

    /// Stops the store as a power loss does. The disk can then be opened again.
    pub(super) fn lose_power(self, disk: &CrashStorage, seed: u64) {
        disk.set_fault(disk.operations(), CrashFault::Stop);
        drop(self.store.close());
        disk.power_loss(seed);
        disk.clear_fault();
    }

    /// Compares every kind of read with the model's state after a history.
    pub(super) fn check(&self, history: &[Written], context: &str) -> Outcome {
        self.replicate(&[])?;
        let served = self.lead(LEADER_EPOCH)?;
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

            // OffsetFetch for named partitions, with and without `require_stable`.
            let mut all = Vec::from_iter(keys.iter().map(|key| committed(&model, key)));
            let names = Vec::from_iter(all.iter().map(|(name, _)| name.clone()));
            assert_eq!(block_on(served.fetch(id, Some(&names), LAST_COMMITTED))?, all, "{context}");
            for (key, (_, fetched)) in keys.iter().zip(block_on(served.fetch(id, Some(&names), STABLE_ONLY))?)
            {
                assert_eq!(fetched == FetchedOffset::Unstable, pending.contains(key), "{context}: {key:?}");
            }

            // OffsetFetch for all partitions.
            all.retain(|(_, fetched)| *fetched != FetchedOffset::None);
            assert_eq!(block_on(served.fetch(id, None, LAST_COMMITTED))?, all, "{context}");

            // A group exists if it has classic metadata, or any committed or pending offset.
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

/// The model's answer to OffsetFetch for a key.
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
