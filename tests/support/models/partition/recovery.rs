//! The logs that a crash or a failed operation may leave.

use super::state::{Batch, Partition, Pending};

// Byte positions in a batch.
const BASE_OFFSET_FIELD: std::ops::Range<usize> = 0..8;
const MAGIC_AT: usize = 16;
const LAST_OFFSET_DELTA_FIELD: std::ops::Range<usize> = 23..27;

/// A property that every workload relies on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    /// A call returns what the model expects.
    Answers,
    /// Acknowledged batches are present.
    Kept,
    /// Batches that a reader saw in a synced mode are present.
    Seen,
    /// Data reported as durable survives a power loss.
    Durable,
    /// No unknown or truncated batch is present.
    NothingElse,
    /// Each batch has the bytes that were appended.
    Unchanged,
    /// Each batch is stored once, at its offset.
    InPlace,
    /// A leader's appends leave no offset gap.
    NoGap,
    /// An append that failed on a full disk is absent.
    FailedIsAbsent,
    /// The log opens and can be read.
    Opens,
    /// A startup after a clean shutdown recovers and changes nothing.
    Idempotent,
    /// Producer state and aborted transactions are those of the batches.
    Producers,
    /// A transaction whose marker compaction has removed is not open.
    StaysEnded,
    /// After a failed write or sync, the log is readable and refuses appends.
    Poisoned,
    /// `Verify` finds nothing.
    Verified,
}

/// An invariant that does not hold.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The invariant.
    pub invariant: Invariant,
    /// The details.
    pub what: String,
}

/// Returns a violation as an error.
pub fn violated<T>(invariant: Invariant, what: impl Into<String>) -> Result<T, Violation> {
    Err(Violation { invariant, what: what.into() })
}

/// The batches that must have survived, from the strictest demand to the weakest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Survival {
    /// All of them: the page cache still has every write.
    All,
    /// The guaranteed ones, and a prefix of the others.
    Prefix,
    /// The guaranteed ones, and any others. Without syncs, a segment may survive the tail of the previous one.
    Any,
}

/// The content of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The base offset of the first segment.
    pub first_segment: i64,
    /// The log start offset.
    pub start: i64,
    /// The high watermark.
    pub high_watermark: i64,
    /// The log end offset.
    pub end: i64,
    /// The bytes of every batch in the segments, also below the log start offset.
    pub batches: Vec<Vec<u8>>,
}

/// The base and last offset of an encoded batch.
pub(super) fn bounds(batch: &[u8]) -> (i64, i64) {
    let base = i64::from_be_bytes(batch[BASE_OFFSET_FIELD].try_into().expect("eight bytes"));
    let delta = i32::from_be_bytes(batch[LAST_OFFSET_DELTA_FIELD].try_into().expect("four bytes"));
    (base, base + i64::from(delta))
}

impl Partition {
    /// Checks a log against the model and its pending operation, then adopts the log's content.
    ///
    /// # Errors
    /// The first violation.
    pub fn check(&mut self, found: &Found, survival: Survival) -> Result<(), Violation> {
        let mut cut = std::mem::take(&mut self.unsynced_cut);
        let is_back = |batch: &Batch| found.batches.iter().any(|bytes| batch.bytes() == bytes);
        if survival != Survival::All && cut.first().is_some_and(is_back) {
            // A pending append would first have synced the truncation.
            if matches!(self.pending, Pending::Append(_)) {
                self.pending = Pending::Nothing;
            }
            cut.drain(..).for_each(|batch| self.append(batch));
        }

        let pending = std::mem::take(&mut self.pending);
        if let Pending::Compact(end) = pending {
            self.absorb_compaction(found, end);
        }
        self.check_end_reaches(found, survival, &pending)?;

        // The pending operation may have taken effect, so allow for all that it adds or deletes.
        let mut max_end = self.end;
        match pending {
            Pending::Append(ref batches) => {
                batches.iter().for_each(|batch| self.append(batch.clone()));
                max_end = self.end;
            }
            Pending::Reset(offset) => max_end = max_end.max(offset),
            Pending::Delete(offset) => self.deleted = self.deleted.max(offset),
            Pending::Nothing | Pending::Truncate(_) | Pending::Compact(_) => {}
        }

        let absent = self.find_absent(found)?;
        if found.end > max_end {
            return violated(
                Invariant::NothingElse,
                format!("the log ends at {}, above {max_end}", found.end),
            );
        }

        if matches!(pending, Pending::Reset(_)) {
            self.deleted = self.deleted.max(found.start);
        } else {
            self.check_nothing_is_skipped(found, survival, &absent)?;
        }

        if matches!(pending, Pending::Truncate(_)) {
            cut.splice(..0, self.batches.iter().filter(|batch| batch.base_offset >= found.end).cloned());
        }
        cut.retain(|batch| batch.base_offset >= found.end);
        self.adopt(found, &absent);
        if survival == Survival::All {
            self.unsynced_cut = cut;
        }
        Ok(())
    }

