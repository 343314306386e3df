//! The profile's data, in its JSON form.

use std::time::Duration;

use redrive::replay::{PartitionStats, ReplayedPartition};
use serde::{Serialize, Serializer};

use super::analysis::Analysis;
use super::ids::{BusiestId, LargestId, top};
use super::last::Last;
use super::runs::{Run, Spread, spreads};
use super::scan::Scan;
use crate::commands::replay::Totals;
use crate::input::load::Load;
use crate::output::json::RefusedJson;
use crate::output::text::sanitize;

/// The results for a log. Figures of partitions are those of the first load.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Report {
    pub(super) topic: String,
    /// From `meta.properties` or the mirror.
    pub(super) cluster_id: Option<String>,
    pub(super) bootstrap_server: Option<String>,
    /// Threads that worked in the first load.
    pub(super) threads: usize,
    pub(super) io: &'static str,
    /// The page cache state before the first load.
    pub(super) cache: &'static str,
    identity: &'static str,
    /// The instruction set of the replay loop.
    pub(super) cpu: &'static str,
    /// The CRC implementation.
    crc: &'static str,
    /// A broker is running, so the result is not a consistent snapshot.
    pub(super) moving: bool,
    lenient: bool,
    /// The time until the last map was published.
    #[serde(rename = "seconds", serialize_with = "seconds")]
    pub(super) elapsed: Duration,
    /// The additional time to count live bytes.
    #[serde(rename = "decodeSeconds", serialize_with = "seconds")]
    decoding: Duration,
    pub(super) peak_map_bytes: u64,
    pub(super) bytes: u64,
    /// Bytes of the newest records; `None` where they could not be counted.
    pub(super) live_bytes: Option<u64>,
    pub(super) superseded_bytes: Option<u64>,
    pub(super) records: u64,
    pub(super) ids: u64,
    tombstones: u64,
    #[serde(serialize_with = "by_state")]
    pub(super) by_state: Vec<(&'static str, u64)>,
    pub(super) pending_completion: u64,
    pub(super) partitions_loaded: usize,
    pub(super) partitions_refused: usize,
    /// `None` if nothing was loaded.
    pub(super) last: Option<Last>,
    pub(super) runs: Vec<Run>,
    pub(super) spreads: Vec<Spread>,
    /// Of all partitions, largest first.
    pub(super) largest_ids: Vec<LargestId>,
    /// Of all partitions, busiest first.
    pub(super) busiest_ids: Vec<BusiestId>,
    pub(super) partitions: Vec<Partition>,
    refused: Vec<RefusedJson>,
    #[serde(flatten)]
    pub(super) analysis: Analysis,
    /// Whether every record was loaded and scanned.
    #[serde(skip)]
    pub(super) is_complete: bool,
    /// The errors of refused partitions and failed scans.
    #[serde(skip)]
    pub(super) errors: Vec<String>,
}

/// One loaded partition.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Partition {
    pub(super) partition: i32,
    pub(super) bytes: u64,
    pub(super) live_bytes: Option<u64>,
    /// Why live bytes could not be counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    live_bytes_error: Option<String>,
    pub(super) superseded_bytes: Option<u64>,
    segments: usize,
    batches: u64,
    records: u64,
    pub(super) ids: usize,
    tombstones: u64,
    #[serde(serialize_with = "by_state")]
    by_state: Vec<(&'static str, u64)>,
    pending_completion: u64,
    map_bytes: u64,
    /// The time from the start of the load until a thread started on this partition.
    #[serde(rename = "waitSeconds", serialize_with = "seconds")]
    pub(super) wait: Duration,
    /// The time from then until its map was published.
    #[serde(rename = "seconds", serialize_with = "seconds")]
    pub(super) elapsed: Duration,
    pub(super) phases: Phases,
    /// A torn tail was tolerated, or a lenient load skipped data.
    #[serde(rename = "damaged")]
    pub(super) is_damaged: bool,
    largest_ids: Vec<LargestId>,
    busiest_ids: Vec<BusiestId>,
    /// Why ids are missing from these lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    ids_error: Option<String>,
}

/// The time per phase. `scan` and `index` are summed over the threads.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Phases {
    #[serde(serialize_with = "seconds")]
    pub(super) open: Duration,
    #[serde(serialize_with = "seconds")]
    pub(super) scan: Duration,
    #[serde(serialize_with = "seconds")]
    pub(super) index: Duration,
    #[serde(serialize_with = "seconds")]
    pub(super) finish: Duration,
    #[serde(serialize_with = "seconds")]
    pub(super) publish: Duration,
    /// After publication.
    #[serde(serialize_with = "seconds")]
    pub(super) decode: Duration,
}

