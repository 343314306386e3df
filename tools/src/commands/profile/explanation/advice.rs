//! The action for each cause of a long load: its steps and commands, its preconditions, and when it takes effect.
//!
//! A step's precondition is passed to `only_if` as a clause. It is printed as "First check that CLAUSE.", and any
//! further one as "Also check that CLAUSE.". A clause can therefore continue with ", and that".
//!
//! The deep tests, which `.ci/deep` runs, apply every action to a real broker. No action lowers `segment.bytes`,
//! because Kafka refuses a batch of tombstones or a follower's fetch that exceeds a segment; see
//! [`Settings::oversized_append`].

use std::time::Duration;

use super::action::{Action, Delay, Step};
use crate::commands::profile::statistics::commits::{ABANDONED_AFTER, OpenCommit};
use crate::commands::profile::statistics::groups::Group;
use crate::commands::profile::statistics::owners::Owners;
use crate::diagnosis::connection::Connection;
use crate::diagnosis::facts::{CLEANER_RATE, LostStart, SEGMENT_BYTES, Settings};
use crate::diagnosis::step;
use crate::input::coordinator::Coordinator;
use crate::output::shell::{CommandLine, shell_word};
use crate::output::text::duration;

/// The values of `segment.ms` to choose from, longest first.
pub(crate) const SEGMENT_MS: [u64; 2] = [600_000, 60_000];
/// `max.compaction.lag.ms` as a multiple of `segment.ms`. It bounds the number of small segments, each of which has
/// memory-mapped indexes.
const SEGMENTS_UNCLEANED_MAX: u64 = 6;
/// The advised `min.cleanable.dirty.ratio`.
const DIRTY_RATIO: f64 = 0.1;
/// The advised rate of a cleaner that is throttled too much.
const CLEANER_BYTES_PER_SECOND: u64 = 50 << 20;
/// The advised `delete.retention.ms`.
const DELETE_RETENTION_MS: u64 = 3_600_000;

/// The command that finds a cleaner's error. Kafka's version decides which of the two files has the message. The cause
/// is on the line after the message.
const CLEANER_ERRORS: &str = "grep -E -A1 'log-cleaner-thread.*(Error|uncleanable)|cleaner.enable = false' server.log* log-cleaner.log*";

// The conditions that several steps have.
const CLEANER_RUNS: &str = "the log cleaner is running on every broker";
const REPLICAS_KEEP_UP: &str = "no replica or mirror is more than an hour behind, or it can miss tombstones and transaction markers, and keep a wrong state";
const COMMITS_IN_TIME: &str = "the commit interval stays well below the producers' transaction.timeout.ms";

/// The end of a sentence about when an action takes effect, as in "Without a restart, once each partition has had…".
const AFTER_ROLL: &str =
    "once each partition has had a write, which rolls its segment, and a compaction pass";
const TOMBSTONES_STAY: &str =
    "Tombstones stay until the first compaction pass after delete.retention.ms, which needs a further write.";

/// Turns a step of another command's remedy, which is a clause, into a sentence.
fn sentence(step: &step::Step) -> Step {
    let mut text = format!("{}.", step.action());
    text[..1].make_ascii_uppercase();
    Step { command: step.command().map(str::to_owned), ..Step::note(text) }
}

/// Adds `caution`, which applies to all steps, to the preconditions of the first step.
fn with_caution(mut steps: Vec<Step>, caution: &str) -> Vec<Step> {
    if let Some(first) = steps.first_mut() {
        first.preconditions.push(caution.to_owned());
    }
    steps
}

/// The records that the advised settings let compaction remove. Each variant includes the ones before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    ClosedSegments,
    ActiveSegment,
    Tombstones,
}

