//! Plans and applies the recovery of a directory from a store's journal. The plan is a reason to refuse the directory,
//! or the bytes to add to its logs and the small files to repair.
//!
//! The witness file has three states. It is in place, or renamed while a store is opening, or removed. Recovery also
//! removes it, if it accepts a loss or runs for a program that will not keep the journal.
//!
//! A *patch* has the journal's bytes for the end of one segment, in two consecutive parts. The segment has the
//! `suspect` bytes, but a failed sync may have left them in the page cache only. It lacks the `missing` bytes.
//!
//! A failed sync leaves pages that look written but are not durable, and later syncs skip them. Recovery's own syncs
//! can fail too, so it renames or removes the witness file before it syncs any segment. That tells the next attempt
//! not to trust the segments: it writes all of the journal's bytes again, even those that a segment seems to have.

use std::collections::{BTreeMap, HashSet};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

use super::case::{AcknowledgedEnds, Findings, examine};
use super::comparison::{Patch, Scan};
use super::policies;
use super::repairs::{Repair, Repairs};
use super::witness::{Witness, remove_durably};
use crate::format::error::Error;
use crate::format::types::{Offset, ProducerId, TopicPartition};
use crate::log::journal::{Contents, JournalFiles, StoredJournal};
use crate::log::manifest_file::discard_manifest;
use crate::log::segment::failed_syncs::note_if_failed_sync;
use crate::log::{Damage, Opener, RECOVERY_CHECKPOINT};
use crate::log_dir::files::layout::{CLEAN_SHUTDOWN, CLEANER_OFFSETS, LEADER_EPOCHS, RECOVERY_POINTS};
use crate::log_dir::view::{LogDir, RootOwner, lock_root, refuse_symlink};
use crate::runtime::checkpoint::StoreFileKind;
use crate::runtime::pool::{map_on_threads, threads_for_syncs};
use crate::sys::cold::{ColdCollect, ColdSort};
use crate::sys::io::Storage;

/// The state of a directory's commit journal, from [`LogDir::journal_status`].
#[derive(Debug)]
#[non_exhaustive]
pub enum JournalStatus {
    /// The logs need nothing from a journal, or a running store holds the directory.
    Complete,
    /// These partitions lack records that only the journal has. Opening the directory for writing adds them.
    Unapplied(Vec<TopicPartition>),
    /// Acknowledged data is missing, or the files are from different moments.
    Inconsistent(Error),
}

/// The result of comparing a directory with its journal.
///
/// A store without replicas makes these calls, in this order. Steps 1 to 3 change no file.
///
/// 1. [`plan_for_store`](Self::plan_for_store).
/// 2. [`check_repairable`](Self::check_repairable), unless it accepts a loss, and
///    [`check_policies`](Self::check_policies).
/// 3. Its own checks of the [repaired](Self::take_repaired) directory, and [`take_refusal`](Self::take_refusal).
/// 4. [`distrust_logs`](Self::distrust_logs), if step 3 has found a loss and the store accepts it.
/// 5. [`apply`](Self::apply).
/// 6. Crash recovery of each log, and then [`check_recovered`](Self::check_recovered).
///
/// A manager calls only [`take_over`](Self::take_over), and a store with replicas
/// [`take_over_replica`](Self::take_over_replica). After a crash, those run steps 1 to 5 without a store's own checks,
/// sync the logs, and remove the journal. A reader calls [`plan`](Self::plan) and [`into_status`](Self::into_status).
///
/// Steps 2 and 3 move their errors out of the plan, and steps 4 and 5 use up its [`repairs`](Self::repairs).
#[derive(Debug)]
pub(crate) struct JournalRecovery {
    storage: Arc<dyn Storage>,
    root: PathBuf,
    pub(crate) files: JournalFiles,
    /// `None` if there is no journal or it is unreadable.
    contents: Option<Contents>,
    witness: Witness,
    fate: JournalFate,
    /// Whether the directory has the marker of a clean shutdown.
    was_clean: bool,
    findings: Findings,
    /// The repairs that are still to be made.
    repairs: Repairs,
    /// The directory with those repairs made in memory.
    repaired: Option<LogDir>,
    /// The threads that repair and sync the partitions.
    sync_threads: usize,
}

/// What becomes of the journal. The witness file stays only if the journal is `Kept`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum JournalFate {
    /// It still describes the logs after recovery.
    Kept,
    /// It is absent or unreadable.
    Unusable,
    /// The logs go to a program that writes without it.
    TakenOver,
    /// The caller has accepted a loss, so the logs may not match it.
    LossAccepted,
}