pub(super) fn seconds<S: Serializer>(time: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(time.as_secs_f64())
}

fn by_state<S: Serializer>(counts: &[(&'static str, u64)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(counts.iter().copied())
}

impl Partition {
    fn new(outcome: &ReplayedPartition, ids: usize, stats: &PartitionStats, found: Scan) -> Self {
        let live_bytes = outcome.live_bytes();
        let phases = &stats.phases;
        Self {
            partition: outcome.topic_partition.partition,
            bytes: stats.bytes,
            live_bytes,
            live_bytes_error: outcome.decode_error().map(ToString::to_string),
            superseded_bytes: live_bytes.map(|live| stats.bytes.saturating_sub(live)),
            segments: stats.segments,
            batches: stats.batches,
            records: stats.records,
            ids,
            tombstones: stats.tombstones,
            by_state: stats.by_state.iter().map(|(state, ids)| (state.name(), ids)).collect(),
            pending_completion: stats.by_state.pending_completion(),
            map_bytes: stats.map_bytes,
            wait: stats.wait,
            elapsed: stats.elapsed,
            phases: Phases {
                open: phases.open,
                scan: phases.scan,
                index: phases.index,
                finish: phases.finish,
                publish: phases.publish,
                decode: outcome.decode_time().unwrap_or_default(),
            },
            is_damaged: stats.tail.is_some() || stats.skipped.any(),
            largest_ids: found.latest.largest,
            busiest_ids: found.history.busiest,
            ids_error: found.error,
        }
    }

    /// The time from the start of the load until its map was published.
    pub(super) fn end(&self) -> Duration {
        self.wait + self.elapsed
    }
}

impl Report {
    /// Builds the report from the first load and the scan of each loaded partition, in the same order.
    pub(super) fn new(load: &Load, analysis: Analysis, scans: Vec<Scan>) -> Self {
        let loaded = &load.loaded;
        let totals = Totals::of(loaded);
        let refusals =
            loaded.partitions.iter().filter_map(|outcome| outcome.error().map(ToString::to_string));
        let errors: Vec<_> = refusals.chain(scans.iter().filter_map(|scan| scan.error.clone())).collect();
        let partitions: Vec<Partition> = loaded
            .partitions
            .iter()
            .filter_map(|outcome| Some((outcome, outcome.result.as_ref().ok()?)))
            .zip(scans)
            .map(|((outcome, (map, stats)), scan)| Partition::new(outcome, map.len(), stats, scan))
            .collect();
        let largest_ids =
            top(partitions.iter().flat_map(|partition| &partition.largest_ids), |id| id.bytes.into());
        let busiest_ids =
            top(partitions.iter().flat_map(|partition| &partition.busiest_ids), |id| id.records);
        Self {
            topic: loaded.topic.clone(),
            cluster_id: None,
            bootstrap_server: None,
            threads: loaded.threads,
            io: loaded.io.name(),
            cache: loaded.cache.name(),
            identity: loaded.identity.name(),
            cpu: loaded.cpu.name(),
            crc: loaded.crc,
            moving: loaded.is_moving,
            lenient: loaded.lenient,
            elapsed: loaded.elapsed,
            decoding: loaded.decoding,
            peak_map_bytes: loaded.peak_map_bytes,
            bytes: totals.bytes,
            live_bytes: partitions.iter().map(|partition| partition.live_bytes).sum(),
            superseded_bytes: partitions.iter().map(|partition| partition.superseded_bytes).sum(),
            records: totals.records,
            ids: totals.ids,
            tombstones: totals.tombstones,
            pending_completion: totals.pending_completion(),
            partitions_loaded: totals.loaded,
            partitions_refused: totals.refused,
            by_state: totals.by_state,
            last: Last::of(&partitions, loaded.threads),
            runs: Vec::new(),
            spreads: Vec::new(),
            largest_ids,
            busiest_ids,
            partitions,
            refused: load.refused_json(),
            analysis,
            is_complete: loaded.is_complete() && errors.is_empty(),
            errors,
        }
    }

    /// Names the cluster, as far as it is known.
    pub(super) fn cluster(&self) -> Option<String> {
        let id = self.cluster_id.as_deref().map(|id| format!("cluster {}", sanitize(id)));
        let address = self.bootstrap_server.as_deref().map(|address| format!("at {}", sanitize(address)));
        id.into_iter().chain(address).reduce(|id, address| format!("{id} {address}"))
    }

    /// Adds the timings of all loads, including the first.
    pub(super) fn set_runs(&mut self, runs: Vec<Run>) {
        self.spreads = spreads(&runs);
        self.runs = runs;
    }
}
