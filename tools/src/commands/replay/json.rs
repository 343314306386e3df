//! The JSON that `redrive replay` prints: the totals of a load, and the figures, timings and problems of each
//! partition.

use redrive::replay::{
    CheckpointStatus, Loaded, PartitionStats, ReplayedPartition, Skipped, Tail, UnknownKind, UnknownRecord,
};
use serde::Serialize;

use crate::diagnosis::totals::{Phases, Totals, named};
use crate::input::coverage::Coverage;
use crate::output::json::{ErrorJson, NoticeJson, as_map, path_text};
use crate::output::markers::PartitionMarkers;

/// The document of `--format json`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ReplayJson<'a> {
    topic: &'a str,
    threads: usize,
    io: &'static str,
    /// The page cache state before the load.
    cache: &'static str,
    identity: &'static str,
    /// The instruction set of the replay loop.
    cpu: &'static str,
    /// The CRC implementation.
    crc: &'static str,
    /// A broker is running, so the result is not a consistent snapshot.
    moving: bool,
    lenient: bool,
    /// The time until the last partition's map of ids was published, that is, ready for lookups.
    seconds: f64,
    /// The further time spent after `seconds`. In it, the load releases the log, and reads the live records whose sizes
    /// the scan did not keep.
    decode_seconds: f64,
    peak_map_bytes: u64,
    bytes: u64,
    batches: u64,
    records: u64,
    ids: u64,
    tombstones: u64,
    /// The number of ids by state. It has all eight states, so that a script need not know which ones occur.
    #[serde(serialize_with = "as_map")]
    by_state: Vec<(&'static str, u64)>,
    pending_completion: u64,
    /// With `--markers`, the status of the pending transactions' markers in each data partition.
    #[serde(skip_serializing_if = "Option::is_none")]
    markers: Option<Vec<PartitionMarkers<'a>>>,
    partitions_loaded: usize,
    partitions_refused: usize,
    notices: Vec<NoticeJson>,
    partitions: Vec<ReplayedPartitionJson>,
    coverage: &'a [Coverage],
}