/// Builds the action for each cause, from the facts that its commands need.
#[derive(Clone, Copy)]
pub(crate) struct Advisor<'a> {
    pub(crate) coordinator: Coordinator,
    pub(crate) settings: &'a Settings,
    /// Builds the steps that other redrive commands also print.
    pub(crate) tools: &'a Connection,
    /// The options that connect Kafka's tools to the cluster, quoted.
    pub(crate) connection: &'a str,
    /// The arguments that name the profiled log to redrive, quoted.
    pub(crate) input: &'a str,
    /// Whether `input` has broker directories, which `verify` can check.
    pub(crate) has_directories: bool,
    pub(crate) topic: &'a str,
    /// The value of `segment.ms` to advise.
    pub(crate) segment_ms: u64,
}

impl Advisor<'_> {
    fn redrive(&self, subcommand: &str) -> CommandLine {
        CommandLine::new(&format!("{subcommand} {}", self.input))
    }

    fn alter_topic(&self, settings: &str) -> String {
        let topic = shell_word(self.topic.as_ref());
        format!("kafka-configs.sh {} --alter --topic {topic} --add-config {settings}", self.connection)
    }

    /// The step that sets the topic's compaction settings, with the precondition that the cleaner is running.
    fn compact(&self, reach: Reach) -> Step {
        let step = self.tighten_settings(reach).only_if(CLEANER_RUNS);
        if reach == Reach::Tombstones { step.only_if(REPLICAS_KEEP_UP) } else { step }
    }

    /// Sets the topic's compaction settings, except those that are known to be strict enough.
    fn tighten_settings(&self, reach: Reach) -> Step {
        let limits = [
            (Reach::ClosedSegments, "min.cleanable.dirty.ratio", DIRTY_RATIO),
            (Reach::ActiveSegment, "segment.ms", self.segment_ms as f64),
            (
                Reach::ActiveSegment,
                "max.compaction.lag.ms",
                (self.segment_ms.saturating_mul(SEGMENTS_UNCLEANED_MAX)) as f64,
            ),
            (Reach::Tombstones, "delete.retention.ms", DELETE_RETENTION_MS as f64),
        ];
        // A setting whose current value is unknown is changed too.
        let may_exceed =
            |name: &str, limit: f64| self.settings.topic_max(name).is_none_or(|value| value > limit);
        let mut changes = Vec::new();
        for (needed_from, name, limit) in limits {
            if reach >= needed_from && may_exceed(name, limit) {
                changes.push(format!("{name}={limit}"));
            }
        }
        // Kafka refuses a maximum lag below the minimum, which a broker-wide default may have raised.
        if may_exceed("min.compaction.lag.ms", 0.0) {
            changes.push("min.compaction.lag.ms=0".to_owned());
        }
        if self.settings.policy_without_compaction().is_some()
            || self.settings.policy_with_retention().is_some()
        {
            changes.push("cleanup.policy=compact".to_owned());
        }

        if changes.is_empty() {
            let text = "The topic's compaction settings are already right. If the log does not shrink, look for the \
                        cleaner's errors in each broker's application logs.";
            return Step::with_command(text, CLEANER_ERRORS);
        }
        let text = match reach {
            Reach::ClosedSegments => "Have the cleaner compact the topic sooner.",
            Reach::ActiveSegment => "Have the topic roll and compact its segments sooner.",
            Reach::Tombstones => "Have the topic roll, compact and drop tombstones sooner.",
        };
        Step::with_command(text, self.alter_topic(&changes.join(",")))
    }

    /// The step that has the closed segments compacted.
    ///
    /// A mirror does not show which records are in closed segments, so the result of compacting only those cannot be
    /// predicted. For a mirror, the step therefore also rolls the active segment.
    fn compact_closed(&self) -> Step {
        self.tighten_settings(if self.has_directories { Reach::ClosedSegments } else { Reach::ActiveSegment })
    }

    /// The step that appends `lines` to each broker's configuration file. They override earlier lines, because Kafka
    /// uses the last value of a setting.
    fn configure_brokers(lines: &str) -> Step {
        let text = "Change each broker's configuration, and do a rolling restart. The restart causes the loads that \
                    this report estimates.";
        Step::with_command(text, format!(r"printf '\n%s\n' {lines} >> server.properties"))
    }

    /// The action for state that a coordinator holds only in memory, because its log has lost the records.
    pub(crate) fn save_state(&self, lost: &LostStart) -> Action {
        Action::new(
            with_caution(lost.steps(self.tools).iter().map(sentence).collect(), lost.caution()),
            Delay::None,
            lost.effect(),
        )
    }

    /// The action for a `cleanup.policy` that includes `delete`.
    pub(crate) fn stop_retention(&self) -> Action {
        Action::new(
            [sentence(&self.tools.stop_retention(self.topic)).only_if(CLEANER_RUNS)],
            Delay::None,
            "At once, without a restart. Profile again before any restart, in case retention has just run.",
        )
    }

    /// The action for a replica on `broker` that is far larger than its leader. It restarts only that broker, because a
    /// rolling restart would make the broker take over the partition and load the large replica.
    pub(crate) fn oversized_replica(&self, broker: &str, is_cleaner_off: bool) -> Action {
        let mut steps = Vec::new();
        let restart_text = if is_cleaner_off {
            format!("Enable the cleaner of {broker}, and restart only that broker.")
        } else {
            let wait = "Wait for a compaction pass, which takes minutes or, for hundreds of GB, hours. Then profile again, \
                        and go on only if the replica has not shrunk.";
            let verify = CommandLine::new("verify LOG_DIR").option("--topic", self.topic);
            steps.push(Step::with_command(wait, self.redrive("profile")));
            steps.push(Step::with_command(
                format!("Look in the application logs of {broker} for its cleaner's error."),
                CLEANER_ERRORS,
            ));
            steps.push(Step::with_command(
                "Check its log directories for corruption, and apply the remedy.",
                verify,
            ));
            format!(
                "If the cleaner of {broker} is off or has failed, enable it and restart only that broker."
            )
        };
        let restart = Step { text: restart_text, ..self.enable_cleaner() }
            .only_if("no other broker has an oversized replica too, or the restart can make that one the leader")
            .only_if(
                "auto.leader.rebalance.enable is off. Otherwise this broker takes back its preferred partitions within \
                 minutes, and loads whatever has not shrunk by then",
            );
        steps.push(restart);

        let caution =
            "Stop no other broker, and elect no leader, until this replica has shrunk: it would be loaded.";
        Action::new(
            with_caution(steps, caution),
            Delay::MinutesToHours,
            "Once that cleaner has made a pass over the whole replica.",
        )
    }

    fn enable_cleaner(&self) -> Step {
        let lacks_threads = self.settings.brokers_with("log.cleaner.threads", "0").next().is_some();
        if lacks_threads {
            Self::configure_brokers("log.cleaner.enable=true log.cleaner.threads=1")
        } else {
            Self::configure_brokers("log.cleaner.enable=true")
        }
    }

    /// The action for a cleaner that is off, dead or stuck.
    pub(crate) fn stalled_cleaner(&self) -> Action {
        if !self.settings.brokers_without_cleaner().is_empty() {
            let enable = self.enable_cleaner().only_if("every other compacted topic may be compacted too");
            return Action::new(
                [enable, self.compact_closed()],
                Delay::Restart,
                "With the first compaction pass after each restart.",
            );
        }
        let search = "Look in the broker's application logs for the cleaner's error, or for the setting that turns it off.";
        Self::revive_cleaner(
            [Step::with_command(search, CLEANER_ERRORS), self.check_for_corruption(), self.compact_closed()],
            Delay::Restart,
        )
    }

    /// The action for overdue compaction when the topic's settings are unknown. It overrides the settings first,
    /// because that needs no restart and does no harm if they were not the cause.
    pub(crate) fn unexplained_cleaner_delay(&self) -> Action {
        let search = "If the log has not shrunk after a few minutes, look in the broker's application logs for the \
                      cleaner's error, or for the setting that turns it off.";
        Self::revive_cleaner(
            [self.compact_closed(), Step::with_command(search, CLEANER_ERRORS), self.check_for_corruption()],
            Delay::MinutesOrRestart,
        )
    }

    fn check_for_corruption(&self) -> Step {
        let verify =
            if self.has_directories { self.redrive("verify") } else { CommandLine::new("verify LOG_DIR") };
        Step::with_command(
            "Check for corruption, and apply the remedy.",
            verify.option("--topic", self.topic),
        )
    }

    /// An action of `first_steps`, followed by a step that enables the cleaner and restarts the broker.
    fn revive_cleaner(first_steps: [Step; 3], delay: Delay) -> Action {
        let restart = Step {
            text: "If the cleaner is off or has given up, enable it and restart the broker.".to_owned(),
            ..Self::configure_brokers("log.cleaner.enable=true")
        };
        let restart =
            restart.only_if("the topic has cleanup.policy=compact, and that the other replicas are in sync");
        Action::new(
            first_steps.into_iter().chain([restart]),
            delay,
            "With the cleaner's next pass, which starts within 15 s if it is running.",
        )
    }

    /// The action for a cleaner whose I/O limit is too low.
    pub(crate) fn throttled_cleaner(&self) -> Action {
        let raise = Step::with_command(
            "Raise the cleaner's limit on every broker.",
            format!(
                "kafka-configs.sh {} --alter --entity-type brokers --entity-default --add-config \
                 {CLEANER_RATE}={CLEANER_BYTES_PER_SECOND}",
                self.connection
            ),
        );
        let raise = raise.only_if("the disks have that much bandwidth to spare").only_if(
            "no broker has its own dynamic value, which would take precedence. A broker applies no metadata changes \
             until its cleaner ends the current pause, which can take minutes at such a low limit",
        );
        Action::new(
            [raise, self.compact_closed()],
            Delay::Minutes,
            "Without a restart, once the cleaner has ended its current pause and made a pass.",
        )
    }

    /// The action for a cleaner that works, but that the topic's settings let compact too late.
    pub(crate) fn lagging_cleaner(&self) -> Action {
        let effect = "With the cleaner's next pass, which starts within 15 s if it is idle. If it is always busy, raise \
                      log.cleaner.threads or log.cleaner.io.max.bytes.per.second.";
        Action::new([self.compact_closed().only_if(CLEANER_RUNS)], Delay::Minutes, effect)
    }

    /// The action for superseded records in the active segments, which the cleaner never compacts.
    pub(crate) fn active_segment(&self) -> Action {
        Action::new(
            [self.compact(Reach::ActiveSegment)],
            Delay::Minutes,
            format!("Without a restart, {AFTER_ROLL}."),
        )
    }

    /// The action for tombstones and transaction markers that remain in the log.
    pub(crate) fn tombstones(&self) -> Action {
        // Kafka fixes a tombstone's deletion time in the first compaction pass that sees it. A lower
        // delete.retention.ms therefore applies only to tombstones that have not had that pass yet.
        let effect = format!(
            "Not at once. A tombstone's delete.retention.ms starts {AFTER_ROLL}; one that has had that pass keeps its \
             earlier deadline. {TOMBSTONES_STAY}"
        );
        Action::new([self.compact(Reach::Tombstones)], Delay::Hours, effect)
    }

    /// The action for transactional ids that have been unused for longer than `expiration`.
    pub(crate) fn expired_ids(&self, expiration: Duration) -> Action {
        // A broker does not start with a value outside this range.
        let ms = expiration.as_millis().clamp(1, i32::MAX as u128);
        let expiration = Duration::from_millis(ms as u64);
        let configure = Self::configure_brokers(&format!("transactional.id.expiration.ms={ms}")).only_if(&format!(
            "no producer is idle or down for {}: its id would expire, and a Flink job that restores later can lose data",
            duration(expiration)
        ));
        let check = Step::with_command(
            "Look for failed tombstone writes in each broker's application logs, and check that \
             transaction.remove.expired.transaction.cleanup.interval.ms is at most an hour.",
            "grep 'Failed to remove expired transactionalId' server.log",
        );

        // `restart` is the first item, if any, of the list in `effect`: "It takes the rolling restart, then the hourly
        // expiry check, a segment roll and a compaction pass."
        let (steps, delay, restart) = match self.settings.id_expiration() {
            Some(current) if current <= expiration => (vec![check], Delay::Hours, ""),
            Some(_) => (vec![configure], Delay::HoursAfterRestart, "the rolling restart, then "),
            None => {
                let text = format!("If the brokers' value is higher: {}", configure.text);
                (
                    vec![Step { text, ..configure }, check],
                    Delay::HoursAfterRestart,
                    "any rolling restart, then ",
                )
            }
        };
        let effect = format!(
            "Not at once. It takes {restart}the hourly expiry check, a segment roll and a compaction pass. Until then the \
             tombstones make the log longer. {TOMBSTONES_STAY}"
        );
        Action::new(steps.into_iter().chain([self.compact(Reach::Tombstones)]), delay, effect)
    }

    /// The action for an application that keeps creating transactional ids. `group` has the ids that share its pattern.
    pub(crate) fn id_explosion(&self, group: &Group, expiration: Duration) -> Action {
        let flink = "in Flink, the checkpoint interval plus the longest restart stays well below transaction.timeout.ms, \
                     which transaction.max.timeout.ms limits. Otherwise Kafka aborts the pending transactions, and their \
                     data is lost";
        let find = match group.example_has_topics {
            true => "Find the application from the topics that it writes.",
            false => "Find the application from its ids' names and times; no remaining record lists a topic.",
        };
        let steps = [
            Step::with_command(find, self.history(&group.example)),
            Step::note(
                "Give each producer a stable transactional.id. For Flink, use the Kafka sink's POOLING naming \
                 strategy, or checkpoint less often.",
            ).only_if(flink),
            self.compact(Reach::Tombstones),
        ];
        // The last clause is about this report. It counts an id as expired only once Kafka's hourly check should have
        // removed it, so `--id-expiration` does not show the saving for younger ids.
        let effect = format!(
            "Not at once. The old ids expire {} after their last use, and then need a segment roll and a compaction \
             pass. {TOMBSTONES_STAY} A lower transactional.id.expiration.ms gives the same saving sooner; \
             --id-expiration changes the estimate only for ids that are already an hour past that age.",
            duration(expiration)
        );
        Action::new(steps, Delay::After(expiration), effect)
    }

    /// The command that prints all records of a transactional id.
    fn history(&self, id: &str) -> CommandLine {
        self.redrive("describe").option("--transactional-id", id).arg("--history")
    }

    /// The action for a few partitions that take most of the load time. `busiest` is a transactional id.
    pub(crate) fn partition_skew(&self, busiest: &str) -> Action {
        let steps = [
            Step::with_command("Find the busiest producer from the topics that it writes.", self.history(busiest)),
            Step::note(
                "Have the busiest producers commit less often (commit.interval.ms in Kafka Streams) or use fewer ids. Never \
                 change the topic's partition count.",
            ).only_if(COMMITS_IN_TIME),
            self.compact(Reach::Tombstones),
        ];
        let effect =
            format!("Superseded records are removed {AFTER_ROLL}. Unused ids remain until they expire.");
        Action::new(steps, Delay::ApplicationChange, effect)
    }

    /// The action for transactions that span very many partitions. Each record of a transaction lists all its
    /// partitions so far. `widest` is a transactional id, and `narrow` is the number of partitions that the saving
    /// assumes.
    pub(crate) fn wide_transactions(&self, widest: &str, narrow: u64) -> Action {
        let steps = [
            Step::with_command("Find the producer from the topics that it writes.", self.history(widest)),
            Step::note(format!(
                "Kafka rewrites the whole list whenever a partition is added. Route the data so that each producer writes to \
                 fewer partitions (the saving assumes {narrow}), or commit less often."
            )).only_if(COMMITS_IN_TIME),
            self.compact(Reach::ActiveSegment),
        ];
        Action::new(
            steps,
            Delay::ApplicationChange,
            format!("After the producers have changed, {AFTER_ROLL}."),
        )
    }

    /// The action for open transactions that stop the cleaner in `__consumer_offsets`. `owners` has the transactional
    /// id of each producer for which it is known.
    pub(crate) fn blocked_cleaner(&self, blocking: &[OpenCommit], owners: &Owners) -> Action {
        let Self { connection, topic, .. } = *self;
        let check = Step::with_command(
            "Check that no coordinator will complete the transaction.",
            format!("redrive find-hanging {connection} --topic {topic}"),
        );
        let discards =
            "its group can process some records again, because an abort discards the transaction's offsets";
        let mut steps = vec![check];
        for &OpenCommit { partition, producer_id, first_offset, overdue, .. } in blocking {
            // A transaction that is not overdue is ended through its coordinator, if its id is known. A marker that the
            // coordinator did not write would split a transaction that the coordinator goes on to commit.
            if !overdue && let Some(owner) = owners.get(&producer_id) {
                let mut choices: Vec<_> = self.tools.end_running(&owner.id).iter().map(sentence).collect();
                // The last of these choices is the abort.
                if let Some(abort) = choices.pop() {
                    choices.push(abort.only_if(discards));
                }
                steps.extend(choices);
            } else {
                let text = format!(
                    "If it reports producer {producer_id} as hanging in partition {partition}, abort its transaction."
                );
                let command = format!(
                    "kafka-transactions.sh {connection} abort --topic {topic} --partition {partition} --start-offset {first_offset}"
                );
                steps.push(Step::with_command(text, command).only_if(discards));
            }
        }
        steps.push(self.compact(Reach::ActiveSegment));

        Action::new(steps, Delay::Minutes, format!("Without a restart, after the abort, and {AFTER_ROLL}."))
    }

    pub(crate) fn frequent_commits(&self, busiest: &str) -> Action {
        let group = shell_word(busiest.as_ref());
        let steps = [
            Step::with_command(
                "Find the application from its topics and hosts.",
                format!("kafka-consumer-groups.sh {} --describe --group={group}", self.connection),
            ),
            Step::note(
                "Have it commit every 5 s instead of after each record or poll: auto.commit.interval.ms for a consumer, \
                 commit.interval.ms in Kafka Streams.",
            )
            .only_if("the application can process one interval's records again after a failure")
            .only_if(
                "the output of any transactions may become visible that much later, and that the interval stays well \
                 below transaction.timeout.ms",
            ),
            self.compact(Reach::ActiveSegment),
        ];
        Action::new(
            steps,
            Delay::ApplicationChange,
            format!("After the application has changed, {AFTER_ROLL}."),
        )
    }

    pub(crate) fn frequent_rebalances(&self, largest: &str) -> Action {
        let group = shell_word(largest.as_ref());
        let steps = [
            Step::with_command(
                "Find the application from its members' hosts and client ids.",
                format!("kafka-consumer-groups.sh {} --describe --members --group={group}", self.connection),
            ),
            Step::note(
                "Keep its members in the group: look in their logs for crashes, and for polls that take longer than \
                 max.poll.interval.ms. With a group.instance.id, a member restarts without a rebalance.",
            ),
            self.compact(Reach::ActiveSegment),
        ];
        Action::new(
            steps,
            Delay::ApplicationChange,
            format!("After the group has become stable, {AFTER_ROLL}."),
        )
    }

    /// The action that deletes abandoned groups. It starts with a fresh copy of the log, because a group may have
    /// returned since the profiled copy was made. `group_bytes` is the size of the largest group's tombstones.
    pub(crate) fn abandoned_groups(&self, group_bytes: usize) -> Action {
        // Kafka writes the tombstones of one request as one batch, and deletes nothing if that is too large. Each
        // request therefore names only as many groups as fill half of the largest batch.
        let batch_bytes =
            self.settings.topic_min("max.message.bytes").map_or(1 << 20, |bytes| bytes as usize);
        let groups_max = (batch_bytes / 2 / group_bytes).clamp(1, 1000);
        let connection = self.connection;
        let hours = ABANDONED_AFTER.as_secs() / 3600;
        let idle = format!("redrive offsets groups --idle {hours}h");
        let steps = [
            Step::with_command(
                "Make a fresh copy of the log.",
                format!("redrive mirror {connection} --coordinator group --out groups"),
            ),
            Step::with_command(
                "List the groups, and remove from the file those that will return.",
                format!("{idle} --list-groups > abandoned.txt"),
            ),
            Step::with_command(
                "Save their offsets, for kafka-consumer-groups.sh --reset-offsets --from-file. Go on only if that succeeds.",
                format!("{idle} --format csv > abandoned.csv"),
            ),
            Step::with_command(
                "Delete the groups in the list; the tool prints failures, but can still exit with 0. Give their applications a stable group.id or turn off their commits.",
                format!(
                    r"test -s abandoned.csv && sed 's/^/--group=/' abandoned.txt | tr '\n' '\0' | xargs -0 -r -n {groups_max} kafka-consumer-groups.sh {connection} --delete"
                ),
            )
            .only_if(
                // Two kinds of group only look abandoned: that of a job that runs rarely, and that of a consumer that
                // calls assign(), because such a consumer never joins its group.
                "the groups will not return, as a weekly job does, and that no consumer uses them with assign(), which \
                 makes it no member. A deleted group starts at auto.offset.reset, so it skips or repeats records",
            ),
            self.compact(Reach::Tombstones),
        ];
        let effect = format!(
            "Not at once. The tombstones first make the log longer, and the offsets go {AFTER_ROLL}. {TOMBSTONES_STAY}"
        );
        Action::new(steps, Delay::Hours, effect)
    }

    /// The action for an application that keeps creating groups. It deletes a group only once that group is abandoned,
    /// because a group with a similar id may belong to an application that is only restarting.
    pub(crate) fn group_explosion(&self, example: &str, group_bytes: usize) -> Action {
        let stop = Step::note(format!(
            "Give the application that created {example} a stable group.id, or turn off its commits. Take the following steps a day later."
        ));
        let Action { steps, takes_effect, .. } = self.abandoned_groups(group_bytes);
        Action::new(
            [stop].into_iter().chain(steps),
            Delay::After(ABANDONED_AFTER),
            format!("A day after the application has changed, at the earliest. {takes_effect}"),
        )
    }

    pub(crate) fn heap(&self, gibibytes: u64) -> Action {
        let text = format!(
            "Raise the heap in each broker's environment, and do a rolling restart. Or reduce the number of {}.",
            self.coordinator.choose("ids", "groups")
        );
        Action::new(
            [Step::with_command(text, format!("export KAFKA_HEAP_OPTS='-Xms{gibibytes}g -Xmx{gibibytes}g'"))
                .only_if("the machine or container has that much memory, and more for the page cache")],
            Delay::Restart,
            "At each broker's restart.",
        )
    }

    /// The action for a `segment.bytes` below `append_bytes`, the size of the largest batch that Kafka may append.
    pub(crate) fn small_segments(&self, append_bytes: u64) -> Action {
        let bytes = SEGMENT_BYTES.max(append_bytes.saturating_mul(2)).min(i32::MAX as u64);
        Action::new(
            [
                Step::with_command(
                    "Let a segment hold the largest append.",
                    self.alter_topic(&format!("segment.bytes={bytes}")),
                ),
                self.compact(Reach::Tombstones),
            ],
            Delay::Hours,
            format!(
                "Ids expire again at the next hourly check. {TOMBSTONES_STAY} A follower that has failed on an append needs a restart."
            ),
        )
    }
}
