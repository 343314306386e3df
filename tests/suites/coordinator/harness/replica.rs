//! One replica of a followed partition, and a naive replay to compare it with.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::compaction::{Cleaner, CleanerConfig, CleaningReport};
use redrive::coordinator::{Clock, StandbyStatus, TransactionFilter};
use redrive::internals::{
    CoordinatorRecord, Leadership, LogState, LogToClean, Shard, StandbyConfig, StateManagerSteps,
    SteppedCoordinator, TransactionCoordinatorConfig, recover_partition,
};
use redrive::io::Storage;
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::testing::{ManualClock, MemoryStorage};
use redrive::transaction_log::{TransactionMetadata, TransactionState};
use redrive::types::{ProducerId, TopicPartition};
use redrive_tests::models::compaction::parse;
use redrive_tests::naive::{NaiveEntry, read_key, read_value};

use crate::harness::NOW;
use crate::harness::broker::Cluster;
use crate::harness::topic::{key_bytes, value, value_bytes};

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Shutdown {
    Clean,
    Unclean,
}

/// How a compaction pass finds the newest record of each id.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Pass {
    Indexed,
    ByKey,
}

pub(crate) struct Replica {
    pub(crate) log: Arc<Log>,
    pub(crate) coordinator: SteppedCoordinator,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) clock: Arc<ManualClock>,
    epoch: i32,
}

/// Checkpoints even small logs, at full speed.
pub(crate) fn eager() -> StandbyConfig {
    let mut config = StandbyConfig::default();
    config.checkpoint_bytes_min = 1;
    config.io_max_bytes_per_second = f64::INFINITY;
    config
}

pub(crate) fn id(number: u64) -> String {
    format!("id-{number}")
}

impl Replica {
    pub(crate) fn in_memory(config: &StandbyConfig) -> Self {
        let memory = MemoryStorage::new();
        memory.create_directory("/logs");
        Self::open(Arc::new(memory), Path::new("/logs"), config, NOW, Shutdown::Unclean)
    }

    pub(crate) fn open(
        storage: Arc<dyn Storage>,
        root: &Path,
        config: &StandbyConfig,
        now_ms: i64,
        last_shutdown: Shutdown,
    ) -> Self {
        let partition = TopicPartition::new("__transaction_state", 0);
        let directory = root.join(partition.to_string());
        let settings = LogConfig {
            cleanup_policy: CleanupPolicy::COMPACT,
            segment_index_bytes: 4096,
            ..LogConfig::default()
        };
        let clean_shutdown = last_shutdown == Shutdown::Clean;
        let state = LogState { now_ms, clean_shutdown, ..LogState::default() };
        let log =
            Arc::new(recover_partition(storage, &directory, partition, settings, &state).expect("a log").0);

        let cluster = Arc::<Cluster>::default();
        let clock = Arc::new(ManualClock::new(now_ms));
        let services = cluster.services(&clock);
        let settings =
            TransactionCoordinatorConfig { partition_count: NonZero::<u32>::MIN, ..Default::default() };
        let coordinator = SteppedCoordinator::new(settings, services, Log::log_end_offset);
        coordinator.follow(Arc::clone(&log), config).expect("valid settings");
        Self { epoch: log.leader_epochs().latest_epoch().unwrap_or(0), log, coordinator, cluster, clock }
    }

    /// Stops, cleanly or not, and runs `while_down` before it starts again as a follower.
    pub(crate) fn restart(self, shutdown: Shutdown, while_down: impl FnOnce()) -> Self {
        let storage = self.log.storage();
        let directory = self.log.directory();
        let now_ms = self.clock.now_ms();
        self.coordinator.shut_down();
        if shutdown == Shutdown::Clean {
            self.coordinator.write_checkpoints().expect("checkpoints");
            self.log.close().expect("a closed log");
        }
        drop(self);

        while_down();
        Self::open(storage, directory.parent().expect("a log directory"), &eager(), now_ms, shutdown)
    }

    pub(crate) fn status(&self) -> StandbyStatus {
        self.coordinator.standby_status().remove(&0).expect("a followed log")
    }

    pub(crate) fn checkpoint_path(&self) -> PathBuf {
        self.log.directory().join("redrive-checkpoint")
    }

