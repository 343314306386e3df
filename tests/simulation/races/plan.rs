//! The settings and rounds that a seed stands for.

use std::time::Duration;

use redrive::{Durability, GroupCommit};
use redrive_tests::logs::Rng;

use crate::preemption::Window;

/// The rounds before the last one, which restarts the store.
const ROUNDS: usize = 19;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operation {
    /// Increments a counter that no other client writes at the time.
    Commit,
    /// Takes an id that other clients take too, reads its counter, and commits an increment.
    Rival,
    /// Drops the future of a request for that id.
    CancelRival,
    /// Commits as a Kafka client does, through the coordinator's own thread.
    BrokerCommit,
    Append,
    Read,
    Get,
    Snapshot,
    /// Takes a snapshot that [`Self::UseOldHandles`] reads later.
    KeepSnapshot,
    Scan,
    Position,
    /// Starts a thread that waits for a partition's next record.
    Wait,
    Backup,
    Compact,
    Sync,
    /// Checkpoints or drops the table.
    ReleaseTable,
    /// Creates, uses and deletes a topic of its own.
    DeleteTopic,
    /// Reads the table of a new topic while each partition gets its first key that belongs elsewhere by default.
    MisplaceKeys,
    /// Uses a store that was closed, and a snapshot that may be from it.
    UseOldHandles,
    Close,
    PanicInCallback,
    FillDisk,
    Crash,
}

/// How often each operation is generated.
pub(super) const WEIGHTS: [(Operation, u64); 22] = [
    (Operation::Commit, 80),
    (Operation::Rival, 40),
    (Operation::CancelRival, 8),
    (Operation::BrokerCommit, 16),
    (Operation::Append, 24),
    (Operation::Read, 20),
    (Operation::Get, 16),
    (Operation::Snapshot, 20),
    (Operation::KeepSnapshot, 4),
    (Operation::Scan, 8),
    (Operation::Position, 12),
    (Operation::Wait, 30),
    (Operation::Backup, 2),
    (Operation::Compact, 10),
    (Operation::Sync, 4),
    (Operation::ReleaseTable, 5),
    (Operation::DeleteTopic, 3),
    (Operation::UseOldHandles, 4),
    (Operation::Close, 4),
    (Operation::PanicInCallback, 2),
    (Operation::FillDisk, 1),
    (Operation::Crash, 2),
];

/// Operations that share a protocol, and that a random mix seldom brings together. Each gets a thread.
const MEETINGS: [&[Operation]; 9] = {
    use Operation::{Append, Backup, Commit, Compact, Get, Position, Read, Rival, Snapshot, Wait};
    [
        &[Commit, Commit, Rival],
        &[Commit, Rival, Rival, Rival],
        &[Commit, Commit, Rival, Rival, Rival],
        &[Commit, Commit, Rival, Snapshot, Snapshot],
        &[Commit, Rival, Compact, Read, Get],
        &[Commit, Rival, Position, Position],
        &[Commit, Append, Append, Wait],
        &[Append, Append, Append],
        &[Commit, Commit, Rival, Backup],
    ]
};

/// An operation, and one that overtakes it. Nothing follows that could make up for a lost wake-up.
const PAIRS: [[Operation; 2]; 16] = {
    use Operation::{Append, Commit, Compact, Get, Position, Read, Rival, Snapshot, Sync, Wait};
    [
        [Commit, Commit],
        [Commit, Commit],
        [Commit, Rival],
        [Rival, Commit],
        [Rival, Rival],
        [Append, Append],
        [Append, Commit],
        [Commit, Append],
        [Sync, Append],
        [Compact, Commit],
        [Commit, Wait],
        [Wait, Commit],
        [Get, Commit],
        [Read, Commit],
        [Snapshot, Commit],
        [Position, Rival],
    ]
};

impl Operation {
    pub(super) fn is_read(self) -> bool {
        matches!(self, Self::Read | Self::Get | Self::Snapshot | Self::Scan | Self::Position)
    }
}

#[derive(Debug)]
pub(super) struct Settings {
    pub(super) durability: Durability,
    /// The seed of the engine's thresholds. With 0 they have their defaults.
    pub(super) threshold_seed: u64,
    /// The partitions of each topic.
    pub(super) partitions: i32,
    /// Whether each record of the compacted topic needs a batch of its own.
    pub(super) has_small_batches: bool,
    /// Whether some commits are large by the default thresholds, and have several batches for that topic.
    pub(super) has_large_commits: bool,
    pub(super) segment_bytes: usize,
    pub(super) properties: Vec<(&'static str, &'static str)>,
}

