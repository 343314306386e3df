//! Tells the user what to do about an open transaction, as steps with commands to paste.
//!
//! A transaction is *hanging* if no coordinator will complete it, and *late* if its coordinator should have completed
//! it by now. It is *undecided* if the inputs do not show whether it hangs, and *long-running* if it is old but within
//! its timeout.

use std::path::Path;

use redrive::inspect::{Diagnosis, Verdict, assigned_replicas};
use redrive::internals::is_replicated_by_servers;
use redrive::log_dir::LogDir;
use redrive::transaction_log::{TRANSACTION_STATE_TOPIC, decode_utf8};
use redrive::types::{Offset, TopicPartition};

use super::report::{FindingKind, TransactionFinding};
use super::step::Step;
use crate::cluster::{Client, ClusterFlags};
use crate::output::shell::{CommandLine, shell_word};
use crate::output::text::{counted, cut};

/// The precondition and effect of Kafka's abort command.
const ABORT_TERMS: &str = "needs ALTER on the cluster; takes effect once the marker is replicated";
const CHECK_COORDINATOR: &str =
    "do not abort it; check that its coordinator is running, and review its history";

/// The options with which a printed command connects to the cluster.
pub(crate) struct Connection {
    /// The options for `redrive`.
    redrive: String,
    /// The options for Kafka's tools.
    kafka: String,
    /// What the user must do before running Kafka's tools, as a clause that starts with "; ". It may be empty.
    note: &'static str,
}

impl Connection {
    pub(crate) fn new(client: &Client, flags: &ClusterFlags) -> Self {
        let servers = format!("--bootstrap-server {}", shell_word(client.bootstrap.join(",").as_ref()));
        let config = flags.command_config.as_ref().map(|path| {
            // With an equals sign, the path may start with a hyphen.
            let separator = if path.to_string_lossy().starts_with('-') { '=' } else { ' ' };
            format!(" --command-config{separator}{}", shell_word(path.as_os_str()))
        });
        let kafka = format!("{servers}{}", config.unwrap_or_default());
        let redrive = format!("{kafka}{}", flags.token_placeholder());
        match client.is_librdkafka {
            true => Self {
                redrive,
                kafka: format!("{servers} --command-config java.properties"),
                note: "; first write your librdkafka settings to java.properties in Java's form",
            },
            false => Self { kafka, redrive, note: "" },
        }
    }

    /// Placeholders, for advice that comes from log directories.
    pub(crate) fn unknown() -> Self {
        let servers = "--bootstrap-server HOST:PORT".to_owned();
        Self { redrive: servers.clone(), kafka: servers, note: "" }
    }

    fn abort(&self, action: &str, name: &TopicPartition, start: Offset) -> Step {
        Step::with_command(
            format!("{action} ({ABORT_TERMS}{})", self.note),
            format!("kafka-transactions.sh {} abort {} --start-offset {start}", self.kafka, selection(name)),
        )
    }

    /// The options for Kafka's tools.
    pub(crate) fn kafka(&self) -> &str {
        &self.kafka
    }

    /// The step that turns off retention for a coordinator's topic, so that the topic is only compacted.
    pub(crate) fn stop_retention(&self, topic: &str) -> Step {
        let topic = shell_word(topic.as_ref());
        Step::with_command(
            format!("stop the topic's retention{}", self.note),
            format!(
                "kafka-configs.sh {} --alter --topic {topic} --add-config cleanup.policy=compact",
                self.kafka
            ),
        )
    }

    /// The two ways to end a transaction that is within its timeout. Only the application's owner knows which is right.
    pub(crate) fn end_running(&self, id: &str) -> Vec<Step> {
        vec![
            Step::new(
                "if its application has stopped and can be restored, such as a Flink job from its checkpoint, restore it \
                 before the timeout ends: only it can commit these records",
            ),
            Step::with_command(
                format!(
                    "otherwise fence its producer, which aborts it and discards its records in every partition (needs the \
                     tools of Kafka 4.1 or newer{})",
                    self.note
                ),
                format!(
                    "kafka-transactions.sh {} forceTerminateTransaction --transactionalId={}",
                    self.kafka,
                    shell_word(id.as_ref())
                ),
            ),
        ]
    }

