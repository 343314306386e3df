//! Kafka's rules for a consumer's Fetch request (ReplicaManager.fetchMessages and DelayedFetch).

use std::pin::pin;

use super::broker::Broker;
use super::checks::isolation_of;
use crate::format::error::kafka;
use crate::format::types::Offset;
use crate::log::epochs::EpochEndOffset;
use crate::log::producer_state::{AbortedTransaction, Isolation};
use crate::log::{FetchLimits, LogOffsets};
use crate::store::error::{Result, StoreError};
use crate::store::partition::partition::Partition;
use crate::store::partition::wait_set::WaitSet;
use crate::store::task::unless;
use crate::sys::cold::ColdSort;
use crate::sys::io::Region;

/// The fields of a consumer's Fetch request that apply to all of its partitions. There is no replica id, because
/// followers use [`Broker::fetch_for_follower`].
#[derive(Clone, Copy, Debug)]
pub struct FetchParams {
    /// 0 for `read_uncommitted`, or 1 for `read_committed`.
    pub isolation_level: i8,
    /// The bytes of records to wait for.
    pub min_bytes: i32,
    /// The most bytes of records for all partitions together. The first batch is returned whole even if it is larger.
    /// The client chooses this value, so lower it to the size of the largest response that you want to encode.
    pub max_bytes: i32,
}

/// One partition of a Fetch request.
#[derive(Clone, Copy, Debug)]
pub struct FetchPartition<'a> {
    /// The topic's name.
    pub topic: &'a str,
    /// The partition's index.
    pub partition: i32,
    /// The leader epoch that the client knows, or −1 (KIP-320).
    pub current_leader_epoch: i32,
    /// The first offset to return.
    pub fetch_offset: i64,
    /// The leader epoch of the last batch that the client has read, or −1 (KIP-595).
    pub last_fetched_epoch: i32,
    /// The most bytes of records for this partition.
    pub partition_max_bytes: i32,
}

/// One partition of a Fetch response.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FetchedPartition {
    /// The high watermark, last stable offset and log start offset for the response.
    pub offsets: LogOffsets,
    /// The batches as stored, of which the last may be incomplete. [`Region::send_to`] passes them to a socket without a
    /// copy, and so does `bytes::Bytes::from_owner` to an encoder.
    pub records: Region,
    /// The transactions whose records the client must skip, by ascending first offset. `None` for `read_uncommitted`.
    pub aborted_transactions: Option<Vec<AbortedTransaction>>,
    /// Where the client must truncate, if it has read records that this log does not have. There are no records then.
    pub diverging_epoch: Option<EpochEndOffset>,
}

impl FetchedPartition {
    /// Builds a response that has arrived over the network, for [`Partition::apply_fetch`]. Of the leader's `offsets`,
    /// that call uses the log start offset and the high watermark.
    pub fn new(offsets: LogOffsets, records: Region, diverging_epoch: Option<EpochEndOffset>) -> Self {
        Self { offsets, records, aborted_transactions: None, diverging_epoch }
    }
}

