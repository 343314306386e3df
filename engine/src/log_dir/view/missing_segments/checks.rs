//! The calls that look for lost records, and the rules that each of them applies.
//!
//! | call | caller | end of the log | offset gaps |
//! |---|---|---|---|
//! | `missing_records`, `all_missing_records`, `check_complete` | any | read | searched |
//! | `missing_after_scan` | a replay | as scanned | searched where the scan has not ruled them out |
//! | `missing_before_end` | `verify` | skipped | searched |
//! | `missing_apart_from_gaps` | a store whose journal lists the log | read | accepted |

use std::time::Duration;

use super::evidence::{Evidence, SegmentEnds};
use crate::error::{Error, MissingRecords};
use crate::io::Storage;
use crate::log::LogListing;
use crate::log_dir::view::log_dir::{Lengths, LogDir, PartitionDir};
use crate::log_dir::view::own_lock::locked_view;
use crate::types::Offset;

/// A running broker updates related files one after another, so a loss must still show after each of these pauses.
const RECHECK_PAUSES_MS: [u64; 4] = [0, 10, 50, 200];

/// The checks in which the calls differ. All of them check the start of the log and the closed segments' indexes.
#[derive(Clone, Copy)]
struct LossChecks {
    end: EndCheck,
    gaps: GapCheck,
}

impl LossChecks {
    const ALL: Self = Self { end: EndCheck::Read, gaps: GapCheck::Searched };
}

/// The source of the log end offset that the evidence is compared with.
#[derive(Clone, Copy)]
enum EndCheck {
    /// The offset is read from the last segment. If that is torn, the end is not checked.
    Read,
    /// A scan has found this offset.
    Scanned(Offset),
    /// The end is not checked.
    Skipped,
}

/// The treatment of offset gaps between segments.
#[derive(Clone, Copy, PartialEq, Eq)]
enum GapCheck {
    /// Every boundary between two segments is examined.
    Searched,
    /// A scan has seen no gap between two batches, so one can only be next to an empty segment.
    NoneInScan,
    /// A gap is a loss only if an index refers to its offsets.
    Accepted,
}

impl LogDir {
    /// Returns a range of offsets that is absent from the partition although a checkpoint, an index, a producer
    /// snapshot or the leader epochs show that it existed. A bare copy of `.log` files has no such evidence. Corrupt
    /// batches and torn tails are not reported here.
    ///
    /// Cost: two listings, and the batches after the last index entry of each segment. Under a running broker, a
    /// suspected loss is rechecked for about 0.3 s.
    ///
    /// # Errors
    /// As [`listing`](Self::listing).
    pub fn missing_records(&self, partition: &PartitionDir) -> Result<Option<MissingRecords>, Error> {
        self.all_missing_records(partition).map(most_certain)
    }

    /// As [`missing_records`](Self::missing_records), with a range for each kind of evidence. A log can have lost both
    /// its first and its last segments, for example.
    ///
    /// # Errors
    /// As [`listing`](Self::listing).
    pub fn all_missing_records(&self, partition: &PartitionDir) -> Result<Vec<MissingRecords>, Error> {
        if let Some(locked) = locked_view(partition) {
            // The files cannot change under the manager's lock, so they need no second check.
            let evidence = Evidence::read(&locked.dir, partition, &locked.dir.list_names(&partition.path)?);
            return Evidence { opening: Some(&locked), ..evidence }.list_and_check(LossChecks::ALL);
        }

        let mut found = self.find_missing(partition, LossChecks::ALL);
        for pause_ms in RECHECK_PAUSES_MS {
            if found.as_ref().is_ok_and(Vec::is_empty) {
                break;
            }
            // A suspected loss or an error is always rechecked once. Waiting can help only if a broker is running.
            if pause_ms > 0 && !self.is_held() {
                break;
            }
            std::thread::sleep(Duration::from_millis(pause_ms));
            found = self.reread_checkpoints()?.find_missing(partition, LossChecks::ALL);
        }
        found
    }

    /// Fails if [`missing_records`](Self::missing_records) finds a loss.
    ///
    /// A middle segment that was lost with its indexes leaves only an offset gap. That is not reported where compaction
    /// could have left it: beside a running broker, beside the files of a recent pass, or in a compacted range.
    ///
    /// # Errors
    /// [`Error::MissingRecords`], or as [`listing`](Self::listing).
    pub fn check_complete(&self, partition: &PartitionDir) -> Result<(), Error> {
        self.missing_records(partition)?
            .map_or(Ok(()), |missing| Err(Error::MissingRecords(Box::new(missing))))
    }

