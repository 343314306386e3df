//! Kafka's rules for a Produce request (KafkaApis.handleProduceRequest and ReplicaManager.handleProduceAppend).

use super::broker::Broker;
use super::verification::UnverifiedBatch;
use crate::coordinator::{CoordinatorError, TransactionVersion};
use crate::format::batch::{BatchFrame, Compression, FrameError};
use crate::format::error::kafka;
use crate::log::producer_state::VerificationGuard;
use crate::store::error::{Result, StoreError};
use crate::store::partition::catalog::is_internal;
use crate::store::partition::leader_writes::Ack;
use crate::store::partition::partition::Partition;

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
    /// The coordinator's permission, if the batch starts a transaction in its partition.
    guard: Option<VerificationGuard>,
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
    /// Cost: a copy of each batch, and one [verification](crate::VerificationSender) for all partitions in which the
    /// transaction is not open yet. A coordinator on another broker needs
    /// [`StoreOptions::verifications`](crate::StoreOptions::verifications).
    ///
    /// # Errors
    /// Those of [`append`](Self::append); [`StoreError::UnknownPartition`]; [`StoreError::InvalidName`] for an
    /// [internal topic](Self::is_internal); [`StoreError::Protocol`] for invalid `acks`, an incomplete batch, zstd
    /// before version 7, and for every partition if a transactional batch comes without a transactional id;
    /// InvalidProducerIdMapping if the transactional batches have different producer ids or epochs.
    #[must_use = "each partition can fail on its own; check each result"]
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
        if let Some(id) = params.transactional_id {
            self.verify_batches(id, TransactionVersion::of_produce(params.version), &mut batches).await;
        }

        // Start all appends before waiting for any, so that they keep their order, and those that sync overlap.
        let mut results = Vec::with_capacity(batches.len());
        let mut handed_over = Vec::new();
        for (index, batch) in batches.into_iter().enumerate() {
            let CheckedBatch { partition, bytes, guard } = match batch {
                Ok(batch) => batch,
                Err(error) => {
                    results.push(Err(error));
                    continue;
                }
            };
            // The log assigns the offsets in place, so it gets a copy.
            let mut bytes = bytes.to_vec();
            if must_hand_over(&partition, &bytes) {
                let append = partition.clone().hand_over(move || partition.append(&mut bytes, guard));
                handed_over.push((index, append));
                // A placeholder, which the append's result replaces.
                results.push(Err(StoreError::Closed));
            } else {
                results.push(partition.append(&mut bytes, guard));
            }
        }
        for (index, append) in handed_over {
            results[index] = append.await;
        }
        results
    }

    /// Appends a batch to one partition, and returns once it is written. For a client's request, use
    /// [`produce`](Self::produce) instead. This call also accepts `__consumer_offsets`, to which only a group
    /// coordinator may write.
    ///
    /// `transaction` is the request's transactional id and version. Version 2 adds the partition to the transaction.
    /// Older versions get TransactionAbortable unless the client has added it (KIP-890).
    pub async fn append(
        &self,
        partition: &Partition,
        batch: &mut [u8],
        transaction: Option<(&[u8], TransactionVersion)>,
    ) -> Result<Ack> {
        partition.check_writable()?;
        let guard = match (transaction, UnverifiedBatch::parse(partition, batch)) {
            (Some((id, version)), Some(unverified)) => {
                self.verify(id, version, &[unverified]).await.remove(0)?
            }
            // Only a transactional batch with a transactional id needs the coordinator.
            _ => None,
        };
        if !must_hand_over(partition, batch) {
            return partition.append(batch, guard);
        }

        let target = partition.clone();
        let mut copy = batch.to_vec();
        let (appended, copy) = partition.hand_over(move || (target.append(&mut copy, guard), copy)).await;
        // The log has assigned the offsets in the copy.
        batch.copy_from_slice(&copy);
        appended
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
        Ok(CheckedBatch { partition, bytes: wanted.records, guard: None })
    }

    /// Gives each transactional batch its guard, or replaces it with the coordinator's refusal.
    async fn verify_batches(
        &self,
        id: &[u8],
        version: TransactionVersion,
        batches: &mut [Result<CheckedBatch<'_>>],
    ) {
        let mut indexes = Vec::new();
        let mut unverified = Vec::new();
        for (index, batch) in batches.iter().enumerate() {
            if let Ok(batch) = batch
                && let Some(batch) = UnverifiedBatch::parse(&batch.partition, batch.bytes)
            {
                indexes.push(index);
                unverified.push(batch);
            }
        }

        if unverified.iter().any(|batch| batch.producer != unverified[0].producer) {
            let error = StoreError::from(CoordinatorError::InvalidProducerIdMapping);
            return batches.fill_with(|| Err(error.clone()));
        }

        let guards = self.verify(id, version, &unverified).await;
        for (index, guard) in indexes.into_iter().zip(guards) {
            match (&mut batches[index], guard) {
                (Ok(batch), Ok(guard)) => batch.guard = guard,
                (batch, Err(error)) => *batch = Err(error),
                (Err(_), Ok(_)) => unreachable!("only checked batches are verified"),
            }
        }
    }
}

fn must_hand_over(partition: &Partition, batch: &[u8]) -> bool {
    // The log refuses a batch that does not parse, without a sync.
    let Ok((frame, _)) = BatchFrame::parse(batch) else { return false };

    // A batch that the log converts to another codec can have any size that the topic allows.
    let config = partition.0.config.load();
    let is_converted = frame.compression().is_ok_and(|codec| config.compression_type.target(codec) != codec);
    let bytes = if is_converted { config.max_message_bytes as usize } else { batch.len() };
    partition.must_hand_over(bytes, frame.max_timestamp())
}
