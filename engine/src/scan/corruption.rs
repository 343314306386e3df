//! Decides what the slow path does with a batch that it cannot use. There are three outcomes:
//!
//! - A *torn tail*, which is an unfinished append at the end of the log, is tolerated and reported.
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
use crate::batch::FrameError;
use crate::error::{BrokerView, Corruption, Error, Reason};
use crate::log::RecoveryPoint;
use crate::segment::{SegmentReader, Survivor};

impl<B: MapBuilder> SlowPath<'_, B> {
    /// Returns the torn tail, if the bytes between the problem and the end of the log are an unfinished append.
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
        if recovery.clean_shutdown || index + 1 != self.listing.segments.len() || !is_above_recovery_point {
            return Ok(None);
        }

        // A batch with a correct CRC was written completely, so it was damaged later.
        let whole = inspection.check_ignoring_magic(reader, problem.position)?;
        // If the search budget is used up, that check proved nothing, and the tail is not tolerated either.
        if whole.is_some() || inspection.budget == 0 {
            return Ok(None);
        }

        // An intact batch further on shows that the log continued after the damage.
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
            ScanError::Unsupported(reason) => Error::Unsupported { path, offset, position, reason },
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

    /// Predicts what a broker would do with this corruption at startup (LogLoader.recoverLog, LogSegment.recover).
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
        let point = recovery.recovery_point.as_broker();

        // After an unclean shutdown, a broker recovers the segment that holds the recovery point, and all later ones.
        // It also recovers any segment that has no index, but truncating that one does not delete the later segments.
        let is_log_recovered =
            !recovery.clean_shutdown && later.first().is_none_or(|next| next.base_offset > point);
        if !is_log_recovered && segment.has_index {
            // After a clean shutdown, the broker scans the last segment to find the log end offset.
            let is_walked = recovery.clean_shutdown && later.is_empty();
            return Ok(match reason {
                Reason::Frame(FrameError::Length { .. }) if is_walked => BrokerView::RefusesToLoad,
                _ => BrokerView::Serves,
            });
        }

        // Recovery truncates the segment at the first batch that it finds invalid.
        let whole = Inspection::new(reader.len()).check_ignoring_magic(reader, position)?;
        let is_truncated = match reason {
            // Kafka reads a magic below 2 as a legacy message, with a different CRC, and a magic above 2 as 2.
            Reason::Crc(_) | Reason::Frame(FrameError::Magic { magic: ..0 }) => true,
            Reason::Frame(_) => whole.is_none(),
            _ => false,
        };
        if is_truncated {
            let later = if is_log_recovered { later } else { &[] };
            return Ok(BrokerView::Cuts {
                bytes: reader.len() - position,
                later_segments: later.len(),
                later_bytes: later.iter().map(|segment| segment.len).sum(),
            });
        }

        // Recovery accepts the batch. The broker then overlooks the damage, unless the offset index cannot store the
        // batch's offset relative to the segment. (`Serves`, above, is for a segment that is not recovered at all.)
        let relative = whole.map(|whole| whole.last_offset.saturating_sub(segment.base_offset.0));
        Ok(match relative {
            Some(..0) => BrokerView::RefusesToLoad,
            Some(relative) if relative > i64::from(i32::MAX) => BrokerView::Splits,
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
        let len = reader.len();
        // Charge the failed CRC check to the search budget too. Otherwise batches that each claim the rest of the file
        // would take quadratic time.
        let has_budget = inspection.spend(problem.size.unwrap_or(0));

        let end = problem.size.map(|size| problem.position + size);
        let resume_at = match end {
            _ if !has_budget => len,
            // Trust the batch's length only if it leads to another batch or to the end of the file.
            Some(end) if end == len || inspection.check_ignoring_magic(reader, end)?.is_some() => {
                self.scan.stats.skipped.batches += 1;
                end
            }
            _ => {
                let is_stopped = || self.context.is_stopped();
                match inspection.survivor(reader, problem.position + 1, &is_stopped)? {
                    Survivor::At(position) => position,
                    Survivor::None | Survivor::Undecided => len,
                }
            }
        };

        self.scan.stats.skipped.bytes += resume_at - problem.position;
        self.meter.add(resume_at - problem.position, 0);
        self.scan.record_skip(reader.path(), problem.offset, problem.position, problem.fault.to_string());
        reader.skip_to(resume_at);
        Ok(())
    }
}
