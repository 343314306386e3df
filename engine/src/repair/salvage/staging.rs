//! Stages the new files of a salvage, and later moves them into place. The bytes that a salvage drops are saved in
//! files too.
//!
//! | file | contents |
//! |---|---|
//! | `redrive-staged-NAME.new` | the future file `NAME` |
//! | `redrive-removed-offsets-F-E` | whatever was left of the lost batches, from offset F up to E |
//! | `redrive-removed-bytes-F` | other bytes that were replaced, at offset F |
//! | `redrive-removed-NAME` | a malformed small file, or the journal |
//!
//! The name of a removed file gets the suffix `.1`, `.2` and so on if an earlier salvage has used it.

use std::ops::Range;
use std::path::{Path, PathBuf};

use super::plan::{Edit, LogPlan, Part, SegmentPlan, Stamp};
use crate::format::batch::cursor::Frame;
use crate::format::batch::marker::MarkerBatches;
use crate::format::batch::{BatchBuilder, TransactionMarker};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::marker_path;
use crate::log::segment::SegmentFileName;
use crate::runtime::checkpoint::{AfterDamage, StoreFileKind};
use crate::sys::cold::ColdSort;
use crate::sys::io::Storage;
use crate::sys::io::storage::{file_exists, list_names};

const STAGED: &str = "redrive-staged-";
/// Staged files need a suffix, because a broker takes every name that ends with `.log` for a segment.
const STAGED_SUFFIX: &str = ".new";
const REMOVED: &str = "redrive-removed-";
const LOST_OFFSETS: &str = "offsets-";
const WRITE_BYTES: usize = 1 << 20;

pub(super) fn names_in(storage: &dyn Storage, directory: &Path) -> Result<Vec<String>, Error> {
    let entries = list_names(storage, directory).map_err(Error::io("list", directory))?;
    Ok(entries.into_iter().filter_map(|entry| entry.name.into_string().ok()).collect())
}

pub(super) fn sync_directory(storage: &dyn Storage, directory: &Path) -> Result<(), Error> {
    storage.sync_directory(directory).map_err(Error::sync(directory))
}

pub(super) fn staged_path(target: &Path) -> PathBuf {
    target.with_file_name(format!(
        "{STAGED}{}{STAGED_SUFFIX}",
        target.file_name().unwrap_or_default().display()
    ))
}

/// The future name of a staged file.
fn target_of(name: &str) -> Option<&str> {
    name.strip_prefix(STAGED)?.strip_suffix(STAGED_SUFFIX)
}

/// If `name` is the staged copy of a damaged small file, such as the settings, returns the name of that small file.
fn original_of(name: &str) -> Option<&str> {
    let numbered = target_of(name)?.strip_prefix(REMOVED)?;
    let original = numbered.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
    StoreFileKind::of(original).map(|_| original)
}

/// The small files of a directory that have been replaced or removed since the last complete salvage.
pub(super) fn saved_files(storage: &dyn Storage, directory: &Path) -> Result<Vec<PathBuf>, Error> {
    let mut names = names_in(storage, directory)?;
    names.cold_sort();
    Ok(names.iter().filter_map(|name| Some(directory.join(original_of(name)?))).collect())
}

/// An unused path for the removed contents of `path`.
pub(super) fn removed_path(storage: &dyn Storage, path: &Path) -> Result<PathBuf, Error> {
    let first = path.with_file_name(format!("{REMOVED}{}", path.file_name().unwrap_or_default().display()));
    let mut path = first.clone();
    let mut number = 0;
    while file_exists(storage, &path).map_err(Error::io("read", &path))? {
        number += 1;
        path.clone_from(&first);
        path.as_mut_os_string().push(format!(".{number}"));
    }
    Ok(path)
}

