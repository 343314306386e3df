//! Histories: the settings, steps and operations that one seed stands for. The [`Generator`] draws the single steps.

use std::collections::BTreeSet;

use redrive_tests::logs::Rng;

use crate::faults::{Fault, FaultKind};
use crate::generator::Generator;

/// A choice that leaves a property to the store, which can differ from setting its default value.
pub(crate) const UNSET: &str = "";
const STEPS_MIN: usize = 11;
const HOUR_MS: i64 = 3_600_000;
const WEEK_MS: i64 = 7 * 24 * HOUR_MS;

/// The settings and steps of one run.
#[derive(Clone, Debug)]
pub(crate) struct History {
    pub(crate) seed: u64,
    pub(crate) settings: Settings,
    pub(crate) steps: Vec<Step>,
}

#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) focus: Focus,
    pub(crate) mode: Mode,
    pub(crate) syncs: Syncs,
    pub(crate) file_system: FileSystem,
    /// `None` leaves the creation of `__consumer_offsets` to the store.
    pub(crate) offsets_partitions: Option<i32>,
    pub(crate) id_expiration_ms: i64,
    /// Chooses the sizes at which the engine takes another path, or their defaults for 0.
    pub(crate) thresholds: u64,
    /// One in so many records has one of `repeated_keys` keys.
    pub(crate) repeated_key_rate: u64,
    pub(crate) repeated_keys: u64,
    pub(crate) table_threads: usize,
    pub(crate) tables: TableChecks,
    pub(crate) properties: Vec<(&'static str, &'static str)>,
}

/// Some states lie too deep for a mix of all operations, such as a truncation to where the cleaner has removed a marker.
/// A history with a focus has one kind of topic, and few kinds of operations. Half of those
/// histories also follow the focus's [`cycle`](Self::cycle).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Focus {
    Everything,
    /// Backups during passes that remove few records.
    Backups,
    /// Truncations after passes that have removed whole transactions.
    Truncations,
    /// Tables whose keys go to `partition_for`, while partitions are added and the clock jumps.
    Tables,
    /// Power losses while batches of several sectors are unsynced.
    TornWrites,
    /// Followers of `__consumer_offsets` that are truncated while they merge.
    Offsets,
    /// Clients that go on with their sequences and transactions across restarts and compaction.
    Clients,
    /// Logs that outgrow their limits of size and age.
    Retention,
    /// Writes that end in the page cache alone, and crashes of the recovery that finds them there.
    Recovery,
    /// Deletions and new settings, which open tables must follow, and backups and restarts must keep.
    Administration,
    /// Runs that update a compacted topic and end at once, so that only a close or a start can compact it.
    ShortLives,
}

/// The options with which the store is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Default,
    KeepsOpenTransactions,
    /// The store is the only replica, and the simulation elects it and raises its high watermarks.
    Replicated,
}

/// When tables are compared with their logs. That reads the logs several times, so most histories have no tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TableChecks {
    Unused,
    /// After an open, and after every transaction was ended. In between, they fall behind.
    AtRest,
    EveryStep,
}

/// The durability mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Syncs {
    Group,
    DelayedGroup,
    /// Such a store may lose acknowledged writes in a power loss, so only [copies](crate::power_losses) of its disk meet one.
    PageCache,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileSystem {
    /// Files have birth times, so a load trusts a checkpoint and verifies the covered batches later.
    Local,
    /// Renaming a directory from before the process started fails with EXDEV.
    Overlay,
    /// A directory cannot be removed while a file that was in it is open.
    Nfs,
}

