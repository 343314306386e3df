//! Gives a copy of a running broker's log the producer state that this broker has in memory.
//!
//! A startup ignores snapshots up to the log start offset, and after a crash also those inside the active segment. So it
//! forgets a transaction whose records retention or DeleteRecords has removed. A broker that keeps running forgets
//! nothing, and that transaction still holds back its consumers. Its state is always the newest snapshot, which it has
//! either loaded or written, with the batches after it.

use std::io::{self, ErrorKind};
use std::path::Path;

use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::cleaned_transactions::drop_compacted_transactions;
use crate::log::producer_replay::{Extent, load, replay};
use crate::log::producer_state::ProducerStateManager;
use crate::log::state_files::{list_snapshots, snapshot_path};
use crate::log::{Log, LogOffsets};
use crate::sys::io::Storage;

impl Log {
    /// Replaces the producer state and the last stable offset of a log that was just opened on an overlay. `files` is
    /// the storage below that overlay, which still has the snapshots that the open has deleted or rewritten.
    ///
    /// Cost: one snapshot, and the batch headers after it.
    pub(crate) fn adopt_running_brokers_producers(&self, files: &dyn Storage) -> Result<(), Error> {
        let mut writer = self.lock();
        let view = self.core.view.load_full();
        let LogOffsets { high_watermark, log_end_offset: end, .. } = self.offsets();
        // The broker has also seen the batches below the log start offset.
        let first_base = view.segments[0].base_offset();
        let active_base = view.segments[view.segments.len() - 1].base_offset();

        let mut producers = ProducerStateManager::new(writer.config.producer_id_expiration_ms);
        producers.truncate_fully_and_start_at(first_base);
        let newest_first = list_snapshots(files, &writer.directory)?.into_iter().rev();
        let candidates = newest_first.filter(|offset| (first_base..=high_watermark).contains(offset));
        // With a time of 0, no producer is dropped as expired.
        let now_ms = 0;
        let loaded = load(files, &writer.directory, &mut producers, candidates, now_ms)?;
        if let (None, Some((offset, reason))) = (loaded.snapshot, loaded.unusable.first())
            && first_base > Offset(0)
        {
            // Only a snapshot has the transactions that began before the first segment.
            return Err(unusable_snapshot(files, &snapshot_path(&writer.directory, *offset), reason));
        }
        // The cleaner never compacts the active segment, so only an older snapshot can have lost a marker to it.
        if producers.map_end_offset() < active_base {
            drop_compacted_transactions(&mut producers, &view.segments)?;
        }

        let extent = Extent { log_start: first_base, end, snapshot_max: high_watermark };
        replay(&mut producers, &view.segments, extent, |_, _, _| Ok(()))?;
        writer.producers = producers;
        self.store_high_watermark(&mut writer, high_watermark);
        Ok(())
    }
}

/// The error for a snapshot that cannot be used. If the broker has just deleted it, that error lets the caller retry.
fn unusable_snapshot(files: &dyn Storage, path: &Path, reason: &str) -> Error {
    let damaged = || {
        let problem = format!("{reason}; ask the broker itself for its open transactions");
        io::Error::new(ErrorKind::InvalidData, problem)
    };
    Error::io("read", path)(files.open(path).err().unwrap_or_else(damaged))
}