impl Broker {
    /// Handles a consumer's Fetch, and returns a result for each partition, in order.
    ///
    /// It waits for `min_bytes` until `max_wait` is ready: pass your runtime's sleep for the request's `max_wait_ms`.
    /// It returns sooner if a partition has an error or a diverging epoch, or if a read has stopped at the end of an
    /// older segment.
    ///
    /// For a partition with an error, respond with [its code](StoreError::error_code_for) and with −1 for every offset.
    /// There are no fetch sessions (KIP-227). Respond with session id 0, and fail a request that continues a session
    /// (`session_id != 0` and `session_epoch > 0`) with FETCH_SESSION_ID_NOT_FOUND (70).
    ///
    /// ```
    /// use redrive::store::{FetchParams, FetchPartition};
    ///
    /// # let dir = tempfile::tempdir()?;
    /// let store = redrive::Store::options().keep_open_transactions().open(&dir)?;
    /// store.topic("orders", redrive::TopicConfig::partitions(1))?.append(0, "order-1", "12 apples")?;
    ///
    /// let params = FetchParams { isolation_level: 1, min_bytes: 1, max_bytes: 1 << 20 };
    /// let orders = FetchPartition {
    ///     topic: "orders",
    ///     partition: 0,
    ///     current_leader_epoch: -1,
    ///     fetch_offset: 0,
    ///     last_fetched_epoch: -1,
    ///     partition_max_bytes: 1 << 20,
    /// };
    /// let no_wait = std::future::ready(());
    /// let fetched = redrive::block_on(store.broker().fetch(&params, &[orders], no_wait)).remove(0)?;
    /// assert_eq!(fetched.offsets.last_stable_offset.0, 1);
    /// assert!(!fetched.records.is_empty());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// Cost: one [`Log::fetch`](crate::log::Log::fetch) for each partition, and after a wait another for the response. During
    /// the wait, only a partition that grows is read again.
    ///
    /// # Errors
    /// Those of [`leader_partition`](Self::leader_partition) and [`Partition::fetch`]; [`StoreError::Protocol`] for an
    /// unknown isolation level or `last_fetched_epoch`.
    #[must_use = "each partition can fail on its own; check each result"]
    pub async fn fetch(
        &self,
        params: &FetchParams,
        partitions: &[FetchPartition<'_>],
        max_wait: impl Future<Output = ()>,
    ) -> Vec<Result<FetchedPartition>> {
        let mut max_wait = pin!(max_wait);
        let mut may_wait = true;
        loop {
            let mut pass = FetchPass::new(params);
            let results = pass.read_all(self, partitions);
            if !may_wait || pass.is_enough() {
                return results;
            }

            // The results pin their segments, which retention may want to free during the wait.
            drop(results);
            // After the timeout, and after an error such as a change of leader, one more pass gives the response.
            let growth = unless(&mut max_wait, pass.wait_for_enough(self, partitions)).await;
            may_wait = matches!(growth, Some(Ok(())));
        }
    }
}

/// One read of all partitions of a request.
struct FetchPass {
    params: FetchParams,
    /// The bytes of records so far.
    bytes: usize,
    /// Whether to respond even with less than `min_bytes`.
    is_final: bool,
    /// Where the readable records of each partition ended in this pass. Unless the pass is final, none is missing.
    ends: Vec<ReadEnd>,
}

struct ReadEnd {
    partition: Partition,
    /// The first offset that was not yet readable at `isolation`.
    offset: Offset,
    isolation: Isolation,
    /// The bytes of records that the partition has added to the response.
    bytes: usize,
}

impl ReadEnd {
    /// Waits until the partition has more to read.
    fn growth(&self) -> impl Future<Output = Result<()>> + use<> {
        let partition = self.partition.clone();
        let Self { offset, isolation, .. } = *self;
        async move { partition.wait_for(offset, isolation).await }
    }
}

impl FetchPass {
    fn new(params: &FetchParams) -> Self {
        Self { params: *params, bytes: 0, is_final: false, ends: Vec::new() }
    }