/// The program that examines a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Caller {
    /// A program that changes nothing.
    Reader,
    /// `Logs` or a command, which repairs files only where the witness file shows that they are a store's.
    Manager,
    Store,
}

impl LogDir {
    /// Compares all logs of the log directory with a [`Store`](crate::Store)'s journal, without changing anything.
    ///
    /// Cost: a listing if there is no journal. After a crash, one read of it and of the unflushed batches.
    ///
    /// # Errors
    /// [`Error::NeedsRecovery`] while another process is opening the store; [`Error::Io`].
    pub fn journal_status(&self) -> Result<JournalStatus, Error> {
        Ok(self.compare_with_journal()?.map_or(JournalStatus::Complete, JournalRecovery::into_status))
    }

    /// The plan for the whole log directory, or `None` if a running store holds it.
    pub(crate) fn compare_with_journal(&self) -> Result<Option<JournalRecovery>, Error> {
        if self.has_running_owner()? {
            return Ok(None);
        }
        let whole = Self::open_root(Arc::clone(self.storage()), self.root(), RootOwner::Detect)?;
        let resumes = true;
        JournalRecovery::plan(&whole, resumes).map(Some)
    }

    /// Copies the usable records from the journal of a crashed [`Store`](crate::Store) to the logs. Then removes the
    /// journal, even if acknowledged data is missing. Recover the directory next.
    ///
    /// # Errors
    /// [`Error::HeldByBroker`]; [`Error::Config`] for a damaged topic policy; [`Error::Io`]
    pub fn discard_journal(&self) -> Result<(), Error> {
        let _lock = lock_root(&**self.storage(), self.root())?;
        let accepts_loss = true;
        JournalRecovery::take_over(
            &Self::open_root(Arc::clone(self.storage()), self.root(), RootOwner::Detect)?,
            accepts_loss,
        )
    }
}

impl JournalRecovery {
    /// Compares a directory with its journal, and changes nothing. `resumes` says that crash recovery is going to start
    /// at each log's recovery checkpoint. If it is false, recovery starts at the recovery point, as in Kafka.
    pub(crate) fn plan(dir: &LogDir, resumes: bool) -> Result<Self, Error> {
        let threads = 1;
        Self::plan_as(Caller::Reader, dir, resumes, &[], threads)
    }

    /// Like [`plan`](Self::plan), for a store. It expects nothing of the `ignored` partitions, which are being
    /// deleted. It uses up to `threads` threads.
    pub(crate) fn plan_for_store(
        dir: &LogDir,
        resumes: bool,
        ignored: &[TopicPartition],
        threads: usize,
    ) -> Result<Self, Error> {
        Self::plan_as(Caller::Store, dir, resumes, ignored, threads)
    }

    fn plan_as(
        caller: Caller,
        dir: &LogDir,
        resumes: bool,
        ignored: &[TopicPartition],
        threads: usize,
    ) -> Result<Self, Error> {
        let storage = Arc::clone(dir.storage());
        let root = dir.root().to_owned();
        let files = JournalFiles::list(&storage, &root)?;
        let witness = Witness::find(dir)?;
        let mut journal = StoredJournal::read(&files)?;
        if let StoredJournal::Readable(contents) = &mut journal {
            contents.logs.retain(|_, expected| !ignored.contains(&expected.entry.partition));
        }

        let scan = if resumes { Scan::FromCheckpoint } else { Scan::FromRecoveryPoint };
        let current_journal = match &journal {
            StoredJournal::Readable(contents) if is_current(contents, &witness) => Some(contents),
            _ => None,
        };
        // Without a witness file, the directory may be a broker's, and only a store repairs it. A manager still refuses
        // a malformed checkpoint.
        let repairs = match caller {
            Caller::Reader if !witness.exists() => Repairs::default(),
            Caller::Manager if !witness.exists() => Repairs::check_only(dir)?,
            _ => Repairs::find(dir, current_journal, ignored, threads)?,
        };

        let repaired = repairs.preview(dir)?;
        let findings = examine(repaired.as_ref().unwrap_or(dir), &journal, &witness, scan, threads)?;

        let contents = match journal {
            StoredJournal::Readable(contents) => Some(contents),
            StoredJournal::Absent | StoredJournal::Unreadable { .. } | StoredJournal::Newer { .. } => None,
        };
        let fate = if contents.is_some() { JournalFate::Kept } else { JournalFate::Unusable };
        Ok(Self {
            storage,
            root,
            files,
            contents,
            witness,
            fate,
            was_clean: dir.is_clean_shutdown(),
            findings,
            repairs,
            repaired,
            sync_threads: threads_for_syncs(threads),
        })
    }

