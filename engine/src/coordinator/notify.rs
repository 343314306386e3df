//! Wake-ups for the coordinator's loops.

use std::time::Duration;

use crossbeam::channel::{Receiver, Sender, bounded};

use crate::machine::sync::Preemptible;

/// Wakes one waiting thread. Pending notifications coalesce, and clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Notify(Preemptible<Sender<()>>, Preemptible<Receiver<()>>);

impl Notify {
    pub(super) fn new() -> Self {
        let (sender, receiver) = bounded(1);
        Self(Preemptible(sender), Preemptible(receiver))
    }

    pub(super) fn notify(&self) {
        let _ = self.0.try_send(());
    }

    pub(super) fn wait(&self, timeout: Duration) {
        let _ = self.1.recv_timeout(timeout);
    }
}
