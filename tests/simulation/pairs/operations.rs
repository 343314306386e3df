//! The operations, and the logs on which they start.
//!
//! The first partition has these batches. A letter is a key, and a number is a producer, which commits if it is odd.
//!
//! | segment | batches | written |
//! |---|---|---|
//! | 0 | a, b, c by 2, a, marker of 2 | by an earlier process |
//! | 5 | b, c by 3, marker of 3, d | the same, but sealed by this one |
//! | 9 | a, e | by this process |
//! | 11 | b, f by 4, marker of 4, f by 6, d over a page, three records of g, h | the same. The last three are not synced |
//!
//! Its high watermark is 10, except in a store without replicas. The second partition has two short segments.

use self::Step::{
    Append, AppendAfterGap, AppendThree, Background, Begin, CheckIndexes, Checkpoint, CheckpointRecovery,
    Close, CloseLog, Commit, Compact, Create, CreateTopic, Delete, DeleteSegments, Disown, End, Expire,
    FailWrite, FirstOpen, Flush, NewEpoch, On, Open, Publish, Put, RaiseStart, Read, RemoveDeleted, Reset,
    Roll, SwitchDurability, Sync, SyncAndPublish, Truncate,
};
use super::ledger::Ownership::{self, Kafkas, Unrecorded};
use super::settings::Owner::{self, Logs, Manual, Replica, Store};
use super::settings::{Feature, Setting};
use crate::faults::FaultKind;

/// One call, or a few that belong together. The steps of an operation go on after an error, as an application may.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The later steps work on this partition instead of the first.
    On(usize),
    /// Appends a record with a new key, and a value of this length.
    Append(usize),
    /// Appends a short record with this key.
    Put(u8),
    /// Appends a batch of three records.
    AppendThree,
    /// Appends as a follower whose leader has compacted its log.
    AppendAfterGap,
    /// Appends as the leader of a new epoch.
    NewEpoch,
    /// Appends the only record of this producer's transaction, with this key.
    Begin(i64, u8),
    /// Commits the transaction of an odd producer, and aborts that of an even one.
    End(i64),
    /// Commits a record with a value of this length, and a short one in the other partition.
    Commit(usize),
    /// Makes an append fail in this way, which poisons the log.
    FailWrite(FaultKind),
    Sync,
    Flush,
    Roll,
    /// Raises the high watermark to this offset, or as far as it can go.
    Publish(i64),
    /// Publishes all records as a log without replicas, which no crash may then hide.
    SyncAndPublish,
    Truncate(i64),
    Reset(i64),
    /// Raises the log start offset to this offset, or to the high watermark.
    RaiseStart(i64),
    DeleteSegments,
    /// Applies retention by age, under which the prepared records have expired.
    Expire,
    RemoveDeleted,
    Compact,
    Checkpoint,
    CheckpointRecovery,
    SwitchDurability,
    Read,
    CheckIndexes,
    /// Runs the syncer, and gives the owner's jobs time.
    Background,
    CloseLog,
    /// Deletes the partition, or in a store its topic.
    Delete,
    /// Gets the partition's log. That creates a missing one, and reopens a bare one that is poisoned.
    Create,
    /// Creates a partition of a topic that is new.
    CreateTopic,
    Close,
    /// Makes the closed directory one of an earlier release, or Kafka's.
    Disown(Ownership),
    Open,
    /// Like `Open`, but a schedule can fail each of its storage calls.
    FirstOpen,
}

pub(super) const SHORT: usize = 100;
/// A failed sync loses only the pages that no later write touches.
const OVER_A_PAGE: usize = 4500;
/// It does not fit into the prepared active segment.
pub(super) const ROLLING: usize = 7000;
pub(super) const ALL_OFFSETS: i64 = i64::MAX;
/// The producer whose transaction is open when the first operation starts.
pub(super) const OPEN_PRODUCER: i64 = 6;
/// The log end offset of the first partition at that time.
pub(super) const PREPARED_END: i64 = 20;

/// The steps of the process that creates the directory.
pub(super) fn earlier_steps(setting: &Setting) -> Vec<Step> {
    let mut steps = vec![On(1), Create, Put(b'a'), Put(b'a'), Roll, Put(b'b'), Sync, Publish(ALL_OFFSETS)];
    steps.extend([On(0), Create, Put(b'a'), Put(b'b'), Begin(2, b'c'), Put(b'a'), End(2), Roll]);
    if setting.has(Feature::Compacted) {
        steps.extend([Sync, Publish(ALL_OFFSETS), Compact, On(1), Compact, On(0)]);
    }
    steps.extend([Put(b'b'), Begin(3, b'c'), End(3), Put(b'd'), Close]);
    steps
}

/// The steps between the open and the first operation.
pub(super) fn preparing_steps(setting: &Setting) -> Vec<Step> {
    let mut steps = vec![Roll, Put(b'a'), Put(b'e'), Roll];
    if setting.has(Feature::Flushed) {
        steps.extend([Background, Flush, Checkpoint]);
    }
    steps.extend([Put(b'b'), Begin(4, b'f'), End(4), Begin(OPEN_PRODUCER, b'f')]);
    if setting.durability.is_synced() {
        steps.push(Sync);
    }
    steps.push(Publish(10));
    if setting.has(Feature::ManyProducers) {
        steps.push(CheckpointRecovery);
    }
    steps.extend([Append(OVER_A_PAGE), AppendThree, Append(SHORT), On(1), Put(b'b')]);
    steps
}

