//! Gives each phase of `redrive compact` a progress bar, and a way to notice Ctrl-C.

use std::num::NonZero;
use std::ops::ControlFlow;

use redrive::replay::Cancel;

use crate::progress::Bar;

/// What all phases share.
#[derive(Debug)]
pub(super) struct CompactionPhases {
    pub(super) threads: NonZero<usize>,
    pub(super) cancel: Cancel,
    pub(super) shows_progress: bool,
}

impl CompactionPhases {
    /// Starts a phase that processes `bytes`.
    pub(super) fn start(&self, name: &'static str, bytes: u64) -> CompactionPhase<'_> {
        let bar = Bar::new(name, self.shows_progress);
        bar.bytes(0, bytes);
        CompactionPhase { bar, bytes, threads: self.threads, cancel: &self.cancel }
    }
}

/// One phase, with a progress bar of its own.
pub(super) struct CompactionPhase<'a> {
    bar: Bar,
    bytes: u64,
    threads: NonZero<usize>,
    cancel: &'a Cancel,
}

impl CompactionPhase<'_> {
    /// Makes the bar expect two steps that each process all bytes.
    pub(super) fn with_two_steps(self) -> Self {
        self.bar.bytes(0, 2 * self.bytes);
        self
    }

    /// The threads for a partition of `bytes`: its share of the phase's, so that one huge partition gets them all.
    pub(super) fn threads_for(&self, bytes: u64) -> NonZero<usize> {
        let share = bytes as f64 / self.bytes.max(bytes).max(1) as f64;
        let threads = (self.threads.get() as f64 * share).ceil() as usize;
        NonZero::new(threads).unwrap_or(NonZero::<usize>::MIN)
    }

    /// Records progress and checks for cancellation.
    pub(super) fn advance(&self, bytes: u64) -> ControlFlow<()> {
        self.bar.add_bytes(bytes);
        if self.cancel.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}
