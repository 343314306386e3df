//! Lists the things that a broker reads at startup, up to the point where both coordinators serve, and whether `verify`
//! has checked each of them.
//!
//! `verify` predicts a good startup only if every required check has run. Having found no problem is not enough. Each
//! check is a method of `Scope` that returns the reason why it is incomplete, or `None` if it is complete.
//!
//! A *stray* partition is one that the cluster metadata does not assign to the broker. At startup, the broker renames
//! its directory with the suffix `-stray`, and no longer serves it.

use std::collections::BTreeSet;

use redrive::internals::inspect::{Assignments, Origin};
use redrive::internals::verify::{Finding, FindingKind as Kind, VerifyReport};
use redrive::internals::{ColdCollect, DirectoryState};
use redrive::log_dir::LogDir;
use redrive::offsets_log::CONSUMER_OFFSETS_TOPIC;
use redrive::transaction_log::TRANSACTION_STATE_TOPIC;
use serde::Serialize;

use super::configuration::Configuration;
use super::ownership::inaccessible_files;
use super::space::read_only_mount;
use crate::diagnosis::facts::{Directories, METADATA_TOPIC, node_id};
use crate::input::coverage::Evidence;
use crate::input::inactive::inactive_replicas;
use crate::input::load::shown_path;

pub(super) const UNAPPLIED_JOURNAL: &str = "a crashed store's logs do not match its journal, or a crashed server's \
                                            may lack records; run redrive recover, or start the server";

const SHARE_STATE_TOPIC: &str = "__share_group_state";

/// One thing that a broker reads.
#[derive(Debug, Serialize)]
pub(super) struct Check {
    name: &'static str,
    checked: bool,
    /// Whether the prediction of a good startup needs this check.
    pub(super) required: bool,
    /// Why it was not checked, or not completely.
    pub(super) reason: Option<String>,
}

impl Check {
    fn required(name: &'static str, reason: Option<String>) -> Self {
        Self { name, checked: reason.is_none(), required: true, reason }
    }

    fn optional(name: &'static str, reason: Option<String>) -> Self {
        Self { required: false, ..Self::required(name, reason) }
    }
}

/// The inputs and results of a verification, which show how much it has covered.
pub(super) struct Scope<'a> {
    pub(super) files: &'a VerifyReport,
    pub(super) inputs: &'a Directories,
    /// Whether `--topic` or `--partition` was given.
    pub(super) is_filtered: bool,
    /// Whether the transaction log was loaded and compared with the data.
    pub(super) has_cross_check: bool,
    pub(super) configurations: &'a [Configuration],
    /// Why the free disk space may not be enough.
    pub(super) space_doubt: Option<String>,
}

