//! Limits the memory of frames in flight.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

/// Frames up to this size are bounded by the connection limit instead, so a slow transfer cannot delay commits.
const SMALL_FRAME_BYTES: usize = 4096;

/// Returns its bytes to the budget when it is dropped.
pub(crate) type Reservation<'a> = Option<SemaphorePermit<'a>>;

pub(crate) struct Budget {
    available: Arc<Semaphore>,
    total: u32,
}

impl Budget {
    pub(crate) fn new(total: u32) -> Self {
        Self { available: Arc::new(Semaphore::new(total as usize)), total }
    }

    /// Waits for the memory of a frame, first come, first served. A frame above the whole budget runs alone.
    pub(crate) async fn reserve(&self, frame_bytes: usize, extra_bytes: usize) -> Reservation<'_> {
        if frame_bytes <= SMALL_FRAME_BYTES {
            return None;
        }
        self.available.acquire_many((frame_bytes + extra_bytes).min(self.total as usize) as u32).await.ok()
    }

    /// Reserves any size, but only if that needs no wait.
    pub(crate) fn try_reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.available).try_acquire_many_owned(bytes.min(self.total as usize) as u32).ok()
    }

    pub(crate) fn available(&self) -> usize {
        self.available.available_permits()
    }
}
