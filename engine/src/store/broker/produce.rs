//! Kafka's rules for a Produce request (KafkaApis.handleProduceRequest and ReplicaManager.handleProduceAppend).

use super::broker::Broker;
use crate::batch::{BatchFrame, Compression, FrameError};
use crate::coordinator::{PartitionSet, ProducerIdAndEpoch, TransactionVersion};
use crate::error::kafka;
use crate::store::error::{Result, StoreError};
use crate::store::topic::catalog::is_internal;
use crate::store::topic::partition::{Ack, Partition};

/// The first version of Produce whose batches may be compressed with zstd (KIP-110).
const ZSTD_VERSION: i16 = 7;

/// The fields of a Produce request that apply to all of its partitions.
#[derive(Clone, Copy, Debug)]
pub struct ProduceParams<'a> {
    /// The request's version, 3 or higher. It selects the [transaction protocol](TransactionVersion::of_produce).
    pub version: i16,
    /// The acknowledgement that the client wants: 0, 1 or −1. It is only validated.
    pub acks: i16,
    /// The transactional id, which a transactional batch needs.
    pub transactional_id: Option<&'a [u8]>,
}

/// One partition of a Produce request.
#[derive(Clone, Copy, Debug)]
pub struct ProducePartition<'a> {
    /// The topic's name.
    pub topic: &'a str,
    /// The partition's index.
    pub partition: i32,
    /// The records as they arrived, which must be one batch. Pass an empty slice for null.
    pub records: &'a [u8],
}

/// A batch that may go to its log.
struct CheckedBatch<'a> {
    partition: Partition,
    bytes: &'a [u8],
    /// The batch's producer, if the batch is transactional.
    producer: Option<ProducerIdAndEpoch>,
}

impl Broker {
    /// Handles Produce. It writes all batches, so that they share a sync, and returns a result for each partition, in
    /// order.
    ///
    /// Await each [`Ack`] before you respond, for the offsets of the response. With `acks=-1`, answer REQUEST_TIMED_OUT
    /// (7) if that takes longer than the request's timeout. With `acks=0`, send no response, and close the connection
    /// after an error. An `Ack` waits for the high watermark with `acks=1` too, so limit that wait as well. Dropping an
    /// `Ack` does not undo its append, but then nothing slows a client that is faster than the disk or the replicas.
    ///
    /// ```
    /// use redrive::store::{ProduceParams, ProducePartition};
    ///
    /// /// Returns each partition's base offset or error code.
    /// async fn produce(
    ///     broker: &redrive::Broker,
    ///     params: &ProduceParams<'_>,
    ///     partitions: &[ProducePartition<'_>],
    /// ) -> Vec<Result<i64, i16>> {
    ///     const PRODUCE: i16 = 0;
    ///     let mut results = Vec::new();
    ///     for appended in broker.produce(params, partitions).await {
    ///         results.push(match async { appended?.await }.await {
    ///             Ok(info) => Ok(info.first_offset.0),
    ///             Err(error) => Err(error.error_code_for(PRODUCE, params.version)),
    ///         });
    ///     }
    ///     results
    /// }
    ///
    /// # let dir = tempfile::tempdir()?;
    /// let broker = redrive::Store::options().keep_open_transactions().open(&dir)?.broker();
    /// let params = ProduceParams { version: 9, acks: -1, transactional_id: None };
    /// let partitions = ["missing", "__consumer_offsets"].map(|topic| ProducePartition { topic, partition: 0, records: &[] });
    /// assert_eq!(redrive::block_on(produce(&broker, &params, &partitions)), [Err(3), Err(17)]);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// Cost: a copy of each batch, and at most one coordinator record for all partitions.
    ///
    /// # Errors
    /// Those of [`append`](Self::append); [`StoreError::UnknownPartition`]; [`StoreError::InvalidName`] for an
    /// [internal topic](Self::is_internal); [`StoreError::Protocol`] for invalid `acks`, an incomplete batch, zstd
    /// before version 7, and for every partition if a transactional batch comes without a transactional id.
    pub async fn produce(
        &self,
        params: &ProduceParams<'_>,
        partitions: &[ProducePartition<'_>],
    ) -> Vec<Result<Ack>> {
        let is_transactional = |wanted: &ProducePartition<'_>| {
            BatchFrame::parse(wanted.records).is_ok_and(|(frame, _)| frame.is_transactional())
        };
        if params.transactional_id.is_none() && partitions.iter().any(is_transactional) {
            let code = kafka::TRANSACTIONAL_ID_AUTHORIZATION_FAILED;
            let error =
                StoreError::Protocol { code, reason: "a transactional batch needs a transactional id" };
            return partitions.iter().map(|_| Err(error.clone())).collect();
        }

        let mut batches = Vec::from_iter(partitions.iter().map(|wanted| self.check_batch(params, wanted)));
        let version = TransactionVersion::of_produce(params.version);
        // With several partitions, one request to the coordinator replaces one for each append.
        if let Some(id) = params.transactional_id
            && batches.len() > 1
        {
            self.consult_coordinator(id, version, &mut batches).await;
        }

        let transaction = params.transactional_id.map(|id| (id, version));
        let mut results = Vec::with_capacity(batches.len());
        for batch in batches {
            results.push(match batch {
                // The log assigns the offsets in place, so it gets a copy.
                Ok(batch) => self.append(&batch.partition, &mut batch.bytes.to_vec(), transaction).await,
                Err(error) => Err(error),
            });
        }
        results
    }

