//! Deletes a topic together with its readers' [positions](crate::store::offsets).
//!
//! 1. The deletion is recorded in `redrive-topic-change`. Before that, each partition gets a
//!    [witness file](crate::log_dir::journal_recovery), whose absence would show that another program has opened the
//!    partition since.
//! 2. The topic is removed from the settings file, which decides the deletion. From here on, the next open completes
//!    it.
//! 3. Its partitions are removed.
//! 4. Its positions are deleted, once the commits that were setting any have ended.
//! 5. The record from step 1 is removed. If the store has stopped, steps 4 and 5 are left to the next open.
//!
//! No other topic change runs in between, so step 4 never reaches a later topic with the same name.

use super::store::Store;
use crate::store::error::{Result, StoreError};
use crate::store::task::block_on;

impl Store {
    /// Deletes a topic, its records and its readers' positions, atomically. Its waits end with
    /// [`UnknownPartition`](StoreError::UnknownPartition), and so do open transactions that have records for it. Those
    /// that only set a position in it commit without that position.
    ///
    /// It also works on a full disk, before or after reopening. The space is free once no
    /// [`Record`](crate::store::Record), [`PartitionSnapshot`](crate::store::PartitionSnapshot) or
    /// [`Partition`](crate::store::Partition) of the topic is left, or in a replicated store after
    /// `file.delete.delay.ms`. A replicated store leaves the positions to
    /// [`Broker::delete_topic_offsets`](crate::store::Broker::delete_topic_offsets).
    ///
    /// Deleting the positions needs a load of `__consumer_offsets`, which can fail in two ways:
    ///
    /// - No file descriptor is free. The deletion waits for the load, or the store stops and the next open deletes the
    ///   positions.
    /// - That log is corrupt or keeps returning EIO, or a tombstone exceeds its batch limit. The positions stay, with a
    ///   warning, and each open tries again until the name is reused. [`position`](Self::position) ignores positions
    ///   that have the deleted topic's id.
    ///
    /// | file system | behaviour |
    /// |---|---|
    /// | overlayfs | a partition in a lower layer cannot be renamed, so its files are removed in place, at once |
    /// | NFS | a partition's directory stays while a `Record` or `Partition` has its files open, and a later retention check removes it |
    /// | a partition is a mount point | the deletion empties it, and leaves it to you to unmount and remove |
    /// | copy-on-write, such as btrfs or ZFS | on a full volume, the deletion can fail with [`DiskFull`](StoreError::DiskFull) |
    ///
    /// # Errors
    /// [`UnknownPartition`](StoreError::UnknownPartition) if there is no such topic;
    /// [`InvalidName`](StoreError::InvalidName) for
    /// `__transaction_state`; a storage error, which stops the store. After reopening, the topic is whole or gone.
    pub fn delete_topic(&self, name: &str) -> Result<()> {
        self.0.context().check_process()?;
        let catalog = self.0.catalog();
        let changing = catalog.changing.lock();
        let topic = catalog.delete(name)?;
        self.0.tables.release(&topic);
        catalog.context.core.cleaner.prune(name);
        self.0.requests.offsets.forget_deleted(catalog);
        // Wait for the commits that are setting positions in the topic. A replica must not, because its commits can
        // finish only when its caller goes on replicating.
        if !catalog.context.options.is_replicated {
            block_on(topic.position_commits.drained());
        }
        // The deletion is durable whatever happens now, so this call succeeds. A failure below has stopped the store,
        // and later calls report it.
        if let Err(error) = self.finish_deletion(name) {
            tracing::warn!(topic = name, %error, "the next open will delete the topic's positions");
        }
        drop(changing);
        if !catalog.context.options.is_replicated {
            catalog.context.core.free_now();
        }
        Ok(())
    }

    /// Completes the deletions that recovery has found.
    pub(crate) fn finish_deletions(&self) -> Result<()> {
        let catalog = self.0.catalog();
        let deletions = catalog.directory()?.changes.clone();
        deletions.iter().try_for_each(|deletion| self.finish_deletion(&deletion.topic))
    }

    /// Deletes a topic's positions, and then removes the record of its deletion (steps 4 and 5 above).
    fn finish_deletion(&self, name: &str) -> Result<()> {
        let catalog = self.0.catalog();
        let context = &catalog.context;
        context.check()?;
        // Try twice, to tell a single failed read from a log that cannot be read.
        match self.delete_positions(name).or_else(|_| self.delete_positions(name)) {
            // A damaged `__consumer_offsets` must not keep the store from opening, so only warn. The deletion stays
            // recorded for the next open, and `position` ignores positions with the deleted topic's id. A `Storage`
            // error, such as EMFILE, is different: the user can remove its cause, so it stops the store below.
            Err(error) if context.check().is_ok() && !matches!(error, StoreError::Storage(_)) => {
                tracing::warn!(topic = name, %error, "cannot delete the positions of a deleted topic");
                Ok(())
            }
            deleted => deleted
                .and_then(|()| catalog.directory()?.end_change(context, name))
                .inspect_err(|error| context.stopped.set(error.clone())),
        }
    }

    fn delete_positions(&self, topic: &str) -> Result<()> {
        let options = &self.0.context().options;
        if options.is_replicated {
            return Ok(());
        }
        self.0.context().check()?;
        self.0.requests.offsets.forget_failed_loads();
        let broker = self.broker();
        block_on(broker.delete_topic_offsets(topic))?;
        // Check again. A store that is closing may have given up its partitions, so that the call above searched none.
        self.0.context().check()?;
        // In a mode without syncs, the tombstones are not durable yet. Sync them before the deletion's record is
        // removed.
        if !options.durability.is_synced() {
            for group_partition in block_on(broker.group_partitions())? {
                let partition = group_partition.partition();
                partition.check_write(partition.log().sync())?;
            }
        }
        Ok(())
    }
}
