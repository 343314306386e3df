//! The profile's data, in its JSON form.

use std::time::Duration;

use redrive::Error;
use serde::Serialize;

use super::analysis::Analysis;
use super::content::Content;
use super::last::Last;
use super::partition::{Partition, seconds};
use super::runs::{Run, Spread, spreads};
use super::scan::Scan;
use crate::input::coordinator::Coordinator;
use crate::input::coverage::{Coverage, Reason};
use crate::input::view::{LoadView, PartitionView};
use crate::output::json::RefusedJson;
use crate::output::text::sanitize;
use crate::process::memory;

/// The results for a log. Figures of partitions are those of the first load.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Report {
    #[serde(skip)]
    pub(super) coordinator: Coordinator,
    pub(super) topic: String,
    /// From `meta.properties` or the mirror.
    pub(super) cluster_id: Option<String>,
    pub(super) bootstrap_server: Option<String>,
    /// Threads that worked in the first load.
    pub(super) threads: usize,
    pub(super) io: &'static str,
    /// The page cache state before the first load.
    pub(super) cache: &'static str,
    /// The instruction set of the replay loop.
    pub(super) cpu: &'static str,
    /// A broker is running, so the result is not a consistent snapshot.
    pub(super) moving: bool,
    lenient: bool,
    /// The time until the last map was published.
    #[serde(rename = "seconds", serialize_with = "seconds")]
    pub(super) elapsed: Duration,
    pub(super) peak_map_bytes: u64,
    pub(super) bytes: u64,
    /// Bytes of the newest records; `None` where they could not be counted.
    pub(super) live_bytes: Option<u64>,
    pub(super) superseded_bytes: Option<u64>,
    pub(super) records: u64,
    /// Transactional ids, or the live keys of `__consumer_offsets`.
    pub(super) ids: u64,
    tombstones: u64,
    pub(super) partitions_loaded: usize,
    pub(super) partitions_refused: usize,
    /// `None` if nothing was loaded.
    pub(super) last: Option<Last>,
    pub(super) runs: Vec<Run>,
    pub(super) spreads: Vec<Spread>,
    #[serde(flatten)]
    pub(super) content: Content,
    pub(super) partitions: Vec<Partition>,
    refused: Vec<RefusedJson>,
    coverage: Vec<Coverage>,
    #[serde(flatten)]
    pub(super) analysis: Analysis,
    /// Whether every record was loaded and scanned.
    #[serde(skip)]
    pub(super) is_complete: bool,
    /// Whether redrive's own memory limit is the only reason why the report is incomplete.
    #[serde(skip)]
    pub(super) lacks_memory: bool,
    /// The first partition that redrive can read but Kafka cannot load, and why.
    #[serde(skip)]
    pub(super) load_failure: Option<(i32, String)>,
    /// The command that finds the remedy for a partition that cannot be loaded.
    #[serde(skip)]
    pub(super) verify_command: String,
    /// The errors of refused partitions and failed scans.
    #[serde(skip)]
    pub(super) errors: Vec<String>,
}

impl Report {
    /// Builds the report from the first load and the scan of each loaded partition, in the same order.
    pub(super) fn new(
        coordinator: Coordinator,
        loaded: &LoadView<'_>,
        analysis: Analysis,
        content: Content,
        scans: Vec<Scan>,
    ) -> Self {
        let refusals =
            loaded.partitions.iter().filter_map(|outcome| outcome.result.err().map(ToString::to_string));
        let errors: Vec<_> = refusals.chain(scans.iter().filter_map(|scan| scan.error.clone())).collect();
        let is_damaged = |outcome: &PartitionView<'_>| match outcome.result {
            Ok(stats) => stats.skipped.any(),
            Err(Error::Memory { .. }) => false,
            Err(error) => !memory::is_cause_in(&error.to_string()),
        };
        let has_damage = loaded.partitions.iter().any(is_damaged)
            || scans.iter().flat_map(|scan| &scan.error).any(|error| !memory::is_cause_in(error));
        let load_failure =
            scans.iter().find_map(|scan| Some((scan.partition, scan.commits.load_failure.clone()?)));
        let partition = |(stats, scan)| Partition::new(coordinator, loaded.topic, stats, scan);
        let partitions: Vec<_> = loaded.stats().zip(scans).map(partition).collect();
        // The other gaps hardly change the time of a load.
        let mut hidden = loaded.coverage().iter().flat_map(Coverage::hidden);
        let lacks_records =
            hidden.any(|reason| matches!(reason, Reason::Lost | Reason::Unreadable | Reason::Remote));
        Self {
            coordinator,
            topic: loaded.topic.to_owned(),
            cluster_id: None,
            bootstrap_server: None,
            threads: loaded.threads,
            io: loaded.io.name(),
            cache: loaded.cache.name(),
            cpu: loaded.cpu.name(),
            moving: loaded.is_moving,
            lenient: loaded.lenient,
            elapsed: loaded.elapsed,
            peak_map_bytes: loaded.peak_map_bytes,
            bytes: loaded.stats().map(|stats| stats.bytes).sum(),
            live_bytes: partitions.iter().map(|partition| partition.live_bytes).sum(),
            superseded_bytes: partitions.iter().map(|partition| partition.superseded_bytes).sum(),
            records: loaded.stats().map(|stats| stats.records).sum(),
            ids: partitions.iter().map(|partition| partition.ids as u64).sum(),
            tombstones: loaded.stats().map(|stats| stats.tombstones).sum(),
            partitions_loaded: partitions.len(),
            partitions_refused: loaded.partitions.len() - partitions.len(),
            last: Last::of(&partitions, loaded.threads),
            runs: Vec::new(),
            spreads: Vec::new(),
            content,
            partitions,
            refused: loaded.refused_json(),
            coverage: loaded.coverage().to_vec(),
            analysis,
            is_complete: !lacks_records && errors.is_empty(),
            lacks_memory: !errors.is_empty() && !has_damage,
            load_failure,
            verify_command: String::new(),
            errors,
        }
    }

    /// Whether the memory limit prevented an estimate, and the part that did fit shows no fault.
    pub(super) fn is_inconclusive(&self) -> bool {
        self.lacks_memory && self.load_failure.is_none() && !self.analysis.kafka.is_heap_exceeded()
    }

    /// Whether a partition is damaged, or Kafka cannot load it.
    pub(super) fn has_fault(&self) -> bool {
        self.load_failure.is_some() || !self.is_complete && !self.lacks_memory
    }

    /// What `ids` counts.
    pub(super) fn noun(&self) -> &'static str {
        self.coordinator.choose("id", "key")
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
