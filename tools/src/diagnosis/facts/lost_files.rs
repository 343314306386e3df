//! Advice for a coordinator's log whose segment files were deleted or shortened by hand, usually to free a disk.
//!
//! A running broker keeps its files open, and a coordinator answers from memory. So every check through the cluster
//! passes until the broker stops, and then the state is gone. The advice therefore has steps that save the state before
//! the broker stops, and steps that restore it afterwards.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use redrive::internals::ColdCollect;
use redrive::log_dir::files::layout::LEADER_EPOCHS;
use redrive::log_dir::{LogDir, PartitionDir};
use redrive::segment::SegmentFileKind;
use redrive::types::Offset;

use super::commit_again::{self, ALL_GROUPS};
use crate::diagnosis::connection::Connection;
use crate::diagnosis::step::Step;
use crate::input::coordinator::Coordinator;
use crate::input::load::shown_path;
use crate::input::partition::segment_path;
use crate::output::row::ranges;
use crate::output::shell::CommandLine;
use crate::output::text::cut;

/// Runs the command that follows with a `--group` for each line of `groups.txt`.
const EACH_GROUP: &str = r"sed 's/^/--group=/' groups.txt | tr '\n' '\0' | xargs -0 -r";
const RESTART: &str = "restart the broker, once the state of both coordinators is saved. If a broker with intact files leads \
                       these partitions while this one is stopped and in neither Isr nor Elr, move them out of the log \
                       directory, so that it fetches them again";

/// A sign that the files of a replica lack records.
#[derive(Clone, Debug)]
pub(crate) struct FileLoss {
    partition: i32,
    /// The log directory.
    root: PathBuf,
    /// Whether a broker is running on that directory.
    is_running: bool,
    /// The file that shows the loss.
    evidence: PathBuf,
    /// Whether the records were in files that no longer exist. A running broker can still read those, but not a file
    /// that was shortened or overwritten.
    pub(crate) is_deleted: bool,
}

impl FileLoss {
    /// A loss of records, starting at offset `start`. The file `evidence` shows that they existed.
    pub(crate) fn missing(dir: &LogDir, partition: &PartitionDir, start: Offset, evidence: &Path) -> Self {
        // No file was deleted if the segment still exists. That is so if the evidence is an index whose log file is
        // there, or if there is a log file whose base offset is `start`.
        let is_index = evidence.extension().is_some_and(|suffix| suffix == "index" || suffix == "timeindex");
        let is_shortened = is_index && evidence.with_extension("log").exists();
        let is_emptied = segment_path(&partition.path, start, SegmentFileKind::Log).exists();
        Self { is_deleted: !is_shortened && !is_emptied, ..Self::corrupt(dir, partition, evidence) }
    }

    /// A loss of records because the file `evidence` is corrupt.
    pub(crate) fn corrupt(dir: &LogDir, partition: &PartitionDir, evidence: &Path) -> Self {
        Self {
            partition: partition.topic_partition.partition,
            root: dir.root().to_owned(),
            is_running: dir.is_held(),
            evidence: evidence.to_owned(),
            is_deleted: false,
        }
    }
}

/// The losses in one coordinator's topic.
#[derive(Debug)]
pub(crate) struct LostFiles {
    of: Coordinator,
    pub(super) partitions: BTreeSet<i32>,
    /// Their log directories.
    roots: BTreeSet<PathBuf>,
    /// The evidence of the first loss.
    evidence: PathBuf,
    /// Whether a broker is running on one of the directories.
    is_running: bool,
    /// Whether every loss [is of deleted files](FileLoss::is_deleted).
    pub(crate) is_only_deleted: bool,
}

impl LostFiles {
    /// `None` if there is no loss.
    pub(crate) fn new(of: Coordinator, losses: &[FileLoss]) -> Option<Self> {
        Some(Self {
            of,
            partitions: losses.iter().map(|loss| loss.partition).cold_collect(),
            roots: losses.iter().map(|loss| loss.root.clone()).cold_collect(),
            evidence: losses.first()?.evidence.clone(),
            is_running: losses.iter().any(|loss| loss.is_running),
            is_only_deleted: losses.iter().all(|loss| loss.is_deleted),
        })
    }

