//! Recovers one segment while a log is opened.
//!
//! 1. Find where the scan starts, and the producer state there.
//! 2. Scan the batches, and apply each to the producer state and the leader epochs. This changes no file.
//! 3. If the scan has stopped at an invalid batch, remove what depends on the bytes from there on.
//! 4. Truncate the segment, and write its indexes, unless it [keeps its files](super).
//! 5. Keep the producer state at the segment's end, for the next segment or for the open log.
//!
//! A segment that is not [unclean](super) is scanned only to rebuild its indexes or to repair an overlap.
//!
//! A roll is *unfinished* if the crash came before the roll's producer snapshot was written in the background.

use std::sync::Arc;

use super::{Cut, LogLoader, SegmentOutcome};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::cleaned_transactions::drop_compacted_transactions;
use crate::log::producer_replay::{self, Extent};
use crate::log::producer_state::ProducerStateManager;
use crate::log::recovery::opener::Opener;
use crate::log::recovery::report::{RecoveryReason, SegmentRecovery};
use crate::log::segment::recover::{Recovered, RecoveryError, RecoveryScan};
use crate::log::segment::segment::Segment;
use crate::log::segment::{NeedsRecovery, RebuildFiles, ResumePoint, SegmentFileKind, Truncation};
use crate::log::state_files::write_producers;

/// The largest segment whose final producer state is copied into a savepoint. After a larger segment, the state may be
/// too large to copy.
const SAVEPOINT_SEGMENT_BYTES_MAX: u64 = 8 << 20;

/// Where the scan of a segment starts.
struct ScanStart {
    /// The recovery checkpoint's position, or `None` for the segment's first byte.
    resume: Option<ResumePoint>,
    scan: RecoveryScan,
    producers: ProducerStateManager,
}

impl LogLoader {
    /// Runs the five steps above on segment `number`, and adds the segment to the report.
    pub(super) fn recover_segment(
        &mut self,
        number: usize,
        why: RecoveryReason,
        is_unclean: bool,
    ) -> Result<SegmentOutcome, Error> {
        let segment = Arc::clone(&self.segments[number]);
        let base_offset = segment.base_offset();
        let next_base = self.segments.get(number + 1).map(|next| next.base_offset());
        let follows_checkpoint = is_unclean && self.follows_checkpoint(number);
        let ScanStart { resume, scan, mut producers } = self.scan_start(number, &why, is_unclean)?;

        // A broker would keep a segment whose only known fault is an index. A bad index is no reason to lose the
        // records after a corrupt batch, so such a segment keeps its files if the scan fails.
        let is_for_indexes = matches!(why, RecoveryReason::IndexMismatch(_));
        // A segment that overlaps the next one is truncated where that one starts.
        let limit = if why == RecoveryReason::Overlap { next_base } else { None };
        let path = segment.path(SegmentFileKind::Log);
        let scan = match self.scan_batches(&segment, scan, limit, &mut producers) {
            Ok(scan) => scan,
            Err(RecoveryError::OffsetOverflow { position, fault }) => {
                self.check_may_change(&segment, position, None, &format!("at byte {position}, {fault}"))?;
                if is_overflow_damage(base_offset, next_base) && is_for_indexes {
                    // A split would move the damaged batch to the end of the log. Readers will refuse it instead.
                    tracing::warn!(?path, position, %fault, "cannot rebuild the indexes of a corrupt segment");
                    segment.scan_max_timestamp()?;
                    return Ok(SegmentOutcome::Kept);
                }
                return Ok(SegmentOutcome::NeedsSplit);
            }
            Err(RecoveryError::Other(error)) => return Err(error),
        };

        if let Some((position, reason)) = scan.truncation() {
            if is_for_indexes {
                tracing::warn!(?path, reason = %why, "cannot rebuild the indexes of a corrupt segment");
                segment.scan_max_timestamp()?;
                return Ok(SegmentOutcome::Kept);
            }
            let cut = Cut { offset: scan.next_offset, leaves_hole: !is_unclean && next_base.is_some() };
            let cut = limit.is_none().then_some(cut);
            self.check_may_change(&segment, position, cut, &format!("at byte {position}, {reason}"))?;
            self.prepare_change_from(base_offset)?;
            if resume.is_none() {
                self.discard_checkpoint_from(base_offset)?;
            }
            if is_unclean {
                // Delete before truncating: after a crash in between, recovery would keep the later segments and a gap.
                self.drop_segments_from(number + 1)?;
            }
        }

        self.is_resumed = resume.is_some() && number + 1 == self.segments.len();
        let is_unclean_active = is_unclean && next_base.is_none();
        let recovered = if is_unclean_active && self.may_keep_files(&segment, &scan, &why)? {
            self.keeps_files = true;
            segment.keep_files(resume, scan)?
        } else {
            self.rebuild_files(segment, scan, resume, is_unclean)?
        };
        self.segments[number] = Arc::clone(&recovered.segment);
        self.ends.insert(base_offset, recovered.next_offset);
        tracing::info!(?path, reason = %why, batches = recovered.batches, "recovered segment");
        if let Some(Truncation { position, bytes, reason }) = &recovered.cut {
            tracing::warn!(?path, position, bytes, %reason, "recovery truncated the segment");
        }

        self.is_state_from_checkpoint = self.is_resumed || follows_checkpoint;
        self.keep_producers(number, producers, recovered.next_offset, is_unclean)?;

        let is_truncated = recovered.cut.is_some();
        // After an unclean segment, a truncation has deleted the later segments too.
        let keeps_later_segments = !is_unclean && next_base.is_some();
        let ends_at_limit = limit == Some(recovered.next_offset);
        let leaves_gap = is_truncated && keeps_later_segments && !ends_at_limit;
        let batches = recovered.batches;
        self.report.segments.push(SegmentRecovery {
            base_offset,
            why,
            batches,
            leaves_gap,
            cut: recovered.cut,
        });
        Ok(if is_truncated { SegmentOutcome::Truncated } else { SegmentOutcome::Kept })
    }

