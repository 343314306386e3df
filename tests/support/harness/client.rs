//! Builds batches as a Kafka client sends them.

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::coordinator::ProducerIdAndEpoch;
use redrive::types::Offset;

/// A batch of a transaction, with one record for each key. All records have the same timestamp and value.
pub fn transactional_batch(
    producer: ProducerIdAndEpoch,
    base_sequence: i32,
    timestamp: i64,
    keys: &[impl AsRef<[u8]>],
    value: impl AsRef<[u8]>,
) -> Vec<u8> {
    let mut batch = BatchBuilder::new(Offset(0));
    batch.producer(producer.producer_id, producer.producer_epoch, base_sequence).transactional();
    for key in keys {
        let record =
            NewRecord { timestamp, key: Some(key.as_ref()), value: Some(value.as_ref()), headers: &[] };
        batch.push(&record).expect("a record");
    }
    batch.build().expect("a batch")
}
