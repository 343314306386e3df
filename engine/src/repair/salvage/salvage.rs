//! `redrive recover` for a store's directory, and the steps of a salvage.
//!
//! Unless the user accepts a loss, the logs are only searched for damage. If there is none, the store's own recovery
//! follows. If the user accepts a loss, a salvage first replaces the damaged parts. It has these steps:
//!
//! 1. The small files, such as settings and checkpoints, are repaired. Every log is read, and the new segments are
//!    staged. No log has changed yet.
//! 2. The empty file `redrive-salvaging` is created. From here on no store opens, and another salvage starts at step 3.
//! 3. The staged files are renamed. The journal and all derived files, such as indexes, are removed.
//! 4. The store's own recovery rebuilds the indexes, makes the coordinator's log agree with the others, and writes a
//!    new journal.
//! 5. `redrive-salvaging` is removed.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::plan::LogPlan;
use super::report::{SalvageReport, SalvagedLog};
use super::small_files::SmallFiles;
use super::staging::{self, names_in, removed_path, sync_directory};
use super::survey::Survey;
use super::transactions::end_doubtful;
use crate::format::error::Error;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::TopicPartition;
use crate::log::journal::{Contents, Expected, JournalFiles, StoredJournal};
use crate::log::{Damage, LogRecovery, Opener};
use crate::log_dir::changed_files::ChangeTracker;
use crate::log_dir::files::change_file;
use crate::log_dir::{
    Admission, JournalRecovery, LogDir, PartitionDir, RootOwner, create_directory, lock_root, refuse_symlink,
};
use crate::repair::inspect::Origin;
use crate::runtime::checkpoint::StoreFileKind;
use crate::store::config::file::ConfigFile;
use crate::store::error::Result;
use crate::store::recovery::salvaging::{is_unfinished, refuse_unfinished, salvaging_path};
use crate::store::recovery::{
    Interrupted, RecoverOptions, RepairReasons, StoreRecovery, check_store_recovery, missing_partition_error,
    missing_partitions, recover_and_close, refuse_strays,
};
use crate::sys::io::{Overlay, Storage};

/// Whether a directory belongs to a store without replicas. A replica must be truncated instead, so that it fetches the
/// rest.
///
/// # Errors
/// [`Error::Io`]
pub fn can_salvage(dir: &LogDir) -> Result<bool, Error> {
    if matches!(Origin::try_of(dir)?, Origin::Server | Origin::Mirror) || dir.is_recorded_as_replica()? {
        return Ok(false);
    }
    let has_journal = JournalFiles::list(dir.storage(), dir.root())?.exist();
    // A journal alone does not prove that this is a store's directory. A broker that has taken it over leaves the
    // journal, but has a `meta.properties` there and deletes the witness.
    if has_journal && !dir.has_broker_identity()? {
        return Ok(true);
    }
    Ok(has_witness(dir)? || is_unfinished(&**dir.storage(), dir.root())?)
}

/// Checks that a store's directory has the partitions of its settings file. A store without a journal is recovered by
/// Kafka's rules, which do not read that file, so it needs this check.
///
/// # Errors
/// [`Error::Config`] for a missing partition, or an I/O error.
pub fn check_stored_partitions(dir: &LogDir) -> Result<(), Error> {
    let storage = &**dir.storage();
    if dir.has_broker_identity()? {
        return Ok(());
    }
    // A damaged settings file shows nothing about partitions.
    let settings = ConfigFile::read(storage, dir.root()).unwrap_or_default();
    for partition in missing_partitions(dir, &settings)? {
        // The next open completes or undoes an interrupted change of a topic.
        let changes = change_file::read_unless_damaged(storage, dir.root())?;
        if changes.iter().any(|change| change.topic == partition.topic) {
            continue;
        }
        // A replica's remedy works for an old backup too.
        let Some(remedy) = dir.explain_stray(&partition) else {
            return Err(missing_partition_error(Opener::Replica, dir.root(), &partition));
        };
        return Err(Error::Config { reason: format!("partition {partition} is missing: {remedy}") });
    }
    Ok(())
}

fn has_witness(dir: &LogDir) -> Result<bool, Error> {
    Ok(state_files(dir)?.contains(&StoreFileKind::Witness))
}

/// The kinds of the files in the first partition of `__transaction_state`.
fn state_files(dir: &LogDir) -> Result<Vec<StoreFileKind>, Error> {
    let state = dir.partitions().iter().filter(|one| one.topic_partition.topic == TRANSACTION_STATE_TOPIC);
    let Some(first) = state.min_by_key(|one| one.topic_partition.partition) else { return Ok(Vec::new()) };
    Ok(names_in(&**dir.storage(), &first.path)?.iter().filter_map(|name| StoreFileKind::of(name)).collect())
}

