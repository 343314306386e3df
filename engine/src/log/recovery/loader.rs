//! Opening and recovering a log (Kafka's LogLoader).
//!
//! 1. `.deleted` and `.cleaned` files are removed, and `.swap` files replace the segments that they cover.
//! 2. A segment is recovered if its index files are missing or contradict its batches.
//! 3. After an unclean shutdown, the segment that holds the recovery point and all later segments are *unclean*, and
//!    are recovered too. If one must be truncated, the segments after it are deleted. If the log has a valid recovery
//!    checkpoint and the opener allows it, the scan starts there.
//! 4. Overlapping segments are repaired.
//! 5. Leader epochs and producer snapshots after the log end are removed. The producer state is rebuilt from the
//!    newest snapshot and the batches after it.
//!
//! This file has steps 1 and 4, and selects the segments for steps 2 and 3. `loader/scan.rs` recovers one segment, and
//! `loader/finish.rs` has step 5. `loader/recorded.rs` compares the segments with the log's manifest.
//!
//! In a store and in `Logs`, an intact active segment is only scanned. It *keeps its files*: recovery writes neither its
//! indexes nor a producer snapshot, and leaves the syncs to [`inherited`](crate::log::inherited).
//!
//! A store's [journal](crate::log::journal) records how far each log was acknowledged. A store refuses any repair that would
//! change acknowledged bytes. Batch lengths and base offsets have no checksum, so a flipped bit can look like a torn
//! write, an overlap or an offset overflow, and the repair would lose valid records.

mod entries;
mod finish;
mod recorded;
mod scan;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use self::entries::Entries;
use super::log_state::LogState;
use super::opener::{Damage, Keeps, LogPlan, Opener};
use super::overlap::{self, OverlapRepair};
use super::report::{LogRecovery, RecoveryReason};
use super::split::split;
use super::temporary_files::{Tidied, tidy_up};
use crate::format::batch::coordinator::CoordinatorBatches;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::LogConfig;
use crate::log::abort_counts::AbortCounts;
use crate::log::checkpoint_source::RecoveryCheckpointHealth;
use crate::log::directory_storage::DirectoryStorage;
use crate::log::manifest::{MANIFEST_WITNESS, Manifest};
use crate::log::producer_state::{MarkerGroup, ProducerStateManager};
use crate::log::recovery_checkpoint::{self, CheckpointFile, RecoveryCheckpoint};
use crate::log::segment::config::SegmentConfig;
use crate::log::segment::failed_syncs::create_owed_marker;
use crate::log::segment::segment::Segment;
use crate::log::segment::{
    IndexCheck, NeedsRecovery, ResumePoint, SegmentFileKind, SegmentFileName, SegmentFileState,
};
use crate::log::state_files::{read_epochs, remove_snapshot, snapshot_crc};
use crate::log::unreplicated::UNREPLICATED;
use crate::log::validate::leader::LogValidator;
use crate::log::writer::{
    DeferredSnapshot, UnreplicatedFile, Writer, can_rebuild_snapshot, jitter, segment_config,
};
use crate::sys::io::storage::file_exists;
use crate::sys::io::{Entry, EntryKind, SYNC_FAILED, Storage};

/// The result of recovering one segment.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SegmentOutcome {
    /// The segment has all its bytes.
    Kept,
    Truncated,
    /// The segment's relative offsets overflow. It is unchanged, and must be split first.
    NeedsSplit,
}

/// The removal of the end of a segment.
#[derive(Clone, Copy)]
struct Cut {
    /// The first offset that is removed.
    offset: Offset,
    /// Whether later segments stay.
    leaves_hole: bool,
}

