//! What a load reports about one partition: its counts and timings, and anything that it skipped or tolerated.

use std::path::PathBuf;
use std::time::Duration;

use crate::format::error::Reason;
use crate::format::transaction_log::TransactionState;
use crate::format::types::Offset;

/// The number of transactional ids in each state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateCounts(pub(crate) [u64; TransactionState::ALL.len()]);

impl StateCounts {
    /// Ids in this state.
    pub fn count(&self, state: TransactionState) -> u64 {
        self.0.get(state.code() as usize).copied().unwrap_or(0)
    }

    /// Every state and its ids, by status code.
    pub fn iter(&self) -> impl Iterator<Item = (TransactionState, u64)> {
        TransactionState::ALL.into_iter().map(|state| (state, self.count(state)))
    }

    /// The number of ids in all states.
    pub fn total(&self) -> usize {
        self.0.iter().sum::<u64>() as usize
    }

    /// Ids in PrepareCommit or PrepareAbort.
    pub fn pending_completion(&self) -> u64 {
        self.iter().filter(|(state, _)| state.is_pending_completion()).map(|(_, count)| count).sum()
    }
}

/// A torn tail: an unfinished append at the end of a log, which a broker's recovery would truncate.
///
/// A load tolerates and reports it only if:
/// - there is no clean-shutdown file;
/// - it is in the last segment, and at or above the recovery point if there is a recovery-point file;
/// - no batch with a valid header and CRC starts at any later byte;
/// - it is not itself a batch with a valid CRC and a wrong magic byte.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tail {
    /// The last segment.
    pub path: PathBuf,
    /// Byte position at which the log ends.
    pub position: u64,
    /// Size of the tail in bytes.
    pub bytes: u64,
    /// Offset at which the log ends.
    pub offset: Offset,
    /// Why the tail is invalid.
    pub reason: Reason,
}

/// Which part of a record was of an unknown version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnknownKind {
    /// The key's version.
    Key(i16),
    /// The value's version.
    Value(i16),
}

/// A record that was skipped because a newer Kafka must have written it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnknownRecord {
    /// Its offset.
    pub offset: Offset,
    /// The unknown version.
    pub kind: UnknownKind,
}

/// A corrupt range or record that a lenient load skipped.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SkippedRange {
    /// The segment.
    pub path: PathBuf,
    /// Base offset of the batch, or the expected offset.
    pub offset: Offset,
    /// Byte position of the batch.
    pub position: u64,
    /// A description of the problem: corruption, or something this build does not support, such as a codec.
    pub reason: String,
    /// Whether the cause is in the data, as for [`Error::is_data_error`](crate::Error::is_data_error).
    pub is_data_error: bool,
}

/// The data that a lenient load skipped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Skipped {
    /// Whole batches.
    pub batches: u64,
    /// Individual records in otherwise readable batches.
    pub records: u64,
    /// Bytes of skipped batches and of ranges without a recognizable batch.
    pub bytes: u64,
    /// The first locations, at most [`Skipped::PLACES_MAX`].
    pub places: Vec<SkippedRange>,
}

impl Skipped {
    /// Maximum number of recorded locations. The counts are not limited.
    pub const PLACES_MAX: usize = 100;

    /// Whether anything was skipped or tolerated. A corrupt offset appears only in `places`.
    pub fn any(&self) -> bool {
        self.batches + self.records + self.bytes > 0 || !self.places.is_empty()
    }
}

/// The statistics of one partition's load.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartitionStats {
    /// The offset from which records were applied.
    pub log_start_offset: Offset,
    /// The offset after the last batch, or the base offset of an empty last segment.
    pub log_end_offset: Offset,
    /// Number of segments, including those below the log start offset.
    pub segments: usize,
    /// Bytes scanned. This and the following counts include the part of the log that a checkpoint covers.
    pub bytes: u64,
    /// Batches scanned, of any kind.
    pub batches: u64,
    /// Records of data batches at or above the log start offset.
    pub records: u64,
    /// Records without a value.
    pub tombstones: u64,
    /// Records of unknown key or value versions.
    pub unknown_records: u64,
    /// The first of the unknown records, at most [`PartitionStats::UNKNOWN_KEPT_MAX`].
    pub unknown: Vec<UnknownRecord>,
    /// Header-only batches left by the cleaner.
    pub empty_batches: u64,
    /// Control batches, which a transaction log should not contain.
    pub control_batches: u64,
    /// Values with a warning: trailing bytes, partitions in an Empty transaction, a repeated tag, or an undefined
    /// client transaction version.
    pub odd_values: u64,
    /// Offset gaps between batches, as compaction leaves them.
    pub gaps: u64,
    /// The total number of offsets missing in those gaps.
    pub gap_offsets: u64,
    /// Ids by state; all 0 if [`Replay::counts_states`](crate::replay::Replay::counts_states) deferred them.
    pub by_state: StateCounts,
    /// The torn tail, if one was tolerated.
    pub tail: Option<Tail>,
    /// The data that a lenient load skipped.
    pub skipped: Skipped,
    /// Memory use of the published map in bytes.
    pub map_bytes: u64,
    /// Time from the start of the load until a thread started this partition.
    pub wait: Duration,
    /// Time from the start of this partition until its map was published.
    pub elapsed: Duration,
    /// The time by phase.
    pub phases: Phases,
}

/// The load time of one partition by phase. `scan` and `index` are summed over threads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Phases {
    /// Listing the directory, reading offset indexes and allocating the table.
    pub open: Duration,
    /// Reading batches: lengths, checksums, keys, values.
    pub scan: Duration,
    /// Updating the table with the newest record of each id.
    pub index: Duration,
    /// Joining segments, handling corruption on the slow path, and trimming the map.
    pub finish: Duration,
    /// Counting states, adding up the sizes that were kept for the live bytes, and publishing the map.
    pub publish: Duration,
}

impl PartitionStats {
    /// Maximum number of unknown records that are listed with their offsets.
    pub const UNKNOWN_KEPT_MAX: usize = 100;

    /// The counters that a checkpoint stores, in the order in which it stores them.
    pub(crate) fn counters(&mut self) -> [&mut u64; 8] {
        let Self { batches, records, tombstones, empty_batches, control_batches, odd_values, .. } = self;
        [
            batches,
            records,
            tombstones,
            empty_batches,
            control_batches,
            odd_values,
            &mut self.gaps,
            &mut self.gap_offsets,
        ]
    }

    /// Adds the statistics of a later part of the log.
    pub(crate) fn add(&mut self, part: &Self) {
        self.batches += part.batches;
        self.records += part.records;
        self.tombstones += part.tombstones;
        self.unknown_records += part.unknown_records;
        let free_unknown = Self::UNKNOWN_KEPT_MAX - self.unknown.len();
        self.unknown.extend(part.unknown.iter().take(free_unknown));
        self.empty_batches += part.empty_batches;
        self.control_batches += part.control_batches;
        self.odd_values += part.odd_values;
        self.gaps += part.gaps;
        self.gap_offsets += part.gap_offsets;
        self.skipped.batches += part.skipped.batches;
        self.skipped.records += part.skipped.records;
        self.skipped.bytes += part.skipped.bytes;
        let free_places = Skipped::PLACES_MAX.saturating_sub(self.skipped.places.len());
        self.skipped.places.extend(part.skipped.places.iter().take(free_places).cloned());
    }
}
