//! Decides when the [id offsets](crate::replay::transactions::resume::id_offsets) of a followed log are extended,
//! started again or removed.
//!
//! After a crash, a load uses that file to serve requests without replaying the whole log.

use super::loaded_log::LoadedLog;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::Log;
use crate::replay::scan::checkpoint::Anchor;
use crate::replay::{Checkpoints, IdOffsetsWriter, remove_id_offsets};
use crate::runtime::throttle::Pacer;
use crate::sys::lock_order::{IdOffsetsFile, IdOffsetsState, OrderedMutex};
use crate::sys::threshold::Threshold;

/// A step takes two syncs, so it waits until the log has grown by this multiple of `checkpoint_bytes_min`.
const STEP_FACTOR: u64 = 4;
/// A log that is smaller than this many steps is replayed in a few milliseconds, and gets no id offsets.
const LOG_STEPS_MIN: Threshold<u64> = Threshold::new(8, &[1]);
/// Every step rewrites the file's header, which lists the unfinished transactions. So a step waits for this many log
/// bytes per byte of the header.
const LOG_BYTES_PER_BYTE: u64 = 8;
/// The file is started again once it has more than this many ids for each record of the log. Each live id has a record,
/// so most of the file's ids have then been deleted.
const IDS_PER_RECORD_MAX: u64 = 2;

/// The writer of one log's id offsets, and its schedule.
pub(super) struct IdOffsetsUpkeep {
    /// The least growth of the log between two steps, or `None` if the log gets no id offsets.
    step_bytes_min: Option<u64>,
    /// Held during a step. It is `None` before the first step, and after a step that has failed.
    writer: OrderedMutex<IdOffsetsFile, Option<IdOffsetsWriter>>,
    progress: OrderedMutex<IdOffsetsState, IdOffsetsProgress>,
}

/// A copy of the writer's position, so that `is_due` need not wait for a running step.
enum IdOffsetsProgress {
    /// No step has succeeded yet. `log_bytes` is the log's smallest size since the wait began.
    Waiting {
        log_bytes: u64,
    },
    Extended(WrittenIdOffsets),
}

/// The state of the file after the last step.
struct WrittenIdOffsets {
    anchor: Anchor,
    log_start_offset: Offset,
    end_offset: Offset,
    /// At least this many ids have an entry.
    ids: u64,
    /// The next step is due once the log has grown by this much.
    step_bytes: u64,
}

impl WrittenIdOffsets {
    /// Copies the position of a writer. Returns `None` if the writer has no file yet.
    fn of(writer: &IdOffsetsWriter, step_bytes_min: u64) -> Option<Self> {
        Some(Self {
            anchor: writer.anchor()?.clone(),
            log_start_offset: writer.log_start_offset(),
            end_offset: writer.end_offset(),
            ids: writer.oldest_run_entries(),
            step_bytes: step_bytes_min.max(LOG_BYTES_PER_BYTE * writer.header_bytes()),
        })
    }
}

impl IdOffsetsUpkeep {
    pub(super) fn new(log: &Log, checkpoints: &Checkpoints, checkpoint_bytes_min: u64) -> Self {
        let step_bytes_min = checkpoint_bytes_min.max(1).saturating_mul(STEP_FACTOR);
        Self {
            step_bytes_min: (*checkpoints == Checkpoints::Auto).then_some(step_bytes_min),
            writer: OrderedMutex::default(),
            progress: OrderedMutex::new(IdOffsetsProgress::Waiting { log_bytes: log.appended_size() }),
        }
    }

    /// The least growth of the log between two steps, or `None` if the log gets no id offsets.
    pub(super) fn step_bytes_min(&self) -> Option<u64> {
        self.step_bytes_min
    }

    /// Whether a load could use the file, and it is being extended.
    pub(super) fn are_current(&self, log: &Log, index: &LoadedLog) -> bool {
        let IdOffsetsProgress::Extended(written) = &*self.progress.lock() else { return false };
        self.is_worthwhile(log)
            && has_every_record(index)
            && written.log_start_offset == log.log_start_offset()
            && written.anchor.is_in(&log.view())
    }

    /// Whether the log is large enough to get id offsets.
    fn is_worthwhile(&self, log: &Log) -> bool {
        self.step_bytes_min.is_some_and(|step| log.appended_size() / LOG_STEPS_MIN.get() >= step)
    }

