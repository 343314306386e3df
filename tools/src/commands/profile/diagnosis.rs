//! Ranks the causes of a long window. Each saving comes from running the model on the log without that cause.

use std::collections::HashSet;
use std::time::Duration;

use serde::Serialize;

use super::estimate::{Brokers, Estimate};
use super::groups::Group;
use super::latest::{NARROW, WIDE};
use super::scan::Scan;
use crate::load_model::{EASY_OCCUPANCY, Model, Work};
use crate::output::text::{count, counted, cut, duration, percent, size};

/// A cause is reported if it accounts for this share of the time that depends on the log's content.
const SHARE_MIN: f64 = 0.1;
/// The number of idle ids from which a group counts as an id explosion.
const EXPLOSION_IDS: u64 = 1000;
/// A partition is skewed if it takes this many times as long as the median.
const SKEW: f64 = 3.0;
/// The `segment.bytes` that the advice names.
const SMALL_SEGMENT_BYTES: u64 = 10 << 20;
const ID_CHARS_MAX: usize = 80;

/// One cause of the window.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Finding {
    cause: &'static str,
    pub(super) title: &'static str,
    pub(super) evidence: String,
    pub(super) action: String,
    /// The reduction of the longest window. Causes overlap, so savings do not add up.
    pub(super) saving_seconds: f64,
}

/// The inputs of a diagnosis.
pub(super) struct Diagnosis<'a> {
    pub(super) scans: &'a [Scan],
    pub(super) brokers: &'a Brokers<'a>,
    pub(super) estimate: &'a Estimate,
    pub(super) groups: &'a [Group],
    pub(super) id_expiration: Duration,
}

