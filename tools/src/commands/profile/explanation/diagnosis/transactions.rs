//! The causes of a long load that only the transaction coordinator has.
//!
//! The *window* is the time that a broker needs to load the coordinator's partitions. A cause's *share*, `own_seconds`,
//! is the part of the window that it alone accounts for. A `Work` counts a set of records, such as `scan.work` for a
//! whole partition. `scan.latest` describes the latest record of each key, and `scan.history` the superseded records.

use std::collections::HashSet;

use redrive::internals::ColdSort;

use super::{Candidate, Diagnosis, EXPLOSION_IDS, ID_CHARS_MAX};
use crate::commands::profile::statistics::groups::Group;
use crate::commands::profile::statistics::latest::{NARROW, WIDE};
use crate::commands::profile::statistics::scan::Scan;
use crate::load_model::Work;
use crate::output::text::{count, counted, cut, duration, examples, percent, size};

/// A partition is skewed if it takes this many times as long as the median.
const SKEW: f64 = 3.0;

impl Diagnosis<'_> {
    /// Finds a `segment.bytes` that is too small for Kafka's own writes, so that ids stop expiring. Its share of the
    /// window is that of the expired ids.
    pub(super) fn small_segments(&self) -> Option<Candidate> {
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
            predicted_seconds: self.window_without_ids(|scan| scan.latest.expired),
        })
    }

    /// Finds large groups of idle ids. Their share of the window assumes that they are gone.
    pub(super) fn id_explosion(&self) -> Option<Candidate> {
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
                "{} ids ({} of all) have no open transaction and belong to {}: {}.",
                count(idle),
                percent(idle, ids),
                counted(large.len() as u64, "large group"),
                examples(large.iter().map(describe)),
            ),
            action: self.advisor.id_explosion(large[0], self.id_expiration),
            own_seconds: self.saving(removed),
            predicted_seconds: self.window_without_ids(removed),
        })
    }

    /// Finds ids that Kafka should have expired. Their share of the window assumes that they are gone.
    pub(super) fn expired_ids(&self) -> Option<Candidate> {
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
            predicted_seconds: self.window_without_ids(|scan| scan.latest.expired),
        })
    }

    /// Finds partitions that take far longer than the median. Their share assumes that each shrinks to the median.
    pub(super) fn partition_skew(&self) -> Option<Candidate> {
        let mut scans: Vec<_> = self.scans.iter().collect();
        let seconds = |work| self.brokers.model.loader.seconds(work);
        scans.cold_sort_by(|a, b| seconds(b.work).total_cmp(&seconds(a.work)));
        let largest = scans.first()?;
        let median = scans[scans.len() / 2].work;
        let is_skewed = |scan: &Scan| seconds(scan.work) > SKEW * seconds(median);
        if !is_skewed(largest) {
            return None;
        }

        let busiest = largest.history.busiest.first()?;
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
            predicted_seconds: self.window_without_ids(|scan| {
                if is_skewed(scan) { scan.latest.work - median } else { Work::default() }
            }),
        })
    }

    /// Finds records that list very many partitions. Their share assumes that each lists only [`NARROW`] partitions.
    pub(super) fn wide_transactions(&self) -> Option<Candidate> {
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
            predicted_seconds: self.window_after_roll(|scan| scan.latest.wide.excess),
        })
    }
}
