//! Limits the memory of frames in flight.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, watch};

/// Frames up to this size are bounded by the connection limit instead, so a slow transfer cannot delay commits.
pub(crate) const SMALL_FRAME_BYTES: usize = 4096;

/// Returns its bytes to the budget when it is dropped.
pub(crate) type Reservation<'a> = Option<SemaphorePermit<'a>>;

pub(crate) struct Budget {
    available: Arc<Semaphore>,
    total: u32,
    waiters: watch::Sender<usize>,
}

impl Budget {
    pub(crate) fn new(total: u32) -> Self {
        Self { available: Arc::new(Semaphore::new(total as usize)), total, waiters: watch::Sender::new(0) }
    }

    /// Waits for the memory of a frame, first come, first served. A frame above the whole budget runs alone.
    pub(crate) async fn reserve(&self, frame_bytes: usize, extra_bytes: usize) -> Reservation<'_> {
        if frame_bytes <= SMALL_FRAME_BYTES {
            return None;
        }
        let bytes = (frame_bytes + extra_bytes).min(self.total as usize) as u32;
        if let Ok(reserved) = self.available.try_acquire_many(bytes) {
            return Some(reserved);
        }
        self.waiters.send_modify(|count| *count += 1);
        let _waiter = Waiter(&self.waiters);
        self.available.acquire_many(bytes).await.ok()
    }

    /// Reserves any size, but only if that needs no wait.
    pub(crate) fn try_reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.available).try_acquire_many_owned(bytes.min(self.total as usize) as u32).ok()
    }

    pub(crate) fn available(&self) -> usize {
        self.available.available_permits()
    }

    /// Completes when a frame is waiting for memory.
    pub(crate) async fn exhausted(&self) {
        drop(self.waiters.subscribe().wait_for(|count| *count > 0).await);
    }
}

struct Waiter<'a>(&'a watch::Sender<usize>);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}
