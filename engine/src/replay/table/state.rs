//! The contents of a snapshot.

use std::sync::Arc;

use parking_lot::Mutex;

use super::batches::{BatchCache, Cursor};
use super::counts::TableCounts;
use super::filler::Source;
use super::layer::Layer;
use super::location::Location;
use super::segments::Segments;
use super::settings::TableSettings;
use crate::error::Error;
use crate::hash::IdHasher;
use crate::io::Storage;
use crate::log::{LogOffsets, LogView};
use crate::producer_state::Isolation;
use crate::replay::checkpoint::{CheckpointStatus, CoveredSegment};
use crate::types::{Offset, TopicPartition};

/// What the snapshots that follow from one load have in common. Their logs start with the same bytes.
#[derive(Debug)]
pub(super) struct Lineage {
    pub(super) settings: TableSettings,
    pub(super) partition: TopicPartition,
    /// That of the log.
    pub(super) storage: Arc<dyn Storage>,
    pub(super) hasher: Arc<IdHasher>,
    pub(super) cache: Arc<BatchCache>,
    pub(super) checkpoint: CheckpointStatus,
    /// The segments of the last checkpoint that was read or written. The next one need not read them again.
    pub(super) covered: Mutex<Vec<CoveredSegment>>,
}

/// The point up to which a log has been scanned.
#[derive(Clone, Copy, Debug)]
pub(super) struct End {
    /// The number of a part, and a batch boundary in it.
    pub(super) part: usize,
    pub(super) position: u64,
    /// No batch before it has a higher offset, and no later one a lower.
    pub(super) next_offset: Offset,
}

/// The result of scanning a log up to some point.
#[derive(Clone, Debug)]
pub(super) struct Scanned {
    /// In log order. None is empty.
    pub(super) layers: Vec<Arc<Layer>>,
    pub(super) counts: TableCounts,
    pub(super) end: End,
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) lineage: Arc<Lineage>,
    /// It pins the later segments too, since their markers decide which records count.
    pub(super) view: LogView,
    pub(super) segments: Arc<Segments>,
    pub(super) scanned: Scanned,
    /// The bytes of log that were read to make this state.
    pub(super) scanned_bytes: u64,
}

/// The offset up to which an isolation level shows a log.
pub(super) fn visible_end(offsets: &LogOffsets, isolation: Isolation) -> Offset {
    let end = match isolation {
        Isolation::ReadCommitted => offsets.last_stable_offset,
        Isolation::ReadUncommitted => offsets.high_watermark,
    };
    end.max(offsets.log_start_offset)
}

impl State {
    pub(super) fn offset(&self) -> Offset {
        visible_end(&self.view.offsets(), self.lineage.settings.isolation)
    }

    pub(super) fn source(&self) -> Source {
        let Lineage { hasher, cache, .. } = &*self.lineage;
        Source { segments: Arc::clone(&self.segments), cache: Arc::clone(cache), cpu: hasher.cpu() }
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.scanned.layers.iter().map(|layer| layer.bytes()).sum()
    }

    /// The latest record of a key, which may be a tombstone. `cursor` holds its batch afterwards, if it is packed.
    #[inline]
    pub(super) fn find(&self, key: &[u8], cursor: &mut Cursor) -> Result<Option<Location>, Error> {
        let Lineage { hasher, cache, .. } = &*self.lineage;
        let hash = hasher.hash(key);
        for layer in self.scanned.layers.iter().rev() {
            let mut read = Ok(());
            let found = layer.find(hasher.cpu(), hash, |location| {
                match cursor.key(&self.segments, Some(cache), location) {
                    Ok(stored) => stored == key,
                    Err(error) => {
                        read = Err(error);
                        // The search must end here.
                        true
                    }
                }
            });
            if found.is_some() {
                return read.map(|()| found);
            }
        }
        Ok(None)
    }
}