/// Recovers the directory of a store [without replicas](can_salvage) as an open would, and closes it cleanly. It reads
/// every log. Unless a loss is accepted, it refuses a damaged store, and the salvage report is empty. After an error or
/// a crash, call it again.
///
/// # Errors
/// Those of [`Store::open`](crate::Store::open), [`refuse_damaged`] and [`salvage`].
pub fn recover_store(
    storage: &Arc<dyn Storage>,
    root: &Path,
    options: &RecoverOptions<'_>,
) -> Result<(StoreRecovery, SalvageReport)> {
    if !options.accepts_loss {
        refuse_damaged(&LogDir::open_root(Arc::clone(storage), root, RootOwner::Store)?)?;
        return Ok((recover_and_close(storage, root, options)?, SalvageReport::default()));
    }

    // The trial's overlay would take two paths of one directory for two directories.
    let root = &storage.resolve(root).map_err(Error::io("open", root))?;
    refuse_unrecorded(&LogDir::open_root(Arc::clone(storage), root, RootOwner::Store)?)?;
    if let Some(recovery) = needless_salvage(storage, root, options) {
        // An earlier salvage may have failed at its last step, which is this sync.
        sync_directory(&**storage, root)?;
        return Ok((recovery, SalvageReport::default()));
    }
    run_salvage(storage, root, options)
}

/// A salvage would take the batches of a healthy segment for damage, if an unrecorded one overlaps it.
fn refuse_unrecorded(dir: &LogDir) -> Result<(), Error> {
    let admission =
        Admission { accepts_loss: true, uses_guesses: false, ..Admission::new(dir, Opener::Store) };
    dir.partitions().iter().try_for_each(|partition| admission.admit(partition).map(drop))
}

/// Tries the salvage of a healthy, closed store in memory. Returns its result if the salvage would only write the same
/// journal under a new number, and can therefore be left out. An error is left for the real salvage to meet.
fn needless_salvage(
    storage: &Arc<dyn Storage>,
    root: &Path,
    options: &RecoverOptions<'_>,
) -> Option<StoreRecovery> {
    let dir = LogDir::open_root(Arc::clone(storage), root, RootOwner::Store).ok()?;
    let is_as_closed =
        dir.is_clean_shutdown() && has_witness(&dir).ok()? && read_journal(&dir).ok()?.is_some();
    if !is_as_closed {
        return None;
    }

    // A new journal is a real repair if an open refuses the old one. These checks also keep damaged segments, whose
    // replacements would be large, out of memory.
    refuse_damaged(&dir).ok()?;
    check_store_recovery(&dir).ok()?;

    let tracker = ChangeTracker::new(Arc::new(Overlay::new(Arc::clone(storage))));
    let in_memory: Arc<dyn Storage> = Arc::new(tracker.clone());
    let (recovery, report) = run_salvage(&in_memory, root, options).ok()?;

    // A manifest's bytes depend on its history too, and the check above has shown that it accepts the logs.
    let is_rewritten_anyway = |path: &PathBuf| {
        let kind = path.file_name().and_then(|name| name.to_str()).and_then(StoreFileKind::of);
        matches!(
            kind,
            Some(StoreFileKind::Journal | StoreFileKind::Manifest | StoreFileKind::ManifestWitness)
        )
    };
    let is_needless = report == SalvageReport::default() && tracker.changes().keys().all(is_rewritten_anyway);
    is_needless.then_some(recovery)
}

/// Steps 1 to 5.
fn run_salvage(
    storage: &Arc<dyn Storage>,
    root: &Path,
    options: &RecoverOptions<'_>,
) -> Result<(StoreRecovery, SalvageReport)> {
    let (mut report, repairs) = replace_damaged(storage, root)?;
    let mut recovery = recover_and_close(storage, root, options)?;

    // Even without a damaged batch, a data log can be ahead of `__transaction_state`. Step 4 has then aborted
    // the transactions of the stray producers (see `recovery::consistency`) and deleted their ids, by appending markers
    // and tombstones.
    let losses = std::mem::take(&mut recovery.stray_losses);
    if !losses.is_empty() {
        // Those appends came after the derived files were rebuilt. Repeat steps 3 and 4, so that those files are what
        // another salvage would make of the final logs. `redrive-salvaging` still exists, so this starts at step 3.
        replace_damaged(storage, root)?;
        recover_and_close(storage, root, options)?;
    }

    let salvaging = salvaging_path(root);
    storage.remove_file(&salvaging).map_err(Error::io("remove", &salvaging))?;
    sync_directory(&**storage, root)?;

    // The report must show the losses of step 4 too.
    for (partition, offsets) in losses.aborted {
        report.logs.entry(partition).or_default().aborted_offsets.push(offsets);
    }
    for (partition, end) in losses.outdated {
        let log = report.logs.entry(partition).or_default();
        if !log.has_loss() {
            // An empty range stands for an unknown number of offsets at the end of the log.
            log.lost_offsets.push(end..end);
        }
    }

    recovery.repairs.extend(repairs);
    // The salvage has removed every index itself, so do not report their rebuilding as if a log had been damaged.
    for log in recovery.logs.values_mut().filter(|log| !log.recovery.lost_records()) {
        log.recovery = LogRecovery::default();
    }
    Ok((recovery, report))
}

