//! The calls that look for lost records, and the rules that each of them applies.
//!
//! | call | caller | end of the log | offset gaps |
//! |---|---|---|---|
//! | `missing_records`, `all_missing_records`, `check_complete` | any | read | searched |
//! | `missing_after_scan` | a replay | as scanned | searched where the scan has not ruled them out |
//! | `missing_before_end` | `verify` | skipped | searched |
//! | `examine_before_open` | the admission, `verify` | read, except for a replica | returned apart from the losses |

use std::path::PathBuf;
use std::time::Duration;

use super::evidence::{Evidence, SegmentEnds};
use crate::format::error::{Error, MissingRecords};
use crate::format::types::Offset;
use crate::log::LogListing;
use crate::log::manifest::MANIFEST;
use crate::log_dir::view::log_dir::{Lengths, LogDir, PartitionDir};
use crate::sys::io::Storage;

/// A running broker updates related files one after another, so a loss must still show after each of these pauses.
const RECHECK_PAUSES_MS: [u64; 4] = [0, 10, 50, 200];
const NAMED_SEGMENTS_MAX: usize = 20;

/// The checks in which the calls differ. All of them check the start of the log and the closed segments' indexes.
#[derive(Clone, Copy)]
struct LossChecks {
    end: EndCheck,
    /// False if a scan has seen no gap between two batches, so that one can only be next to an empty segment.
    may_have_gaps: bool,
}

impl LossChecks {
    const ALL: Self = Self { end: EndCheck::Read, may_have_gaps: true };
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

/// The result of looking for lost records in one log.
#[derive(Debug)]
pub(crate) struct Examined {
    pub(crate) losses: Vec<MissingRecords>,
    /// Before an open, an offset gap that may be a loss or healthy. For any other caller it is among the `losses`.
    pub(crate) gap: Option<MissingRecords>,
    /// Whether a manifest has decided, so that nothing was guessed.
    pub(crate) is_exact: bool,
    /// The base offset of the last segment.
    pub(crate) last_base: Option<Offset>,
    /// Before an open, the segments with records that a valid manifest does not explain.
    pub(crate) unrecorded: Vec<PathBuf>,
}

impl Examined {
    pub(crate) fn describe_unrecorded(&self) -> Option<String> {
        let names = self.unrecorded.iter().filter_map(|path| path.file_name()?.to_str());
        let names = Vec::from_iter(names.take(NAMED_SEGMENTS_MAX)).join(", ");
        let others = if self.unrecorded.len() > NAMED_SEGMENTS_MAX { " and more" } else { "" };
        (!names.is_empty())
            .then(|| format!("{MANIFEST} does not list {names}{others}, as after a copy over an older copy"))
    }
}

impl LogDir {
    /// Returns a range of offsets that is absent from the partition although its other files show that it existed.
    ///
    /// The answer is exact for a log that [`Logs`](crate::Logs) or a [`Store`](crate::Store) was
    /// the last to write: each segment in its `redrive-manifest` must be there and whole, and the log must reach its
    /// recovery point. For any other log, the checkpoints, indexes, producer snapshots and leader epochs are the
    /// evidence. A bare copy of `.log` files has none. Corrupt batches and a torn active segment are not reported here.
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
    /// Without a manifest, a middle segment that was lost with its indexes leaves only an offset gap. That is not reported
    /// where compaction could have left it: beside a running broker, beside the files of a recent pass, or in a compacted range.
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
        let evidence = Evidence::read(self, &partition, &entries)?;

        let checks = LossChecks { end: EndCheck::Scanned(end), may_have_gaps: has_gaps };
        match evidence.check(&SegmentEnds::new(self, log, segment_ends), checks) {
            Ok(found) if found.losses.is_empty() => Ok(None),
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

    /// Examines a partition for the holder of the directory's lock, who is about to open it. With `checks_end`, that
    /// includes the end of the log.
    pub(crate) fn examine_before_open(
        &self,
        partition: &PartitionDir,
        checks_end: bool,
    ) -> Result<Examined, Error> {
        let end = if checks_end { EndCheck::Read } else { EndCheck::Skipped };
        let evidence = Evidence::read(self, partition, &self.list_names(partition)?)?;
        Evidence { is_opening: true, ..evidence }.list_and_check(LossChecks { end, ..LossChecks::ALL })
    }

    fn find_missing(
        &self,
        partition: &PartitionDir,
        checks: LossChecks,
    ) -> Result<Vec<MissingRecords>, Error> {
        // Read first, so that concurrent appends cannot put the evidence ahead of the log.
        let evidence = Evidence::read(self, partition, &self.list_names(partition)?)?;
        evidence.list_and_check(checks).map(|found| found.losses)
    }
}

impl Evidence<'_> {
    /// Lists the log's segments, and looks for each kind of loss.
    fn list_and_check(&self, checks: LossChecks) -> Result<Examined, Error> {
        let log = self.dir.pin_with(self.partition, self.dir.is_held(), Lengths::OfLogs)?.snapshot;
        self.check(&SegmentEnds::new(self.dir, &log, &[]), checks)
    }

    /// Looks for each kind of loss in the segments of `ends`.
    fn check(&self, ends: &SegmentEnds<'_>, checks: LossChecks) -> Result<Examined, Error> {
        let log = ends.log;
        let last_base = log.segments.last().map(|last| last.base_offset);
        let find_end = || match checks.end {
            EndCheck::Read => ends.before(log.segments.len()),
            EndCheck::Scanned(end) => Ok(Some(end)),
            EndCheck::Skipped => Ok(None),
        };
        let unrecorded = if self.is_opening { self.unrecorded(log)? } else { Vec::new() };
        let recorded =
            if unrecorded.is_empty() { self.lost_recorded(ends, &find_end)? } else { Some(Vec::new()) };
        if let Some(losses) = recorded {
            return Ok(Examined { losses, gap: None, is_exact: true, last_base, unrecorded });
        }

        let end = find_end()?;
        let mut losses: Vec<_> = end.and_then(|end| self.lost_end(log, end)).into_iter().collect();
        losses.extend(self.orphan_index(ends)?);
        losses.extend(self.short_closed_segment(ends, checks.may_have_gaps)?);
        losses.extend(end.and_then(|end| self.short_last_segment(log, end)));

        let is_last_empty = log.segments.last().is_some_and(|last| last.len == 0);
        let mut gap = if checks.may_have_gaps {
            self.lost_middle(ends, 0)?
        } else if is_last_empty {
            // The scan cannot have seen a gap before an empty last segment, because no batch follows that gap.
            self.lost_middle(ends, log.segments.len() - 1)?
        } else {
            None
        };
        // A healthy log can have such a gap, so it must not keep a log from opening.
        if !self.is_opening {
            losses.extend(gap.take());
        }

        // This comes last, because Kafka's retention can leave the same evidence, which should not hide a real loss.
        losses.extend(self.lost_start(log));
        Ok(Examined { losses, gap, is_exact: false, last_base, unrecorded })
    }
}

/// The first loss that a power failure cannot explain, or else the first of all.
fn most_certain(found: Vec<MissingRecords>) -> Option<MissingRecords> {
    let certain = found.iter().position(|missing| !missing.may_be_unflushed);
    found.into_iter().nth(certain.unwrap_or(0))
}
