//! Helpers for the durability tests.

use std::sync::Arc;
use std::time::Duration;

use redrive::durability::{Durability, GroupCommit};
use redrive::internals::LogState;
use redrive::log::{Appended, Log, LogConfig, LogRecovery};
use redrive::testing::{CrashStorage, MemoryStorage, Operation};
use redrive_tests::harness::faults::disk_with;
use redrive_tests::harness::log::{Fixture, NOW, produced, range, request, state};
use redrive_tests::logs::BatchSpec;

// How the previous process ended, for `state`.
pub(crate) const CLEAN_SHUTDOWN: bool = true;
pub(crate) const UNCLEAN_SHUTDOWN: bool = false;

/// The modes in which a ticket waits for a sync.
pub(crate) const MODES: [Durability; 3] =
    [Durability::EachAppend, Durability::Group(BY_COUNT), Durability::OnFlush];

/// Syncs after every third append. No test reaches its other limits.
pub(crate) const BY_COUNT: GroupCommit =
    GroupCommit { appends: 3, bytes: u64::MAX, interval: Duration::from_secs(3600) };

/// Segments are so small that a few appends roll the log.
pub(crate) fn config() -> LogConfig {
    LogConfig {
        segment_bytes: 600,
        segment_index_bytes: 4096,
        producer_id_expiration_ms: i64::from(i32::MAX),
        ..LogConfig::default()
    }
}

/// A batch of one record from the idempotent producer 1, in epoch 0.
pub(crate) fn with_sequence(base_sequence: i32) -> BatchSpec {
    let producer_id = 1;
    produced(0, 1, producer_id, 0, base_sequence)
}

/// Appends one record as the leader.
pub(crate) fn append(log: &Log) -> Appended {
    let result = log.append_as_leader(&mut range(0, 0).encode(), &request(0, NOW));
    result.expect("an append").expect("a batch")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TicketState {
    Waiting,
    /// The append is as durable as the log's mode promises.
    Durable,
    Failed,
}

pub(crate) fn ticket_state(appended: &Appended) -> TicketState {
    match appended.ticket.status() {
        None => TicketState::Waiting,
        Some(Ok(())) => TicketState::Durable,
        Some(Err(_)) => TicketState::Failed,
    }
}

/// The number of syncs of the files whose names end with `suffix`.
pub(crate) fn syncs(storage: &MemoryStorage, suffix: &str) -> usize {
    let is_sync = |operation: &Operation| match operation {
        Operation::SyncData(path) => path.to_string_lossy().ends_with(suffix),
        _ => false,
    };
    storage.operations().iter().filter(|operation| is_sync(operation)).count()
}

/// Checks the log after 64 different power losses. Each needs a new storage from `write`, because a recovery leaves nothing
/// unsynced. A second power loss then checks what the recovery has left.
pub(crate) fn after_power_losses(write: impl Fn() -> CrashStorage, mut check: impl FnMut(Log)) {
    for seed in 0..64 {
        let storage = write();
        for _ in 0..2 {
            storage.power_loss(seed);
            check(open(&storage, &state(UNCLEAN_SHUTDOWN)).0);
            storage.kill();
        }
    }
}

pub(crate) fn crash_storage() -> CrashStorage {
    seeded_crash_storage(1)
}

pub(crate) fn seeded_crash_storage(seed: u64) -> CrashStorage {
    disk_with("/log", seed)
}

pub(crate) fn open(storage: &CrashStorage, state: &LogState) -> (Log, LogRecovery) {
    Fixture::on(Arc::new(storage.clone()), "/log/t-0").open_as(&config(), state)
}

/// A new log whose appends are durable only after a sync.
pub(crate) fn open_on_flush(storage: &CrashStorage) -> Log {
    let (log, _) = open(storage, &state(CLEAN_SHUTDOWN));
    log.set_durability(Durability::OnFlush).expect("set");
    log
}
