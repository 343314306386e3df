//! A marker transport without a network: it appends the markers directly to logs in this process.

use std::sync::{Arc, Mutex};

use redrive::coordinator::{Clock, MarkerResponse, MarkerSender, PartitionLeader};
use redrive::error::error_code;
use redrive::log_dir::{EndedResult, EndedTransaction, LedLog, MarkerError, end_transactions};
use redrive::types::TopicPartition;

/// Writes markers to logs in this process.
pub struct LocalMarkers<L> {
    broker: i32,
    clock: Arc<dyn Clock>,
    lead: L,
}

impl<L: Fn(&TopicPartition) -> Result<LedLog, MarkerError> + Send + Sync> LocalMarkers<L> {
    /// Creates a sender for the broker with id `broker`. `lead` returns a partition's log.
    /// [`UnknownTopicOrPartition`](MarkerError::UnknownTopicOrPartition) means that the partition was deleted; other
    /// errors are retried.
    pub fn new(broker: i32, clock: Arc<dyn Clock>, lead: L) -> Self {
        Self { broker, clock, lead }
    }
}

impl<L: Fn(&TopicPartition) -> Result<LedLog, MarkerError> + Send + Sync> MarkerSender for LocalMarkers<L> {
    fn leader(&self, partition: &TopicPartition) -> PartitionLeader {
        match (self.lead)(partition) {
            Ok(_) => PartitionLeader::Broker(self.broker),
            Err(MarkerError::UnknownTopicOrPartition) => PartitionLeader::Deleted,
            Err(_) => PartitionLeader::Unknown,
        }
    }

    fn delivers_transaction_version(&self) -> bool {
        true
    }

    /// Responds once the markers meet their logs' durability modes.
    fn send(&self, _: i32, transactions: &[EndedTransaction], response: MarkerResponse) {
        let results = end_transactions(transactions, self.clock.now_ms(), &self.lead, |_, _| {});
        let code = |result: &Result<_, MarkerError>| match result {
            Ok(_) => error_code("NONE"),
            Err(error) => error_code(error.error_name()),
        };

        let codes = results.iter().map(|ended| ended.partitions.iter().map(code).collect()).collect();
        let mut waiting = UnsyncedResponse { left: results.len(), codes, response: Some(response) };
        if results.is_empty() {
            return waiting.answer();
        }

        let shared = Arc::new(Mutex::new(waiting));
        for (number, EndedResult { ticket, .. }) in results.into_iter().enumerate() {
            let shared = Arc::clone(&shared);
            ticket.on_done(move |result| {
                let mut waiting = shared.lock().expect("no panic");
                if result.is_err() {
                    // The ticket does not say which partition failed. Fail them all, since a repeated marker is
                    // harmless.
                    waiting.codes[number].fill(error_code("KAFKA_STORAGE_ERROR"));
                }
                waiting.left -= 1;
                if waiting.left == 0 {
                    waiting.answer();
                }
            });
        }
    }
}

/// A response that is sent once the markers of all its transactions are durable.
struct UnsyncedResponse {
    /// The number of transactions whose markers are not durable yet.
    left: usize,
    codes: Vec<Vec<i16>>,
    response: Option<MarkerResponse>,
}

impl UnsyncedResponse {
    fn answer(&mut self) {
        if let Some(response) = self.response.take() {
            response.answer(std::mem::take(&mut self.codes));
        }
    }
}
