//! The parts of a profile's report that differ between the transaction log and `__consumer_offsets`.
//!
//! They are merged from the scans, each of which has the statistics of one partition. A pattern is an id with `*` in
//! place of its numbers and random parts, such as `kafka-sink-*`.

use std::time::Duration;

use redrive::replay::Loaded;
use serde::Serialize;

use crate::commands::profile::statistics::commits::{BusyGroup, OpenCommit};
use crate::commands::profile::statistics::groups::{Group, merge};
use crate::commands::profile::statistics::ids::{BusiestId, LargestId, OpenTransaction, top};
use crate::commands::profile::statistics::latest::AGES;
use crate::commands::profile::statistics::scan::Scan;
use crate::diagnosis::totals::Totals;
use crate::load_model::Loader;
use crate::output::json::{as_map, seconds};

const PATTERNS_MAX: usize = 100;

#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum LogContent {
    Transactions(Transactions),
    Offsets(Offsets),
}

/// The figures of the transaction log. Each ranking covers all partitions, and starts with the largest.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Transactions {
    /// The name of the way in which the load tells ids apart.
    identity: &'static str,
    /// The CRC implementation.
    crc: &'static str,
    /// The additional time of the scans, which count the live bytes.
    #[serde(rename = "decodeSeconds", serialize_with = "seconds")]
    decoding: Duration,
    /// The number of ids in each transaction state.
    #[serde(serialize_with = "as_map")]
    pub(crate) by_state: Vec<(&'static str, u64)>,
    /// The number of transactions that are decided, and wait for their markers.
    pub(crate) pending_completion: u64,
    pub(crate) largest_ids: Vec<LargestId>,
    pub(crate) busiest_ids: Vec<BusiestId>,
    /// The sets of ids that share a pattern.
    pub(crate) id_groups: Vec<Group>,
    pub(crate) open_by_age: Vec<AgeClass>,
    pub(crate) oldest_open: Vec<OpenTransaction>,
}

#[derive(Debug, Serialize)]
pub(crate) struct AgeClass {
    pub(crate) age: &'static str,
    pub(crate) transactions: u64,
}

/// The figures of `__consumer_offsets`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Offsets {
    /// The version that the estimate is for.
    pub(crate) kafka_version: &'static str,
    pub(crate) groups: u64,
    pub(crate) offsets: u64,
    pub(crate) pending_offsets: u64,
    pub(crate) busiest_groups: Vec<BusyGroup>,
    pub(crate) abandoned_groups: Vec<AbandonedGroups>,
    pub(crate) oldest_open: Vec<OpenCommit>,
}

/// The abandoned consumer groups whose ids share a pattern. A group is abandoned if it has no members, and has not
/// committed for a day.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AbandonedGroups {
    pub(crate) pattern: String,
    pub(crate) example: String,
    pub(crate) groups: u64,
    pub(crate) keys: u64,
    pub(crate) live_bytes: u64,
}

/// The largest sets of ids that share a name pattern, merged over all partitions.
fn patterns(scans: &[Scan]) -> impl Iterator<Item = Group> {
    merge(scans.iter().flat_map(|scan| &scan.latest.groups.all)).into_iter().take(PATTERNS_MAX)
}

impl LogContent {
    pub(crate) fn transactions(loaded: &Loaded, scans: &[Scan], decoding: Duration) -> Self {
        let totals = Totals::of(loaded);
        let age_class = |index: usize| {
            let (label, _) = AGES[index];
            AgeClass {
                age: label,
                transactions: scans.iter().map(|scan| scan.latest.open_by_age[index]).sum(),
            }
        };
        Self::Transactions(Transactions {
            identity: loaded.identity.name(),
            crc: loaded.crc,
            decoding,
            pending_completion: totals.pending_completion(),
            by_state: totals.by_state,
            largest_ids: top(scans.iter().flat_map(|scan| &scan.latest.largest), |id| id.bytes.into()),
            busiest_ids: top(scans.iter().flat_map(|scan| &scan.history.busiest), |id| id.records),
            id_groups: patterns(scans).collect(),
            open_by_age: (0..AGES.len()).map(age_class).collect(),
            oldest_open: top(scans.iter().flat_map(|scan| &scan.latest.oldest), |open| open.age_ms),
        })
    }

    pub(crate) fn offsets(loader: Loader, scans: &[Scan]) -> Self {
        // In a scan of `__consumer_offsets`, only abandoned groups are counted by pattern. There, `ids` is the number
        // of consumer groups, and `idle` counts their live records.
        let abandoned = |Group { pattern, example, ids, idle, .. }| AbandonedGroups {
            pattern,
            example,
            groups: ids,
            keys: idle.ids,
            live_bytes: idle.bytes,
        };
        Self::Offsets(Offsets {
            kafka_version: if loader == Loader::Group3 { "3.9" } else { "4.4" },
            groups: scans.iter().map(|scan| scan.work.groups).sum(),
            offsets: scans.iter().map(|scan| scan.commits.offsets).sum(),
            pending_offsets: scans.iter().map(|scan| scan.commits.pending).sum(),
            busiest_groups: top(scans.iter().flat_map(|scan| &scan.commits.busiest), |group| group.commits),
            abandoned_groups: patterns(scans).map(abandoned).collect(),
            oldest_open: top(scans.iter().flat_map(|scan| &scan.commits.open), |open| open.age_ms),
        })
    }
}
