//! Appends outside transactions.

use super::buffer::Write;
use super::catalog::is_internal;
use super::error::{Result, StoreError};
use super::partition::Partition;
use super::task::block_on;
use super::topic::Topic;
use crate::batch::NewRecord;
use crate::coordinator::ProducerIdAndEpoch;
use crate::log::{BYPASS_BYTES_MIN, Verified};

impl Topic {
    /// Appends one record with the current time, without a producer or a transaction, and returns its offset once it is
    /// as durable and visible as a [commit](super::Transaction::commit). Concurrent calls share syncs.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let store = redrive::Store::open(&dir)?;
    /// let clicks = store.topic("clicks", redrive::TopicConfig::partitions(1))?;
    /// assert_eq!(clicks.append(0, "user-7", "/home")?, 0);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// Those of [`send`](super::Transaction::send), after which nothing was appended. After a storage error the record
    /// may or may not be in the log.
    pub fn append(&self, partition: i32, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<i64> {
        let key = Some(key.as_ref());
        let value = Some(value.as_ref());
        self.append_record(partition, &NewRecord { key, value, ..NewRecord::default() })
    }

    /// Like [`append`](Self::append), with headers, a null key or value, or a timestamp. A timestamp of 0 or less means
    /// now.
    pub fn append_record(&self, partition: i32, record: &NewRecord<'_>) -> Result<i64> {
        let partition = self.writable_partition(partition)?;
        let context = self.engine.context();
        context.check_accepting()?;
        let mut write = Write::new(partition.clone());
        let now_ms = context.now_ms();
        let role = partition.role();
        write.check_size(record)?;
        write.push(record, now_ms, 0)?;
        let batch = &mut write.seal(0, ProducerIdAndEpoch::NONE, 0).bytes;
        let offset = match context.journal.as_ref().filter(|_| batch.len() < BYPASS_BYTES_MIN) {
            Some(journal) => {
                context.admit()?;
                let roles = context.roles.read();
                let offset = partition.queue_built(batch, now_ms)?.last_offset;
                drop(roles);
                context.stop_on(journal.flush())?;
                partition.confirm(offset.next());
                partition.notify();
                offset
            }
            None => block_on(partition.append_built(batch, Verified::Exclusive)?)?.last_offset,
        };
        if partition.log().last_stable_offset() <= offset {
            // A batch of commits may hide the record, and `wait_visible` knows only of large and replicated ones.
            self.engine.commits.wait_for_running();
        }
        block_on(partition.wait_visible(role, offset, || Ok(()))).map(|()| offset.0)
    }

    /// Returns a partition that takes a user's records.
    fn writable_partition(&self, partition: i32) -> Result<Partition> {
        if is_internal(self.name()) {
            return Err(StoreError::coordinator_only(self.name()));
        }
        self.partition(partition)
    }
}
