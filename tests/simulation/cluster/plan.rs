//! The choices of one run.

use std::time::Duration;

use redrive::coordinator::PartitionLeader;
use redrive::{Durability, GroupCommit, Store, StoreOptions, TopicConfig, TopicPartition};
use redrive_tests::logs::Rng;

pub(super) const NODES: usize = 3;
pub(super) const STATE: &str = "__transaction_state";
pub(super) const OFFSETS: &str = "__consumer_offsets";
/// Keeps every record. Each transaction writes to it, so it shows which ones were committed.
pub(super) const ORDERS: &str = "orders";
/// Is compacted.
pub(super) const STOCK: &str = "stock";
/// Is compacted too, but has no markers, so that a pass leaves only one gap. Each batch fills a segment.
pub(super) const PRICES: &str = "prices";
/// Loses records to retention and DeleteRecords.
pub(super) const CLICKS: &str = "clicks";
/// Exists only during a drill, which deletes it.
pub(super) const DRAFTS: &str = "drafts";
pub(super) const COORDINATOR_PARTITIONS: i32 = 2;
/// The age at which ids, producers, markers and tombstones expire. Only [`Event::StepClock`] gets that far.
pub(super) const EXPIRATION: Duration = Duration::from_secs(7200);
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// A fault of the engine, imitated around its API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    /// A leader cannot verify a transaction whose coordinator is on another node.
    AsksOnlyOwnCoordinator,
    /// A Produce sends a verification for each partition, instead of one for all.
    AsksForEachPartition,
    /// A Produce verifies a transaction that is already open in all of its partitions.
    AsksForOpenTransaction,
    /// A leader answers NOT_LEADER_OR_FOLLOWER although only the coordinator has moved.
    MovedCoordinatorMeansNotLeader,
    /// A leader takes its verification guard after the coordinator's answer, and so misses an abort in between.
    TakesGuardAfterAnswer,
    /// A leader ignores a follower's last epoch, so the follower keeps records that the leader never had.
    IgnoresDivergence,
    /// `on_append` reports a new log end offset, but not the sync that follows.
    AnnouncesOnlyBeforeSync,
    /// Each node gives a topic a different id.
    DrawsOwnTopicIds,
    /// A new leader answers ListOffsets before its high watermark has caught up.
    ListsOffsetsAtOnce,
    /// If the leader's log starts inside a batch, a follower that resets its log shows the whole batch.
    ResetsToStartOfBatch,
    /// A segment is named after its first batch, so a gap from the leader's compaction is between two segments.
    RollsAfterGap,
    /// A transport says that it delivers the transaction version, and drops it.
    DeclaresDroppedVersion,
}

/// What happens to the cluster, or to a random node, while the clients work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// The node stays down, and leaves the in-sync replicas.
    Kill,
    /// The node restarts before the controller has noticed, and so stays in sync.
    Bounce,
    /// One of the node's next storage calls fails, or ends its process.
    DiskFault,
    /// The node loses its partitions, but is not told.
    Depose,
    /// The same, and only clients can still reach it.
    Isolate,
    /// Every node runs again, and learns the current metadata.
    Heal,
    MoveLeaders,
    DeleteRecords,
    Compact,
    /// The wall clock jumps by [`EXPIRATION`], between two compaction passes.
    StepClock,
}

/// A [drill](super::drills) that follows the faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Drill {
    StalledPartition,
    StalledCommits,
    SlowNetwork,
    LostLeader,
    DeletedTopic,
    RepeatedRequests,
    LateMarker,
    LateRequests,
}

/// How a follower learns that its leader has more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wakeup {
    LongPoll,
    OnAppend,
}

/// What the marker transport does with a marker's transaction version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VersionField {
    /// The transport delivers it, and says so.
    Declared,
    /// The transport delivers it, and does not say so.
    Undeclared,
    /// The leader gets 0, as with version 1 of WriteTxnMarkers.
    Dropped,
}

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) durability: Durability,
    pub(super) wakeup: Wakeup,
    pub(super) fetch_bytes: u32,
    /// One in so many messages meets a fault.
    pub(super) message_fault_rate: u64,
    /// The round-trip time between nodes while the faults last.
    pub(super) round_trip: Duration,
    pub(super) version_field: VersionField,
    /// Chooses the engine's thresholds. With 0 they have their defaults.
    pub(super) threshold_seed: u64,
    pub(super) events: Vec<Event>,
    pub(super) drills: [Drill; 2],
    /// What the marker transport says about a deleted partition.
    pub(super) leader_of_deleted: PartitionLeader,
    hold_ms: u32,
    checkpoint_bytes: u32,
    /// By node, so that some followers compact before their leaders, and some after them.
    cleaner_backoff_ms: [u32; NODES],
}

