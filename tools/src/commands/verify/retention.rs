//! The findings of `verify` about retention, which depend on a topic's settings.
//!
//! Retention can go wrong in two ways. A timestamp in the future stops it. On a coordinator's topic, which should only
//! be compacted, it deletes live state.

use std::cmp::Reverse;

use redrive::internals::verify::{Finding, FindingKind as Kind, PartitionReport, VerifyReport};

use super::configuration::error_at;
use crate::diagnosis::connection::Connection;
use crate::diagnosis::facts::{Directories, Facts, LostStart, METADATA_TOPIC, node_id};
use crate::diagnosis::step::Step;
use crate::input::coordinator::Coordinator;

/// Drops most findings about timestamps in the future. Such a timestamp matters only because it stops retention by
/// time, so a partition keeps its first such finding if its topic has that retention, and none otherwise.
pub(super) fn prune_future_timestamps(files: &mut VerifyReport, inputs: &Directories) {
    for PartitionReport { topic_partition, findings, .. } in &mut files.partitions {
        let is_future = |finding: &Finding| matches!(finding.kind, Kind::FutureTimestamp { .. });
        if !findings.iter().any(is_future) {
            continue;
        }
        let topic = &topic_partition.topic;
        let settings = inputs.settings(topic);
        let has_retention = match Coordinator::of_topic(topic) {
            Some(_) => settings.policy_with_retention().is_some(),
            None => topic != METADATA_TOPIC && settings.may_expire_by_time(),
        };

        let mut seen = 0_usize;
        findings.retain(|finding| {
            if !is_future(finding) {
                return true;
            }
            seen += 1;
            has_retention && seen == 1
        });
    }
}

/// Adds one finding for each coordinator's topic from which retention has deleted records, or is going to.
pub(super) fn check_coordinators(files: &mut VerifyReport, inputs: &Directories) {
    for coordinator in Coordinator::ALL {
        let mut reports: Vec<_> = files
            .partitions
            .iter_mut()
            .filter(|report| report.topic_partition.topic == coordinator.topic())
            .collect();

        // The facts are the topic's settings and the log start offsets of its partitions. Keep only the partitions that
        // were verified.
        let mut facts = inputs.facts_without_losses(coordinator);
        facts
            .partitions
            .retain(|number, _| reports.iter().any(|report| report.topic_partition.partition == *number));
        // A partition that has lost its first files also seems to start late, but not because of retention. It has a
        // finding of its own, with another remedy.
        for report in &reports {
            if report.findings.iter().any(|finding| matches!(finding.kind, Kind::MissingRecords { .. })) {
                facts.partitions.remove(&report.topic_partition.partition);
            }
        }

        let Some((number, kind)) = finding_about(coordinator, &facts) else { continue };
        // Of several replicas, the finding is about the first one with the highest log start, which has lost most.
        let log_start = |report: &PartitionReport| {
            let dir = inputs.dirs.iter().find(|dir| report.path.parent() == Some(dir.root()))?;
            facts.partitions[&number].log_starts.get(&node_id(dir)).copied()
        };
        let replicas = reports.iter_mut().filter(|report| report.topic_partition.partition == number);
        let Some(report) = replicas.min_by_key(|report| Reverse(log_start(report))) else { continue };

        let finding = Finding {
            severity: kind.severity(),
            topic_partition: Some(report.topic_partition.clone()),
            ..error_at(&report.path, kind)
        };
        report.findings.insert(0, finding);
    }
}

/// Returns the number of the first affected partition and the finding, if retention is a danger to the coordinator's
/// topic.
fn finding_about(coordinator: Coordinator, facts: &Facts) -> Option<(i32, Kind)> {
    if let Some(lost) = LostStart::find(coordinator, facts) {
        let text = lost.describe().trim_end_matches('.').to_owned();
        return Some((lost.first_partition(), Kind::CoordinatorLogStart(text)));
    }
    let policy = facts.settings.policy_with_retention()?;
    let text = format!(
        "{} has cleanup.policy={policy}, so retention is going to delete live {}",
        coordinator.topic(),
        coordinator.state_noun()
    );
    Some((*facts.partitions.keys().next()?, Kind::CoordinatorRetention(text)))
}

/// The remedy for a finding of this module, or `None` for any other.
pub(super) fn remedy(finding: &Finding, inputs: &Directories) -> Option<Vec<Step>> {
    let name = finding.topic_partition.as_ref()?;
    let connection = Connection::unknown();
    match finding.kind {
        // Deleting records of a coordinator's topic would lose live state.
        Kind::FutureTimestamp { .. } if Coordinator::of_topic(&name.topic).is_some() => {
            Some(vec![connection.stop_retention(&name.topic)])
        }
        Kind::FutureTimestamp { .. } => Some(vec![Step::new(
            "correct the producer, which may write microseconds; to free the space, set retention.bytes, or delete the \
             records up to the next segment with kafka-delete-records.sh",
        )]),
        Kind::CoordinatorRetention(_) => Some(vec![connection.stop_retention(&name.topic)]),
        Kind::CoordinatorLogStart(_) => {
            let coordinator = Coordinator::of_topic(&name.topic)?;
            let mut steps = vec![Step::new(
                "restart no broker that is still running; the files keep this error for good, so let the last step decide",
            )];
            let facts = inputs.facts_without_losses(coordinator);
            steps.extend(LostStart::find(coordinator, &facts)?.steps(&connection));
            Some(steps)
        }
        _ => None,
    }
}
