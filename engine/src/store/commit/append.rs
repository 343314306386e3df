//! Appends the records of a large or replicated commit, which is step 2 of a [commit](mod@super::commit).
//!
//! The next step, PrepareCommit, must never survive a crash that loses one of the records. So this step ends only when
//! every record batch is *settled*: it is durable, or has its place in the journal. A large batch that bypasses the
//! journal needs a sync of its segment.

use std::collections::VecDeque;

use super::admission::Claim;
use super::buffer::{LARGE_BYTES, Placed, Write};
use crate::coordinator::ProducerIdAndEpoch;
use crate::format::batch::increment_sequence;
use crate::format::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::format::types::Offset;
use crate::log::{AppendInfo, Verified};
use crate::store::error::{Result, StoreError};
use crate::store::partition::leader_writes::Ack;
use crate::store::partition::partition::{FirstOffset, Partition, Role};
use crate::store::task::yield_now;
use crate::sys::threshold::Threshold;

/// The most bytes that a transaction without replicas appends before it waits for an acknowledgement. This bounds how
/// long it can delay the syncs of other writers.
const UNACKNOWLEDGED_BYTES_MAX: Threshold<usize> = Threshold::new(4 << 20, &[0, 300]);

/// Who syncs the records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SyncBy {
    /// Each batch asks for a sync, and is acknowledged by the high watermark.
    GroupCommit,
    /// The committing thread syncs the batches that have bypassed the journal, with one sync for several of them.
    /// Batches in the journal need no sync before PrepareCommit. This mode needs a journal and [`Verified::Exclusive`].
    ThisThread,
}

/// A batch that was appended, but that a crash could still lose while keeping a later step.
enum UnsettledAppend {
    /// It is settled when its acknowledgement arrives.
    Ack(Ack),
    /// No sync was requested for it. It is settled when this thread has synced what bypassed the journal.
    Unsynced(Partition, AppendInfo),
}

impl UnsettledAppend {
    fn append(partition: &Partition, batch: &mut [u8], verified: Verified, sync_by: SyncBy) -> Result<Self> {
        // An append to `__consumer_offsets` always asks for a sync, because only a sync raises the high watermark.
        // Readers of committed offsets wait until the high watermark has reached the end of that log.
        if sync_by == SyncBy::GroupCommit || partition.topic_partition().topic == CONSUMER_OFFSETS_TOPIC {
            return partition.append_built(batch, verified).map(Self::Ack);
        }
        Ok(Self::Unsynced(partition.clone(), partition.queue_or_bypass(batch)?))
    }

    fn info(&self) -> &AppendInfo {
        match self {
            Self::Ack(Ack { info, .. }) | Self::Unsynced(_, info) => info,
        }
    }

    async fn wait(self) -> Result<()> {
        match self {
            Self::Ack(ack) => ack.await.map(drop),
            Self::Unsynced(partition, _) => partition.0.context.stop_on_panic(|| partition.sync_bypassed()),
        }
    }
}

/// The result of [`append_records`].
pub(crate) struct AppendedRecords {
    /// The partition and offsets of each append.
    pub(crate) placed: Placed,
    /// The caller must hold these until the commit's markers are visible.
    pub(crate) written: Vec<PartitionPresence>,
    /// `Ok` only if every batch was appended, and is durable or in the journal. Otherwise the transaction must abort.
    pub(crate) result: Result<()>,
}

impl AppendedRecords {
    /// The result for a commit that must abort before its first append.
    pub(crate) fn none(error: StoreError) -> Self {
        Self { placed: Placed::new(), written: Vec::new(), result: Err(error) }
    }
}