    /// Takes the view of the directory as it is after [`repair_files`](Self::repair_files). It is `None` if that changes
    /// nothing.
    pub(crate) fn take_repaired(&mut self) -> Option<LogDir> {
        self.repaired.take()
    }

    /// Fails if a malformed checkpoint cannot be rebuilt. Only the first call returns that error.
    pub(crate) fn check_repairable(&mut self) -> Result<(), Error> {
        self.repairs.refusal.take().map_or(Ok(()), Err)
    }

    /// Replaces the damaged small files. Call it before the witness file is removed, because the journal's facts count
    /// as outdated without that file.
    pub(crate) fn repair_files(&mut self) -> Result<(), Error> {
        std::mem::take(&mut self.repairs).apply(&*self.storage, &self.root, self.sync_threads)
    }

    /// Fails with [`Error::Config`] if the settings file has a retention or cleanup policy that the store has not
    /// written. This applies even if the caller accepts lost records, because such a policy would delete intact ones.
    pub(crate) fn check_policies(&self) -> Result<(), Error> {
        let current = self.contents.as_ref().filter(|contents| is_current(contents, &self.witness));
        current.map_or(Ok(()), |contents| policies::check(&*self.storage, &self.root, contents))
    }

    /// The small files that [`repair_files`](Self::repair_files) would replace.
    pub(crate) fn repairs(&self) -> &[Repair] {
        &self.repairs.list
    }

    /// The reason for each of those [`repairs`](Self::repairs), by the path of its file.
    pub(crate) fn repair_reasons(&self) -> BTreeMap<PathBuf, String> {
        self.repairs.list.iter().map(|repair| (repair.path.clone(), repair.fault.to_string())).cold_collect()
    }

    pub(crate) fn into_status(self) -> JournalStatus {
        let mut unapplied: Vec<_> = self.unapplied_patches().map(|patch| patch.partition.clone()).collect();
        unapplied.cold_sort();
        match self.findings.refusal {
            Some(error) => JournalStatus::Inconsistent(error),
            None if unapplied.is_empty() => JournalStatus::Complete,
            None => JournalStatus::Unapplied(unapplied),
        }
    }

    /// Whether the journal shows that the directory is not a copy.
    pub(crate) fn is_original(&self) -> Result<bool, Error> {
        self.contents.as_ref().map_or(Ok(false), |contents| contents.is_original(&self.files))
    }

    pub(crate) fn acknowledged_ends(&self) -> AcknowledgedEnds {
        self.findings.ends.clone()
    }

    /// Takes the first reason to refuse the directory. A second call returns `None`.
    pub(crate) fn take_refusal(&mut self) -> Option<Error> {
        self.findings.refusal.take()
    }

    /// Whether the journal lists the partition, and no other program can have deleted its topic since.
    pub(crate) fn lists(&self, partition: &TopicPartition) -> bool {
        let mut logs = self.contents.iter().flat_map(|contents| contents.logs.values());
        self.witness.exists() && logs.any(|expected| expected.entry.partition == *partition)
    }

    /// The partitions in which a crashed store has left nothing unsynced that matters, [except appends](crate::log::Inherited).
    pub(crate) fn only_appended_to(&self) -> HashSet<&TopicPartition> {
        // An open repairs the logs without a record in the journal, so the last one must have finished.
        let was_running = self.fate == JournalFate::Kept && self.witness.exists() && !self.witness.is_opening;
        let Some(contents) = self.contents.as_ref().filter(|_| was_running) else { return HashSet::new() };
        if contents.is_closed || contents.has_abandoned_write {
            return HashSet::new();
        }

        // In an open-ended log, a write may have failed and been removed again without the journal's knowledge.
        let entries = contents.logs.values().map(|expected| &expected.entry);
        entries.filter(|entry| !entry.is_open_ended).map(|entry| &entry.partition).collect()
    }

    /// Whether a store was the last to open the directory.
    pub(crate) fn has_witness(&self) -> bool {
        self.witness.exists()
    }

    /// Whether the journal accounts for all that is in the logs, which shows that they are from the same moment.
    pub(crate) fn shows_logs_agree(&self) -> bool {
        self.findings.logs_agree
    }