/// Operations that run concurrently. The store is opened before them if necessary, and checked after them.
#[derive(Clone, Debug)]
pub(crate) struct Step {
    /// Decides the schedule.
    pub(crate) seed: u64,
    /// One for each attempt to open the store. The attempt after them has none.
    pub(crate) open_faults: Vec<Fault>,
    /// The seed of each decides its topics, keys and sizes.
    pub(crate) operations: Vec<(Operation, u64)>,
    pub(crate) fault: Option<Fault>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Operation {
    Commit,
    CommitLarge,
    /// Enough commits in a row to fill segments.
    CommitMany,
    /// Commits that all start before the first is awaited, so that they share a batch.
    CommitTogether,
    /// Fills a transaction that a later step commits.
    Prepare,
    CommitPrepared,
    Abort,
    NewProducer,
    FencedCommit,
    Append,
    /// Enough appends to one partition to fill segments without markers.
    AppendMany,
    AppendIdempotent,
    AppendOldEpoch,
    AppendInvalid,
    BrokerInit,
    BrokerSend,
    BrokerSendOffsets,
    BrokerEnd,
    /// One client's transaction ends while another's, which began in the middle of it, stays open.
    BrokerOverlap,
    BrokerFencedSend,
    CommitOffsets,
    DeleteOffsets,
    CreateTopic,
    GrowTopic,
    ReconfigureTopic,
    DeleteTopic,
    /// Deletes a topic while another thread creates it again as soon as it can, and sets positions in it.
    ReplaceTopic,
    DeleteRecords,
    Compact,
    Sync,
    /// Releases or restores the reserve, or removes deleted files early.
    FreeSpace,
    Backup,
    WriteInternal,
    Read,
    Wait,
    /// Opens a table that stays open across steps, checkpoints it or drops it.
    KeepTable,
    ReadTable,
    /// Loads a table of hundreds of keys, from a topic that exists only for that.
    LoadWideTable,
    Inspect,
    /// Leaves the store to its background tasks.
    Idle,
    /// The same for half a minute, in which they must finish.
    Rest,
    StepClock,
    SetClockBack,
    ChangeRole,
    /// Truncates a follower, which then gets the same batches again.
    Refetch,
    /// Makes new batches visible on a follower, and truncates them, as an unclean election does.
    Diverge,
    Close,
    Crash,
    /// Ends every open transaction.
    Settle,
    OpenReadOnly,
    OpenWithoutSegment,
    /// Not generated: a step opens the store when it has to.
    Open,
}

impl Operation {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        Generator::all_operations().chain([Self::Open])
    }

    /// Whether it is the only operation of its step.
    pub(crate) fn runs_alone(self) -> bool {
        matches!(
            self,
            Self::Settle
                | Self::Rest
                | Self::LoadWideTable
                | Self::SetClockBack
                | Self::OpenReadOnly
                | Self::OpenWithoutSegment
        )
    }

    /// An open that only reads meets no fault of a write, and a crash during an open of a copy would show nothing new.
    pub(crate) fn can_meet(self, fault: FaultKind) -> bool {
        match self {
            Self::OpenReadOnly | Self::OpenWithoutSegment => {
                matches!(fault, FaultKind::Io | FaultKind::TooManyFiles)
            }
            // A step with a crash counts as that, whatever struck before it.
            Self::Crash => fault.is_crash(),
            _ => true,
        }
    }

    /// Whether it can make a concurrent write fail.
    pub(crate) fn interrupts_writes(self) -> bool {
        self.changes_topic()
            || matches!(
                self,
                Self::NewProducer | Self::StepClock | Self::ChangeRole | Self::Refetch | Self::Diverge
            )
    }

    /// Whether it deletes or reconfigures something that exists.
    pub(crate) fn is_administrative(self) -> bool {
        matches!(
            self,
            Self::DeleteRecords
                | Self::DeleteOffsets
                | Self::DeleteTopic
                | Self::GrowTopic
                | Self::ReconfigureTopic
        )
    }

    pub(crate) fn changes_topic(self) -> bool {
        matches!(
            self,
            Self::CreateTopic
                | Self::GrowTopic
                | Self::ReconfigureTopic
                | Self::DeleteTopic
                | Self::ReplaceTopic
        )
    }
}

impl History {
    pub(crate) fn generate(seed: u64) -> Self {
        let mut random = Rng::new(seed);
        let settings = Settings::generate(&mut random);
        let mut generator = Generator::new(random, &settings);
        let mut steps = vec![generator.step_of(vec![Operation::CreateTopic])];
        if settings.focus != Focus::Everything {
            // No later step creates a topic.
            steps[0].open_faults.clear();
            steps[0].fault = None;
        }

        // Steps that restart or copy the store cost more.
        let is_costly = matches!(settings.focus, Focus::Recovery | Focus::Administration | Focus::ShortLives);
        let extra_steps = generator.random.below(if is_costly { 4 } else { 33 });

        while steps.len() < STEPS_MIN + extra_steps as usize {
            let step = generator.step();
            let follow_ups = generator.follow_ups(&step, &settings);
            steps.push(step);
            steps.extend(follow_ups);
        }
        Self { seed, settings, steps }
    }

    /// The number of operations and faults, which [`only`](Self::only) numbers from 0.
    pub(crate) fn parts(&self) -> usize {
        self.steps
            .iter()
            .map(|step| step.open_faults.len() + step.operations.len() + step.fault.iter().len())
            .sum()
    }

    /// Returns the history with only the operations and faults whose numbers are in `parts`.
    pub(crate) fn only(&self, parts: &BTreeSet<usize>) -> Self {
        let mut numbers = 0..;
        let mut is_kept = || numbers.next().is_some_and(|number| parts.contains(&number));
        let mut history = self.clone();
        for step in &mut history.steps {
            step.open_faults.retain(|_| is_kept());
            step.operations.retain(|_| is_kept());
            step.fault = step.fault.filter(|_| is_kept());
        }
        history.steps.retain(|step| !step.operations.is_empty() || !step.open_faults.is_empty());
        history
    }
}