/// Appends and frees the record batches. Waits for each appended batch as `sync_by` says, also after an error.
///
/// Each item of `writes` has one partition's records, and the proof that they belong to an open transaction.
/// A replicated commit passes its `claim`, which is released after the last append, and before the first wait.
pub(crate) async fn append_records(
    producer: ProducerIdAndEpoch,
    writes: impl Iterator<Item = (&mut Write, Verified)>,
    sync_by: SyncBy,
    claim: Option<Claim>,
) -> AppendedRecords {
    let mut placed = Placed::new();
    let mut written = Vec::new();
    let mut result = Ok(());
    let mut unsettled = VecDeque::<UnsettledAppend>::new();
    let mut unsettled_bytes = 0;

    for (write, verified) in writes {
        let partition = write.partition.clone();
        let mut presence = None;
        let mut sequence = 0;
        for index in 0..write.buffers.len() {
            if result.is_err() {
                break;
            }

            // Sealing compresses the batch and fills in its header.
            let batch = write.seal(index, producer, sequence);
            sequence = increment_sequence(sequence, batch.count);

            // Register in the partition first, because the append starts to hide later records from readers.
            let presence = presence.get_or_insert_with(|| PartitionPresence::new(&partition));
            let try_append = || {
                let mut bytes = std::mem::take(&mut batch.bytes);
                UnsettledAppend::append(&partition, &mut bytes, verified, sync_by)
            };
            // A panic must stop the store at once. Unwinding drops `presence`, and that wakes the commits that wait for
            // this one. They must then find the store stopped.
            let appended = partition.0.context.stop_on_panic(try_append);
            match appended {
                Ok(append) => {
                    let info = append.info();
                    presence.note_batch(info);
                    placed.push((partition.clone(), info.first_offset.0..info.last_offset.0 + 1));
                    unsettled_bytes += info.bytes;
                    unsettled.push_back(append);
                }
                Err(error) => result = Err(error),
            }

            // An acknowledgement may never come, and the claim would then hold up the topic's healthy partitions. A
            // small commit does not even yield, because the other commits would only queue up behind its claim.
            if claim.is_some() {
                if unsettled_bytes >= LARGE_BYTES.get() {
                    yield_now().await;
                }
                continue;
            }

            // Wait for the oldest appends until the rest are within the limit. If this thread syncs, one sync covers
            // all batches of a segment, so settle all of them as soon as the limit is exceeded.
            let limit = UNACKNOWLEDGED_BYTES_MAX.get();
            let settles_all = sync_by == SyncBy::ThisThread && unsettled_bytes > limit;
            let bytes_allowed = if settles_all { 0 } else { limit };
            while unsettled_bytes > bytes_allowed
                && let Some(oldest) = unsettled.pop_front()
            {
                unsettled_bytes -= oldest.info().bytes;
                result = result.and(oldest.wait().await);
            }
            yield_now().await;
        }

        if let Some(presence) = presence {
            written.push(presence);
        }
        write.buffers.clear();
    }
    drop(claim);

    for append in unsettled {
        result = result.and(append.wait().await);
    }
    AppendedRecords { placed, written, result }
}

/// Registers a commit in a partition to which it is appending.
///
/// The commit's open transaction hides the records of later commits from readers. So those commits wait until this
/// value is dropped.
pub(crate) struct PartitionPresence {
    pub(crate) partition: Partition,
    /// The partition's leadership when the commit began to append to it.
    pub(crate) role: Role,
    /// This commit's entry in the partition's list of open commits: the offset of its first record, or a lower bound.
    first: FirstOffset,
    /// The offset of the last record so far.
    pub(crate) last: Offset,
}

impl PartitionPresence {
    fn new(partition: &Partition) -> Self {
        let first = FirstOffset::AtLeast(partition.log().log_end_offset());
        partition.0.committing.lock().push(first);
        Self { partition: partition.clone(), role: partition.role(), first, last: Offset(-1) }
    }

    /// Notes an appended batch. The first batch tells the exact offset at which the commit starts.
    fn note_batch(&mut self, batch: &AppendInfo) {
        self.last = batch.last_offset;
        if let FirstOffset::AtLeast(_) = self.first {
            self.replace_entry(Some(FirstOffset::At(batch.first_offset)));
        }
    }

    /// Replaces this commit's entry in the partition's list of open commits. `None` removes the entry.
    fn replace_entry(&mut self, first: Option<FirstOffset>) {
        let mut committing = self.partition.0.committing.lock();
        if let Some(index) = committing.iter().position(|other| *other == self.first) {
            committing.swap_remove(index);
        }
        if let Some(first) = first {
            committing.push(first);
            self.first = first;
        }
    }
}

impl Drop for PartitionPresence {
    fn drop(&mut self) {
        self.replace_entry(None);
        self.partition.wake_waiters();
    }
}
