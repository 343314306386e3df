//! The state that a log's writer lock protects.

use std::path::PathBuf;
use std::sync::Arc;

use super::checkpoint_source::RecoveryCheckpointHealth;
use super::config::LogConfig;
use super::directory_storage::DirectoryStorage;
use super::epochs::LeaderEpochFileCache;
use super::producer_state::{MarkerGroup, ProducerStateManager};
use super::recovery_checkpoint::CheckpointFile;
use super::savepoints::Savepoints;
use super::segment::SegmentFileState;
use super::segment::config::SegmentConfig;
use super::segment::segment::Segment;
use super::segment::writer::{BatchFacts, SegmentWriter};
use super::state_files;
use super::validate::follower::StoredBatch;
use super::validate::leader::LogValidator;
use crate::format::batch::coordinator::CoordinatorBatches;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::sys::io::Storage;
use crate::sys::machine::sync::Mutex;
use crate::sys::threshold::Threshold;

/// Descriptors needed to rewrite a segment: its four files and a temporary one.
pub(super) const SEGMENT_DESCRIPTORS: usize = 5;

/// The jitter of a segment that is never rolled by age, such as the cleaner's output.
pub(super) const NO_JITTER: i64 = 0;

/// A snapshot is recent if at most this many bytes follow it. Replaying them costs less than the two syncs of a new
/// one.
const RECENT_SNAPSHOT_BYTES: Threshold<u64> = Threshold::new(16 << 10, &[0, 300]);

/// Whether a large append may skip the journal and go straight to its segment. The journal is a file through which
/// the logs of a store share their syncs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bypass {
    /// It may. The caller then syncs the segment, or waits for a ticket, whose sync covers the segment.
    IfLarge,
    /// It may not, because the caller relies on the journal's order, or flushes only the journal. Markers and a
    /// coordinator's records never bypass the journal, so that recovery finds every transaction's outcome there.
    Never,
}

/// The producer state at the base offset of the active segment, until its snapshot is written.
pub(super) type DeferredSnapshot = Option<ProducerStateManager>;

/// Whether the producer snapshot at the end of a segment could be rebuilt after a crash, with all its producers.
///
/// The rebuild starts from the previous snapshot, which is at the segment's `base_offset`. It ignores a snapshot at or
/// below the log start offset. So that snapshot must be above the log start, unless the log still has all its records.
pub(super) fn can_rebuild_snapshot(base_offset: Offset, log_start: Offset) -> bool {
    base_offset > log_start || log_start == Offset(0)
}

/// The state of the file which records that the log [has no replicas](super::unreplicated).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UnreplicatedFile {
    /// No crash can bring it back.
    Absent,
    /// It is durable once the directory needs no sync.
    Present,
    /// A removal has failed, so a crash may leave either state.
    Unknown,
}

