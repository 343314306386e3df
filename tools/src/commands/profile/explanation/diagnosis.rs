//! Finds the causes of a long window, which is the time that a broker needs to load a coordinator's partitions.
//!
//! Each cause has an action, and two figures that come from running the model of Kafka's load on a changed log:
//!
//! - Its share of the window, `own_seconds`, is the time that the cause alone accounts for.
//! - Its prediction is the window for the log that the action leaves. The causes are ranked by this.
//!
//! An action has no effect on a partition whose cleaner is blocked or down. A fault is a cause that needs repair even
//! if the window is short, such as a dead cleaner.

mod replicas;

use std::collections::HashSet;
use std::time::Duration;

use redrive::internals::ColdSort;
use serde::Serialize;

use super::action::Action;
use super::advice::{Advisor, SEGMENT_MS};
use super::broker_log::CleanerFaults;
use super::estimate::{Brokers, Estimate, Replica, broker_name};
use crate::commands::facts::{CLEANER_RATE, DIRTY_RATIO, LostStart, broker_names};
use crate::commands::profile::statistics::commits::{ABANDONED_AFTER, FREQUENT_MS, IDLE_AFTER};
use crate::commands::profile::statistics::families::Families;
use crate::commands::profile::statistics::groups::Group;
use crate::commands::profile::statistics::ids::top;
use crate::commands::profile::statistics::latest::{NARROW, WIDE};
use crate::commands::profile::statistics::owners::Owners;
use crate::commands::profile::statistics::scan::{STALLED_AFTER, Scan};
use crate::input::coordinator::Coordinator;
use crate::load_model::{EASY_OCCUPANCY, Model, Work};
use crate::output::row::ranges;
use crate::output::text::{count, counted, cut, duration, percent, size};

/// A cause is reported if it accounts for this share of the time that depends on the log's content.
const SHARE_MIN: f64 = 0.1;
/// Advice is left out if it saves less than this share of the window.
pub(super) const SAVING_MIN: f64 = 0.01;
/// The number of idle ids from which a group counts as an id explosion.
const EXPLOSION_IDS: u64 = 1000;
/// A partition is skewed if it takes this many times as long as the median.
const SKEW: f64 = 3.0;
/// The causes whose action keeps state from being lost, and does not shorten a load.
const STATE_AT_RISK: &str = "stateOnlyInMemory";
const RETENTION: &str = "retention";
const ID_CHARS_MAX: usize = 80;

/// One cause of the window.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Finding {
    cause: &'static str,
    pub(crate) title: &'static str,
    pub(crate) evidence: String,
    #[serde(flatten)]
    pub(crate) action: Action,
    /// The reduction of the longest window by the action. Actions overlap, so savings do not add up.
    pub(crate) saving_seconds: f64,
    /// The longest window once the action has taken effect. An action can also remove other causes.
    pub(crate) predicted_seconds: f64,
}

impl Finding {
    pub(crate) fn is_state_at_risk(&self) -> bool {
        self.cause == STATE_AT_RISK
    }

    /// Whether its action keeps state from being lost, and does not shorten a load.
    pub(crate) fn prevents_loss(&self) -> bool {
        [STATE_AT_RISK, RETENTION].contains(&self.cause)
    }
}

/// A cause before it is ranked.
struct Candidate {
    cause: &'static str,
    title: &'static str,
    evidence: String,
    action: Action,
    /// The part of the window that this cause alone accounts for.
    own_seconds: f64,
    predicted_seconds: f64,
}

/// A setting that prevents a running cleaner from compacting the closed segments in time.
#[derive(Clone, Copy)]
enum Restriction<'a> {
    Policy(&'a str),
    /// `min.compaction.lag.ms`.
    Lag(Duration),
    /// The cleaner's limit in bytes per second.
    Throttle(f64),
}