/// Drops a store's damaged batches, so that it opens and can be read to its end. After an error or a crash, call it
/// again.
///
/// # Errors
/// The directory is locked, is an unfinished backup or needs a newer release; a batch of the transaction log needs
/// more memory or a missing codec; any I/O error.
pub fn salvage(storage: &Arc<dyn Storage>, root: &Path) -> Result<SalvageReport> {
    let options = RecoverOptions { accepts_loss: true, ..RecoverOptions::default() };
    let (_recovery, report) = recover_store(storage, root, &options)?;
    Ok(report)
}

/// Fails if an acknowledged batch is damaged, and the journal cannot replace it. It reads the logs whole, whereas an
/// open reads only their ends. It does not look for missing segments and partitions, which the open detects.
///
/// # Errors
/// [`Error::Inconsistent`]; [`Error::Config`] after an interrupted salvage; [`Error::Io`]
pub fn refuse_damaged(dir: &LogDir) -> Result<(), Error> {
    refuse_unfinished(&**dir.storage(), dir.root())?;
    if !has_witness(dir)? {
        return Ok(());
    }
    let Some(journal) = read_journal(dir)? else { return Ok(()) };

    let journaled = logs_by_name(Some(&journal));
    for partition in dir.partitions() {
        // A partition that the journal does not list has no acknowledged record.
        let Some(&expected) = journaled.get(&partition.topic_partition) else { continue };
        let survey = Survey {
            dir,
            partition,
            journal: Some(expected),
            is_journal_whole: journal.damage.is_none(),
            keeps_all_keys: false,
        };
        // The journal has the batches from its tail offset on, so only damage below that offset is a loss.
        if let Some(offset) = survey.run()?.first_damaged()
            && offset < expected.tail_offset()
        {
            let reason = format!("the batch at offset {offset} is damaged");
            return Err(Opener::Store.inconsistent(Damage::BadBatch, partition.path.clone(), &reason));
        }
    }
    Ok(())
}

/// Runs steps 1 to 3. It holds the directory's lock only until it returns, because step 4 takes that lock itself.
fn replace_damaged(storage: &Arc<dyn Storage>, root: &Path) -> Result<(SalvageReport, RepairReasons)> {
    let _lock = lock_root(&**storage, root)?;
    let dir = LogDir::open_root(Arc::clone(storage), root, RootOwner::Store)?;
    dir.partitions().iter().try_for_each(|partition| refuse_symlink(&**storage, &partition.path))?;

    let mut report = SalvageReport { was_resumed: true, ..SalvageReport::default() };
    let mut repairs = RepairReasons::new();
    if !is_unfinished(&**storage, root)? {
        (report, repairs) = stage(&dir)?;
        let salvaging = salvaging_path(root);
        storage.create_file(&salvaging).map_err(Error::io("create", &salvaging))?;
    }
    sync_directory(&**storage, root)?;

    for partition in reopen(&dir)?.partitions() {
        staging::install(&**storage, &partition.path)?;
        if report.was_resumed {
            // The first attempt's report is gone, but the names of the files that it saved show the lost offsets.
            let lost_offsets = staging::lost_offsets(&**storage, &partition.path)?;
            report.logs.insert(
                partition.topic_partition.clone(),
                SalvagedLog { lost_offsets, ..SalvagedLog::default() },
            );
        }
    }
    report.logs.retain(|_, log| *log != SalvagedLog::default());

    // Remove the journal and the log directory's derived files last. Without them, another program would scan every
    // segment, and would truncate a damaged one that had not been replaced yet.
    remove_journal(storage, root)?;
    staging::install(&**storage, root)?;
    Ok((report, repairs))
}

/// Lists the partitions and reads the small files again.
fn reopen(dir: &LogDir) -> Result<LogDir, Error> {
    LogDir::open_root(Arc::clone(dir.storage()), dir.root(), RootOwner::Store)
}

