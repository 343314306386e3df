//! The causes of a long load that only the group coordinator has.
//!
//! The *window* is the time that a broker needs to load the coordinator's partitions. A cause's *share*, `own_seconds`,
//! is the part of the window that it alone accounts for. A `Work` counts a set of records, such as `scan.work` for a
//! whole partition. `scan.latest` describes the latest record of each key, and `scan.history` the superseded records.

use std::time::Duration;

use super::{Candidate, Diagnosis, EXPLOSION_IDS, ID_CHARS_MAX};
use crate::commands::profile::statistics::commits::{ABANDONED_AFTER, FREQUENT_MS, IDLE_AFTER};
use crate::commands::profile::statistics::families::Families;
use crate::commands::profile::statistics::groups::Group;
use crate::commands::profile::statistics::ids::top;
use crate::commands::profile::statistics::scan::Scan;
use crate::load_model::Work;
use crate::output::text::{counted, cut, duration, examples, percent, size};

impl Diagnosis<'_> {
    /// Finds open transactions that stop the cleaner. Their share assumes an abort, a roll and a compaction pass.
    pub(super) fn blocked_cleaner(&self) -> Option<Candidate> {
        let blocking =
            self.scans.iter().flat_map(|scan| &scan.commits.open).filter(|open| open.blocks_cleaner);
        let oldest = top(blocking, |open| open.age_ms);

        // `unblocked` is this diagnosis as it would be after the aborts.
        let mut unblocked = Self { is_unblocked: true, ..*self };
        unblocked.advisor.segment_ms = unblocked.choose_segment_ms();
        let removed = |scan: &Scan| {
            if self.is_blocked(scan) {
                scan.commits.blocked + unblocked.removable_by_roll(scan, unblocked.advisor.segment_ms)
            } else {
                Work::default()
            }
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
                self.describe_superseded(removed).as_deref().unwrap_or("no superseded record yet"),
            ),
            action: unblocked.advisor.blocked_cleaner(&oldest, self.owners),
            own_seconds: self.saving(removed),
            predicted_seconds: unblocked.window_after_roll(|scan| scan.commits.blocked),
        })
    }

    /// Finds groups that commit very often. Their share of the window assumes that they commit every 5 s instead.
    pub(super) fn frequent_commits(&self) -> Option<Candidate> {
        let busy = self.scans.iter().flat_map(|scan| &scan.commits.busiest);
        let frequent =
            top(busy.filter(|group| group.interval_ms.is_some_and(|ms| ms < FREQUENT_MS)), |group| {
                group.commits
            });
        // The share of the superseded records that commits every 5 s would not have written.
        let share = |scan: &Scan| scan.commits.excess_records as f64 / superseded(scan).records.max(1) as f64;

        let groups = frequent.iter().map(|group| {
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
                "These groups commit a partition more than once a second: {}. Every 5 s, the log would have {} fewer records.",
                examples(groups),
                percent(
                    self.scans.iter().map(|scan| scan.commits.excess_records).sum(),
                    self.total(|scan| scan.work).records
                ),
            ),
            action: self.advisor.frequent_commits(&frequent.first()?.group),
            own_seconds: self.saving(|scan| superseded(scan).scaled(share(scan))),
            predicted_seconds: self.window_after_roll(|scan| self.kept_after_roll(scan).scaled(share(scan))),
        })
    }

    /// Finds groups that rebalance very often. Their share assumes that the records of past rebalances are gone.
    pub(super) fn frequent_rebalances(&self) -> Option<Candidate> {
        let largest = top(self.scans.iter().flat_map(|scan| &scan.commits.rebalancing), |group| group.bytes);
        let groups = largest.iter().map(|group| {
            format!(
                "{} ({}, {})",
                cut(&group.group, ID_CHARS_MAX),
                counted(group.records, "record"),
                size(group.bytes)
            )
        });
        // The share of the superseded records that the rebalances wrote, by size.
        let share = |scan: &Scan| scan.commits.rebalances.bytes as f64 / superseded(scan).bytes.max(1) as f64;
        Some(Candidate {
            cause: "frequentRebalances",
            title: "Groups rebalance very often",
            evidence: format!(
                "The records of past rebalances are {} of the log's bytes. These groups wrote them: {}.",
                percent(self.total(|scan| scan.commits.rebalances).bytes, self.total(|scan| scan.work).bytes),
                examples(groups),
            ),
            action: self.advisor.frequent_rebalances(&largest.first()?.group),
            own_seconds: self.saving(|scan| scan.commits.rebalances),
            predicted_seconds: self.window_after_roll(|scan| self.kept_after_roll(scan).scaled(share(scan))),
        })
    }

    /// Finds groups without members or recent commits. Their share of the window assumes that they are deleted.
    pub(super) fn abandoned_groups(&self) -> Option<Candidate> {
        // For this coordinator, `expired` has the offsets of the abandoned groups.
        let abandoned = self.total(|scan| scan.latest.expired);
        let removed = |scan: &Scan| if self.is_blocked(scan) { Work::default() } else { scan.latest.expired };
        let describe = |group: &Group| {
            format!("{} ({})", cut(&group.pattern, ID_CHARS_MAX), counted(group.ids, "group"))
        };
        (abandoned.groups > 0).then(|| Candidate {
            cause: "abandonedGroups",
            title: "Abandoned groups keep their offsets",
            evidence: format!(
                "{} of all live keys belong to {} without members or a commit for {}: {}.",
                percent(abandoned.ids, self.total(|scan| scan.work).ids),
                counted(abandoned.groups, "group"),
                duration(ABANDONED_AFTER),
                examples(self.groups.iter().map(describe)),
            ),
            action: self.advisor.abandoned_groups(self.deletion_bytes_max()),
            own_seconds: self.saving(removed),
            predicted_seconds: self.window_without_ids(removed),
        })
    }

    /// Finds applications that keep creating groups. Their share of the window assumes that each application keeps one
    /// `group.id`, and that its old groups are deleted a day later.
    pub(super) fn group_explosion(&self) -> Option<Candidate> {
        // A family is the groups whose names have the same stem.
        let large = Families::large(self.scans.iter().map(|scan| &scan.commits.recently_idle), EXPLOSION_IDS);
        let ranked = large.ranked();
        let (_, largest) = ranked.first()?;
        let example = cut(&largest.example, ID_CHARS_MAX);
        let idle = |scan: &Scan| scan.commits.recently_idle.work_in(&large);
        let families = ranked.iter().map(|(stem, family)| {
            format!("{} ({})", cut(&format!("{stem}*"), ID_CHARS_MAX), counted(family.work.groups, "group"))
        });
        Some(Candidate {
            cause: "groupExplosion",
            title: "Applications create too many groups",
            evidence: format!(
                "{} of all live keys belong to groups without members that were last used {} to {} ago: {}.",
                percent(self.total(idle).ids, self.total(|scan| scan.work).ids),
                duration(IDLE_AFTER),
                duration(ABANDONED_AFTER),
                examples(families),
            ),
            action: self.advisor.group_explosion(&example, self.deletion_bytes_max()),
            own_seconds: self.saving(|scan| if self.is_blocked(scan) { Work::default() } else { idle(scan) }),
            // The action also deletes the groups that are abandoned already.
            predicted_seconds: self.window_without_ids(|scan| idle(scan) + scan.latest.expired),
        })
    }

    /// The size of the tombstones that would delete the largest idle group. It is at least 1, because it is a divisor.
    fn deletion_bytes_max(&self) -> usize {
        self.scans.iter().fold(1, |bytes, scan| scan.commits.deletion_bytes_max.max(bytes))
    }
}

/// All superseded records of a partition of `__consumer_offsets`.
fn superseded(scan: &Scan) -> Work {
    scan.history.cleanable + scan.history.active + scan.commits.blocked
}