/// The state of a log while it is being opened.
pub(super) struct LogLoader {
    plan: LogPlan,
    storage: Arc<dyn Storage>,
    /// The same storage, with the state of the directory's syncs.
    directory_storage: Arc<DirectoryStorage>,
    /// Whether the log directory's clean shutdown marker shows that the previous process has synced every file and
    /// name.
    is_found_synced: bool,
    directory: PathBuf,
    entries: Entries,
    config: LogConfig,
    segment_config: SegmentConfig,
    state: LogState,
    report: LogRecovery,
    /// The segments in order of base offset. A segment's *number* is its index here.
    pub(super) segments: Vec<Arc<Segment>>,
    /// Offsets of the producer snapshots in the directory. Listing them for each segment would take quadratic time.
    snapshots: BTreeSet<Offset>,
    /// The segments that must be recovered even after a clean shutdown, by base offset, each with the reason.
    needs_recovery: BTreeMap<Offset, RecoveryReason>,
    /// End offsets of the segments that were checked or recovered, by base offset.
    ends: BTreeMap<Offset, Offset>,
    /// The recorded number of entries in each segment's transaction index, which reveals lost entries.
    abort_counts: AbortCounts,
    /// The valid manifest that the directory has.
    manifest: Option<Manifest>,
    has_manifest_witness: bool,
    /// Whether the leader epochs before the first segment must stay, because their records may be in remote storage.
    may_be_tiered: bool,
    /// The recovery checkpoint's position, where the scan of its segment starts. The writer's newest savepoint (a copy
    /// of the producer state in memory) has the producers at that position.
    resume: Option<ResumePoint>,
    /// Whether the scan of the active segment started at the checkpoint. The segment's indexes are then not flushed.
    is_resumed: bool,
    /// Whether the active segment was scanned, and has kept its files.
    keeps_files: bool,
    /// Whether the producer state at the log end was derived from the checkpoint, and so needs no snapshot.
    is_state_from_checkpoint: bool,
    /// Whether the crash has interrupted a roll. With many producers, a roll leaves its producer snapshot to be written
    /// in the background, and the crash came before that write. Recovery then continues from the checkpoint in the
    /// previous segment, and leaves the snapshot to the background again.
    is_roll_unfinished: bool,
    /// The producer state for that snapshot.
    deferred_snapshot: DeferredSnapshot,
    /// The open transactions at the start of the last segment that was scanned although it is not unclean, usually to
    /// rebuild its indexes. The next such scan replays the log from this state. If the snapshots are lost too, each
    /// scan would otherwise have to replay all earlier segments, which takes quadratic time.
    open_before_rebuilt: Option<ProducerStateManager>,
    /// The state that the open log's writer starts with.
    writer: Writer,
}

