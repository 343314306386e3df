//! The interface through which a log changes its entries in the checkpoint files of its log directory.

use std::fmt::Debug;

use crate::format::error::Error;
use crate::format::types::{Offset, TopicPartition};

/// The keeper of a log's recovery point and cleaner checkpoints.
pub trait LogOwner: Debug + Send + Sync {
    /// Durably lowers the checkpointed recovery point to at most `offset`. Called during a truncation, before the
    /// next append.
    ///
    /// # Errors
    /// Any error fails the truncation.
    fn lower_recovery_point(&self, partition: &TopicPartition, offset: Offset) -> Result<(), Error>;

    /// Durably lowers the checkpointed high watermark to at most `offset`. Called before a truncation removes records.
    /// The default does nothing.
    ///
    /// # Errors
    /// Any error fails the truncation.
    fn lower_high_watermark(&self, partition: &TopicPartition, offset: Offset) -> Result<(), Error> {
        let _ = (partition, offset);
        Ok(())
    }

    /// Lowers the cleaner checkpoint to at most `offset`, the base offset of the last remaining segment. Called
    /// during a truncation, before the next append.
    ///
    /// # Errors
    /// Any error fails the truncation.
    fn lower_cleaner_offset(&self, partition: &TopicPartition, offset: Offset) -> Result<(), Error>;

    /// Durably lowers the checkpointed log start offset to at most `offset`. Called before a truncation that may make
    /// the log end below its present start, even if only for a moment. The default does nothing.
    ///
    /// # Errors
    /// Any error fails the truncation.
    fn lower_log_start(&self, partition: &TopicPartition, offset: Offset) -> Result<(), Error> {
        let _ = (partition, offset);
        Ok(())
    }

    /// Durably sets the checkpointed log start offset. The log is flushed up to `offset`. The default does nothing.
    ///
    /// # Errors
    /// Any error fails the call that needs the offset.
    fn store_log_start(&self, partition: &TopicPartition, offset: Offset) -> Result<(), Error> {
        let _ = (partition, offset);
        Ok(())
    }

    /// Returns the checkpointed log start offset, which is 0 without an entry. The default is `None`, for an owner that
    /// does not know it.
    ///
    /// # Errors
    /// Any error fails the truncation.
    fn stored_log_start(&self, partition: &TopicPartition) -> Result<Option<Offset>, Error> {
        let _ = partition;
        Ok(None)
    }
}