impl Diagnosis<'_> {
    /// Returns the causes by descending saving. If the window is not long, only faults are reported.
    pub(super) fn findings(&self, is_long: bool) -> Vec<Finding> {
        let threshold = SHARE_MIN * self.saving(|scan| scan.work);
        let causes = [
            Self::lagging_cleaner,
            Self::active_segment,
            Self::expired,
            Self::explosion,
            Self::skew,
            Self::wide,
        ];
        let causes = causes.iter().filter(|_| is_long).filter_map(|cause| cause(self));
        let mut findings: Vec<_> = causes.filter(|finding| finding.saving_seconds > threshold).collect();
        findings.extend(self.stalled_cleaner().into_iter().chain(self.heap()));
        let is_fatal = |finding: &Finding| finding.cause == "heap" && self.estimate.is_heap_exceeded();
        findings.sort_by(|a, b| {
            is_fatal(b).cmp(&is_fatal(a)).then(b.saving_seconds.total_cmp(&a.saving_seconds))
        });
        findings
    }

    fn saving(&self, removed: impl Fn(&Scan) -> Work) -> f64 {
        self.estimate.window.seconds - self.brokers.window(|scan| scan.work - removed(scan))
    }

    fn total(&self, part: impl Fn(&Scan) -> Work) -> Work {
        self.scans.iter().map(part).sum()
    }

    /// Describes a set of superseded records, unless it is empty.
    fn superseded(&self, part: impl Fn(&Scan) -> Work) -> Option<String> {
        let Work { records, bytes, .. } = self.total(part);
        let share = percent(records, self.total(|scan| scan.work).records);
        (records > 0).then(|| {
            format!("{} ({}, {share} of all records)", counted(records, "superseded record"), size(bytes))
        })
    }

    fn mirror_caveat(&self) -> &'static str {
        match self.scans.iter().all(|scan| scan.active_bytes.is_none()) {
            true => {
                " A mirror does not show segment boundaries, so the last 100 MiB of a partition count as active."
            }
            false => "",
        }
    }

    fn stalled_cleaner(&self) -> Option<Finding> {
        let removed = |scan: &Scan| scan.stalled.map(|_| scan.history.cleanable).unwrap_or_default();
        let stalled = self.scans.iter().filter_map(|scan| Some((scan.stalled?, scan.partition)));
        let (overdue, partition) = stalled.clone().max()?;
        Some(Finding {
            cause: "cleanerStalled",
            title: "The log cleaner appears to be dead or stuck",
            evidence: format!(
                "Compaction is overdue in {}, by {} in partition {partition}. Closed segments hold {}.",
                counted(stalled.count() as u64, "partition"),
                duration(overdue),
                self.superseded(removed)?,
            ),
            action: "Look for the error in log-cleaner.log, and run redrive verify to find corruption. Check \
                     log.cleaner.enable=true, and the topic's cleanup.policy=compact, min.cleanable.dirty.ratio and \
                     min.compaction.lag.ms. Then restart the broker; redrive compact can shrink the log while it is down."
                .to_owned(),
            saving_seconds: self.saving(removed),
        })
    }

    fn lagging_cleaner(&self) -> Option<Finding> {
        let removed =
            |scan: &Scan| if scan.stalled.is_none() { scan.history.cleanable } else { Work::default() };
        Some(Finding {
            cause: "cleanerLagging",
            title: "Compaction is lagging",
            evidence: format!("Closed segments hold {}.{}", self.superseded(removed)?, self.mirror_caveat()),
            action:
                "Set min.cleanable.dirty.ratio=0.1 on the topic. If the backlog stays, look for errors in \
                     log-cleaner.log, and raise log.cleaner.threads or log.cleaner.io.max.bytes.per.second."
                    .to_owned(),
            saving_seconds: self.saving(removed),
        })
    }

    fn active_segment(&self) -> Option<Finding> {
        let records = self.superseded(|scan| scan.history.active)?;
        let bytes = |scan: &Scan| scan.active_bytes.unwrap_or(scan.history.active.bytes);
        let largest = self.scans.iter().max_by_key(|scan| bytes(scan))?;
        // Kafka's minimum is 1 MiB. A segment is half full on average.
        let limit = if bytes(largest) > 2 * SMALL_SEGMENT_BYTES { SMALL_SEGMENT_BYTES } else { 1 << 20 };
        let removed = |scan: &Scan| scan.history.active.scaled(1.0 - (limit / 2) as f64 / bytes(scan) as f64);
        Some(Finding {
            cause: "activeSegment",
            title: "Large active segments cannot be compacted",
            evidence: format!(
                "The cleaner cannot remove {records} until the active segments roll. The largest has {}, in partition {}.{}",
                size(bytes(largest)),
                largest.partition,
                self.mirror_caveat(),
            ),
            action: format!(
                "Set segment.bytes={limit} on the topic, or lower its segment.ms. The broker setting \
                 transaction.state.log.segment.bytes applies only when the topic is created."
            ),
            saving_seconds: self.saving(removed),
        })
    }

    fn explosion(&self) -> Option<Finding> {
        let large: Vec<_> = self.groups.iter().filter(|group| group.idle.ids >= EXPLOSION_IDS).collect();
        let patterns: HashSet<_> = large.iter().map(|group| &group.pattern).collect();
        let removed = |scan: &Scan| {
            scan.latest
                .groups
                .all
                .iter()
                .filter(|group| patterns.contains(&group.pattern))
                .map(|group| group.idle)
                .sum()
        };
        let describe =
            |group: &&Group| format!("{} ({} ids)", cut(&group.pattern, ID_CHARS_MAX), count(group.ids));
        let (idle, ids) = (self.total(removed).ids, self.total(|scan| scan.work).ids);
        (idle > 0).then(|| Finding {
            cause: "idExplosion",
            title: "Applications create too many transactional ids",
            evidence: format!(
                "{} ids ({} of all) have no open transaction and belong to {}: {}{}.",
                count(idle),
                percent(idle, ids),
                counted(large.len() as u64, "large group"),
                large.iter().take(3).map(describe).collect::<Vec<_>>().join(", "),
                if large.len() > 3 { " and others" } else { "" },
            ),
            action: "Give each producer a stable transactional.id. For Flink, use the Kafka sink's POOLING naming \
                     strategy or checkpoint less often. Old ids remain for transactional.id.expiration.ms, which you \
                     can lower to the longest downtime that a producer must survive."
                .to_owned(),
            saving_seconds: self.saving(removed),
        })
    }

    fn expired(&self) -> Option<Finding> {
        let ids = self.total(|scan| scan.latest.expired).ids;
        (ids > 0).then(|| Finding {
            cause: "expiredIds",
            title: "Ids remain past their expiry",
            evidence: format!(
                "The log holds {} ({} of all) last used more than {} ago.",
                counted(ids, "id"),
                percent(ids, self.total(|scan| scan.work).ids),
                duration(self.id_expiration),
            ),
            action: format!(
                "Set transactional.id.expiration.ms={} if it is higher. Otherwise check \
                 transaction.remove.expired.transaction.cleanup.interval.ms, and look in server.log for failed \
                 tombstone writes.",
                self.id_expiration.as_millis()
            ),
            saving_seconds: self.saving(|scan| scan.latest.expired),
        })
    }

    fn skew(&self) -> Option<Finding> {
        let mut scans: Vec<_> = self.scans.iter().collect();
        scans.sort_by(|a, b| b.work.seconds().total_cmp(&a.work.seconds()));
        let (largest, median) = (scans.first()?, scans[scans.len() / 2].work);
        let is_skewed = |scan: &Scan| scan.work.seconds() > SKEW * median.seconds();
        let busiest = largest.history.busiest.first().filter(|_| is_skewed(largest))?;
        Some(Finding {
            cause: "partitionSkew",
            title: "The load is concentrated in a few partitions",
            evidence: format!(
                "Partition {} has {} and {}, against {} and {} in the median partition. Its busiest id is {}, with {}.",
                largest.partition,
                size(largest.work.bytes),
                counted(largest.work.ids, "id"),
                size(median.bytes),
                counted(median.ids, "id"),
                cut(&busiest.transactional_id, ID_CHARS_MAX),
                counted(busiest.records, "record"),
            ),
            action: "Shrink these partitions to the median: have their busiest producers commit less often \
                     (commit.interval.ms in Kafka Streams) or use fewer ids. Until then, give them a leader with few \
                     other partitions to queue. Never change the topic's partition count."
                .to_owned(),
            saving_seconds: self.saving(|scan| if is_skewed(scan) { scan.work - median } else { Work::default() }),
        })
    }

    fn wide(&self) -> Option<Finding> {
        let all = self.scans.iter().flat_map(|scan| [&scan.latest.wide, &scan.history.wide]);
        let (width, id) = all.clone().map(|wide| &wide.widest).max().filter(|(width, _)| *width > 0)?;
        Some(Finding {
            cause: "wideTransactions",
            title: "Transactions span very many partitions",
            evidence: format!(
                "The log has {} with {WIDE} partitions or more. The widest lists {} and belongs to {}.",
                counted(all.map(|wide| wide.records).sum(), "record"),
                count(*width),
                cut(id, ID_CHARS_MAX),
            ),
            action: format!(
                "Kafka rewrites the whole list whenever a partition is added. Route the data so that each producer \
                 writes to fewer partitions (the saving assumes {NARROW}), or commit less often."
            ),
            saving_seconds: self.saving(|scan| scan.latest.wide.excess + scan.history.wide.excess),
        })
    }

    fn heap(&self) -> Option<Finding> {
        let (heap, live) = (self.brokers.model.heap?, self.estimate.heap_bytes());
        let mut unlimited = self.brokers.clone();
        unlimited.model = Model { heap: None, ..unlimited.model };
        (live as f64 > EASY_OCCUPANCY * heap as f64).then(|| Finding {
            cause: "heap",
            title: "The broker's heap is too small",
            evidence: format!("After the load, about {} are live in a heap of {}.", size(live), size(heap)),
            action: format!(
                "Set -Xmx{}g or more in KAFKA_HEAP_OPTS, or reduce the number of ids.",
                (2 * live).div_ceil(1 << 30)
            ),
            saving_seconds: self.estimate.window.seconds - unlimited.window(|scan| scan.work),
        })
    }
}
