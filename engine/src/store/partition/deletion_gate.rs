//! Orders the deletion of a topic against the commits that set positions (consumer offsets) in it.
//!
//! A deletion also removes the topic's positions, so no commit may write one afterwards. Each topic therefore has a
//! *gate*. A commit enters it and holds a *pass*. The deletion closes the gate, and waits until all passes are dropped.

use std::sync::Arc;

use crate::store::task::until;
use crate::sys::machine::sync::{Event, Mutex};

/// A commit either enters before the deletion, which then waits for it, or learns that the topic is deleted.
#[derive(Debug, Default)]
pub(crate) struct CommitGate {
    state: Mutex<GateState>,
    /// Signalled when a commit leaves a closed gate.
    left: Event,
}

#[derive(Debug, Default)]
struct GateState {
    is_closed: bool,
    held: usize,
}

/// Makes the topic's deletion wait. A commit holds it until its positions are in the log.
#[derive(Debug)]
pub(crate) struct Pass(Arc<CommitGate>);

impl CommitGate {
    /// Returns `None` if the topic is deleted.
    pub(crate) fn enter(self: &Arc<Self>) -> Option<Pass> {
        let mut state = self.state.lock();
        if state.is_closed {
            return None;
        }
        state.held += 1;
        Some(Pass(Arc::clone(self)))
    }

    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
    }

    /// Waits for the commits that have entered.
    pub(crate) async fn drained(&self) {
        until(&self.left, || (self.state.lock().held == 0).then_some(())).await;
    }
}

impl Drop for Pass {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.held -= 1;
        let is_awaited = state.is_closed;
        drop(state);
        if is_awaited {
            self.0.left.notify(usize::MAX);
        }
    }
}