impl Settings {
    /// Sizes and intervals are small, so that a short history has many rolls, journal switches and compaction passes.
    fn choose_properties(random: &mut Rng) -> Vec<(&'static str, &'static str)> {
        let choices: [(_, &[_]); 17] = [
            ("redrive.checkpoint.enable", &["true", "true", "true", "true", "true", "false"]),
            ("log.cleaner.threads", &["1", "1", "1", "2"]),
            ("transaction.state.log.num.partitions", &["1", "1", "2"]),
            ("transaction.state.log.segment.bytes", &["1024", "2048", UNSET]),
            ("transaction.abort.timed.out.transaction.cleanup.interval.ms", &["100", "10000"]),
            ("transaction.remove.expired.transaction.cleanup.interval.ms", &["100", "10000"]),
            ("log.index.size.max.bytes", &["96", "1024"]),
            ("log.cleaner.backoff.ms", &["50", "200", "15000", UNSET]),
            ("log.cleaner.dedupe.buffer.size", &["65536"]),
            ("log.retention.check.interval.ms", &["100", "1000"]),
            ("log.flush.offset.checkpoint.interval.ms", &["100", "5000"]),
            ("num.recovery.threads.per.data.dir", &["1", "1", "1", "2"]),
            ("num.io.threads", &["1", "2"]),
            ("redrive.checkpoint.min.bytes", &["1", "256", "1000000"]),
            ("redrive.checkpoint.io.max.bytes.per.second", &[UNSET, UNSET, UNSET, "20000"]),
            ("redrive.journal.file.bytes", &["1024", "4096", "65536"]),
            ("redrive.max.open.files", &["4", "1000", "1000"]),
        ];
        let mut properties: Vec<_> =
            choices.iter().map(|(property, values)| (*property, *random.pick(values))).collect();
        properties.retain(|(_, value)| *value != UNSET);
        properties
    }

    fn generate(random: &mut Rng) -> Self {
        let mut properties = Self::choose_properties(random);
        let focus = random.pick_weighted(&[
            (Focus::Backups, 1),
            (Focus::Truncations, 2),
            (Focus::Tables, 2),
            (Focus::TornWrites, 1),
            (Focus::Offsets, 1),
            (Focus::Clients, 2),
            (Focus::Retention, 1),
            (Focus::Recovery, 1),
            (Focus::Administration, 2),
            (Focus::ShortLives, 1),
            (Focus::Everything, 10),
        ]);

        if focus == Focus::Offsets {
            // A later value replaces an earlier one.
            properties.push(("redrive.checkpoint.min.bytes", "1"));
        }
        if focus == Focus::ShortLives {
            // The cleaner's first look then comes a second after the start.
            properties.push(("log.cleaner.backoff.ms", "15000"));
        }

        let mode = match focus {
            Focus::Everything | Focus::Clients => {
                *random.pick(&[Mode::Default, Mode::Default, Mode::KeepsOpenTransactions, Mode::Replicated])
            }
            Focus::Backups
            | Focus::Tables
            | Focus::Retention
            | Focus::Recovery
            | Focus::Administration
            | Focus::ShortLives => Mode::Default,
            Focus::TornWrites => *random.pick(&[Mode::Default, Mode::Replicated, Mode::Replicated]),
            Focus::Truncations | Focus::Offsets => Mode::Replicated,
        };

        let syncs =
            *random.pick(&[Syncs::Group, Syncs::Group, Syncs::Group, Syncs::DelayedGroup, Syncs::PageCache]);
        let file_system =
            *random.pick(&[FileSystem::Local, FileSystem::Local, FileSystem::Overlay, FileSystem::Nfs]);

        let has_offsets = mode == Mode::Replicated || random.once_in(2);
        let offsets_partitions = has_offsets.then(|| 1 + random.below(2) as i32);
        let id_expiration_ms = *random.pick(&[HOUR_MS, WEEK_MS]);
        let repeated_key_rate = match focus {
            Focus::Everything
            | Focus::TornWrites
            | Focus::Retention
            | Focus::Recovery
            | Focus::Administration => *random.pick(&[1, 1, 4]),
            Focus::Tables | Focus::Offsets | Focus::Clients | Focus::ShortLives => 1,
            Focus::Backups => 8,
            Focus::Truncations => *random.pick(&[1, 8]),
        };

        Self {
            focus,
            mode,
            syncs,
            file_system,
            offsets_partitions,
            id_expiration_ms,
            thresholds: if random.once_in(5) { 0 } else { random.draw() },
            repeated_key_rate,
            repeated_keys: *random.pick(&[4, 4, 12, 48]),
            table_threads: *random.pick(&[1, 1, 2]),
            tables: TableChecks::choose(focus, random),
            properties,
        }
    }
}

