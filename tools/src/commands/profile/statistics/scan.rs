//! The result of scanning a partition, from which the estimate and the causes are derived.

use std::time::Duration;

use super::commits::Commits;
use super::history::History;
use super::latest::LiveRecordStats;
use crate::load_model::Work;

/// A cleaner counts as stalled if compaction has been due for this long.
pub(crate) const STALLED_AFTER: Duration = Duration::from_secs(3600);

/// The statistics of one loaded partition. A record is *live* if it is the latest of its key, and otherwise *superseded*.
#[derive(Debug, Default)]
pub(crate) struct Scan {
    pub(crate) partition: i32,
    /// The counts of the whole log.
    pub(crate) work: Work,
    pub(crate) latest: LiveRecordStats,
    pub(crate) history: History,
    /// Empty for the transaction log.
    pub(crate) commits: Commits,
    /// The size of the live records, or the reason why it is unknown.
    pub(crate) live_bytes: Option<Result<u64, String>>,
    /// The time that the scan took. The JSON output calls it the decode time, because the scan counts the live bytes.
    pub(crate) decode: Duration,
    /// The size of the active segment. It is unknown for a mirror, which has its own segment boundaries.
    pub(crate) active_bytes: Option<u64>,
    /// How long compaction has been due, if the cleaner is stalled.
    pub(crate) stalled: Option<Duration>,
    /// The error that left the statistics incomplete.
    pub(crate) error: Option<String>,
    /// Whether the cause of that error is in the data.
    pub(crate) is_damaged: bool,
}
