//! The statistics of one partition's load.

use std::path::PathBuf;
use std::time::Duration;

use crate::error::Reason;
use crate::transaction_log::TransactionState;
use crate::types::Offset;

/// Ids by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateCounts(pub(super) [u64; TransactionState::ALL.len()]);

impl StateCounts {
    /// Ids in this state.
    pub fn count(&self, state: TransactionState) -> u64 {
        self.0.get(state.code() as usize).copied().unwrap_or(0)
    }

    /// Every state and its ids, by status code.
    pub fn iter(&self) -> impl Iterator<Item = (TransactionState, u64)> {
        TransactionState::ALL.into_iter().map(|state| (state, self.count(state)))
    }

    /// Ids in PrepareCommit or PrepareAbort.
    pub fn pending_completion(&self) -> u64 {
        self.iter().filter(|(state, _)| state.is_pending_completion()).map(|(_, count)| count).sum()
    }
}

/// Bytes at the end of a log that an append never finished, and that a broker's recovery would cut.
///
/// Forgiven only if all of this holds, and reported then:
/// - there is no clean-shutdown file;
/// - the place is in the last segment and, where there is a recovery-point file, at or above the recovery point;
/// - no batch with a sane header and a right CRC begins at any byte behind it, and it is itself none but for its
///   magic.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tail {
    /// The last segment.
    pub path: PathBuf,
    /// Byte position at which the log ends.
    pub position: u64,
    /// Bytes behind it.
    pub bytes: u64,
    /// Offset at which the log ends.
    pub offset: Offset,
    /// What is wrong there.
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
    /// What is unknown.
    pub kind: UnknownKind,
}

/// A place that a lenient load skipped.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SkippedPlace {
    /// The segment.
    pub path: PathBuf,
    /// Base offset of the batch, or the offset that should have come.
    pub offset: Offset,
    /// Byte position of the batch.
    pub position: u64,
    /// What is wrong there; a sentence, since codecs that this build lacks are among it.
    pub reason: String,
}

/// What a lenient load skipped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Skipped {
    /// Whole batches.
    pub batches: u64,
    /// Single records of batches that were read otherwise.
    pub records: u64,
    /// Bytes in which no batch could be told apart, and those of skipped batches.
    pub bytes: u64,
    /// The first places, at most [`Skipped::PLACES_MAX`].
    pub places: Vec<SkippedPlace>,
}

impl Skipped {
    /// Most places that are kept; the counts go on.
    pub const PLACES_MAX: usize = 100;

    /// Whether anything was skipped, or put up with: an offset that lies is noted as a place, and no more.
    pub fn any(&self) -> bool {
        self.batches + self.records + self.bytes > 0 || !self.places.is_empty()
    }
}

/// Counts of one partition's load.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartitionStats {
    /// Smallest offset that was applied or could have been.
    pub log_start_offset: Offset,
    /// The offset after the last batch, or the base offset of an empty last segment.
    pub log_end_offset: Offset,
    /// Segments of the log, also those below the log start offset.
    pub segments: usize,
    /// Bytes walked.
    pub bytes: u64,
    /// Batches walked, all kinds together.
    pub batches: u64,
    /// Records of data batches at or above the log start offset.
    pub records: u64,
    /// Records without a value.
    pub tombstones: u64,
    /// Records of unknown key or value versions.
    pub unknown_records: u64,
    /// The first of them, at most [`PartitionStats::UNKNOWN_KEPT_MAX`].
    pub unknown: Vec<UnknownRecord>,
    /// Header-only batches as the cleaner leaves them behind.
    pub empty_batches: u64,
    /// Control batches, which do not belong here.
    pub control_batches: u64,
    /// Values with something odd about them: trailing bytes, partitions of an Empty transaction, a repeated tag, an
    /// undefined client transaction version.
    pub odd_values: u64,
    /// Places where offsets are missing between two batches, as compaction leaves them.
    pub gaps: u64,
    /// Offsets missing in them.
    pub gap_offsets: u64,
    /// Ids by state.
    pub by_state: StateCounts,
    /// The tail that was forgiven.
    pub tail: Option<Tail>,
    /// What a lenient load skipped.
    pub skipped: Skipped,
    /// Bytes of memory that the map takes.
    pub map_bytes: u64,
    /// Time from the begin of the load until a thread took up this partition.
    pub wait: Duration,
    /// Time from there until its map was published.
    pub elapsed: Duration,
    /// Where that time went.
    pub phases: Phases,
}

/// Where the time of one partition's load went. With several threads on it, `scan` and `index` are their sum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Phases {
    /// Looking at the folder and the index files, and getting the first memory.
    pub open: Duration,
    /// Reading batches: lengths, checksums, keys, values.
    pub scan: Duration,
    /// Finding out which records are the newest of their ids.
    pub index: Duration,
    /// Putting segments together, and the slow way through damage.
    pub finish: Duration,
    /// Counting states, and handing the map out.
    pub publish: Duration,
}

impl PartitionStats {
    /// Most unknown records that are kept with their offsets.
    pub const UNKNOWN_KEPT_MAX: usize = 100;

    /// Adds what was counted in a part of the log behind this one.
    pub(super) fn add(&mut self, part: &Self) {
        self.batches += part.batches;
        self.records += part.records;
        self.tombstones += part.tombstones;
        self.unknown_records += part.unknown_records;
        let room = Self::UNKNOWN_KEPT_MAX - self.unknown.len();
        self.unknown.extend(part.unknown.iter().take(room));
        self.empty_batches += part.empty_batches;
        self.control_batches += part.control_batches;
        self.odd_values += part.odd_values;
        self.gaps += part.gaps;
        self.gap_offsets += part.gap_offsets;
        self.skipped.batches += part.skipped.batches;
        self.skipped.records += part.skipped.records;
        self.skipped.bytes += part.skipped.bytes;
        let room = Skipped::PLACES_MAX.saturating_sub(self.skipped.places.len());
        self.skipped.places.extend(part.skipped.places.iter().take(room).cloned());
    }
}