/// The offsets that all salvages have dropped from a partition.
pub(super) fn lost_offsets(storage: &dyn Storage, directory: &Path) -> Result<Vec<Range<i64>>, Error> {
    let parse = |name: &String| {
        let range = name.strip_prefix(REMOVED)?.strip_prefix(LOST_OFFSETS)?.split('.').next()?;
        let (start, end) = range.split_once('-')?;
        Some(start.parse().ok()?..end.parse().ok()?)
    };
    let mut lost: Vec<Range<i64>> = names_in(storage, directory)?.iter().filter_map(parse).collect();
    lost.cold_sort_by_key(|offsets| offsets.start);
    Ok(lost)
}

/// Durably stages the changed segments of a log, and copies of the bytes that they lose. It first removes what an
/// interrupted attempt has staged, except for its copies of small files.
pub(super) fn stage(storage: &dyn Storage, log: &LogPlan) -> Result<(), Error> {
    let directory = &log.partition.path;
    remove_files(storage, directory, &|name| name.starts_with(STAGED) && original_of(name).is_none())?;
    for segment in &log.segments {
        let has_new_markers = || log.markers.range(segment.offsets.clone()).next().is_some();
        if !segment.edits.is_empty() || has_new_markers() {
            stage_segment(storage, log, segment)?;
        }
    }
    // The salvage removes the cleaner's checkpoint. So leave a file that says how far the log was compacted, or the
    // gaps from compaction would look like lost segments.
    if let Some(end) = log.compacted_below {
        stage_file(storage, &marker_path(directory, end), &[])?;
    }
    sync_directory(storage, directory)
}

fn stage_file(storage: &dyn Storage, target: &Path, bytes: &[u8]) -> Result<(), Error> {
    let path = staged_path(target);
    // Append if the file exists, because two edits at one offset share a file.
    let file = storage
        .open_writable(&path)
        .or_else(|_| storage.create_file(&path))
        .map_err(Error::io("create", &path))?;
    file.write_at(file.written(), bytes).map_err(Error::io("write", &path))?;
    file.sync_data().map_err(Error::sync(path))
}

/// Stages the new version of a segment, and copies of the bytes that it drops or replaces.
fn stage_segment(storage: &dyn Storage, log: &LogPlan, segment: &SegmentPlan) -> Result<(), Error> {
    let bytes = segment.map(storage)?;
    let save = |name: String, removed: &[u8]| {
        stage_file(storage, &removed_path(storage, &log.partition.path.join(name))?, removed)
    };
    for Edit { removed, gap, .. } in &segment.edits {
        let removed = &bytes[removed.clone()];
        if log.report.lost_offsets.contains(gap) {
            save(format!("{LOST_OFFSETS}{}-{}", gap.start, gap.end), removed)?;
        } else if removed.iter().any(|byte| *byte != 0) {
            save(format!("bytes-{}", gap.start), removed)?;
        }
    }

    let path = staged_path(&segment.path);
    let unchanged_bytes = unchanged_prefix_len(log, segment);
    let file = match unchanged_bytes {
        0 => storage.create_file(&path),
        len => storage.copy_start(&segment.path, &path, len as u64),
    };
    let file = file.map_err(Error::io("create", &path))?;

    let write = |buffer: &[u8]| file.write_at(file.written(), buffer).map_err(Error::io("write", &path));
    let mut buffer = Vec::new();
    segment.visit(&bytes, unchanged_bytes, &mut |part| {
        match part {
            Part::Gap(edit) => encode_gap(log, edit, &mut buffer),
            Part::Batch(Frame::Batch(batch), replaced)
                if log.markers.contains_key(&batch.base_offset().0) =>
            {
                let Offset(offset) = batch.base_offset();
                let stamp =
                    Stamp { leader_epoch: batch.partition_leader_epoch(), timestamp: batch.max_timestamp() };
                save(format!("bytes-{offset}"), replaced)?;
                encode_marker(offset, &log.markers[&offset], stamp, &mut buffer);
            }
            Part::Batch(_, kept) => buffer.extend_from_slice(kept),
        }
        if buffer.len() >= WRITE_BYTES {
            write(&buffer)?;
            buffer.clear();
        }
        Ok(())
    })?;
    write(&buffer)?;
    file.sync_data().map_err(Error::sync(&path))
}