    /// The evidence and its consequence, as sentences.
    pub(super) fn describe(&self) -> String {
        let topic = self.of.topic();
        // For example: "__consumer_offsets-3, as FILE shows", or "partitions 3-5 of __consumer_offsets, as FILE shows".
        let mut place = match self.partitions.len() {
            1 => format!("{topic}-{}", ranges(&self.partitions)),
            _ => format!("partitions {} of {topic}", cut(&ranges(&self.partitions), 80)),
        };
        place += &format!(", as {} shows", shown_path(&self.evidence));
        if self.evidence.ends_with(LEADER_EPOCHS) {
            place += " (unless Kafka deleted them just before a restart)";
        }

        let state = self.of.state_noun();
        let consequence = match self.is_running {
            true => format!(
                "The broker still serves their {state}, from open files or from memory, and loses them when it stops. A \
                 live profile and the gates cannot see this loss."
            ),
            false => format!("A broker that loads these files lacks some {state}."),
        };
        format!("Segment files are missing or too short in {place}. {consequence}")
    }

    /// The steps of the advice. If a running broker has lost only whole files, they save and restore the state. In all
    /// other cases, they end by referring the user to the remedy that `redrive verify` prints.
    pub(crate) fn steps(&self, connection: &Connection) -> Vec<Step> {
        let verify = CommandLine::new("verify").paths(&self.roots);
        if !self.is_running {
            return vec![Step::with_command(
                "before you start the broker, apply the remedy that this prints",
                verify,
            )];
        }

        let mut steps = self.save_steps(connection);
        if self.is_only_deleted {
            steps.push(Step::new(RESTART));
            steps.extend(self.restore_steps(connection));
        } else {
            steps.push(Step::with_command(
                "then go on with the remedy that this prints, and restart only as part of it",
                verify,
            ));
        }
        steps
    }

    /// The steps that save what a running coordinator holds, before its broker stops.
    pub(crate) fn save_steps(&self, connection: &Connection) -> Vec<Step> {
        match self.of {
            Coordinator::Transaction => vec![
                Step::with_command(
                    "restart no broker yet; save the list of ids that the coordinators hold",
                    format!("kafka-transactions.sh {} list > transactional-ids.txt", connection.kafka()),
                ),
                Step::new(
                    "stop the transactional producers, and repeat that list until no id is Ongoing, PrepareCommit or \
                     PrepareAbort: a transaction whose id is lost hangs, and can only be aborted",
                ),
            ],
            // A shortened or overwritten file cannot be read, so only the coordinators' memory has the offsets.
            Coordinator::Group if !self.is_only_deleted => {
                let consumer_groups = Some(ALL_GROUPS);
                let streams_groups = Some(ALL_GROUPS);
                commit_again::steps(connection.kafka(), consumer_groups, streams_groups)
            }
            Coordinator::Group => {
                let export = connection.redrive("offsets");
                let save =
                    format!("{export} --list-groups > groups.txt && {export} --format csv > offsets.csv");
                vec![
                    Step::with_command(
                        "restart no broker yet; save the offsets from the cluster, which still reads the files",
                        &save,
                    ),
                    Step::with_command(
                        "stop the consumers of every group in groups.txt, save their last commits, and go on only if \
                         that succeeds",
                        save,
                    ),
                ]
            }
        }
    }

    /// The steps after the restart, which bring back what [`Self::save_steps`] have saved.
    fn restore_steps(&self, connection: &Connection) -> Vec<Step> {
        let wait_for_load = connection
            .redrive("probe")
            .option("--coordinator", self.of.name())
            .option("--wait-for", "serving");
        match self.of {
            Coordinator::Transaction => vec![
                Step::with_command(
                    "wait for the load, then start the producers, which registers their ids again",
                    wait_for_load,
                ),
                Step::with_command(
                    "check that no transaction was left open",
                    connection.redrive("find-hanging"),
                ),
            ],
            Coordinator::Group => vec![
                Step::with_command(
                    "wait for the load, and commit the saved offsets again; that drops their leader epochs and metadata",
                    format!(
                        "{wait_for_load} && {EACH_GROUP} kafka-consumer-groups.sh {} --reset-offsets --from-file offsets.csv --execute",
                        connection.kafka()
                    ),
                ),
                Step::with_command(
                    "start the consumers once this prints no row, because Kafka's tool can fail with exit code 0",
                    format!("{} --format csv | grep -vxFf - offsets.csv", connection.redrive("offsets")),
                ),
            ],
        }
    }
}