/// The inputs of a diagnosis.
#[derive(Clone, Copy)]
pub(crate) struct Diagnosis<'a> {
    pub(crate) scans: &'a [Scan],
    pub(crate) brokers: &'a Brokers<'a>,
    pub(crate) estimate: &'a Estimate,
    pub(crate) groups: &'a [Group],
    pub(crate) id_expiration: Duration,
    pub(crate) now_ms: i64,
    pub(crate) advisor: Advisor<'a>,
    pub(crate) cleaner: &'a CleanerFaults,
    pub(crate) lost_start: Option<&'a LostStart>,
    pub(crate) owners: &'a Owners,
    /// Whether to assume that no transaction stops the cleaner.
    pub(crate) is_unblocked: bool,
    /// Whether to assume that the cleaner runs.
    pub(crate) is_cleaner_repaired: bool,
}

impl Diagnosis<'_> {
    /// Returns the causes by ascending predicted window. If the window is not long, only faults are reported.
    pub(crate) fn findings(mut self, is_long: bool) -> Vec<Finding> {
        self.advisor.segment_ms = self.segment_ms();
        let window = self.estimate.window.seconds;
        let when_empty = self.brokers.window_keeping(|replica| replica.is_oversized, |_| Work::default());
        let own_min = SHARE_MIN * (window - when_empty);

        type Cause<'a> = fn(&Diagnosis<'a>) -> Option<Candidate>;
        let (own, fault): (&[Cause<'_>], Cause<'_>) = match self.advisor.coordinator {
            Coordinator::Transaction => {
                (&[Self::expired, Self::explosion, Self::skew, Self::wide], Self::small_segments)
            }
            Coordinator::Group => (
                &[
                    Self::frequent_commits,
                    Self::frequent_rebalances,
                    Self::abandoned_groups,
                    Self::group_explosion,
                ],
                Self::blocked_cleaner,
            ),
        };
        let shared: [Cause<'_>; 3] = [Self::lagging_cleaner, Self::active_segment, Self::tombstones];
        let causes = shared.iter().chain(own).filter(|_| is_long).filter_map(|cause| cause(&self));
        let is_worthwhile = |found: &Candidate| {
            found.own_seconds > own_min && window - found.predicted_seconds >= SAVING_MIN * window
        };
        let mut found: Vec<_> = causes.filter(is_worthwhile).collect();

        // Faults are reported whatever their actions save.
        let losses = [self.state_at_risk(), self.retention()];
        let cleaners = [self.oversized_replica(), self.stalled_cleaner(), self.restricted_cleaner()];
        found.extend(losses.into_iter().chain(cleaners).chain([fault(&self), self.heap()]).flatten());

        // Data is saved first. A replica that must not be loaded precedes any advice that has a rolling restart. Then comes a
        // load that cannot finish, and then a cleaner that is known to be down or held back: the log keeps growing.
        let urgency = |found: &Candidate| match found.cause {
            STATE_AT_RISK => 0,
            RETENTION => 1,
            "replicaNotCompacted" => 2,
            "heap" if self.estimate.is_heap_exceeded() => 3,
            "cleanerStalled" if self.cleaner_fault().is_some() => 4,
            "cleanerRestricted" => 5,
            _ => 6,
        };
        found.cold_sort_by(|a, b| {
            let by_prediction = a.predicted_seconds.total_cmp(&b.predicted_seconds);
            urgency(a).cmp(&urgency(b)).then(by_prediction).then(b.own_seconds.total_cmp(&a.own_seconds))
        });

        let finding = |Candidate { cause, title, evidence, action, predicted_seconds, .. }| {
            let predicted_seconds = predicted_seconds.min(window);
            Finding {
                cause,
                title,
                evidence,
                action,
                saving_seconds: window - predicted_seconds,
                predicted_seconds,
            }
        };
        found.into_iter().map(finding).collect()
    }

    /// How much shorter the window would be without the `removed` records.
    fn saving(&self, removed: impl Fn(&Scan) -> Work) -> f64 {
        self.estimate.window.seconds - self.brokers.window(|scan| scan.work - removed(scan))
    }

    /// The window after compaction has reduced each partition to `remaining`. A partition whose cleaner is stalled does
    /// not shrink, and one that an open transaction blocks loses only its cleanable records.
    fn after_compaction(&self, remaining: impl Fn(&Scan) -> Work) -> f64 {
        let keeps_surplus = |replica: &Replica<'_>| {
            self.is_stalled(replica.scan) || replica.is_oversized && !self.is_cleaner_repaired
        };
        self.brokers.window_keeping(keeps_surplus, |scan| {
            if self.is_stalled(scan) {
                scan.work
            } else if self.is_blocked(scan) {
                scan.work - scan.history.cleanable
            } else {
                remaining(scan)
            }
        })
    }

    /// The window after a compaction pass. The advice for a mirror also rolls the segments.
    fn cleaned(&self) -> f64 {
        match self.advisor.has_directories {
            true => self.after_compaction(|scan| scan.work - scan.history.cleanable),
            false => self.compacted(|_| Work::default()),
        }
    }

    /// The window after a roll and a compaction pass, and without `removed`.
    fn compacted(&self, removed: impl Fn(&Scan) -> Work) -> f64 {
        let rolled = |scan: &Scan| self.rolled(scan, self.advisor.segment_ms);
        self.after_compaction(|scan| scan.work - scan.history.cleanable - rolled(scan) - removed(scan))
    }

    /// The superseded records that would have left the active segment with this `segment.ms`, at its past write rate.
    fn rolled(&self, scan: &Scan, segment_ms: u64) -> Work {
        if self.is_blocked(scan) {
            return Work::default();
        }
        let age_ms = scan.history.active_since_ms.map_or(0, |since| self.now_ms.saturating_sub(since).max(0));
        // On average, an active segment is half as old as `segment.ms`. If the setting is already applied, the segment
        // may be up to that old by design, so only the time beyond it counts.
        let kept_ms = if self.applied_segment_ms().is_some() { segment_ms } else { segment_ms / 2 };
        scan.history.active.scaled((1.0 - kept_ms as f64 / age_ms as f64).max(0.0))
    }

    /// Whether an open transaction stops the cleaner in this partition.
    fn is_blocked(&self, scan: &Scan) -> bool {
        scan.commits.blocked_segment.is_some() && !self.is_unblocked
    }

    /// Whether the cleaner is down, held back or overdue in this partition.
    fn is_stalled(&self, scan: &Scan) -> bool {
        let is_down = !self.advisor.settings.brokers_without_cleaner().is_empty() || self.cleaner.is_dead;
        let is_given_up = self.cleaner.uncleanable.contains(&scan.partition);
        let is_overdue = self.overdue(scan).is_some();
        (is_down || is_given_up || is_overdue || self.restriction().is_some()) && !self.is_cleaner_repaired
    }

    /// How long compaction has been due, unless a setting explains the delay.
    fn overdue(&self, scan: &Scan) -> Option<Duration> {
        let ratio = self.advisor.settings.topic_max("min.cleanable.dirty.ratio");
        scan.stalled
            .filter(|_| ratio.is_none_or(|ratio| ratio <= DIRTY_RATIO) && self.restriction().is_none())
    }

    fn restriction(&self) -> Option<Restriction<'_>> {
        let settings = self.advisor.settings;
        if let Some(policy) = settings.policy_without_compaction() {
            return Some(Restriction::Policy(policy));
        }
        let cleanable = || self.total(|scan| scan.history.cleanable);
        let lag = settings.topic_max("min.compaction.lag.ms").map(|ms| Duration::from_millis(ms as u64));
        let lag = lag.filter(|lag| *lag > STALLED_AFTER && cleanable().records > 0);
        let is_too_low = |rate: &f64| cleanable().bytes as f64 > rate * STALLED_AFTER.as_secs_f64();
        lag.map(Restriction::Lag)
            .or_else(|| settings.cleaner_rate.filter(is_too_low).map(Restriction::Throttle))
    }

    /// The title and evidence of a fault that the settings or the broker log prove.
    fn cleaner_fault(&self) -> Option<(&'static str, String)> {
        let brokers = self.advisor.settings.brokers_without_cleaner();
        if !brokers.is_empty() {
            let evidence = format!(
                "It has log.cleaner.enable=false or log.cleaner.threads=0 on {}.",
                broker_names(&brokers)
            );
            return Some(("The log cleaner is off", evidence));
        }
        if self.cleaner.is_dead {
            let evidence =
                "The broker log shows that a cleaner thread ended with an error, and no later start.";
            return Some(("The log cleaner has died", evidence.to_owned()));
        }
        let partitions = Some(&self.cleaner.uncleanable).filter(|partitions| !partitions.is_empty())?;
        let evidence =
            format!("The broker log shows that it marked these as uncleanable: {}.", ranges(partitions));
        Some(("The log cleaner has given up on some partitions", evidence))
    }

    /// The topic's `segment.ms`, if it is already as low as the advice would set it.
    fn applied_segment_ms(&self) -> Option<u64> {
        self.advisor.settings.topic_max("segment.ms").map(|ms| ms as u64).filter(|ms| *ms <= SEGMENT_MS[0])
    }

    /// Chooses the longer `segment.ms` unless the shorter one saves clearly more.
    fn segment_ms(&self) -> u64 {
        let [long, short] = SEGMENT_MS.map(|ms| self.saving(|scan| self.rolled(scan, ms)));
        let margin = SHARE_MIN * (self.estimate.window.seconds - short);
        // Index 1 is the shorter `segment.ms`.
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

    fn state_at_risk(&self) -> Option<Candidate> {
        let lost = self.lost_start.filter(|lost| lost.is_at_risk())?;
        Some(Candidate {
            cause: STATE_AT_RISK,
            title: lost.title(),
            evidence: lost.describe(),
            action: self.advisor.save_state(lost),
            own_seconds: 0.0,
            predicted_seconds: self.estimate.window.seconds,
        })
    }

    /// Finds a policy that both compacts and deletes.
    ///
    /// A policy without `compact` is reported as a [`Restriction`] instead. If state is already at risk, nothing is
    /// reported here, because the steps that save the state also stop retention.
    fn retention(&self) -> Option<Candidate> {
        let settings = self.advisor.settings;
        let is_covered = settings.policy_without_compaction().is_some()
            || self.lost_start.is_some_and(LostStart::is_at_risk);
        let policy = settings.policy_with_retention().filter(|_| !is_covered)?;
        Some(Candidate {
            cause: RETENTION,
            title: "Retention deletes live records",
            evidence: format!(
                "The topic has cleanup.policy={policy}, so retention deletes old segments with their live {}. A coordinator \
                 goes on serving those from memory, and loses them at its next load.",
                self.advisor.coordinator.state_noun()
            ),
            action: self.advisor.stop_retention(),
            own_seconds: 0.0,
            predicted_seconds: self.estimate.window.seconds,
        })
    }

    /// Finds a cleaner that is off, dead or overdue. Its share of the window is what a compaction pass would remove.
    fn stalled_cleaner(&self) -> Option<Candidate> {
        let removed =
            |scan: &Scan| if self.is_stalled(scan) { scan.history.cleanable } else { Work::default() };
        let overdue = || {
            let stalled = self.scans.iter().filter_map(|scan| Some((self.overdue(scan)?, scan.partition)));
            let (overdue, partition) = stalled.clone().max()?;
            let evidence = format!(
                "Compaction is overdue in {}, by {} in partition {partition}. Closed segments hold {}.",
                counted(stalled.count() as u64, "partition"),
                duration(overdue),
                self.superseded(removed)?,
            );
            if self.advisor.settings.topic_max("min.compaction.lag.ms").is_some() {
                return Some((
                    "The log cleaner appears to be dead or stuck",
                    evidence,
                    self.advisor.stalled_cleaner(),
                ));
            }
            let doubt =
                " The files do not show whether a setting holds the cleaner back, or it is off or dead.";
            Some((
                "The log cleaner is not compacting this topic",
                evidence + doubt,
                self.advisor.idle_cleaner(),
            ))
        };

        let fault =
            self.cleaner_fault().map(|(title, evidence)| (title, evidence, self.advisor.stalled_cleaner()));
        let (title, evidence, action) = fault.or_else(overdue)?;
        Some(Candidate {
            cause: "cleanerStalled",
            title,
            evidence,
            action,
            own_seconds: self.saving(removed),
            predicted_seconds: Self { is_cleaner_repaired: true, ..*self }.cleaned(),
        })
    }

    /// Finds a setting that holds the cleaner back. Its share of the window is what a compaction pass would remove.
    fn restricted_cleaner(&self) -> Option<Candidate> {
        let (title, setting, action) = match self.restriction()? {
            Restriction::Policy(policy) => (
                "The topic is not compacted",
                format!(
                    "It has cleanup.policy={}, under which retention can also delete live state.",
                    cut(policy, ID_CHARS_MAX)
                ),
                self.advisor.lagging_cleaner(),
            ),
            Restriction::Lag(lag) => (
                "The topic's settings delay compaction",
                format!(
                    "With its min.compaction.lag.ms, the cleaner leaves every record alone for {}.",
                    duration(lag)
                ),
                self.advisor.lagging_cleaner(),
            ),
            Restriction::Throttle(rate) => (
                "The log cleaner is throttled too much",
                format!(
                    "With {CLEANER_RATE}={rate}, a compaction pass takes over {}.",
                    duration(STALLED_AFTER)
                ),
                self.advisor.throttled_cleaner(),
            ),
        };

        let held = self.superseded(|scan| scan.history.cleanable);
        Some(Candidate {
            cause: "cleanerRestricted",
            title,
            evidence: setting
                + &held.map(|records| format!(" Closed segments hold {records}.")).unwrap_or_default(),
            action,
            own_seconds: self.saving(|scan| scan.history.cleanable),
            predicted_seconds: Self { is_cleaner_repaired: true, ..*self }.cleaned(),
        })
    }

    /// Finds a `segment.bytes` that is too small for Kafka's own writes, so that ids stop expiring. Its share of the
    /// window is that of the expired ids.
    fn small_segments(&self) -> Option<Candidate> {
        let (segment, append, setting) = self.advisor.settings.oversized_append()?;
        Some(Candidate {
            cause: "segmentTooSmall",
            title: "Segments are too small for Kafka's own writes",
            evidence: format!(
                "segment.bytes={segment} is below {setting}={append}. Kafka refuses a larger append, so ids can stop expiring \
                 and a follower can fail to rejoin the ISR."
            ),
            action: self.advisor.small_segments(append),
            own_seconds: self.saving(|scan| scan.latest.expired),
            predicted_seconds: self.without_ids(|scan| scan.latest.expired),
        })
    }

    /// Finds tombstones and transaction markers. Their share of the window assumes that they are gone.
    fn tombstones(&self) -> Option<Candidate> {
        let tombstones = self.total(|scan| scan.history.tombstones);
        let all = self.total(|scan| scan.work);
        let of = self.advisor.coordinator;
        let removed =
            |scan: &Scan| if self.is_blocked(scan) { Work::default() } else { scan.history.tombstones };
        let markers = match tombstones.markers {
            0 => String::new(),
            markers => format!(" and {}", counted(markers, "marker")),
        };
        (tombstones.records > 0).then(|| Candidate {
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
            own_seconds: self.saving(removed),
            predicted_seconds: self.without_ids(|_| Work::default()),
        })
    }

    /// The window once the `removed` ids and all tombstones are gone. That takes long enough for every segment to roll.
    fn without_ids(&self, removed: impl Fn(&Scan) -> Work) -> f64 {
        self.after_compaction(|scan| {
            let gone = removed(scan);
            let share = if scan.work.ids == 0 { 0.0 } else { 1.0 - gone.ids as f64 / scan.work.ids as f64 };
            let active = (scan.history.active - self.rolled(scan, self.advisor.segment_ms)).scaled(share);
            scan.latest.work - gone + active
        })
    }

    /// Finds superseded records in the active segments, which the cleaner never compacts. Their share of the window
    /// assumes a `segment.ms` of 10 minutes, or of 1 minute if that saves clearly more.
    fn active_segment(&self) -> Option<Candidate> {
        let records = self.superseded(|scan| scan.history.active)?;
        let bytes = |scan: &Scan| scan.active_bytes.unwrap_or(scan.history.active.bytes);
        let largest = self.scans.iter().max_by_key(|scan| bytes(scan))?;
        Some(Candidate {
            cause: "activeSegment",
            title: "Large active segments cannot be compacted",
            evidence: format!(
                "The cleaner cannot remove {records} until the active segments roll. The largest has {}, in partition {}.{}",
                size(bytes(largest)),
                largest.partition,
                self.mirror_caveat(),
            ),
            action: self.advisor.active_segment(),
            own_seconds: self.saving(|scan| self.rolled(scan, self.advisor.segment_ms)),
            predicted_seconds: self.compacted(|_| Work::default()),
        })
    }

    /// Finds large groups of idle ids. Their share of the window assumes that they are gone.
    fn explosion(&self) -> Option<Candidate> {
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

        let idle = self.total(removed).ids;
        let ids = self.total(|scan| scan.work).ids;
        (idle > 0).then(|| Candidate {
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
            action: self.advisor.id_explosion(large[0], self.id_expiration),
            own_seconds: self.saving(removed),
            predicted_seconds: self.without_ids(removed),
        })
    }

    /// Finds ids that Kafka should have expired. Their share of the window assumes that they are gone.
    fn expired(&self) -> Option<Candidate> {
        let ids = self.total(|scan| scan.latest.expired).ids;
        (ids > 0).then(|| Candidate {
            cause: "expiredIds",
            title: "Ids remain past their expiry",
            evidence: format!(
                "The log holds {} ({} of all) last used more than {} ago.",
                counted(ids, "id"),
                percent(ids, self.total(|scan| scan.work).ids),
                duration(self.id_expiration),
            ),
            action: self.advisor.expired_ids(self.id_expiration),
            own_seconds: self.saving(|scan| scan.latest.expired),
            predicted_seconds: self.without_ids(|scan| scan.latest.expired),
        })
    }

    /// Finds partitions that take far longer than the median. Their share assumes that each shrinks to the median.
    fn skew(&self) -> Option<Candidate> {
        let mut scans: Vec<_> = self.scans.iter().collect();
        let seconds = |work| self.brokers.model.loader.seconds(work);
        scans.cold_sort_by(|a, b| seconds(b.work).total_cmp(&seconds(a.work)));
        let largest = scans.first()?;
        let median = scans[scans.len() / 2].work;
        let is_skewed = |scan: &Scan| seconds(scan.work) > SKEW * seconds(median);
        let busiest = largest.history.busiest.first().filter(|_| is_skewed(largest))?;
        Some(Candidate {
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
            own_seconds: self
                .saving(|scan| if is_skewed(scan) { scan.work - median } else { Work::default() }),
            predicted_seconds: self.without_ids(|scan| {
                if is_skewed(scan) { scan.latest.work - median } else { Work::default() }
            }),
        })
    }

    /// Finds records that list very many partitions. Their share assumes that each lists only [`NARROW`] partitions.
    fn wide(&self) -> Option<Candidate> {
        let all = self.scans.iter().flat_map(|scan| [&scan.latest.wide, &scan.history.wide]);
        let (width, id) = all.clone().map(|wide| &wide.widest).max().filter(|(width, _)| *width > 0)?;
        Some(Candidate {
            cause: "wideTransactions",
            title: "Transactions span very many partitions",
            evidence: format!(
                "The log has {} with {WIDE} partitions or more. The widest lists {} and belongs to {}.",
                counted(all.map(|wide| wide.records).sum(), "record"),
                count(*width),
                cut(id, ID_CHARS_MAX),
            ),
            action: self.advisor.wide_transactions(id, NARROW),
            own_seconds: self.saving(|scan| scan.latest.wide.excess + scan.history.wide.excess),
            predicted_seconds: self.compacted(|scan| scan.latest.wide.excess),
        })
    }

    /// Finds open transactions that stop the cleaner. Their share assumes an abort, a roll and a compaction pass.
    fn blocked_cleaner(&self) -> Option<Candidate> {
        let overdue =
            self.scans.iter().flat_map(|scan| &scan.commits.open).filter(|open| open.blocks_cleaner);
        let oldest = top(overdue, |open| open.age_ms);
        let mut unblocked = Self { is_unblocked: true, ..*self };
        unblocked.advisor.segment_ms = unblocked.segment_ms();
        let removed = |scan: &Scan| match self.is_blocked(scan) {
            true => scan.commits.blocked + unblocked.rolled(scan, unblocked.advisor.segment_ms),
            false => Work::default(),
        };
        let first = oldest.first()?;

        let timeout = match self.owners.get(&first.producer_id) {
            Some(owner) => {
                let id = cut(&owner.id, ID_CHARS_MAX);
                format!(" Its transactional id is {id}, and {}.", owner.deadline.describe(self.now_ms))
            }
            None if self.advisor.settings.broker_max("transaction.max.timeout.ms").is_none() => {
                " This assumes that transaction.max.timeout.ms is 15 min.".to_owned()
            }
            None => String::new(),
        };
        Some(Candidate {
            cause: "cleanerBlocked",
            title: "An open transaction blocks compaction",
            evidence: format!(
                "Producer {} has had a transaction open for {} in partition {}, from offset {}{}. The cleaner stops before it, \
                 which keeps {}, and consumers that require stable offsets wait for it.{timeout}",
                first.producer_id,
                duration(Duration::from_millis(first.age_ms)),
                first.partition,
                first.first_offset,
                if oldest.len() > 1 { ", and so have others" } else { "" },
                self.superseded(removed).as_deref().unwrap_or("no superseded record yet"),
            ),
            action: unblocked.advisor.blocked_cleaner(&oldest, self.owners),
            own_seconds: self.saving(removed),
            predicted_seconds: unblocked.compacted(|scan| scan.commits.blocked),
        })
    }

    /// Finds groups that commit very often. Their share of the window assumes that they commit every 5 s instead.
    fn frequent_commits(&self) -> Option<Candidate> {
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
        Some(Candidate {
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
            own_seconds: self.saving(|scan| superseded(scan).scaled(share(scan))),
            predicted_seconds: self.compacted(|scan| kept(scan).scaled(share(scan))),
        })
    }

    /// Finds groups that rebalance very often. Their share assumes that the records of past rebalances are gone.
    fn frequent_rebalances(&self) -> Option<Candidate> {
        let largest = top(self.scans.iter().flat_map(|scan| &scan.commits.rebalancing), |group| group.bytes);
        let groups = largest.iter().take(3).map(|group| {
            format!(
                "{} ({}, {})",
                cut(&group.group, ID_CHARS_MAX),
                counted(group.records, "record"),
                size(group.bytes)
            )
        });
        let superseded = |scan: &Scan| scan.history.cleanable + scan.history.active + scan.commits.blocked;
        let share = |scan: &Scan| scan.commits.rebalances.bytes as f64 / superseded(scan).bytes.max(1) as f64;
        let kept = |scan: &Scan| scan.history.active - self.rolled(scan, self.advisor.segment_ms);
        Some(Candidate {
            cause: "frequentRebalances",
            title: "Groups rebalance very often",
            evidence: format!(
                "The records of past rebalances are {} of the log's bytes. These groups wrote them: {}{}.",
                percent(self.total(|scan| scan.commits.rebalances).bytes, self.total(|scan| scan.work).bytes),
                groups.collect::<Vec<_>>().join(", "),
                if largest.len() > 3 { " and others" } else { "" },
            ),
            action: self.advisor.frequent_rebalances(&largest.first()?.group),
            own_seconds: self.saving(|scan| scan.commits.rebalances),
            predicted_seconds: self.compacted(|scan| kept(scan).scaled(share(scan))),
        })
    }

    /// Finds groups without members or recent commits. Their share of the window assumes that they are deleted.
    fn abandoned_groups(&self) -> Option<Candidate> {
        let abandoned = self.total(|scan| scan.latest.expired);
        let removed = |scan: &Scan| if self.is_blocked(scan) { Work::default() } else { scan.latest.expired };
        let describe = |group: &Group| {
            format!("{} ({})", cut(&group.pattern, ID_CHARS_MAX), counted(group.ids, "group"))
        };
        (abandoned.groups > 0).then(|| Candidate {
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
            action: self.advisor.abandoned_groups(self.deletion_bytes_max()),
            own_seconds: self.saving(removed),
            predicted_seconds: self.without_ids(removed),
        })
    }

    /// Finds applications that keep creating groups. Their share of the window assumes that each application keeps one
    /// `group.id`, and that its old groups are deleted a day later.
    fn group_explosion(&self) -> Option<Candidate> {
        let large = Families::large(self.scans.iter().map(|scan| &scan.commits.recently_idle), EXPLOSION_IDS);
        let ranked = large.ranked();
        let example = cut(&ranked.first()?.1.example, ID_CHARS_MAX);
        let idle = |scan: &Scan| scan.commits.recently_idle.work_in(&large);
        let families = ranked.iter().take(3).map(|(stem, family)| {
            format!("{} ({})", cut(&format!("{stem}*"), ID_CHARS_MAX), counted(family.work.groups, "group"))
        });
        Some(Candidate {
            cause: "groupExplosion",
            title: "Applications create too many groups",
            evidence: format!(
                "{} of all live keys belong to groups without members that were last used {} to {} ago: {}{}.",
                percent(self.total(idle).ids, self.total(|scan| scan.work).ids),
                duration(IDLE_AFTER),
                duration(ABANDONED_AFTER),
                families.collect::<Vec<_>>().join(", "),
                if ranked.len() > 3 { " and others" } else { "" },
            ),
            action: self.advisor.group_explosion(&example, self.deletion_bytes_max()),
            own_seconds: self.saving(|scan| if self.is_blocked(scan) { Work::default() } else { idle(scan) }),
            // The action also deletes the groups that are abandoned already.
            predicted_seconds: self.without_ids(|scan| idle(scan) + scan.latest.expired),
        })
    }

    fn deletion_bytes_max(&self) -> usize {
        self.scans.iter().fold(1, |bytes, scan| scan.commits.deletion_bytes_max.max(bytes))
    }

    /// Finds a heap that is too small for the loaded state. Its share assumes a heap that is large enough.
    fn heap(&self) -> Option<Candidate> {
        let heap = self.brokers.model.heap?;
        let fullest = self.estimate.fullest()?;
        let live = fullest.heap_bytes;
        let mut unlimited = self.brokers.clone();
        unlimited.model = Model { heap: None, ..unlimited.model };
        let predicted_seconds = unlimited.window(|scan| scan.work);
        (live as f64 > EASY_OCCUPANCY * heap as f64).then(|| Candidate {
            cause: "heap",
            title: "The broker's heap is too small",
            evidence: format!(
                "After the load, about {} are live on {}, in a heap of {}.",
                size(live),
                broker_name(fullest.broker),
                size(heap)
            ),
            action: self.advisor.heap((2 * live).div_ceil(1 << 30)),
            own_seconds: self.estimate.window.seconds - predicted_seconds,
            predicted_seconds,
        })
    }
}
