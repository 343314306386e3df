//! Reads idle producers from the recovery checkpoint on demand, and rebuilds the producers of a damaged block.
//!
//! Opening a log may leave the checkpoint's blocks unread until they are needed.
//!
//! A rebuild starts from the newest snapshot up to the checkpoint's offset, and replays the batches from there to that
//! offset. It either finds all producers of the block, or fails. The following steps could remove that snapshot, those
//! batches or the checkpoint, so they read every block first:
//!
//! - an open, unless it [can leave them unread](can_leave_unread)
//! - retention, compaction and a truncation
//! - a later snapshot, and the next checkpoint
//!
//! A full truncation or a deletion of the log needs no producer, and [abandons](RecoveryCheckpointHealth::abandon) the
//! blocks instead.

use std::collections::HashSet;
use std::io::{self, ErrorKind};
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use super::producer_replay::observe;
use super::producer_state::{Bounds, IdleProducers, PageSource, ProducerPages, ProducerStateManager};
use super::segment::{
    Access, Frame, Next, ResumePoint, SegmentFileKind, SegmentFileName, SegmentFileState, SegmentReader,
    corrupt,
};
use super::state_files::{list_snapshots, read_snapshot};
use crate::format::error::{Error, Reason};
use crate::format::types::{Offset, ProducerId};
use crate::runtime::checkpoint::{BlockSource, Checkpoint, Damage};
use crate::sys::cold::ColdSort;
use crate::sys::io::{EntryKind, Storage};
use crate::sys::machine::sync::AtomicBool;

const ACCESS: Access = Access::Positioned { buffer_bytes: 256 << 10 };

/// Whether opening a log may leave the blocks of the checkpoint at `point` unread. The checkpoint must be in the active
/// segment, and there are two more conditions:
///
/// - The snapshot and the batches that a rebuild would need must be kept.
/// - No snapshot may be newer than the checkpoint. The log would load that snapshot instead, and so never read the
///   blocks. But a truncation can still return to the checkpoint's state, which needs them.
pub(super) fn can_leave_unread(
    point: &ResumePoint,
    active_base: Offset,
    newest_snapshot: Option<Offset>,
    log_start: Offset,
) -> bool {
    let can_rebuild_later = match newest_snapshot {
        // Opening a log deletes the snapshots up to the log start offset.
        Some(snapshot) => snapshot > log_start && (active_base..=point.next_offset).contains(&snapshot),
        // Without a snapshot, a rebuild replays the log from offset 0.
        None => log_start == Offset(0),
    };
    point.base_offset == active_base && can_rebuild_later
}

/// Flags that a log shares with the [`CheckpointSource`] of its unread blocks. They are atomic, because copies of the
/// producer state read blocks without the log's writer lock.
#[derive(Debug)]
pub(crate) struct RecoveryCheckpointHealth {
    /// Records that a block was damaged and has been rebuilt.
    damage: Damage,
    is_discarded: AtomicBool,
    is_abandoned: AtomicBool,
}

impl RecoveryCheckpointHealth {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            damage: Damage::default(),
            is_discarded: AtomicBool::new(false),
            is_abandoned: AtomicBool::new(false),
        })
    }

    /// Returns true once after a block was rebuilt. The caller must then replace the file.
    pub(crate) fn take_damage(&self) -> bool {
        self.damage.take_rewrite()
    }

    /// Whether the checkpoint was removed because a rebuild failed with an error that is not transient.
    pub(super) fn is_discarded(&self) -> bool {
        self.is_discarded.load(Ordering::SeqCst)
    }

    /// Fails all later reads of blocks. Call it before the directory can hold other records at the checkpoint's
    /// offsets.
    pub(crate) fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::SeqCst);
    }
}

