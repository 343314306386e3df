//! Refuses a partition that was copied in without its log start offset.
//!
//! That offset is stored in a checkpoint file of the log directory, not in the partition. So a copy of the partition
//! alone would show deleted records again.
//!
//! A deletion of records does leave one sign in the partition: it raises the start offset of the first leader epoch.
//! The file of leader epochs has no checksum, so this sign may be wrong. The store therefore only refuses such a
//! partition, and does not delete the records below that offset by itself.

use crate::format::batch::cursor::{BatchCursor, Frame};
use crate::format::error::Error;
use crate::format::types::TopicPartition;
use crate::log_dir::files::layout::LOG_STARTS;
use crate::log_dir::{Lengths, LogDir, PartitionDir};

/// Fails if a partition has deleted records, but no log start offset. It is for a partition that neither the settings,
/// the journal nor the recovery points know, and that was therefore copied in.
pub(super) fn check_copied_in(dir: &LogDir, partition: &PartitionDir) -> Result<(), Error> {
    let name = &partition.topic_partition;
    if dir.log_starts.get(name).is_some() {
        return Ok(());
    }
    let Some(first) = dir.leader_epochs(partition).into_iter().next() else { return Ok(()) };
    let start = first.start_offset;
    let log = dir.list_segments(partition, Lengths::OfLogs)?.log;
    let Some(segment) = log.segments.iter().rfind(|segment| segment.base_offset < start) else {
        return Ok(());
    };

    // An epoch starts at its first batch, unless a deletion has moved its start. So look for a batch of the first epoch
    // below that start. Batches of earlier epochs prove nothing, because the file of epochs may have been lost and
    // begun again.
    let mapped = dir.storage().open(&segment.path).and_then(|file| file.map());
    let bytes = mapped.map_err(Error::io("read", &segment.path))?;
    let mut cursor = BatchCursor::new(&bytes, 0);
    while let Ok(Some(found)) = cursor.next()
        && found.frame.base_offset() < start
    {
        if matches!(found.frame, Frame::Batch(batch) if batch.partition_leader_epoch() == first.epoch) {
            let TopicPartition { topic, partition: number } = name;
            let reason = format!(
                "partition {name} was copied without its log start offset, so its deleted records below offset {start} would \
                 return; add the line \"{topic} {number} {start}\" to {}, and raise the count in that file's second line",
                dir.root().join(LOG_STARTS).display()
            );
            return Err(Error::Config { reason });
        }
    }
    Ok(())
}
