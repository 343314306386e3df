//! The checks of the closed directory, with which each history ends.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;

use redrive::internals::verify::{Finding, FindingKind, Severity, Verify};
use redrive_tests::models::partition::{Invariant, violated};
use redrive_tests::workload::found;

use super::planted;
use super::runner::Runner;
use super::settings::DIRECTORY;
use super::tracked::Checked;

/// The directory must pass [`Verify`], and two clean restarts must recover and change nothing.
pub(super) fn check_clean_restarts(runner: &mut Runner<'_>) -> Checked {
    let mut before = None;
    for round in 0..2 {
        runner.close().or_else(|error| violated(Invariant::Opens, format!("a clean shutdown: {error}")))?;
        planted::damage_closed(&runner.settings, &runner.disk);
        if runner.disk.storage.content(Path::new(DIRECTORY).join(".kafka_cleanshutdown")).is_none() {
            return violated(Invariant::Idempotent, "the next open would recover the logs");
        }
        if round == 0 {
            verify(runner)?;
        }

        let files = partition_files(runner);
        runner.open_and_check()?;
        // The cleaner's passes go on at each close, and replace files.
        if runner.settings.has_cleaner {
            continue;
        }
        let kept = partition_files(runner);
        if let Some(removed) = files.difference(&kept).find(|path| !is_superseded_snapshot(path, &kept)) {
            return violated(Invariant::Idempotent, format!("the open has removed {}", removed.display()));
        }

        let mut contents = Vec::new();
        for tracked in &runner.tracked {
            let log = tracked.log();
            contents.push((log.offsets(), log.leader_epochs().entries().to_vec(), found(&log)?));
        }
        if before.as_ref().is_some_and(|before| *before != contents) {
            return violated(Invariant::Idempotent, "a second open has changed a log");
        }
        before = Some(contents);
    }
    Ok(())
}

/// Recovery may write a snapshot at the log end. As in Kafka, only the next open removes the one before it.
fn is_superseded_snapshot(path: &Path, kept: &BTreeSet<PathBuf>) -> bool {
    let is_snapshot = |path: &Path| path.extension().is_some_and(|extension| extension == "snapshot");
    let is_newer = |other: &PathBuf| other.parent() == path.parent() && other > path && is_snapshot(other);
    is_snapshot(path) && kept.iter().any(is_newer)
}

/// The files of both logs, except those of deleted segments, which an open removes.
fn partition_files(runner: &Runner<'_>) -> BTreeSet<PathBuf> {
    let directories = runner
        .tracked
        .iter()
        .map(|tracked| Path::new(DIRECTORY).join(tracked.writer.partition().to_string()));
    let files = directories.flat_map(|directory| runner.disk.walk(&directory)).map(|(path, _)| path);
    files.filter(|path| path.extension().is_none_or(|extension| extension != "deleted")).collect()
}

fn verify(runner: &Runner<'_>) -> Checked {
    let report = Verify::open(runner.disk.mount(), [Path::new(DIRECTORY)])
        .and_then(|verify| verify.run(&AtomicBool::new(false), &mut |_| {}))
        .or_else(|error| violated(Invariant::Verified, error.to_string()))?;

    for finding in report.all_findings() {
        // Leftovers of a failed operation are harmless notes.
        let is_serious = finding.severity != Severity::Note
            || finding.is_latent()
            || finding.kind.name() == "epoch-mismatch";
        if is_serious && !concerns_deleted_batches(runner, finding) {
            return violated(Invariant::Verified, format!("{finding:?}"));
        }
    }
    Ok(())
}

/// Whether a finding only shows that a crash has undone a deletion, which is allowed.
fn concerns_deleted_batches(runner: &Runner<'_>, finding: &Finding) -> bool {
    let mut logs = runner.tracked.iter();
    let tracked = logs.find(|tracked| finding.topic_partition == Some(tracked.writer.partition()));
    let Some((tracked, offset)) = tracked.zip(finding.offset) else { return false };

    let deleted = tracked.workload.model.deleted;
    // A rebuild from the log start forgets a transaction that has only deleted batches. An older snapshot can bring it back.
    if let FindingKind::ProducerNotInLog { last_offset: Some(last), .. } = finding.kind {
        return last.0 < deleted;
    }
    match finding.kind.name() {
        // Deleted batches can reappear without their leader epochs.
        "epoch-mismatch" => offset.0 < deleted,
        // A snapshot covers deleted batches, of which only the older ones may reappear.
        "snapshot-differs" => offset.0 <= deleted,
        _ => false,
    }
}
