//! Keeps a log's [manifest](super::manifest) up to date.
//!
//! The manifest is durable before the change that it announces. A roll only adds a segment, so the previous manifest stays
//! true, and the roll replaces just that file. Any other change also gives the witness a new tag:
//!
//! 1. The manifest is durably replaced by one that has both the old tag and the new one.
//! 2. The witness is overwritten with the new tag, and synced.
//!
//! A completed deletion needs no second write, and a swap seldom does, because the manifest that has announced it allows its result.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::directory_storage::DirectoryStorage;
use super::manifest::{MANIFEST, MANIFEST_WITNESS, Manifest, SegmentSize, Swap};
use super::segment::segment::Segment;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::sys::io::storage::{remove_if_there, replace_file_unsynced, temporary_path};
use crate::sys::io::{Changes, Storage};
use crate::sys::machine::sync::Mutex;

/// When a log that has no valid manifest gets one. A log that has never had a sealed segment needs none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recording {
    /// Never, and the open invalidates an existing one. This is for a log without a manager.
    Never,
    /// With the first change of its sealed segments. This is for a broker's directory, to which a mere open adds
    /// nothing.
    FromFirstChange,
    FromOpen,
}

/// The manifest of an open log. For a log that keeps none, every method does nothing.
#[derive(Debug)]
pub(super) struct ManifestFile {
    storage: Arc<DirectoryStorage>,
    directory: PathBuf,
    /// Taken after all of the log's other locks, and held while the file is written.
    state: Option<Mutex<ManifestState>>,
    /// Whether the witness, as the open has found it, still needs a sync.
    found_witness: Changes,
}

#[derive(Debug)]
struct ManifestState {
    manifest: Manifest,
    /// Whether the file must be written even if the manifest does not change.
    is_outdated: bool,
}

pub(super) fn sizes_of(segments: &[Arc<Segment>]) -> Vec<SegmentSize> {
    segments.iter().map(|segment| recorded_size(segment)).collect()
}

fn recorded_size(segment: &Segment) -> SegmentSize {
    SegmentSize { base_offset: segment.base_offset(), bytes: segment.appended_size() }
}

/// Durably removes the manifest of a partition that is not open, so that its next open accepts the segments as they are.
///
/// # Errors
/// [`Error::Io`]
pub fn discard_manifest(storage: &dyn Storage, directory: &Path) -> Result<(), Error> {
    let mut has_removed = false;
    for name in [MANIFEST_WITNESS, MANIFEST] {
        let path = directory.join(name);
        has_removed |= remove_if_there(storage, &path).map_err(Error::io("remove", path))?;
    }
    if has_removed { storage.sync_directory(directory).map_err(Error::sync(directory)) } else { Ok(()) }
}

impl ManifestFile {
    /// `manifest` has the log's current segments, or is `None` if the log keeps no manifest.
    pub(super) fn new(
        storage: Arc<DirectoryStorage>,
        directory: PathBuf,
        manifest: Option<Manifest>,
    ) -> Self {
        let state = manifest.map(|manifest| ManifestState { manifest, is_outdated: false });
        Self { storage, directory, state: state.map(Mutex::new), found_witness: Changes::none() }
    }

    /// Notes that a kill may have left the witness's tag only in the page cache. The present manifest has both tags, so
    /// the sync can wait for the next manifest, or for the close.
    pub(super) fn mark_witness_unsynced(&self) {
        self.found_witness.add();
    }

    /// Announces a roll, which seals `segment` and starts a segment at `next_base`. The caller must then
    /// [`sync`](Self::sync).
    pub(super) fn begin_roll(
        &self,
        segment: &Segment,
        next_base: Offset,
        synced_below: Offset,
    ) -> Result<(), Error> {
        let Some(state) = &self.state else { return Ok(()) };
        let mut state = state.lock();
        let ManifestState { manifest, is_outdated } = &mut *state;

        // An earlier roll of this segment may have failed.
        manifest.sealed.retain(|earlier| earlier.base_offset < segment.base_offset());
        manifest.sealed.push(recorded_size(segment));
        manifest.active = next_base;
        manifest.synced_below = synced_below.min(next_base);

        let Some(tag) = manifest.tag.filter(|_| !*is_outdated) else {
            *is_outdated = true;
            return self.write(&mut state, |_| {});
        };
        self.replace(manifest, tag).inspect_err(|_| *is_outdated = true)?;
        self.storage.require_sync();
        Ok(())
    }