    fn read_all(
        &mut self,
        broker: &Broker,
        partitions: &[FetchPartition<'_>],
    ) -> Vec<Result<FetchedPartition>> {
        let mut results = Vec::with_capacity(partitions.len());
        for wanted in partitions {
            let result = self.read(broker, wanted);
            self.is_final |= result.is_err();
            results.push(result);
        }
        results
    }

    fn read(&mut self, broker: &Broker, wanted: &FetchPartition<'_>) -> Result<FetchedPartition> {
        let partition =
            broker.leader_partition(wanted.topic, wanted.partition, wanted.current_leader_epoch)?;
        let isolation = isolation_of(self.params.isolation_level)?;
        let without_records = |offsets, diverging_epoch| FetchedPartition {
            offsets,
            records: Region::from(Vec::new()),
            aborted_transactions: (isolation == Isolation::ReadCommitted).then(Vec::new),
            diverging_epoch,
        };
        if let Some(diverging) = diverging_epoch(&partition, wanted)? {
            self.is_final = true;
            return Ok(without_records(partition.offsets(), Some(diverging)));
        }

        let bytes_left = (self.params.max_bytes.max(0) as usize).saturating_sub(self.bytes);
        let bytes_max = (wanted.partition_max_bytes.max(0) as u32).min(bytes_left as u32);
        let limits = FetchLimits { bytes_max, at_least_one: self.bytes == 0 };
        let mut fetch = partition.fetch(Offset(wanted.fetch_offset), &limits, isolation)?;

        // A read stops at the end of its segment. If that is not the active segment, it will not grow, so respond now.
        if let Some((base_offset, _)) = fetch.position {
            let view = partition.log().view();
            self.is_final |= view.segments().last().is_some_and(|active| active.base_offset() > base_offset);
        }
        let end = match isolation {
            Isolation::ReadCommitted => fetch.offsets.last_stable_offset,
            Isolation::ReadUncommitted => fetch.offsets.high_watermark,
        };
        let bytes = if fetch.is_first_batch_incomplete { 0 } else { fetch.bytes.len() };
        self.bytes += bytes;
        self.ends.push(ReadEnd { partition, offset: end, isolation, bytes });

        // Send no records rather than a part of the first batch. A client would conclude from such a part that the
        // batch is too large ever to be fetched.
        if fetch.is_first_batch_incomplete {
            return Ok(without_records(fetch.offsets, None));
        }
        fetch.aborted_transactions.cold_sort_by_key(|aborted| aborted.first_offset);
        Ok(FetchedPartition {
            offsets: fetch.read.offsets,
            records: fetch.read.bytes,
            aborted_transactions: (isolation == Isolation::ReadCommitted)
                .then_some(fetch.aborted_transactions),
            diverging_epoch: None,
        })
    }

    /// Whether the response need not wait.
    fn is_enough(&self) -> bool {
        // Do not wait for more than `max_bytes`, because the response could not hold it. The first batch is returned
        // even if `max_bytes` is 0, so one byte is always possible.
        let possible_bytes = self.params.max_bytes.max(1);
        let wanted_bytes = self.params.min_bytes.clamp(0, possible_bytes) as usize;
        self.is_final || self.bytes >= wanted_bytes || self.ends.is_empty()
    }

    /// Waits until another pass over `partitions` is likely to be enough.
    ///
    /// It reads each partition that grows on its own, and adds up the bytes. The sum can be too high, because each such
    /// read gets the limits of a request's first partition. The next pass then finds that, and waits again.
    async fn wait_for_enough(mut self, broker: &Broker, partitions: &[FetchPartition<'_>]) -> Result<()> {
        assert_eq!(self.ends.len(), partitions.len(), "a pass that is not final has read every partition");
        let mut waits = WaitSet::new(self.ends.iter().map(ReadEnd::growth).collect());

        while !self.is_enough() {
            for (index, grown) in waits.finished().await {
                grown?;
                let mut single = Self::new(&self.params);
                single.read(broker, &partitions[index])?;
                if single.is_final {
                    return Ok(());
                }

                let end = single.ends.pop().expect("a read that is not final has an end");
                self.bytes = self.bytes - self.ends[index].bytes + end.bytes;
                waits.restart(index, end.growth());
                self.ends[index] = end;
            }
        }
        Ok(())
    }
}

/// Returns the end of the client's last epoch in this log, if the client has read past it (KIP-595).
fn diverging_epoch(partition: &Partition, wanted: &FetchPartition<'_>) -> Result<Option<EpochEndOffset>> {
    if wanted.last_fetched_epoch < 0 {
        return Ok(None);
    }
    let fetch_offset = Offset(wanted.fetch_offset);
    let Some(end) = partition.epoch_end(wanted.last_fetched_epoch) else {
        let reason = "the log does not have the last fetched epoch; reset the offset";
        return Err(StoreError::Protocol { code: kafka::OFFSET_OUT_OF_RANGE, reason });
    };
    if fetch_offset < partition.offsets().log_start_offset {
        return Err(partition.log().out_of_range(fetch_offset).into());
    }
    let has_diverged = end.epoch < wanted.last_fetched_epoch || end.end_offset < fetch_offset;
    Ok(has_diverged.then_some(end))
}
