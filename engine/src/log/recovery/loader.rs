//! Opening and recovering a log (Kafka's LogLoader).
//!
//! 1. `.deleted` and `.cleaned` files are removed, and `.swap` files replace the segments that they cover.
//! 2. A segment is recovered if its index files are missing or contradict its batches.
//! 3. After an unclean shutdown, the segment that holds the recovery point and all later segments are *unclean*, and
//!    are recovered too. If one must be truncated, the segments after it are deleted. If the log has a valid recovery
//!    checkpoint (a flushed point inside a segment) and the opener allows it, the scan *resumes* at that point.
//! 4. Overlapping segments are repaired.
//! 5. Leader epochs and producer snapshots after the log end are removed. The producer state is rebuilt from the
//!    newest snapshot and the batches after it.
//!
//! This file has steps 1 and 4, and selects the segments for steps 2 and 3. `loader/scan.rs` recovers one segment, and
//! `loader/finish.rs` has step 5.
//!
//! Lengths and base offsets have no checksum, so a flipped bit can look like a torn write, an overlap or an overflow. A store
//! therefore refuses any repair of the bytes that its journal has acknowledged.

mod finish;
mod scan;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::checkpoint_source::RecoveryCheckpointHealth;
use super::log_state::{LogState, Opener};
use super::overlap::{self, OverlapRepair};
use super::recovery_checkpoint::{self, CheckpointFile, RecoveryCheckpoint};
use super::report::{LogRecovery, RecoveryReason};
use super::split::split;
use super::temporary_files::tidy_up;
use crate::batch::coordinator::CoordinatorBatches;
use crate::error::Error;
use crate::io::storage::list_names;
use crate::io::{EntryKind, Storage};
use crate::log::LogConfig;
use crate::log::abort_counts::AbortCounts;
use crate::log::directory_storage::DirectoryStorage;
use crate::log::state_files::{is_failed_sync_noted, read_epochs, remove_snapshot, snapshot_crc};
use crate::log::validate::leader::LogValidator;
use crate::log::writer::{DeferredSnapshot, Writer, can_rebuild_snapshot, jitter, segment_config};
use crate::producer_state::{MarkerGroup, ProducerStateManager};
use crate::segment::config::SegmentConfig;
use crate::segment::segment::Segment;
use crate::segment::{
    IndexCheck, NeedsRecovery, ResumePoint, SegmentFileKind, SegmentFileName, SegmentFileState,
};
use crate::types::Offset;

/// The result of recovering one segment.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SegmentOutcome {
    /// The segment has all its bytes.
    Kept,
    Truncated,
    /// The segment's relative offsets overflow. It is unchanged, and must be split first.
    NeedsSplit,
}

/// The state of a log while it is being opened.
pub(super) struct LogLoader {
    opener: Opener,
    storage: Arc<dyn Storage>,
    /// The same storage, with the state of the directory's syncs.
    directory_storage: Arc<DirectoryStorage>,
    /// Whether the log directory's marker says that the previous process has synced every file and name.
    is_found_synced: bool,
    directory: PathBuf,
    config: LogConfig,
    segment_config: SegmentConfig,
    state: LogState,
    report: LogRecovery,
    pub(super) segments: Vec<Arc<Segment>>,
    /// Offsets of the producer snapshots in the directory. Listing them for each segment would take quadratic time.
    snapshots: BTreeSet<Offset>,
    /// Segments that cannot be used as they are.
    needs: BTreeMap<Offset, RecoveryReason>,
    /// End offsets of the segments that were checked or recovered, by base offset.
    ends: BTreeMap<Offset, Offset>,
    abort_counts: AbortCounts,
    /// The recovery checkpoint's position, where the scan of its segment starts. The writer's newest savepoint (a copy
    /// of the producer state in memory) has the producers at that position.
    resume: Option<ResumePoint>,
    /// Whether the scan of the active segment started at the checkpoint. The segment's indexes are then not flushed.
    is_resumed: bool,
    /// Whether the producer state at the log end was derived from the checkpoint, and so needs no snapshot.
    is_state_from_checkpoint: bool,
    /// Whether the crash came after a roll, but before the roll's producer snapshot was written in the background.
    /// Recovery then continues from the checkpoint in the previous segment, and defers that snapshot again.
    is_roll_unfinished: bool,
    deferred_snapshot: DeferredSnapshot,
    /// The open transactions at the start of the last flushed segment whose indexes were rebuilt. The next such rebuild
    /// continues from this state. Without it, and with the snapshots lost too, each rebuild would replay all earlier
    /// segments, which takes quadratic time.
    open_before_rebuilt: Option<ProducerStateManager>,
    writer: Writer,
}