/// State that only the writing thread uses.
#[derive(Debug)]
pub(super) struct Writer {
    pub(super) directory: PathBuf,
    pub(super) config: LogConfig,
    /// The last segment; none once the log is closed.
    pub(super) active: Option<SegmentWriter>,
    /// Whether small appends wait in a buffer, so that they share one write.
    pub(super) coalesces: bool,
    pub(super) unreplicated: UnreplicatedFile,
    /// How often a caller has asked for a higher log start offset.
    pub(super) start_requests: u64,
    /// How many of those requests `sync_and_publish` has made durable.
    pub(super) stored_start_requests: u64,
    pub(super) producers: ProducerStateManager,
    /// Recent copies of `producers`, for truncations.
    pub(super) savepoints: Savepoints,
    /// What is known about the file from which crash recovery can resume.
    pub(super) recovery_checkpoint: CheckpointFile,
    /// The status of the recovery checkpoint that was read when the log was opened.
    pub(super) checkpoint_status: Arc<RecoveryCheckpointHealth>,
    pub(super) epochs: LeaderEpochFileCache,
    /// Whether the last write of the leader epochs failed, so that their file is out of date.
    pub(super) are_epochs_dirty: bool,
    /// Whether an append may leave a new epoch in `deferred_epochs`, instead of writing the file itself.
    pub(super) defers_epochs: bool,
    /// The leader epochs that are still to be written. The log's `Core` shares them, and writes them at a flush.
    pub(super) deferred_epochs: Arc<Mutex<Option<LeaderEpochFileCache>>>,
    pub(super) validator: LogValidator,
    /// This and the next three fields are buffers that appends reuse.
    pub(super) batches: CoordinatorBatches,
    pub(super) markers: MarkerGroup,
    /// The batches of the current append whose leader epochs may be new.
    pub(super) epoch_batches: Vec<StoredBatch>,
    /// The sizes, offsets and timestamps of the current append's batches.
    pub(super) batch_facts: Vec<BatchFacts>,
    /// Segments renamed to `.deleted`, each with the Unix time in ms at which its files may be removed.
    pub(super) deleted: Vec<(Arc<Segment>, i64)>,
    /// The offset of the newest producer snapshot. It can also be an offset that needs no snapshot, such as the log
    /// start.
    pub(super) newest_snapshot: Option<Offset>,
    /// How many truncations removed whole segments.
    pub(super) truncations: u64,
    /// Whether an open or a close reuses a recent producer snapshot instead of taking a new one.
    pub(super) keeps_recent_snapshot: bool,
    /// Whether the free disk space is needed to free more.
    pub(super) refuses_appends: bool,
    /// Whether the log may have [inherited changes](super::inherited) that must be synced before its records change.
    pub(super) has_inherited_changes: bool,
    /// Whether crash recovery has left its producer snapshot to the close.
    pub(super) owes_recovery_snapshot: bool,
}

/// Loads the indexes before their files are deleted, for readers that still hold the segment. Errors are ignored.
pub(super) fn load_indexes(segment: &Segment) {
    let _ = segment.offset_index();
    let _ = segment.time_index();
    let _ = segment.aborted_transactions();
}

impl Writer {
    /// The active segment. Every change first checks that the log is not closed, and so has one.
    pub(super) fn active(&mut self) -> &mut SegmentWriter {
        self.active.as_mut().expect("a log that is not closed has a last segment")
    }

    /// Fills `epoch_batches` for an append whose batches all have one leader epoch. Only the first batch can start that
    /// epoch, so it gets the only entry.
    pub(super) fn set_append_epoch(&mut self, epoch: i32) {
        self.epoch_batches.clear();
        if let Some(&BatchFacts { size, base_offset, last_offset, max_timestamp }) = self.batch_facts.first()
        {
            let position = 0;
            let size = size as usize;
            let leader_epoch = Some(epoch);
            let first = StoredBatch { position, size, base_offset, last_offset, max_timestamp, leader_epoch };
            self.epoch_batches.push(first);
        }
    }

    /// Whether the leader epochs of `epoch_batches` may be written to their file after the batches. That is safe only
    /// if they do not decrease, because recovery rebuilds only increasing epochs from the batches.
    pub(super) fn may_defer_epochs(&self) -> bool {
        let appended = self.epoch_batches.iter().map(|batch| batch.leader_epoch);
        self.defers_epochs
            && !self.are_epochs_dirty
            && std::iter::once(self.epochs.latest_epoch()).chain(appended).is_sorted()
    }

    /// Writes the leader epochs.
    pub(super) fn write_epochs(&mut self, storage: &dyn Storage) -> Result<(), Error> {
        let mut deferred = self.deferred_epochs.lock();
        // Write the buffered appends first. An epoch that starts after the end of the segment file would look like
        // lost records.
        let appends = self.active.as_ref().map_or(Ok(()), |active| active.segment().write_buffered());
        let written =
            appends.and_then(|()| state_files::write_epochs(storage, &self.directory, &self.epochs));
        self.are_epochs_dirty = written.is_err();
        *deferred = if written.is_err() && deferred.is_some() {
            // The epochs are still to be written, and the later attempt must write the current ones.
            Some(self.epochs.clone())
        } else {
            None
        };
        written
    }

