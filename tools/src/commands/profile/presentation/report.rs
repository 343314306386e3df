//! The profile of one coordinator's log, in its JSON form. The text and HTML outputs are made from it too.
//!
//! A load builds a map of the keys of each partition, and publishes that map once it is ready for lookups. A partition
//! that the load fails on is refused. A scan then reads each loaded partition again for statistics.

use std::time::Duration;

use serde::Serialize;

use super::content::LogContent;
use super::last::Last;
use super::partition::Partition;
use crate::commands::profile::explanation::analysis::Analysis;
use crate::commands::profile::statistics::scan::Scan;
use crate::commands::profile::timing::runs::{Spread, TimedLoad, spreads};
use crate::failure::Status;
use crate::input::coordinator::Coordinator;
use crate::input::coverage::{Coverage, Reason};
use crate::input::view::LoadView;
use crate::output::json::{RefusedJson, seconds};
use crate::output::text::sanitize;

/// The results for a log. The log is loaded several times, and the partitions' figures are from the first load.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Report {
    #[serde(skip)]
    pub(crate) coordinator: Coordinator,
    pub(crate) topic: String,
    /// From `meta.properties` or the mirror.
    pub(crate) cluster_id: Option<String>,
    pub(crate) bootstrap_server: Option<String>,
    /// Threads that worked in the first load.
    pub(crate) threads: usize,
    pub(crate) io: &'static str,
    /// The page cache state before the first load.
    pub(crate) cache: &'static str,
    /// The instruction set of the replay loop.
    pub(crate) cpu: &'static str,
    /// A broker is running, so the result is not a consistent snapshot.
    pub(crate) moving: bool,
    lenient: bool,
    /// The time until the last map was published.
    #[serde(rename = "seconds", serialize_with = "seconds")]
    pub(crate) elapsed: Duration,
    pub(crate) peak_map_bytes: u64,
    pub(crate) bytes: u64,
    /// Bytes of the newest records; `None` where they could not be counted.
    pub(crate) live_bytes: Option<u64>,
    pub(crate) superseded_bytes: Option<u64>,
    pub(crate) records: u64,
    /// Transactional ids, or the live keys of `__consumer_offsets`.
    pub(crate) ids: u64,
    tombstones: u64,
    pub(crate) partitions_loaded: usize,
    pub(crate) partitions_refused: usize,
    /// The partition that was ready last, or `None` if nothing was loaded.
    pub(crate) last: Option<Last>,
    pub(crate) runs: Vec<TimedLoad>,
    pub(crate) spreads: Vec<Spread>,
    #[serde(flatten)]
    pub(crate) content: LogContent,
    pub(crate) partitions: Vec<Partition>,
    refused: Vec<RefusedJson>,
    coverage: Vec<Coverage>,
    #[serde(flatten)]
    pub(crate) analysis: Analysis,
    /// Whether every record was loaded and scanned.
    #[serde(skip)]
    pub(crate) is_complete: bool,
    /// Whether the report is incomplete only for a reason outside the data, such as redrive's memory limit.
    #[serde(skip)]
    pub(crate) is_only_unread: bool,
    /// The first partition that redrive can read but Kafka cannot load, and why.
    #[serde(skip)]
    pub(crate) load_failure: Option<(i32, String)>,
    /// The command that finds the remedy for a partition that cannot be loaded.
    #[serde(skip)]
    pub(crate) verify_command: String,
    /// The errors of refused partitions and failed scans.
    #[serde(skip)]
    pub(crate) errors: Vec<String>,
}

impl Report {
    /// Builds the report from the first load and the scan of each loaded partition, in the same order.
    pub(crate) fn new(
        coordinator: Coordinator,
        loaded: &LoadView<'_>,
        analysis: Analysis,
        content: LogContent,
        scans: Vec<Scan>,
    ) -> Self {
        let refusals =
            loaded.partitions.iter().filter_map(|outcome| outcome.result.err().map(ToString::to_string));
        let errors: Vec<_> = refusals.chain(scans.iter().filter_map(|scan| scan.error.clone())).collect();

        let has_damage = loaded.coverage().iter().any(|coverage| coverage.status() == Status::FoundWrong)
            || scans.iter().any(|scan| scan.is_damaged);

        let load_failure =
            scans.iter().find_map(|scan| Some((scan.partition, scan.commits.load_failure.clone()?)));
        let partition = |(stats, scan)| Partition::new(coordinator, loaded.topic, stats, scan);
        let partitions: Vec<_> = loaded.stats().zip(scans).map(partition).collect();
        // The coverage lists the reasons why the input may not show every record. Only these three make the estimate
        // incomplete, because the others hardly change the time of a load.
        let mut reasons = loaded.coverage().iter().flat_map(Coverage::hidden);
        let lacks_records =
            reasons.any(|reason| matches!(reason, Reason::Lost | Reason::Unreadable | Reason::Remote));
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
            is_only_unread: !errors.is_empty() && !has_damage,
            load_failure,
            verify_command: String::new(),
            errors,
        }
    }

    /// Whether a limit or a failed read prevented an estimate, and the part that was read shows no fault.
    pub(crate) fn is_inconclusive(&self) -> bool {
        self.is_only_unread && self.load_failure.is_none() && !self.analysis.kafka.is_heap_exceeded()
    }

    /// Whether a partition is damaged, or Kafka cannot load it.
    pub(crate) fn has_fault(&self) -> bool {
        let is_damaged = !self.is_complete && !self.is_only_unread;
        self.load_failure.is_some() || is_damaged
    }

    /// Whether a crash has left records outside the logs, so that the counts may be too low.
    pub(crate) fn has_unapplied_records(&self) -> bool {
        self.coverage.iter().any(|coverage| coverage.has(Reason::Journal))
    }

    /// The noun for the things that `ids` counts.
    pub(crate) fn noun(&self) -> &'static str {
        self.coordinator.choose("id", "key")
    }

    /// Names the cluster, as far as it is known.
    pub(crate) fn cluster(&self) -> Option<String> {
        let id = self.cluster_id.as_deref().map(|id| format!("cluster {}", sanitize(id)));
        let address = self.bootstrap_server.as_deref().map(|address| format!("at {}", sanitize(address)));
        match (id, address) {
            (Some(id), Some(address)) => Some(format!("{id} {address}")),
            (id, address) => id.or(address),
        }
    }

    /// Adds the timings of all loads, including the first.
    pub(crate) fn set_runs(&mut self, runs: Vec<TimedLoad>) {
        self.spreads = spreads(&runs);
        self.runs = runs;
    }
}
