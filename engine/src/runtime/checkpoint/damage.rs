//! Remembers that a loaded checkpoint is damaged. Damage can appear after the load, because a checkpoint's blocks are
//! checked only when they are first read.
//!
//! A restart reads the headers of the index, group and recovery checkpoints. Their other parts are read and checked
//! when a request first needs them:
//!
//! | lookup | reads | if that part is damaged |
//! |---|---|---|
//! | a transactional id | a block of 512 bytes, and the id's batch in the log | the partition is replayed |
//! | a committed offset | two or three blocks of 4 to 8 KiB; a whole group takes all its blocks | the partition is replayed |
//! | an idle producer | two or three blocks of about 4 KiB; none for a new producer id | its block is rebuilt from the newest producer snapshot and the batches after it |
//!
//! The request waits for the rebuild, which logs a warning. A rebuilt producer may know only its last batch, as after a
//! restart of Kafka. A damaged recovery checkpoint is replaced by the next checkpoint, even if the log has not grown. A
//! transient error, such as a lack of descriptors, starts no rebuild of producers: the request fails, and can be
//! retried.
//!
//! A rebuild of producers fails in these cases:
//!
//! - A batch has a wrong CRC.
//! - No intact snapshot covers the segments that have been deleted.
//! - It finds fewer producers than the block had, although none of them can have expired.
//!
//! The request then gets that error, the log is poisoned, and the checkpoint is removed. The next open uses only the
//! snapshots and the log, so it forgets any producer that is in neither. If a rebuild fails during an open, that open
//! logs a warning, and starts again without the checkpoint.
//!
//! Work that needs every entry reads the rest of the file sequentially: a listing of the groups, the replacement of a
//! group checkpoint, a producer snapshot, a truncation, compaction, a backup and the first recovery checkpoint after an
//! open. So does a load with a long tail.
//!
//! A damaged block of idle producers can be rebuilt only while its snapshot and batches exist. So all those blocks are
//! also read at these times:
//!
//! - before retention deletes a segment
//! - by an open, if the log has rolled or taken a snapshot since the checkpoint, or if the log start offset has reached
//!   the newest snapshot
//!
//! Expiration reads no block. An expired producer is dropped when its block is read.

use std::fmt::Display;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use super::checkpoint::Checkpoint;

/// The first mismatch in a loaded checkpoint, shared by all its readers. From then on, the checkpoint's owner reads the
/// log instead.
#[derive(Debug, Default)]
pub(crate) struct Damage {
    reason: OnceLock<String>,
    is_rewrite_due: AtomicBool,
}

impl Damage {
    /// Keeps the first reason and logs a warning for it. Returns whether this call was the first.
    #[cold]
    pub(crate) fn record(
        &self,
        checkpoint: Checkpoint,
        partition: &dyn Display,
        reason: &dyn Display,
    ) -> bool {
        let is_first = self.reason.set(reason.to_string()).is_ok();
        if is_first {
            self.is_rewrite_due.store(true, Ordering::SeqCst);
            tracing::warn!(%partition, %reason, "abandoned {}; reading the log instead", checkpoint.name());
        }
        is_first
    }

    #[inline]
    pub(crate) fn is_found(&self) -> bool {
        self.reason.get().is_some()
    }

    pub(crate) fn reason(&self) -> Option<String> {
        self.reason.get().cloned()
    }

    /// Returns whether the caller must rewrite the file. Only the first call after damage was found returns true.
    pub(crate) fn take_rewrite(&self) -> bool {
        self.is_rewrite_due.swap(false, Ordering::SeqCst)
    }
}