    /// Appends another leader's records, or tombstones, above the high watermark. Every call uses a new producer id.
    pub(crate) fn append(&self, ids: impl IntoIterator<Item = u64>, state: Option<TransactionState>) {
        self.clock.advance(1);
        let timestamp_ms = self.clock.now_ms();
        let bytes = state.map(|state| {
            let producer_id = ProducerId(timestamp_ms);
            let last_update_timestamp_ms = timestamp_ms;
            value_bytes(&TransactionMetadata { producer_id, last_update_timestamp_ms, ..value(state, &[1]) })
        });

        let keys = Vec::from_iter(ids.into_iter().map(|number| key_bytes(&id(number))));
        let records = keys.iter().map(|key| CoordinatorRecord { timestamp_ms, key, value: bytes.as_deref() });
        self.log.append_as_coordinator(records, self.epoch, timestamp_ms).expect("an append");
    }

    pub(crate) fn replicate(&self) {
        self.log.update_high_watermark(self.log.log_end_offset()).expect("an offset");
    }

    /// Appends and replicates completed transactions.
    pub(crate) fn commit(&self, ids: impl IntoIterator<Item = u64>) {
        self.append(ids, Some(TransactionState::CompleteCommit));
        self.replicate();
    }

    /// Rolls the log and compacts it up to the high watermark.
    pub(crate) fn compact(&self, pass: Pass) -> CleaningReport {
        let log = &*self.log;
        let now_ms = self.clock.now_ms();
        log.roll(now_ms).expect("a roll");
        let range = LogToClean::new(&log.view(), &log.config(), None, now_ms).expect("a range").range;
        let mut cleaner = Cleaner::new(&CleanerConfig::default()).expect("a cleaner");
        let clean = if pass == Pass::Indexed { Cleaner::clean_indexed } else { Cleaner::clean };
        clean(&mut cleaner, log, range, now_ms, &|_| ControlFlow::Continue(())).expect("a compaction pass")
    }

    pub(crate) fn promote(&mut self) {
        self.epoch += 1;
        assert!(self.coordinator.promote(0, Leadership::new(self.epoch)).expect("an election"));
        assert_eq!(self.coordinator.load_next(), Some(0));
    }

    pub(crate) fn resign(&mut self) {
        self.epoch += 1;
        self.coordinator.resign(0, Some(self.epoch));
    }

    pub(crate) fn shard(&self) -> Option<Arc<Shard>> {
        self.coordinator.states().served().remove(&0)
    }

    /// Replays the whole log with the reference parser.
    pub(crate) fn replayed(&self) -> BTreeMap<String, NaiveEntry> {
        let mut entries = BTreeMap::new();
        for segment in self.log.view().segments() {
            for record in
                parse(&segment.bytes().expect("a segment")).into_iter().flat_map(|batch| batch.records)
            {
                let id = read_key(&record.key.expect("a key")).expect("a valid key").expect("an id");
                match record.value {
                    Some(value) => {
                        entries.insert(id, read_value(&value).expect("a value").expect("a known version"))
                    }
                    None => entries.remove(&id),
                };
            }
        }
        entries
    }

    /// Checks that lookups of `ids`, and a listing of `states` (all if empty), equal a full replay.
    #[track_caller]
    pub(crate) fn check_against_replay(&self, ids: impl IntoIterator<Item = u64>, states: &[&str]) {
        let expected = self.replayed();
        let shard =
            self.shard().unwrap_or_else(|| panic!("refused: {:?}", self.coordinator.states().refused()));

        for id in ids.into_iter().map(id) {
            let found = shard.describe(id.as_bytes()).expect("the leader");
            let found = found.map(|found| {
                (found.producer().producer_id.0, found.producer().producer_epoch, found.state() as i8)
            });
            let wanted =
                expected.get(&id).map(|entry| (entry.producer_id, entry.producer_epoch, entry.status));
            assert_eq!(found, wanted, "{id}");
        }

        let filter = TransactionFilter {
            states: states.iter().map(ToString::to_string).collect(),
            ..Default::default()
        };
        let listed = self.coordinator.list_known("", &filter).expect("a listing").transactions;
        let listed = listed.iter().map(|row| (&*row.transactional_id, row.producer_id.0, row.state as i8));
        let wanted = expected
            .iter()
            .filter(|(_, entry)| states.is_empty() || states.contains(&entry.state))
            .map(|(id, entry)| (id.as_bytes(), entry.producer_id, entry.status));
        assert_eq!(Vec::from_iter(listed), Vec::from_iter(wanted));
    }
}