impl LogLoader {
    pub(super) fn new(
        storage: Arc<dyn Storage>,
        directory: &Path,
        config: LogConfig,
        state: LogState,
        may_be_tiered: bool,
        witnesses: &[&str],
        opener: Opener,
    ) -> Result<Self, Error> {
        let sync_had_failed = is_failed_sync_noted(&*storage, directory)?;
        // A failed sync rules out a clean shutdown.
        let state = LogState { clean_shutdown: state.clean_shutdown && !sync_had_failed, ..state };
        let is_managed = !matches!(opener, Opener::Standalone);

        let directory_storage = Arc::new(DirectoryStorage::new(storage));
        let storage: Arc<dyn Storage> = directory_storage.clone();
        let (tidied, epochs_changed) = tidy_up(&storage, directory, may_be_tiered, witnesses)?;
        let report = LogRecovery { tidied, epochs_changed, sync_had_failed, ..LogRecovery::default() };

        let epochs = read_epochs(&*storage, directory)?;
        let expiration_ms = config.producer_id_expiration_ms;
        let writer = Writer {
            directory: directory.to_path_buf(),
            config: config.clone(),
            active: None,
            coalesces: false,
            producers: ProducerStateManager::new(expiration_ms),
            savepoints: Default::default(),
            recovery_checkpoint: CheckpointFile::Absent,
            checkpoint_status: RecoveryCheckpointHealth::new(),
            epochs,
            are_epochs_dirty: false,
            defers_epochs: false,
            deferred_epochs: Arc::default(),
            validator: LogValidator::default(),
            batches: CoordinatorBatches::new(Offset(0), -1),
            markers: MarkerGroup::default(),
            stored: Vec::new(),
            facts: Vec::new(),
            deleted: Vec::new(),
            newest_snapshot: None,
            truncations: 0,
            keeps_recent_snapshot: matches!(opener, Opener::Store { .. }),
        };

        let segment_config = segment_config(&config, jitter(config.segment_jitter_ms));
        let abort_counts = AbortCounts::read(&*storage, directory)?;
        let directory = directory.to_path_buf();
        Ok(Self {
            opener,
            storage,
            directory_storage,
            is_found_synced: is_managed && state.clean_shutdown,
            directory,
            config,
            segment_config,
            state,
            report,
            segments: Vec::new(),
            snapshots: BTreeSet::new(),
            needs: BTreeMap::new(),
            ends: BTreeMap::new(),
            abort_counts,
            resume: None,
            is_resumed: false,
            is_state_from_checkpoint: false,
            is_roll_unfinished: false,
            deferred_snapshot: None,
            open_before_rebuilt: None,
            writer,
        })
    }

