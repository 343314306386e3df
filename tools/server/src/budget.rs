//! Limits the memory of frames in flight. A *frame* is one encoded request or response.

use std::sync::Arc;

use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, SemaphorePermit, watch};

/// Frames up to this size need no reservation, so that a slow transfer of a large frame cannot delay commits. The limit
/// on connections bounds their memory.
pub(crate) const SMALL_FRAME_BYTES: usize = 4096;

/// A frame that can be read or built in a smaller size takes at most the free memory divided by this number. Frames
/// that stall then still leave memory for others.
pub(crate) const SHARE_DIVISOR: usize = 16;

/// Reserved memory, which returns to the budget when it is dropped. It is `None` for a small frame.
pub(crate) type Reservation<'a> = Option<SemaphorePermit<'a>>;

/// An amount of memory, from which frames reserve bytes.
pub(crate) struct Budget {
    /// One permit for each free byte.
    available: Arc<Semaphore>,
    total: u32,
    /// The number of frames that are waiting for memory.
    waiters: watch::Sender<usize>,
    /// Held by the one low-priority frame that is in the queue.
    low_priority: Mutex<()>,
}

impl Budget {
    pub(crate) fn new(total: u32) -> Self {
        let available = Arc::new(Semaphore::new(total as usize));
        Self { available, total, waiters: watch::Sender::new(0), low_priority: Mutex::default() }
    }

    /// Waits for the memory of a frame, first come, first served. `extra_bytes` is what the frame needs besides its own
    /// bytes, such as for its decoded form. A frame that needs more than the whole budget reserves the whole budget.
    pub(crate) async fn reserve(&self, frame_bytes: usize, extra_bytes: usize) -> Reservation<'_> {
        if frame_bytes <= SMALL_FRAME_BYTES {
            return None;
        }
        let bytes = (frame_bytes + extra_bytes).min(self.total as usize) as u32;
        if let Ok(reserved) = self.available.try_acquire_many(bytes) {
            return Some(reserved);
        }
        let _waiter = self.waiter();
        self.available.acquire_many(bytes).await.ok()
    }

    /// Like [`reserve`](Self::reserve), but low-priority frames enter the queue one at a time. An ordinary frame
    /// therefore waits behind at most one of them.
    pub(crate) async fn reserve_low_priority(
        &self,
        frame_bytes: usize,
        extra_bytes: usize,
    ) -> Reservation<'_> {
        let _turn = self.low_priority.lock().await;
        self.reserve(frame_bytes, extra_bytes).await
    }

    /// Reserves any size, but only if that needs no wait.
    pub(crate) fn try_reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.available).try_acquire_many_owned(bytes.min(self.total as usize) as u32).ok()
    }

    pub(crate) fn available(&self) -> usize {
        self.available.available_permits()
    }

    pub(crate) fn total(&self) -> usize {
        self.total as usize
    }

    /// Makes the budget count as [exhausted](Self::exhausted) until the result is dropped.
    pub(crate) fn waiter(&self) -> Waiter<'_> {
        self.waiters.send_modify(|count| *count += 1);
        Waiter(&self.waiters)
    }

    /// Completes when a frame is waiting for memory.
    pub(crate) async fn exhausted(&self) {
        drop(self.waiters.subscribe().wait_for(|count| *count > 0).await);
    }
}

/// Counts as one waiting frame until it is dropped.
pub(crate) struct Waiter<'a>(&'a watch::Sender<usize>);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}
