//! The conclusions about a log: Kafka's window, which is the time that a broker needs to load it, and the causes.

use std::time::Duration;

use serde::Serialize;

use super::advice::Advisor;
use super::broker_log::Faults;
use super::calibration::{Calibration, ObservedWindows};
use super::diagnosis::{Diagnosis, Finding, SAVING_MIN};
use super::estimate::{Brokers, Estimate};
use crate::commands::profile::statistics::groups::merge;
use crate::commands::profile::statistics::owners::Owners;
use crate::commands::profile::statistics::scan::Scan;
use crate::diagnosis::facts::{Facts, LostStart, Unchecked, broker_names};
use crate::input::clock::Clock;
use crate::load_model::{Loader, Model};

/// A shorter window needs no tuning, unless it exceeds `--max-window`.
const LONG_WINDOW: Duration = Duration::from_secs(2);

/// Facts about the cluster, besides the content of its log.
pub(crate) struct Cluster<'a> {
    pub(crate) facts: &'a Facts,
    pub(crate) lost_start: Option<&'a LostStart>,
    pub(crate) owners: &'a Owners,
    /// The loads that the broker logs show.
    pub(crate) observed: ObservedWindows<'a>,
    pub(crate) faults: &'a Faults,
    /// The size of a broker's heap in bytes.
    pub(crate) heap: Option<u64>,
    pub(crate) id_expiration: Duration,
    pub(crate) max_window: Option<Duration>,
    pub(crate) clock: Clock,
    pub(crate) advisor: Advisor<'a>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Analysis {
    pub(crate) kafka: Estimate,
    pub(crate) findings: Vec<Finding>,
    now_ms: i64,
    #[serde(skip)]
    pub(crate) clock: Clock,
    /// Whether the window is worth shortening.
    #[serde(skip)]
    pub(crate) is_long: bool,
    /// A notice that the log's first records were deleted. It is set only if the next load would still lose no state.
    #[serde(skip)]
    pub(crate) harmless_loss: Option<String>,
    #[serde(skip)]
    pub(crate) unchecked: Vec<Unchecked>,
    /// Sentences about the brokers whose settings differ, or that did not answer.
    #[serde(skip)]
    pub(crate) replica_warnings: Vec<String>,
}

/// Whether a window is worth shortening.
pub(crate) fn is_long(seconds: f64, max_window: Option<Duration>) -> bool {
    seconds > max_window.unwrap_or(LONG_WINDOW).min(LONG_WINDOW).as_secs_f64()
}

impl Analysis {
    pub(crate) fn new(scans: &[Scan], loader: Loader, cluster: &Cluster<'_>) -> Self {
        let &Cluster { observed, heap, id_expiration, clock, .. } = cluster;
        // The model is first run with a factor of 1. The loads in a broker log, if there are any, then give the real
        // one.
        let mut model = Model { loader, factor: 1.0, heap };
        let calibration = (!observed.all.is_empty()).then(|| {
            let window_seconds = Brokers::new(model, scans, cluster.facts).window(|scan| scan.work);
            Calibration::new(model, scans, window_seconds, observed, clock.now_ms)
        });
        model.factor = calibration.as_ref().and_then(|found| found.factor).unwrap_or(1.0);
        let brokers = Brokers::new(model, scans, cluster.facts);
        let kafka = brokers.estimate(calibration);

        let id_groups = merge(scans.iter().flat_map(|scan| &scan.latest.groups.all));
        let is_long = is_long(kafka.window.seconds, cluster.max_window);
        let diagnosis = Diagnosis {
            scans,
            brokers: &brokers,
            estimate: &kafka,
            groups: &id_groups,
            id_expiration,
            now_ms: clock.now_ms,
            advisor: cluster.advisor,
            faults: cluster.faults,
            lost_start: cluster.lost_start,
            owners: cluster.owners,
            is_unblocked: false,
            is_cleaner_repaired: false,
        };
        let findings = diagnosis.findings(is_long);

        let harmless_loss = cluster.lost_start.filter(|lost| !lost.is_at_risk()).map(LostStart::describe);
        let unchecked = cluster.facts.unchecked.clone();
        let mut replica_warnings = cluster.facts.settings.differences(cluster.advisor.coordinator);
        if !cluster.facts.silent_brokers.is_empty() {
            let brokers = broker_names(&cluster.facts.silent_brokers);
            replica_warnings.push(format!("This does not cover a load on {brokers}, which did not answer."));
        }
        Self {
            kafka,
            findings,
            now_ms: clock.now_ms,
            clock,
            is_long,
            harmless_loss,
            unchecked,
            replica_warnings,
        }
    }

    /// The index of the finding whose action shortens the window soonest. Returns `None` if no action takes effect
    /// sooner than the first finding's.
    pub(crate) fn quicker_fix(&self) -> Option<usize> {
        // If the load runs out of heap, it never finishes, so a fix that only shortens it is of no use.
        if self.kafka.is_heap_exceeded() {
            return None;
        }
        let first = self.findings.first()?;
        let helps = |finding: &Finding| finding.saving_seconds >= SAVING_MIN * self.kafka.window.seconds;
        let helpful = self.findings.iter().enumerate().filter(|(_, finding)| helps(finding));
        let (index, quickest) = helpful.min_by_key(|(_, finding)| finding.action.delay)?;
        (quickest.action.delay < first.action.delay).then_some(index)
    }

    /// Whether the coordinator's next load may lose state. That risk always ranks as the first finding.
    pub(crate) fn is_state_at_risk(&self) -> bool {
        self.findings.first().is_some_and(Finding::is_state_at_risk)
    }
}
