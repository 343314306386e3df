//! Finds the committed offsets that are after the end of their partition's log, as after a loss of unflushed records.
//!
//! A consumer at such an offset gets an error only until the log has grown past it. From then on it silently skips the
//! new records below its offset. So this must be found before the broker starts.

use std::collections::HashMap;
use std::num::NonZero;
use std::sync::Arc;

use redrive::Error;
use redrive::batch::Limits;
use redrive::internals::inspect::Origin;
use redrive::internals::verify::{Finding, FindingKind as Kind, PartitionReport, Severity, VerifyReport};
use redrive::io::FileSystem;
use redrive::log_dir::LogDir;
use redrive::offsets_log::CONSUMER_OFFSETS_TOPIC;
use redrive::replay::{Cancel, Replay};
use redrive::types::{Offset, TopicPartition};

use super::configuration::error_at;
use super::startup::{is_log_damaged, partition_dir};
use crate::diagnosis::facts::Directories;
use crate::diagnosis::step::Step;
use crate::output::shell::shell_word;
use crate::process::memory;

/// Adds a finding to a partition for each group whose offset is after its end.
pub(super) fn check(
    files: &mut VerifyReport,
    inputs: &Directories,
    threads: NonZero<usize>,
    limits: Limits,
    cancel: &Cancel,
) -> Result<(), Error> {
    // A running broker's logs have grown since they were read, and a mirror's are copies of different moments.
    let is_stopped_broker = |dir: &LogDir| !dir.is_held() && Origin::of(dir) == Origin::Broker;
    let is_group_log = |report: &&PartitionReport| report.topic_partition.topic == CONSUMER_OFFSETS_TOPIC;
    let mut group_logs = Vec::from_iter(files.partitions.iter().filter(is_group_log).map(partition_dir));
    group_logs.dedup_by_key(|log| log.topic_partition.partition);
    let longest = longest_replicas(files);
    if group_logs.is_empty() || longest.is_empty() || !inputs.dirs.iter().all(is_stopped_broker) {
        return Ok(());
    }

    let paths = inputs.dirs.iter().map(|dir| match dir.partitions() {
        [only] if dir.is_single_partition() => only.path.clone(),
        _ => dir.root().to_owned(),
    });
    let replay = Replay::open(Arc::new(FileSystem), paths)?
        .topic(CONSUMER_OFFSETS_TOPIC)
        .skip_refused()
        .limits(limits);
    let replay =
        replay.threads_at_most(threads).memory_budget_by_threads(|threads| memory::map_budget(None, threads));

    // Loading one partition at a time needs no more memory than the check of its records did.
    for log in group_logs {
        let result =
            replay.clone().partitions([log.topic_partition.partition]).run_offsets_with(&mut (), cancel);
        let (outcomes, failure) = match &result {
            Ok(loaded) => (&loaded.partitions[..], loaded.refused().find_map(|outcome| outcome.error())),
            Err(Error::Cancelled) => return Err(Error::Cancelled),
            Err(error) => (&[][..], Some(error)),
        };
        // The checks of the files have reported any damage.
        if let Some(error) = failure.filter(|error| !error.is_data_error()) {
            let kind =
                Kind::NotChecked(format!("cannot compare the committed offsets with their logs: {error}"));
            files.findings.push(Finding { severity: Severity::Note, ..error_at(&log.path, kind) });
        }

        for group in outcomes.iter().filter_map(|outcome| outcome.map()).flat_map(|map| map.groups()) {
            for offset in group.offsets {
                let name = TopicPartition::new(offset.topic, offset.partition);
                let Some(&index) = longest.get(&name) else { continue };
                compare(&group.id, Offset(offset.commit.offset), &mut files.partitions[index], inputs);
            }
        }
    }
    Ok(())
}

/// The index of the report about each data partition's longest replica. A partition with a damaged or unreadable replica is
/// left out, because its end is unknown.
fn longest_replicas(files: &VerifyReport) -> HashMap<TopicPartition, usize> {
    let reports = Vec::from_iter(files.partitions.iter().enumerate());
    let mut longest = HashMap::new();
    for replicas in reports.chunk_by(|(_, one), (_, other)| one.topic_partition == other.topic_partition) {
        let mut findings = replicas.iter().flat_map(|(_, report)| &report.findings);
        let is_end_unknown = findings.any(|finding| is_log_damaged(finding) || finding.is_unreadable());
        if let Some((index, report)) = replicas.iter().max_by_key(|(_, report)| report.log_end_offset)
            && !is_end_unknown
            && report.topic_partition.topic != CONSUMER_OFFSETS_TOPIC
        {
            longest.insert(report.topic_partition.clone(), *index);
        }
    }
    longest
}

/// Adds the finding if it applies. Without cluster metadata it is only a note, because another replica may have the records.
fn compare(group: &str, committed: Offset, report: &mut PartitionReport, inputs: &Directories) {
    let end = report.log_end_offset;
    if committed <= end {
        return;
    }
    let partition = partition_dir(report);
    let is_certain = inputs.dir_of(&partition).is_some_and(|dir| inputs.has_every_replica(dir, &partition));
    // A follower lags at any crash, and then fetches the rest.
    if !is_certain && inputs.has_metadata_of(&partition.topic_partition.topic) {
        return;
    }
    report.findings.push(Finding {
        severity: if is_certain { Severity::Error } else { Severity::Note },
        topic_partition: Some(partition.topic_partition),
        ..error_at(&partition.path, Kind::CommitBeyondLog { group: group.to_owned(), committed, end })
    });
}

/// The remedy for a finding of this module, or `None` for any other.
pub(super) fn remedy(finding: &Finding) -> Option<Vec<Step>> {
    let Kind::CommitBeyondLog { group, end, .. } = &finding.kind else { return None };
    let condition =
        if finding.severity == Severity::Note { "unless another replica has more records, " } else { "" };
    Some(vec![Step::with_command(
        format!(
            "{condition}stop the group's consumers before the broker starts; once it runs, move the group back"
        ),
        reset_command(&shell_word(group.as_ref()), finding.topic_partition.as_ref()?, &end.to_string()),
    )])
}

/// The command that sets a group's offset in one partition. `group` and `offset` are words of a shell command.
pub(super) fn reset_command(group: &str, name: &TopicPartition, offset: &str) -> String {
    let partition = shell_word(format!("{}:{}", name.topic, name.partition).as_ref());
    format!(
        "kafka-consumer-groups.sh --bootstrap-server HOST:PORT --group={group} --topic={partition} --reset-offsets \
         --to-offset {offset} --execute"
    )
}
