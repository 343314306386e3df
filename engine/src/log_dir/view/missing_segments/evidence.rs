//! The two sides that every rule compares: the files that refer to records, and the offsets that the segments reach.

use std::cell::OnceCell;
use std::ops::Range;
use std::path::PathBuf;

use crate::format::error::{Error, MissingRecords};
use crate::format::types::Offset;
use crate::log::manifest::{MANIFEST_WITNESS, Manifest};
use crate::log::segment::{SegmentFileKind, SegmentFileName, SegmentFileState};
use crate::log::{LeaderEpochEntry, LogListing, compacting_below};
use crate::log_dir::view::log_dir::{LogDir, PartitionDir};
use crate::log_dir::view::segments::end_of;
use crate::sys::cold::ColdSort;
use crate::sys::io::{Entry, Storage};

/// The files that refer to a partition's records.
pub(super) struct Evidence<'a> {
    pub(super) dir: &'a LogDir,
    pub(super) partition: &'a PartitionDir,
    /// Sorted by offset.
    pub(super) files: Vec<SegmentFileName>,
    pub(super) epochs: Vec<LeaderEpochEntry>,
    /// The end of a compaction pass that has not reached the cleaner checkpoint, or 0.
    pub(super) compacting_below: Offset,
    /// The log's manifest, if it is valid.
    pub(super) manifest: Option<Manifest>,
    /// Whether this is the check of the program that holds the lock, before it opens the partition.
    pub(super) is_opening: bool,
}

impl<'a> Evidence<'a> {
    pub(super) fn read(
        dir: &'a LogDir,
        partition: &'a PartitionDir,
        entries: &[Entry],
    ) -> Result<Self, Error> {
        let mut files: Vec<_> =
            entries.iter().filter_map(|entry| SegmentFileName::parse(entry.name.to_str()?)).collect();
        files.cold_sort_by_key(|name| (name.offset, name.kind));
        let compacting_below = compacting_below(entries).unwrap_or_default();
        let has_witness = entries.iter().any(|entry| entry.name == MANIFEST_WITNESS);
        let manifest = if has_witness { Manifest::read(&**dir.storage(), &partition.path)? } else { None };
        let epochs = dir.leader_epochs(partition);
        Ok(Self { dir, partition, files, epochs, compacting_below, manifest, is_opening: false })
    }

    /// The files of this kind that have no suffix such as `.deleted` or `.swap`.
    pub(super) fn live(&self, kind: SegmentFileKind) -> impl Iterator<Item = SegmentFileName> {
        self.files
            .iter()
            .copied()
            .filter(move |name| name.kind == kind && name.state == SegmentFileState::Live)
    }

    pub(super) fn path(&self, name: impl ToString) -> PathBuf {
        self.partition.path.join(name.to_string())
    }

    /// Describes the loss of `offsets`, which the file at `evidence` shows.
    pub(super) fn missing(
        &self,
        log: &LogListing,
        offsets: Range<Offset>,
        evidence: PathBuf,
    ) -> MissingRecords {
        let may_be_unflushed =
            !log.recovery.clean_shutdown && offsets.start >= log.recovery.recovery_point.as_broker();
        MissingRecords::new(log.directory.clone(), offsets, evidence, may_be_unflushed)
    }
}

/// The end offsets of a log's segments. Each is read at most once.
pub(super) struct SegmentEnds<'a> {
    storage: &'a dyn Storage,
    pub(super) log: &'a LogListing,
    /// The end offset of each segment, once it has been read. The value is `None` for a torn segment.
    known: Vec<OnceCell<Option<Offset>>>,
}

impl<'a> SegmentEnds<'a> {
    /// `scanned` has the end offsets that a scan has already found, by segment.
    pub(super) fn new(dir: &'a LogDir, log: &'a LogListing, scanned: &[Option<Offset>]) -> Self {
        let known = log.segments.iter().enumerate().map(|(number, segment)| {
            if let Some(Some(end)) = scanned.get(number) {
                OnceCell::from(Some(*end))
            } else if segment.len == 0 {
                OnceCell::from(Some(segment.base_offset))
            } else {
                OnceCell::new()
            }
        });
        Self { storage: &**dir.storage(), log, known: known.collect() }
    }

    /// The end offset of the first `count` segments, or `None` if the last of them is torn.
    pub(super) fn before(&self, count: usize) -> Result<Option<Offset>, Error> {
        let Some(last) = count.checked_sub(1) else { return Ok(Some(self.log.log_start_offset())) };
        if let Some(end) = self.known[last].get() {
            return Ok(*end);
        }
        let end = end_of(self.storage, &self.log.segments[last])?;
        Ok(*self.known[last].get_or_init(|| (!end.is_torn()).then_some(end.offset)))
    }
}