    /// Announces the deletion of the first segment, which ends at `end`. One write covers all segments below
    /// `log_start`.
    pub(super) fn begin_deletion(&self, end: Offset, log_start: Offset) -> Result<(), Error> {
        self.write_or_discard(|manifest| {
            if manifest.deleting_below < end {
                manifest.deleting_below = log_start.min(manifest.active);
            }
        })
    }

    /// Notes that the first segments, up to the one at `base_offset`, are deleted. That is durable, or the directory requires
    /// a sync.
    pub(super) fn end_deletion(&self, base_offset: Offset) {
        self.note(|manifest| manifest.sealed.retain(|segment| segment.base_offset > base_offset));
    }

    /// Announces that `new` replace the segments with these `offsets`. The log is synced up to their end.
    pub(super) fn begin_swap(&self, offsets: Range<Offset>, new: &[Arc<Segment>]) -> Result<(), Error> {
        // If retention has deleted the first of the old segments, the new ones start before the remaining ones.
        let start = new.first().map_or(offsets.start, |first| first.base_offset().min(offsets.start));
        let Some(state) = &self.state else { return Ok(()) };
        self.write(&mut state.lock(), |manifest| {
            manifest.synced_below = manifest.synced_below.max(offsets.end);
            manifest.swap = Some(Swap { offsets: start..offsets.end, new: sizes_of(new) });
        })
    }

    /// Notes that the swap has failed before its first rename. Otherwise the loss of an old segment could pass for it.
    pub(super) fn abandon_swap(&self) {
        self.note(|manifest| manifest.swap = None);
        self.mark_outdated();
    }

    /// Notes that the swap is durably complete. The file, which still allows the old segments, is written again only if
    /// shortening the new ones could leave those.
    pub(super) fn end_swap(&self) -> Result<(), Error> {
        let Some(state) = &self.state else { return Ok(()) };
        let mut state = state.lock();
        let manifest = &mut state.manifest;
        let could_hide_loss = manifest.could_hide_loss();
        manifest.sealed = manifest.sealed_after_swap();
        manifest.swap = None;
        if !could_hide_loss {
            return Ok(());
        }

        state.is_outdated = true;
        match self.write(&mut state, |_| {}) {
            // The file is still true, and the next write replaces it.
            Err(error) if error.is_disk_full() && !error.is_failed_sync() => Ok(()),
            written => written,
        }
    }

    /// Announces a truncation to `offset`, if it can change a sealed segment. Returns whether it can, in which case
    /// [`set_segments`](Self::set_segments) must follow it.
    pub(super) fn begin_truncation(&self, offset: Offset) -> Result<bool, Error> {
        let changes_sealed = self.state.as_ref().is_some_and(|state| offset < state.lock().manifest.active);
        if changes_sealed {
            self.write_or_discard(|manifest| manifest.truncating_to = Some(offset))?;
        }
        Ok(changes_sealed)
    }

    /// Records the log's segments, with no change in progress. The last one is the active segment.
    pub(super) fn set_segments(&self, segments: Vec<SegmentSize>, synced_below: Offset) -> Result<(), Error> {
        self.write_or_discard(|manifest| *manifest = Manifest::of(segments, synced_below, manifest.tag))
    }

    /// Makes the next write replace the file, even if the manifest has not changed.
    pub(super) fn mark_outdated(&self) {
        if let Some(state) = &self.state {
            state.lock().is_outdated = true;
        }
    }