    /// Whether the active `segment` is as a running log leaves it, so that nothing needs a repair.
    fn may_keep_files(
        &self,
        segment: &Segment,
        scan: &RecoveryScan,
        why: &RecoveryReason,
    ) -> Result<bool, Error> {
        // The other openers prepare a directory for Kafka, and promise the files that its recovery writes.
        let runs_log = matches!(self.plan.opener, Opener::Logs | Opener::Store | Opener::Replica);
        let has_only_crashed = !self.state.clean_shutdown && !self.report.sync_had_failed;
        // A new segment has no index files until its first flush.
        let has_sound_indexes = matches!(
            why,
            RecoveryReason::Unclean
                | RecoveryReason::NoTimeIndex
                | RecoveryReason::Files(NeedsRecovery::NoOffsetIndex)
        );
        // Only a rebuild gives the indexes the entries that such a checkpoint needs.
        let has_unusable_checkpoint = !self.is_resumed
            && self
                .resume
                .is_some_and(|point| point.base_offset == segment.base_offset() && point.position > 0);
        let has_lost_records = scan.is_truncated()
            || self.plan.end_at.is_some()
            || !self.report.dropped.is_empty()
            || self.snapshots.last().is_some_and(|newest| *newest > scan.next_offset);
        // After a rebuild, the open also syncs the names that the earlier steps have changed.
        let has_unsynced_repairs = self.directory_storage.has_changed();

        let needs_repair =
            !has_sound_indexes || has_unusable_checkpoint || has_lost_records || has_unsynced_repairs;
        Ok(runs_log && has_only_crashed && !needs_repair && segment.has_first_aborts_of(scan)?)
    }

    /// Truncates the segment where `scan` has stopped, and writes its indexes. `resume` is where the scan has started.
    fn rebuild_files(
        &self,
        segment: Arc<Segment>,
        scan: RecoveryScan,
        resume: Option<ResumePoint>,
        is_unclean: bool,
    ) -> Result<Recovered, Error> {
        if let Some(point) = resume {
            return segment.rebuild_from(&point, scan, self.is_resumed);
        }
        if is_unclean && self.report.sync_had_failed {
            // The page cache may hold bytes that never reached the disk, so all files are rewritten.
            return segment.rebuild(scan, RebuildFiles::All);
        }
        if is_unclean {
            // Truncating in place spares the rebuild a copy of the file, which would fail on a full disk.
            segment.truncate_tail(&scan)?;
        }
        segment.rebuild(scan, RebuildFiles::AsNeeded)
    }

