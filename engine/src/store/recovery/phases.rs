//! The duration of each phase of opening a store.

use std::time::{Duration, Instant};

/// A stopwatch for consecutive phases, each of which starts when the previous one ends.
/// [`Metrics::open_phases`](crate::store::Metrics::open_phases) lists them.
pub(crate) struct Phases {
    started: Instant,
    pub(crate) finished: Vec<(&'static str, Duration)>,
}

impl Phases {
    pub(crate) fn start() -> Self {
        Self { started: Instant::now(), finished: Vec::new() }
    }

    pub(crate) fn finish(&mut self, phase: &'static str) {
        let duration = self.started.elapsed();
        self.started += duration;
        self.finished.push((phase, duration));
        tracing::info!(phase, seconds = duration.as_secs_f64(), "finished a phase of opening the store");
    }
}
