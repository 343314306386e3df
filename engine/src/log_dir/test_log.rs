//! An in-memory log with one transactional producer, for the tests of marker lookups.

use std::path::Path;
use std::sync::Arc;

use super::{EPOCH_FOR_EACH_TRANSACTION, WrittenMarker};
use crate::format::batch::{BatchBuilder, EndTransactionMarker, NewRecord, TransactionMarker};
use crate::format::types::{ProducerId, TopicPartition};
use crate::log::{Log, LogConfig, LogState, MarkerRequest};
use crate::sys::io::Storage;
use crate::sys::io::memory::MemoryStorage;

pub(crate) const NOW_MS: i64 = 1_700_000_000_000;
pub(crate) const PRODUCER: ProducerId = ProducerId(1);
pub(crate) const COMMIT: EndTransactionMarker =
    EndTransactionMarker { committed: true, coordinator_epoch: 0 };
pub(crate) const ABORT: EndTransactionMarker =
    EndTransactionMarker { committed: false, coordinator_epoch: 0 };
const DIRECTORY: &str = "/logs/orders-0";
const LEADER_EPOCH: i32 = 0;

pub(crate) struct TestLog {
    pub(crate) log: Log,
    storage: Arc<MemoryStorage>,
    transaction_version: i16,
    producer_epoch: i16,
    next_sequence: i32,
}

impl TestLog {
    pub(crate) fn new(transaction_version: i16) -> Self {
        let storage = Arc::new(MemoryStorage::new());
        storage.create_directory("/logs");
        let shared = Arc::clone(&storage);
        let partition = TopicPartition::new("orders", 0);
        // Indexes of the default size take Miri minutes.
        let config = LogConfig { segment_index_bytes: 1200, ..LogConfig::default() };
        let (log, _) =
            Log::open(shared, Path::new(DIRECTORY), partition, config, &LogState::default()).unwrap();
        Self { log, storage, transaction_version, producer_epoch: 0, next_sequence: 0 }
    }

    /// Appends a record and its marker, both at `NOW_MS`.
    pub(crate) fn append_transaction(&mut self, end: EndTransactionMarker) -> WrittenMarker {
        self.append_data();
        self.append_marker(end, NOW_MS)
    }

    /// Appends a transactional record at `NOW_MS`.
    pub(crate) fn append_data(&mut self) {
        let mut builder = self.next_batch();
        builder.producer(PRODUCER, self.producer_epoch, self.next_sequence).transactional();
        self.log.append_as_follower(&builder.build().unwrap(), LEADER_EPOCH, NOW_MS).unwrap();
        self.next_sequence += 1;
    }

    pub(crate) fn append_marker(&mut self, end: EndTransactionMarker, now_ms: i64) -> WrittenMarker {
        if self.transaction_version >= EPOCH_FOR_EACH_TRANSACTION {
            self.producer_epoch += 1;
            self.next_sequence = 0;
        }
        let marker = TransactionMarker { producer_id: PRODUCER, producer_epoch: self.producer_epoch, end };
        let request = MarkerRequest { marker, transaction_version: self.transaction_version };
        let mut appended = self.log.append_markers(&[request], LEADER_EPOCH, now_ms).unwrap();
        WrittenMarker { marker, offset: appended.results.remove(0).unwrap() }
    }

    /// Starts a segment with a batch that has no producer and fails its CRC check.
    pub(crate) fn append_corrupt_segment(&self) {
        self.log.roll(NOW_MS).unwrap();
        let path = Path::new(DIRECTORY).join(format!("{:020}.log", self.log.log_end_offset().0));
        let batch = self.next_batch().build().unwrap();
        self.log.append_as_follower(&batch, LEADER_EPOCH, NOW_MS).unwrap();

        let last = batch.len() - 1;
        self.storage.open_writable(&path).unwrap().write_at(last as u64, &[!batch[last]]).unwrap();
    }

    fn next_batch(&self) -> BatchBuilder {
        let record = NewRecord { timestamp: NOW_MS, key: None, value: Some(b"value"), headers: &[] };
        let mut builder = BatchBuilder::new(self.log.log_end_offset());
        builder.push(&record).unwrap().leader_epoch(LEADER_EPOCH);
        builder
    }
}