    /// Starts at the recovery checkpoint if that is in this segment and matches its indexes, and otherwise at the first
    /// byte.
    fn scan_start(
        &mut self,
        number: usize,
        why: &RecoveryReason,
        is_unclean: bool,
    ) -> Result<ScanStart, Error> {
        let segment = &self.segments[number];
        let is_active = number + 1 == self.segments.len();
        if *why == RecoveryReason::Unclean
            && let Some(point) = self.resume.filter(|point| point.base_offset == segment.base_offset())
            && let Some(producers) = self.writer.savepoints.newest()
            && let Some(scan) = segment.scanned_to(&point, &self.segment_config)?
        {
            let mut producers = producers.clone();
            // The cleaner may have removed the markers of transactions that are open in this state. It never compacts
            // the active segment, though.
            if !is_active {
                drop_compacted_transactions(&mut producers, &self.segments)?;
            }
            return Ok(ScanStart { resume: Some(point), scan, producers });
        }

        // Once an earlier segment is scanned from its start, the producer state no longer comes from the checkpoint.
        if !is_active {
            self.is_roll_unfinished = false;
        }
        let scan = segment.unscanned(&self.segment_config);
        Ok(ScanStart { resume: None, scan, producers: self.producers_before(number, is_unclean)? })
    }

    /// Returns the producer state at the start of a segment, and keeps or writes a copy of it where that is needed
    /// later. Snapshots above the segment's base offset are left alone.
    fn producers_before(&mut self, number: usize, is_unclean: bool) -> Result<ProducerStateManager, Error> {
        let base_offset = self.segments[number].base_offset();
        let log_start = self.log_start();
        let follows_checkpoint = is_unclean && self.follows_checkpoint(number);

        let mut producers = ProducerStateManager::new(self.config.producer_id_expiration_ms);
        if self.writer.producers.map_end_offset() == base_offset && number > 0 {
            // The scan of the previous segment has left this state.
            std::mem::swap(&mut producers, &mut self.writer.producers);
        } else {
            // An earlier state that the replay can continue from.
            let earlier = if follows_checkpoint {
                self.writer.savepoints.newest()
            } else if is_unclean {
                None
            } else {
                self.open_before_rebuilt.as_ref()
            };
            if let Some(earlier) = earlier {
                producers.restore(earlier);
            }
            // Prefer the checkpoint to a later snapshot, which lacks the transactions with unreplicated markers.
            let snapshot_max = if follows_checkpoint { producers.map_end_offset() } else { base_offset };
            // The later segments are searched for transactions that compaction has removed. That is worth its cost
            // only for an unclean segment, whose producer state is written to snapshots.
            let segments = if is_unclean { &self.segments } else { &self.segments[..number] };
            producer_replay::producers_at(
                &*self.storage,
                &self.directory,
                &self.snapshots,
                &mut producers,
                segments,
                Extent { log_start, end: base_offset, snapshot_max },
                self.state.now_ms,
            )?;
        }

        if !is_unclean {
            // The next segment whose indexes are rebuilt can continue from here.
            self.open_before_rebuilt = Some(producers.only_open());
        } else if follows_checkpoint && self.is_roll_unfinished {
            self.deferred_snapshot = Some(producers.clone());
        } else if base_offset > log_start && !self.snapshots.contains(&base_offset) {
            // The previous segment has left a snapshot at its end offset. After an offset gap, that is not this base
            // offset, so this segment needs its own.
            write_producers(&*self.storage, &self.directory, &producers)?;
            self.snapshots.insert(base_offset);
        }
        Ok(producers)
    }

    /// Continues `scan`, and applies each valid batch to `producers` and the leader epochs. A batch that reaches
    /// `limit` is invalid.
    fn scan_batches(
        &mut self,
        segment: &Segment,
        scan: RecoveryScan,
        limit: Option<Offset>,
        producers: &mut ProducerStateManager,
    ) -> Result<RecoveryScan, RecoveryError> {
        let epochs = &mut self.writer.epochs;
        let epochs_changed = &mut self.report.epochs_changed;
        let path = segment.path(SegmentFileKind::Log);
        segment.scan_for_recovery(scan, &self.segment_config, limit, |frame, position| {
            let epoch = frame.partition_leader_epoch();
            if epoch >= 0 && epochs.latest_epoch().is_none_or(|latest| epoch > latest) {
                *epochs_changed |= epochs.assign(epoch, frame.base_offset()).unwrap_or(false);
            }
            let ended = producer_replay::observe(producers, frame, &path, position)?;
            Ok(ended.and_then(|ended| ended.aborted()))
        })
    }

