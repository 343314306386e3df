//! The remedy for each error, and for the notes that need one: its preconditions, the command, and when it takes
//! effect.
//!
//! A remedy is a list of steps that are printed for the operator. Nothing here runs a command. The steps depend on the
//! directory's *origin*, which is the program that wrote it: a Kafka broker, `redrive-server`, `redrive mirror` or an
//! embedded store. A log is *damaged* if its records are corrupt or missing, and not only a file derived from them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use redrive::internals::inspect::{Assignments, Diagnosis, Origin};
use redrive::internals::verify::{Finding, FindingKind as Kind, PartitionReport, Severity, VerifyReport};
use redrive::internals::{ColdCollect, ColdSort};
use redrive::log_dir::LogDir;
use redrive::log_dir::files::layout::{LEADER_EPOCHS, META_PROPERTIES};
use redrive::offsets_log::CONSUMER_OFFSETS_TOPIC;
use redrive::types::Offset;

use super::startup::{is_log_damaged, is_metadata, partition_dir};
use super::{commits, retention, running_broker};
use crate::diagnosis::facts::{Directories, METADATA_TOPIC};
use crate::diagnosis::hanging::advice;
use crate::diagnosis::step::Step;
use crate::input::coordinator::Coordinator;
use crate::input::resume::offset_after_damage;
use crate::output::shell::{CommandLine, shell_word};

/// The remedy for a hanging transaction, which is the advice of `find-hanging`. An offline abort is left out unless the
/// partition has only one replica, because a marker written to one of several replicas is lost or makes them diverge.
pub(super) fn hanging_remedy(open: &Diagnosis, inputs: &Directories) -> Vec<Step> {
    let mut steps = advice(open, &inputs.dirs);
    if !inputs.is_only_replica(&open.partition) {
        steps.retain(|step| !step.command().is_some_and(|command| command.starts_with("redrive abort")));
    }
    steps
}

/// The steps that repair what a finding is about. They are empty if there is nothing to do.
pub(super) fn remedy(finding: &Finding, files: &VerifyReport, inputs: &Directories) -> Vec<Step> {
    if let Some(steps) = retention::remedy(finding, inputs).or_else(|| commits::remedy(finding)) {
        return steps;
    }
    // Most notes need no remedy, and neither does an error that a broker repairs at startup. A latent note does need
    // one: it is about a wrong file that is harmless now, but may not be after a truncation or a crash.
    let is_usually_harmless = finding.severity == Severity::Note || finding.is_repaired_at_start;
    let is_actionable =
        finding.is_latent() || matches!(finding.kind, Kind::TornTail { .. } | Kind::UncertainEnd { .. });
    if is_usually_harmless && !is_actionable {
        return Vec::new();
    }

    let path = &finding.path;
    let name = finding.topic_partition.as_ref();
    // If log directories are nested, take the innermost one that contains the path.
    let dirs = inputs.dirs.iter().filter(|dir| path.starts_with(dir.root()));
    let Some(dir) = dirs.max_by_key(|dir| dir.root()) else { return Vec::new() };
    let check_access = |path: &Path| {
        vec![Step::with_command(
            "check the permissions and the disk, then verify again",
            format!("ls -ld {}", quoted(path)),
        )]
    };
    if matches!(finding.kind, Kind::Unreadable(_)) {
        return check_access(path);
    }

    // Without the origin no repair is advised, because the remedy for one program's directory can destroy another's
    // data.
    let Ok(origin) = Origin::try_of(dir) else { return check_access(dir.root()) };

    // The reports are sorted by partition, so the replicas of this one are adjacent.
    let first = files.partitions.partition_point(|report| Some(&report.topic_partition) < name);
    let count = files.partitions[first..].partition_point(|report| Some(&report.topic_partition) == name);
    let replicas = &files.partitions[first..][..count];
    choose_steps(&Remedy { finding, files, inputs, dir, origin, replicas })
}