    /// Starts a `redrive` command line that connects to the cluster.
    pub(crate) fn redrive(&self, subcommand: &str) -> CommandLine {
        CommandLine::new(&format!("{subcommand} {}", self.redrive))
    }

    fn find_hanging(&self, name: &TopicPartition) -> String {
        format!("{} {}", self.redrive("find-hanging"), selection(name))
    }
}

/// The options that select a partition, for redrive and for Kafka's tools.
fn selection(name: &TopicPartition) -> String {
    let separator = if name.topic.starts_with('-') { '=' } else { ' ' };
    format!("--topic{separator}{} --partition {}", shell_word(name.topic.as_ref()), name.partition)
}

/// The next steps for a transaction that was found on a live cluster.
pub(super) fn live_advice(finding: &TransactionFinding, connection: &Connection) -> Vec<Step> {
    let TransactionFinding { partition, transaction, .. } = finding;
    let history = finding.owner.as_ref().map(|owner| {
        connection.redrive("describe").option("--transactional-id", &*decode_utf8(&owner.id)).arg("--history")
    });
    let loss = "an abort discards its records in this partition, even if the transaction was committed";
    match (finding.kind, history) {
        (FindingKind::Hanging, history) => vec![
            match history {
                Some(history) => Step::with_command(format!("{loss}; first check how it ended"), history),
                None => Step::new(loss),
            },
            connection.abort("to unblock consumers, abort it", partition, transaction.first_offset),
        ],
        (FindingKind::LongRunning, _) => running_advice(finding, connection),
        (FindingKind::Late, Some(history)) => vec![Step::with_command(CHECK_COORDINATOR, history)],
        _ => vec![Step::with_command(
            "do not abort it yet; remove the cause, then check again",
            connection.find_hanging(partition),
        )],
    }
}

/// The next steps for a transaction that is within its timeout.
pub(super) fn running_advice(finding: &TransactionFinding, connection: &Connection) -> Vec<Step> {
    match &finding.owner {
        Some(owner) => connection.end_running(&decode_utf8(&owner.id)),
        None => Vec::new(),
    }
}

/// Describes the loss from an abort, if the transaction is [committed](Diagnosis::committed).
pub(crate) fn commit_warning(open: &Diagnosis) -> Option<String> {
    if !open.committed {
        return None;
    }

    let partition = &open.partition.topic_partition;
    let evidence = if open.is_commit_in_doubt {
        format!(
            "may have been committed, but the part of {partition} that would show this is deleted or unreadable"
        )
    } else {
        format!("was committed, but its marker is missing from {partition}")
    };
    let records = open.records.map_or_else(|| "records".to_owned(), |records| counted(records, "record"));
    Some(format!(
        "this transaction {evidence}: an abort would lose its {records} there for read_committed consumers"
    ))
}