    /// Writes the manifest if its file is outdated, as after a failed write. Afterwards the witness is durable too.
    pub(super) fn write_if_outdated(&self) -> Result<(), Error> {
        self.sync_found_witness()?;
        let is_outdated = self.state.as_ref().is_some_and(|state| state.lock().is_outdated);
        if is_outdated { self.write_or_discard(|_| {}) } else { Ok(()) }
    }

    /// Makes the write of [`begin_roll`](Self::begin_roll) durable, unless a sync of the directory has done so.
    pub(super) fn sync(&self) -> Result<(), Error> {
        if self.state.is_some() { self.storage.sync_if_required(&self.directory) } else { Ok(()) }
    }

    fn note(&self, change: impl FnOnce(&mut Manifest)) {
        if let Some(state) = &self.state {
            change(&mut state.lock().manifest);
        }
    }

    /// Applies a change, and unless that has no effect, makes it durable under a new tag.
    fn write(&self, state: &mut ManifestState, change: impl FnOnce(&mut Manifest)) -> Result<(), Error> {
        let before = state.manifest.clone();
        change(&mut state.manifest);
        state.is_outdated |= state.manifest != before;
        if !state.is_outdated {
            return Ok(());
        }

        let tag = state.manifest.next_tag();
        self.replace(&state.manifest, tag)?;
        let has_witness = state.manifest.tag.is_some();
        if has_witness {
            self.storage.sync(&self.directory)?;
        }

        let path = self.path(MANIFEST_WITNESS);
        let witness = match self.storage.open_writable(&path) {
            Ok(file) if has_witness => file,
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(Error::io("open", path)(error)),
            // The file is missing, or may be damaged.
            _ => remove_if_there(&*self.storage, &path)
                .and_then(|_| self.storage.create_file(&path))
                .map_err(Error::io("create", &path))?,
        };
        witness.write_at(0, &tag.to_be_bytes()).map_err(Error::io("write", &path))?;
        witness.sync_data().map_err(Error::sync(path))?;
        state.manifest.tag = Some(tag);
        if !has_witness {
            self.storage.sync(&self.directory)?;
        }
        state.is_outdated = false;
        Ok(())
    }

    /// Like [`write`](Self::write), for a step that must also work on a full disk, such as one that frees space. If the
    /// manifest does not fit, the log goes without a valid one until the next write.
    fn write_or_discard(&self, change: impl FnOnce(&mut Manifest)) -> Result<(), Error> {
        let Some(state) = &self.state else { return Ok(()) };
        let mut state = state.lock();
        match self.write(&mut state, change) {
            Err(error) if error.is_disk_full() && !error.is_failed_sync() => {
                tracing::warn!(%error, "the log has no manifest until there is disk space for one");
                state.manifest.tag = None;
                let unfinished = temporary_path(&self.path(MANIFEST));
                remove_if_there(&*self.storage, &unfinished).map_err(Error::io("remove", unfinished))?;
                discard_manifest(&*self.storage, &self.directory)
            }
            written => written,
        }
    }

    /// Replaces the file, but leaves the sync of its name to the caller.
    fn replace(&self, manifest: &Manifest, next_tag: u32) -> Result<(), Error> {
        // The name of a segment must be durable before a manifest that requires it.
        self.storage.sync_if_required(&self.directory)?;
        self.sync_found_witness()?;

        let path = self.path(MANIFEST);
        let bytes = manifest.encode(next_tag);
        replace_file_unsynced(&*self.storage, &path, &|file| file.write_at(0, &bytes))
            .map_err(Error::replace(path))
    }

    fn sync_found_witness(&self) -> Result<(), Error> {
        let path = self.path(MANIFEST_WITNESS);
        self.found_witness.sync_if_needed(|| match self.storage.open_writable(&path) {
            // This program has not written the file, or has discarded it since the open.
            Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::NotFound) => Ok(()),
            opened => opened.map_err(Error::io("open", &path))?.sync_data().map_err(Error::sync(&path)),
        })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }
}
