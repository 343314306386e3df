//! Checks of the keys and values that a broker decodes itself: those of the group coordinator and of KRaft.

use std::collections::{BTreeMap, HashSet};
use std::num::NonZero;
use std::path::Path;

use super::finding::FindingKind;
use super::report::{Findings, Location};
use crate::format::offsets_log::load_check::LoadCheck;
use crate::format::offsets_log::{Key, partition_for};
use crate::format::transaction_log::decode_utf8;
use crate::format::types::Offset;
use crate::repair::inspect::assignment::check_metadata_record;

/// The check that a partition's records get.
#[derive(Debug)]
pub(super) enum Contents {
    /// No check here. A broker does not decode the records, or they are transaction state, which `Scan` checks.
    Opaque,
    Groups(Box<GroupLog>),
    Metadata,
}

/// One partition of `__consumer_offsets`.
#[derive(Debug)]
pub(super) struct GroupLog {
    partition: i32,
    /// The topic's partition count, if the cluster metadata has it.
    partition_count: Option<NonZero<u32>>,
    log_start: Offset,
    /// A simulation of the group coordinator's load. `None` once the load has failed, or records could not be read.
    load: Option<LoadCheck>,
    /// For each group that belongs in another partition: the topics and partitions for which it has committed offsets.
    misplaced: BTreeMap<Vec<u8>, HashSet<(Vec<u8>, i32)>>,
}

impl Contents {
    pub(super) fn groups(partition: i32, partition_count: Option<NonZero<u32>>, log_start: Offset) -> Self {
        let load = Some(LoadCheck::default());
        let misplaced = BTreeMap::new();
        Self::Groups(Box::new(GroupLog { partition, partition_count, log_start, load, misplaced }))
    }

    /// Whether [`record`](Self::record) is known to have no effect. If this is false, it may or may not have one.
    #[inline(always)]
    pub(super) fn can_skip(&self, key: Option<&[u8]>, value: Option<&[u8]>) -> bool {
        match (self, key, value) {
            (Self::Opaque, ..) => true,
            // A further offset commit of the group that made the previous commit cannot make the load fail. If no group
            // is misplaced so far, that group is not misplaced either.
            (Self::Groups(log), Some(key), Some(value)) => {
                log.misplaced.is_empty()
                    && log.load.as_ref().is_some_and(|load| load.is_further_commit(key, value))
            }
            _ => false,
        }
    }

    /// Checks a record that is not a control record.
    pub(super) fn record(
        &mut self,
        location: Location<'_>,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        findings: &mut Findings,
    ) {
        match self {
            Self::Opaque => {}
            Self::Groups(log) => log.record(location, key, value, findings),
            Self::Metadata => {
                if let Err(reason) = check_metadata_record(value) {
                    findings.push(location, FindingKind::Records(reason.to_owned()));
                }
            }
        }
    }

    /// Stops the simulated load of the group coordinator. Call it when records were skipped, because it needs them all.
    pub(super) fn stop_load_check(&mut self) {
        if let Self::Groups(log) = self {
            log.load = None;
        }
    }

    /// Reports what only the end of the log shows.
    pub(super) fn finish(self, directory: &Path, findings: &mut Findings) {
        let Self::Groups(log) = self else { return };
        let Some(load) = log.load else { return };
        if load.has_preview_records() {
            findings.push(Location::file(directory), FindingKind::PreviewRecords);
        }
        let Some(count) = log.partition_count else { return };
        for (id, _) in log.misplaced.iter().filter(|(_, offsets)| !offsets.is_empty()) {
            let kind = FindingKind::MisplacedGroup {
                group: decode_utf8(id).into_owned(),
                expected: partition_for(id, count),
                partition_count: count.get(),
            };
            findings.push(Location::file(directory), kind);
        }
    }
}

impl GroupLog {
    fn record(
        &mut self,
        location: Location<'_>,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        findings: &mut Findings,
    ) {
        let Some(load) = &mut self.load else { return };
        if location.offset < Some(self.log_start) {
            return;
        }
        if let Err(failure) = load.apply(key, value) {
            findings.push(location, FindingKind::GroupLoad(failure.to_string()));
            self.load = None;
            return;
        }
        if let Some(count) = self.partition_count
            && let Some(Ok(Key::Offset(key))) = key.map(Key::parse)
            && partition_for(key.group, count) != self.partition
        {
            let offsets = self.misplaced.entry(key.group.to_vec()).or_default();
            let topic_partition = (key.topic.to_vec(), key.partition);
            match value {
                Some(_) => offsets.insert(topic_partition),
                None => offsets.remove(&topic_partition),
            };
        }
    }
}