    /// Completes the logs of a crashed store and removes its journal. Any writer other than a store does this first.
    pub(crate) fn take_over(dir: &LogDir, accepts_loss: bool) -> Result<(), Error> {
        Self::take_over_as(Caller::Manager, dir, &[], accepts_loss)
    }

    /// Like [`take_over`](Self::take_over), for a store with replicas, which is deleting the `ignored` partitions.
    pub(crate) fn take_over_replica(
        dir: &LogDir,
        ignored: &[TopicPartition],
        accepts_loss: bool,
    ) -> Result<(), Error> {
        Self::take_over_as(Caller::Store, dir, ignored, accepts_loss)
    }

    fn take_over_as(
        caller: Caller,
        dir: &LogDir,
        ignored: &[TopicPartition],
        accepts_loss: bool,
    ) -> Result<(), Error> {
        if dir.has_file(StoreFileKind::Salvaging.facts().name)? {
            let cause = "its salvage was interrupted";
            return Err(Opener::Store.inconsistent(Damage::Hole, dir.root().to_owned(), cause));
        }

        let resumes = false;
        let threads = 1;
        let mut plan = Self::plan_as(caller, dir, resumes, ignored, threads)?;
        plan.check_policies()?;
        if !accepts_loss {
            plan.check_repairable()?;
        }
        plan.fate = JournalFate::TakenOver;

        // With a closed journal or none there is nothing to apply, and the directory is checked as a broker's would be.
        let is_closed_or_absent = match &plan.contents {
            Some(contents) => contents.is_closed,
            None => !plan.files.exist(),
        };
        if is_closed_or_absent {
            plan.repair_files()?;
            return plan.update_witness();
        }

        if let Some(error) = plan.take_refusal() {
            if !accepts_loss {
                return Err(error);
            }
            plan.distrust_logs(dir)?;
        }

        plan.apply()?;
        // A store keeps its journal until crash recovery has synced the logs. Here the journal is removed before crash
        // recovery, so its bytes must be durable in the logs first.
        plan.sync_remaining_patches()?;
        plan.files.remove()
    }

    /// The journal's next producer id. Every lower id may be in use.
    pub(crate) fn next_producer_id(&self) -> ProducerId {
        ProducerId(self.contents.as_ref().map_or(0, |contents| contents.next_producer_id))
    }

    /// Writes the batches that the logs lack. The call is safe to interrupt and repeat. Crash recovery must follow, to
    /// index those batches.
    pub(crate) fn apply(&mut self) -> Result<(), Error> {
        assert!(
            self.findings.refusal.is_none() || self.fate != JournalFate::Kept,
            "a refusal was neither returned nor accepted"
        );

        self.repair_files()?;
        if let Some(contents) = &self.contents
            && !self.is_applied()
        {
            // A segment must never be ahead of the durable journal.
            contents.sync(&self.files)?;
            // Crash recovery must run, or the new batches would stay out of the indexes and the producer state.
            remove_durably(&*self.storage, &self.root.join(CLEAN_SHUTDOWN))?;
        }

        for patch in &self.findings.patches {
            match self.write(patch, patch.position, &patch.suspect) {
                // `InvalidInput` means that a reader in this process still holds those bytes, so they cannot be
                // overwritten. Skipping them is safe: if their sync has failed, the partition has a marker file that
                // makes crash recovery copy the whole segment.
                Err(Error::Io { source, .. }) if source.kind() == ErrorKind::InvalidInput => {}
                written => written?,
            }
            self.write(patch, patch.position + patch.suspect.len() as u64, &patch.missing)?;
        }

        // Update the witness file before any segment is synced. From here on, a sync may fail and crash recovery may
        // change the segments, and the journal records neither.
        self.update_witness()?;
        let written = Vec::from_iter(self.findings.patches.iter().filter(|patch| patch.is_written()));
        let synced = map_on_threads(&written, self.sync_threads, |patch| self.sync(patch));
        synced.into_iter().collect::<Result<(), Error>>()?;

        for Patch { partition, missing, .. } in self.unapplied_patches() {
            tracing::info!(%partition, bytes = missing.len(), "completed a log from the journal");
        }
        Ok(())
    }

