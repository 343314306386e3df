//! Limits the length and number of new transactional ids. Ids that already exist always keep working.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kafka_protocol::ResponseError::{TransactionalIdAuthorizationFailed, TransactionalIdNotFound};
use kafka_protocol::messages::ApiKey;
use tokio::task::{block_in_place, spawn_blocking};

use super::context::Context;

/// Counting visits every recently used id, so below the limit it runs in the background, and only this often.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(10);
/// At the limit, expired ids are noticed within this time.
const FULL_RECOUNT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct IdCount {
    counted: u64,
    counted_at: Option<Instant>,
    /// The requests since the count, each of which may have added an id.
    admitted: u64,
}

impl IdCount {
    fn is_older_than(&self, age: Duration) -> bool {
        self.counted_at.is_none_or(|at| at.elapsed() > age)
    }
}

/// Returns the error code for an InitProducerId that must not proceed.
pub(super) async fn admit(context: &Context, id: Option<&[u8]>) -> Result<(), i16> {
    let (Some(id), limits) = (id, &context.config.limits) else { return Ok(()) };
    let is_too_long = id.len() > limits.max_transactional_id_bytes.into();
    let is_full = |count: &IdCount| count.counted + count.admitted >= limits.max_transactional_ids;
    if !is_too_long {
        let mut count = context.id_count.lock().await;
        if !is_full(&count) {
            if count.is_older_than(RECOUNT_INTERVAL) {
                count.counted_at = Some(Instant::now());
                recount_in_background(context, count.admitted);
            }
            count.admitted += 1;
            return Ok(());
        }
    }
    match context.broker.describe_transaction(id).await {
        Ok(_) => return Ok(()),
        Err(error) if error.error_code() == TransactionalIdNotFound.code() => {}
        Err(error) => return Err(error.error_code_for(ApiKey::InitProducerId as i16, 0)),
    }
    let flag = if is_too_long {
        "--max-transactional-id-bytes"
    } else {
        let mut count = context.id_count.lock().await;
        if count.admitted > 0 || count.is_older_than(FULL_RECOUNT_INTERVAL) {
            let counted = block_in_place(|| context.node.store().metrics().ids);
            *count = IdCount { counted, counted_at: Some(Instant::now()), admitted: 0 };
        }
        if !is_full(&count) {
            count.admitted += 1;
            return Ok(());
        }
        "--max-transactional-ids"
    };
    let id = String::from_utf8_lossy(&id[..id.len().min(64)]);
    tracing::warn!(?id, "refusing a new transactional id; raise {flag}");
    // Clients retry most other errors until their timeout.
    Err(TransactionalIdAuthorizationFailed.code())
}

fn recount_in_background(context: &Context, admitted_before: u64) {
    let (store, count) = (context.node.store().clone(), Arc::clone(&context.id_count));
    spawn_blocking(move || {
        let counted = store.metrics().ids;
        let mut count = count.blocking_lock();
        (count.counted, count.admitted) = (counted, count.admitted.saturating_sub(admitted_before));
    });
}