impl Plan {
    pub(super) fn generate(random: &mut Rng) -> Self {
        use Drill::*;
        use Event::*;
        use VersionField::*;
        let delayed = GroupCommit { appends: 3, bytes: 1 << 20, interval: Duration::from_millis(20) };
        let durabilities = [
            Durability::Group(GroupCommit::default()),
            Durability::Group(delayed),
            Durability::EachAppend,
            Durability::OnFlush,
            Durability::PageCache,
        ];

        // In each round a node fails, the others go on without it, and it usually returns.
        let mut events = Vec::new();
        for _ in 0..*random.pick(&[1, 1, 1, 1, 2]) {
            events.push(*random.pick(&[Bounce, DiskFault, MoveLeaders]));
            events.push(*random.pick(&[Kill, Kill, Depose, Isolate]));
            for _ in 0..1 + random.below(3) {
                events.push(*random.pick(&[
                    DeleteRecords,
                    DeleteRecords,
                    Compact,
                    Compact,
                    StepClock,
                    MoveLeaders,
                ]));
            }
            events.push(*random.pick(&[Heal, Heal, Heal, Isolate]));
        }

        Self {
            durability: *random.pick(&durabilities),
            wakeup: *random.pick(&[Wakeup::LongPoll, Wakeup::LongPoll, Wakeup::OnAppend]),
            fetch_bytes: *random.pick(&[300, 1 << 20, 1 << 20]),
            message_fault_rate: *random.pick(&[8, 24, 100]),
            round_trip: Duration::from_millis(*random.pick(&[0, 0, 0, 20, 100, 500])),
            version_field: random.pick_weighted(&[(Declared, 2), (Undeclared, 1), (Dropped, 2)]),
            threshold_seed: if random.once_in(3) { 0 } else { random.draw() },
            events,
            drills: [
                *random.pick(&[
                    StalledPartition,
                    StalledCommits,
                    SlowNetwork,
                    LostLeader,
                    DeletedTopic,
                    RepeatedRequests,
                ]),
                // These come last, so that no later transaction hides their result from the final checks.
                *random.pick(&[LateMarker, LateRequests]),
            ],
            leader_of_deleted: *random.pick(&[
                PartitionLeader::Deleted,
                PartitionLeader::Unknown,
                PartitionLeader::Broker(0),
            ]),
            hold_ms: *random.pick(&[0, 3000, 3000]),
            checkpoint_bytes: *random.pick(&[128, 512, 1024, 1 << 20]),
            cleaner_backoff_ms: [(); NODES].map(|()| *random.pick(&[5000, 15_000, 3_600_000])),
        }
    }

    /// How long group commit delays a sync.
    pub(super) fn sync_delay(&self) -> Duration {
        match self.durability {
            Durability::Group(group) => group.interval,
            _ => Duration::ZERO,
        }
    }

    /// Sizes and intervals are small, so that every background job runs.
    pub(super) fn options(&self, node: usize) -> StoreOptions {
        Store::options()
            .replicated()
            .durability(self.durability)
            .set("transaction.state.log.num.partitions", COORDINATOR_PARTITIONS)
            .set("transaction.state.log.segment.bytes", 1024)
            .set("transactional.id.expiration.ms", EXPIRATION.as_millis())
            .set("producer.id.expiration.ms", EXPIRATION.as_millis())
            .set("transaction.remove.expired.transaction.cleanup.interval.ms", 10_000)
            .set("request.timeout.ms", REQUEST_TIMEOUT.as_millis())
            .set("redrive.hold.max.ms", self.hold_ms)
            .set("redrive.checkpoint.min.bytes", self.checkpoint_bytes)
            .set("redrive.max.open.files", 1000)
            .set("log.cleaner.backoff.ms", self.cleaner_backoff_ms[node])
            .set("log.cleaner.dedupe.buffer.size", 1 << 16)
            .set("log.retention.check.interval.ms", 10_000)
            .set("log.flush.offset.checkpoint.interval.ms", 15_000)
            .set("log.index.size.max.bytes", 1024)
            .set("num.recovery.threads.per.data.dir", 1)
            .set("num.io.threads", 1)
    }
}

pub(super) fn topics() -> [(&'static str, TopicConfig); 6] {
    let compacted =
        |config: TopicConfig| config.compacted().set("delete.retention.ms", EXPIRATION.as_millis());
    [
        (ORDERS, TopicConfig::partitions(2)),
        (STOCK, compacted(TopicConfig::partitions(1)).set("segment.bytes", 512)),
        (PRICES, compacted(TopicConfig::partitions(1)).set("segment.bytes", 256)),
        (CLICKS, TopicConfig::partitions(1).set("segment.bytes", 512).set("retention.bytes", 1024)),
        (
            OFFSETS,
            compacted(TopicConfig::consumer_offsets(COORDINATOR_PARTITIONS)).set("segment.bytes", 1024),
        ),
        (STATE, compacted(TopicConfig::partitions(COORDINATOR_PARTITIONS))),
    ]
}

/// The partitions to which transactions write records.
pub(super) fn data_partitions() -> [TopicPartition; 4] {
    [(ORDERS, 0), (ORDERS, 1), (STOCK, 0), (CLICKS, 0)]
        .map(|(topic, index)| TopicPartition::new(topic, index))
}

pub(super) fn all_partitions() -> Vec<TopicPartition> {
    let mut partitions = Vec::from(data_partitions());
    partitions.push(TopicPartition::new(PRICES, 0));
    for topic in [OFFSETS, STATE] {
        partitions.extend((0..COORDINATOR_PARTITIONS).map(|index| TopicPartition::new(topic, index)));
    }
    partitions
}