    /// Opens every segment and finds those that need recovery.
    pub(super) fn load_segments(&mut self) -> Result<(), Error> {
        let entries =
            list_names(&*self.storage, &self.directory).map_err(Error::io("list", &self.directory))?;
        let mut kinds: BTreeMap<Offset, Vec<SegmentFileKind>> = BTreeMap::new();
        for entry in &entries {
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
            kinds.entry(name.offset).or_default().push(name.kind);
        }

        self.segments.clear();
        self.snapshots.clear();
        self.open_before_rebuilt = None;
        // After a split or an overlap repair, the checkpoint no longer applies.
        self.forget_recovery_checkpoint();
        if entries.iter().any(|entry| entry.name == recovery_checkpoint::FILE) {
            self.writer.recovery_checkpoint = CheckpointFile::Unchecked;
        }

        for (base_offset, kinds) in kinds {
            if kinds.contains(&SegmentFileKind::Snapshot) {
                self.snapshots.insert(base_offset);
            }
            if !kinds.contains(&SegmentFileKind::Log) {
                // A snapshot needs no segment, but an index without its `.log` file is useless.
                for kind in kinds.into_iter().filter(|kind| *kind != SegmentFileKind::Snapshot) {
                    let name = SegmentFileName { offset: base_offset, kind, state: SegmentFileState::Live };
                    let path = self.directory.join(name.to_string());
                    self.storage.remove_file(&path).map_err(Error::io("remove", path))?;
                    self.report.tidied.push(name.to_string());
                }
                continue;
            }

            let segment = Segment::open(
                Arc::clone(&self.storage),
                &self.directory,
                base_offset,
                SegmentFileState::Live,
            )?;
            let expected = self.abort_counts.get(base_offset);
            let need = match segment.check(expected) {
                // A broker does not start with an entry of an unknown version, but a store can rebuild the index.
                Err(error @ Error::Index { .. }) if matches!(self.opener, Opener::Store { .. }) => {
                    tracing::warn!(%error, "rebuilding a damaged transaction index");
                    Some(NeedsRecovery::AbortsMissing { found: 0, expected })
                }
                checked => checked?,
            };
            if let Some(need) = need {
                self.needs.entry(base_offset).or_insert(need.into());
            } else if !kinds.contains(&SegmentFileKind::TimeIndex) {
                self.needs.entry(base_offset).or_insert(RecoveryReason::NoTimeIndex);
            }
            self.segments.push(Arc::new(segment));
        }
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
        if let Some((RecoveryCheckpoint { point, producers }, file)) =
            RecoveryCheckpoint::read(&self.storage, status, &self.directory, expiration_ms, self.state.now_ms)
            && let Some(segment) =
                self.segments.iter().rfind(|segment| segment.base_offset() == point.base_offset)
            && self.matches(segment, &point)?
        {
            // A large checkpoint in the previous segment, without a snapshot after it, means that the crash has
            // interrupted a roll.
            if let [.., sealed, active] = &self.segments[..] {
                self.is_roll_unfinished = !self.state.clean_shutdown
                    // A new segment may have no index files yet.
                    && self.needs.keys().all(|base| *base == active.base_offset())
                    && producers.is_large()
                    && point.base_offset == sealed.base_offset()
                    && !self.snapshots.contains(&active.base_offset())
                    && can_rebuild_snapshot(sealed.base_offset(), self.log_start());
            }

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

    /// Whether the log still has the batches before `point`. At position 0 the segment has no batch to compare, so the
    /// CRC of the producer snapshot at its base offset is compared instead.
    fn matches(&self, segment: &Segment, point: &ResumePoint) -> Result<bool, Error> {
        match point.position {
            0 => Ok(snapshot_crc(&*self.storage, &self.directory, point.base_offset) == Some(point.tail_crc)),
            _ => segment.matches(point),
        }
    }

    /// Whether segment `number` is the active segment, and the producer state at its start can be derived from the
    /// checkpoint.
    fn follows_checkpoint(&self, number: usize) -> bool {
        let base_offset = self.segments[number].base_offset();
        let is_at_start =
            self.resume.is_some_and(|point| point.base_offset == base_offset && point.position == 0);
        number + 1 == self.segments.len()
            && (self.is_roll_unfinished || is_at_start && base_offset > self.log_start())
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
                let holds = self.segments.partition_point(|segment| segment.base_offset() <= unclean_from);
                holds.saturating_sub(1)
            };
            // `Some` is the number of a segment that must be split. `None` means that all segments are recovered.
            match self.recover_from(first_unclean)? {
                None if self.repair_overlaps()? => self.load_segments()?,
                None => return Ok(()),
                Some(split_at) => {
                    let parts = split(&self.storage, &self.directory, &self.segments[split_at])?;
                    self.needs.extend(parts.iter().map(|base| (*base, RecoveryReason::Split)));
                    // Earlier segments are already recovered.
                    unclean_from = unclean_from.max(self.segments[split_at].base_offset());
                    self.load_segments()?;
                }
            }
        }
    }

