//! Wakes the code that does the coordinator's work.
//!
//! That code is either a thread in one of the coordinator's own loops, or the background jobs of its
//! [owner](super::transaction_coordinator).

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crossbeam::channel::{Receiver, Sender, bounded};

use crate::machine::sync::Preemptible;

/// Signals that work is due. All clones wake the same destination.
#[derive(Clone)]
pub(crate) enum Notify {
    /// Wakes one thread that runs a loop of the coordinator. Pending notifications coalesce.
    Loop(Preemptible<Sender<()>>, Preemptible<Receiver<()>>),
    /// Tells an owner that runs the work as a job. The callback may run under the coordinator's locks.
    Owner(Arc<dyn Fn() + Send + Sync>),
}

impl fmt::Debug for Notify {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Notify").finish_non_exhaustive()
    }
}

impl Notify {
    pub(super) fn new() -> Self {
        let (sender, receiver) = bounded(1);
        Self::Loop(Preemptible(sender), Preemptible(receiver))
    }

    pub(super) fn notify(&self) {
        match self {
            Self::Loop(sender, _) => _ = sender.try_send(()),
            Self::Owner(callback) => callback(),
        }
    }

    pub(super) fn wait(&self, timeout: Duration) {
        match self {
            Self::Loop(_, receiver) => _ = receiver.recv_timeout(timeout),
            // All notifications go to the owner. If a thread runs one of the coordinator's loops anyway, nothing can
            // wake it. So it sleeps only briefly, and then notices a shutdown by itself.
            Self::Owner(_) => std::thread::sleep(timeout.min(Duration::from_millis(100))),
        }
    }
}