impl LogLoader {
    /// Runs step 1, and reads the leader epochs. `witnesses` are files that step 1 must keep despite their `.deleted`
    /// names. With `may_be_tiered`, it also keeps the leader epochs of deleted segments.
    pub(super) fn new(
        storage: Arc<dyn Storage>,
        directory: &Path,
        config: LogConfig,
        state: LogState,
        may_be_tiered: bool,
        witnesses: &[&str],
        plan: LogPlan,
    ) -> Result<Self, Error> {
        let is_managed = plan.opener != Opener::Standalone;

        let directory_storage = Arc::new(DirectoryStorage::new(storage));
        let storage: Arc<dyn Storage> = directory_storage.clone();
        let mut entries = Entries::list(&directory_storage, directory)?;
        let found = entries.current(&directory_storage, directory)?;
        let Tidied { names, epochs_changed } =
            tidy_up(&storage, directory, &found, may_be_tiered, witnesses)?;
        let report = LogRecovery { tidied: names, epochs_changed, ..LogRecovery::default() };

        let epochs = read_epochs(&*storage, directory)?;
        let expiration_ms = config.producer_id_expiration_ms;
        let no_leader_epoch = -1;
        let writer = Writer {
            directory: directory.to_path_buf(),
            config: config.clone(),
            active: None,
            coalesces: false,
            unreplicated: UnreplicatedFile::Absent,
            start_requests: 0,
            stored_start_requests: 0,
            producers: ProducerStateManager::new(expiration_ms),
            savepoints: Default::default(),
            recovery_checkpoint: CheckpointFile::Absent,
            checkpoint_status: RecoveryCheckpointHealth::new(),
            epochs,
            are_epochs_dirty: false,
            defers_epochs: false,
            deferred_epochs: Arc::default(),
            validator: LogValidator::default(),
            batches: CoordinatorBatches::new(Offset(0), no_leader_epoch),
            markers: MarkerGroup::default(),
            epoch_batches: Vec::new(),
            batch_facts: Vec::new(),
            deleted: Vec::new(),
            newest_snapshot: None,
            truncations: 0,
            keeps_recent_snapshot: plan.opener.is_store(),
            refuses_appends: false,
            has_inherited_changes: false,
            owes_recovery_snapshot: false,
        };

        let segment_config = segment_config(&config, jitter(config.segment_jitter_ms));
        let abort_counts = AbortCounts::read(&*storage, directory, &found)?;
        let directory = directory.to_path_buf();
        Ok(Self {
            plan,
            storage,
            directory_storage,
            is_found_synced: is_managed && state.clean_shutdown,
            directory,
            entries,
            config,
            segment_config,
            state,
            report,
            segments: Vec::new(),
            snapshots: BTreeSet::new(),
            needs_recovery: BTreeMap::new(),
            ends: BTreeMap::new(),
            abort_counts,
            manifest: None,
            has_manifest_witness: false,
            may_be_tiered,
            resume: None,
            is_resumed: false,
            keeps_files: false,
            is_state_from_checkpoint: false,
            is_roll_unfinished: false,
            deferred_snapshot: None,
            open_before_rebuilt: None,
            writer,
        })
    }

    /// Opens the segments for the first time, and compares them with the manifest.
    pub(super) fn load_first(&mut self) -> Result<(), Error> {
        let orphans = self.load_segments()?;
        self.look_for_failed_sync()?;
        // The orphans show a loss too, so they stay until it has been dealt with.
        self.compare_with_manifest()?;
        self.remove_orphaned_indexes(&orphans)
    }

    /// Looks for the [marker of a failed sync](crate::sys::io::failed_syncs). The segments must be open, because they tell
    /// whether this process still owes it.
    fn look_for_failed_sync(&mut self) -> Result<(), Error> {
        create_owed_marker(&*self.storage, &self.directory, &self.segments)?;
        let marker = self.directory.join(SYNC_FAILED);
        if file_exists(&*self.storage, &marker).map_err(Error::io("read", &marker))? {
            self.report.sync_had_failed = true;
            // A failed sync rules out a clean shutdown.
            self.state.clean_shutdown = false;
            self.is_found_synced = false;
        }
        Ok(())
    }

    fn entries(&mut self) -> Result<Arc<[Entry]>, Error> {
        self.entries.current(&self.directory_storage, &self.directory)
    }

