//! Ranks the causes of a long window. Each saving comes from running the model on the log without that cause.

use std::collections::HashSet;
use std::time::Duration;

use serde::Serialize;

use super::advice::{Action, Advisor, SEGMENT_MS};
use super::commits::{ABANDONED_AFTER, FREQUENT_MS};
use super::estimate::{Brokers, Estimate, broker_name};
use super::groups::Group;
use super::ids::top;
use super::latest::{NARROW, WIDE};
use super::scan::Scan;
use crate::input::coordinator::Coordinator;
use crate::load_model::{EASY_OCCUPANCY, Model, Work};
use crate::output::text::{count, counted, cut, duration, percent, size};

/// A cause is reported if it accounts for this share of the time that depends on the log's content.
const SHARE_MIN: f64 = 0.1;
/// The number of idle ids from which a group counts as an id explosion.
const EXPLOSION_IDS: u64 = 1000;
/// A partition is skewed if it takes this many times as long as the median.
const SKEW: f64 = 3.0;
const ID_CHARS_MAX: usize = 80;

/// One cause of the window.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Finding {
    cause: &'static str,
    pub(super) title: &'static str,
    pub(super) evidence: String,
    #[serde(flatten)]
    pub(super) action: Action,
    /// The reduction of the longest window. Causes overlap, so savings do not add up.
    pub(super) saving_seconds: f64,
    /// The longest window once the action has taken effect. An action can also remove other causes.
    pub(super) predicted_seconds: f64,
}

/// The inputs of a diagnosis.
#[derive(Clone, Copy)]
pub(super) struct Diagnosis<'a> {
    pub(super) scans: &'a [Scan],
    pub(super) brokers: &'a Brokers<'a>,
    pub(super) estimate: &'a Estimate,
    pub(super) groups: &'a [Group],
    pub(super) id_expiration: Duration,
    pub(super) now_ms: i64,
    pub(super) advisor: Advisor<'a>,
    /// Whether to assume that no transaction stops the cleaner.
    pub(super) is_unblocked: bool,
}