/// The checkpoint file that a log has found when it was opened. This holds no file descriptor, so each use reopens it.
#[derive(Debug)]
pub(super) struct CheckpointSource {
    pub(super) storage: AssertUnwindSafe<Arc<dyn Storage>>,
    pub(super) status: AssertUnwindSafe<Arc<RecoveryCheckpointHealth>>,
    pub(super) directory: PathBuf,
    pub(super) path: PathBuf,
    /// The file position after the first header. The positions of blocks are relative to it.
    pub(super) blocks_at: u64,
    /// The offset after the last batch that the checkpoint covers.
    pub(super) end: Offset,
    /// The producers that had an open transaction. They are stored in the header, and in no block.
    pub(super) with_open_transaction: HashSet<ProducerId>,
    /// The log's `producer.id.expiration.ms`.
    pub(super) expiration_ms: i64,
    /// When the log was opened, as Unix time in ms.
    pub(super) opened_ms: i64,
    /// All producers at `end`, once a rebuild has run. One rebuild serves all damaged blocks.
    pub(super) rebuilt: OnceLock<IdleProducers>,
}

/// A live `.log` file of the partition.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ListedSegment {
    base_offset: Offset,
    path: PathBuf,
    len: u64,
}

impl PageSource for CheckpointSource {
    fn open(&self) -> io::Result<BlockSource> {
        self.check_not_abandoned()?;
        BlockSource::of_file(self.storage.open(&self.path)?, self.blocks_at)
    }

    fn rebuild(&self, block: &Bounds, cause: io::Error) -> Result<ProducerPages, Error> {
        // If the read failed for lack of resources, the block may well be intact. Fail instead of rebuilding it,
        // because a rebuild finds fewer of each producer's recent batches than the block has.
        if is_shortage(&cause) {
            return Err(Error::io("read", &self.path)(cause));
        }

        let ids = block.first_id..=block.last_id;
        let pages = self.rebuilt(&cause)?.select(ids, |id| !self.with_open_transaction.contains(&id));

        // A rebuild that finds fewer producers than the block had is incomplete, unless some of them may have expired.
        // The snapshot that it has loaded can be at the checkpoint's offset and yet have been written later. Such a
        // snapshot rightly lacks the producers that expired in between.
        let may_have_expired = self.opened_ms.saturating_sub(block.min_timestamp) >= self.expiration_ms;
        let found = pages.producer_count();
        if found < block.len && !may_have_expired {
            let reason = format!("the snapshot and the log have only {found} of its {} producers", block.len);
            return Err(self.incomplete(&reason));
        }
        Ok(pages)
    }

    fn discard(&self, error: &Error) {
        tracing::warn!(path = ?self.path, %error, "removing a damaged recovery checkpoint that cannot be rebuilt");
        self.status.is_discarded.store(true, Ordering::SeqCst);
        // If the removal fails, the next open fails in the same way, and tries the removal again.
        let _ = Checkpoint::Recovery.discard(&**self.storage, &self.directory);
    }
}

/// Whether an error is due to a lack of resources or time, and so says nothing about the file.
fn is_shortage(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(nix::libc::EMFILE | nix::libc::ENFILE))
        || matches!(error.kind(), ErrorKind::OutOfMemory | ErrorKind::WouldBlock | ErrorKind::TimedOut)
}

impl CheckpointSource {
    fn check_not_abandoned(&self) -> io::Result<()> {
        if self.status.is_abandoned.load(Ordering::SeqCst) {
            return Err(io::Error::other("its log has been emptied, deleted or reopened"));
        }
        Ok(())
    }

    /// The error for a rebuild that would forget producers. It is not transient, so the log then accepts no more
    /// writes.
    fn incomplete(&self, reason: &str) -> Error {
        let message = format!(
            "a block is unreadable, and {reason}; reopen the log to continue without the checkpoint, which may \
             forget producers and accept their retries again, or restore the partition from another replica"
        );
        Error::io("rebuild the idle producers of", &self.path)(io::Error::new(
            ErrorKind::InvalidData,
            message,
        ))
    }