    /// Opens every segment and finds those that need recovery. Returns the index files that have no `.log` file.
    fn load_segments(&mut self) -> Result<Vec<SegmentFileName>, Error> {
        let entries = self.entries()?;
        let mut kinds_by_offset: BTreeMap<Offset, Vec<SegmentFileKind>> = BTreeMap::new();
        for entry in entries.iter() {
            if entry.name.as_encoded_bytes().ends_with(b".snapshot.tmp") {
                // A crash has interrupted the write of this snapshot. The file only takes up space.
                let _ = self.storage.remove_file(&self.directory.join(&entry.name));
            }
            let name = entry.name.to_str().and_then(SegmentFileName::parse);
            let Some(name) = name.filter(|name| name.state == SegmentFileState::Live) else { continue };
            if !matches!(entry.kind, EntryKind::File { .. }) {
                // Ignoring it would leave the log incomplete, and its offsets would be assigned again.
                let reason = "it is named like a segment file but is not a regular file".to_owned();
                return Err(Error::NotRead { path: self.directory.join(&entry.name), reason });
            }
            kinds_by_offset.entry(name.offset).or_default().push(name.kind);
        }

        self.segments.clear();
        self.snapshots.clear();
        self.open_before_rebuilt = None;
        self.keeps_files = false;
        // This function runs again after a split or an overlap repair, and the checkpoint then no longer applies.
        self.forget_recovery_checkpoint();
        if entries.iter().any(|entry| entry.name == recovery_checkpoint::FILE) {
            self.writer.recovery_checkpoint = CheckpointFile::Unchecked;
        }

        self.has_manifest_witness = entries.iter().any(|entry| entry.name == MANIFEST_WITNESS);
        if entries.iter().any(|entry| entry.name == UNREPLICATED) {
            self.writer.unreplicated = UnreplicatedFile::Present;
        }

        let mut orphans = Vec::new();
        for (base_offset, kinds) in kinds_by_offset {
            if kinds.contains(&SegmentFileKind::Snapshot) {
                self.snapshots.insert(base_offset);
            }
            if kinds.contains(&SegmentFileKind::Log) {
                self.open_segment(base_offset, &kinds)?;
            } else {
                // A snapshot needs no segment.
                let indexes = kinds.into_iter().filter(|kind| *kind != SegmentFileKind::Snapshot);
                let state = SegmentFileState::Live;
                orphans.extend(indexes.map(|kind| SegmentFileName { offset: base_offset, kind, state }));
            }
        }
        Ok(orphans)
    }

    fn remove_orphaned_indexes(&mut self, orphans: &[SegmentFileName]) -> Result<(), Error> {
        for name in orphans {
            let path = self.directory.join(name.to_string());
            self.storage.remove_file(&path).map_err(Error::io("remove", path))?;
            self.report.tidied.push(name.to_string());
        }
        Ok(())
    }

    /// Adds a segment, and notes whether its index files call for a recovery. `kinds` are the files that it has.
    fn open_segment(&mut self, base_offset: Offset, kinds: &[SegmentFileKind]) -> Result<(), Error> {
        let segment =
            Segment::open(Arc::clone(&self.storage), &self.directory, base_offset, SegmentFileState::Live)?;
        let expected_aborts = self.abort_counts.get(base_offset);
        let need = match segment.check(kinds, expected_aborts) {
            // The transaction index has an entry of an unknown version. A broker refuses to start then, but a store
            // rebuilds the index.
            Err(error @ Error::Index { .. }) if self.plan.opener.is_store() => {
                tracing::warn!(%error, "rebuilding a damaged transaction index");
                Some(NeedsRecovery::AbortsMissing { found: 0, expected: expected_aborts })
            }
            checked => checked?,
        };
        if let Some(need) = need {
            self.needs_recovery.entry(base_offset).or_insert(need.into());
        } else if !kinds.contains(&SegmentFileKind::TimeIndex) {
            self.needs_recovery.entry(base_offset).or_insert(RecoveryReason::NoTimeIndex);
        }
        self.segments.push(Arc::new(segment));
        Ok(())
    }

    /// Adopts the recovery checkpoint if it matches the log.
    pub(super) fn load_recovery_checkpoint(
        &mut self,
        status: &Arc<RecoveryCheckpointHealth>,
    ) -> Result<(), Error> {
        if self.report.sync_had_failed || matches!(self.writer.recovery_checkpoint, CheckpointFile::Absent) {
            return Ok(());
        }

        let expiration_ms = self.config.producer_id_expiration_ms;
        let checkpoint = RecoveryCheckpoint::read(
            &self.storage,
            status,
            &self.directory,
            expiration_ms,
            self.state.now_ms,
        );
        if let Some((RecoveryCheckpoint { point, producers }, file)) = checkpoint
            && self.has_batches_before(&point)?
        {
            self.is_roll_unfinished = self.has_crashed_during_roll(&point, &producers);
            self.writer.savepoints.push(producers);
            self.writer.recovery_checkpoint = file;
            self.writer.checkpoint_status = Arc::clone(status);
            self.state.recovery_point = self.state.recovery_point.max(point.next_offset);
            self.resume = Some(point);
        } else {
            tracing::info!(path = ?self.directory, "ignoring a stale or damaged recovery checkpoint");
        }
        Ok(())
    }

