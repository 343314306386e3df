//! The plan for a directory: the reason to refuse it, or the bytes to add to its logs.
//!
//! A failed sync leaves pages that look written but are not durable, and later syncs skip them. Recovery therefore
//! removes the witness file before it syncs any segment. Without that file, the next attempt writes all of the journal's
//! bytes again, even those that a segment seems to have.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::case::{Findings, examine};
use super::comparison::{Patch, Scan};
use crate::cold::ColdSort;
use crate::error::Error;
use crate::io::Storage;
use crate::io::storage::{exists, remove_if_there};
use crate::journal::{Contents, JournalFiles, StoredJournal, WITNESS};
use crate::log::{RECOVERY_CHECKPOINT, note_if_failed_sync};
use crate::log_dir::files::layout::{CLEAN_SHUTDOWN, CLEANER_OFFSETS, LEADER_EPOCHS, RECOVERY_POINTS};
use crate::log_dir::view::{LogDir, lock_root, refuse_symlink};
use crate::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::types::{Offset, ProducerId, TopicPartition};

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
#[derive(Debug)]
pub(crate) struct JournalRecovery {
    storage: Arc<dyn Storage>,
    root: PathBuf,
    pub(crate) files: JournalFiles,
    /// `None` if there is no journal or it is unreadable.
    contents: Option<Contents>,
    witnesses: Vec<PathBuf>,
    /// The partition directory in which a store creates the witness file.
    witness_directory: Option<PathBuf>,
    findings: Findings,
}

impl LogDir {
    /// Compares all logs of the log directory with a [`Store`](crate::Store)'s journal, without changing anything.
    ///
    /// Cost: a listing if there is no journal. After a crash, one read of it and of the unflushed batches.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn journal_status(&self) -> Result<JournalStatus, Error> {
        if self.is_held() {
            return Ok(JournalStatus::Complete);
        }
        let whole = Self::open_root_for_writing(Arc::clone(self.storage()), self.root())?;
        let recovery = JournalRecovery::plan(&whole, true)?;
        let mut unapplied: Vec<_> = recovery.missing().map(|patch| patch.partition.clone()).collect();
        unapplied.cold_sort();
        Ok(match recovery.findings.refusal {
            Some(error) => JournalStatus::Inconsistent(error),
            None if unapplied.is_empty() => JournalStatus::Complete,
            None => JournalStatus::Unapplied(unapplied),
        })
    }

    /// Adds what the journal of a crashed [`Store`](crate::Store) still can to the logs, and removes it, even if
    /// acknowledged data is missing. Recover the directory next.
    ///
    /// # Errors
    /// [`Error::HeldByBroker`]; [`Error::Io`]
    pub fn discard_journal(&self) -> Result<(), Error> {
        let _lock = lock_root(&**self.storage(), self.root())?;
        JournalRecovery::take_over(
            &Self::open_root_for_writing(Arc::clone(self.storage()), self.root())?,
            true,
        )
    }
}

impl JournalRecovery {
    /// With `resumes`, crash recovery is going to start at the recovery checkpoints.
    pub(crate) fn plan(dir: &LogDir, resumes: bool) -> Result<Self, Error> {
        Self::plan_without(dir, resumes, &[])
    }

    /// Like [`plan`](Self::plan), but expects nothing of the `ignored` partitions, which are being deleted.
    pub(crate) fn plan_without(
        dir: &LogDir,
        resumes: bool,
        ignored: &[TopicPartition],
    ) -> Result<Self, Error> {
        let storage = Arc::clone(dir.storage());
        let root = dir.root().to_owned();
        let files = JournalFiles::list(&storage, &root)?;
        let state =
            dir.partitions().iter().filter(|one| one.topic_partition.topic == TRANSACTION_STATE_TOPIC);
        let first_state = state.clone().min_by_key(|one| one.topic_partition.partition);
        let mut witnesses = Vec::new();
        for path in state.map(|one| one.path.join(WITNESS)) {
            if exists(&*storage, &path).map_err(Error::io("read", &path))? {
                witnesses.push(path);
            }
        }
        let mut journal = StoredJournal::read(&files)?;
        if let StoredJournal::Readable(contents) = &mut journal {
            contents.logs.retain(|_, expected| !ignored.contains(&expected.entry.partition));
        }
        let scan = if resumes { Scan::FromCheckpoint } else { Scan::FromRecoveryPoint };
        let findings = examine(dir, &journal, !witnesses.is_empty(), scan)?;
        let contents = match journal {
            StoredJournal::Readable(contents) => Some(contents),
            StoredJournal::Absent | StoredJournal::Unreadable { .. } => None,
        };
        let witness_directory = first_state.map(|one| one.path.clone());
        Ok(Self { storage, root, files, contents, witnesses, witness_directory, findings })
    }

    /// Returns the first reason to refuse the directory, once.
    pub(crate) fn take_refusal(&mut self) -> Option<Error> {
        self.findings.refusal.take()
    }

    /// Whether the journal lists the partition, and no other program can have deleted its topic since.
    pub(crate) fn lists(&self, partition: &TopicPartition) -> bool {
        let mut logs = self.contents.iter().flat_map(|contents| contents.logs.values());
        !self.witnesses.is_empty() && logs.any(|expected| expected.entry.partition == *partition)
    }

