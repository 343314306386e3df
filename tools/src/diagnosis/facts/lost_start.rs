//! Finds out whether a coordinator's log has lost its first records, what that endangers, and how to save the state.
//!
//! Compaction never moves the log start offset, so one above 0 means that retention has run. Retention deletes live
//! records too. A coordinator goes on serving them from memory, and loses them at its next load. Each broker runs
//! retention on its own timer, and a leader never learns that a follower has deleted more.
//!
//! A committed offset or a transactional id is unsaved if a coordinator holds it, but a replica of the log lacks it.
//!
//! Files that were [deleted by hand](LostFiles) put the state at the same risk, but need other steps.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use redrive::internals::ColdCollect;

use super::commit_again::{self, ALL_GROUPS};
use super::lost_files::LostFiles;
use super::memory::{Comparison, Keys, Kind};
use super::topic::{Facts, broker_names};
use crate::cluster::Client;
use crate::diagnosis::connection::Connection;
use crate::diagnosis::step::Step;
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::output::console::Console;
use crate::output::row::ranges;
use crate::output::shell::shell_word;
use crate::output::text::{counted, cut, duration, examples, is_hostile};

/// A command for more groups than this selects them all.
const NAMED_GROUPS_MAX: usize = 20;
const NAME_CHARS_MAX: usize = 80;

/// The option of the checks that fail if a load may lose state.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct LossFlags {
    /// Accept that a load loses the transactional ids with this prefix; repeat it for several
    ///
    /// For ids that retention has deleted from the log and that no producer will use again, such as those of old Flink
    /// checkpoints. An id with an open transaction is never accepted.
    #[arg(long, value_name = "PREFIX", requires = "bootstrap_server", hide_short_help = true)]
    accept_lost_ids: Vec<String>,
}

/// The records that a coordinator's log has lost, and what that means for its next load.
#[derive(Debug)]
pub(crate) struct LostStart {
    of: Coordinator,
    /// The partitions from which retention has deleted records on any replica, each with the highest log start offset
    /// of its replicas. It is empty only if there are lost `files`.
    starts: BTreeMap<i32, i64>,
    /// The segment files that were deleted or shortened by hand. Only log directories show these.
    files: Option<LostFiles>,
    /// The brokers that have lost more of a partition than another replica.
    shorter_on: BTreeSet<i32>,
    memory: Memory,
    /// The values of `--accept-lost-ids`.
    accepted_prefixes: Vec<String>,
    /// The number of unsaved ids that those prefixes cover.
    accepted_ids: u64,
    /// The brokers' `transactional.id.expiration.ms`, if it is known.
    id_expiration: Option<Duration>,
    /// Whether the topic is known to be safe from further deletions.
    is_only_compacted: bool,
}

/// What the coordinators hold, compared with their log.
#[derive(Debug)]
enum Memory {
    /// Every replica has all that the coordinators hold, apart from the ids whose loss the user accepts.
    Saved,
    /// The offsets or ids that a replica lacks.
    Unsaved(Keys),
    /// The reason why they could not be compared.
    Unknown(String),
}

impl LostStart {
    /// Finds the losses in `facts`, without asking the coordinators what they hold. Returns `None` if every log starts
    /// at 0 and has lost no file.
    pub(crate) fn find(of: Coordinator, facts: &Facts) -> Option<Self> {
        let mut starts = BTreeMap::new();
        let mut shorter_on = BTreeSet::new();
        for (number, partition) in facts.partitions.iter().filter(|(_, one)| one.highest_log_start() > 0) {
            starts.insert(*number, partition.highest_log_start());
            if let Some(lowest) = partition.log_starts.values().min() {
                let shorter = partition.log_starts.iter().filter(|(_, start)| *start > lowest);
                shorter_on.extend(shorter.filter_map(|(broker, _)| *broker));
            }
        }
        let losses: Vec<_> =
            facts.partitions.values().flat_map(|partition| &partition.file_losses).cloned().collect();
        let files = LostFiles::new(of, &losses);

        (!starts.is_empty() || files.is_some()).then(|| Self {
            of,
            starts,
            files,
            shorter_on,
            memory: Memory::Unknown("only the running cluster can show that".to_owned()),
            accepted_prefixes: Vec::new(),
            accepted_ids: 0,
            id_expiration: facts.settings.id_expiration(),
            is_only_compacted: facts.settings.is_only_compacted(),
        })
    }