/// Chooses the remedy. Some kinds of finding have their own, and for the others it depends on the origin.
fn choose_steps(remedy: &Remedy<'_>) -> Vec<Step> {
    let &Remedy { finding, files, dir, .. } = remedy;
    let path = &finding.path;
    let name = finding.topic_partition.as_ref();

    match (&finding.kind, remedy.origin) {
        (Kind::DiskFull(_), _) => vec![Step::with_command(
            "enlarge the volume, or delete files on it that are not Kafka's, then start the broker; delete no segment by \
             hand, and lower the retention once it runs",
            format!("df -h {0} && df -i {0}", quoted(path)),
        )],
        // After a clean shutdown, startup fails on these bytes. By then it has deleted the clean shutdown marker
        // (LogManager.loadLogs), so the next startup runs recovery and truncates them. This advice is only for a
        // stopped broker, and only if that recovery would not also truncate a damaged log.
        (Kind::TornTail { .. }, Origin::Broker)
            if !dir.is_held() && !is_metadata(finding) && !has_damaged_log(files, dir) =>
        {
            vec![Step::with_command(
                "if the broker exited with a CorruptRecordException for this file, start it again: that exit counts as a \
                 crash, so it now truncates these bytes; or truncate them first, which needs --accept-data-loss only if \
                 more than a torn tail would be removed",
                format!("redrive recover {} --in-place", quoted(dir.root())),
            )]
        }
        (Kind::TornTail { .. }, _) => Vec::new(),
        (Kind::UncertainEnd { .. }, Origin::Broker) => vec![Step::with_command(
            "if another broker leads the partition, and this one is in neither Isr nor Elr, start this one: it fetches \
             what it lacks; otherwise start or compare the other replicas first, and move this one away before you \
             restore a backup",
            describe_topic(name.map_or("", |name| &name.topic)),
        )],
        (Kind::UncertainEnd { .. }, _) => Vec::new(),
        // `redrive recover --in-place`, the usual remedy for a journal error, refuses the next two cases.
        (Kind::Journal(text), _) if text.contains("one copy of the store was written over another") => {
            vec![Step::with_command(
                "copy the store again into an empty directory, or use rsync --delete; if the source is gone, see what a salvage keeps",
                format!("redrive recover {} --dry-run --accept-data-loss", quoted(dir.root())),
            )]
        }
        (Kind::Journal(text), _) if text.starts_with("a store does not open: partition ") => {
            vec![Step::new("restore the partition, or take one of the other steps that the error names")]
        }
        (Kind::Journal(_), _) => vec![Step::with_command(
            "copy the directory, then restore its logs and small files from the journal; if records are lost, this \
             needs --accept-data-loss",
            format!("redrive recover {} --in-place", quoted(dir.root())),
        )],
        (Kind::Manifest(_), _) => vec![Step::new(
            "restore a backup, or copy the stopped directory, into an empty one; otherwise move away any segment that is \
             named here, and open the directory again",
        )],
        (Kind::MaxTimestamp { .. }, _) => vec![Step::with_command(
            "only lookups by time and retention are affected; identify the producer",
            CommandLine::new("dump").path(path),
        )],
        (Kind::GroupLoad(_), _) => vec![
            Step::with_command(
                "every replica has this record, so another leader fails too; save the partition's offsets",
                format!("{} > offsets.csv", export_offsets(path.parent().unwrap_or(path)).arg("--lenient")),
            ),
            Step::new("then follow \"Group coordinator cannot load\" in the runbook"),
        ],
        (Kind::MissingMetadataLog(_), _) => vec![
            Step::with_command(
                "do not start the node; mount the disk that has the metadata log, correct metadata.log.dir, or restore that \
                 directory from a backup",
                format!("ls -ld {}", quoted(path)),
            ),
            Step::new(
                "if a ZooKeeper broker wrote these partitions, start its release with its ZooKeeper again, and migrate the \
                 cluster to KRaft (KIP-866)",
            ),
        ],
        (Kind::MisplacedGroup { .. }, _) => remedy.restore_misplaced_groups(),
        (Kind::ForeignName | Kind::MisleadingName | Kind::InactiveReplica(_), _) => {
            vec![Step::with_command(
                "before the next startup, move it out of the log directory",
                remedy.move_out(&quoted(path)),
            )]
        }
        _ => steps_by_origin(remedy),
    }
}

