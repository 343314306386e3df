//! Watches the latencies that elections depend on.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Warns at most once a minute when a latency nears what the election timeout tolerates.
pub(super) struct LatencyWarning {
    subject: &'static str,
    /// A longer latency causes a warning.
    threshold: Duration,
    /// The latency above which leadership is unstable, as the warning says.
    limit: Duration,
    warned: Mutex<Option<Instant>>,
}

impl LatencyWarning {
    /// A leader's lease is half the election timeout, and must last from one heartbeat until the next is answered.
    pub(super) fn round_trip(election_timeout: Duration) -> Self {
        let threshold = election_timeout / 8;
        let limit = election_timeout / 4;
        Self { subject: "a round trip to a peer", threshold, limit, warned: Mutex::default() }
    }

    /// A vote is answered after a sync, and may have to wait for an earlier one.
    pub(super) fn sync(election_timeout: Duration) -> Self {
        let threshold = election_timeout / 4;
        let limit = election_timeout;
        Self { subject: "a sync of the Raft log", threshold, limit, warned: Mutex::default() }
    }

    pub(super) fn check(&self, took: Duration) {
        if took <= self.threshold {
            return;
        }
        let mut warned = self.warned.lock();
        if warned.is_none_or(|at| at.elapsed() > WARNING_INTERVAL) {
            *warned = Some(Instant::now());
            tracing::warn!(
                "{} took {} ms, and leadership is unstable above {} ms; if this repeats, raise --election-timeout-ms",
                self.subject,
                took.as_millis(),
                self.limit.as_millis()
            );
        }
    }
}
