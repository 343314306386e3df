//! The steps that make the group coordinators write the offsets in their memory to the log again.

use crate::diagnosis::step::Step;

pub(super) const ALL_GROUPS: &str = "--all-groups";
const RESET: &str = "--reset-offsets --all-topics --to-current --execute";
/// The end of a step that begins with "stop the groups' consumers, " or "stop the Streams applications, ".
const COMMIT_AGAIN: &str = "because Kafka skips a group with members, and commit the offsets again. That drops their leader \
                            epochs and metadata, such as the partition time of Kafka Streams, so prefer a commit by the \
                            application itself";

/// Returns those steps. `kafka` has the connection options of Kafka's tools. `consumer_groups` and `streams_groups` are
/// the command-line options that select the affected groups of each kind, or `None` if no such group is affected.
pub(super) fn steps(kafka: &str, consumer_groups: Option<&str>, streams_groups: Option<&str>) -> Vec<Step> {
    let tool = format!("kafka-consumer-groups.sh {kafka}");
    let mut steps = Vec::new();
    if let Some(groups) = consumer_groups {
        steps.push(Step::with_command(
            "save the offsets that the coordinators hold",
            format!("{tool} {groups} --describe > offsets.txt"),
        ));
        steps.push(Step::with_command(
            format!("stop the groups' consumers, {COMMIT_AGAIN}"),
            format!("{tool} {groups} {RESET}"),
        ));
    }

    if let Some(groups) = streams_groups {
        // kafka-consumer-groups.sh can reset a streams group that is named, but its `--all-groups` leaves such groups
        // out. So kafka-streams-groups.sh lists their names. That tool cannot do the reset itself, because it resets
        // only input topics.
        let command = match groups {
            ALL_GROUPS => format!(
                r"kafka-streams-groups.sh {kafka} --list | sed 's/^/--group=/' | tr '\n' '\0' | xargs -0 -r {tool} {RESET}"
            ),
            named => format!("{tool} {named} {RESET}"),
        };
        let action = match steps.is_empty() {
            true => format!("stop the Streams applications, {COMMIT_AGAIN}"),
            false => "do the same for any groups with group.protocol=streams (Kafka 4.1 or newer)".to_owned(),
        };
        steps.push(Step::with_command(action, command));
    }
    steps
}
