//! The figures of one loaded partition, in their JSON form.

use std::time::Duration;

use redrive::replay::PartitionStats;
use serde::Serialize;

use crate::commands::profile::statistics::ids::{BusiestId, LargestId};
use crate::commands::profile::statistics::scan::Scan;
use crate::diagnosis::totals::{Phases, named};
use crate::input::coordinator::Coordinator;
use crate::output::json::{as_map, seconds};

/// One loaded partition.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Partition {
    topic: String,
    pub(crate) partition: i32,
    pub(crate) bytes: u64,
    pub(crate) live_bytes: Option<u64>,
    /// Why live bytes could not be counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    live_bytes_error: Option<String>,
    pub(crate) superseded_bytes: Option<u64>,
    segments: usize,
    batches: u64,
    records: u64,
    pub(crate) ids: usize,
    tombstones: u64,
    map_bytes: u64,
    /// The time from the start of the load until a thread started on this partition.
    #[serde(rename = "waitSeconds", serialize_with = "seconds")]
    pub(crate) wait: Duration,
    /// The time from the end of `wait` until the partition's map of ids was published, that is, ready for lookups.
    #[serde(rename = "seconds", serialize_with = "seconds")]
    pub(crate) elapsed: Duration,
    pub(crate) phases: Phases,
    /// A torn tail was tolerated, or a lenient load skipped data.
    #[serde(rename = "damaged")]
    pub(crate) is_damaged: bool,
    #[serde(flatten)]
    transactions: Option<Transactions>,
    /// Why the lists and the estimate are incomplete.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ids_error: Option<String>,
}

/// The figures that only the transaction log has.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Transactions {
    #[serde(serialize_with = "as_map")]
    by_state: Vec<(&'static str, u64)>,
    pending_completion: u64,
    largest_ids: Vec<LargestId>,
    busiest_ids: Vec<BusiestId>,
}

impl Partition {
    pub(crate) fn new(of: Coordinator, topic: &str, stats: &PartitionStats, found: Scan) -> Self {
        let live_bytes = found.live_bytes.clone().and_then(Result::ok);
        Self {
            topic: topic.to_owned(),
            partition: found.partition,
            bytes: stats.bytes,
            live_bytes,
            live_bytes_error: found.live_bytes.and_then(Result::err),
            superseded_bytes: live_bytes.map(|live| stats.bytes.saturating_sub(live)),
            segments: stats.segments,
            batches: stats.batches,
            records: stats.records,
            ids: found.work.ids as usize,
            tombstones: stats.tombstones,
            map_bytes: stats.map_bytes,
            wait: stats.wait,
            elapsed: stats.elapsed,
            phases: Phases::new(&stats.phases, found.decode),
            is_damaged: stats.tail.is_some() || stats.skipped.any(),
            transactions: (of == Coordinator::Transaction).then(|| Transactions {
                by_state: named(&stats.by_state),
                pending_completion: stats.by_state.pending_completion(),
                largest_ids: found.latest.largest,
                busiest_ids: found.history.busiest,
            }),
            ids_error: found.error,
        }
    }

    /// The time from the start of the load until its map was published.
    pub(crate) fn end(&self) -> Duration {
        self.wait + self.elapsed
    }
}
