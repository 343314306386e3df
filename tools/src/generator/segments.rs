//! Writes the files of one partition as a broker leaves them after a clean shutdown.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::internals::{BatchFacts, SegmentAppendError, SegmentConfig, SegmentWriter, replace_file};
use redrive::io::Storage;
use redrive::producer_state::{ProducerEntry, ProducerSnapshot};
use redrive::types::Offset;

use super::error::GenerateError;
use crate::output::destination::sync;

/// Size of each write.
const WRITE_BYTES: usize = 1 << 20;
/// With more files than this, the whole file system is synced once, because each file's sync may cost a commit of the
/// file system's journal.
const SYNCED_ALONE_MAX: usize = 16;
/// The file extensions of a generated segment.
pub(super) const KINDS: [&str; 3] = ["log", "index", "timeindex"];

/// Where a partition is written.
#[derive(Clone, Debug)]
pub(super) struct Destination {
    pub(super) storage: Arc<dyn Storage>,
    pub(super) directory: PathBuf,
    /// Whether segment files get the suffix `.cleaned`, which makes a broker delete them at startup.
    pub(super) is_staged: bool,
    pub(super) leader_epoch: i32,
}

impl Destination {
    /// The path of a segment file. `kind` is one of [`KINDS`].
    pub(super) fn path(&self, base_offset: i64, kind: &str) -> PathBuf {
        let suffix = if self.is_staged { ".cleaned" } else { "" };
        self.directory.join(format!("{base_offset:020}.{kind}{suffix}"))
    }
}

/// Buffers batches for a [`SegmentWriter`], and rolls segments by size.
#[derive(Debug, Default)]
pub(super) struct LogWriter {
    /// `None` discards the batches, to estimate the size of a log.
    destination: Option<Destination>,
    segment_bytes: u64,
    /// The base offsets of all segments so far.
    bases: Vec<i64>,
    active: Option<SegmentWriter>,
    /// Size of the active segment, including `buffer`.
    position: u64,
    buffer: Vec<u8>,
    /// The size, offsets and timestamp of each batch in `buffer`, which the segment needs for its indexes.
    facts: Vec<BatchFacts>,
}

impl LogWriter {
    /// Starts with a segment at offset 0.
    pub(super) fn new(destination: Option<Destination>, segment_bytes: u32) -> Result<Self, GenerateError> {
        let mut writer = Self { destination, segment_bytes: segment_bytes.into(), ..Self::default() };
        writer.roll(Offset(0))?;
        Ok(writer)
    }

    /// Appends a batch, rolling first if the segment would be too large or its relative offsets would overflow.
    pub(super) fn append(&mut self, batch: &[u8], facts: BatchFacts) -> Result<(), GenerateError> {
        let relative_offset = facts.last_offset.0 - self.bases.last().unwrap_or(&0);
        let overflows_offsets = relative_offset > i64::from(i32::MAX);
        let is_too_large = self.position + u64::from(facts.size) > self.segment_bytes;
        if self.position > 0 && (is_too_large || overflows_offsets) {
            self.roll(facts.base_offset)?;
        }
        self.position += u64::from(facts.size);
        self.buffer.extend_from_slice(batch);
        self.facts.push(facts);
        if self.buffer.len() >= WRITE_BYTES { self.flush() } else { Ok(()) }
    }

    /// Seals the last segment, syncs all files and returns the base offsets of the segments.
    pub(super) fn finish(mut self) -> Result<Vec<i64>, GenerateError> {
        self.seal()?;
        if let Some(to) = &self.destination {
            let files = self.bases.iter().flat_map(|&base| KINDS.map(|kind| to.path(base, kind)));
            sync_files(&to.directory, &files.collect::<Vec<_>>())?;
        }
        Ok(self.bases)
    }

    pub(super) fn segments(&self) -> u64 {
        self.bases.len() as u64
    }

    fn roll(&mut self, base: Offset) -> Result<(), GenerateError> {
        self.seal()?;
        self.bases.push(base.0);
        self.position = 0;
        if let Some(Destination { storage, directory, is_staged, .. }) = self.destination.clone() {
            let config = SegmentConfig::default();
            self.active = Some(if is_staged {
                SegmentWriter::create_cleaned(storage, &directory, base, config)?
            } else {
                // Segments are never rolled by time here, so their creation time does not matter.
                let now_ms = 0;
                SegmentWriter::create(storage, &directory, base, config, now_ms)?
            });
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), GenerateError> {
        if let (Some(active), Some(to)) = (&mut self.active, &self.destination) {
            active.append(&self.buffer, &self.facts).map_err(|fault| match fault {
                SegmentAppendError::Storage(redrive::Error::Io { path, source, .. }) => {
                    GenerateError::io("write", path)(source)
                }
                other => GenerateError::io("write to", &to.directory)(io::Error::other(other)),
            })?;
        }
        self.buffer.clear();
        self.facts.clear();
        Ok(())
    }

    fn seal(&mut self) -> Result<(), GenerateError> {
        self.flush()?;
        if let Some(active) = self.active.take() {
            active.seal()?;
        }
        Ok(())
    }
}

/// Writes the producer snapshot at the log end offset. If the log has no producers, the same empty snapshot is also
/// correct at the base offset of each segment, so it is written there too.
pub(super) fn write_snapshots(
    to: &Destination,
    bases: &[i64],
    end_offset: i64,
    producers: &[ProducerEntry],
) -> Result<(), GenerateError> {
    let snapshot = ProducerSnapshot { entries: producers.to_vec() }.encode().expect("the entries are valid");
    let rolls: &[i64] = if producers.is_empty() { bases } else { &[] };
    let offsets = rolls.iter().copied().chain([end_offset]).filter(|&offset| offset > 0);
    let files: Vec<_> = offsets.map(|offset| to.directory.join(format!("{offset:020}.snapshot"))).collect();
    for path in &files {
        let written = to.storage.create_file(path).and_then(|file| file.write_at(0, &snapshot));
        written.map_err(GenerateError::io("write", path))?;
    }
    sync_files(&to.directory, &files)
}

fn sync_files(directory: &Path, files: &[PathBuf]) -> Result<(), GenerateError> {
    if files.len() > SYNCED_ALONE_MAX {
        let synced = File::open(directory).and_then(|directory| Ok(nix::unistd::syncfs(directory)?));
        return synced.map_err(GenerateError::io("sync", directory));
    }
    Ok(files.iter().try_for_each(|path| sync(path))?)
}

/// Writes a small file atomically, and syncs it and its directory.
pub(super) fn write_file(
    storage: &dyn Storage,
    path: &Path,
    content: impl AsRef<[u8]>,
) -> Result<(), GenerateError> {
    replace_file(storage, path, content.as_ref())
        .map_err(|fault| GenerateError::io("write", path)(fault.source))
}