impl<'a> ReplayJson<'a> {
    pub(super) fn new(
        loaded: &'a Loaded,
        coverage: &'a [Coverage],
        markers: Option<Vec<PartitionMarkers<'a>>>,
    ) -> Self {
        let totals = Totals::of(loaded);
        Self {
            topic: &loaded.topic,
            threads: loaded.threads,
            io: loaded.io.name(),
            cache: loaded.cache.name(),
            identity: loaded.identity.name(),
            cpu: loaded.cpu.name(),
            crc: loaded.crc,
            moving: loaded.is_moving,
            lenient: loaded.lenient,
            seconds: loaded.elapsed.as_secs_f64(),
            decode_seconds: loaded.decoding.as_secs_f64(),
            peak_map_bytes: loaded.peak_map_bytes,
            bytes: totals.bytes,
            batches: totals.batches,
            records: totals.records,
            ids: totals.ids,
            tombstones: totals.tombstones,
            pending_completion: totals.pending_completion(),
            by_state: totals.by_state,
            markers,
            coverage,
            partitions_loaded: totals.loaded,
            partitions_refused: totals.refused,
            notices: loaded.notices.iter().map(NoticeJson::from).collect(),
            partitions: loaded.partitions.iter().map(|outcome| ReplayedPartitionJson::new(outcome)).collect(),
        }
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ReplayedPartitionJson {
    partition: i32,
    outcome: &'static str,
    directory: String,
    #[serde(flatten)]
    loaded: Option<LoadedJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<ErrorJson>,
    notices: Vec<NoticeJson>,
}

impl ReplayedPartitionJson {
    pub(super) fn new(outcome: &ReplayedPartition) -> Self {
        Self {
            partition: outcome.topic_partition.partition,
            outcome: if outcome.result.is_ok() { "loaded" } else { "refused" },
            directory: path_text(outcome.directory.as_os_str()),
            loaded: outcome.stats().map(|stats| LoadedJson::new(outcome, stats.by_state.total(), stats)),
            error: outcome.error().map(ErrorJson::from),
            notices: outcome.notices.iter().map(NoticeJson::from).collect(),
        }
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct LoadedJson {
    log_start_offset: i64,
    log_end_offset: i64,
    segments: usize,
    bytes: u64,
    batches: u64,
    records: u64,
    ids: usize,
    tombstones: u64,
    unknown_records: u64,
    empty_batches: u64,
    control_batches: u64,
    /// The values that are readable, but not as Kafka writes them.
    odd_values: u64,
    gaps: u64,
    gap_offsets: u64,
    #[serde(serialize_with = "as_map")]
    by_state: Vec<(&'static str, u64)>,
    pending_completion: u64,
    /// The size of the live records, or null if the log could not be read again to measure it.
    live_bytes: Option<u64>,
    map_bytes: u64,
    wait_seconds: f64,
    seconds: f64,
    phases: Phases,
    /// The first few records with unknown versions.
    unknown: Vec<UnknownJson>,
    /// A tolerated torn tail.
    tail: Option<TailJson>,
    /// The data that a lenient load skipped.
    skipped: SkippedJson,
    /// Present with `--checkpoint`.
    #[serde(skip_serializing_if = "Option::is_none")]
    checkpoint: Option<CheckpointJson>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct CheckpointJson {
    used: bool,
    rejected: Option<String>,
    end_offset: i64,
    covered_bytes: u64,
    verified: bool,
}

impl CheckpointJson {
    /// Returns `None` if the load neither used nor rejected a checkpoint.
    fn new(status: CheckpointStatus) -> Option<Self> {
        (status.is_used || status.rejected.is_some()).then_some(Self {
            used: status.is_used,
            rejected: status.rejected,
            end_offset: status.end_offset.0,
            covered_bytes: status.covered_bytes,
            verified: status.is_verified,
        })
    }
}

impl LoadedJson {
    fn new(outcome: &ReplayedPartition, ids: usize, stats: &PartitionStats) -> Self {
        Self {
            log_start_offset: stats.log_start_offset.0,
            log_end_offset: stats.log_end_offset.0,
            segments: stats.segments,
            bytes: stats.bytes,
            batches: stats.batches,
            records: stats.records,
            ids,
            tombstones: stats.tombstones,
            unknown_records: stats.unknown_records,
            empty_batches: stats.empty_batches,
            control_batches: stats.control_batches,
            odd_values: stats.odd_values,
            gaps: stats.gaps,
            gap_offsets: stats.gap_offsets,
            by_state: named(&stats.by_state),
            pending_completion: stats.by_state.pending_completion(),
            live_bytes: outcome.live_bytes(),
            map_bytes: stats.map_bytes,
            wait_seconds: stats.wait.as_secs_f64(),
            seconds: stats.elapsed.as_secs_f64(),
            phases: Phases::new(&stats.phases, outcome.decode_time().unwrap_or_default()),
            unknown: stats.unknown.iter().map(UnknownJson::from).collect(),
            tail: stats.tail.as_ref().map(TailJson::from),
            skipped: SkippedJson::from(&stats.skipped),
            checkpoint: CheckpointJson::new(outcome.checkpoint()),
        }
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct UnknownJson {
    offset: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_version: Option<i16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_version: Option<i16>,
}

impl From<&UnknownRecord> for UnknownJson {
    fn from(record: &UnknownRecord) -> Self {
        let (key_version, value_version) = match record.kind {
            UnknownKind::Key(version) => (Some(version), None),
            UnknownKind::Value(version) => (None, Some(version)),
        };
        Self { offset: record.offset.0, key_version, value_version }
    }
}

#[derive(Debug, Serialize)]
struct TailJson {
    path: String,
    offset: i64,
    position: u64,
    bytes: u64,
    reason: String,
}

impl From<&Tail> for TailJson {
    fn from(tail: &Tail) -> Self {
        Self {
            path: path_text(tail.path.as_os_str()),
            offset: tail.offset.0,
            position: tail.position,
            bytes: tail.bytes,
            reason: tail.reason.to_string(),
        }
    }
}

#[derive(Debug, Serialize)]
struct SkippedJson {
    batches: u64,
    records: u64,
    bytes: u64,
    /// The first few corrupt ranges.
    places: Vec<CorruptRangeJson>,
}

#[derive(Debug, Serialize)]
struct CorruptRangeJson {
    path: String,
    offset: i64,
    position: u64,
    reason: String,
}

impl From<&Skipped> for SkippedJson {
    fn from(skipped: &Skipped) -> Self {
        let places = skipped.places.iter().map(|range| CorruptRangeJson {
            path: path_text(range.path.as_os_str()),
            offset: range.offset.0,
            position: range.position,
            reason: range.reason.clone(),
        });
        Self {
            batches: skipped.batches,
            records: skipped.records,
            bytes: skipped.bytes,
            places: places.collect(),
        }
    }
}