    /// Whether the journal shows that the logs agree with each other.
    pub(crate) fn is_vouched(&self) -> bool {
        self.findings.is_vouched
    }

    /// What any writer but a store does first: completes the logs of a crashed store and removes its journal.
    pub(crate) fn take_over(dir: &LogDir, accepts_loss: bool) -> Result<(), Error> {
        let mut plan = Self::plan(dir, false)?;
        // With a closed journal or none there is nothing to apply, and the directory is checked as a broker's would be.
        let is_plain = plan.contents.as_ref().map_or(!plan.files.exist(), |contents| contents.is_closed);
        if is_plain {
            return plan.remove_witnesses();
        }
        if let Some(error) = plan.take_refusal() {
            if !accepts_loss {
                return Err(error);
            }
            plan.distrust_logs(dir)?;
        }
        plan.apply()?;
        // A store keeps the journal until crash recovery has synced the logs, but here it goes first.
        for patch in &plan.findings.patches {
            if patch.has_failed_sync {
                // `apply` skips bytes that a reader holds.
                plan.write(patch, patch.position, &patch.suspect)?;
            }
            if patch.has_failed_sync || !patch.is_written() {
                plan.sync(patch)?;
            }
        }
        plan.files.remove()
    }

    /// Fails if recovery has truncated a log below its acknowledged end after all, which takes a second fault.
    pub(crate) fn check_recovered(
        &self,
        end_of: impl Fn(&TopicPartition) -> Option<Offset>,
    ) -> Result<(), Error> {
        match self.findings.ends.iter().find(|(partition, end)| end_of(partition) < Some(*end)) {
            None => Ok(()),
            Some((partition, end)) => Err(Error::Inconsistent {
                path: self.root.join(partition.to_string()),
                reason: format!(
                    "records up to offset {end} were acknowledged, but recovery could not keep them"
                ),
            }),
        }
    }

    /// No lower id is unused.
    pub(crate) fn next_producer_id(&self) -> ProducerId {
        ProducerId(self.contents.as_ref().map_or(0, |contents| contents.next_producer_id))
    }

    /// Writes what the logs lack. Safe to interrupt and repeat. Crash recovery must follow, to index those batches.
    pub(crate) fn apply(&self) -> Result<(), Error> {
        if let Some(contents) = self.contents.as_ref().filter(|_| !self.is_applied()) {
            // A segment must never be ahead of the durable journal.
            contents.sync(&self.files)?;
            // Crash recovery must run, or the new batches would stay out of the indexes and the producer state.
            self.remove(&self.root.join(CLEAN_SHUTDOWN))?;
        }
        for patch in &self.findings.patches {
            match self.write(patch, patch.position, &patch.suspect) {
                // A reader in this process still holds those bytes. If their sync has failed, the partition has a marker,
                // and crash recovery copies the file.
                Err(Error::Io { source, .. }) if source.kind() == ErrorKind::InvalidInput => {}
                written => written?,
            }
            self.write(patch, patch.position + patch.suspect.len() as u64, &patch.missing)?;
        }
        // Before any sync of a segment, and because crash recovery changes the segments without telling the journal.
        self.remove_witnesses()?;
        self.findings
            .patches
            .iter()
            .filter(|patch| patch.is_written())
            .try_for_each(|patch| self.sync(patch))?;
        for Patch { partition, missing, .. } in self.missing() {
            tracing::info!(%partition, bytes = missing.len(), "completed a log from the journal");
        }
        Ok(())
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
        // The file may also have batches that bypassed the journal, which only crash recovery can rewrite.
        file.sync_data()
            .map_err(|error| note_if_failed_sync(&*self.storage, directory, Error::sync(path)(error)))
    }

    /// Makes crash recovery scan every log from its start, truncate it at the first bad batch, and rebuild
    /// the files that would go on showing the loss.
    pub(crate) fn distrust_logs(&self, dir: &LogDir) -> Result<(), Error> {
        let checkpoints = dir
            .partitions()
            .iter()
            .flat_map(|one| [RECOVERY_CHECKPOINT, LEADER_EPOCHS].map(|name| one.path.join(name)));
        checkpoints
            .chain([CLEAN_SHUTDOWN, RECOVERY_POINTS, CLEANER_OFFSETS].map(|name| self.root.join(name)))
            .try_for_each(|path| self.remove(&path))
    }

    pub(crate) fn is_applied(&self) -> bool {
        self.missing().next().is_none()
    }

    fn missing(&self) -> impl Iterator<Item = &Patch> {
        self.findings.patches.iter().filter(|patch| !patch.missing.is_empty())
    }

    fn remove_witnesses(&self) -> Result<(), Error> {
        match &self.witness_directory {
            // An earlier attempt may have failed to sync the removal.
            Some(directory) if self.witnesses.is_empty() && self.files.exist() => {
                self.storage.sync_directory(directory).map_err(Error::sync(directory))
            }
            _ => self.witnesses.iter().try_for_each(|path| self.remove(path)),
        }
    }

    /// Syncs even if the file is absent, because an earlier attempt may have failed to.
    fn remove(&self, path: &Path) -> Result<(), Error> {
        remove_if_there(&*self.storage, path).map_err(Error::io("remove", path))?;
        let Some(parent) = path.parent() else { return Ok(()) };
        self.storage.sync_directory(parent).map_err(Error::sync(parent))
    }
}
