//! Appends single records to a topic without a transaction, either on the caller's thread or on the store's.
//!
//! Every append holds the store-wide `roles` lock shared while it writes.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use parking_lot::RwLockReadGuard;

use super::topic::Topic;
use crate::coordinator::ProducerIdAndEpoch;
use crate::format::batch::NewRecord;
use crate::format::types::Offset;
use crate::log::{BYPASS_BYTES_MIN, Verified};
use crate::store::commit::admission::{Access, Claim, Topics};
use crate::store::commit::buffer::Write;
use crate::store::commit::queue::CommitQueue;
use crate::store::error::{Result, StoreError};
use crate::store::partition::catalog::is_internal;
use crate::store::partition::partition::{Partition, Role};
use crate::store::task::{BoxFuture, block_on, oneshot};
use crate::sys::lock_order::Held;

impl Topic {
    /// Appends one record with the current time, without a producer or a transaction, and returns its offset once it is
    /// as durable and visible as a [commit](crate::store::Transaction::commit). Concurrent calls share syncs.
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
    /// Those of [`send`](crate::store::Transaction::send), after which nothing was appended. After a storage error the
    /// record may or may not be in the log.
    pub fn append(&self, partition: i32, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<i64> {
        let key = Some(key.as_ref());
        let value = Some(value.as_ref());
        self.append_record(partition, &NewRecord { key, value, ..NewRecord::default() })
    }

    /// Like [`append`](Self::append), with headers, a null key or value, or a timestamp. A timestamp of 0 or less means
    /// now.
    pub fn append_record(&self, partition: i32, record: &NewRecord<'_>) -> Result<i64> {
        let context = self.engine.context();
        let now_ms = context.now_ms();
        let mut write = self.encode(partition, record, now_ms)?;
        let partition = write.partition.clone();
        let role = partition.role();
        let batch = seal_without_producer(&mut write);
        // The append gives these up once it is in the log. A wait for replication must not hold up other commits.
        let admitted = self.admit_append()?;

        // A small batch becomes durable with a flush of the journal. A large one, or any batch in a store without a
        // journal, waits for the log's own acknowledgement.
        let journal = context.journal.as_ref().filter(|_| batch.len() < BYPASS_BYTES_MIN.get());
        let offset = match journal {
            Some(journal) => {
                let offset = partition.queue_built(batch, now_ms)?.last_offset;
                drop(admitted);
                context.stop_on(journal.flush())?;
                // Raise the high watermark over the record, and wake the readers.
                partition.confirm(offset.next());
                partition.wake_waiters();
                offset
            }
            None => {
                let ack = partition.append_admitted(batch, Verified::Exclusive)?;
                drop(admitted);
                block_on(ack)?.last_offset
            }
        };
        block_on(wait_visible(&self.engine.commits, &partition, role, offset))
    }

    /// Like [`append`](Self::append), as a future. The append starts now, on a thread of the store, and continues if
    /// the future is dropped. Such appends get their offsets in call order, and share syncs, so start many before
    /// awaiting them. Each holds its record in memory until it is written.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let store = redrive::Store::open(&dir)?;
    /// let clicks = store.topic("clicks", redrive::TopicConfig::partitions(1))?;
    /// let first = clicks.append_async(0, "user-7", "/home");
    /// let second = clicks.append_async(0, "user-7", "/cart");
    /// assert_eq!((redrive::block_on(first)?, redrive::block_on(second)?), (0, 1));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn append_async(&self, partition: i32, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Append {
        let key = Some(key.as_ref());
        let value = Some(value.as_ref());
        self.append_record_async(partition, &NewRecord { key, value, ..NewRecord::default() })
    }

    /// Like [`append_async`](Self::append_async), with the record of [`append_record`](Self::append_record).
    pub fn append_record_async(&self, partition: i32, record: &NewRecord<'_>) -> Append {
        let engine = Arc::clone(&self.engine);
        // Count the append before `encode` checks whether the store is closing. A close then either waits for this
        // append or refuses it.
        let in_flight = InFlight::new(Arc::clone(&engine.commits));
        let (sender, receiver) = oneshot();
        let started = self.encode(partition, record, engine.context().now_ms()).map(|write| {
            // The executor first polls its tasks in the order of these calls, and that poll assigns the offset.
            engine.context().executor.spawn(async move { sender.send(in_flight.append(write).await) })
        });
        Append(Box::pin(async move {
            started?;
            let stopped = &engine.context().stopped;
            receiver.await.unwrap_or_else(|| Err(stopped.get().unwrap_or(StoreError::Closed)))
        }))
    }

