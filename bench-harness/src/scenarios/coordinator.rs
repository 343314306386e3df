//! The services of a coordinator that has no data partitions.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use redrive::coordinator::ProducerIds;
use redrive::log_dir::{LedLog, MarkerError};
use redrive::types::{ProducerId, TopicPartition};

/// Hands out producer ids without storing them.
struct Counter(AtomicI64);

impl ProducerIds for Counter {
    fn next(&self) -> Option<ProducerId> {
        Some(ProducerId(self.0.fetch_add(1, Ordering::Relaxed)))
    }
}

pub(super) fn counter() -> Arc<dyn ProducerIds> {
    Arc::new(Counter(AtomicI64::new(1 << 40)))
}

/// Refuses a marker, as a broker does that leads no data partition.
pub(super) fn no_leader(_: &TopicPartition) -> Result<LedLog, MarkerError> {
    Err(MarkerError::NotLeaderOrFollower)
}