    /// The result of [`replay`](Self::replay), which runs at the first call.
    fn rebuilt(&self, cause: &io::Error) -> Result<&IdleProducers, Error> {
        if let Some(rebuilt) = self.rebuilt.get() {
            return Ok(rebuilt);
        }
        self.check_not_abandoned().map_err(Error::io("read", &self.path))?;
        let replayed = self.replay();
        // Check again: if the log was emptied or deleted during the replay, the files may have been those of another
        // log.
        self.check_not_abandoned().map_err(Error::io("read", &self.path))?;
        let replayed = replayed?;
        self.status.damage.record(Checkpoint::Recovery, &self.directory.display(), cause);
        Ok(self.rebuilt.get_or_init(|| replayed))
    }

    /// Rebuilds all producers at the checkpoint's offset, without their open transactions. The result may include
    /// expired producers.
    fn replay(&self) -> Result<IdleProducers, Error> {
        let mut producers = self.load_snapshot()?;
        let from = producers.map_end_offset();
        let segments = self.segments()?;
        let Some(first) = segments.iter().rposition(|segment| segment.base_offset <= from) else {
            return Err(self.incomplete("no intact producer snapshot covers the deleted segments"));
        };

        for ListedSegment { base_offset, path, len } in &segments[first..] {
            if producers.map_end_offset().max(*base_offset) >= self.end {
                break;
            }
            let mut reader = SegmentReader::open(&**self.storage, path, *base_offset, *len, ACCESS)?;
            self.replay_segment(&mut reader, *base_offset, &mut producers)?;
        }

        // The producers whose transactions were really open are in the checkpoint's header, and in no block. Any other
        // transaction only looks open, because compaction has removed its marker. So none needs to stay open here.
        for open in Vec::from_iter(producers.ongoing_transactions()) {
            producers.forget_transaction(open.producer_id);
        }
        Ok(producers.split_off_idle())
    }

    /// The state of the newest intact snapshot up to the checkpoint's offset, or the empty state at offset 0.
    fn load_snapshot(&self) -> Result<ProducerStateManager, Error> {
        let storage = &**self.storage;
        let mut producers = ProducerStateManager::new(self.expiration_ms);
        let offsets = list_snapshots(storage, &self.directory)?;
        for offset in offsets.into_iter().rev().filter(|offset| *offset <= self.end) {
            let mut snapshot = match read_snapshot(storage, &self.directory, offset)? {
                Ok(snapshot) => snapshot,
                Err(reason) => {
                    tracing::warn!(path = ?self.directory, %offset, reason, "skipping an unusable producer snapshot");
                    continue;
                }
            };
            // Compaction may have removed a transaction's marker. Left open, the transaction would make the producer's
            // next non-transactional batch an error.
            snapshot.entries.iter_mut().for_each(|entry| entry.current_txn_first_offset = None);
            let before_any_expiry_ms = i64::MIN;
            producers.load_snapshot(&snapshot, offset, before_any_expiry_ms);
            break;
        }
        Ok(producers)
    }

    /// Lists the segments, in order of base offset.
    fn segments(&self) -> Result<Vec<ListedSegment>, Error> {
        let mut segments = Vec::new();
        for entry in self.storage.list(&self.directory).map_err(Error::io("list", &self.directory))? {
            if let Some(name) = entry.name.to_str().and_then(SegmentFileName::parse)
                && name.kind == SegmentFileKind::Log
                && name.state == SegmentFileState::Live
                && let EntryKind::File { len } = entry.kind
            {
                let path = self.directory.join(&entry.name);
                segments.push(ListedSegment { base_offset: name.offset, path, len });
            }
        }
        segments.cold_sort();
        Ok(segments)
    }

    /// Applies a segment's batches to `producers`, starting at the end offset of that state. It stops at the
    /// checkpoint's offset, because appends may be in progress after it.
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
                if let Err(mismatch) = frame.verify() {
                    return Err(corrupt(path, position, frame.base_offset(), Reason::Crc(mismatch)));
                }
                observe(producers, frame, &path, position)?;
            }
        }
        Ok(())
    }
}
