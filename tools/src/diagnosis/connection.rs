//! Builds the commands with which a user acts on a live cluster, for the steps that several commands print.

use redrive::types::{Offset, TopicPartition};

use super::step::Step;
use crate::cluster::{Client, ClusterFlags};
use crate::output::shell::{CommandLine, shell_option, shell_word};

/// The precondition and effect of Kafka's abort command.
const ABORT_TERMS: &str = "needs ALTER on the cluster; takes effect once the marker is replicated";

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
        let config =
            flags.command_config.as_ref().map(|path| format!(" {}", shell_option("--command-config", path)));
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

    pub(crate) fn abort(&self, action: &str, name: &TopicPartition, start: Offset) -> Step {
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

    pub(crate) fn find_hanging(&self, name: &TopicPartition) -> String {
        format!("{} {}", self.redrive("find-hanging"), selection(name))
    }
}

/// The options that select a partition, for redrive and for Kafka's tools.
fn selection(name: &TopicPartition) -> String {
    format!("{} --partition {}", shell_option("--topic", &name.topic), name.partition)
}