impl Diagnosis<'_> {
    /// Returns the causes by descending saving. If the window is not long, only faults are reported.
    pub(super) fn findings(mut self, is_long: bool) -> Vec<Finding> {
        self.advisor.segment_ms = self.segment_ms();
        let threshold = SHARE_MIN * self.saving(|scan| scan.work);
        type Cause<'a> = fn(&Diagnosis<'a>) -> Option<Finding>;
        let (own, fault): (&[Cause<'_>], Cause<'_>) = match self.advisor.coordinator {
            Coordinator::Transaction => {
                (&[Self::expired, Self::explosion, Self::skew, Self::wide], Self::small_segments)
            }
            Coordinator::Group => (&[Self::frequent_commits, Self::abandoned_groups], Self::blocked_cleaner),
        };
        let shared: [Cause<'_>; 3] = [Self::lagging_cleaner, Self::active_segment, Self::tombstones];
        let causes = shared.iter().chain(own).filter(|_| is_long).filter_map(|cause| cause(&self));
        let mut findings: Vec<_> = causes.filter(|finding| finding.saving_seconds > threshold).collect();
        findings.extend([self.stalled_cleaner(), fault(&self), self.heap()].into_iter().flatten());
        let is_fatal = |finding: &Finding| finding.cause == "heap" && self.estimate.is_heap_exceeded();
        findings.sort_by(|a, b| {
            is_fatal(b).cmp(&is_fatal(a)).then(b.saving_seconds.total_cmp(&a.saving_seconds))
        });
        findings
    }

    fn saving(&self, removed: impl Fn(&Scan) -> Work) -> f64 {
        self.estimate.window.seconds - self.brokers.window(|scan| scan.work - removed(scan))
    }

    /// The window after a compaction pass. The advice for a mirror also rolls the segments.
    fn cleaned(&self) -> f64 {
        match self.advisor.has_directories {
            true => self.brokers.window(|scan| scan.work - scan.history.cleanable),
            false => self.compacted(|_| Work::default()),
        }
    }

    /// The window after a roll and a compaction pass, and without `removed`.
    fn compacted(&self, removed: impl Fn(&Scan) -> Work) -> f64 {
        let rolled = |scan: &Scan| self.rolled(scan, self.advisor.segment_ms);
        self.brokers.window(|scan| scan.work - scan.history.cleanable - rolled(scan) - removed(scan))
    }

    /// The superseded records that the active segment would not hold with this `segment.ms`, at its past write rate.
    fn rolled(&self, scan: &Scan, segment_ms: u64) -> Work {
        if self.is_blocked(scan) {
            return Work::default();
        }
        let age_ms = scan.history.active_since_ms.map_or(0, |since| self.now_ms.saturating_sub(since).max(0));
        // A segment has half its maximum age on average. Once the setting is applied, only an older one is a cause.
        let kept_ms = if self.applied_segment_ms().is_some() { segment_ms } else { segment_ms / 2 };
        scan.history.active.scaled((1.0 - kept_ms as f64 / age_ms as f64).max(0.0))
    }

    fn is_blocked(&self, scan: &Scan) -> bool {
        scan.commits.blocked_segment.is_some() && !self.is_unblocked
    }

    fn applied_segment_ms(&self) -> Option<u64> {
        self.advisor.settings.topic("segment.ms").map(|ms| ms as u64).filter(|ms| *ms <= SEGMENT_MS[0])
    }

    /// Chooses the longer `segment.ms` unless the shorter one saves clearly more.
    fn segment_ms(&self) -> u64 {
        let [long, short] = SEGMENT_MS.map(|ms| self.saving(|scan| self.rolled(scan, ms)));
        let margin = SHARE_MIN * (self.estimate.window.seconds - short);
        self.applied_segment_ms().unwrap_or(SEGMENT_MS[usize::from(short - long > margin)])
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
                " A mirror does not show segment boundaries, so the last segment.bytes of a partition count as active."
            }
            false => "",
        }
    }

    fn stalled_cleaner(&self) -> Option<Finding> {
        let is_off = self.advisor.settings.is_cleaner_off() == Some(true);
        let removed = |scan: &Scan| {
            if is_off || scan.stalled.is_some() { scan.history.cleanable } else { Work::default() }
        };
        let stalled = self.scans.iter().filter_map(|scan| Some((scan.stalled?, scan.partition)));
        let evidence = match stalled.clone().max() {
            _ if is_off => "A broker has log.cleaner.enable=false or log.cleaner.threads=0.".to_owned(),
            None => return None,
            Some((overdue, partition)) => format!(
                "Compaction is overdue in {}, by {} in partition {partition}. Closed segments hold {}.",
                counted(stalled.count() as u64, "partition"),
                duration(overdue),
                self.superseded(removed)?,
            ),
        };
        Some(Finding {
            cause: "cleanerStalled",
            title: "The log cleaner appears to be dead or stuck",
            evidence,
            action: self.advisor.stalled_cleaner(),
            saving_seconds: self.saving(removed),
            predicted_seconds: self.cleaned(),
        })
    }

    fn small_segments(&self) -> Option<Finding> {
        let (segment, append, setting) = self.advisor.settings.oversized_append()?;
        Some(Finding {
            cause: "segmentTooSmall",
            title: "Segments are too small for Kafka's own writes",
            evidence: format!(
                "segment.bytes={segment} is below {setting}={append}. Kafka refuses a larger append, so ids can stop expiring \
                 and a follower can fail to rejoin the ISR."
            ),
            action: self.advisor.small_segments(append),
            saving_seconds: self.saving(|scan| scan.latest.expired),
            predicted_seconds: self.without_ids(|scan| scan.latest.expired),
        })
    }

    fn tombstones(&self) -> Option<Finding> {
        let (tombstones, all) = (self.total(|scan| scan.history.tombstones), self.total(|scan| scan.work));
        let of = self.advisor.coordinator;
        let removed =
            |scan: &Scan| if self.is_blocked(scan) { Work::default() } else { scan.history.tombstones };
        let markers = match tombstones.markers {
            0 => String::new(),
            markers => format!(" and {}", counted(markers, "marker")),
        };
        (tombstones.records > 0).then(|| Finding {
            cause: "tombstones",
            title: of.choose("Tombstones of expired ids remain in the log", "Tombstones and transaction markers remain in the log"),
            evidence: format!(
                "The log holds {}{markers} ({}, {} of all records) and {}. Kafka reads tombstones like any other record.",
                counted(tombstones.records - tombstones.markers, "tombstone"),
                size(tombstones.bytes),
                percent(tombstones.records, all.records),
                counted(all.ids, of.choose("live id", "live key")),
            ),
            action: self.advisor.tombstones(),
            saving_seconds: self.saving(removed),
            predicted_seconds: self.without_ids(|_| Work::default()),
        })
    }

    /// The window once the `removed` ids and all tombstones are gone. That takes long enough for every segment to roll.
    fn without_ids(&self, removed: impl Fn(&Scan) -> Work) -> f64 {
        self.brokers.window(|scan| {
            if self.is_blocked(scan) {
                return scan.work - scan.history.cleanable;
            }
            let gone = removed(scan);
            let share = if scan.work.ids == 0 { 0.0 } else { 1.0 - gone.ids as f64 / scan.work.ids as f64 };
            let active = (scan.history.active - self.rolled(scan, self.advisor.segment_ms)).scaled(share);
            scan.latest.work - gone + active
        })
    }

    fn lagging_cleaner(&self) -> Option<Finding> {
        let removed = |scan: &Scan| {
            if scan.stalled.is_none() && self.advisor.settings.is_cleaner_off() != Some(true) {
                scan.history.cleanable
            } else {
                Work::default()
            }
        };
        Some(Finding {
            cause: "cleanerLagging",
            title: "Compaction is lagging",
            evidence: format!("Closed segments hold {}.{}", self.superseded(removed)?, self.mirror_caveat()),
            action: self.advisor.lagging_cleaner(),
            saving_seconds: self.saving(removed),
            predicted_seconds: self.cleaned(),
        })
    }

    fn active_segment(&self) -> Option<Finding> {
        let records = self.superseded(|scan| scan.history.active)?;
        let bytes = |scan: &Scan| scan.active_bytes.unwrap_or(scan.history.active.bytes);
        let largest = self.scans.iter().max_by_key(|scan| bytes(scan))?;
        Some(Finding {
            cause: "activeSegment",
            title: "Large active segments cannot be compacted",
            evidence: format!(
                "The cleaner cannot remove {records} until the active segments roll. The largest has {}, in partition {}.{}",
                size(bytes(largest)),
                largest.partition,
                self.mirror_caveat(),
            ),
            action: self.advisor.active_segment(),
            saving_seconds: self.saving(|scan| self.rolled(scan, self.advisor.segment_ms)),
            predicted_seconds: self.compacted(|_| Work::default()),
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
            action: self.advisor.id_explosion(&large[0].example, self.id_expiration),
            saving_seconds: self.saving(removed),
            predicted_seconds: self.without_ids(removed),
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
            action: self.advisor.expired_ids(self.id_expiration),
            saving_seconds: self.saving(|scan| scan.latest.expired),
            predicted_seconds: self.without_ids(|scan| scan.latest.expired),
        })
    }

    fn skew(&self) -> Option<Finding> {
        let mut scans: Vec<_> = self.scans.iter().collect();
        let seconds = |work| self.brokers.model.loader.seconds(work);
        scans.sort_by(|a, b| seconds(b.work).total_cmp(&seconds(a.work)));
        let (largest, median) = (scans.first()?, scans[scans.len() / 2].work);
        let is_skewed = |scan: &Scan| seconds(scan.work) > SKEW * seconds(median);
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
            action: self.advisor.partition_skew(&busiest.transactional_id),
            saving_seconds: self
                .saving(|scan| if is_skewed(scan) { scan.work - median } else { Work::default() }),
            predicted_seconds: self.without_ids(|scan| {
                if is_skewed(scan) { scan.latest.work - median } else { Work::default() }
            }),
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
            action: self.advisor.wide_transactions(id, NARROW),
            saving_seconds: self.saving(|scan| scan.latest.wide.excess + scan.history.wide.excess),
            predicted_seconds: self.compacted(|scan| scan.latest.wide.excess),
        })
    }

    fn blocked_cleaner(&self) -> Option<Finding> {
        let overdue = self.scans.iter().flat_map(|scan| &scan.commits.open).filter(|open| open.overdue);
        let (oldest, mut unblocked) =
            (top(overdue.clone(), |open| open.age_ms), Self { is_unblocked: true, ..*self });
        unblocked.advisor.segment_ms = unblocked.segment_ms();
        let removed = |scan: &Scan| match self.is_blocked(scan) {
            true => scan.commits.blocked + unblocked.rolled(scan, unblocked.advisor.segment_ms),
            false => Work::default(),
        };
        let first = oldest.first()?;
        Some(Finding {
            cause: "cleanerBlocked",
            title: "An open transaction blocks compaction",
            evidence: format!(
                "Producer {} has had a transaction open for {} in partition {}, from offset {}{}. The cleaner stops before it, \
                 which keeps {}, and consumers that require stable offsets wait for it.{}",
                first.producer_id,
                duration(Duration::from_millis(first.age_ms)),
                first.partition,
                first.first_offset,
                if oldest.len() > 1 { ", and others are overdue too" } else { "" },
                self.superseded(removed).as_deref().unwrap_or("no superseded record yet"),
                if self.advisor.settings.brokers.is_empty() {
                    " This assumes that transaction.max.timeout.ms is 15 min."
                } else {
                    ""
                },
            ),
            action: unblocked.advisor.blocked_cleaner(&oldest),
            saving_seconds: self.saving(removed),
            predicted_seconds: unblocked.compacted(|scan| scan.commits.blocked),
        })
    }

    fn frequent_commits(&self) -> Option<Finding> {
        let busy = self.scans.iter().flat_map(|scan| &scan.commits.busiest);
        let frequent =
            top(busy.filter(|group| group.interval_ms.is_some_and(|ms| ms < FREQUENT_MS)), |group| {
                group.commits
            });
        let superseded = |scan: &Scan| scan.history.cleanable + scan.history.active + scan.commits.blocked;
        let share = |scan: &Scan| scan.commits.excess_records as f64 / superseded(scan).records.max(1) as f64;
        let kept = |scan: &Scan| scan.history.active - self.rolled(scan, self.advisor.segment_ms);
        let groups = frequent.iter().take(3).map(|group| {
            let interval = duration(Duration::from_secs_f64(group.interval_ms.unwrap_or_default() / 1e3));
            format!(
                "{} ({}, every {interval})",
                cut(&group.group, ID_CHARS_MAX),
                counted(group.commits, "commit")
            )
        });
        Some(Finding {
            cause: "frequentCommits",
            title: "Groups commit very often",
            evidence: format!(
                "These groups commit a partition more than once a second: {}{}. Every 5 s, the log would have {} fewer records.",
                groups.collect::<Vec<_>>().join(", "),
                if frequent.len() > 3 { " and others" } else { "" },
                percent(
                    self.scans.iter().map(|scan| scan.commits.excess_records).sum(),
                    self.total(|scan| scan.work).records
                ),
            ),
            action: self.advisor.frequent_commits(&frequent.first()?.group),
            saving_seconds: self.saving(|scan| superseded(scan).scaled(share(scan))),
            predicted_seconds: self.compacted(|scan| kept(scan).scaled(share(scan))),
        })
    }

    fn abandoned_groups(&self) -> Option<Finding> {
        let abandoned = self.total(|scan| scan.latest.expired);
        let removed = |scan: &Scan| if self.is_blocked(scan) { Work::default() } else { scan.latest.expired };
        let describe = |group: &Group| {
            format!("{} ({})", cut(&group.pattern, ID_CHARS_MAX), counted(group.ids, "group"))
        };
        (abandoned.groups > 0).then(|| Finding {
            cause: "abandonedGroups",
            title: "Abandoned groups keep their offsets",
            evidence: format!(
                "{} of all live keys belong to {} without members or a commit for {}: {}{}.",
                percent(abandoned.ids, self.total(|scan| scan.work).ids),
                counted(abandoned.groups, "group"),
                duration(ABANDONED_AFTER),
                self.groups.iter().take(3).map(describe).collect::<Vec<_>>().join(", "),
                if self.groups.len() > 3 { " and others" } else { "" },
            ),
            action: self.advisor.abandoned_groups(
                self.scans.iter().fold(1, |bytes, scan| scan.commits.deletion_bytes_max.max(bytes)),
            ),
            saving_seconds: self.saving(removed),
            predicted_seconds: self.without_ids(removed),
        })
    }

    fn heap(&self) -> Option<Finding> {
        let (heap, fullest) = (self.brokers.model.heap?, self.estimate.fullest()?);
        let live = fullest.heap_bytes;
        let mut unlimited = self.brokers.clone();
        unlimited.model = Model { heap: None, ..unlimited.model };
        let predicted_seconds = unlimited.window(|scan| scan.work);
        (live as f64 > EASY_OCCUPANCY * heap as f64).then(|| Finding {
            cause: "heap",
            title: "The broker's heap is too small",
            evidence: format!(
                "After the load, about {} are live on {}, in a heap of {}.",
                size(live),
                broker_name(fullest.broker),
                size(heap)
            ),
            action: self.advisor.heap((2 * live).div_ceil(1 << 30)),
            saving_seconds: self.estimate.window.seconds - predicted_seconds,
            predicted_seconds,
        })
    }
}