    /// As [`missing_records`](Self::missing_records) for a log that was just scanned up to `end`. It reuses the scan's
    /// results: `pinned` is the storage with the scan's listing, `has_gaps` says whether the scan saw an offset gap,
    /// and `segment_ends` has the end offsets of the segments that it read.
    pub(crate) fn missing_after_scan(
        &self,
        pinned: &dyn Storage,
        log: &LogListing,
        end: Offset,
        has_gaps: bool,
        segment_ends: &[Option<Offset>],
    ) -> Result<Option<MissingRecords>, Error> {
        let partition =
            PartitionDir { topic_partition: log.topic_partition.clone(), path: log.directory.clone() };
        let entries = pinned.list(&partition.path).map_err(Error::io("list", &partition.path))?;
        let evidence = Evidence::read(self, &partition, &entries);

        let gaps = if has_gaps { GapCheck::Searched } else { GapCheck::NoneInScan };
        let checks = LossChecks { end: EndCheck::Scanned(end), gaps };
        match evidence.check(&SegmentEnds::new(self, log, segment_ends), checks) {
            Ok(found) if found.is_empty() => Ok(None),
            // The log may have changed since the scan.
            _ => self.missing_records(&partition),
        }
    }

    /// As [`missing_records`](Self::missing_records), but leaves the end of the log unchecked. It is for a caller that
    /// has already accounted for the end, so that an apparent loss there does not hide an earlier one.
    pub(crate) fn missing_before_end(
        &self,
        partition: &PartitionDir,
    ) -> Result<Option<MissingRecords>, Error> {
        let checks = LossChecks { end: EndCheck::Skipped, ..LossChecks::ALL };
        self.find_missing(partition, checks).map(most_certain)
    }

    /// As [`missing_records`](Self::missing_records), but no offset gap counts as evidence. It is for a caller that
    /// holds the lock, and checks the size of the sealed segments itself.
    pub(crate) fn missing_apart_from_gaps(
        &self,
        partition: &PartitionDir,
    ) -> Result<Option<MissingRecords>, Error> {
        let checks = LossChecks { gaps: GapCheck::Accepted, ..LossChecks::ALL };
        self.find_missing(partition, checks).map(most_certain)
    }

    /// The base offset of the last segment that follows an offset gap or a torn segment.
    pub(crate) fn last_gap_end(&self, log: &LogListing) -> Result<Option<Offset>, Error> {
        let ends = SegmentEnds::new(self, log, &[]);
        for (number, segment) in log.segments.iter().enumerate().skip(1).rev() {
            if ends.before(number)?.is_none_or(|end| end < segment.base_offset) {
                return Ok(Some(segment.base_offset));
            }
        }
        Ok(None)
    }

    fn find_missing(
        &self,
        partition: &PartitionDir,
        checks: LossChecks,
    ) -> Result<Vec<MissingRecords>, Error> {
        // Read first, so that concurrent appends cannot put the evidence ahead of the log.
        let evidence = Evidence::read(self, partition, &self.list_names(&partition.path)?);
        evidence.list_and_check(checks)
    }
}

impl Evidence<'_> {
    /// Lists the log's segments, and looks for each kind of loss.
    fn list_and_check(&self, checks: LossChecks) -> Result<Vec<MissingRecords>, Error> {
        let log = self.dir.pin_with(self.partition, self.dir.is_held(), Lengths::OfLogs)?.snapshot;
        self.check(&SegmentEnds::new(self.dir, &log, &[]), checks)
    }

    /// Looks for each kind of loss in the segments of `ends`.
    fn check(&self, ends: &SegmentEnds<'_>, checks: LossChecks) -> Result<Vec<MissingRecords>, Error> {
        let log = ends.log;
        let end = match checks.end {
            EndCheck::Read => ends.before(log.segments.len())?,
            EndCheck::Scanned(end) => Some(end),
            EndCheck::Skipped => None,
        };
        let may_have_gaps = checks.gaps != GapCheck::NoneInScan;

        let mut found: Vec<_> = end.and_then(|end| self.lost_end(log, end)).into_iter().collect();
        found.extend(self.orphan_index(ends)?);
        found.extend(self.short_closed_segment(ends, may_have_gaps)?);
        found.extend(end.and_then(|end| self.short_last_segment(log, end)));

        let is_last_empty = log.segments.last().is_some_and(|last| last.len == 0);
        found.extend(match checks.gaps {
            GapCheck::Searched => self.lost_middle(ends, 0)?,
            // The scan cannot have seen a gap before an empty last segment, because no batch follows that gap.
            GapCheck::NoneInScan if is_last_empty => self.lost_middle(ends, log.segments.len() - 1)?,
            GapCheck::NoneInScan | GapCheck::Accepted => None,
        });

        // This comes last, because Kafka's retention can leave the same evidence, which should not hide a real loss.
        found.extend(self.lost_start(log));
        Ok(found)
    }
}

/// The first loss that a power failure cannot explain, or else the first of all.
fn most_certain(found: Vec<MissingRecords>) -> Option<MissingRecords> {
    let certain = found.iter().position(|missing| !missing.may_be_unflushed);
    found.into_iter().nth(certain.unwrap_or(0))
}
