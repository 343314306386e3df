//! A coordinator's log whose first records were deleted.
//!
//! Compaction never moves the log start offset, so one above 0 means that retention has run. Retention deletes live records
//! too. A coordinator goes on serving them from memory, and loses them at its next load.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use redrive::internals::ColdCollect;

use super::memory::Comparison;
use super::topic::Facts;
use crate::cluster::Client;
use crate::commands::find_hanging::{Connection, Step};
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::output::console::Console;
use crate::output::row::ranges;
use crate::output::shell::shell_word;
use crate::output::text::{counted, cut, is_hostile};

/// The groups or ids that a sentence names.
const EXAMPLES_MAX: usize = 3;
/// A command for more groups than this selects them all.
const NAMED_GROUPS_MAX: usize = 20;
const NAME_CHARS_MAX: usize = 80;

#[derive(Debug)]
pub(crate) struct LostStart {
    of: Coordinator,
    /// The log start offset of each partition that has lost records. It is not empty.
    starts: BTreeMap<i32, i64>,
    memory: Memory,
    /// Whether the topic is known to be safe from further deletions.
    is_only_compacted: bool,
}

/// What the coordinators hold, compared with their log.
#[derive(Debug)]
enum Memory {
    /// Everything is in the log too.
    Saved,
    Unsaved {
        /// The number of offsets or ids that the log lacks.
        keys: u64,
        /// Their groups, or the ids.
        names: BTreeSet<String>,
    },
    /// The reason why they could not be compared.
    Unknown(String),
}

impl LostStart {
    /// From files alone. `None` if every log starts at 0.
    pub(crate) fn find(of: Coordinator, facts: &Facts) -> Option<Self> {
        let starts = facts.partitions.iter().map(|(number, partition)| (*number, partition.log_start_offset));
        let starts: BTreeMap<_, _> = starts.filter(|(_, start)| *start > 0).cold_collect();
        (!starts.is_empty()).then(|| Self {
            of,
            starts,
            memory: Memory::Unknown("only the running cluster can show that".to_owned()),
            is_only_compacted: facts.settings.policy() == Some("compact"),
        })
    }

    /// Compares the coordinators' memory with their log, which it copies to the temporary mirror in `mirror`. If there are
    /// `groups`, only they are compared, and only their partitions may be among the facts.
    pub(crate) fn compare(
        &mut self,
        client: &Client,
        mirror: &Path,
        groups: &[String],
        console: &mut Console,
    ) -> Result<(), Failure> {
        let partitions = self.starts.keys().copied().cold_collect();
        self.memory = match (Comparison { client, of: self.of, partitions, groups }).run(mirror, console) {
            Ok(keys) if keys.is_empty() => Memory::Saved,
            Ok(keys) => Memory::Unsaved {
                keys: keys.len() as u64,
                names: keys.into_iter().map(|key| key.name).cold_collect(),
            },
            Err(_) if client.cancel.is_cancelled() => return Err(Failure::Interrupted),
            Err(failure) => {
                Memory::Unknown(format!("the coordinators could not be compared with the log: {failure}"))
            }
        };
        Ok(())
    }

    /// Whether the next load may lose something.
    pub(crate) fn is_at_risk(&self) -> bool {
        !matches!(self.memory, Memory::Saved)
    }

    /// The lowest number of a partition that has lost records.
    pub(crate) fn first_partition(&self) -> i32 {
        *self.starts.keys().next().expect("some partition has lost its start")
    }

    /// The evidence and its consequence, as sentences.
    pub(crate) fn describe(&self) -> String {
        let first = self.first_partition();
        let topic = self.of.topic();
        let place = match self.starts.len() {
            1 => format!("{topic}-{first}, which begins at offset {}", self.starts[&first]),
            _ => format!(
                "partitions {} of {topic}",
                cut(&ranges(&self.starts.keys().copied().cold_collect()), 80)
            ),
        };
        let state = self.of.state_noun();
        let consequence = match &self.memory {
            Memory::Saved => format!("The log has all the {state} that the coordinators hold now."),
            Memory::Unknown(reason) => {
                format!(
                    "Some {state} may exist only in a coordinator's memory, and its next load loses them; {reason}."
                )
            }
            Memory::Unsaved { keys, names } => {
                let examples: Vec<_> =
                    names.iter().take(EXAMPLES_MAX).map(|name| cut(name, NAME_CHARS_MAX)).collect();
                let others = if names.len() > EXAMPLES_MAX { " and others" } else { "" };
                let unsaved = match self.of {
                    Coordinator::Transaction => counted(*keys, "transactional id"),
                    Coordinator::Group => {
                        format!("{} of {}", counted(*keys, "offset"), counted(names.len() as u64, "group"))
                    }
                };
                format!(
                    "The next load loses what exists only in a coordinator's memory: {unsaved} ({}{others}).",
                    examples.join(", ")
                )
            }
        };
        format!("Retention has deleted the start of {place}. {consequence}")
    }

    /// The steps that write the coordinators' state to the log again. They must precede any restart or leader change.
    pub(crate) fn steps(&self, connection: &Connection) -> Vec<Step> {
        let mut steps = Vec::new();
        if !self.is_only_compacted {
            steps.push(connection.stop_retention(self.of.topic()));
        }
        let kafka = connection.kafka();
        match self.of {
            Coordinator::Transaction => steps.extend([
                Step::run(
                    "save the list of ids that the coordinators hold",
                    format!("kafka-transactions.sh {kafka} list > transactional-ids.txt"),
                ),
                Step::new(
                    "have each idle producer commit a transaction or restart, which writes its id to the log again",
                ),
            ]),
            Coordinator::Group => {
                let tool = format!("kafka-consumer-groups.sh {kafka} {}", self.group_options());
                steps.extend([
                    Step::run("save the offsets that the coordinators hold", format!("{tool} --describe > offsets.txt")),
                    Step::run(
                        "stop the groups' consumers, because Kafka skips a group with members, and commit the same offsets again",
                        format!("{tool} --reset-offsets --all-topics --to-current --execute"),
                    ),
                ]);
            }
        }
        steps.push(Step::run(
            "restart a broker only once this finds that the log has everything",
            connection.redrive("profile").option("--coordinator", self.of.name()),
        ));
        steps
    }

    fn group_options(&self) -> String {
        match &self.memory {
            Memory::Unsaved { names, .. }
                if names.len() <= NAMED_GROUPS_MAX && !names.iter().any(|name| name.contains(is_hostile)) =>
            {
                let options = names.iter().map(|name| format!("--group={}", shell_word(name.as_ref())));
                options.collect::<Vec<_>>().join(" ")
            }
            _ => "--all-groups".to_owned(),
        }
    }
}