    /// Repairs overlapping segments. Returns true if a segment was deleted or renamed, so that the segments must be
    /// loaded again.
    fn repair_overlaps(&mut self) -> Result<bool, Error> {
        for number in 1..self.segments.len() {
            let earlier = &self.segments[number - 1];
            let later = &self.segments[number];
            let Some(&end) = self.ends.get(&earlier.base_offset()).filter(|end| **end > later.base_offset())
            else {
                continue;
            };
            self.check_may_change(earlier, 0, &format!("it ends at offset {end}, inside the next segment"))?;
            match overlap::repair(&*self.storage, &self.directory, earlier, end, later)? {
                OverlapRepair::Done => {
                    self.report.tidied.push(format!("{:020}.log", later.base_offset().0));
                    return Ok(true);
                }
                OverlapRepair::Truncate => {
                    _ = self.recover_segment(number - 1, RecoveryReason::Overlap, false)?
                }
            }
        }
        Ok(false)
    }

    /// Recovers the segments in order. Stops at a segment that must be split first, and returns its number.
    fn recover_from(&mut self, first_unclean: usize) -> Result<Option<usize>, Error> {
        for number in 0..self.segments.len() {
            let base_offset = self.segments[number].base_offset();
            let is_unclean = number >= first_unclean;
            let why = match self.needs.get(&base_offset) {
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
            self.needs.remove(&base_offset);
            if is_truncated && is_unclean {
                break;
            }
            if is_truncated {
                // The later snapshots include producers of the records that were just removed.
                self.remove_snapshots_above(base_offset)?;
            }
        }

        // If the last segment was not scanned, check that it can take appends.
        let Some(last) = self.segments.len().checked_sub(1).filter(|last| *last < first_unclean) else {
            return Ok(None);
        };
        let segment = &self.segments[last];
        let (end, position) = segment.end()?;
        let index = segment.offset_index_end()?;

        // Nothing may be appended after an incomplete batch.
        let why = if position < segment.size() {
            RecoveryReason::TornTail
        } else if segment.is_index_wrong() || !index.is_empty() && index.last_offset() >= end {
            // No entry may be appended to an index that does not match the batches.
            RecoveryReason::WrongIndex
        } else {
            return Ok(None);
        };
        let outcome = self.recover_segment(last, why, true)?;
        Ok((outcome == SegmentOutcome::NeedsSplit).then_some(last))
    }

    /// Checks the indexes of a segment that needs no scan. Returns the index that contradicts the batches, if any.
    fn check_flushed(&mut self, number: usize) -> Result<Option<SegmentFileKind>, Error> {
        let segment = &self.segments[number];
        let is_active = number + 1 == self.segments.len();
        let checked = segment.check_indexes()?;
        if let IndexCheck::Consistent { end } = checked {
            self.ends.insert(segment.base_offset(), end);
            if is_active {
                segment.load_index_ends()?;
            }
        }

        let LogState { recovery_point, may_reset, .. } = self.state;
        // After a clean shutdown the log ends at the recovery point, so another end may mean a damaged last batch. A
        // store needs no such check, because it compares the log end with its journal.
        let needs_check = is_active && !may_reset && !matches!(self.opener, Opener::Store { .. });
        if needs_check
            && recovery_point > segment.base_offset()
            && checked != (IndexCheck::Consistent { end: recovery_point })
        {
            segment.check_last_batch(recovery_point)?;
        }
        Ok(match checked {
            IndexCheck::Consistent { .. } => None,
            IndexCheck::Wrong(index) => Some(index),
        })
    }

    /// Fails if a store has acknowledged records at or after byte `position` of the segment. `fault` is the damage that
    /// recovery was about to repair.
    fn check_may_change(&self, segment: &Segment, position: u64, fault: &str) -> Result<(), Error> {
        let Opener::Store { acknowledged: Some(end), .. } = self.opener else { return Ok(()) };
        if (segment.base_offset(), position) >= (end.segment, end.position) {
            return Ok(());
        }
        Err(Error::Inconsistent {
            path: segment.path(SegmentFileKind::Log),
            reason: format!(
                "{fault}, so recovery could not keep its acknowledged records and has left it unchanged"
            ),
        })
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

    fn remove_snapshots_above(&mut self, offset: Offset) -> Result<(), Error> {
        let above: Vec<Offset> = self.snapshots.range((Excluded(offset), Unbounded)).copied().collect();
        for snapshot in above {
            remove_snapshot(&*self.storage, &self.directory, snapshot)?;
            self.snapshots.remove(&snapshot);
        }
        Ok(())
    }
}
