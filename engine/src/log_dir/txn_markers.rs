//! Writes the markers of a WriteTxnMarkers request (KafkaApis.handleWriteTxnMarkersRequest).

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use crate::format::batch::TransactionMarker;
use crate::format::error::kafka;
use crate::format::types::{Offset, TopicPartition};
use crate::log::producer_state::ProducerRejection;
use crate::log::{AppendError, Log, MarkerRequest, MarkersAppended};
use crate::runtime::durability::{JoinedTicket, Ticket};
use crate::runtime::pool::map_on_threads;

/// The most partitions that are synced at once. The threads only wait for the disk, so there may be more than cores.
const SYNC_THREADS: usize = 16;

/// The threads that may wait for the syncs of `logs`, including the caller's.
fn sync_threads<'l>(mut logs: impl Iterator<Item = &'l Log>) -> usize {
    if logs.any(Log::is_manual) { 1 } else { SYNC_THREADS }
}

/// One transaction in a WriteTxnMarkers request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndedTransaction {
    /// The marker to write.
    pub marker: TransactionMarker,
    /// The producer's transaction version: 0, 1 or 2. Use 0 if the request has no such field.
    pub transaction_version: i16,
    /// The transaction's partitions.
    pub partitions: Vec<TopicPartition>,
}

/// A log that this broker leads, with its leader epoch.
#[derive(Clone, Debug)]
pub struct LedLog {
    /// The log.
    pub log: Arc<Log>,
    /// The leader's epoch.
    pub leader_epoch: i32,
}

/// Why a marker was not written.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MarkerError {
    /// No such partition here.
    #[error("the partition is not here")]
    UnknownTopicOrPartition,
    /// Another broker leads it.
    #[error("another broker leads the partition")]
    NotLeaderOrFollower,
    /// The group coordinator of an offsets partition is not ready: loading, not available, or elsewhere.
    #[error("the group coordinator of the partition is not ready")]
    GroupCoordinatorNotReady,
    /// The producer or coordinator epoch was rejected.
    #[error(transparent)]
    Producer(#[from] ProducerRejection),
    /// The log could not be written to. The marker may be in it: sending it again is harmless.
    #[error("{0}")]
    Log(Arc<AppendError>),
}

impl From<AppendError> for MarkerError {
    fn from(error: AppendError) -> Self {
        Self::Log(Arc::new(error))
    }
}

impl MarkerError {
    /// The name of the Kafka error to return to the coordinator.
    pub fn error_name(&self) -> &'static str {
        kafka::error_name(self.code())
    }

    pub(crate) fn code(&self) -> i16 {
        match self {
            Self::UnknownTopicOrPartition => kafka::UNKNOWN_TOPIC_OR_PARTITION,
            // Kafka maps group coordinator errors to this retriable error.
            Self::NotLeaderOrFollower | Self::GroupCoordinatorNotReady => kafka::NOT_LEADER_OR_FOLLOWER,
            Self::Producer(rejection) => rejection.error_code(),
            Self::Log(error) => error.code().unwrap_or(kafka::UNKNOWN_SERVER_ERROR),
        }
    }
}

/// A marker that is in a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrittenMarker {
    /// The marker.
    pub marker: TransactionMarker,
    /// Its offset.
    pub offset: Offset,
}

/// The result for one transaction.
#[derive(Debug)]
#[must_use = "a rejected marker leaves its transaction open; check `partitions`"]
pub struct EndedResult {
    /// For each of its partitions, in order, the offset of the marker or why there is none.
    pub partitions: Vec<Result<Offset, MarkerError>>,
    /// Completes when all written markers are as durable as their logs' modes promise. Wait for it before recording the
    /// transaction as complete.
    pub ticket: JoinedTicket,
}

/// Writes the markers of `transactions` in order, with one append per partition.
///
/// `lead` returns a partition's log if this broker leads it. `written` is called for each appended marker, partition by
/// partition, after the sync if the log syncs each append. A group coordinator uses it to commit or discard pending
/// offsets.
///
/// All partitions are written before the first is synced. Up to 16 of those syncs overlap, on threads that end with the
/// call, and so do the two syncs with which a partition stores a new leader epoch. In page-cache mode, a power failure
/// can lose the markers of a completed transaction. Kafka relies on replication for that case.
#[must_use = "a rejected marker leaves its transaction open; check each result"]
pub fn end_transactions(
    transactions: &[EndedTransaction],
    now_ms: i64,
    lead: impl Fn(&TopicPartition) -> Result<LedLog, MarkerError>,
    mut written: impl FnMut(&TopicPartition, &WrittenMarker),
) -> Vec<EndedResult> {
    let grouped = GroupedMarkers::new(transactions);
    let mut results = Results::new(transactions, &grouped);
    let write = |group: &PartitionGroup<'_>, led: &LedLog| {
        led.log.write_markers(&grouped.requests[group.markers.clone()], led.leader_epoch, now_ms)
    };

    // The first write in a leader epoch or after a crash waits for the disk, so those writes overlap. All others are
    // faster on this thread.
    let mut slow = Vec::new();
    for group in &grouped.groups {
        match lead(group.partition) {
            Ok(led) if led.log.must_sync_before_append(led.leader_epoch) => slow.push((group, led)),
            Ok(led) => results.record(group, write(group, &led), led.log),
            Err(error) => results.refuse(group, &error),
        }
    }
    let threads = sync_threads(slow.iter().map(|(_, led)| &*led.log));
    let appended = map_on_threads(&slow, threads, |(group, led)| write(group, led));
    for ((group, led), appended) in slow.into_iter().zip(appended) {
        results.record(group, appended, led.log);
    }

    results.sync();

    for group in &grouped.groups {
        for &ResultIndex { transaction, number } in &grouped.indexes[group.markers.clone()] {
            if let Ok(offset) = results.partitions[transaction][number] {
                written(group.partition, &WrittenMarker { marker: transactions[transaction].marker, offset });
            }
        }
    }
    results.finish()
}