    /// Whether the log still has the batches that were before `point` when the checkpoint was written.
    fn has_batches_before(&self, point: &ResumePoint) -> Result<bool, Error> {
        let Some(segment) = self.segments.iter().rfind(|segment| segment.base_offset() == point.base_offset)
        else {
            return Ok(false);
        };
        match point.position {
            // The segment has no batch to compare, so the checkpoint has the CRC of the snapshot at its base offset.
            0 => Ok(snapshot_crc(&*self.storage, &self.directory, point.base_offset) == Some(point.tail_crc)),
            _ => segment.matches(point),
        }
    }

    /// Whether the files look as they do between a roll and the write of its deferred snapshot: the checkpoint is in
    /// the segment before the active one and has many producers, and the active segment has no snapshot.
    fn has_crashed_during_roll(&self, point: &ResumePoint, producers: &ProducerStateManager) -> bool {
        let [.., sealed, active] = &self.segments[..] else { return false };
        !self.state.clean_shutdown
            // Only the new segment may need recovery, because it may have no index files yet.
            && self.needs_recovery.keys().all(|base| *base == active.base_offset())
            && producers.is_large()
            && point.base_offset == sealed.base_offset()
            && !self.snapshots.contains(&active.base_offset())
            && can_rebuild_snapshot(sealed.base_offset(), self.log_start())
    }

    /// Whether segment `number` is the active segment, and the producer state at its start can be derived from the
    /// checkpoint.
    fn follows_checkpoint(&self, number: usize) -> bool {
        let base_offset = self.segments[number].base_offset();
        let is_active = number + 1 == self.segments.len();
        let is_checkpoint_at_start =
            self.resume.is_some_and(|point| point.base_offset == base_offset && point.position == 0);
        let starts_with_checkpoint = is_checkpoint_at_start && base_offset > self.log_start();
        is_active && (self.is_roll_unfinished || starts_with_checkpoint)
    }

    fn forget_recovery_checkpoint(&mut self) {
        self.resume = None;
        self.is_roll_unfinished = false;
        self.deferred_snapshot = None;
        self.writer.savepoints.clear();
    }

    /// Recovers the segments that need it, starting over after a split or an overlap repair.
    pub(super) fn recover(&mut self) -> Result<(), Error> {
        let mut unclean_from = self.state.recovery_point;
        loop {
            let first_unclean = if self.state.clean_shutdown {
                self.segments.len()
            } else {
                let first_above =
                    self.segments.partition_point(|segment| segment.base_offset() <= unclean_from);
                first_above.saturating_sub(1)
            };

            let needs_split = self.recover_segments(first_unclean)?;
            if let Some(number) = needs_split {
                self.prepare_change_from(self.segments[number].base_offset())?;
                let parts = split(&self.storage, &self.directory, &self.segments[number])?;
                self.needs_recovery.extend(parts.iter().map(|base| (*base, RecoveryReason::Split)));
                // Earlier segments are already recovered.
                unclean_from = unclean_from.max(self.segments[number].base_offset());
            } else {
                let needs_reload = self.repair_overlaps()?;
                if !needs_reload {
                    return Ok(());
                }
            }
            let orphans = self.load_segments()?;
            self.remove_orphaned_indexes(&orphans)?;
        }
    }