#[derive(Debug)]
pub(super) struct Operation {
    pub(super) name: &'static str,
    /// The owners under which it runs.
    owners: &'static [Owner],
    pub(super) steps: &'static [Step],
}

const ALL: &[Owner] = &[Manual, Logs, Store, Replica];
/// The owners whose logs can be truncated.
const FOLLOWERS: &[Owner] = &[Manual, Logs, Replica];
const BARE: &[Owner] = &[Manual, Logs];

/// Calls that involve only one log need not run under every owner.
static OPERATIONS: &[Operation] = &[
    Operation::new("append-sync", ALL, &[Append(SHORT), Sync]),
    // If it fails, the log is reopened with unsynced records.
    Operation::new("append", &[Logs], &[Append(SHORT)]),
    Operation::new("rolling-append", FOLLOWERS, &[Append(ROLLING)]),
    Operation::new("append-after-gap", &[Manual], &[AppendAfterGap]),
    Operation::new("new-epoch", &[Manual, Replica], &[NewEpoch]),
    Operation::new("abort-roll", &[Manual, Store], &[End(OPEN_PRODUCER), Roll]),
    Operation::new("commit", &[Store], &[Commit(SHORT)]),
    Operation::new("rolling-commit", &[Store], &[Commit(ROLLING)]),
    Operation::new("roll", &[Manual], &[Roll]),
    Operation::new("flush", BARE, &[Flush]),
    // A checkpoint first flushes a log whose start is above its recovery point.
    Operation::new("checkpoint", &[Manual], &[RaiseStart(10), Checkpoint]),
    Operation::new("sync-store", &[Store, Replica], &[Checkpoint]),
    Operation::new("checkpoint-recovery", &[Manual], &[CheckpointRecovery]),
    Operation::new("background", ALL, &[Background]),
    Operation::new("switch-durability", &[Manual], &[SwitchDurability]),
    Operation::new("read", ALL, &[Read, CheckIndexes]),
    Operation::new("truncate", &[Manual, Replica], &[Truncate(13), Append(SHORT), Sync]),
    Operation::new("truncate-in-batch", &[Manual], &[Truncate(17), Publish(ALL_OFFSETS), RaiseStart(17)]),
    Operation::new("truncate-sealed", FOLLOWERS, &[Truncate(4)]),
    Operation::new("reset", &[Manual, Replica], &[Reset(100)]),
    Operation::new("reset-inside", &[Manual], &[Reset(5)]),
    // The first segment then starts above 0.
    Operation::new("reset-inside-rest", &[Logs], &[RaiseStart(10), DeleteSegments, Reset(12)]),
    Operation::new("delete-prefix", ALL, &[RaiseStart(10), DeleteSegments, RemoveDeleted]),
    Operation::new("expire", BARE, &[Publish(ALL_OFFSETS), Expire]),
    Operation::new("publish", &[Logs], &[SyncAndPublish, Append(SHORT), SyncAndPublish]),
    Operation::new("publish-start", &[Logs], &[RaiseStart(10), SyncAndPublish]),
    // The log gets replicas, which do not have its last record.
    Operation::new("get-replicas", &[Logs], &[SyncAndPublish, Publish(PREPARED_END), Append(SHORT), Sync]),
    Operation::new("compact", ALL, &[Compact, RemoveDeleted]),
    Operation::new("truncate-other", &[Manual], &[On(1), Truncate(1)]),
    Operation::new("close-log", &[Manual], &[CloseLog]),
    Operation::new("replace-other", &[Manual], &[On(1), Delete, RemoveDeleted, Create]),
    Operation::new("replace", ALL, &[Delete, Create, Append(SHORT), Sync]),
    Operation::new("reopen", BARE, &[FailWrite(FaultKind::Io), Create, Append(SHORT), Sync]),
    Operation::new("use-reserve", &[Logs], &[FailWrite(FaultKind::DiskFull), Create, Append(SHORT), Sync]),
    Operation::new("restart", ALL, &[Close, Open, Append(SHORT), Sync]),
    Operation::new("new-topic", &[Logs], &[CreateTopic]),
];

/// These pair only with [`Operation::NOTHING`], because no other call can use a directory while it is being opened.
static FIRST_OPENS: &[Operation] = &[
    Operation::new("open-old", &[Logs, Store, Replica], &[Close, Disown(Unrecorded), FirstOpen]),
    Operation::new("open-adopting", &[Logs, Store, Replica], &[Close, Disown(Kafkas), FirstOpen]),
];

impl Operation {
    pub(super) const NOTHING: Self = Self::new("nothing", ALL, &[]);

    const fn new(name: &'static str, owners: &'static [Owner], steps: &'static [Step]) -> Self {
        Self { name, owners, steps }
    }

    pub(super) fn all_in(setting: &Setting) -> Vec<&'static Self> {
        OPERATIONS.iter().filter(|operation| operation.owners.contains(&setting.owner)).collect()
    }

    pub(super) fn first_opens_in(setting: &Setting) -> Vec<&'static Self> {
        FIRST_OPENS.iter().filter(|operation| operation.owners.contains(&setting.owner)).collect()
    }

    pub(super) fn is_first_open(&self) -> bool {
        self.steps.contains(&FirstOpen)
    }
}