/// The next steps for a hanging, late or undecided transaction that was found in log directories.
pub(crate) fn advice(open: &Diagnosis, dirs: &[LogDir]) -> Vec<Step> {
    let Diagnosis { partition, transaction, .. } = open;
    let name = &partition.topic_partition;
    let has_transaction_log = |dir: &&LogDir| {
        dir.partitions().iter().any(|one| one.topic_partition.topic == TRANSACTION_STATE_TOPIC)
    };
    let mut coordinator_dirs: Vec<_> = dirs.iter().filter(has_transaction_log).map(LogDir::root).collect();
    coordinator_dirs.dedup();
    let connection = Connection::unknown();

    let mut steps = Vec::new();
    if !open.groups.is_empty() {
        let groups: Vec<_> = open.groups.iter().map(|group| cut(group, 100)).collect();
        steps.push(Step::new(format!("it holds up the offsets of consumer group {}", groups.join(", "))));
    }
    if let Some(warning) = commit_warning(open) {
        let first_kept = transaction.first_offset.max(open.offsets.log_start_offset);
        let read = CommandLine::new("read").path(&partition.path).option("--from", first_kept.to_string());
        let filter = format!("grep '\"producerId\":{},'", transaction.producer_id);
        steps.push(Step::new(warning));
        let condition = if open.is_commit_in_doubt { " if it was committed" } else { "" };
        steps.push(Step::with_command(
            format!("first save its records, so that you can produce them again{condition}"),
            format!("{read} --format ndjson | {filter}"),
        ));
    }

    match (&open.verdict, &open.owner) {
        (Verdict::Hanging, _) => {
            let action = match open.committed {
                true => {
                    "only if you accept that loss, unblock consumers by aborting it on the running cluster"
                }
                false => "to unblock consumers and discard its records, abort it on the running cluster",
            };
            steps.push(connection.abort(action, name, transaction.first_offset));
            if let Some(action) = offline_abort_action(open, dirs) {
                steps.push(Step::with_command(action, offline_abort_command(open, &coordinator_dirs)));
            }
        }
        (Verdict::Coordinated, Some(owner)) => {
            let mut describe = CommandLine::new("describe").paths(coordinator_dirs.first());
            for dir in coordinator_dirs.iter().skip(1) {
                describe = describe.option("--log-dir", dir);
            }
            let describe = describe.option("--transactional-id", &*decode_utf8(&owner.id)).arg("--history");
            steps.push(Step::with_command(CHECK_COORDINATOR, describe));
        }
        _ => steps.push(Step::with_command(
            "pass intact log directories of all brokers, copied at the same time, or ask the running cluster",
            connection.find_hanging(name),
        )),
    }
    steps
}

/// A dry run of `redrive abort`. `coordinator_dirs` are the log directories that have a part of the transaction log.
fn offline_abort_command(open: &Diagnosis, coordinator_dirs: &[&Path]) -> CommandLine {
    let Diagnosis { partition, transaction, .. } = open;
    let root = partition.path.parent().unwrap_or(&partition.path);
    let name = &partition.topic_partition;
    let mut abort = CommandLine::new("abort").path(root);
    // A bare word that starts with a hyphen would be taken for an option.
    abort = match name.topic.starts_with('-') {
        true => abort.option("--topic", &*name.topic).option("--partition", name.partition.to_string()),
        false => abort.arg(name.to_string()),
    };
    abort = abort.option("--producer-id", transaction.producer_id.to_string());
    if open.committed {
        abort = abort.arg("--even-if-committed");
    }
    for dir in coordinator_dirs.iter().filter(|dir| **dir != root) {
        abort = abort.option("--coordinator", dir);
    }
    abort.arg("--dry-run")
}

/// The sentence that introduces `redrive abort`, with its preconditions. Returns `None` if that command would refuse,
/// because the partition is in use or has other replicas.
fn offline_abort_action(Diagnosis { partition, .. }: &Diagnosis, dirs: &[LogDir]) -> Option<String> {
    let has_other_copy = dirs
        .iter()
        .flat_map(LogDir::partitions)
        .any(|one| one.topic_partition == partition.topic_partition && one.path != partition.path);
    if has_other_copy {
        return None;
    }
    for dir in dirs.iter().filter(|dir| partition.path.starts_with(dir.root())) {
        // A held directory is one that a running broker or store has locked. If it cannot be determined whether
        // redrive-server replicates the directory, assume that it does.
        if dir.is_held() || is_replicated_by_servers(dir).unwrap_or(true) {
            return None;
        }
    }

    let (replicas, consent) =
        match dirs.iter().find_map(|dir| assigned_replicas(dir, partition).ok()?).as_deref() {
            Some([_]) => ("as it has no other replica", ""),
            Some(_) => return None,
            None => {
                ("only if it has no other replica, which these inputs do not show", " --accept-data-loss")
            }
        };
    Some(format!(
        "or, {replicas}, after a clean shutdown of its broker (--in-place{consent} writes the marker)"
    ))
}
