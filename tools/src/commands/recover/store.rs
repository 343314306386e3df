//! Recovers the directory of a redrive store, and puts the result into the command's report. With
//! `--accept-data-loss`, a damaged store is salvaged: its damaged batches are removed, and the rest is kept.

use std::sync::Arc;

use redrive::batch::FrameError;
use redrive::internals::{RecoverOptions, RecoveredLog, recover_store};
use redrive::io::Storage;
use redrive::log::LogRecovery;
use redrive::log_dir::LogDir;
use redrive::segment::TruncationReason;
use redrive::{Error, StoreError};

use super::report::{Outcome, PartitionReport, Recovered, Report, Settings, truncated_at};
use crate::failure::Failure;
use crate::output::text::sanitize;

/// Recovers and closes the directory `found`, through `storage`. A transaction can span several logs, so one log that
/// cannot be recovered makes the whole store fail.
pub(super) fn recover(
    found: &LogDir,
    storage: &Arc<dyn Storage>,
    settings: &Settings,
    progress: &(dyn Fn(usize, usize) + Sync),
) -> Result<Report, Failure> {
    let options = RecoverOptions {
        accepts_loss: settings.accepts_loss,
        may_reset: settings.may_reset,
        threads: Some(settings.threads),
        progress: Some(progress),
    };
    let (store, salvage) = match recover_store(storage, found.root(), &options).map_err(to_failure) {
        Ok(recovered) => recovered,
        Err(Failure::Engine(error)) => return refusal(found, settings, error),
        Err(failure) => return Err(failure),
    };

    let mut partitions = Vec::new();
    for (topic_partition, RecoveredLog { offsets, mut recovery, is_complete }) in store.logs {
        // A dry run lists a directory in a different order than a real run. Sorting makes their reports equal.
        recovery.tidied.sort();
        let directory = found.root().join(topic_partition.to_string());
        let recovered = Recovered {
            log_start_offset: offsets.start,
            log_end_offset: offsets.end,
            is_complete: is_complete && !has_torn_write(&recovery),
            missing: None,
            salvaged: salvage.logs.get(&topic_partition).cloned(),
            truncated_at: truncated_at(storage, &directory, &recovery)?,
            recovery,
        };
        partitions
            .push(PartitionReport { topic_partition, outcome: Outcome::Recovered(Box::new(recovered)) });
    }
    Ok(Report {
        root: found.root().to_path_buf(),
        is_dry_run: settings.is_dry_run,
        was_clean: found.is_clean_shutdown(),
        partitions,
        notices: store.notices,
        salvage,
        repairs: store.repairs,
        ..Report::default()
    })
}

/// Reports an error about one partition in the same form as for a broker's directory. Any other error fails the
/// command.
fn refusal(found: &LogDir, settings: &Settings, error: Error) -> Result<Report, Failure> {
    let refused = match &error {
        Error::EndsBelowLogStart { partition, .. } => Some(partition.clone()),
        Error::Corrupt(corruption) => {
            let owner = found.partitions().iter().find(|one| corruption.path.starts_with(&one.path));
            owner.map(|one| one.topic_partition.clone())
        }
        _ => None,
    };
    let Some(topic_partition) = refused else { return Err(Failure::Engine(error)) };

    let hint = "; the store's recovery ended there";
    let outcome = Outcome::Refused { sentence: error.to_string(), hint, error: Box::new((&error).into()) };
    Ok(Report {
        root: found.root().to_path_buf(),
        is_dry_run: settings.is_dry_run,
        was_clean: found.is_clean_shutdown(),
        partitions: vec![PartitionReport { topic_partition, outcome }],
        ..Report::default()
    })
}

/// Whether a truncation has removed the start of a batch. Such a batch was partly written, but never acknowledged. A
/// length of 0 means that the truncation began at zeros, which are not a batch.
fn has_torn_write(recovery: &LogRecovery) -> bool {
    let mut cuts = recovery.segments.iter().filter_map(|segment| segment.cut.as_ref());
    cuts.any(|cut| !matches!(cut.reason, TruncationReason::Frame(FrameError::Length { length: 0, .. })))
}

fn to_failure(error: StoreError) -> Failure {
    let sentence = Failure::Input(sanitize(&error.to_string()));
    match error {
        StoreError::Locked(path) => Error::HeldByBroker { path }.into(),
        StoreError::Storage(error) => Arc::into_inner(error).map_or(sentence, Failure::Engine),
        _ => sentence,
    }
}
