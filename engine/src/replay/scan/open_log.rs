//! Lets a load read a [`Log`] that this process has open, while appends and compaction continue.
//!
//! The load sees the segments and sizes of one moment. They are *pinned*: their files stay open, so they remain
//! readable even after compaction has replaced them.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::segment::segment::Segment;
use crate::log::segment::{SegmentFileKind, SegmentFileName};
use crate::log::{Log, LogListing, LogVersion, RecoveryState, SegmentInfo};
use crate::sys::io::{Cache, Entry, FileId, Region, Storage, StorageFile, forward};

/// A log's segments and their sizes at one moment.
#[derive(Debug)]
pub(crate) struct OpenLog {
    pub(crate) files: PinnedFiles,
    /// The log's version at that moment, from which a caller can tell later how the log has changed.
    pub(crate) version: LogVersion,
    listing: LogListing,
    /// The offset below which batches are to be loaded, or `None` for the whole log.
    until: Option<Offset>,
}

impl OpenLog {
    pub(crate) fn new(log: &Log, until: Option<Offset>) -> Self {
        let view = log.view();
        let until = until.map(|until| until.max(log.log_start_offset()));
        let segment_count = match until {
            Some(until) => view.segments().partition_point(|segment| segment.base_offset() <= until),
            None => view.segments().len(),
        };
        let segments = view.segments()[..segment_count].to_vec();

        let infos = segments.iter().map(|segment| SegmentInfo {
            base_offset: segment.base_offset(),
            path: segment.path(SegmentFileKind::Log),
            len: segment.size(),
            has_index: true,
        });
        let listing = LogListing {
            topic_partition: log.topic_partition().clone(),
            directory: log.directory(),
            segments: infos.collect(),
            log_start_checkpoint: Some(log.log_start_offset()),
            // An open log was recovered, so it has no torn tail.
            recovery: RecoveryState { clean_shutdown: true, ..RecoveryState::default() },
        };

        Self {
            files: PinnedFiles { storage: log.storage(), segments },
            version: view.version(),
            listing,
            until,
        }
    }

    /// The listing of the pinned segments at their full sizes.
    pub(crate) fn whole(&self) -> &LogListing {
        &self.listing
    }

    /// The listing of the batches to load: the last segment is shortened to end below `until`.
    pub(crate) fn wanted(&self) -> Result<LogListing, Error> {
        let mut listing = self.listing.clone();
        if let Some(until) = self.until
            && let Some(last_info) = listing.segments.last_mut()
            && let Some(last_segment) = self.files.segments.last()
            && let Some(first_unwanted) = last_segment.find(until)?
        {
            last_info.len = last_info.len.min(first_unwanted.position);
        }
        Ok(listing)
    }
}

/// A read-only storage in which the `.log` names of one partition lead to pinned segments.
#[derive(Clone, Debug)]
pub(crate) struct PinnedFiles {
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) segments: Vec<Arc<Segment>>,
}

impl Storage for PinnedFiles {
    fn open(&self, path: &Path) -> io::Result<Box<dyn StorageFile>> {
        let name = path.file_name().and_then(|name| SegmentFileName::parse(name.to_str()?));
        let Some(name) = name.filter(|name| name.kind == SegmentFileKind::Log) else {
            return self.storage.open(path);
        };
        let number = self.segments.binary_search_by_key(&name.offset, |segment| segment.base_offset());
        let Ok(number) = number else { return Err(io::ErrorKind::NotFound.into()) };
        Ok(Box::new(SharedFile(self.segments[number].file())))
    }

    forward! {
        to self.storage;
        fn list(&self, directory: &Path) -> io::Result<Vec<Entry>>;
        fn resolve(&self, path: &Path) -> io::Result<PathBuf>;
        fn is_locked(&self, path: &Path) -> io::Result<bool>;
    }
}

/// A segment's open file, shared with its log.
#[derive(Debug)]
struct SharedFile(Arc<dyn StorageFile>);

impl StorageFile for SharedFile {
    forward! {
        to self.0;
        fn size(&self) -> io::Result<u64>;
        fn read_at(&self, position: u64, buffer: &mut [u8]) -> io::Result<usize>;
        fn map(&self) -> io::Result<Region>;
        fn map_for_lookups(&self, len: u64) -> io::Result<Region>;
        fn id(&self) -> Option<FileId>;
        fn cached(&self, len: u64, samples: usize) -> Cache;
        fn modified_ms(&self) -> io::Result<i64>;
    }
}
