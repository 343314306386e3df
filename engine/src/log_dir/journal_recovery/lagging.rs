//! Tells a reader which of its logs lack records that a crashed store's journal has.
//!
//! Unlike [`LogDir::journal_status`], it looks at no other log and checks no batch, because the reader does that itself.

use std::sync::Arc;

use super::comparison::{Comparison, ExistingBytes, is_recreated};
use super::witness::Witness;
use crate::format::error::Error;
use crate::format::types::TopicPartition;
use crate::log::journal::{Contents, JournalFiles, StoredJournal};
use crate::log::{Damage, Opener};
use crate::log_dir::view::{LogDir, RootOwner};

impl LogDir {
    /// Those of `partitions` that do not reach the end which the journal has recorded. A running store has none, because
    /// it writes a record to its segment before it acknowledges it.
    ///
    /// Cost: a listing and one header. After a crash, one read of the journal.
    ///
    /// # Errors
    /// [`Error::Inconsistent`] if the store has crashed, and its journal is missing or damaged;
    /// [`Error::NeedsRecovery`] while it is being opened; [`Error::Io`].
    pub(crate) fn lagging_behind_journal(
        &self,
        partitions: &[&TopicPartition],
    ) -> Result<Vec<TopicPartition>, Error> {
        if self.has_running_owner()? {
            return Ok(Vec::new());
        }
        let files = JournalFiles::list(self.storage(), self.root())?;
        if files.is_closed()? || (!files.exist() && self.is_clean_shutdown()) {
            return Ok(Vec::new());
        }

        // The witness file may be in another partition than the one that this view has.
        let has_witness = if self.is_single_partition() {
            Witness::find(&Self::open_root(Arc::clone(self.storage()), self.root(), RootOwner::Detect)?)?
                .exists()
        } else {
            Witness::find(self)?.exists()
        };
        let refuse = |path, reason: &str| Err(Opener::Store.inconsistent(Damage::Hole, path, reason));
        let contents = match StoredJournal::read(&files)? {
            StoredJournal::Readable(contents @ Contents { damage: None, .. }) => contents,
            // A clean shutdown has synced the logs.
            _ if self.is_clean_shutdown() => return Ok(Vec::new()),
            StoredJournal::Absent if !has_witness => return Ok(Vec::new()),
            StoredJournal::Absent => {
                return refuse(self.root().to_owned(), "the store crashed, and its journal is missing");
            }
            StoredJournal::Readable(Contents { path, damage: Some(reason), .. })
            | StoredJournal::Unreadable { path, reason }
            | StoredJournal::Newer { path, reason } => return refuse(path, &reason),
        };

        let mut lagging = Vec::new();
        for partition in self.partitions().iter().filter(|one| partitions.contains(&&one.topic_partition)) {
            let name = &partition.topic_partition;
            let Some(expected) = contents.logs.values().find(|log| log.entry.partition == *name) else {
                continue;
            };
            if !has_witness && is_recreated(self, partition, expected) {
                continue;
            }

            let log = Comparison::new(self, partition, expected)?;
            let lacks_records = if !has_witness && log.has_other_batches()? {
                // Another program has appended, so the journal's last bytes may rightly have been overwritten.
                log.check_confirmed()?.is_some()
            } else {
                log.is_short()
                    || log.patch(ExistingBytes::Trust)?.is_some_and(|patch| !patch.missing.is_empty())
            };
            if lacks_records {
                lagging.push(name.clone());
            }
        }
        Ok(lagging)
    }
}