/// The number of bytes at the start of a segment that can be copied without parsing them. Those are the bytes before
/// the first edit. It is 0 if a marker must be replaced before that edit, because the marker's position is not known.
fn unchanged_prefix_len(log: &LogPlan, segment: &SegmentPlan) -> usize {
    let Some(first_edit) = segment.edits.first() else { return 0 };
    let has_earlier_marker = log.markers.range(segment.offsets.start..first_edit.gap.start).next().is_some();
    if has_earlier_marker { 0 } else { first_edit.removed.start }
}

/// Encodes an empty batch, and the markers that take the last offsets of the gap.
fn encode_gap(log: &LogPlan, Edit { gap, stamp, .. }: &Edit, out: &mut Vec<u8>) {
    let markers = log.markers.range(gap.clone());
    let empty_end = gap.end - markers.clone().count() as i64;
    if gap.start < empty_end {
        let mut empty = BatchBuilder::new(Offset(gap.start));
        empty
            .last_offset(Offset(empty_end - 1))
            .leader_epoch(stamp.leader_epoch)
            .max_timestamp(stamp.timestamp);
        out.extend(empty.build().expect("a gap is within one segment"));
    }
    for (offset, marker) in markers {
        assert!(*offset >= empty_end, "markers fill a gap from its end");
        encode_marker(*offset, marker, *stamp, out);
    }
}

fn encode_marker(offset: i64, marker: &TransactionMarker, stamp: Stamp, out: &mut Vec<u8>) {
    let mut batches = MarkerBatches::new(Offset(offset), stamp.leader_epoch);
    batches.push(marker, stamp.timestamp);
    out.extend_from_slice(batches.bytes());
}

/// Removes the files of a directory that describe the old segments, such as indexes, and moves the staged files into
/// place. It is safe to repeat after an interruption.
pub(super) fn install(storage: &dyn Storage, directory: &Path) -> Result<(), Error> {
    let names = names_in(storage, directory)?;
    let targets = Vec::from_iter(names.iter().filter_map(|name| target_of(name)));
    let offset_of = |name: &str| SegmentFileName::parse(name).map(|name| name.offset);
    let first_changed = targets.iter().copied().filter_map(offset_of).min();
    let is_obsolete = |name: &str| match StoreFileKind::of(name) {
        // Keep the snapshots up to the first changed segment, because only they know the producers of deleted segments.
        Some(StoreFileKind::ProducerSnapshot) => first_changed.is_some() && offset_of(name) > first_changed,
        // These files would tell recovery that the logs are as the store left them.
        Some(StoreFileKind::Witness | StoreFileKind::CleanShutdown) => true,
        // Remove what recovery can rebuild, except for `.cleaned` files. Recovery needs those to decide whether to
        // complete or undo compaction's interrupted replacement of segments.
        Some(kind) => kind.facts().after_damage == AfterDamage::Rebuilt && !name.ends_with(".cleaned"),
        None => false,
    };
    remove_files(storage, directory, &is_obsolete)?;
    sync_directory(storage, directory)?;

    for target in targets {
        let target = directory.join(target);
        storage.rename(&staged_path(&target), &target).map_err(Error::io("replace", target))?;
    }
    sync_directory(storage, directory)
}

fn remove_files(
    storage: &dyn Storage,
    directory: &Path,
    is_removed: &dyn Fn(&str) -> bool,
) -> Result<(), Error> {
    for name in names_in(storage, directory)?.into_iter().filter(|name| is_removed(name)) {
        let path = directory.join(name);
        storage.remove_file(&path).map_err(Error::io("remove", path))?;
    }
    Ok(())
}
