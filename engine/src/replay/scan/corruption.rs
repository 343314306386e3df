//! Decides what a load's sequential slow path does with a batch that it cannot use. There are three outcomes:
//!
//! - A [torn tail](crate::segment) is tolerated and reported.
//! - Any other damage refuses the partition, with an error that also predicts what a broker would do with it.
//! - A lenient load instead skips to the next intact batch.
//!
//! Telling these apart takes CRC checks of the bytes after the damage. An `Inspection` makes them, within a *search
//! budget* of bytes for each segment.

use super::error::ScanError;
use super::intact_batches::Inspection;
use super::map_builder::MapBuilder;
use super::slow_path::{Problem, SlowPath};
use super::stats::Tail;
use crate::format::batch::FrameError;
use crate::format::error::{BrokerView, Corruption, Error, Reason};
use crate::log::RecoveryPoint;
use crate::log::segment::{SegmentReader, Survivor};

impl<B: MapBuilder> SlowPath<'_, B> {
    /// Returns the torn tail, if the bytes between the problem and the end of the log are an unfinished append. The
    /// problem is in segment number `index`.
    pub(crate) fn tolerable_tail(
        &self,
        inspection: &mut Inspection,
        reader: &SegmentReader,
        index: usize,
        problem: &Problem,
    ) -> Result<Option<Tail>, Error> {
        let ScanError::Corrupt(reason @ (Reason::Frame(_) | Reason::Crc(_))) = &problem.fault else {
            return Ok(None);
        };

        // A crash can tear only the end of the last segment, above the offset up to which the log was synced.
        let recovery = self.listing.recovery;
        let is_above_recovery_point = match recovery.recovery_point {
            RecoveryPoint::Absent => true,
            RecoveryPoint::At(point) => self.scan.tracker.expected >= point,
            // The tail cannot be shown to be above the recovery point.
            RecoveryPoint::Unreadable => false,
        };
        let is_last_segment = index + 1 == self.listing.segments.len();
        if recovery.clean_shutdown || !is_last_segment || !is_above_recovery_point {
            return Ok(None);
        }

        // A batch with a correct CRC was written completely, so it was damaged later.
        let complete_batch = inspection.check_ignoring_magic(reader, problem.position)?;
        // If the search budget is used up, that check proved nothing, and the tail is not tolerated either.
        if complete_batch.is_some() || inspection.budget == 0 {
            return Ok(None);
        }

        // A survivor, which is an intact batch further on, shows that the log continued after the damage.
        let is_stopped = || self.context.is_stopped();
        let survivor = inspection.survivor(reader, problem.position + 1, &is_stopped)?;
        Ok((survivor == Survivor::None).then(|| Tail {
            path: reader.path().to_path_buf(),
            position: problem.position,
            bytes: reader.len() - problem.position,
            offset: self.scan.tracker.expected,
            reason: reason.clone(),
        }))
    }

    /// The error that refuses the partition for a problem in segment number `index`.
    pub(crate) fn refusal(&self, reader: &SegmentReader, index: usize, problem: Problem) -> Error {
        let Problem { fault, offset, position, record_name, .. } = problem;
        let path = reader.path().to_path_buf();
        match fault {
            ScanError::Unsupported(reason) => Error::unsupported(path, offset, position, reason),
            ScanError::UnknownVersion(reason) => {
                Error::Unsupported { path, offset, position, reason, is_unknown_version: true }
            }
            ScanError::Corrupt(reason) => {
                let broker =
                    self.broker_view(reader, index, position, &reason).unwrap_or(BrokerView::Unknown);
                Error::Corrupt(Box::new(Corruption {
                    path,
                    offset,
                    position,
                    reason,
                    transactional_id: record_name,
                    broker,
                }))
            }
        }
    }

    /// Predicts what a broker would do with this corruption at startup (LogLoader.recoverLog, LogSegment.recover). The
    /// bad batch is at `position` in segment number `index`.
    fn broker_view(
        &self,
        reader: &SegmentReader,
        index: usize,
        position: u64,
        reason: &Reason,
    ) -> Result<BrokerView, Error> {
        let recovery = self.listing.recovery;
        let segment = &self.listing.segments[index];
        let later = &self.listing.segments[index + 1..];
        // A broker takes a missing or unreadable recovery point for offset 0.
        let recovery_point = recovery.recovery_point.as_broker();

        // After an unclean shutdown, a broker recovers the segment that holds the recovery point, and all later ones.
        // It also recovers any segment that has no index, but truncating that one does not delete the later segments.
        let is_below_recovery_point = later.first().is_some_and(|next| next.base_offset <= recovery_point);
        let is_in_log_recovery = !recovery.clean_shutdown && !is_below_recovery_point;
        let is_recovered = is_in_log_recovery || !segment.has_index;
        if !is_recovered {
            // The broker serves the segment as it is. But after a clean shutdown, it scans the last segment to find the
            // log end offset, and a bad length field makes that scan fail.
            let is_scanned_for_end = recovery.clean_shutdown && later.is_empty();
            return Ok(match reason {
                Reason::Frame(FrameError::Length { .. }) if is_scanned_for_end => BrokerView::RefusesToLoad,
                _ => BrokerView::Serves,
            });
        }

        // Recovery truncates the segment at the first batch that it finds invalid.
        let complete_batch = Inspection::new(reader.len()).check_ignoring_magic(reader, position)?;
        let is_truncated = match reason {
            Reason::Crc(_) => true,
            // Kafka reads a batch with a negative magic as a legacy message, which has a different CRC.
            Reason::Frame(FrameError::Magic { magic: ..0 }) => true,
            // Kafka reads a magic above 2 as 2. For that and the other header errors, the CRC decides.
            Reason::Frame(_) => complete_batch.is_none(),
            _ => false,
        };
        if is_truncated {
            let deleted = if is_in_log_recovery { later } else { &[] };
            return Ok(BrokerView::Cuts {
                bytes: reader.len() - position,
                later_segments: deleted.len(),
                later_bytes: deleted.iter().map(|segment| segment.len).sum(),
            });
        }

        // Recovery accepts the batch. The broker then overlooks the damage, unless the offset index cannot store the
        // batch's offset relative to the segment.
        let relative_offset =
            complete_batch.map(|batch| batch.last_offset.saturating_sub(segment.base_offset.0));
        Ok(match relative_offset {
            Some(..0) => BrokerView::RefusesToLoad,
            Some(offset) if offset > i64::from(i32::MAX) => BrokerView::Splits,
            _ => BrokerView::Overlooks,
        })
    }

    /// Skips a problem in a lenient load.
    pub(crate) fn skip(
        &mut self,
        inspection: &mut Inspection,
        reader: &mut SegmentReader,
        problem: &Problem,
    ) -> Result<(), Error> {
        // Charge the failed CRC check to the search budget too. Otherwise batches that each claim the rest of the file
        // would take quadratic time.
        let has_budget = inspection.spend(problem.size.unwrap_or(0));
        let resume_at =
            if has_budget { self.resume_position(inspection, reader, problem)? } else { reader.len() };

        self.scan.stats.skipped.bytes += resume_at - problem.position;
        self.meter.add(resume_at - problem.position, 0);
        self.scan.record_skip(reader.path(), problem.offset, problem.position, &problem.fault);
        reader.skip_to(resume_at);
        Ok(())
    }

    /// The position of the next intact batch after a problem, or the end of the segment if none is found. If exactly
    /// the bad batch is skipped, this counts it in the statistics.
    fn resume_position(
        &mut self,
        inspection: &mut Inspection,
        reader: &SegmentReader,
        problem: &Problem,
    ) -> Result<u64, Error> {
        // Trust the batch's length only if it leads to another batch or to the end of the file.
        if let Some(size) = problem.size {
            let end = problem.position + size;
            let is_length_trusted =
                end == reader.len() || inspection.check_ignoring_magic(reader, end)?.is_some();
            if is_length_trusted {
                self.scan.stats.skipped.batches += 1;
                return Ok(end);
            }
        }

        let is_stopped = || self.context.is_stopped();
        Ok(match inspection.survivor(reader, problem.position + 1, &is_stopped)? {
            Survivor::At(position) => position,
            Survivor::None | Survivor::Undecided => reader.len(),
        })
    }
}
