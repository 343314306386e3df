//! Converts between the state of a transactional id and the value of its record in `__transaction_state`.
//!
//! Kafka 4.4 does not store an id's last epoch, so a record has it only if the id's loaded record did.

use super::state_machine::NO_EPOCH;
use super::{PartitionSet, TransactionStateMachine, TransactionVersion};
use crate::format::transaction_log::TransactionState::{CompleteAbort, CompleteCommit, Empty};
use crate::format::transaction_log::value::TAG_LAST_PRODUCER_EPOCH;
use crate::format::transaction_log::{
    EncodeError, TaggedField, TopicPartitions, TransactionMetadata, ValueVersion, write_unsigned_varint,
};
use crate::format::types::ProducerId;

/// The longest topic name that `encode` writes directly. It is Kafka's maximum.
const TOPIC_BYTES_MAX: usize = 249;

const TAG_PREVIOUS_PRODUCER_ID: u8 = 0;
const TAG_NEXT_PRODUCER_ID: u8 = 1;
const TAG_CLIENT_TRANSACTION_VERSION: u8 = 2;

impl TransactionStateMachine {
    /// Appends the record value to `out`. This is a faster, allocation-free way to encode
    /// [`to_metadata`](Self::to_metadata).
    ///
    /// # Errors
    /// See [`TransactionMetadata::encode`]. `out` is unchanged on error.
    pub fn encode(&self, version: ValueVersion, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        // Only the usual value is written directly: version 1, with no overlong topic name.
        if version != ValueVersion::V1 {
            return self.to_metadata(version).encode(version, out);
        }
        let mut topic_count = 0;
        for (topic, _) in self.partitions.stored() {
            if topic.len() > TOPIC_BYTES_MAX {
                return self.to_metadata(version).encode(version, out);
            }
            topic_count += 1;
        }

        // The fixed-size fields before the topics.
        let mut start = [0; 17];
        start[..2].copy_from_slice(&version.code().to_be_bytes());
        start[2..10].copy_from_slice(&self.producer_id.0.to_be_bytes());
        start[10..12].copy_from_slice(&self.producer_epoch.to_be_bytes());
        start[12..16].copy_from_slice(&self.transaction_timeout_ms.to_be_bytes());
        start[16..].copy_from_slice(&self.state.code().to_be_bytes());
        out.extend_from_slice(&start);

        // The topics are a compact array, whose length is stored plus one. In the state Empty, the array is null.
        write_unsigned_varint(if self.state == Empty { 0 } else { topic_count + 1 }, out);
        for (topic, ids) in self.partitions.stored() {
            write_unsigned_varint(topic.len() as u32 + 1, out);
            out.extend_from_slice(topic);
            write_unsigned_varint(ids.len() as u32 + 1, out);
            out.extend_from_slice(ids.as_flattened());
            // The topic has no tagged fields.
            out.push(0);
        }

        let mut end = [0; 16];
        end[..8].copy_from_slice(&self.last_update_timestamp_ms.to_be_bytes());
        end[8..].copy_from_slice(&self.start_timestamp_ms.to_be_bytes());
        out.extend_from_slice(&end);

        self.encode_tagged_fields(out);
        Ok(())
    }

    /// Appends the number of tagged fields, and then each field that does not have its default value.
    #[inline]
    fn encode_tagged_fields(&self, out: &mut Vec<u8>) {
        // The count is incremented as each field is written.
        let count_at = out.len();
        out.push(0);
        let mut write = |tag: u8, is_set: bool, data: &[u8]| {
            if is_set {
                out[count_at] += 1;
                out.extend_from_slice(&[tag, data.len() as u8]);
                out.extend_from_slice(data);
            }
        };
        let producer_ids = [
            (TAG_PREVIOUS_PRODUCER_ID, self.previous_producer_id),
            (TAG_NEXT_PRODUCER_ID, self.next_producer_id),
        ];
        for (tag, producer_id) in producer_ids {
            write(tag, producer_id != ProducerId::NONE, &producer_id.0.to_be_bytes());
        }
        let client = self.client_transaction_version;
        write(
            TAG_CLIENT_TRANSACTION_VERSION,
            client != TransactionVersion::V0,
            &client.level().to_be_bytes(),
        );
        write(
            TAG_LAST_PRODUCER_EPOCH as u8,
            self.has_last_epoch_to_store(),
            &self.last_producer_epoch.to_be_bytes(),
        );
    }