/// Combines the repair of the files with the steps that the directory's origin needs first. A mirror is not repaired.
fn steps_by_origin(remedy: &Remedy<'_>) -> Vec<Step> {
    let &Remedy { finding, files, inputs, dir, origin, .. } = remedy;
    match origin {
        Origin::Mirror => vec![Step::with_command(
            "the cluster is not affected; make a new mirror",
            "redrive mirror --bootstrap-server HOST:PORT --out \"${NEW_DIR:?}\"",
        )],
        Origin::Server => {
            let replace = Step::with_command(
                "in a cluster whose other nodes are up to date and stay running, stop this node and move its directory \
                 away; restarted on its initial contents (usually none), it copies the data from the leader",
                remedy.move_out(&quoted(dir.root())),
            );
            [replace].into_iter().chain(remedy.repair()).collect()
        }
        Origin::Broker => {
            let steps = running_broker::save_first(finding, files, inputs, remedy.repair());
            remedy.rule_out_retention().into_iter().chain(steps).collect()
        }
        _ => remedy.repair(),
    }
}

/// A finding, with what its remedy depends on.
struct Remedy<'a> {
    finding: &'a Finding,
    files: &'a VerifyReport,
    inputs: &'a Directories,
    /// The log directory that contains the finding's path.
    dir: &'a LogDir,
    origin: Origin,
    /// The reports of the finding's partition, in all directories.
    replicas: &'a [PartitionReport],
}

