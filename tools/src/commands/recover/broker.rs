//! Recovers a log directory by Kafka's rules, which truncate a log at its first bad batch.

use std::collections::BTreeMap;
use std::sync::Arc;

use redrive::Error;
use redrive::internals::{
    CleanShutdown, ColdSort, LogDirRecovery, LogManager, OpenOptions, discard_manifest, open_for_recovery,
    read_small,
};
use redrive::io::Storage;
use redrive::log::LogConfig;
use redrive::log_dir::files::layout::CLEAN_SHUTDOWN;
use redrive::log_dir::{JournalStatus, LogDir, MissingRecords, PartitionDir};
use redrive::types::TopicPartition;

use super::control_records;
use super::report::{Outcome, PartitionReport, Recovered, Report, Settings, truncated_at};
use crate::failure::{Failure, Status, io_error};
use crate::output::text::now_ms;
use crate::parallel::parallel_map;

const CLEAN_SHUTDOWN_BYTES_MAX: usize = 64 << 10;
const UNKNOWN_BROKER_EPOCH: i64 = -1;

/// The records that each partition had lost before the recovery.
type Losses = BTreeMap<TopicPartition, MissingRecords>;

/// Recovers and closes the directory `found`, through `storage`. The second value is the result of closing it.
pub(super) fn recover(
    found: &LogDir,
    storage: &Arc<dyn Storage>,
    settings: &Settings,
    progress: &(dyn Fn(usize, usize) + Sync),
) -> Result<(Report, Result<(), Error>), Failure> {
    // A redrive store may have crashed in this directory before a broker took it over. If the store's journal no longer
    // matches the logs, it is discarded only with `--accept-data-loss`.
    match found.journal_status() {
        Ok(JournalStatus::Inconsistent(_)) if settings.accepts_loss => {
            LogDir::open(Arc::clone(storage), found.root())?.discard_journal()?
        }
        Ok(JournalStatus::Inconsistent(error)) => return Err(error.into()),
        _ => {}
    }

    // Recovery overwrites the checkpoints that prove a loss, and the clean shutdown marker with its broker epoch, so
    // both are read first. An unreadable partition is skipped here, and reported when it is opened.
    let find_loss = |one: &PartitionDir| match found.missing_records(one) {
        Ok(Some(missing)) => Some((one.topic_partition.clone(), missing)),
        Ok(None) | Err(_) => None,
    };
    let losses: Losses =
        parallel_map(found.partitions(), settings.threads, find_loss).into_iter().flatten().collect();
    let broker_epoch = read_small(&**storage, &found.root().join(CLEAN_SHUTDOWN), CLEAN_SHUTDOWN_BYTES_MAX)
        .ok()
        .and_then(|bytes| CleanShutdown::parse(&bytes).broker_epoch);

    let config = LogConfig {
        index_interval_bytes: settings.index_interval_bytes,
        segment_index_bytes: settings.segment_index_bytes,
        // There are no concurrent readers.
        file_delete_delay_ms: 0,
        ..LogConfig::default()
    };
    let options = OpenOptions {
        threads: settings.threads,
        config: &|_| config.clone(),
        may_reset: settings.may_reset,
        // No producer expires: the directory may have been written long ago, and a broker forgets them by itself.
        now_ms: 0,
        progress: Some(progress),
    };
    let check = |partition: &PartitionDir| check_partition(&**storage, found, partition, &losses, settings);
    let (root, recovery) = open_for_recovery(Arc::clone(storage), found.root(), &options, &check)?;

    let report = Report {
        root: root.path().to_path_buf(),
        is_dry_run: settings.is_dry_run,
        was_clean: found.is_clean_shutdown() && recovery.was_clean,
        partitions: finish_partitions(storage, &root, recovery, losses)?,
        notices: root.notices().to_vec(),
        ..Report::default()
    };
    // A broker epoch in the marker tells the controller that the broker has lost no data. It is kept only if that is
    // true.
    let keeps_epoch = report.was_clean && report.partitions.iter().all(|one| one.status() == Status::Fine);
    let broker_epoch = if keeps_epoch { broker_epoch } else { None };
    let closed = root.close(broker_epoch.unwrap_or(UNKNOWN_BROKER_EPOCH));
    Ok((report, closed))
}

/// Refuses a partition that has an unknown control record, or a loss that the user has not accepted.
fn check_partition(
    storage: &dyn Storage,
    found: &LogDir,
    partition: &PartitionDir,
    losses: &Losses,
    settings: &Settings,
) -> Result<(), Error> {
    let (log, _) = found.listing(partition)?;
    control_records::check(&log)?;

    let Some(loss) = losses.get(&partition.topic_partition) else { return Ok(()) };
    // With `--reset`, the user has accepted that a log which ends before its log start offset is emptied.
    let is_reset = settings.may_reset && log.log_start_checkpoint > Some(loss.offsets.start);
    if loss.may_be_unflushed {
        return Ok(());
    }
    if settings.accepts_loss || is_reset {
        // A shortened segment may end inside a batch. Recovery cuts that only from a segment without an index.
        if let Some(shortened) =
            log.segments.iter().rfind(|one| one.base_offset <= loss.offsets.start).filter(|one| one.has_index)
        {
            let path = shortened.path.with_extension("index");
            storage.remove_file(&path).map_err(io_error("remove", &path))?;
        }
        return discard_manifest(storage, &partition.path);
    }
    Err(Error::MissingRecords(Box::new(loss.clone())))
}

/// Removes the files of the segments that recovery has deleted, and describes all partitions in order.
fn finish_partitions(
    storage: &Arc<dyn Storage>,
    root: &LogManager,
    recovery: LogDirRecovery,
    mut losses: Losses,
) -> Result<Vec<PartitionReport>, Error> {
    let mut partitions = Vec::new();
    for (topic_partition, recovery) in recovery.partitions {
        let Some(log) = root.log(&topic_partition) else { continue };
        log.remove_deleted(now_ms())?;
        let recovered = Recovered {
            log_start_offset: log.log_start_offset(),
            log_end_offset: log.log_end_offset(),
            is_complete: false,
            missing: losses.remove(&topic_partition),
            salvaged: None,
            truncated_at: truncated_at(storage, &log.directory(), &recovery)?,
            recovery,
        };
        partitions
            .push(PartitionReport { topic_partition, outcome: Outcome::Recovered(Box::new(recovered)) });
    }

    for (topic_partition, error) in root.failed() {
        let hint = match error {
            Error::EndsBelowLogStart { .. } => "; --reset empties it, as a broker would",
            Error::MissingRecords(_) => "; --accept-data-loss recovers it without them",
            _ => "",
        };
        let outcome = Outcome::Refused { sentence: error.to_string(), hint, error: Box::new(error.into()) };
        partitions.push(PartitionReport { topic_partition: topic_partition.clone(), outcome });
    }
    partitions.cold_sort_by(|a, b| a.topic_partition.cmp(&b.topic_partition));
    Ok(partitions)
}
