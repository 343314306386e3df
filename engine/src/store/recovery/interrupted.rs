//! Finds and removes what interrupted topic changes have left in a directory.
//!
//! A change is recorded in a file of changes before it begins. It is *decided* when the settings file is replaced. So
//! recovery completes a change that the settings file shows, and undoes any other:
//!
//! | change | the settings file | recovery |
//! |---|---|---|
//! | creation or growth | has the new partitions | keeps them |
//! | | lacks them | removes them |
//! | an id for existing partitions | has the id | keeps it |
//! | | lacks it | removes it |
//! | deletion | has the topic | keeps it; nothing was deleted yet |
//! | | lacks it | removes its partitions, and later the consumers' positions in it |
//!
//! A broker or an older release may have used the directory since, and ignored the change. Its records must not be
//! lost. So a new partition is kept if it has records. A deleted topic is kept if it now has another id, or if another
//! program has opened it since the deletion began. To detect that, a deletion puts a witness file in each partition.

use std::collections::HashSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::format::batch::LOG_OVERHEAD;
use crate::format::error::Error;
use crate::format::types::TopicPartition;
use crate::log::journal::WITNESS;
use crate::log_dir::files::change_file::{self, Action, Change};
use crate::log_dir::files::layout::PARTITION_METADATA;
use crate::log_dir::files::{PartitionMetadata, Uuid};
use crate::log_dir::{DirectoryName, LogDir, NoticeKind, PartitionDir, discard_partition, remove_tree};
use crate::store::config::file::ConfigFile;
use crate::sys::cold::ColdSort;
use crate::sys::io::storage::{read_full_at, read_small, remove_if_there};
use crate::sys::io::{EntryKind, Storage};

/// The remains of the interrupted topic changes in a directory.
#[derive(Debug, Default)]
pub(crate) struct Interrupted {
    /// Whether the directory has a file of changes.
    pub(crate) is_recorded: bool,
    /// The partitions that belong to no topic. They may be incomplete, so nothing may read them.
    pub(crate) partitions: Vec<TopicPartition>,
    /// The deletions that were decided.
    pub(crate) deletions: Vec<Change>,
    /// The directories that those deletions have already renamed to `-delete`.
    renamed: Vec<PathBuf>,
    /// The partitions that may have been given a topic id which the settings file never got. Their ids are removed.
    undecided_ids: Vec<PathBuf>,
}

impl Interrupted {
    /// Compares the recorded changes with the settings `file`, to find what must be removed. It changes nothing.
    pub(crate) fn find(dir: &LogDir, file: &ConfigFile) -> Result<Self, Error> {
        let storage = &**dir.storage();
        let Some(changes) = change_file::read(storage, dir.root())? else { return Ok(Self::default()) };
        let mut found = Self { is_recorded: true, ..Self::default() };
        for change in changes {
            let stored = file.topics.get(&change.topic);
            let mut partitions = dir.partitions().to_vec();
            partitions.retain(|partition| partition.topic_partition.topic == change.topic);
            match &change.action {
                Action::Create(numbers) => {
                    // Undo only the new partitions that the settings file does not count yet.
                    let count = stored.map_or(0, |stored| stored.partitions);
                    let undecided: HashSet<_> = numbers.iter().filter(|number| **number >= count).collect();
                    partitions.retain(|partition| undecided.contains(&partition.topic_partition.partition));
                    found.undo_creation(storage, partitions)?;
                }
                Action::AssignId => {
                    let is_decided = stored.is_some_and(|stored| stored.id == change.id);
                    if !is_decided {
                        found.undo_assignment(storage, change.id, partitions)?;
                    }
                }
                Action::Delete => {
                    let is_decided = stored.is_none();
                    if is_decided {
                        found.complete_deletion(dir, change, partitions)?;
                    }
                }
            }
        }

        // A partition can be listed twice: its creation may have failed on a full disk, and its topic then been
        // deleted.
        found.partitions.cold_sort();
        found.partitions.dedup();
        Ok(found)
    }

    /// Whether a partition is one of [`partitions`](Self::partitions).
    pub(crate) fn has(&self, partition: &TopicPartition) -> bool {
        self.partitions.binary_search(partition).is_ok()
    }

    /// The partitions of a directory that are not going to be removed.
    pub(super) fn remaining(&self, dir: &LogDir) -> Vec<PartitionDir> {
        dir.partitions().iter().filter(|one| !self.has(&one.topic_partition)).cloned().collect()
    }

