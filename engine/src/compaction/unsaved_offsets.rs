//! Lets compaction passes share a write of `cleaner-offset-checkpoint`.
//!
//! That file has an entry for each compacted log. If every pass rewrote it, compacting all logs would take quadratic time.
//! So in a large directory, a pass only sets its offset in memory, and leaves its log's
//! [marker](crate::log::compaction_marker) in place. A crash before the write then looks like one at the end of the pass,
//! and costs at most a repetition of that pass.

use std::sync::{Arc, Weak};

use crate::format::error::Error;
use crate::log::Log;
use crate::log_dir::LogManager;
use crate::sys::machine::sync::Mutex;
use crate::sys::threshold::Threshold;

/// The file is written once there has been a pass for every so many of its entries.
const ENTRIES_PER_PASS: Threshold<usize> = Threshold::new(16, &[1]);

/// The log of each pass whose offset is not in the file yet.
#[derive(Debug, Default)]
pub(super) struct UnsavedOffsets(Mutex<Vec<Weak<Log>>>);

impl UnsavedOffsets {
    /// Notes that a pass has set the offset of `log`, and writes the file if that is due.
    pub(super) fn add(&self, root: &LogManager, log: &Arc<Log>) -> Result<(), Error> {
        let entry_count = root.cleaner_offset_count();
        let mut logs = self.0.lock();
        logs.push(Arc::downgrade(log));
        let is_due = logs.len() * ENTRIES_PER_PASS.get() >= entry_count;
        drop(logs);

        if is_due { self.save(root, Some(log)) } else { Ok(()) }
    }

    /// Writes the file of `root`, and removes the markers that it makes needless. `claimed` is a log on which no other
    /// pass can run.
    pub(super) fn save(&self, root: &LogManager, claimed: Option<&Arc<Log>>) -> Result<(), Error> {
        let unsaved = std::mem::take(&mut *self.0.lock());
        let is_open = |log: &Arc<Log>| {
            !log.compaction.is_closed()
                && root.log(log.topic_partition()).is_some_and(|own| Arc::ptr_eq(&own, log))
        };
        let logs = Vec::from_iter(unsaved.iter().filter_map(Weak::upgrade).filter(is_open));
        if logs.is_empty() {
            return Ok(());
        }

        // Read the offsets first, because a concurrent pass may set one that this write misses.
        let offsets = Vec::from_iter(logs.iter().map(|log| root.cleaner_offset(log.topic_partition())));
        root.save_cleaner_offsets()?;

        for (log, offset) in logs.iter().zip(offsets) {
            // Do not wait for another log's pass, which needs the marker anyway, and removes it later.
            let gate = log.compaction.try_enter();
            let is_claimed = claimed.is_some_and(|claimed| Arc::ptr_eq(claimed, log));
            if let Some(offset) = offset.filter(|_| gate.is_some() || is_claimed) {
                log.unmark_compacting(offset)?;
            }
        }
        Ok(())
    }
}
