//! The lanes of a store's background jobs.

/// A queue of jobs with threads of its own. A long job delays only the jobs of its lane.
#[derive(Clone, Copy, Debug)]
pub(super) enum Lane {
    Commits,
    GroupCommit,
    JournalSwitches,
    CoordinatorRequests,
    IdLoads,
    IdRebuilds,
    IdCheckpoints,
    IdOffsets,
    TransactionTimeouts,
    IdExpiration,
    OffsetLoads,
    OffsetMaintenance,
    LogFollowing,
    TableMaintenance,
    Compaction,
    LogMaintenance,
    RecoveryCheckpoints,
    Removal,
    Stopping,
    #[cfg(feature = "metrics")]
    Metrics,
}

impl Lane {
    /// The name of the lane's threads, without the prefix `redrive-`. Users see it in profiles. It must be short,
    /// because Linux keeps only 15 bytes of the whole name.
    pub(super) fn thread_name(self) -> &'static str {
        match self {
            Self::Commits => "commit",
            Self::GroupCommit => "sync",
            Self::JournalSwitches => "journal",
            Self::CoordinatorRequests => "serve",
            Self::IdLoads => "load",
            Self::IdRebuilds => "ids",
            Self::IdCheckpoints => "standby",
            Self::IdOffsets => "runs",
            Self::TransactionTimeouts => "abort",
            Self::IdExpiration => "expire",
            Self::OffsetLoads => "offsets",
            Self::OffsetMaintenance => "merge",
            Self::LogFollowing => "follow",
            Self::TableMaintenance => "index",
            Self::Compaction => "clean",
            Self::LogMaintenance => "maintain",
            Self::RecoveryCheckpoints => "flush",
            Self::Removal => "free",
            Self::Stopping => "stop",
            #[cfg(feature = "metrics")]
            Self::Metrics => "metrics",
        }
    }
}
