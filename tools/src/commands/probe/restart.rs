//! The last check of a *gate*, which is the condition of `probe --wait-for` that lets a rolling restart continue.
//!
//! A restart or a leader change makes a coordinator load its log again. This checks that such a load would lose none of
//! the offsets or transactional ids that the coordinator holds now.

use crate::cluster::{Client, ClusterFlags};
use crate::diagnosis::connection::Connection;
use crate::diagnosis::facts::{Facts, LossFlags, LostStart, Subject, broker_names};
use crate::diagnosis::temporary_mirror::MirrorPlace;
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::output::console::{Console, Style};
use crate::output::text::size;

/// What the facts about the coordinators' logs mean for a gate.
pub(super) enum Restart {
    /// A load would lose nothing. The text lists what could not be checked, for the end of the gate's message.
    Safe(String),
    /// A load can lose state, which the text names.
    Unsafe(String),
    /// A replica did not answer, so the check must be repeated.
    Undecided(String),
}

/// Checks the logs of these coordinators, and prints each risk with its remedy.
pub(super) fn check(
    client: &Client,
    flags: &ClusterFlags,
    losses: &LossFlags,
    coordinators: &[Coordinator],
    console: &mut Console,
) -> Result<Restart, Failure> {
    let connection = Connection::new(client, flags);
    let mut caveat = String::new();
    let mut endangered = Vec::new();

    // All facts are gathered before any is printed, because an undecided check is repeated.
    let mut answers = Vec::new();
    for &of in coordinators {
        let facts = Facts::of_cluster(client, of, console)?;
        if !facts.silent_brokers.is_empty() {
            let brokers = broker_names(&facts.silent_brokers);
            return Ok(Restart::Undecided(format!(
                "the log start offsets of {} were not checked on {brokers}, for lack of an answer",
                of.topic()
            )));
        }
        answers.push((of, facts));
    }

    for (of, facts) in answers {
        warn(of, &facts, console);
        for unchecked in &facts.unchecked {
            let clause = format!("; {} were not checked ({})", unchecked.subject, unchecked.reason);
            // The brokers' own settings never close the gate, so they need no caveat. Both topics usually lack the same
            // facts, which are named only once.
            if unchecked.subject != Subject::BrokerSettings && !caveat.contains(&clause) {
                caveat.push_str(&clause);
            }
        }

        // If a log's first records were deleted, compare a temporary copy of the log with the coordinator's state.
        let Some(mut lost) = LostStart::find(of, &facts) else { continue };
        let place = MirrorPlace::create()?;
        lost.compare(client, &place.path(), &[], console)?;
        lost.accept(losses);
        if !lost.is_at_risk() {
            console.say(Style::Dim, lost.describe());
            continue;
        }
        console.say(Style::Bad, lost.describe());
        for (step, number) in lost.steps(&connection).iter().zip(1..) {
            let command = step.command().map(|command| format!(": {command}"));
            console
                .say(Style::Warning, format!("{number}. {}{}", step.action(), command.unwrap_or_default()));
        }
        endangered.push(of.state_noun());
    }

    if endangered.is_empty() {
        return Ok(Restart::Safe(caveat));
    }
    Ok(Restart::Unsafe(format!("a restart or leader change can lose {}", endangered.join(" and "))))
}

/// Warns about faults that lose nothing yet, and so do not close a gate.
fn warn(of: Coordinator, facts: &Facts, console: &mut Console) {
    let topic = of.topic();
    if let Some(policy) = facts.settings.policy_with_retention() {
        let text = format!(
            "{topic} has cleanup.policy={policy}, so retention deletes live {}; set it to compact",
            of.state_noun()
        );
        console.say(Style::Warning, text);
    }
    facts.settings.differences(of).iter().for_each(|text| console.say(Style::Warning, text));

    // Of the replicas that are far larger than their leader, only the largest is named.
    let oversized = facts.partitions.iter().flat_map(|(number, partition)| {
        partition.replica_bytes.iter().filter_map(move |(broker, bytes)| {
            let leader_bytes = partition.leader_bytes()?;
            facts.is_far_larger(*bytes, leader_bytes).then_some((*bytes, leader_bytes, broker, number))
        })
    });
    if let Some((bytes, leader_bytes, broker, number)) = oversized.max() {
        let text = format!(
            "broker {broker} would load {} of {topic}-{number}, whose leader has {}; run `redrive profile` before you stop a broker",
            size(bytes),
            size(leader_bytes)
        );
        console.say(Style::Warning, text);
    }
}
