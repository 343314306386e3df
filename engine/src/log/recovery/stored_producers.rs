//! Reads the idle producers that an open has left in the recovery checkpoint, and rebuilds those of a damaged block.
//!
//! The rebuild takes the newest snapshot up to the checkpoint's offset, and the batches from there to that offset. Those files
//! stay for as long as any block is unread: only a later snapshot lets retention or compaction remove them, and writing it reads
//! every block. So do a truncation and the next checkpoint.

use std::collections::HashSet;
use std::io;
use std::ops::RangeInclusive;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use super::producer_state::observe;
use crate::block_tree::BlockSource;
use crate::cold::ColdSort;
use crate::error::{Error, Reason};
use crate::io::{EntryKind, Storage};
use crate::log::state_files::{list_snapshots, read_snapshot};
use crate::producer_state::{IdleProducers, PageSource, Pages, ProducerStateManager};
use crate::segment::{
    Access, Frame, Next, SegmentFileKind, SegmentFileName, SegmentFileState, SegmentReader, corrupt,
};
use crate::types::{Offset, ProducerId};

const ACCESS: Access = Access::Positioned { buffer_bytes: 256 << 10 };

/// A checkpoint file as it was when its log was opened. It holds no descriptor.
#[derive(Debug)]
pub(super) struct StoredProducers {
    pub(super) storage: AssertUnwindSafe<Arc<dyn Storage>>,
    pub(super) directory: PathBuf,
    pub(super) path: PathBuf,
    /// The position after the header.
    pub(super) blocks_at: u64,
    /// The offset after the last batch that the checkpoint covers.
    pub(super) end: Offset,
    /// The producers in the header, which no block has.
    pub(super) open: HashSet<ProducerId>,
    pub(super) expiration_ms: i64,
    pub(super) opened_ms: i64,
    /// One rebuild serves all damaged blocks.
    pub(super) rebuilt: OnceLock<IdleProducers>,
}

impl PageSource for StoredProducers {
    fn open(&self) -> io::Result<BlockSource> {
        BlockSource::of_file(self.storage.open(&self.path)?, self.blocks_at)
    }

    fn rebuild(&self, ids: RangeInclusive<ProducerId>, cause: &io::Error) -> Result<Pages, Error> {
        let rebuilt = match self.rebuilt.get() {
            Some(rebuilt) => rebuilt,
            None => {
                tracing::warn!(path = ?self.path, %cause, "rebuilding idle producers without their checkpoint");
                let rebuilt = self.replay()?;
                self.rebuilt.get_or_init(|| rebuilt)
            }
        };
        Ok(rebuilt.select(ids, |producer_id| !self.open.contains(&producer_id)))
    }
}

impl StoredProducers {
    /// All producers at the checkpoint's offset, without their open transactions.
    fn replay(&self) -> Result<IdleProducers, Error> {
        let mut producers = self.load_snapshot()?;
        let from = producers.map_end_offset();
        let segments = self.segments()?;
        let first = segments.partition_point(|(base_offset, ..)| *base_offset <= from).saturating_sub(1);
        for (base_offset, path, len) in &segments[first..] {
            if producers.map_end_offset().max(*base_offset) >= self.end {
                break;
            }
            let mut reader = SegmentReader::open(&**self.storage, path, *base_offset, *len, ACCESS)?;
            self.replay_segment(&mut reader, *base_offset, &mut producers)?;
        }
        // The header has the transactions that were open. Any other has lost its marker to compaction.
        for open in Vec::from_iter(producers.ongoing_transactions()) {
            producers.forget_transaction(open.producer_id);
        }
        producers.remove_expired(self.opened_ms);
        Ok(producers.split_off_idle())
    }

    fn load_snapshot(&self) -> Result<ProducerStateManager, Error> {
        let storage = &**self.storage;
        let mut producers = ProducerStateManager::new(self.expiration_ms);
        let offsets = list_snapshots(storage, &self.directory)?;
        for offset in offsets.into_iter().rev().filter(|offset| *offset <= self.end) {
            let Ok(mut snapshot) = read_snapshot(storage, &self.directory, offset)? else { continue };
            // If compaction has removed a marker, its transaction would make the producer's next plain batch an error.
            snapshot.entries.iter_mut().for_each(|entry| entry.current_txn_first_offset = None);
            producers.load_snapshot(&snapshot, offset, i64::MIN);
            break;
        }
        Ok(producers)
    }

    /// The base offset, path and size of each segment, in order.
    fn segments(&self) -> Result<Vec<(Offset, PathBuf, u64)>, Error> {
        let mut segments = Vec::new();
        for entry in self.storage.list(&self.directory).map_err(Error::io("list", &self.directory))? {
            if let Some(name) = entry.name.to_str().and_then(SegmentFileName::parse)
                && name.kind == SegmentFileKind::Log
                && name.state == SegmentFileState::Live
                && let EntryKind::File { len } = entry.kind
            {
                segments.push((name.offset, self.directory.join(&entry.name), len));
            }
        }
        segments.cold_sort();
        Ok(segments)
    }

    /// Applies the batches from the end of `producers` on. It reads none after the checkpoint's offset, where appends run.
    fn replay_segment(
        &self,
        reader: &mut SegmentReader,
        base_offset: Offset,
        producers: &mut ProducerStateManager,
    ) -> Result<(), Error> {
        let path = reader.path().to_owned();
        while producers.map_end_offset() < self.end {
            let position = reader.position();
            let found = match reader.next()? {
                Next::Frame(found) if found.frame.base_offset() < self.end => found,
                Next::Frame(_) | Next::End => break,
                Next::Bad(fault) => return Err(corrupt(path, position, base_offset, Reason::Frame(fault))),
            };
            if let Frame::Batch(frame) = &found.frame
                && frame.base_offset() >= producers.map_end_offset()
            {
                observe(producers, frame, &path, position)?;
            }
        }
        Ok(())
    }
}
