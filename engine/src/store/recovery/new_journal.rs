//! Starts the journal that takes over from the one of the previous run.
//!
//! The new journal gets the [facts](crate::log::journal) with which recovery checks the small files. The
//! [witness file](crate::log_dir::journal_recovery) tells the next open whether that journal is still up to date.

use std::sync::Arc;

use crate::format::error::Error;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::log::journal::Journal;
use crate::log_dir::files::Uuid;
use crate::log_dir::{LogManager, restore_witness};
use crate::store::config::file::ConfigFile;
use crate::store::config::policies;
use crate::store::partition::additions;

/// The topic id that the journal records for a topic that has none.
const NO_TOPIC_ID: [u8; 16] = [0; 16];

/// Queues the facts, starts the journal, and puts the witness file in place. All logs must already be attached to the
/// journal.
pub(crate) fn start(journal: &Journal, root: &LogManager, settings: &ConfigFile) -> Result<(), Error> {
    root.queue_facts()?;
    policies::queue_facts(root, settings);
    journal.start(root.was_clean())?;

    let logs = root.logs();
    match logs.iter().find(|log| log.topic_partition().topic == TRANSACTION_STATE_TOPIC) {
        Some(state) => restore_witness(&*state.directory_storage(), &state.directory()),
        None => Ok(()),
    }
}

/// Writes a closed journal for logs on which no store is going to run. The result is the same as if a store had opened
/// and closed them.
pub(crate) fn write_closed(
    journal: Journal,
    root: &LogManager,
    settings: &ConfigFile,
    topic_id: &dyn Fn(&str) -> Option<Uuid>,
) -> Result<(), Error> {
    let journal = Arc::new(journal);
    for log in root.logs() {
        let id = topic_id(&log.topic_partition().topic).map_or(NO_TOPIC_ID, |id| id.0);
        log.attach(&journal, id)?;
        // The first partition that was added to an existing topic has a small file that records when.
        additions::copy_to_journal(&log);
    }
    start(&journal, root, settings)?;

    // Close the journal even after a failed sync, to release its files.
    let one_thread = 1;
    let synced = journal.sync_logs(one_thread);
    let closed = journal.close();
    synced.and(closed)
}