    /// Checks that the log reaches every guarantee that the pending operation leaves.
    fn check_end_reaches(
        &self,
        found: &Found,
        survival: Survival,
        pending: &Pending,
    ) -> Result<(), Violation> {
        let removed_from = match pending {
            // The batch that contains the offset is removed whole.
            Pending::Truncate(offset) => self.data_end_below(*offset),
            Pending::Reset(_) => i64::MIN,
            _ => i64::MAX,
        };
        let written = if survival == Survival::All { self.data_end() } else { i64::MIN };
        let guarantees = [
            (written, Invariant::Kept),
            (self.promised, Invariant::Kept),
            (self.seen, Invariant::Seen),
            (self.durable, Invariant::Durable),
        ];

        for (offset, invariant) in guarantees {
            let required = offset.min(removed_from);
            if found.end < required {
                return violated(
                    invariant,
                    format!("the log ends at {}, expected at least {required}", found.end),
                );
            }
        }
        Ok(())
    }

    /// Checks that the log has only known batches, in order. Returns the known batches below its end that it lacks.
    fn find_absent(&self, found: &Found) -> Result<Vec<Batch>, Violation> {
        let mut absent = Vec::new();
        let mut known = self.batches.iter().peekable();
        for bytes in &found.batches {
            let (base, last) = bounds(bytes);
            absent.extend(std::iter::from_fn(|| known.next_if(|batch| batch.base_offset < base)).cloned());
            match known.next_if(|batch| batch.base_offset == base) {
                Some(batch) if batch.bytes() == bytes => {}
                Some(batch) => return violated(Invariant::Unchanged, format!("{batch:?} has other bytes")),
                // A leader sets only the offset and the leader epoch, which come before the magic.
                None if self.batches.iter().any(|batch| batch.bytes()[MAGIC_AT..] == bytes[MAGIC_AT..]) => {
                    return violated(Invariant::InPlace, format!("{base}..={last} was appended elsewhere"));
                }
                None => return violated(Invariant::NothingElse, format!("{base}..={last} is unknown")),
            }
        }
        absent.extend(known.take_while(|batch| batch.base_offset < found.end).cloned());
        Ok(absent)
    }

    /// Checks that the log lacks only deleted batches at its start, and begins and ends where it may.
    fn check_nothing_is_skipped(
        &self,
        found: &Found,
        survival: Survival,
        absent: &[Batch],
    ) -> Result<(), Violation> {
        if found.start > self.deleted {
            let what =
                format!("the log starts at {}, but was only deleted below {}", found.start, self.deleted);
            return violated(Invariant::Kept, what);
        }

        let guaranteed = self.promised.max(self.durable);
        let may_lack = |batch: &&Batch| {
            let is_deleted = batch.last_offset() < self.deleted && batch.base_offset < found.first_segment;
            is_deleted || survival == Survival::Any && batch.last_offset() >= guaranteed
        };
        if let Some(batch) = absent.iter().find(|batch| !may_lack(batch)) {
            return violated(Invariant::Kept, format!("{batch:?} is missing"));
        }

        // The log may end after its last batch, where an empty segment begins.
        let data_end = found.batches.last().map_or(found.end, |last| bounds(last).1 + 1);
        if data_end != found.end && found.end != self.end && !self.boundaries.contains(&found.end) {
            return violated(
                Invariant::NoGap,
                format!("the last batch ends at {data_end}, the log at {}", found.end),
            );
        }
        Ok(())
    }

    /// Makes the model agree with a log that has passed the checks.
    fn adopt(&mut self, found: &Found, absent: &[Batch]) {
        // Deleted batches stay, because producer snapshots remember them.
        for lost in absent.iter().filter(|batch| batch.last_offset() >= self.deleted.min(found.first_segment))
        {
            self.batches.retain(|batch| batch.base_offset != lost.base_offset);
            self.uncompacted.retain(|batch| batch.base_offset != lost.base_offset);
        }

        self.truncate(found.end);
        self.start = found.start;
        self.high_watermark = found.high_watermark;
        self.end = found.end;
    }
}