    /// Discards the recovery checkpoint before a segment is truncated, unless the checkpoint is in an earlier segment.
    fn discard_checkpoint_from(&mut self, base_offset: Offset) -> Result<(), Error> {
        if self.resume.is_some_and(|point| point.base_offset < base_offset) {
            return Ok(());
        }
        self.forget_recovery_checkpoint();
        self.writer.recovery_checkpoint.truncate(&*self.storage, &self.directory, base_offset)
    }

    /// Keeps the producer state at `end`, the end of a recovered segment, for the next step:
    ///
    /// - A state that comes from the recovery checkpoint goes into a savepoint.
    /// - During an unfinished roll, it becomes the writer's state, from which the active segment is scanned.
    /// - If the segment has kept its files, a savepoint takes the place of the snapshot.
    /// - After any other unclean segment, it becomes the writer's state and is written to a snapshot.
    /// - Otherwise it is dropped.
    fn keep_producers(
        &mut self,
        number: usize,
        mut producers: ProducerStateManager,
        end: Offset,
        is_unclean: bool,
    ) -> Result<(), Error> {
        producers.set_map_end_offset(end);
        if self.is_state_from_checkpoint {
            self.writer.savepoints.push(producers);
        } else if self.is_roll_unfinished {
            self.writer.producers = producers;
        } else if is_unclean && self.keeps_files {
            self.keep_as_savepoint(number, producers);
        } else if is_unclean {
            let is_small = self.segments[number].size() <= SAVEPOINT_SEGMENT_BYTES_MAX;
            if is_small && self.has_scanned_unreplicated(number) {
                let mut savepoint = producers.clone();
                savepoint.on_high_watermark_updated(self.high_watermark());
                self.writer.savepoints.push(savepoint);
            }
            self.writer.producers = producers;

            // The state at the start of the log is empty, so the log start counts as a snapshot.
            self.writer.newest_snapshot = Some(self.log_start());
            self.remove_snapshots_above(end)?;
            self.writer.take_snapshot(&*self.storage)?;
            if end > self.log_start() {
                self.snapshots.insert(end);
            }
        }
        Ok(())
    }

    /// Keeps the producer state at the end of the active segment, if [`finish`](Self::finish) can start from it. Otherwise
    /// that step replays the log from a snapshot at or below the high watermark.
    fn keep_as_savepoint(&mut self, number: usize, mut producers: ProducerStateManager) {
        let end = producers.map_end_offset();
        let would_load_snapshot = self.state.high_watermark.is_none_or(|offset| offset >= end);
        if !would_load_snapshot && !self.has_scanned_unreplicated(number) {
            return;
        }

        producers.on_high_watermark_updated(self.high_watermark());
        if would_load_snapshot {
            // The load of a snapshot drops them too.
            producers.remove_expired(self.state.now_ms);
        }
        self.writer.savepoints.push(producers);
    }

    /// Whether this is the last segment, and starts at or below the high watermark. Its scan has then seen every marker
    /// that is not replicated yet.
    ///
    /// A savepoint of its producer state spares [`finish`](Self::finish) a second scan. A snapshot would not, because
    /// it omits the transactions that those markers have ended.
    fn has_scanned_unreplicated(&self, number: usize) -> bool {
        let segment = &self.segments[number];
        number + 1 == self.segments.len()
            && (self.log_start()..=self.high_watermark()).contains(&segment.base_offset())
    }
}

/// Whether an offset overflow in the segment at `base_offset` must come from a damaged base offset of a batch. If the
/// offsets had really overflowed, the next segment's base offset would be out of the 31-bit range too.
fn is_overflow_damage(base_offset: Offset, next_base: Option<Offset>) -> bool {
    next_base.is_some_and(|next| next.0 - base_offset.0 <= i64::from(i32::MAX))
}