    /// Writes a producer snapshot at the end offset of the producer state, unless there already is one.
    pub(super) fn take_snapshot(&mut self, storage: &dyn Storage) -> Result<(), Error> {
        let end = self.producers.map_end_offset();
        if self.producers.is_snapshot_due(self.newest_snapshot) {
            state_files::write_producers(storage, &self.directory, &self.producers)?;
            self.newest_snapshot = Some(end);
        }
        Ok(())
    }

    /// Whether the newest snapshot is so close to the log end that no new one is needed. The next open then replays the
    /// few batches after it.
    ///
    /// Three things must hold for that snapshot:
    ///
    /// - It exists, because Kafka assumes that a cleanly closed log without any snapshot has no producers.
    /// - It is above the log start offset, or a load would ignore it.
    /// - It is in the active segment, which is never compacted.
    pub(super) fn has_recent_snapshot(&self, active: &Segment, log_start: Offset) -> Result<bool, Error> {
        let Some(snapshot) = self.newest_snapshot else { return Ok(false) };
        if !self.keeps_recent_snapshot
            || self.producers.is_large()
            || snapshot <= log_start
            || snapshot < active.base_offset()
        {
            return Ok(false);
        }
        match active.find(snapshot)? {
            Some(first) => Ok(active.size() - first.position <= RECENT_SNAPSHOT_BYTES.get()),
            None => Ok(false),
        }
    }

    /// Like [`delete_segments`](Self::delete_segments), but syncs each deletion before the next, so that a crash
    /// leaves no gap.
    pub(super) fn delete_in_order(
        &mut self,
        storage: &DirectoryStorage,
        segments: &[Arc<Segment>],
        now_ms: i64,
    ) -> Result<(), Error> {
        for segment in segments {
            self.delete_segments(storage, std::slice::from_ref(segment), now_ms)?;
            storage.sync(&self.directory)?;
        }
        Ok(())
    }

    /// Renames the files of segments that readers no longer find to `.deleted`, and removes their producer snapshots.
    pub(super) fn delete_segments(
        &mut self,
        storage: &DirectoryStorage,
        segments: &[Arc<Segment>],
        now_ms: i64,
    ) -> Result<(), Error> {
        for segment in segments {
            load_indexes(segment);
            segment.rename(SegmentFileState::Deleted)?;
            state_files::remove_snapshot(storage, &self.directory, segment.base_offset())?;
            self.deleted.push((Arc::clone(segment), now_ms.saturating_add(self.config.file_delete_delay_ms)));
        }
        storage.require_sync();
        Ok(())
    }
}

/// The settings that apply to a segment.
pub(super) fn segment_config(config: &LogConfig, jitter_ms: i64) -> SegmentConfig {
    // The active segment is never compacted, so it must roll within `max.compaction.lag.ms`.
    let is_compacted = config.cleanup_policy.compact;
    let lag_ms = if is_compacted { config.max_compaction_lag_ms } else { i64::MAX };
    SegmentConfig {
        segment_bytes_max: config.segment_bytes,
        segment_ms: config.segment_ms.min(lag_ms),
        segment_jitter_ms: jitter_ms,
        index_bytes_max: config.segment_index_bytes,
        index_interval_bytes: config.index_interval_bytes,
        preallocate: config.preallocate,
    }
}

/// A random number in `0..most`, or 0 if that is empty.
pub(super) fn jitter(most: i64) -> i64 {
    use std::hash::BuildHasher as _;
    // Each `RandomState` has new random keys.
    let random = std::hash::RandomState::new().hash_one(most);
    if most <= 0 { 0 } else { i64::try_from(random % most.unsigned_abs()).unwrap_or(0) }
}