    /// Compares the coordinators' memory with their log, which it copies to the temporary directory `mirror`.
    ///
    /// An empty `groups` compares everything. Otherwise only those groups are compared, and the caller must have passed
    /// only their partitions to `find`.
    pub(crate) fn compare(
        &mut self,
        client: &Client,
        mirror: &Path,
        groups: &[String],
        console: &mut Console,
    ) -> Result<(), Failure> {
        let comparison = Comparison { client, of: self.of, starts: &self.starts, groups };
        self.memory = match comparison.run(mirror, console) {
            Ok(keys) if keys.is_empty() => Memory::Saved,
            Ok(keys) => Memory::Unsaved(keys),
            Err(_) if client.cancel.is_cancelled() => return Err(Failure::Interrupted),
            Err(failure) => {
                Memory::Unknown(format!("the coordinators could not be compared with the log: {failure}"))
            }
        };
        Ok(())
    }

    /// Removes from the result of the comparison the ids whose loss the user accepts.
    pub(crate) fn accept(&mut self, flags: &LossFlags) {
        self.accepted_prefixes.clone_from(&flags.accept_lost_ids);
        let Memory::Unsaved(keys) = &mut self.memory else { return };
        let has_prefix = |id: &str| flags.accept_lost_ids.iter().any(|prefix| id.starts_with(prefix));
        let before = keys.len();
        keys.retain(|key, kind| {
            let is_accepted = *kind == Kind::IdleId && has_prefix(&key.name);
            !is_accepted
        });
        self.accepted_ids = (before - keys.len()) as u64;
        if keys.is_empty() {
            self.memory = Memory::Saved;
        }
    }

    /// Whether retention has deleted records from a replica of this partition.
    pub(crate) fn has(&self, partition: i32) -> bool {
        self.starts.contains_key(&partition)
    }

    /// Whether the next load loses nothing, not even an accepted id.
    pub(crate) fn is_saved(&self) -> bool {
        !self.is_at_risk() && self.accepted_ids == 0
    }

    /// Whether the next load may lose something that the user has not accepted.
    pub(crate) fn is_at_risk(&self) -> bool {
        !matches!(self.memory, Memory::Saved)
    }

    /// The lowest number of a partition that has lost records.
    pub(crate) fn first_partition(&self) -> i32 {
        let with_lost_files = self.files.iter().flat_map(|files| &files.partitions);
        *self.starts.keys().chain(with_lost_files).min().expect("some partition has lost records")
    }

