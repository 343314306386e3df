//! Recovers a store's directory as an open does, and then closes it cleanly at once. `redrive recover` uses this.
//!
//! No coordinator and no background job runs in between. So nothing is compacted, deleted or expired, and every
//! transaction stays as it is, for the next store or broker to end.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::consistency::StrayLosses;
use super::new_journal;
use super::phases::Phases;
use super::recovery::{Purpose, RecoverOptions, Recovered, open_root};
use crate::format::types::{NO_BROKER_EPOCH, Offset, TopicPartition};
use crate::log::LogRecovery;
use crate::log_dir::{LogDir, Notice};
use crate::store::config::options::StoreOptions;
use crate::store::context::reserve;
use crate::store::error::Result;
use crate::sys::io::{Overlay, Storage};

/// The result of a store's recovery.
#[derive(Debug)]
pub struct StoreRecovery {
    /// Every log of the store.
    pub logs: BTreeMap<TopicPartition, RecoveredLog>,
    /// The small files that were damaged or outdated, each with the reason for its repair.
    pub repairs: BTreeMap<PathBuf, String>,
    /// Files and directories that were not opened as partitions.
    pub notices: Vec<Notice>,
    /// The transactions and ids that were given up after an accepted loss, for the report of a salvage.
    pub(crate) stray_losses: StrayLosses,
}

/// A log after a store's recovery.
#[derive(Debug)]
pub struct RecoveredLog {
    /// From the log start offset to the log end offset.
    pub offsets: Range<Offset>,
    /// What crash recovery has done.
    pub recovery: LogRecovery,
    /// Whether the journal shows that the log has every acknowledged record. If so, a truncation by recovery has
    /// removed only a torn write.
    pub is_complete: bool,
}

/// Runs a store's recovery in memory, and so fails if an open would refuse the directory. It changes no file.
///
/// # Errors
/// Those of [`Store::open`](crate::Store::open).
pub fn check_store_recovery(dir: &LogDir) -> Result<()> {
    let overlay: Arc<dyn Storage> = Arc::new(Overlay::new(Arc::clone(dir.storage())));
    recover_and_close(&overlay, dir.root(), &RecoverOptions::default()).map(drop)
}

/// Recovers a directory as an open does, and closes it cleanly.
pub(crate) fn recover_and_close(
    storage: &Arc<dyn Storage>,
    path: &Path,
    recover: &RecoverOptions<'_>,
) -> Result<StoreRecovery> {
    let mut options = StoreOptions::default().storage(Arc::clone(storage));
    options.accepts_data_loss = recover.accepts_loss;
    let new_partitions = 0;
    reserve::retry_open(&**storage, path, new_partitions, || {
        close(open_root(path, &options, Purpose::Close(recover), &mut Phases::start())?)
    })
}

fn close(Recovered { file, root, topics, journal, mut work, .. }: Recovered) -> Result<StoreRecovery> {
    let mut logs = BTreeMap::new();
    for log in root.logs() {
        // Without replicas, every recovered record is committed.
        log.update_high_watermark(log.log_end_offset())?;
        // No reader needs the files of the segments that recovery has deleted.
        log.remove_deleted(i64::MAX)?;

        let name = log.topic_partition();
        let recovered = RecoveredLog {
            offsets: log.log_start_offset()..log.log_end_offset(),
            recovery: work.logs.remove(name).unwrap_or_default(),
            is_complete: work.acknowledged.contains_key(name),
        };
        logs.insert(name.clone(), recovered);
    }

    let journal = journal.expect("the options are neither replicated nor read-only");
    let topic_id = |topic: &str| {
        let (config, _logs) = topics.logs.get(topic)?;
        config.id
    };
    new_journal::write_closed(journal, &root, &file, &topic_id)?;
    let notices = root.notices().to_vec();
    root.close(NO_BROKER_EPOCH)?;
    Ok(StoreRecovery { logs, repairs: work.repairs, notices, stray_losses: work.stray_losses })
}