    /// Waits until a blocking append may start. It needs space in the journal. It must also wait for any transaction
    /// that has an exclusive [claim](crate::store::commit) on the topic, which [`InFlight::append`] does not.
    ///
    /// Returns the append's own claim, if it needs one, and a shared guard of `roles`.
    fn admit_append(&self) -> Result<(Option<Claim>, Held<RwLockReadGuard<'_, ()>>)> {
        let context = self.engine.context();
        let admission = &self.engine.commits.admission;
        context.wait_for_journal_space()?;
        let roles = context.roles.read();
        // Check this while holding `roles`. A transaction that gets an exclusive claim after the check has to take that
        // lock before it flushes the log, and so waits until this append is in the log.
        if !admission.has_exclusive() {
            return Ok((None, roles));
        }
        drop(roles);
        let claim = block_on(admission.claim(Access::Small, Topics::from([self.state.serial])));
        context.wait_for_journal_space()?;
        Ok((Some(claim), context.roles.read()))
    }

    /// Checks a user's record, and encodes it as a batch.
    fn encode(&self, partition: i32, record: &NewRecord<'_>, now_ms: i64) -> Result<Write> {
        if is_internal(self.name()) {
            return Err(StoreError::coordinator_only(self.name()));
        }
        let mut write = Write::new(self.partition(partition)?);
        self.engine.context().check_accepting()?;
        write.check_size(record)?;
        // No further record follows, so the buffer needs no spare capacity.
        let spare_bytes = 0;
        write.push(record, now_ms, spare_bytes)?;
        Ok(write)
    }
}

/// An append in flight, from [`Topic::append_async`]. Await it for the record's offset.
#[must_use = "the record can be lost until this has been awaited"]
pub struct Append(BoxFuture<Result<i64>>);

impl Future for Append {
    type Output = Result<i64>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(context)
    }
}

impl fmt::Debug for Append {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Append").finish_non_exhaustive()
    }
}

/// Counts as a commit in flight, which a closing store waits for.
struct InFlight(Arc<CommitQueue>);

impl InFlight {
    fn new(commits: Arc<CommitQueue>) -> Self {
        commits.requests.catalog.context.commits.fetch_add(1, Ordering::AcqRel);
        Self(commits)
    }

    /// Appends the record, and waits until it is visible. It leaves the sync to group commit, so that the next append
    /// need not wait for this one.
    ///
    /// Unlike a blocking append, it takes no claim. Its first poll must assign the offset, because a later append could
    /// overtake one that waits. So it can still cause a conflict for a transaction that has an exclusive claim.
    async fn append(self, mut write: Write) -> Result<i64> {
        let partition = write.partition.clone();
        let role = partition.role();
        let batch = seal_without_producer(&mut write);
        let ack = partition.append_built(batch, Verified::Exclusive)?;
        drop(write);
        let offset = ack.await?.last_offset;
        wait_visible(&self.0, &partition, role, offset).await
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.requests.catalog.context.commits.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Completes the only batch of `write`, and returns its bytes.
#[inline]
fn seal_without_producer(write: &mut Write) -> &mut [u8] {
    let batch_index = 0;
    let base_sequence = 0;
    &mut write.seal(batch_index, ProducerIdAndEpoch::NONE, base_sequence).bytes
}

/// Returns the offset of an acknowledged record, once no commit in flight hides it.
async fn wait_visible(
    commits: &CommitQueue,
    partition: &Partition,
    role: Role,
    offset: Offset,
) -> Result<i64> {
    if partition.log().last_stable_offset() <= offset {
        // A commit in flight may hide the record. `Partition::wait_visible` waits only for large and replicated
        // commits. The small ones are committed together in groups, so first wait for the group that is running now.
        commits.wait_for_running();
    }
    partition.wait_visible(role, offset, || Ok(())).await.map(|()| offset.0)
}
