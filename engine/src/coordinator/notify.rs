//! Wake-ups for the coordinator's work.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crossbeam::channel::{Receiver, Sender, bounded};

use crate::machine::sync::Preemptible;

/// Says that some work is due. Clones share the destination.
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
            // The owner does the work. A loop that runs beside it only has to notice a shutdown.
            Self::Owner(_) => std::thread::sleep(timeout.min(Duration::from_millis(100))),
        }
    }
}
