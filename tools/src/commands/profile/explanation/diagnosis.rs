//! Finds the causes of a long window, which is the time that a broker needs to load a coordinator's partitions.
//!
//! Each cause has an action, and two figures that come from running the model of Kafka's load on a changed log:
//!
//! - Its share of the window, `own_seconds`, is the time that the cause alone accounts for.
//! - Its prediction is the window for the log that the action leaves. The causes are ranked by this.
//!
//! An action has no effect on a partition whose cleaner is blocked or down. A fault is a cause that needs repair even
//! if the window is short, such as a dead cleaner.
//!
//! A `Scan` has the statistics of one partition, and a `Work` counts a set of its records. The sets used most are:
//!
//! - `scan.work`: all records.
//! - `scan.latest.work`: the latest record of each key. The other records are *superseded*.
//! - `scan.history.cleanable`: the superseded records that a compaction pass would remove.
//! - `scan.history.active`: the superseded records that it could remove only after the active segment has rolled.
//!
//! A *mirror* is a copy of the log that was fetched from a live cluster, and does not show the segment boundaries.
//!
//! This file has the causes that both coordinators share. `transactions` and `groups` have those of one coordinator.
//!
//! # Thresholds
//!
//! The causes from `stateOnlyInMemory` to `heap` are faults, and always listed. Any other is listed if the window
//! exceeds 2 s or `--max-window`, the cause accounts for over a tenth of the time that depends on the log's content,
//! and its action saves at least 1 % of the window.
//!
//! | `cause` | log | evidence |
//! |---|---|---|
//! | `cleanerLagging` | both | superseded records in closed segments, or in a larger follower |
//! | `activeSegment` | both | superseded records that cannot be removed until the active segment rolls |
//! | `tombstones` | both | the records that delete keys, and transaction markers |
//! | `idExplosion` | transaction | a group with at least 1,000 ids that have no open transaction |
//! | `expiredIds` | transaction | ids unused for an hour longer than `--id-expiration` |
//! | `partitionSkew` | transaction | a partition takes over 3 times as long as the median |
//! | `wideTransactions` | transaction | records that list at least 100 partitions |
//! | `frequentCommits` | group | consumer groups that commit a partition more than once a second |
//! | `frequentRebalances` | group | groups with at least 20 superseded records about their members |
//! | `abandonedGroups` | group | consumer groups without members, and without a commit for a day |
//! | `groupExplosion` | group | 1,000 or more groups whose ids begin alike, without members, and last used between 5 minutes and a day ago |
//! | `stateOnlyInMemory` | both | a replica's log start offset is above 0, unless every key of a live coordinator has a record from there on, or is an id without an open transaction that matches `--accept-lost-ids`; an ACL that hides one particular group, id or topic is not detected |
//! | `retention` | both | `cleanup.policy` is `compact,delete`, with a limit |
//! | `replicaNotCompacted` | both | a replica exceeds the sum of its leader's size and `segment.bytes` by a factor of 1 / (1 - `min.cleanable.dirty.ratio`), and at least 2 |
//! | `cleanerBlocked` | group | an offset commit's transaction is past its own timeout or older than 15 minutes; without the transaction log, older than `transaction.max.timeout.ms` |
//! | `cleanerStalled` | both | closed segments have been over half dirty for an hour, by `cleaner-offset-checkpoint` and offset gaps; a live broker's cleaner is off; or the broker log shows its failure |
//! | `cleanerRestricted` | both | `cleanup.policy` lacks `compact`; `min.compaction.lag.ms` is over an hour; or at `log.cleaner.io.max.bytes.per.second`, reading the superseded records takes over an hour |
//! | `segmentTooSmall` | transaction | a live topic's `segment.bytes` is below `max.message.bytes` or `replica.fetch.max.bytes` |
//! | `heap` | both | live data exceeds 60 % of `--broker-heap` |
//!
//! Ids are grouped with numbers, UUIDs and random suffixes replaced by `*`, so applications whose ids differ only in a
//! number share a group.

