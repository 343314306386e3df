//! Formats the state of a prepared transaction's markers as text and JSON: one by one, as a summary, or as counts for
//! each partition.

use std::collections::BTreeMap;
use std::fmt;

use redrive::internals::inspect::MarkerState;
use redrive::log_dir::{Completion, WrittenMarker};
use redrive::types::TopicPartition;
use serde::Serialize;

use crate::output::text::{cut, nonzero_counts, sanitize};

/// Longest list of partitions in a summary, in characters.
const PARTITIONS_CHARS_MAX: usize = 80;

/// A transaction's marker in one partition.
#[derive(Clone, Debug)]
pub(crate) struct Marker {
    pub(crate) partition: TopicPartition,
    pub(crate) found: MarkerState,
    /// The coordinator's decision.
    pub(crate) is_commit: bool,
}

/// Whether a marker has been written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum MarkerStatus {
    Written,
    Missing,
    /// The partition does not know the producer, or is unreadable.
    Unknown,
    /// The partition is in none of the directories.
    Absent,
}

impl Marker {
    fn status(&self) -> MarkerStatus {
        match &self.found {
            MarkerState::Checked(Completion::Written(_)) => MarkerStatus::Written,
            MarkerState::Checked(Completion::Open(_) | Completion::Missing) => MarkerStatus::Missing,
            MarkerState::Checked(Completion::Unknown) | MarkerState::Unreadable { .. } => {
                MarkerStatus::Unknown
            }
            MarkerState::Absent => MarkerStatus::Absent,
        }
    }
}

/// `ABORT` or `COMMIT`, as Kafka names the types of markers.
fn control(is_committed: bool) -> &'static str {
    if is_committed { "COMMIT" } else { "ABORT" }
}

/// Formats the partition and the state of the marker.
impl fmt::Display for Marker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}  ", sanitize(&self.partition.to_string()))?;
        match &self.found {
            MarkerState::Checked(Completion::Written(Some(WrittenMarker { marker, offset }))) => {
                let is_committed = marker.end.committed;
                let epoch = marker.end.coordinator_epoch;
                write!(f, "{} at offset {offset}, coordinator epoch {epoch}", control(is_committed))?;
                if is_committed != self.is_commit {
                    f.write_str(", the opposite of what was decided")?;
                }
                Ok(())
            }
            MarkerState::Checked(Completion::Written(None)) => {
                f.write_str("written, then removed by compaction or retention")
            }
            MarkerState::Checked(Completion::Open(first)) => write!(f, "missing: open since offset {first}"),
            MarkerState::Checked(Completion::Missing) => f.write_str("missing, but nothing is open"),
            MarkerState::Checked(Completion::Unknown) => f.write_str("unknown, but nothing is open"),
            MarkerState::Absent => f.write_str("not in these directories"),
            MarkerState::Unreadable { .. } => f.write_str("unknown: the log cannot be read"),
        }
    }
}

/// Summarises the outstanding markers on one line.
pub(crate) fn summary(markers: &[Marker]) -> String {
    let named = [
        (MarkerStatus::Missing, "missing"),
        (MarkerStatus::Unknown, "unknown"),
        (MarkerStatus::Absent, "elsewhere"),
    ];
    let part = |(status, words): (MarkerStatus, &str)| {
        let with_status = markers.iter().filter(|marker| marker.status() == status);
        let names: Vec<_> = with_status.map(|marker| marker.partition.to_string()).collect();
        (!names.is_empty()).then(|| format!("{words} {}", cut(&names.join(" "), PARTITIONS_CHARS_MAX)))
    };
    let parts: Vec<_> = named.into_iter().filter_map(part).collect();
    if parts.is_empty() { "all written".to_owned() } else { parts.join(", ") }
}

/// A marker in JSON.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MarkerJson<'a> {
    topic: &'a str,
    partition: i32,
    marker: MarkerStatus,
    #[serde(skip_serializing_if = "Option::is_none")]
    offset: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    control: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    coordinator_epoch: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    current_txn_start_offset: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'a str>,
}

impl<'a> From<&'a Marker> for MarkerJson<'a> {
    fn from(marker: &'a Marker) -> Self {
        let written = match &marker.found {
            MarkerState::Checked(Completion::Written(written)) => written.as_ref(),
            _ => None,
        };
        Self {
            topic: &marker.partition.topic,
            partition: marker.partition.partition,
            marker: marker.status(),
            offset: written.map(|written| written.offset.0),
            control: written.map(|written| control(written.marker.end.committed)),
            coordinator_epoch: written.map(|written| written.marker.end.coordinator_epoch),
            current_txn_start_offset: match &marker.found {
                MarkerState::Checked(Completion::Open(first)) => Some(first.0),
                _ => None,
            },
            reason: match &marker.found {
                MarkerState::Unreadable { reason, .. } => Some(reason),
                _ => None,
            },
        }
    }
}

/// Marker counts for one partition.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct PartitionMarkers<'a> {
    /// Its topic.
    pub(crate) topic: &'a str,
    /// Its number.
    pub(crate) partition: i32,
    /// Counts by state.
    #[serde(flatten)]
    pub(crate) counts: MarkerCounts,
}

/// Number of markers in each state.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct MarkerCounts {
    /// Present in the partition.
    pub(crate) written: u64,
    /// Not yet written.
    pub(crate) missing: u64,
    /// The partition does not know the producer, or is unreadable.
    pub(crate) unknown: u64,
    /// The partition is in none of the directories.
    pub(crate) absent: u64,
}

impl MarkerCounts {
    /// Sums the counts of several partitions.
    pub(crate) fn sum<'a>(partitions: impl IntoIterator<Item = &'a PartitionMarkers<'a>>) -> Self {
        partitions.into_iter().fold(Self::default(), |sum, PartitionMarkers { counts, .. }| Self {
            written: sum.written + counts.written,
            missing: sum.missing + counts.missing,
            unknown: sum.unknown + counts.unknown,
            absent: sum.absent + counts.absent,
        })
    }
}

/// Formats the non-zero counts.
impl fmt::Display for MarkerCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { written, missing, unknown, absent } = *self;
        let named = [
            ("missing", missing),
            ("written", written),
            ("unknown", unknown),
            ("not in these directories", absent),
        ];
        f.write_str(&nonzero_counts(named).unwrap_or_default())
    }
}

/// Counts markers by their partition. The result is sorted by partition.
pub(crate) fn count_by_partition<'a>(markers: impl Iterator<Item = &'a Marker>) -> Vec<PartitionMarkers<'a>> {
    let mut all: BTreeMap<&TopicPartition, MarkerCounts> = BTreeMap::new();
    for marker in markers {
        let counts = all.entry(&marker.partition).or_default();
        match marker.status() {
            MarkerStatus::Written => counts.written += 1,
            MarkerStatus::Missing => counts.missing += 1,
            MarkerStatus::Unknown => counts.unknown += 1,
            MarkerStatus::Absent => counts.absent += 1,
        }
    }
    all.into_iter()
        .map(|(name, counts)| PartitionMarkers { topic: &name.topic, partition: name.partition, counts })
        .collect()
}
