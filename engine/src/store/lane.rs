//! The lanes of a store's background jobs.

/// A lane of the [scheduler](crate::scheduler), named after its threads. [`job`](super::job) lists the work of each.
#[derive(Clone, Copy, Debug)]
pub(super) enum Lane {
    Commit,
    Sync,
    Journal,
    Serve,
    Load,
    Ids,
    Standby,
    Runs,
    Abort,
    Expire,
    Offsets,
    Merge,
    Follow,
    Index,
    Clean,
    Maintain,
    Flush,
    Free,
    Stop,
    #[cfg(feature = "metrics")]
    Metrics,
}

impl Lane {
    /// The name of the lane's threads, without the prefix `redrive-`. Users see it in profiles. It must be short,
    /// because Linux keeps only 15 bytes of the whole name.
    pub(super) fn thread_name(self) -> &'static str {
        match self {
            Self::Commit => "commit",
            Self::Sync => "sync",
            Self::Journal => "journal",
            Self::Serve => "serve",
            Self::Load => "load",
            Self::Ids => "ids",
            Self::Standby => "standby",
            Self::Runs => "runs",
            Self::Abort => "abort",
            Self::Expire => "expire",
            Self::Offsets => "offsets",
            Self::Merge => "merge",
            Self::Follow => "follow",
            Self::Index => "index",
            Self::Clean => "clean",
            Self::Maintain => "maintain",
            Self::Flush => "flush",
            Self::Free => "free",
            Self::Stop => "stop",
            #[cfg(feature = "metrics")]
            Self::Metrics => "metrics",
        }
    }
}