    /// Whether a step is due. While the first step is awaited, this also lowers `log_bytes` if the log has shrunk, so
    /// that a compaction does not hide the appends after it.
    pub(super) fn is_due(&self, log: &Log, index: &LoadedLog) -> bool {
        let Some(step_bytes_min) = self.step_bytes_min else { return false };
        let can_extend = self.is_worthwhile(log) && has_every_record(index) && index.is_valid(log);
        match &mut *self.progress.lock() {
            // The first step may have to read the whole log to create the file, so it waits for enough appends. If the
            // index is provisional, the file exists already and any append is enough.
            IdOffsetsProgress::Waiting { log_bytes } => {
                let size = log.appended_size();
                *log_bytes = size.min(*log_bytes);
                let grown_bytes = size - *log_bytes;
                if !can_extend || grown_bytes == 0 {
                    return false;
                }
                grown_bytes >= step_bytes_min || index.outcome.is_provisional()
            }
            // The step will remove the file.
            IdOffsetsProgress::Extended(written) if is_mostly_deleted(written.ids, index) => true,
            IdOffsetsProgress::Extended(WrittenIdOffsets { anchor, end_offset, step_bytes, .. }) => {
                let until = index.end().min(log.high_watermark());
                let needs_new_anchor = match anchor.bytes_after_in_active(&log.view()) {
                    Some(bytes_after) => bytes_after >= *step_bytes,
                    // The anchor's segment is no longer the active one. The anchor must move at once, before the
                    // cleaner can replace that segment.
                    None => true,
                };
                can_extend && needs_new_anchor && until > *end_offset
            }
        }
    }

    /// Takes a step if one is due, and returns whether another is.
    pub(super) fn write(&self, log: &Log, index: &LoadedLog, pace: Pacer<'_>) -> Result<bool, Error> {
        let mut current_writer = self.writer.lock();
        let Some(step_bytes_min) = self.step_bytes_min else { return Ok(false) };
        if !self.is_due(log, index) {
            return Ok(false);
        }

        let earlier_end = current_writer.as_ref().map(IdOffsetsWriter::end_offset);
        let stepped = self.step(current_writer.take(), log, index, pace);
        // Update the progress even if the step has failed, so that the next attempt waits for more appends.
        let written = match &stepped {
            Ok(Some(writer)) => WrittenIdOffsets::of(writer, step_bytes_min),
            Ok(None) | Err(_) => None,
        };
        *self.progress.lock() = match written {
            Some(written) => IdOffsetsProgress::Extended(written),
            None => IdOffsetsProgress::Waiting { log_bytes: log.appended_size() },
        };

        *current_writer = stepped?;
        let has_advanced = current_writer.as_ref().map(IdOffsetsWriter::end_offset) > earlier_end;
        Ok(has_advanced && self.is_due(log, index))
    }

    /// Extends the file, or removes it if most of its ids are deleted. Returns the writer for the next step.
    fn step(
        &self,
        writer: Option<IdOffsetsWriter>,
        log: &Log,
        index: &LoadedLog,
        pace: Pacer<'_>,
    ) -> Result<Option<IdOffsetsWriter>, Error> {
        let writer = match writer.filter(|writer| writer.is_valid(log)) {
            Some(writer) => writer,
            None => IdOffsetsWriter::open(log)?,
        };

        if is_mostly_deleted(writer.oldest_run_entries(), index) {
            return remove_id_offsets(log).map(|()| None);
        }

        // The writer does not validate the records that it reads, and relies on the index to have done so. An index
        // that came from a checkpoint has not read the records that the checkpoint covers, unless it has been verified
        // since. Such an index is enough only if the writer is already past those records.
        let checkpoint = index.outcome.checkpoint();
        let are_validated = checkpoint.is_verified || writer.end_offset() >= checkpoint.end_offset;
        // Check the index only now, after the writer has noted the log's version. In the other order, both would miss a
        // truncation between the two, and the writer would read replacement records that no index has validated.
        let can_extend = index.is_valid(log) && has_every_record(index) && are_validated;
        if !can_extend {
            return Ok(Some(writer));
        }

        // Sync the log first, so that the new anchor's batch is still in the log after a power loss.
        let until = index.end().min(log.high_watermark());
        if log.durable_offset() < until {
            log.sync()?;
        }
        writer.step(log, until, pace)
    }
}

/// Whether the index has applied every record of its log, so that the newest record of an id is its state.
fn has_every_record(index: &LoadedLog) -> bool {
    index.outcome.stats().is_some_and(|stats| stats.unknown_records + stats.control_batches == 0)
}

/// Whether a file with `ids` ids has far more ids than the log has records, and so should be started again.
fn is_mostly_deleted(ids: u64, index: &LoadedLog) -> bool {
    let records = index.outcome.stats().map_or(0, |stats| stats.records);
    index.outcome.counts_all_records() && ids > IDS_PER_RECORD_MAX * records
}