/// Rounds are short, because a later write would make up for a lost wake-up.
#[derive(Debug)]
pub(super) struct Round {
    pub(super) seed: u64,
    /// With timeouts, background tasks start during the round. Without them, every wait needs its wake-up.
    pub(super) has_timeouts: bool,
    /// Where the first thread is when the others start, unless all start together.
    pub(super) window: Option<Window>,
    /// The operations of each thread.
    pub(super) clients: Vec<Vec<Operation>>,
}

pub(super) fn generate(seed: u64) -> (Settings, Vec<Round>) {
    let mut random = Rng::new(seed);
    let settings = Settings::generate(&mut random);

    // Each race lacks many operations, so that the others meet often.
    let mut operations = Vec::new();
    for (operation, weight) in WEIGHTS {
        let factor = if operation == Operation::Commit { 1 } else { *random.pick(&[0, 0, 1, 3]) };
        operations.extend((0..weight * factor).map(|_| operation));
    }

    // A delayed group commit may have only its timer to start it.
    let needs_timeouts = matches!(settings.durability, Durability::Group(group) if !group.interval.is_zero());
    let mut rounds =
        Vec::from_iter((0..ROUNDS).map(|_| Round::generate(&mut random, &operations, needs_timeouts)));

    // The last round leads to a restart, with a snapshot from a table that was just loaded.
    let end = *random.pick(&[Operation::Close, Operation::Crash]);
    let clients = vec![
        vec![Operation::ReleaseTable, Operation::KeepSnapshot, end],
        vec![Operation::Commit],
        vec![*random.pick(&operations)],
    ];
    rounds.push(Round { seed: random.draw(), has_timeouts: needs_timeouts, window: None, clients });

    // After a fault, the coordinator retries with a backoff.
    for round in &mut rounds {
        let mut operations = round.clients.iter().flatten();
        round.has_timeouts |=
            operations.any(|operation| matches!(operation, Operation::PanicInCallback | Operation::FillDisk));
    }
    (settings, rounds)
}

impl Round {
    /// Each later choice of clients replaces the one before it.
    fn generate(random: &mut Rng, operations: &[Operation], needs_timeouts: bool) -> Self {
        // A random mix: two to five clients, with one or two operations each.
        let mut clients = vec![Vec::new(); 2 + random.below(4) as usize];
        for client in &mut clients {
            client.extend((0..=random.below(2)).map(|_| *random.pick(operations)));
        }

        if random.once_in(2) {
            clients = random.pick(&MEETINGS).iter().map(|operation| vec![*operation]).collect();
        }

        let mut window = None;
        if random.once_in(80) {
            // This operation starts its own second thread.
            clients = vec![vec![Operation::MisplaceKeys]];
        } else if random.below(5) < 2 {
            let [overtaken, latecomer] = *random.pick(&PAIRS);
            let is_short = overtaken.is_read() || overtaken == Operation::Wait;
            window = Some(if is_short {
                Window::Early
            } else {
                *random.pick(&[Window::NewSite, Window::AfterCheck])
            });
            clients = vec![vec![overtaken], vec![latecomer]];
        }

        Self { seed: random.draw(), window, has_timeouts: needs_timeouts || random.once_in(4), clients }
    }
}

impl Settings {
    fn generate(random: &mut Rng) -> Self {
        let choices: [(_, &[_]); 11] = [
            ("transaction.state.log.num.partitions", &["1", "1", "2"]),
            ("transaction.state.log.segment.bytes", &["4096", "1000000"]),
            ("log.index.size.max.bytes", &["1024"]),
            ("log.cleaner.backoff.ms", &["100", "15000"]),
            ("log.cleaner.dedupe.buffer.size", &["65536"]),
            ("log.flush.offset.checkpoint.interval.ms", &["200", "60000", "60000"]),
            ("num.recovery.threads.per.data.dir", &["1"]),
            ("num.io.threads", &["1", "2"]),
            ("redrive.checkpoint.min.bytes", &["256", "1000000"]),
            ("redrive.journal.file.bytes", &["4096", "65536"]),
            ("redrive.max.open.files", &["4", "1000", "1000"]),
        ];

        let delayed = GroupCommit { appends: 3, bytes: 1 << 20, interval: Duration::from_millis(2) };
        let durability = random.pick_weighted(&[
            (Durability::PageCache, 1),
            (Durability::Group(delayed), 1),
            (Durability::Group(GroupCommit::default()), 6),
        ]);
        let has_large_commits = random.once_in(24);
        Self {
            durability,
            threshold_seed: if has_large_commits { 0 } else { random.draw() },
            partitions: *random.pick(&[1, 1, 2]),
            has_small_batches: !has_large_commits && random.once_in(3),
            has_large_commits,
            segment_bytes: if has_large_commits { 300_000 } else { *random.pick(&[1024, 4096, 100_000]) },
            properties: choices.iter().map(|(property, values)| (*property, *random.pick(values))).collect(),
        }
    }
}
