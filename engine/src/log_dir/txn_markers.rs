//! Writes the markers of a WriteTxnMarkers request (KafkaApis.handleWriteTxnMarkersRequest).

use std::collections::HashMap;
use std::sync::Arc;

use crate::batch::TransactionMarker;
use crate::durability::{Durability, JoinedTicket, Ticket};
use crate::error::kafka;
use crate::log::{AppendError, Log, MarkerRequest, MarkersAppended};
use crate::producer_state::ProducerRejection;
use crate::types::{Offset, TopicPartition};

/// One transaction in a WriteTxnMarkers request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndedTransaction {
    /// The marker to write.
    pub marker: TransactionMarker,
    /// The producer's transaction version: 0, 1 or 2.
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
/// All partitions are written before the first is synced. In page-cache mode, a power failure can lose the markers of a
/// completed transaction. Kafka relies on replication for that case.
#[must_use = "a rejected marker leaves its transaction open; check each result"]
pub fn end_transactions(
    transactions: &[EndedTransaction],
    now_ms: i64,
    lead: impl Fn(&TopicPartition) -> Result<LedLog, MarkerError>,
    mut written: impl FnMut(&TopicPartition, &WrittenMarker),
) -> Vec<EndedResult> {
    let mut partitions: HashMap<&TopicPartition, Vec<ResultIndex>> = HashMap::new();
    for (transaction, ended) in transactions.iter().enumerate() {
        for (number, partition) in ended.partitions.iter().enumerate() {
            partitions.entry(partition).or_default().push(ResultIndex { transaction, number });
        }
    }

    let mut results = Results::new(transactions);
    let mut appended = Vec::with_capacity(partitions.len());
    for (partition, indexes) in partitions {
        let request = |index: &ResultIndex| {
            let EndedTransaction { marker, transaction_version, .. } = transactions[index.transaction];
            MarkerRequest { marker, transaction_version }
        };
        let requests: Vec<_> = indexes.iter().map(request).collect();
        let led = match lead(partition) {
            Ok(led) => led,
            Err(error) => {
                results.refuse(&indexes, error);
                continue;
            }
        };
        match led.log.write_markers(&requests, led.leader_epoch, now_ms) {
            Ok(markers) => appended.push(PartitionAppend { partition, indexes, log: led.log, markers }),
            Err(error) => results.refuse(&indexes, error.into()),
        }
    }

    // The writes of all logs start now, so that the syncs below overlap.
    for PartitionAppend { log, .. } in &appended {
        if log.durability() == Durability::EachAppend {
            log.start_writeback();
        }
    }

    for PartitionAppend { partition, indexes, log, markers } in appended {
        let synced = markers.ticket.as_ref().map_or(Ok(()), |ticket| log.sync_each_append(ticket));
        if let Err(error) = synced {
            results.refuse(&indexes, error.into());
            continue;
        }
        for (index, result) in indexes.iter().zip(markers.results) {
            if let Ok(offset) = result {
                let marker = transactions[index.transaction].marker;
                written(partition, &WrittenMarker { marker, offset });
                results.tickets[index.transaction].extend(markers.ticket.clone());
            }
            results.set(index, result.map_err(MarkerError::from));
        }
    }
    results.finish()
}

/// The markers that were appended to one partition, and are not synced yet.
struct PartitionAppend<'a> {
    partition: &'a TopicPartition,
    /// Where the result of each marker belongs.
    indexes: Vec<ResultIndex>,
    log: Arc<Log>,
    markers: MarkersAppended,
}

/// The place of one marker in the request and in the results.
#[derive(Clone, Copy, Debug)]
struct ResultIndex {
    /// The index of the transaction in the request.
    transaction: usize,
    /// The index of the partition in that transaction's list.
    number: usize,
}

/// The results and tickets of each transaction. They are filled in partition by partition.
struct Results {
    partitions: Vec<Vec<Result<Offset, MarkerError>>>,
    tickets: Vec<Vec<Ticket>>,
}

impl Results {
    fn new(transactions: &[EndedTransaction]) -> Self {
        // A placeholder: every result is overwritten exactly once.
        let unset = |_| Err(MarkerError::UnknownTopicOrPartition);
        let partitions = transactions.iter().map(|one| one.partitions.iter().map(unset).collect());
        Self { partitions: partitions.collect(), tickets: transactions.iter().map(|_| Vec::new()).collect() }
    }

    fn set(&mut self, index: &ResultIndex, result: Result<Offset, MarkerError>) {
        self.partitions[index.transaction][index.number] = result;
    }

    fn refuse(&mut self, indexes: &[ResultIndex], error: MarkerError) {
        indexes.iter().for_each(|index| self.set(index, Err(error.clone())));
    }

    fn finish(self) -> Vec<EndedResult> {
        let results = self.partitions.into_iter().zip(self.tickets);
        results
            .map(|(partitions, tickets)| EndedResult { partitions, ticket: tickets.into_iter().collect() })
            .collect()
    }
}