    /// Removes what was found. Safe to interrupt and repeat.
    pub(crate) fn remove(&self, dir: &LogDir) -> Result<(), Error> {
        if !self.is_recorded {
            return Ok(());
        }
        let storage = &**dir.storage();
        let sync = |directory: &Path| storage.sync_directory(directory).map_err(Error::sync(directory));
        // The settings file that decided this may not be durable yet.
        sync(dir.root())?;

        for directory in &self.undecided_ids {
            let path = directory.join(PARTITION_METADATA);
            remove_if_there(storage, &path).map_err(Error::io("remove", path))?;
            sync(directory)?;
        }
        for directory in &self.renamed {
            // A failure is only logged, because a `-delete` directory does no harm besides taking up space.
            if let Err(error) = remove_tree(storage, directory) {
                tracing::warn!(%error, "cannot remove a partition of a deleted topic");
            }
        }
        for partition in &self.partitions {
            tracing::info!(%partition, "removing a partition after an interrupted topic change");
            discard_partition(storage, dir.root(), partition)?;
        }
        sync(dir.root())
    }

    /// Marks the new partitions for removal, unless any of them has records.
    fn undo_creation(&mut self, storage: &dyn Storage, partitions: Vec<PartitionDir>) -> Result<(), Error> {
        for partition in &partitions {
            if has_records(storage, &partition.path)? {
                return Ok(());
            }
        }
        self.partitions.extend(partitions.into_iter().map(|partition| partition.topic_partition));
        Ok(())
    }

    /// Marks the topic id `id` for removal from the partitions. A partition with another id keeps it.
    fn undo_assignment(
        &mut self,
        storage: &dyn Storage,
        id: Option<Uuid>,
        partitions: Vec<PartitionDir>,
    ) -> Result<(), Error> {
        for PartitionDir { path, .. } in partitions {
            // Include a partition without an id. An earlier recovery may have removed the id, but failed to sync that.
            if topic_id(storage, &path)?.is_none_or(|found| Some(found) == id) {
                self.undecided_ids.push(path);
            }
        }
        Ok(())
    }

    /// Marks a deleted topic's partitions and `-delete` directories for removal, unless another program has used the
    /// topic since.
    fn complete_deletion(
        &mut self,
        dir: &LogDir,
        change: Change,
        partitions: Vec<PartitionDir>,
    ) -> Result<(), Error> {
        for partition in &partitions {
            let found_id = topic_id(&**dir.storage(), &partition.path)?;
            let has_other_id = found_id.is_some() && found_id != change.id;
            if has_other_id || has_been_opened(&**dir.storage(), &partition.path)? {
                return Ok(());
            }
        }

        self.partitions.extend(partitions.into_iter().map(|partition| partition.topic_partition));
        for notice in dir.notices().iter().filter(|notice| notice.kind == NoticeKind::DeleteMarked) {
            let name = notice.path.file_name().and_then(|name| DirectoryName::parse(name.to_str()?));
            // A symlink's target is not ours to delete.
            let is_directory = || dir.storage().resolve(&notice.path).is_ok_and(|path| path == notice.path);
            if name.is_some_and(|name| name.topic_partition.topic == change.topic) && is_directory() {
                self.renamed.push(notice.path.clone());
            }
        }
        self.deletions.push(change);
        Ok(())
    }
}

/// Whether another program has opened a partition since its deletion began, and so may have acknowledged more records.
fn has_been_opened(storage: &dyn Storage, partition: &Path) -> Result<bool, Error> {
    let witness = partition.join(WITNESS);
    match storage.resolve(&witness) {
        Ok(_) => Ok(false),
        // The deletion itself removes the witness too, but only after the records. So if records are left, another
        // program has removed it.
        Err(error) if error.kind() == ErrorKind::NotFound => has_records(storage, partition),
        Err(error) => Err(Error::io("open", witness)(error)),
    }
}

fn has_records(storage: &dyn Storage, partition: &Path) -> Result<bool, Error> {
    let entries = storage.list(partition).map_err(Error::io("list", partition))?;
    for entry in entries.iter().filter(|entry| Path::new(&entry.name).extension() == Some("log".as_ref())) {
        if !matches!(entry.kind, EntryKind::File { .. }) {
            return Ok(true);
        }
        // A preallocated segment without records has only zeros. A batch's first bytes include its length, which is
        // never zero.
        let path = partition.join(&entry.name);
        let mut start = [0; LOG_OVERHEAD];
        let file = storage.open(&path).map_err(Error::io("open", &path))?;
        read_full_at(&*file, 0, &mut start).map_err(Error::io("read", &path))?;
        if start != [0; LOG_OVERHEAD] {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Reads a partition's topic id. A damaged file has none.
pub(crate) fn topic_id(storage: &dyn Storage, partition: &Path) -> Result<Option<Uuid>, Error> {
    let path = partition.join(PARTITION_METADATA);
    match read_small(storage, &path, 4096) {
        Ok(bytes) => Ok(PartitionMetadata::parse(&bytes).ok().map(|metadata| metadata.topic_id)),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::FileTooLarge) => Ok(None),
        Err(error) => Err(Error::io("read", path)(error)),
    }
}