    /// Repairs overlapping segments. Returns true if a segment was deleted or renamed, so that the segments must be
    /// loaded again.
    fn repair_overlaps(&mut self) -> Result<bool, Error> {
        for number in 1..self.segments.len() {
            let earlier = &Arc::clone(&self.segments[number - 1]);
            let later = &Arc::clone(&self.segments[number]);
            let Some(&end) = self.ends.get(&earlier.base_offset()).filter(|end| **end > later.base_offset())
            else {
                continue;
            };
            let first_byte = 0;
            let fault = format!("it ends at offset {end}, inside the next segment");
            // Kafka can leave an overlap. Among recorded segments, only damage can.
            let cut = self.manifest.as_ref().map(|_| Cut {
                offset: Offset(later.base_offset().0 - 1),
                leaves_hole: later.base_offset() <= self.state.recovery_point,
            });
            self.check_may_change(earlier, first_byte, cut, &fault)?;
            self.prepare_change_from(earlier.base_offset())?;
            match overlap::repair(&*self.storage, &self.directory, earlier, end, later)? {
                OverlapRepair::Done => {
                    self.report.tidied.push(format!("{:020}.log", later.base_offset().0));
                    return Ok(true);
                }
                OverlapRepair::Truncate => {
                    let is_unclean = false;
                    self.recover_segment(number - 1, RecoveryReason::Overlap, is_unclean)?;
                }
            }
        }
        Ok(false)
    }

    /// Recovers the segments that need it, in order. Those from number `first_unclean` on always do. Stops at a segment
    /// that must be split first, and returns its number.
    fn recover_segments(&mut self, first_unclean: usize) -> Result<Option<usize>, Error> {
        for number in 0..self.segments.len() {
            let base_offset = self.segments[number].base_offset();
            let is_unclean = number >= first_unclean;
            let why = match self.needs_recovery.get(&base_offset) {
                Some(why) => why.clone(),
                None if is_unclean => RecoveryReason::Unclean,
                None => match self.check_flushed(number)? {
                    None => continue,
                    Some(index) => RecoveryReason::IndexMismatch(index),
                },
            };

            let outcome = self.recover_segment(number, why, is_unclean)?;
            if outcome == SegmentOutcome::NeedsSplit {
                return Ok(Some(number));
            }
            let is_truncated = outcome == SegmentOutcome::Truncated;
            self.needs_recovery.remove(&base_offset);
            if is_truncated && is_unclean {
                // The later segments have been deleted.
                break;
            }
            if is_truncated {
                // The later snapshots include producers of the records that were just removed.
                self.remove_snapshots_above(base_offset)?;
            }
        }

        // An unclean last segment has been scanned above. Any other must still be checked before it takes appends.
        let Some(last) = self.segments.len().checked_sub(1).filter(|last| *last < first_unclean) else {
            return Ok(None);
        };
        let Some(why) = obstacle_to_appends(&self.segments[last])? else { return Ok(None) };
        let is_unclean = true;
        let outcome = self.recover_segment(last, why, is_unclean)?;
        Ok((outcome == SegmentOutcome::NeedsSplit).then_some(last))
    }

    /// Checks the indexes of a segment that needs no scan. Returns the index that contradicts the batches, if any.
    fn check_flushed(&mut self, number: usize) -> Result<Option<SegmentFileKind>, Error> {
        let segment = &self.segments[number];
        let is_active = number + 1 == self.segments.len();
        let checked = segment.check_indexes(is_active)?;
        if let IndexCheck::Consistent { end } = checked {
            self.ends.insert(segment.base_offset(), end);
        }

        let LogState { recovery_point, may_reset, .. } = self.state;
        // After a clean shutdown the log ends at the recovery point, so any other end may mean a damaged last batch. A
        // store skips this check, because it compares the log end with its journal. So does a caller that accepts lost
        // records as a broker does (`may_reset`).
        let needs_check = is_active && !may_reset && !self.plan.opener.is_store();
        let ends_at_recovery_point = checked == IndexCheck::Consistent { end: recovery_point };
        if needs_check && recovery_point > segment.base_offset() && !ends_at_recovery_point {
            segment.check_last_batch(recovery_point)?;
        }
        Ok(match checked {
            IndexCheck::Consistent { .. } => None,
            IndexCheck::Wrong(index) => Some(index),
        })
    }