    pub(crate) fn title(&self) -> &'static str {
        if self.files.is_some() { "The log has lost segment files" } else { "The log has lost its start" }
    }

    /// The sentence to read before the [steps](Self::steps).
    pub(crate) fn caution(&self) -> &'static str {
        match self.files {
            Some(_) => "Restart no broker, and move no leader, before a step says so.",
            None => "Restart no broker, and move no leader, until the last step passes.",
        }
    }

    /// When the [steps](Self::steps) take effect, as sentences.
    pub(crate) fn effect(&self) -> &'static str {
        match self.files {
            Some(_) => "The state is saved at once, and is back in the log after the last step.",
            None => {
                "At once. The log start offset stays above 0, so from now on only a live cluster passes this check."
            }
        }
    }

    /// The evidence and its consequence, as sentences.
    pub(crate) fn describe(&self) -> String {
        match &self.files {
            Some(files) if self.starts.is_empty() => files.describe(),
            Some(files) => format!("{} {}", files.describe(), self.describe_retention()),
            None => self.describe_retention(),
        }
    }

    /// For example: "Retention has deleted the start of __consumer_offsets-3, which begins at offset 90. The next load
    /// loses what exists only in a coordinator's memory: 5 offsets of 2 groups (billing, search)."
    fn describe_retention(&self) -> String {
        let first = *self.starts.keys().next().expect("retention has deleted records");
        let topic = self.of.topic();
        let mut place = match self.starts.len() {
            1 => format!("{topic}-{first}, which begins at offset {}", self.starts[&first]),
            _ => format!(
                "partitions {} of {topic}",
                cut(&ranges(&self.starts.keys().copied().cold_collect()), 80)
            ),
        };
        let mut loss = "The next load loses what exists only in a coordinator's memory";
        if !self.shorter_on.is_empty() {
            place += &format!(" on {}", broker_names(&self.shorter_on));
            loss = "A failover or restart can lose what only the coordinator or another replica has";
        }

        let state = self.of.state_noun();
        let consequence = match &self.memory {
            Memory::Saved if self.accepted_ids > 0 => format!(
                "A load loses only the {} that --accept-lost-ids covers.",
                counted(self.accepted_ids, "transactional id")
            ),
            Memory::Saved => format!("The log has all the {state} that the coordinators hold now."),
            Memory::Unknown(reason) => {
                format!(
                    "Some {state} may exist only in a coordinator's memory, and its next load loses them; {reason}."
                )
            }
            Memory::Unsaved(keys) => {
                let names: BTreeSet<_> = keys.keys().map(|key| &key.name).cold_collect();
                let examples = examples(names.iter().map(|name| cut(name, NAME_CHARS_MAX)));
                let unsaved = match self.of {
                    Coordinator::Transaction => counted(keys.len() as u64, "transactional id"),
                    Coordinator::Group => {
                        format!(
                            "{} of {}",
                            counted(keys.len() as u64, "offset"),
                            counted(names.len() as u64, "group")
                        )
                    }
                };
                format!("{loss}: {unsaved} ({examples}).")
            }
        };
        format!("Retention has deleted the start of {place}. {consequence}")
    }

    /// The steps that write the coordinators' state to the log again. They must precede any restart or leader change.
    pub(crate) fn steps(&self, connection: &Connection) -> Vec<Step> {
        let mut steps = Vec::new();
        if !self.starts.is_empty() {
            if !self.is_only_compacted {
                steps.push(connection.stop_retention(self.of.topic()));
            }
            match self.of {
                Coordinator::Transaction => steps.extend(self.save_ids(connection.kafka())),
                Coordinator::Group => steps.extend(commit_again::steps(
                    connection.kafka(),
                    self.group_options(Kind::ConsumerOffset).as_deref(),
                    self.group_options(Kind::StreamsOffset).as_deref(),
                )),
            }
        }

        // With lost files, leave out the final check below. It asks the live cluster, which cannot see lost files, so
        // it would always pass.
        if let Some(files) = &self.files {
            steps.extend(files.steps(connection));
            return steps;
        }

        // A restart loads both logs, so the check names no coordinator.
        let mut check = connection.redrive("profile");
        for prefix in &self.accepted_prefixes {
            check = check.option("--accept-lost-ids", prefix);
        }
        steps.push(Step::with_command(
            "restart a broker only once this check of both coordinators passes",
            check,
        ));
        steps
    }

    fn save_ids(&self, kafka: &str) -> [Step; 3] {
        let expiration = self.id_expiration.map_or_else(|| "by default 7 days".to_owned(), duration);
        [
            Step::with_command(
                "save the list of ids that the coordinators hold",
                format!("kafka-transactions.sh {kafka} list > transactional-ids.txt"),
            ),
            Step::new(
                "have each idle producer commit a transaction or restart, which writes its id to the log again",
            ),
            Step::new(format!(
                "if no producer or savepoint needs the other ids, as with old Flink checkpoints, accept their loss: add \
                 --accept-lost-ids PREFIX to profile and probe. Or wait until they expire, {expiration} after their last \
                 use (transactional.id.expiration.ms)"
            )),
        ]
    }

    /// The options that select the groups with unsaved offsets of one kind. `None` if it is known that there are none.
    fn group_options(&self, wanted: Kind) -> Option<String> {
        let Memory::Unsaved(keys) = &self.memory else { return Some(ALL_GROUPS.to_owned()) };
        let names: BTreeSet<_> =
            keys.iter().filter(|(_, kind)| **kind == wanted).map(|(key, _)| &key.name).cold_collect();
        // A name with control or invisible characters cannot be printed in a command, so all groups are selected then.
        if names.len() > NAMED_GROUPS_MAX || names.iter().any(|name| name.contains(is_hostile)) {
            return Some(ALL_GROUPS.to_owned());
        }
        let options: Vec<_> =
            names.iter().map(|name| format!("--group={}", shell_word(name.as_ref()))).collect();
        (!options.is_empty()).then(|| options.join(" "))
    }
}