    /// Whether the last epoch is the current epoch minus one, as it is after most bumps. A caller that drops this state
    /// can keep that one bit, and pass it to `restore` later.
    pub(crate) fn is_last_epoch_previous(&self) -> bool {
        self.producer_epoch > 0 && self.last_producer_epoch == self.producer_epoch - 1
    }

    /// Restores a transaction from its record and [`is_last_epoch_previous`](Self::is_last_epoch_previous).
    pub(crate) fn restore(metadata: &TransactionMetadata, is_last_epoch_previous: bool) -> Self {
        let mut transaction = Self::from(metadata);
        if is_last_epoch_previous {
            transaction.last_producer_epoch = transaction.producer_epoch - 1;
        }
        transaction
    }

    /// Whether [`restore`](Self::restore) would return exactly this state.
    pub(crate) fn is_restorable(&self, version: ValueVersion) -> bool {
        Self::restore(&self.to_metadata(version), self.is_last_epoch_previous()) == *self
    }

    fn has_last_epoch_to_store(&self) -> bool {
        self.stores_last_epoch && self.last_producer_epoch != NO_EPOCH
    }

    /// Returns the record's fields for a value version.
    ///
    /// Version 0 omits the previous and next producer ids, the last epoch, and the client's transaction version if no
    /// transaction is open. An open version 2 transaction cannot be [encoded](TransactionMetadata::encode) as version
    /// 0; this can arise after a cluster downgrade.
    pub fn to_metadata(&self, version: ValueVersion) -> TransactionMetadata {
        let has_tags = version > ValueVersion::V0;
        let has_ended = matches!(self.state, Empty | CompleteCommit | CompleteAbort);
        let tagged = |producer_id| if has_tags { producer_id } else { ProducerId::NONE };
        let topics = self.partitions.topics().map(|(topic, ids)| TopicPartitions {
            topic: topic.to_vec(),
            partition_ids: ids.collect(),
            unknown_tagged_fields: Vec::new(),
        });
        let last_epoch = (has_tags && self.has_last_epoch_to_store()).then(|| TaggedField {
            tag: TAG_LAST_PRODUCER_EPOCH,
            data: self.last_producer_epoch.to_be_bytes().to_vec(),
        });

        TransactionMetadata {
            producer_id: self.producer_id,
            producer_epoch: self.producer_epoch,
            transaction_timeout_ms: self.transaction_timeout_ms,
            state: self.state,
            partitions: (self.state != Empty).then(|| topics.collect()),
            last_update_timestamp_ms: self.last_update_timestamp_ms,
            start_timestamp_ms: self.start_timestamp_ms,
            previous_producer_id: tagged(self.previous_producer_id),
            next_producer_id: tagged(self.next_producer_id),
            next_producer_epoch: NO_EPOCH,
            client_transaction_version: if has_tags || !has_ended {
                self.client_transaction_version.level()
            } else {
                0
            },
            unknown_tagged_fields: Vec::from_iter(last_epoch),
        }
    }
}

impl From<&TransactionMetadata> for TransactionStateMachine {
    /// Restores a transaction from its record. If the record has no last producer epoch, a retried InitProducerId is
    /// fenced. Unknown tagged fields are dropped, as in Kafka, and so is the reserved field for the next epoch. If the
    /// state is PrepareCommit or PrepareAbort, the caller must then complete the transaction.
    fn from(metadata: &TransactionMetadata) -> Self {
        let last_producer_epoch = metadata.last_producer_epoch();
        let topics = metadata.partitions.iter().flatten();
        let partitions =
            topics.flat_map(|topic| topic.partition_ids.iter().map(|id| (topic.topic.as_slice(), *id)));

        Self {
            producer_id: metadata.producer_id,
            previous_producer_id: metadata.previous_producer_id,
            next_producer_id: metadata.next_producer_id,
            start_timestamp_ms: metadata.start_timestamp_ms,
            last_update_timestamp_ms: metadata.last_update_timestamp_ms,
            partitions: match metadata.state {
                Empty => PartitionSet::EMPTY,
                _ => partitions.collect(),
            },
            transaction_timeout_ms: metadata.transaction_timeout_ms,
            producer_epoch: metadata.producer_epoch,
            last_producer_epoch: last_producer_epoch.unwrap_or(NO_EPOCH),
            state: metadata.state,
            client_transaction_version: match metadata.client_transaction_version {
                ..=0 => TransactionVersion::V0,
                1 => TransactionVersion::V1,
                2.. => TransactionVersion::V2,
            },
            pending: None,
            has_failed_epoch_fence: false,
            stores_last_epoch: last_producer_epoch.is_some(),
        }
    }
}