    /// Fails if the repair of a `fault` would change batches that the opener [keeps](Keeps). The repair changes the segment
    /// from byte `position` on. It has no `cut` if it only moves batches, as a healthy log of Kafka's can require.
    fn check_may_change(
        &self,
        segment: &Segment,
        position: u64,
        cut: Option<Cut>,
        fault: &str,
    ) -> Result<(), Error> {
        let (keeper, objection) = match (self.plan.keeps, cut) {
            (Keeps::Acknowledged(end), _)
                if (segment.base_offset(), position) < (end.segment, end.position) =>
            {
                (
                    Opener::Store,
                    "so recovery could not keep its acknowledged records and has left it unchanged"
                        .to_owned(),
                )
            }
            (Keeps::Flushed(flushed), Some(cut)) if cut.offset < flushed => {
                (Opener::Logs, format!("but the log was flushed up to offset {flushed}"))
            }
            (Keeps::NoHole, Some(cut)) if cut.leaves_hole => {
                (Opener::Replica, "and a replica cannot fetch the middle of a log again".to_owned())
            }
            _ => return Ok(()),
        };
        Err(keeper.inconsistent(
            Damage::BadBatch,
            segment.path(SegmentFileKind::Log),
            &format!("{fault}, {objection}"),
        ))
    }

    fn high_watermark(&self) -> Offset {
        let log_start = self.log_start();
        self.state.high_watermark.unwrap_or(log_start).max(log_start)
    }

    fn log_start(&self) -> Offset {
        let first = self.segments.first().map_or(Offset(0), |segment| segment.base_offset());
        self.state.log_start_offset.map_or(first, |start| start.max(first))
    }

    /// Deletes segments together with their snapshots.
    fn delete_segments(&mut self, segments: &[Arc<Segment>]) -> Result<(), Error> {
        for segment in segments {
            self.snapshots.remove(&segment.base_offset());
        }
        self.writer.delete_segments(&self.directory_storage, segments, self.state.now_ms)
    }

    /// Durably deletes segment `number` and all later ones.
    fn drop_segments_from(&mut self, number: usize) -> Result<(), Error> {
        let mut dropped = self.segments.split_off(number);
        if dropped.is_empty() {
            return Ok(());
        }
        self.report.dropped.extend(dropped.iter().map(|segment| segment.base_offset()));
        // Delete from the end, so that a crash leaves no gap.
        dropped.reverse();
        self.delete_segments(&dropped)?;
        self.directory_storage.sync(&self.directory)
    }

    fn remove_snapshots_above(&mut self, offset: Offset) -> Result<(), Error> {
        let above: Vec<Offset> = self.snapshots.range((Excluded(offset), Unbounded)).copied().collect();
        for snapshot in above {
            remove_snapshot(&*self.storage, &self.directory, snapshot)?;
            self.snapshots.remove(&snapshot);
        }
        Ok(())
    }
}

/// The reason why the last segment must be recovered before it takes appends, if there is one.
fn obstacle_to_appends(segment: &Segment) -> Result<Option<RecoveryReason>, Error> {
    let (end_offset, end_position) = segment.end()?;
    let index = segment.offset_index_end()?;

    // Nothing may be appended after an incomplete batch.
    if end_position < segment.size() {
        return Ok(Some(RecoveryReason::TornTail));
    }
    // No entry may be appended to an index that does not match the batches.
    let is_index_past_end = || !index.is_empty() && index.last_offset() >= end_offset;
    if segment.is_index_wrong() || is_index_past_end() {
        return Ok(Some(RecoveryReason::WrongIndex));
    }
    Ok(None)
}