/// The markers of a request, sorted by partition. Those of one partition keep their order.
struct GroupedMarkers<'a> {
    /// The partitions, in the order in which the request first names them.
    groups: Vec<PartitionGroup<'a>>,
    requests: Vec<MarkerRequest>,
    /// For each of `requests`, where its result belongs.
    indexes: Vec<ResultIndex>,
}

struct PartitionGroup<'a> {
    partition: &'a TopicPartition,
    /// The positions of its markers in [`GroupedMarkers`].
    markers: Range<usize>,
}

/// The place of one marker in the request and in the results.
#[derive(Clone, Copy, Debug, Default)]
struct ResultIndex {
    /// The index of the transaction in the request.
    transaction: usize,
    /// The index of the partition in that transaction's list.
    number: usize,
}

impl<'a> GroupedMarkers<'a> {
    /// A counting sort, which needs no allocation for each partition.
    fn new(transactions: &'a [EndedTransaction]) -> Self {
        // Number the partitions. For now, the range of each only counts its markers.
        let mut group_numbers = HashMap::new();
        let mut groups = Vec::new();
        let mut unsorted = Vec::new();
        for (transaction, ended) in transactions.iter().enumerate() {
            for (number, partition) in ended.partitions.iter().enumerate() {
                let group = *group_numbers.entry(partition).or_insert_with(|| {
                    groups.push(PartitionGroup { partition, markers: 0..0 });
                    groups.len() - 1
                });
                groups[group].markers.end += 1;
                unsorted.push((group, ResultIndex { transaction, number }));
            }
        }

        // Make each range an empty one at its final start, and grow it marker by marker.
        let mut start = 0;
        for group in &mut groups {
            let count = group.markers.len();
            group.markers = start..start;
            start += count;
        }
        let mut indexes = vec![ResultIndex::default(); unsorted.len()];
        for (group, index) in unsorted {
            let markers = &mut groups[group].markers;
            indexes[markers.end] = index;
            markers.end += 1;
        }

        let request = |index: &ResultIndex| {
            let EndedTransaction { marker, transaction_version, .. } = transactions[index.transaction];
            MarkerRequest { marker, transaction_version }
        };
        Self { groups, requests: indexes.iter().map(request).collect(), indexes }
    }
}

/// The results and tickets of each transaction. They are filled in partition by partition.
struct Results<'a> {
    indexes: &'a [ResultIndex],
    partitions: Vec<Vec<Result<Offset, MarkerError>>>,
    tickets: Vec<Vec<Ticket>>,
    /// The appends to logs that sync each append. Their results are known only after that sync.
    unsynced: Vec<(&'a PartitionGroup<'a>, MarkersAppended, Arc<Log>)>,
}

impl<'a> Results<'a> {
    fn new(transactions: &[EndedTransaction], grouped: &'a GroupedMarkers<'_>) -> Self {
        // A placeholder: every result is overwritten exactly once.
        let unset = |_| Err(MarkerError::UnknownTopicOrPartition);
        Self {
            indexes: &grouped.indexes,
            partitions: transactions.iter().map(|one| one.partitions.iter().map(unset).collect()).collect(),
            tickets: transactions.iter().map(|one| Vec::with_capacity(one.partitions.len())).collect(),
            unsynced: Vec::new(),
        }
    }

    /// Takes the outcome of a partition's append.
    fn record(
        &mut self,
        group: &'a PartitionGroup<'a>,
        appended: Result<MarkersAppended, AppendError>,
        log: Arc<Log>,
    ) {
        match appended {
            Ok(appended) if log.syncs_each_append() => self.unsynced.push((group, appended, log)),
            Ok(appended) => self.accept(group, appended),
            Err(error) => self.refuse(group, &error.into()),
        }
    }

    /// Syncs the logs that sync each append, and completes their results.
    fn sync(&mut self) {
        // With the writes of all logs under way, most syncs only have to flush the disk's cache.
        let unsynced = std::mem::take(&mut self.unsynced);
        unsynced.iter().for_each(|(_, _, log)| log.start_writeback());
        let threads = sync_threads(unsynced.iter().map(|(_, _, log)| &**log));
        let synced = map_on_threads(&unsynced, threads, |(_, appended, log)| {
            appended.ticket.as_ref().map_or(Ok(()), |ticket| log.sync_each_append(ticket))
        });

        for ((group, appended, _), synced) in unsynced.into_iter().zip(synced) {
            match synced {
                Ok(()) => self.accept(group, appended),
                Err(error) => self.refuse(group, &error.into()),
            }
        }
    }

    fn accept(&mut self, group: &PartitionGroup<'_>, appended: MarkersAppended) {
        for (index, result) in self.indexes[group.markers.clone()].iter().zip(appended.results) {
            if result.is_ok() {
                self.tickets[index.transaction].extend(appended.ticket.clone());
            }
            self.partitions[index.transaction][index.number] = result.map_err(MarkerError::from);
        }
    }

    fn refuse(&mut self, group: &PartitionGroup<'_>, error: &MarkerError) {
        for index in &self.indexes[group.markers.clone()] {
            self.partitions[index.transaction][index.number] = Err(error.clone());
        }
    }

    fn finish(self) -> Vec<EndedResult> {
        let results = self.partitions.into_iter().zip(self.tickets);
        results
            .map(|(partitions, tickets)| EndedResult { partitions, ticket: tickets.into_iter().collect() })
            .collect()
    }
}
