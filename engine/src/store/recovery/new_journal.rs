//! Starts the journal that takes over from the one of the previous run.

use std::num::NonZero;
use std::sync::Arc;

use super::policies;
use crate::error::Error;
use crate::journal::Journal;
use crate::log_dir::files::Uuid;
use crate::log_dir::{LogManager, restore_witness};
use crate::store::config::file::ConfigFile;
use crate::store::topic::additions;
use crate::transaction_log::TRANSACTION_STATE_TOPIC;

/// Starts a journal to which all logs are attached, with the facts about their small files, and puts the witness file in place.
pub(crate) fn start(journal: &Journal, root: &LogManager, settings: &ConfigFile) -> Result<(), Error> {
    root.vouch()?;
    policies::vouch(root, settings);
    journal.start()?;

    let logs = root.logs();
    match logs.iter().find(|log| log.topic_partition().topic == TRANSACTION_STATE_TOPIC) {
        Some(state) => restore_witness(&*state.directory_storage(), &state.directory()),
        None => Ok(()),
    }
}

/// Gives logs on which no store runs the journal that a store's open and close would leave.
pub(crate) fn write_closed(
    journal: Journal,
    root: &LogManager,
    settings: &ConfigFile,
    topic_id: &dyn Fn(&str) -> Option<Uuid>,
) -> Result<(), Error> {
    let journal = Arc::new(journal);
    for log in root.logs() {
        log.attach(&journal, topic_id(&log.topic_partition().topic).map_or([0; 16], |id| id.0))?;
        additions::vouch(&log);
    }
    start(&journal, root, settings)?;

    // The close releases the files even after a failed sync.
    let synced = journal.sync_logs(NonZero::<usize>::MIN);
    synced.and(journal.close())
}