impl Remedy<'_> {
    /// A first step for missing records that retention may have deleted on purpose.
    ///
    /// Kafka rewrites the leader epochs in the background after it deletes segments. If it stops in between, its next
    /// startup removes the `.deleted` files and keeps the old epochs. The files then look as if segments were lost, and
    /// only the broker's application log shows the difference.
    fn rule_out_retention(&self) -> Option<Step> {
        let Kind::MissingRecords { offsets, evidence } = &self.finding.kind else { return None };
        let report = self.replicas.iter().find(|report| report.path == self.finding.path)?;
        let is_before_start = offsets.end <= report.log_start_offset;
        (is_before_start && evidence.ends_with(LEADER_EPOCHS)).then(|| {
            Step::new(format!(
                "first search the broker's logs for \"Incremented log start offset to {} due to\"; if they have it for this \
                 partition, these records were deleted on purpose: skip the following steps, and verify again after \
                 the next deletion, which clears this error",
                offsets.end
            ))
        })
    }

    /// The remedy for groups whose offsets are in the wrong partition. The steps name all such groups of the partition.
    /// They are therefore equal for all of those findings, and are printed and run only once.
    fn restore_misplaced_groups(&self) -> Vec<Step> {
        let path = &self.finding.path;
        let mut save = export_offsets(path);
        let mut restore = "kafka-consumer-groups.sh --bootstrap-server HOST:PORT".to_owned();
        for finding in
            self.replicas.iter().filter(|report| report.path == *path).flat_map(|report| &report.findings)
        {
            if let Kind::MisplacedGroup { group, .. } = &finding.kind {
                save = save.option("--group", group);
                restore += &format!(" --group={}", shell_word(group.as_ref()));
            }
        }
        let number = self.finding.topic_partition.as_ref().map_or(0, |name| name.partition);
        let file = format!("offsets-{number}.csv");
        vec![
            Step::with_command(
                "a group moves when partitions are added to the topic, which must never be done; save the offsets of these groups",
                format!("{save} > {file}"),
            ),
            Step::with_command(
                "stop the groups and restore the offsets once, leaving out any group that has committed since the \
                 change; this error remains until the old offsets expire",
                format!("{restore} --reset-offsets --from-file {file} --execute"),
            ),
        ]
    }

    /// The repair of a finding in a partition, or else in the log directory.
    fn repair(&self) -> Vec<Step> {
        match self.replicas.iter().find(|report| report.path.parent() == Some(self.dir.root())) {
            Some(report) => self.for_partition(report),
            None => self.for_directory(),
        }
    }

    /// The repair of a finding in the partition that `report` describes.
    fn for_partition(&self, report: &PartitionReport) -> Vec<Step> {
        let Finding { path, kind, .. } = self.finding;
        let topic = &report.topic_partition.topic;

        // The copy of a segment has every batch of the original, and any that were appended since, so it replaces the
        // original. The next startup recovers the copy, and would truncate it at a corrupt batch. So the original must
        // be the only damaged file.
        if let Kind::DuplicateSegment { original } = kind
            && report.findings.iter().filter(|one| is_log_damaged(one)).all(|damage| damage.path == *original)
        {
            return vec![self.offline(
                "keep one file under the original's name; the next startup rebuilds its indexes",
                format!(
                    "rm -f {} {stem}.*index {stem}.snapshot && mv {} {}",
                    quoted(&offset_index(original)),
                    quoted(path),
                    quoted(original),
                    stem = quoted(&path.with_extension("")),
                ),
            )];
        }
        if topic == METADATA_TOPIC || matches!(kind, Kind::QuorumState(_)) {
            return self.for_metadata_log(report);
        }

        let is_damage_only_after_last_batch =
            || report.findings.iter().all(|one| is_after_last_batch(one) || !is_log_damaged(one));
        match kind {
            Kind::Identity(_) | Kind::MissingFile => vec![
                Step::with_command("set TOPIC_ID from another partition.metadata of the topic, or from the cluster", describe_topic(topic)),
                self.offline(
                    "rewrite the file before the next startup",
                    format!("printf 'version: 0\\ntopic_id: %s' \"${{TOPIC_ID:?}}\" > {}", quoted(path)),
                ),
            ],
            Kind::ReplicaDiverges(_) if self.has_several_topic_ids() => vec![Step::with_command(
                "the topic was deleted and created again; delete nothing, because at startup a broker renames a \
                 partition without the current TopicId to -stray",
                describe_topic(topic),
            )],
            Kind::Frame(_) if is_damage_only_after_last_batch() => vec![self.offline(
                "delete the offset index; the next startup truncates these bytes, which loses no record, because \
                 the next segment begins at this offset",
                format!("rm -f {}", quoted(&offset_index(path))),
            )],
            _ => {
                // A derived file is rebuilt by log recovery, which would truncate a damaged log at its corrupt batch.
                if report.findings.iter().any(is_log_damaged) {
                    self.for_damaged_log(report)
                } else {
                    vec![self.rebuild_derived_file(report)]
                }
            }
        }
    }

    /// The repair of a finding in KRaft's metadata log, or in its quorum state.
    fn for_metadata_log(&self, report: &PartitionReport) -> Vec<Step> {
        let Finding { path, kind, .. } = self.finding;
        let describe_quorum = "kafka-metadata-quorum.sh --bootstrap-server HOST:PORT describe --status";
        match kind {
            Kind::QuorumState(_) => vec![
                Step::with_command(
                    "unless this is the only controller, confirm that the quorum has a leader; a voter forgets its last \
                     vote with this file",
                    describe_quorum,
                ),
                self.move_away("move it away; a new one is written at startup", path),
            ],
            // Kafka writes the metadata log's `partition.metadata` again at startup, because that topic id is a
            // constant.
            Kind::Identity(_) | Kind::NodeConflict(_) if path.parent() == Some(&report.path) => {
                vec![self.move_away("move it away; a new one is written at startup", path)]
            }
            _ => vec![
                Step::with_command(
                    "confirm that the quorum has a leader and that this node is not one of its voters; a voter that \
                     loses its log can make the quorum lose committed metadata",
                    describe_quorum,
                ),
                self.move_away("move the metadata log away; it is fetched again at startup", &report.path),
            ],
        }
    }

    /// The step that makes the next startup rebuild the leader epochs, a producer snapshot or an index from an intact
    /// log. After a clean shutdown, a broker recovers only segments that have no offset index, so each step deletes
    /// offset indexes.
    fn rebuild_derived_file(&self, report: &PartitionReport) -> Step {
        let Finding { path, kind, .. } = self.finding;
        let partition = quoted(&report.path);
        if matches!(kind, Kind::EpochMismatch { .. } | Kind::EpochsNotRising { .. } | Kind::Checkpoint(_)) {
            self.offline(
                "and unless the topic is tiered, delete these files; the next startup reads the whole partition and \
                 rebuilds the epoch history",
                format!("rm -f {partition}/*.index {partition}/leader-epoch-checkpoint"),
            )
        } else if path.extension().is_some_and(|suffix| suffix == "snapshot") {
            self.offline(
                "delete these files; the next startup reads the whole partition and rebuilds the producer state",
                format!("rm -f {partition}/*.index {}", quoted(path)),
            )
        } else {
            self.offline(
                "delete the offset index; the next startup recovers this segment and rebuilds its indexes",
                format!("rm -f {}", quoted(&offset_index(path))),
            )
        }
    }

    /// The repair of a finding that is not about one of the partitions in the log directory.
    fn for_directory(&self) -> Vec<Step> {
        let path = &self.finding.path;
        match &self.finding.kind {
            Kind::DuplicatePartition { other } => vec![
                Step::with_command(
                    format!(
                        "if they belong to different brokers, include each meta.properties and change nothing; \
                         otherwise set STALE to the one that ends earlier{}",
                        self.earlier_copy(path, other).unwrap_or_default()
                    ),
                    format!("ls -l {} {}", quoted(path), quoted(other)),
                ),
                self.offline("move it away before the next startup", self.move_out("\"${STALE:?}\"")),
            ],
            Kind::Identity(_) | Kind::MissingFile => vec![self.offline(
                "restore it from a backup before the next startup, or rewrite it with the node.id of server.properties, \
                 the cluster.id of another node and the directory id in the broker's earlier log lines \
                 (directories=[…]); with a new directory id, partitions that have no other replica can stay leaderless",
                format!(
                    "printf 'version=1\\nnode.id=%s\\ncluster.id=%s\\n%s\\n' \"${{NODE_ID:?}}\" \"${{CLUSTER_ID:?}}\" \"${{DIRECTORY_ID:+directory.id=$DIRECTORY_ID}}\" > {}",
                    quoted(path)
                ),
            )],
            Kind::NodeConflict(_) => vec![Step::with_command(
                "if a disk is mounted in the wrong place, was cloned, or is listed in the wrong order in log.dirs, correct \
                 that before the next startup; delete nothing until you know which copy is current",
                format!("ls -ld {} && cat {}", quoted(path), quoted(&self.dir.root().join(META_PROPERTIES))),
            )],
            // Outside the partitions, the only file with records is `bootstrap.checkpoint`.
            Kind::Records(_) => vec![self.move_away("move it away; only a new cluster needs it", path)],
            Kind::Checkpoint(_) if path.ends_with("log-start-offset-checkpoint") => vec![self.move_away(
                "move it away; after the next startup, records removed by DeleteRecords may reappear",
                path,
            )],
            Kind::Checkpoint(_) => {
                vec![self.move_away("move it away; a new one is written after startup", path)]
            }
            // Any other finding is taken to be about a missing partition directory, which is named TOPIC-NUMBER.
            _ => {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                vec![
                    Step::with_command(
                        "if another broker leads the partition, and this one is in neither Isr nor Elr, start this \
                         one: it fetches the partition again",
                        describe_topic(name.rsplit_once('-').map_or(&name, |(topic, _)| topic)),
                    ),
                    self.offline(
                        "and only if no other replica exists, restore the partition directory BACKUP before the next startup",
                        format!("cp -aT \"${{BACKUP:?}}\" {}", quoted(path)),
                    ),
                ]
            }
        }
    }

    /// Names the copy of a partition that ends earlier, as the rest of a sentence. Returns `None` if either copy is
    /// damaged, because damage can make a copy seem shorter than it is.
    fn earlier_copy(&self, one: &Path, other: &Path) -> Option<String> {
        let intact = |path: &Path| {
            let report = self.files.partitions.iter().find(|report| report.path == path);
            report.filter(|report| !report.findings.iter().any(is_log_damaged))
        };
        let mut copies = [intact(one)?, intact(other)?];
        copies.cold_sort_by_key(|copy| copy.log_end_offset);
        let [earlier, later] = copies;
        (earlier.log_end_offset < later.log_end_offset).then(|| {
            format!(
                ", which is {}: it ends at offset {}, and the other at {}",
                quoted(&earlier.path),
                earlier.log_end_offset,
                later.log_end_offset
            )
        })
    }

    /// The repair of a log whose records are corrupt or missing, which depends on whether another replica has them.
    fn for_damaged_log(&self, report: &PartitionReport) -> Vec<Step> {
        let partition = quoted(&report.path);
        let is_damaged = |replica: &PartitionReport| replica.findings.iter().any(is_log_damaged);
        let is_every_replica_damaged = self.replicas.len() > 1 && self.replicas.iter().all(is_damaged);
        let is_broker = self.origin == Origin::Broker;
        let has_no_intact_replica =
            !is_broker || self.inputs.is_only_replica(&partition_dir(report)) || is_every_replica_damaged;

        if has_no_intact_replica && is_broker && report.topic_partition.topic == CONSUMER_OFFSETS_TOPIC {
            // The offsets that are still readable are newer than those of any backup.
            return vec![
                Step::with_command(
                    "no intact replica is known; save the offsets that are still readable",
                    format!("{} > offsets.csv", export_offsets(&report.path).arg("--lenient")),
                ),
                Step::new("then follow \"Repair the partition\" in the runbook, which commits them again"),
            ];
        }

        if has_no_intact_replica {
            let name = &report.topic_partition;
            let dump = CommandLine::new("dump").arg("--print-data-log").option("--format", "ndjson");
            let file = quoted(Path::new(&format!("{name}.ndjson")));
            let mut steps = vec![
                self.offline(
                    "replace the partition with the partition directory BACKUP, since no intact replica is known; the \
                     next startup serves the backup's records, and newer ones stay in the directory that is moved away",
                    format!(
                        "test -d \"${{BACKUP:?}}\" && {} && cp -aT \"$BACKUP\" {partition}",
                        self.move_out(&partition)
                    ),
                ),
                Step::with_command(
                    "without a backup, delete nothing; save the records that are still readable, with their bytes in base64",
                    format!("{dump} {partition}/*.log > {file}"),
                ),
            ];
            let has_consumers = is_broker && Coordinator::of_topic(&name.topic).is_none();
            if has_consumers && report.findings.iter().any(is_bad_batch) {
                steps.push(Step::with_command(
                    "if the broker runs and a GROUP is stuck at a bad batch, stop that group, and move it to the next \
                     readable offset, which is named above",
                    commits::reset_command("\"${GROUP:?}\"", name, "\"${NEXT_OFFSET:?}\""),
                ));
            }
            return steps;
        }
        vec![
            Step::with_command(
                "stop this broker, and confirm that another one leads the partition and that this one is in neither Isr \
                 nor Elr; otherwise this may be the only complete replica, so restore it from a backup instead",
                describe_topic(&report.topic_partition.topic),
            ),
            Step::with_command(
                "then move this replica away; after startup the broker fetches it again, and is done when it is back in Isr",
                self.move_out(&partition),
            ),
        ]
    }

    fn has_several_topic_ids(&self) -> bool {
        let partitions = self.replicas.iter().map(partition_dir);
        let ids = partitions.filter_map(|one| Assignments::topic_id(self.inputs.dir_of(&one)?, &one));
        ids.cold_collect::<BTreeSet<_>>().len() > 1
    }

    /// A step that needs the directory's writer to be stopped. Its text reads "with the broker stopped, ACTION", so an
    /// action that starts with "and" adds a second condition.
    fn offline(&self, action: &str, command: String) -> Step {
        let condition = match self.origin {
            Origin::Broker => "with the broker stopped",
            Origin::Server => "on a single node after a clean shutdown",
            Origin::Logs => "with the logs closed",
            _ => "with the store closed",
        };
        Step::with_command(format!("{condition}, {action}"), command)
    }

    /// Builds an [offline](Self::offline) step that moves `path` out of the log directory.
    fn move_away(&self, action: &str, path: &Path) -> Step {
        self.offline(action, self.move_out(&quoted(path)))
    }

    /// The command that moves `source` into a new directory beside the log directory. It cannot stay inside, because an
    /// unknown directory there stops a broker.
    fn move_out(&self, source: &str) -> String {
        let root = self.dir.root();
        format!("mv {source} \"$(mktemp -d -p {})\"", quoted(root.parent().unwrap_or(root)))
    }
}

