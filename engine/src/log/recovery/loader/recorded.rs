//! The part that the [manifest](crate::log::manifest) has in opening a log.
//!
//! 1. Before any segment is recovered, the segments are compared with it.
//! 2. It is removed before recovery changes a segment that it records.
//! 3. At the end, the recovered segments are recorded.

use std::sync::Arc;

use super::LogLoader;
use crate::format::error::{Error, MissingRecords};
use crate::format::types::Offset;
use crate::log::manifest::{MANIFEST, Manifest, ManifestVerdict};
use crate::log::manifest_file::{ManifestFile, Recording, discard_manifest, sizes_of};
use crate::log::recovery::opener::Damage;

impl LogLoader {
    /// Step 1. Refuses a log that has lost a segment. If a power loss explains that, or the opener has accepted it, the
    /// log ends at the loss instead, so that it has no hole.
    pub(super) fn compare_with_manifest(&mut self) -> Result<(), Error> {
        if self.has_manifest_witness {
            self.manifest = Manifest::read(&*self.storage, &self.directory)?;
        }
        if let Some(offset) = self.plan.end_at {
            return self.end_at_loss(offset);
        }

        let compare =
            |manifest: &Manifest| manifest.compare(&sizes_of(&self.segments), self.state.log_start_offset);
        let verdict = self.manifest.as_ref().map(compare);
        if verdict == Some(ManifestVerdict::Stale) {
            tracing::warn!(directory = ?self.directory, "replacing the manifest, because a segment is longer than it says");
        }
        let Some(ManifestVerdict::Lost(lost)) = verdict else { return Ok(()) };
        let may_be_unflushed = lost.may_be_unsynced
            && !self.state.clean_shutdown
            && lost.offsets.end > self.state.recovery_point;
        if may_be_unflushed {
            return self.end_at_loss(lost.offsets.start);
        }
        let evidence = self.directory.join(MANIFEST);
        let missing = MissingRecords::new(self.directory.clone(), lost.offsets, evidence, may_be_unflushed);
        Err(Error::MissingRecords(Box::new(self.plan.opener.advise(Damage::Hole, missing))))
    }

    /// Deletes the segments that start after `offset`, and has the last remaining one recovered. The evidence of the
    /// loss stays until they are gone, so the next open repeats this after a crash.
    fn end_at_loss(&mut self, offset: Offset) -> Result<(), Error> {
        tracing::warn!(directory = ?self.directory, %offset, "a segment has lost records, so the log ends with it");
        self.state.clean_shutdown = false;
        self.is_found_synced = false;
        self.state.recovery_point = self.state.recovery_point.min(offset);
        self.writer.recovery_checkpoint.truncate(&*self.storage, &self.directory, Offset(0))?;

        let kept_count = self.segments.partition_point(|segment| segment.base_offset() <= offset);
        if kept_count == 0 {
            // The empty log starts where the lost segment did. A later start would claim that its records were deleted.
            self.state.log_start_offset = self.state.log_start_offset.max(Some(offset));
        }
        self.remove_snapshots_above(offset)?;
        self.drop_segments_from(kept_count)
    }

    /// Step 2, for a change of the segment at `base_offset` or of later ones. After a crash in that change, the next
    /// open would otherwise find a loss.
    pub(super) fn prepare_change_from(&mut self, base_offset: Offset) -> Result<(), Error> {
        let is_recorded = |manifest: &mut Manifest| base_offset < manifest.active;
        if self.manifest.take_if(is_recorded).is_some() {
            self.has_manifest_witness = false;
            discard_manifest(&*self.storage, &self.directory)?;
        }
        Ok(())
    }

    /// Step 3. The log is synced below `durable_offset`. Usually the file has these segments already, and is not written.
    pub(super) fn record_segments(&self, durable_offset: Offset) -> Result<ManifestFile, Error> {
        let stored = self.manifest.as_ref();
        let synced_below = stored.map_or(durable_offset, |stored| stored.synced_below.max(durable_offset));
        let mut current =
            Manifest::of(sizes_of(&self.segments), synced_below, stored.and_then(|stored| stored.tag));
        let needs_write = match stored {
            // A failed sync may have lost the file's name.
            Some(stored) => {
                !stored.leads_to(&current) || stored.could_hide_loss() || self.report.sync_had_failed
            }
            None if self.has_manifest_witness => true,
            None => self.plan.recording == Recording::FromOpen && !current.sealed.is_empty(),
        };
        if needs_write {
            // After a crash, the last sealed segments may be only in the page cache. If the manifest said so, it would
            // take any later loss in them for a power loss.
            for pair in self.segments.windows(2).filter(|pair| pair[1].base_offset() > synced_below) {
                pair[0].sync()?;
            }
            current.synced_below = current.active;
        }

        let storage = &self.directory_storage;
        let kept = (self.plan.recording != Recording::Never).then_some(current);
        let file = ManifestFile::new(Arc::clone(storage), self.directory.clone(), kept);
        if stored.is_some() && !self.is_found_synced {
            file.mark_witness_unsynced();
        }
        if needs_write {
            // After a crash, the names of the segments may not be durable.
            if !self.is_found_synced || storage.has_changed() {
                storage.require_sync();
            }
            file.mark_outdated();
            file.write_if_outdated()?;
        }
        Ok(file)
    }
}
