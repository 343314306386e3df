//! State that a log shares with its compaction passes:
//!
//! - a gate, through which a close, a deletion or a reopening of the log cancels a pass and waits for it;
//! - a flag that lifts the pass's throttle;
//! - the tombstones that the pass must keep.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::ReentrantMutexGuard;

use crate::format::batch::BatchFrame;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::sys::lock_order::{Compaction, Held, Ordered};
use crate::sys::machine::sync::{AtomicBool, AtomicUsize, Mutex, ReentrantMutex};

/// The batches whose tombstones a pass must keep, even after their delete horizon.
#[derive(Clone, Debug)]
pub(crate) enum KeptTombstones {
    None,
    /// The batches with these base offsets, ascending.
    In(Arc<[Offset]>),
    All,
}

impl KeptTombstones {
    /// Whether the tombstones of this batch must be kept.
    pub(crate) fn has(&self, frame: &BatchFrame<'_>) -> bool {
        match self {
            Self::None => false,
            Self::In(base_offsets) => base_offsets.binary_search(&frame.base_offset()).is_ok(),
            Self::All => !frame.is_control(),
        }
    }
}

/// Lets a deletion cancel the running compaction pass and wait for it. The pass would otherwise keep creating files
/// under the old directory name, which may belong to a new partition by then.
#[derive(Debug, Default)]
pub(crate) struct CompactionGate {
    /// Reentrant, because a pass calls back into code that may delete the partition.
    running: Ordered<Compaction, ReentrantMutex<()>>,
    /// Whether passes are cancelled and refused.
    is_closed: AtomicBool,
    /// The number of [`Pause`]s, during which the gate counts as closed.
    pauses: AtomicUsize,
    /// Whether throttles are lifted.
    is_hurried: AtomicBool,
    /// The tombstones that the next pass must keep. The log's owner finds them in the topic's other partitions, and
    /// sets them before each pass.
    pub(crate) kept_tombstones: Mutex<Option<KeptTombstones>>,
}

impl CompactionGate {
    /// Returns a guard to hold for the whole pass.
    pub(crate) fn enter(&self) -> Result<Held<ReentrantMutexGuard<'_, ()>>, Error> {
        let guard = self.running.lock();
        if self.is_closed() { Err(Error::Cancelled) } else { Ok(guard) }
    }

    /// Like `enter`, but does not wait for a running pass.
    pub(crate) fn try_enter(&self) -> Option<Held<ReentrantMutexGuard<'_, ()>>> {
        self.running.try_lock().filter(|_| !self.is_closed())
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.is_locked()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed) || self.pauses.load(Ordering::Relaxed) > 0
    }

    /// Runs `work` with the throttles of the log's passes and checkpoints lifted. It is for work that delays a startup
    /// or a close.
    pub(crate) fn hurry<T>(&self, work: impl FnOnce() -> T) -> T {
        self.is_hurried.store(true, Ordering::Relaxed);
        let result = work();
        self.is_hurried.store(false, Ordering::Relaxed);
        result
    }

    pub(crate) fn is_hurried(&self) -> bool {
        self.is_hurried.load(Ordering::Relaxed)
    }

    /// Cancels the running pass, waits for it, and refuses new ones.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        drop(self.running.lock());
    }

    /// Like [`close`](Self::close), but only until the result is dropped. It suits work that may fail.
    pub(crate) fn pause(&self) -> Pause<'_> {
        self.pauses.fetch_add(1, Ordering::Relaxed);
        drop(self.running.lock());
        Pause(self)
    }
}

#[must_use]
pub(crate) struct Pause<'g>(&'g CompactionGate);

impl Pause<'_> {
    /// Keeps the gate closed after this pause. No pass is running, so this does not wait, and the caller may hold the log's
    /// locks.
    pub(crate) fn close_gate(&self) {
        self.0.is_closed.store(true, Ordering::Relaxed);
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        self.0.pauses.fetch_sub(1, Ordering::Relaxed);
    }
}