impl TableChecks {
    fn choose(focus: Focus, random: &mut Rng) -> Self {
        let usual = match focus {
            Focus::Tables => Self::EveryStep,
            Focus::Administration => Self::AtRest,
            _ => Self::Unused,
        };
        random.pick_weighted(&[(Self::AtRest, 1), (Self::EveryStep, 1), (usual, 4)])
    }
}

impl Focus {
    /// The factor by which this focus multiplies the usual weight of an operation. 0 excludes the operation.
    pub(crate) fn factor(self, operation: Operation) -> u64 {
        match (self, operation) {
            (Self::Backups, Operation::AppendMany | Operation::Backup) => 20,
            (Self::Truncations, Operation::StepClock | Operation::Compact | Operation::Refetch) => 4,
            (Self::Truncations, Operation::Append | Operation::NewProducer | Operation::Settle) => 2,
            (Self::Tables, Operation::DeleteRecords) => 0,
            (Self::Tables, Operation::GrowTopic | Operation::SetClockBack | Operation::Compact) => 3,
            (Self::Tables, Operation::CommitTogether | Operation::StepClock | Operation::Close) => 2,
            (
                Self::Retention,
                Operation::AppendMany
                | Operation::Idle
                | Operation::StepClock
                | Operation::BrokerOverlap
                | Operation::Close,
            ) => 3,
            (Self::Administration, Operation::DeleteRecords) => 8,
            (
                Self::Administration,
                Operation::CommitTogether | Operation::GrowTopic | Operation::ReconfigureTopic,
            ) => 3,
            (Self::TornWrites, Operation::Append) => 6,
            (Self::Recovery, Operation::Append | Operation::CommitTogether) => 1,
            (Self::Offsets, Operation::CommitOffsets | Operation::Diverge | Operation::Settle) => 4,
            (
                Self::Offsets,
                Operation::BrokerSendOffsets | Operation::BrokerEnd | Operation::DeleteOffsets,
            ) => 2,
            (
                Self::Clients,
                Operation::AppendIdempotent | Operation::AppendOldEpoch | Operation::OpenWithoutSegment,
            ) => 4,
            (
                Self::Clients,
                Operation::BrokerSend
                | Operation::BrokerOverlap
                | Operation::BrokerEnd
                | Operation::Compact
                | Operation::Backup,
            ) => 3,
            (
                Self::Clients,
                Operation::BrokerInit | Operation::BrokerFencedSend | Operation::StepClock | Operation::Close,
            ) => 2,
            (Self::ShortLives, Operation::Close | Operation::Crash | Operation::CommitMany) => 6,
            (Self::ShortLives, Operation::StepClock) => 1,
            (_, Operation::Commit | Operation::DeleteRecords | Operation::Crash | Operation::Rest) => 1,
            _ => 0,
        }
    }

    /// An order of operations that leads towards the deep state. Random steps come between them.
    pub(crate) fn cycle(self) -> &'static [Operation] {
        use Operation::{
            Append, AppendMany, Backup, BrokerEnd, BrokerSend, Commit, CommitTogether, Compact,
            DeleteRecords, GrowTopic, Refetch, Settle, StepClock,
        };
        match self {
            Self::Everything
            | Self::TornWrites
            | Self::Retention
            | Self::Offsets
            | Self::Recovery
            | Self::Administration => &[],
            // A client's records are superseded, and later passes empty its marker.
            Self::Clients => &[
                BrokerSend,
                BrokerEnd,
                CommitTogether,
                Compact,
                Append,
                Compact,
                Append,
                Compact,
                Operation::Crash,
                Operation::AppendOldEpoch,
            ],
            // Keys move and are deleted, and two passes remove their tombstones.
            Self::Tables => &[
                CommitTogether,
                Operation::KeepTable,
                Commit,
                GrowTopic,
                CommitTogether,
                Compact,
                Commit,
                Compact,
            ],
            Self::ShortLives => &[AppendMany, Operation::Close, CommitTogether, Operation::Crash],
            Self::Backups => &[AppendMany, AppendMany, AppendMany, Backup],
            // A transaction spans several segments. It loses its records to a deletion, and then its marker to the
            // cleaner, which takes two passes.
            Self::Truncations => &[
                BrokerSend,
                AppendMany,
                BrokerEnd,
                Append,
                DeleteRecords,
                StepClock,
                Compact,
                Append,
                StepClock,
                Compact,
                Refetch,
                Settle,
            ],
        }
    }
}