mod groups;
mod replicas;
mod transactions;

use std::time::Duration;

use redrive::internals::ColdSort;
use serde::Serialize;

use super::action::Action;
use super::advice::{Advisor, SEGMENT_MS};
use super::broker_log::{Fault, Faults};
use super::estimate::{Brokers, Estimate, Replica, broker_name};
use crate::commands::profile::statistics::groups::Group;
use crate::commands::profile::statistics::owners::Owners;
use crate::commands::profile::statistics::scan::{STALLED_AFTER, Scan};
use crate::diagnosis::facts::{CLEANER_RATE, DIRTY_RATIO, LostStart, broker_names};
use crate::input::coordinator::Coordinator;
use crate::load_model::{EASY_OCCUPANCY, Model, Work};
use crate::output::row::ranges;
use crate::output::text::{counted, cut, duration, percent, size};

/// A cause is reported if it accounts for this share of the time that depends on the log's content.
const SHARE_MIN: f64 = 0.1;
/// Advice is left out if it saves less than this share of the window.
pub(super) const SAVING_MIN: f64 = 0.01;
/// This many idle ids with similar names count as an explosion: an application keeps creating new ones.
const EXPLOSION_IDS: u64 = 1000;
/// The causes whose action keeps state from being lost, and does not shorten a load.
const STATE_AT_RISK: &str = "stateOnlyInMemory";
const RETENTION: &str = "retention";
/// A longer id or other name is truncated in a finding's text.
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
    /// The live ids, grouped by the pattern of their names.
    pub(crate) groups: &'a [Group],
    pub(crate) id_expiration: Duration,
    pub(crate) now_ms: i64,
    pub(crate) advisor: Advisor<'a>,
    pub(crate) faults: &'a Faults,
    /// Set if the log's first records were deleted.
    pub(crate) lost_start: Option<&'a LostStart>,
    /// The transactional id of each producer for which it is known.
    pub(crate) owners: &'a Owners,
    /// Whether to assume that no transaction stops the cleaner.
    pub(crate) is_unblocked: bool,
    /// Whether to assume that the cleaner runs.
    pub(crate) is_cleaner_repaired: bool,
}