/// Whether a finding is about a batch at which a consumer stops.
fn is_bad_batch(finding: &Finding) -> bool {
    let is_in_segment = finding.path.extension().is_some_and(|suffix| suffix == "log");
    is_in_segment
        && matches!(finding.kind, Kind::Crc(_) | Kind::Frame(_) | Kind::Records(_) | Kind::Record(_))
}

/// If a finding is about a bad batch, the offset at which a consumer can continue.
pub(super) fn next_offset(finding: &Finding) -> Option<Offset> {
    offset_after_damage(&finding.path, finding.position.filter(|_| is_bad_batch(finding))?)
}

/// Whether a finding is about bytes after the last batch of a closed segment. That is so if the next segment starts at
/// the finding's offset, and then no record is missing.
fn is_after_last_batch(finding: &Finding) -> bool {
    let (Kind::Frame(_), Some(offset)) = (&finding.kind, finding.offset) else { return false };
    let next = finding.path.with_file_name(format!("{:020}.log", offset.0));
    next != finding.path && next.exists()
}

/// Whether recovering the whole directory could truncate a log at a corrupt batch, and so lose the records after it.
fn has_damaged_log(files: &VerifyReport, dir: &LogDir) -> bool {
    files.all_findings().any(|finding| finding.path.starts_with(dir.root()) && is_log_damaged(finding))
}

/// The offset index of the segment that a file belongs to.
fn offset_index(file: &Path) -> PathBuf {
    match file.extension() {
        Some(state) if state == "swap" => file.with_extension("").with_extension("index.swap"),
        _ => file.with_extension("index"),
    }
}

/// The command that exports a partition's committed offsets as CSV.
fn export_offsets(partition: &Path) -> CommandLine {
    CommandLine::new("offsets").path(partition).option("--format", "csv")
}

/// The command that shows a topic's id, leaders and replicas.
fn describe_topic(topic: &str) -> String {
    format!("kafka-topics.sh --bootstrap-server HOST:PORT --describe --topic {}", shell_word(topic.as_ref()))
}

/// A path as one word of a shell command.
fn quoted(path: &Path) -> String {
    shell_word(path.as_os_str())
}