impl Scope<'_> {
    pub(super) fn checks(&self) -> Vec<Check> {
        let no_configuration = "server.properties was not given; pass it in place of the directories";
        let share_log_not_decoded = format!("the records of {SHARE_STATE_TOPIC} are not decoded");
        let has_configuration = self.inputs.dirs.iter().all(|dir| self.configuration_of(dir).is_some());
        vec![
            Check::required("directories", self.directories()),
            Check::required("identity", self.identity()),
            Check::required("logs", self.logs()),
            Check::required("cluster-metadata", self.brokers().find_map(|broker| self.metadata(broker))),
            Check::required("assignments", self.brokers().find_map(|broker| self.assignments(broker))),
            Check::required("transaction-log", self.transaction_log()),
            Check::required("group-log", self.group_log()),
            Check::optional("share-log", self.has_topic(SHARE_STATE_TOPIC).then_some(share_log_not_decoded)),
            Check::optional("configuration", (!has_configuration).then(|| no_configuration.to_owned())),
            Check::required("disk-space", self.space_doubt.clone()),
            Check::required("ownership", self.brokers().find_map(|broker| self.ownership(broker))),
            Check::optional(
                "broker-user",
                Some("whether the broker runs as the owner of its files".to_owned()),
            ),
            Check::optional("remote-segments", self.remote_segments()),
            Check::optional("writable", read_only_mount(&self.inputs.dirs)),
        ]
    }

    fn configuration_of(&self, dir: &LogDir) -> Option<&Configuration> {
        self.configurations.iter().find(|configuration| configuration.lists(dir))
    }

    /// Returns a reason if some logs have segments in tiered storage, which is not read.
    fn remote_segments(&self) -> Option<String> {
        let mut evidence = Evidence::default();
        let mut tiered = self.files.partitions.iter().filter(|report| {
            if report.topic_partition.topic == METADATA_TOPIC {
                return false;
            }
            // A log is tiered if the start offset that consumers see is below its first local record.
            let local_start = report.log_start_offset;
            evidence.log_start(&report.topic_partition, &report.path, local_start) < local_start
        });
        let name = &tiered.next()?.topic_partition;
        let count = tiered.count() + 1;
        Some(format!(
            "logs start before their first local segment ({count} in total, such as {name}), and remote storage is not read"
        ))
    }

    /// The node ids of the directories. `None` stands for the unknown broker of any directory without an id.
    fn brokers(&self) -> impl Iterator<Item = Option<i32>> {
        self.inputs.dirs.iter().map(node_id).collect::<BTreeSet<_>>().into_iter()
    }

    fn dirs_of(&self, broker: Option<i32>) -> impl Iterator<Item = &LogDir> {
        self.inputs.dirs.iter().filter(move |dir| node_id(dir) == broker)
    }

    fn has_topic(&self, topic: &str) -> bool {
        let mut partitions = self.inputs.dirs.iter().flat_map(LogDir::partitions);
        partitions.any(|partition| partition.topic_partition.topic == topic)
    }

    /// Whether only some partitions were selected, by an option or by passing a partition's own directory.
    fn is_partial(&self) -> bool {
        self.is_filtered || self.inputs.dirs.iter().any(LogDir::is_single_partition)
    }

    /// Returns a reason unless the inputs are whole log directories that only a broker has written.
    fn directories(&self) -> Option<String> {
        let other_writer = self.inputs.dirs.iter().find_map(other_writer);
        other_writer.or_else(|| self.is_partial().then(only_some_partitions))
    }

    fn identity(&self) -> Option<String> {
        if let Some(file) =
            self.files.findings.iter().find(|finding| matches!(finding.kind, Kind::UnknownVersion(_)))
        {
            return Some(format!("{} has an unknown version", shown_path(&file.path)));
        }
        // No broker is meant to start on another program's directory, so that needs no such file.
        let lacks_identity = |dir: &&LogDir| dir.meta_properties().is_none() && other_writer(dir).is_none();
        let dir = self.inputs.dirs.iter().find(lacks_identity)?;
        Some(format!("{} has no meta.properties, which a broker needs", shown_path(dir.root())))
    }

    fn ownership(&self, broker: Option<i32>) -> Option<String> {
        inaccessible_files(&Vec::from_iter(self.dirs_of(broker)))
    }

    /// Returns a reason if some logs were not checked in full, or if there are signs that a log or its end is missing.
    fn logs(&self) -> Option<String> {
        if self.files.all_findings().any(is_skipped) {
            return Some("some files or batches were not checked".to_owned());
        }
        if self.is_partial() {
            return Some(only_some_partitions());
        }

        let mut absent = self.inputs.dirs.iter().flat_map(LogDir::absent_partitions);
        if let Some((name, _)) = absent.next() {
            let count = absent.count() + 1;
            return Some(format!("checkpointed partitions are absent ({count} in total, such as {name})"));
        }
        if let Some(finding) =
            self.files.all_findings().find(|one| matches!(one.kind, Kind::CheckpointBeyondLog { .. }))
        {
            return Some(format!("{} is ahead of a log", shown_path(&finding.path)));
        }
        if let Some(finding) =
            self.files.all_findings().find(|one| matches!(one.kind, Kind::UncertainEnd { .. }))
        {
            let path = shown_path(&finding.path);
            return Some(format!("{path} has lost its last records, or was truncated into a compaction gap"));
        }

        let is_beyond_log = |finding: &&Finding| {
            matches!(
                finding.kind,
                Kind::SnapshotBeyondLog { .. } | Kind::EpochBeyondLog { .. } | Kind::IndexBeyondLog { .. }
            )
        };
        let name = self.files.all_findings().find(is_beyond_log)?.topic_partition.as_ref()?;
        Some(format!(
            "the last records of {name} were lost in a crash or were being truncated, or a file is not its own"
        ))
    }

    /// Returns a reason if the cluster metadata of `broker` is not available.
    fn metadata(&self, broker: Option<i32>) -> Option<String> {
        if self.is_partial() {
            return Some(only_some_partitions());
        }
        let Some(id) = broker else {
            return Some("the cluster metadata was not checked without a node id".to_owned());
        };
        if self.inputs.assignments_of(id).is_some() {
            return None;
        }

        // Version 0 of `meta.properties` is the one that a broker with ZooKeeper writes.
        let is_configured_for_kraft = |dir| {
            self.configuration_of(dir).is_some_and(|configuration| configuration.metadata_dir.is_some())
        };
        let uses_zookeeper = |dir| {
            LogDir::meta_properties(dir).is_some_and(|meta| meta.version == 0)
                && !is_configured_for_kraft(dir)
        };
        Some(if self.dirs_of(broker).all(uses_zookeeper) {
            format!("broker {id} keeps its topic ids and assignments in ZooKeeper, which is not read")
        } else {
            format!("topic ids and assignments were not checked without {METADATA_TOPIC}-0 of broker {id}")
        })
    }

    /// Returns a reason if a broker's partitions differ from those that the cluster metadata assigns to it.
    fn assignments(&self, broker: Option<i32>) -> Option<String> {
        if let Some(reason) = self.metadata(broker) {
            return Some(reason);
        }
        let id = broker?;
        let assignments = self.inputs.assignments_of(id)?;
        self.existing_strays(id, assignments).or_else(|| self.assignment_mismatch(id, assignments))
    }

    /// Compares the partitions of broker `id` with its assignments. Describes the first of these that applies: it has a
    /// partition that is not assigned to it, it lacks an assigned one, or one is assigned to a disk that it lacks.
    fn assignment_mismatch(&self, id: i32, assignments: &Assignments) -> Option<String> {
        let broker = Some(id);
        let disks: Vec<_> =
            self.dirs_of(broker).filter_map(|dir| dir.meta_properties()?.directory_id).collect();

        // `absent` starts with all assigned partitions, and the loop removes those that it finds.
        let mut absent = assignments.hosted_by(id).cold_collect::<BTreeSet<_>>();
        let mut stray = Vec::new();
        let mut on_unknown_disk = None;
        for dir in self.dirs_of(broker) {
            for partition in dir.partitions() {
                let name = &partition.topic_partition;
                let is_topic_id_assigned = |topic_id| {
                    assignments.replicas(topic_id, name.partition).is_some_and(|all| all.contains(&id))
                };
                let topic_id = Assignments::topic_id(dir, partition);

                // A partition is stray unless both its name and its topic id are assigned to this broker. A missing
                // topic id passes here, because it is an error of its own unless the partition is empty.
                let is_name_assigned = absent.remove(name);
                let is_assigned = is_name_assigned && topic_id.is_none_or(is_topic_id_assigned);
                if !is_assigned {
                    stray.push(name);
                }

                if let Some(topic_id) = topic_id
                    && let Some(disk) = assignments.directory(topic_id, name.partition, id)
                    && !disks.contains(&disk)
                {
                    on_unknown_disk.get_or_insert((name, disk));
                }
            }
        }

        if let Some(name) = stray.first() {
            return Some(format!(
                "broker {id} will rename partitions that are not assigned to it to -stray ({} in total, such as {name})",
                stray.len()
            ));
        }
        if let Some(name) = absent.first() {
            return Some(format!(
                "partitions assigned to broker {id} are absent ({} in total, such as {name}); pass all of its log.dirs",
                absent.len()
            ));
        }
        let (name, disk) = on_unknown_disk?;
        Some(format!(
            "the controller expects {name} on a disk with directory.id {disk}, which no meta.properties of broker \
             {id} has; it does not elect a replica on an unknown disk"
        ))
    }

    /// Describes the `-stray` directories that may have the only copy of their records. A stray replica is left out if
    /// the cluster has moved its partition to other brokers.
    fn existing_strays(&self, id: i32, assignments: &Assignments) -> Option<String> {
        let inactive = self.dirs_of(Some(id)).flat_map(inactive_replicas);
        let mut strays = inactive.filter(|replica| {
            let topic_id = Assignments::topic_id(replica.dir, &replica.partition);
            let number = replica.partition.topic_partition.partition;
            let hosts = topic_id.and_then(|topic_id| assignments.replicas(topic_id, number));
            let has_moved = hosts.is_some_and(|hosts| !hosts.contains(&id));
            replica.state == DirectoryState::Stray && !has_moved
        });
        let name = strays.next()?.partition.topic_partition;
        Some(format!(
            "broker {id} serves no record of the partitions that it has renamed to -stray ({} in total, such as {name}); unless \
             their topics were deleted on purpose, keep those directories",
            strays.count() + 1
        ))
    }

    fn transaction_log(&self) -> Option<String> {
        if self.is_partial() {
            return Some(only_some_partitions());
        }
        if self.has_topic(TRANSACTION_STATE_TOPIC) && !self.has_cross_check {
            // The cross-check is skipped under a running broker, and for a store whose journal is not applied yet.
            let is_broker_running = self.inputs.dirs.iter().any(LogDir::is_held);
            if !is_broker_running {
                return Some(UNAPPLIED_JOURNAL.to_owned());
            }
            return Some(format!(
                "{TRANSACTION_STATE_TOPIC} is not loaded under a running broker; run redrive replay"
            ));
        }
        self.skipped_in(TRANSACTION_STATE_TOPIC)
    }

    fn group_log(&self) -> Option<String> {
        if !self.has_topic(CONSUMER_OFFSETS_TOPIC) {
            return self.is_partial().then(only_some_partitions);
        }
        if self.files.all_findings().any(|finding| finding.kind == Kind::PreviewRecords) {
            return Some(format!("only the release that wrote {CONSUMER_OFFSETS_TOPIC} can load it"));
        }
        // The check that each group is in the right partition needs the partition count from the cluster metadata.
        let metadata = || self.brokers().find_map(|broker| self.metadata(broker));
        self.skipped_in(CONSUMER_OFFSETS_TOPIC).or_else(metadata)
    }

    fn skipped_in(&self, topic: &str) -> Option<String> {
        let skipped = self.files.all_findings().filter(|finding| is_skipped(finding));
        let name = skipped
            .filter_map(|finding| finding.topic_partition.as_ref())
            .find(|name| name.topic == topic)?;
        Some(format!("some records of {name} were not checked"))
    }
}

fn only_some_partitions() -> String {
    "only some partitions were checked".to_owned()
}

pub(super) fn is_skipped(finding: &Finding) -> bool {
    matches!(finding.kind, Kind::NotChecked(_) | Kind::Unreadable(_) | Kind::Changed(_))
}

/// If a program other than a broker has written to a directory, returns a sentence that names it.
pub(super) fn other_writer(dir: &LogDir) -> Option<String> {
    let root = shown_path(dir.root());
    let writer = match Origin::try_of(dir) {
        Err(error) => return Some(format!("it is unknown which program wrote {root}: {error}")),
        Ok(Origin::Broker) => return None,
        Ok(Origin::Mirror) => return Some(format!("{root} is a mirror, not a broker's log directory")),
        Ok(Origin::Server) => "redrive-server",
        Ok(Origin::Logs) => "a program with redrive's Logs",
        _ => "a redrive Store",
    };
    Some(format!(
        "{writer} has written to {root}; Kafka renames partitions that it did not create to -stray, and its \
         transaction markers can be fenced, which leaves commits unreadable"
    ))
}
