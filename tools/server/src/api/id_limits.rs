//! Limits the length and number of new transactional ids. Ids that already exist keep working, unless the disk is full.

use std::time::{Duration, Instant};

use kafka_protocol::ResponseError::{
    CoordinatorNotAvailable, TransactionalIdAuthorizationFailed, TransactionalIdNotFound,
};
use kafka_protocol::messages::ApiKey;
use redrive::Store;
use redrive::transaction_log::TRANSACTION_STATE_TOPIC;
use tokio::sync::MutexGuard;
use tokio::task::block_in_place;

use super::context::Context;

/// At the limit, expired ids are noticed within this time.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(1);

/// The last count. Counting visits every recently used id, so it is done only when the limit may have been reached.
#[derive(Default)]
pub(super) struct IdCount {
    ids: u64,
    /// The records written before the count. Each later one may have added an id.
    records: u64,
    at: Option<Instant>,
}

impl IdCount {
    fn may_reach(&self, limit: u64, store: &Store) -> bool {
        self.ids + records(store).saturating_sub(self.records) >= limit
    }

    fn reaches(&mut self, limit: u64, store: &Store) -> bool {
        let is_known = self.ids >= limit && self.at.is_some_and(|at| at.elapsed() < RECOUNT_INTERVAL);
        if !is_known && self.may_reach(limit, store) {
            self.records = records(store);
            self.ids = block_in_place(|| store.metrics().ids);
            self.at = Some(Instant::now());
        }
        self.ids >= limit
    }
}

fn records(store: &Store) -> u64 {
    let Some(topic) = store.get_topic(TRANSACTION_STATE_TOPIC) else { return 0 };
    let partitions = (0..topic.partition_count()).flat_map(|index| topic.partition(index));
    partitions.map(|partition| partition.offsets().high_watermark.0.unsigned_abs()).sum()
}

/// Returns the error code for an InitProducerId that must not proceed. Those in flight are not counted.
pub(super) async fn admit(context: &Context, id: Option<&[u8]>) -> Result<(), i16> {
    let (Some(id), limits, store) = (id, &context.config.limits, context.node.store()) else { return Ok(()) };
    if context.node.is_leader() && !context.node.disk().admits_coordinator_records() {
        return Err(CoordinatorNotAvailable.code());
    }
    let is_too_long = id.len() > limits.max_transactional_id_bytes.into();
    // An existing id must not wait for a count.
    let has_space = |count: MutexGuard<'_, IdCount>| !count.may_reach(limits.max_transactional_ids, store);
    if !is_too_long && context.id_count.try_lock().is_ok_and(has_space) {
        return Ok(());
    }
    match context.broker.describe_transaction(id).await {
        Ok(_) => return Ok(()),
        Err(error) if error.error_code() == TransactionalIdNotFound.code() => {}
        Err(error) => return Err(error.error_code_for(ApiKey::InitProducerId as i16, 0)),
    }
    if !is_too_long && !context.id_count.lock().await.reaches(limits.max_transactional_ids, store) {
        return Ok(());
    }
    let flag = if is_too_long { "--max-transactional-id-bytes" } else { "--max-transactional-ids" };
    let id = String::from_utf8_lossy(&id[..id.len().min(64)]);
    tracing::warn!(?id, "refusing a new transactional id; raise {flag}");
    // Clients retry most other errors until their timeout.
    Err(TransactionalIdAuthorizationFailed.code())
}