impl Diagnosis<'_> {
    /// Returns the causes by ascending predicted window. If the window is not long, only faults are reported.
    pub(crate) fn findings(mut self, is_long: bool) -> Vec<Finding> {
        self.advisor.segment_ms = self.choose_segment_ms();
        let window = self.estimate.window.seconds;

        let mut found = if is_long { self.worthwhile_causes() } else { Vec::new() };
        found.extend(self.faults());
        found.cold_sort_by(|a, b| {
            let by_prediction = a.predicted_seconds.total_cmp(&b.predicted_seconds);
            let by_share = b.own_seconds.total_cmp(&a.own_seconds);
            self.urgency(a).cmp(&self.urgency(b)).then(by_prediction).then(by_share)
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

    /// The causes that account for a notable share of the window, and whose actions shorten it.
    fn worthwhile_causes(&self) -> Vec<Candidate> {
        let window = self.estimate.window.seconds;
        let when_empty = self.brokers.window_keeping(|replica| replica.is_oversized, |_| Work::default());
        let own_min = SHARE_MIN * (window - when_empty);
        let is_worthwhile = |found: &Candidate| {
            found.own_seconds > own_min && window - found.predicted_seconds >= SAVING_MIN * window
        };

        let shared = [self.lagging_cleaner(), self.active_segment(), self.tombstones()];
        let of_coordinator = match self.advisor.coordinator {
            Coordinator::Transaction => {
                [self.expired_ids(), self.id_explosion(), self.partition_skew(), self.wide_transactions()]
            }
            Coordinator::Group => [
                self.frequent_commits(),
                self.frequent_rebalances(),
                self.abandoned_groups(),
                self.group_explosion(),
            ],
        };
        shared.into_iter().chain(of_coordinator).flatten().filter(is_worthwhile).collect()
    }

    /// The causes that are reported whatever their actions save.
    fn faults(&self) -> Vec<Candidate> {
        let losses = [self.state_at_risk(), self.retention()];
        let cleaners = [self.oversized_replica(), self.stalled_cleaner(), self.restricted_cleaner()];
        let of_coordinator = match self.advisor.coordinator {
            Coordinator::Transaction => self.small_segments(),
            Coordinator::Group => self.blocked_cleaner(),
        };
        losses.into_iter().chain(cleaners).chain([of_coordinator, self.heap()]).flatten().collect()
    }

    /// The first sort key of a cause. A lower number is more urgent.
    fn urgency(&self, found: &Candidate) -> u8 {
        match found.cause {
            // Data is saved first.
            STATE_AT_RISK => 0,
            RETENTION => 1,
            // A replica that must not be loaded precedes any advice that has a rolling restart.
            "replicaNotCompacted" => 2,
            // The load cannot finish.
            "heap" if self.estimate.is_heap_exceeded() => 3,
            // While a cleaner is known to be down or held back, the log keeps growing.
            "cleanerStalled" if self.cleaner_fault().is_some() => 4,
            "cleanerRestricted" => 5,
            _ => 6,
        }
    }

    /// How much shorter the window would be without the `removed` records.
    fn saving(&self, removed: impl Fn(&Scan) -> Work) -> f64 {
        self.estimate.window.seconds - self.brokers.window(|scan| scan.work - removed(scan))
    }

    /// The window after compaction has reduced each partition to `remaining`. A partition whose cleaner is stalled does
    /// not shrink, and one that an open transaction blocks loses only its cleanable records.
    fn window_after_compaction(&self, remaining: impl Fn(&Scan) -> Work) -> f64 {
        // A replica's surplus is the bytes that it has beyond the scanned replica. Only a working cleaner removes them.
        let keeps_surplus = |replica: &Replica<'_>| {
            self.is_stalled(replica.scan) || (replica.is_oversized && !self.is_cleaner_repaired)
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
    fn window_after_pass(&self) -> f64 {
        if self.advisor.has_directories {
            self.window_after_compaction(|scan| scan.work - scan.history.cleanable)
        } else {
            self.window_after_roll(|_| Work::default())
        }
    }

    /// The window after a roll and a compaction pass, and without `removed`.
    fn window_after_roll(&self, removed: impl Fn(&Scan) -> Work) -> f64 {
        let rolled = |scan: &Scan| self.removable_by_roll(scan, self.advisor.segment_ms);
        self.window_after_compaction(|scan| scan.work - scan.history.cleanable - rolled(scan) - removed(scan))
    }

    /// The superseded records that would have left the active segment with this `segment.ms`, at its past write rate.
    fn removable_by_roll(&self, scan: &Scan, segment_ms: u64) -> Work {
        if self.is_blocked(scan) {
            return Work::default();
        }
        let age_ms = scan.history.active_since_ms.map_or(0, |since| self.now_ms.saturating_sub(since).max(0));
        // `kept_ms` is the period whose records stay in the active segment. On average, that segment is half as old as
        // `segment.ms`. If the topic already has the setting, the segment may be up to `segment.ms` old by design, so
        // only its older records count as removable.
        let kept_ms = if self.applied_segment_ms().is_some() { segment_ms } else { segment_ms / 2 };
        scan.history.active.scaled((1.0 - kept_ms as f64 / age_ms as f64).max(0.0))
    }

    /// The superseded records that would still be in the active segment with the advised `segment.ms`.
    fn kept_after_roll(&self, scan: &Scan) -> Work {
        scan.history.active - self.removable_by_roll(scan, self.advisor.segment_ms)
    }

    /// Whether an open transaction stops the cleaner in this partition.
    fn is_blocked(&self, scan: &Scan) -> bool {
        scan.commits.blocked_segment.is_some() && !self.is_unblocked
    }

    /// Whether the cleaner is down, held back or overdue in this partition.
    fn is_stalled(&self, scan: &Scan) -> bool {
        let is_down = !self.advisor.settings.brokers_without_cleaner().is_empty()
            || self.faults.has(Fault::DeadCleaner);
        let is_given_up = self.faults.uncleanable_of(self.advisor.coordinator).contains(&scan.partition);
        let is_overdue = self.overdue(scan).is_some();
        (is_down || is_given_up || is_overdue || self.restriction().is_some()) && !self.is_cleaner_repaired
    }

    /// How long compaction has been due, unless a setting explains the delay.
    fn overdue(&self, scan: &Scan) -> Option<Duration> {
        let ratio = self.advisor.settings.topic_max("min.cleanable.dirty.ratio");
        let has_usual_ratio = ratio.unwrap_or(DIRTY_RATIO) <= DIRTY_RATIO;
        let overdue = scan.stalled?;
        (has_usual_ratio && self.restriction().is_none()).then_some(overdue)
    }

    /// The first setting that holds the cleaner back, if there is one.
    fn restriction(&self) -> Option<Restriction<'_>> {
        let settings = self.advisor.settings;
        if let Some(policy) = settings.policy_without_compaction() {
            return Some(Restriction::Policy(policy));
        }

        let cleanable = || self.total(|scan| scan.history.cleanable);
        let lag = settings.topic_max("min.compaction.lag.ms").map(|ms| Duration::from_millis(ms as u64));
        if let Some(lag) = lag
            && lag > STALLED_AFTER
            && cleanable().records > 0
        {
            return Some(Restriction::Lag(lag));
        }

        let rate = settings.cleaner_rate?;
        let is_too_low = cleanable().bytes as f64 > rate * STALLED_AFTER.as_secs_f64();
        is_too_low.then_some(Restriction::Throttle(rate))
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
        if self.faults.has(Fault::DeadCleaner) {
            let evidence =
                "The broker log shows that a cleaner thread ended with an error, and no later start.";
            return Some(("The log cleaner has died", evidence.to_owned()));
        }
        let partitions = &self.faults.uncleanable_of(self.advisor.coordinator);
        if partitions.is_empty() {
            return None;
        }
        let evidence =
            format!("The broker log shows that it marked these as uncleanable: {}.", ranges(partitions));
        Some(("The log cleaner has given up on some partitions", evidence))
    }

    /// The topic's `segment.ms`, if it is already as low as the advice would set it.
    fn applied_segment_ms(&self) -> Option<u64> {
        let [long_ms, _] = SEGMENT_MS;
        self.advisor.settings.topic_max("segment.ms").map(|ms| ms as u64).filter(|ms| *ms <= long_ms)
    }

    /// Chooses the `segment.ms` to advise. It is the topic's own if that is low enough. If not, it is the longer of the
    /// two candidates, unless the shorter one saves clearly more.
    fn choose_segment_ms(&self) -> u64 {
        if let Some(applied_ms) = self.applied_segment_ms() {
            return applied_ms;
        }
        let [long_ms, short_ms] = SEGMENT_MS;
        let long_saving = self.saving(|scan| self.removable_by_roll(scan, long_ms));
        let short_saving = self.saving(|scan| self.removable_by_roll(scan, short_ms));
        let margin = SHARE_MIN * (self.estimate.window.seconds - short_saving);
        if short_saving - long_saving > margin { short_ms } else { long_ms }
    }

    fn total(&self, part: impl Fn(&Scan) -> Work) -> Work {
        self.scans.iter().map(part).sum()
    }

    /// Describes a set of superseded records, unless it is empty.
    fn describe_superseded(&self, part: impl Fn(&Scan) -> Work) -> Option<String> {
        let Work { records, bytes, .. } = self.total(part);
        let share = percent(records, self.total(|scan| scan.work).records);
        (records > 0).then(|| {
            format!("{} ({}, {share} of all records)", counted(records, "superseded record"), size(bytes))
        })
    }

    fn mirror_caveat(&self) -> &'static str {
        let is_mirror = self.scans.iter().all(|scan| scan.active_bytes.is_none());
        if is_mirror {
            " A mirror does not show segment boundaries, so the last segment.bytes of a partition count as active."
        } else {
            ""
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
        let is_reported_elsewhere = settings.policy_without_compaction().is_some()
            || self.lost_start.is_some_and(LostStart::is_at_risk);
        if is_reported_elsewhere {
            return None;
        }
        let policy = settings.policy_with_retention()?;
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
        let candidate = |title: &'static str, evidence: String, action: Action| Candidate {
            cause: "cleanerStalled",
            title,
            evidence,
            action,
            own_seconds: self.saving(removed),
            predicted_seconds: Self { is_cleaner_repaired: true, ..*self }.window_after_pass(),
        };
        if let Some((title, evidence)) = self.cleaner_fault() {
            return Some(candidate(title, evidence, self.advisor.stalled_cleaner()));
        }

        // Nothing proves a fault, so the only evidence is that compaction is overdue.
        let stalled = self.scans.iter().filter_map(|scan| Some((self.overdue(scan)?, scan.partition)));
        let (overdue, partition) = stalled.clone().max()?;
        let evidence = format!(
            "Compaction is overdue in {}, by {} in partition {partition}. Closed segments hold {}.",
            counted(stalled.count() as u64, "partition"),
            duration(overdue),
            self.describe_superseded(removed)?,
        );
        let are_settings_known = self.advisor.settings.topic_max("min.compaction.lag.ms").is_some();
        if are_settings_known {
            let title = "The log cleaner appears to be dead or stuck";
            return Some(candidate(title, evidence, self.advisor.stalled_cleaner()));
        }

        let title = "The log cleaner is not compacting this topic";
        let doubt = " The files do not show whether a setting holds the cleaner back, or it is off or dead.";
        Some(candidate(title, evidence + doubt, self.advisor.unexplained_cleaner_delay()))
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

        let held = self.describe_superseded(|scan| scan.history.cleanable);
        Some(Candidate {
            cause: "cleanerRestricted",
            title,
            evidence: setting
                + &held.map(|records| format!(" Closed segments hold {records}.")).unwrap_or_default(),
            action,
            own_seconds: self.saving(|scan| scan.history.cleanable),
            predicted_seconds: Self { is_cleaner_repaired: true, ..*self }.window_after_pass(),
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
            predicted_seconds: self.window_without_ids(|_| Work::default()),
        })
    }

    /// The window once the `removed` ids and all tombstones are gone. That takes long enough for every segment to roll.
    fn window_without_ids(&self, removed: impl Fn(&Scan) -> Work) -> f64 {
        self.window_after_compaction(|scan| {
            let gone = removed(scan);
            // The superseded records in the active segment shrink in proportion to the ids.
            let share_left =
                if scan.work.ids == 0 { 0.0 } else { 1.0 - gone.ids as f64 / scan.work.ids as f64 };
            let active = self.kept_after_roll(scan).scaled(share_left);
            scan.latest.work - gone + active
        })
    }

    /// Finds superseded records in the active segments, which the cleaner never compacts. Their share of the window
    /// assumes a `segment.ms` of 10 minutes, or of 1 minute if that saves clearly more.
    fn active_segment(&self) -> Option<Candidate> {
        let records = self.describe_superseded(|scan| scan.history.active)?;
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
            own_seconds: self.saving(|scan| self.removable_by_roll(scan, self.advisor.segment_ms)),
            predicted_seconds: self.window_after_roll(|_| Work::default()),
        })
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
            // The advice is twice the live data, in GiB.
            action: self.advisor.heap((2 * live).div_ceil(1 << 30)),
            own_seconds: self.estimate.window.seconds - predicted_seconds,
            predicted_seconds,
        })
    }
}
