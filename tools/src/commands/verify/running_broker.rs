//! The steps that precede the repair of a damaged log while its broker is still running.
//!
//! The running broker may have the only copy of the lost records, either in deleted files that it still has open, or in
//! a coordinator's memory. Every repair stops the broker, so those records must be saved first.

use redrive::internals::verify::{Finding, FindingKind as Kind, PartitionReport, VerifyReport};

use super::startup::{is_log_damaged, is_metadata, partition_dir};
use crate::diagnosis::connection::Connection;
use crate::diagnosis::facts::{Directories, FileLoss, LostFiles};
use crate::diagnosis::step::Step;
use crate::input::coordinator::Coordinator;

const SKIP_SAVING: &str = "if another broker has the partition in sync, and verify finds no error in it there, the state is \
                           safe: skip to the step that stops this broker";

/// Returns the whole remedy for a finding, given the steps that `repair` its log once the broker has stopped.
pub(super) fn save_first(
    finding: &Finding,
    files: &VerifyReport,
    inputs: &Directories,
    repair: Vec<Step>,
) -> Vec<Step> {
    let Some(name) = &finding.topic_partition else { return repair };
    if is_metadata(finding) {
        return repair;
    }

    let losses_of = |is_wanted: &dyn Fn(&PartitionReport) -> bool| -> Vec<FileLoss> {
        let reports = files.partitions.iter().filter(|report| is_wanted(report));
        reports.flat_map(|report| losses(report, inputs)).collect()
    };
    // The losses of the finding's own replica. The paths are compared by log directory, because the finding may be
    // about a checkpoint file outside the partition's directory.
    let own_losses = losses_of(&|report| {
        report.topic_partition == *name
            && report.path.parent().is_some_and(|root| finding.path.starts_with(root))
    });
    if own_losses.is_empty() {
        return repair;
    }

    let connection = Connection::unknown();
    let Some(coordinator) = Coordinator::of_topic(&name.topic) else {
        // For a data topic, records can be saved only if their files were deleted, and not corrupted.
        let copy = own_losses.iter().all(|loss| loss.is_deleted).then(|| {
            let mirror = connection.redrive("mirror").option("--topic", &name.topic);
            Step::with_command(
                "the broker reads deleted files until it stops, so first copy the topic from the cluster",
                format!("{mirror} --out \"${{NEW_DIR:?}}\""),
            )
        });
        return copy.into_iter().chain(repair).collect();
    };

    // One restart serves all partitions of a coordinator's topic, so they share their steps.
    let topic_losses = losses_of(&|report| report.topic_partition.topic == name.topic);
    match LostFiles::new(coordinator, &topic_losses) {
        Some(lost) if lost.is_only_deleted => lost.steps(&connection),
        Some(lost) => {
            // Saving the state means stopping the clients. That is unnecessary if another replica is intact, so the
            // operator is offered a way to skip it.
            let mut replicas = files.partitions.iter().filter(|report| report.topic_partition == *name);
            let is_only_replica = replicas.any(|report| inputs.is_only_replica(&partition_dir(report)));
            let shortcut = (!is_only_replica).then(|| Step::new(SKIP_SAVING));
            shortcut.into_iter().chain(lost.save_steps(&connection)).chain(repair).collect()
        }
        None => repair,
    }
}

/// The signs of lost records in a partition, if its broker is running.
fn losses(report: &PartitionReport, inputs: &Directories) -> Vec<FileLoss> {
    let partition = partition_dir(report);
    let Some(dir) = inputs.dir_of(&partition) else { return Vec::new() };
    let is_broker_running = dir.is_held();
    if !is_broker_running {
        return Vec::new();
    }

    let loss = |finding: &Finding| match &finding.kind {
        Kind::MissingRecords { offsets, evidence } => {
            FileLoss::missing(dir, &partition, offsets.start, evidence)
        }
        Kind::CheckpointBeyondLog { end, .. }
        | Kind::SnapshotBeyondLog { end }
        | Kind::EpochBeyondLog { end, .. } => FileLoss::missing(dir, &partition, *end, &finding.path),
        _ => FileLoss::corrupt(dir, &partition, &finding.path),
    };

    // `MissingRecords` reports only the first missing range. If a later segment is also too short, the only sign is
    // that its index points beyond its end.
    let is_damaged = report.findings.iter().any(is_log_damaged);
    let shows_loss = |finding: &&Finding| match finding.kind {
        Kind::IndexBeyondLog { .. } => is_damaged && !finding.is_repaired_at_start,
        Kind::ReplicaDiverges(_) => false,
        _ => is_log_damaged(finding),
    };
    report.findings.iter().filter(shows_loss).map(loss).collect()
}
