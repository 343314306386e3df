//! The causes of a long load that depend on how far each broker's cleaner has compacted its own replica.
//!
//! Only one replica of each partition is scanned. The bytes that another replica has beyond that size are its surplus.

use super::{Candidate, Diagnosis};
use crate::commands::profile::explanation::estimate::{Replica, broker_name};
use crate::commands::profile::statistics::scan::Scan;
use crate::load_model::Work;
use crate::output::text::{counted, size};

impl Diagnosis<'_> {
    /// Finds replicas that are far larger than the scanned one.
    pub(super) fn oversized_replica(&self) -> Option<Candidate> {
        let oversized = self.brokers.oversized();
        let largest = oversized.first()?;
        let without_cleaner = self.advisor.settings.brokers_without_cleaner();
        let is_cleaner_off = largest.broker.is_some_and(|id| without_cleaner.contains(&id));
        // A single reading of the sizes cannot tell a dead cleaner from one that is still compacting.
        let cleaner =
            if is_cleaner_off { "is off" } else { "may still be compacting it, or may have stopped" };
        let others = match oversized.len() - 1 {
            0 => String::new(),
            count => format!(" The sizes also differ for {}.", counted(count as u64, "more replica")),
        };
        let predicted_seconds =
            self.brokers.window_keeping(|replica| !replica.is_oversized, |scan| scan.work);
        Some(Candidate {
            cause: "replicaNotCompacted",
            title: "A replica is far larger than its leader",
            evidence: format!("{} That broker's cleaner {cleaner}.{others}", sizes(largest)),
            action: self.advisor.oversized_replica(&broker_name(largest.broker), is_cleaner_off),
            own_seconds: self.estimate.window.seconds - predicted_seconds,
            predicted_seconds,
        })
    }

    /// Finds records that a working cleaner has not removed yet. They are the superseded records in the scanned
    /// replicas' closed segments, and any surplus of another replica that is not large enough to count as oversized.
    pub(super) fn lagging_cleaner(&self) -> Option<Candidate> {
        let removed =
            |scan: &Scan| if self.is_stalled(scan) { Work::default() } else { scan.history.cleanable };
        let closed_segments = self
            .describe_superseded(removed)
            .map(|records| format!("Closed segments hold {records}.{}", self.mirror_caveat()));
        let largest_surplus = self.brokers.dirtiest().map(sizes);
        let evidence: Vec<_> = closed_segments.into_iter().chain(largest_surplus).collect();

        let keeps_surplus = |replica: &Replica<'_>| replica.is_oversized || self.is_stalled(replica.scan);
        let remaining_seconds = self.brokers.window_keeping(keeps_surplus, |scan| scan.work - removed(scan));
        (!evidence.is_empty()).then(|| Candidate {
            cause: "cleanerLagging",
            title: "Compaction is lagging",
            evidence: evidence.join(" "),
            action: self.advisor.lagging_cleaner(),
            own_seconds: self.estimate.window.seconds - remaining_seconds,
            predicted_seconds: self.window_after_pass(),
        })
    }
}

/// A sentence that compares a replica's size with its leader's.
fn sizes(replica: &Replica<'_>) -> String {
    format!(
        "Partition {} has {} on {}, against {} on its leader.",
        replica.scan.partition,
        size(replica.bytes),
        broker_name(replica.broker),
        size(replica.scanned_bytes),
    )
}
