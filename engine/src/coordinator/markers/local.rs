//! Markers for logs of the same process.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;

use super::channels::{MarkerResponse, MarkerSender, PartitionLeader};
use crate::coordinator::services::Clock;
use crate::error::error_code;
use crate::log_dir::{EndedResult, EndedTransaction, LedLog, MarkerError, end_transactions};
use crate::types::TopicPartition;

/// Writes markers to the logs that this process leads: for a broker that has no others, and for tests.
pub struct LocalMarkers<L> {
    broker: i32,
    clock: Arc<dyn Clock>,
    lead: L,
}

impl<L> fmt::Debug for LocalMarkers<L> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalMarkers").field("broker", &self.broker).finish_non_exhaustive()
    }
}

impl<L: Fn(&TopicPartition) -> Result<LedLog, MarkerError> + Send + Sync> LocalMarkers<L> {
    /// `lead` gives the log of a partition, or why it takes no markers. With
    /// [`UnknownTopicOrPartition`](MarkerError::UnknownTopicOrPartition) the partition counts as deleted, with anything else the
    /// markers wait. `broker` is the id of this one.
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

    /// Answers once the markers are as durable as the modes of their logs promise.
    fn send(&self, _: i32, transactions: &[EndedTransaction], response: MarkerResponse) {
        let results = end_transactions(transactions, self.clock.now_ms(), &self.lead, |_, _| {});
        let code = |result: &Result<_, MarkerError>| match result {
            Ok(_) => 0,
            Err(error) => error_code(error.error_name()),
        };
        let codes = results.iter().map(|ended| ended.partitions.iter().map(code).collect()).collect();
        let mut waiting = Waiting { left: results.len(), codes, response: Some(response) };
        if results.is_empty() {
            return waiting.answer();
        }
        let shared = Arc::new(Mutex::new(waiting));
        for (number, EndedResult { ticket, .. }) in results.into_iter().enumerate() {
            let shared = Arc::clone(&shared);
            ticket.on_done(move |result| {
                let mut waiting = shared.lock();
                if result.is_err() {
                    // Which one is not known; to write them again is harmless.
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

/// An answer that waits for the device.
struct Waiting {
    left: usize,
    codes: Vec<Vec<i16>>,
    response: Option<MarkerResponse>,
}

impl Waiting {
    fn answer(&mut self) {
        if let Some(response) = self.response.take() {
            response.answer(std::mem::take(&mut self.codes));
        }
    }
}