/// The journal, unless it is unreadable or another program may have changed the logs since it was written.
fn read_journal(dir: &LogDir) -> Result<Option<Contents>, Error> {
    let contents = match StoredJournal::read(&JournalFiles::list(dir.storage(), dir.root())?)? {
        StoredJournal::Readable(contents) => contents,
        // That journal is intact, and its records must not be given up.
        StoredJournal::Newer { path, reason } => return Err(Error::NotRead { path, reason }),
        StoredJournal::Unreadable { .. } | StoredJournal::Absent => return Ok(None),
    };
    // If the witness exists, no other program has changed the logs. If `__transaction_state` has lost its segments, the
    // witness was lost with them, so its absence proves nothing.
    let has_state = state_files(dir)?.contains(&StoreFileKind::Segment);
    if has_witness(dir)? || !has_state {
        return Ok(Some(contents));
    }

    // Another program has opened the logs, so use the journal only if they still match it.
    let resumes_at_checkpoints = false;
    let matches_logs = JournalRecovery::plan(dir, resumes_at_checkpoints)?.shows_logs_agree();
    Ok(matches_logs.then_some(contents))
}

/// Runs step 1: repairs the small files, plans the repair of each log, and stages the new segments.
fn stage(dir: &LogDir) -> Result<(SalvageReport, RepairReasons)> {
    let storage = &**dir.storage();
    let journal = read_journal(dir)?;
    let journal = journal.as_ref();
    let undamaged_journal = journal.filter(|journal| journal.damage.is_none());
    let has_lost_journal = undamaged_journal.is_none() && !dir.is_clean_shutdown();

    // Refuse a partition that a broker has renamed to `-stray`, because its records still exist. An error in the
    // settings file is ignored here, because that file is repaired below.
    refuse_strays(dir, &ConfigFile::read(storage, dir.root()).unwrap_or_default())?;

    let files = SmallFiles { storage, root: dir.root() };
    let settings = files.repair_settings(dir, undamaged_journal)?;
    let repairs = files.restore_from_journal(dir)?;
    files.repair_topic_changes()?;
    files.repair_producer_ids(journal)?;
    let ids = files.topic_ids(dir, &settings)?;
    dir.partitions().iter().try_for_each(|partition| files.repair_partition(partition, &ids))?;

    // Finish interrupted topic deletions now. That needs their witness files, which step 3 removes.
    Interrupted::find(dir, &settings)?.remove(dir)?;
    for topic_partition in missing_partitions(dir, &settings)? {
        let path = dir.root().join(topic_partition.to_string());
        create_directory(storage, &path)?;
        files.repair_partition(&PartitionDir { topic_partition, path }, &ids)?;
    }

    let mut logs = survey(&reopen(dir)?.for_examination(), journal, &settings)?;
    files.repair_log_starts(&logs)?;
    // Plan a marker for each transaction whose outcome may have been lost.
    end_doubtful(storage, &mut logs, has_lost_journal)?;
    logs.iter().try_for_each(|log| staging::stage(storage, log))?;

    let mut removed_files = staging::saved_files(storage, dir.root())?;
    for log in &logs {
        removed_files.extend(staging::saved_files(storage, &log.partition.path)?);
    }
    let logs = logs.into_iter().map(|log| (log.partition.topic_partition, log.report)).collect();
    Ok((SalvageReport { was_resumed: false, has_lost_journal, removed_files, logs }, repairs))
}

/// What the journal expects of each partition that it lists.
fn logs_by_name(journal: Option<&Contents>) -> HashMap<&TopicPartition, &Expected> {
    let logs = journal.into_iter().flat_map(|journal| journal.logs.values());
    logs.map(|log| (&log.entry.partition, log)).collect()
}

/// Reads every log, and returns the plans for their repair.
fn survey(dir: &LogDir, journal: Option<&Contents>, settings: &ConfigFile) -> Result<Vec<LogPlan>, Error> {
    let journaled = logs_by_name(journal);
    let is_journal_whole = journal.is_some_and(|journal| journal.damage.is_none());
    let mut logs = Vec::new();
    for partition in dir.partitions() {
        let name = &partition.topic_partition;
        // A topic without settings may have been compacted by another program.
        let keeps_all_keys = settings.topics.get(&name.topic).is_some_and(|topic| {
            let is_compacted =
                topic.properties.get("cleanup.policy").is_some_and(|policy| policy.contains("compact"));
            !is_compacted
        });
        let journal = journaled.get(name).copied();
        logs.push(Survey { dir, partition, journal, is_journal_whole, keeps_all_keys }.run()?);
    }
    Ok(logs)
}

/// Removes the journal. Unless it was closed cleanly, its files are kept under other names, because they may have
/// records that could not be restored to any log.
fn remove_journal(storage: &Arc<dyn Storage>, root: &Path) -> Result<(), Error> {
    let files = JournalFiles::list(storage, root)?;
    let was_closed =
        matches!(StoredJournal::read(&files)?, StoredJournal::Readable(Contents { is_closed: true, .. }));
    if !was_closed {
        for name in names_in(&**storage, root)? {
            if StoreFileKind::of(&name) == Some(StoreFileKind::Journal) {
                let path = root.join(name);
                storage
                    .rename(&path, &removed_path(&**storage, &path)?)
                    .map_err(Error::io("rename", path))?;
            }
        }
    }
    files.remove()
}