    /// Checks one partition's batch by the rules that apply before the coordinator and the log check it.
    fn check_batch<'a>(
        &self,
        params: &ProduceParams<'_>,
        wanted: &ProducePartition<'a>,
    ) -> Result<CheckedBatch<'a>> {
        let refuse = |code, reason| Err(StoreError::Protocol { code, reason });
        if is_internal(wanted.topic) {
            return Err(StoreError::coordinator_only(wanted.topic));
        }
        let partition = self.partition(wanted.topic, wanted.partition)?;

        let frame = match BatchFrame::parse(wanted.records) {
            Ok((frame, _)) => Some(frame),
            Err(FrameError::Incomplete { .. }) => {
                return refuse(kafka::INVALID_RECORD, "the records hold no complete batch");
            }
            // The log reports what else is wrong with the batch.
            Err(_) => None,
        };
        if params.version < ZSTD_VERSION
            && frame.is_some_and(|frame| frame.compression() == Ok(Compression::Zstd))
        {
            return refuse(kafka::UNSUPPORTED_COMPRESSION_TYPE, "zstd needs version 7 of Produce or higher");
        }
        if !(-1..=1).contains(&params.acks) {
            return refuse(kafka::INVALID_REQUIRED_ACKS, "acks must be 0, 1 or -1");
        }
        partition.check_writable()?;

        let producer = frame.filter(BatchFrame::is_transactional).map(|frame| ProducerIdAndEpoch {
            producer_id: frame.producer_id(),
            producer_epoch: frame.producer_epoch(),
        });
        Ok(CheckedBatch { partition, bytes: wanted.records, producer })
    }

    /// Asks the coordinator about all of the producer's partitions at once, and fails their batches if it refuses.
    ///
    /// Without this step, each append would ask by itself. Each would then wait for a coordinator record of its own.
    /// And if the id is busy, each would be held for `redrive.hold.max.ms` in turn.
    async fn consult_coordinator(
        &self,
        id: &[u8],
        version: TransactionVersion,
        batches: &mut [Result<CheckedBatch<'_>>],
    ) {
        let Some(producer) = batches.iter().flatten().find_map(|batch| batch.producer) else { return };
        let is_of_producer = |batch: &CheckedBatch<'_>| batch.producer == Some(producer);
        let mut names = Vec::new();
        for batch in batches.iter().flatten() {
            if is_of_producer(batch) {
                let name = batch.partition.topic_partition();
                names.push((&name.topic, name.partition));
            }
        }
        let partitions = PartitionSet::from_iter(names);

        let answer = match version {
            TransactionVersion::V2 => self.add_partitions(id, producer, &partitions, version).await,
            // Each append then finds out for itself whether its partition is missing from the transaction.
            _ => self.verify_partitions(id, producer, &partitions).await.map(drop),
        };
        let Err(error) = answer else { return };
        for batch in batches {
            if batch.as_ref().is_ok_and(is_of_producer) {
                *batch = Err(error.clone());
            }
        }
    }
}