    /// Makes those of the journal's bytes durable that `apply` has left for crash recovery to sync.
    fn sync_remaining_patches(&self) -> Result<(), Error> {
        for patch in &self.findings.patches {
            if patch.has_failed_sync {
                // `apply` may have skipped these bytes, because a reader held them.
                self.write(patch, patch.position, &patch.suspect)?;
                self.sync(patch)?;
            } else if !patch.is_written() {
                // `apply` has neither written nor synced this segment. It had all the bytes already, but perhaps only
                // in the page cache.
                self.sync(patch)?;
            }
        }
        Ok(())
    }

    /// Fails if crash recovery has truncated a log below its acknowledged end. The plan has already checked the logs,
    /// so this can happen only after a further fault. `end_of` returns a partition's log end offset.
    pub(crate) fn check_recovered(
        &self,
        end_of: impl Fn(&TopicPartition) -> Option<Offset>,
    ) -> Result<(), Error> {
        match self.findings.ends.iter().find(|(partition, end)| end_of(partition) < Some(end.offset)) {
            None => Ok(()),
            Some((partition, end)) => {
                let cause = format!(
                    "records up to offset {} were acknowledged, but recovery could not keep them",
                    end.offset
                );
                Err(Opener::Store.inconsistent(
                    Damage::LostEnd,
                    self.root.join(partition.to_string()),
                    &cause,
                ))
            }
        }
    }

    fn write(&self, Patch { path, .. }: &Patch, position: u64, bytes: &[u8]) -> Result<(), Error> {
        if bytes.is_empty() {
            return Ok(());
        }
        refuse_symlink(&*self.storage, path)?;
        let file = self.storage.open_writable(path).map_err(Error::io("open", path))?;
        file.write_at(position, bytes).map_err(Error::io("write to", path))
    }

    fn sync(&self, Patch { directory, path, .. }: &Patch) -> Result<(), Error> {
        let file = self.storage.open_writable(path).map_err(Error::io("open", path))?;
        // The file may also have batches that bypassed the journal. If the sync fails, the journal cannot restore
        // those, so a marker file in the partition tells crash recovery to rewrite them.
        file.sync_data().map_err(|error| {
            note_if_failed_sync(&*self.storage, directory, file.id(), Error::sync(path)(error))
        })
    }

    /// Accepts a loss. It makes crash recovery scan every log from its start and truncate it at the first bad batch. It
    /// also removes the manifests, checkpoints and leader epochs, which would otherwise keep reporting the loss.
    pub(crate) fn distrust_logs(&mut self, dir: &LogDir) -> Result<(), Error> {
        self.repair_files()?;
        self.fate = JournalFate::LossAccepted;

        for partition in dir.partitions() {
            discard_manifest(&*self.storage, &partition.path)?;
            for name in [RECOVERY_CHECKPOINT, LEADER_EPOCHS] {
                remove_durably(&*self.storage, &partition.path.join(name))?;
            }
        }
        for name in [CLEAN_SHUTDOWN, RECOVERY_POINTS, CLEANER_OFFSETS] {
            remove_durably(&*self.storage, &self.root.join(name))?;
        }
        Ok(())
    }

    /// Whether the logs already have all the journal's bytes.
    pub(crate) fn is_applied(&self) -> bool {
        self.unapplied_patches().next().is_none()
    }

    /// The patches with bytes that their segment lacks.
    fn unapplied_patches(&self) -> impl Iterator<Item = &Patch> {
        self.findings.patches.iter().filter(|patch| !patch.missing.is_empty())
    }

    /// Whether a store has closed the directory, and recovery has nothing to complete in it.
    fn is_cleanly_closed(&self) -> bool {
        let is_closed = self.contents.as_ref().is_some_and(|contents| contents.is_closed);
        let has_work = !self.findings.patches.is_empty() || !self.findings.swapped.is_empty();
        self.was_clean && is_closed && !has_work && self.witness.is_in_place()
    }

    /// Renames the witness file to mark an open in progress, or removes it if the journal no longer describes the logs.
    /// A cleanly closed directory keeps the file as it is.
    fn update_witness(&self) -> Result<(), Error> {
        match self.fate {
            JournalFate::Kept if self.is_cleanly_closed() => Ok(()),
            JournalFate::Kept => self.witness.mark_opening(&*self.storage, &self.findings.swapped),
            _ if self.witness.exists() || self.files.exist() => self.witness.remove(&*self.storage),
            _ => Ok(()),
        }
    }
}

/// Whether a journal has the latest values of the small files.
fn is_current(contents: &Contents, witness: &Witness) -> bool {
    witness.exists() && contents.damage.is_none()
}
