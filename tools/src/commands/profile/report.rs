//! The profile's data, in its JSON form.

use std::time::Duration;

use serde::Serialize;

use super::analysis::Analysis;
use super::ids::{BusiestId, LargestId, top};
use super::last::Last;
use super::partition::{Partition, by_state, seconds};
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
