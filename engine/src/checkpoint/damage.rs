//! Remembers that a loaded checkpoint is damaged. Damage can appear after the load, because a checkpoint's blocks are
//! checked only when they are first read.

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
