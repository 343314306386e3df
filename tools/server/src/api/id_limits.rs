//! Limits the length and number of new transactional ids. Ids that already exist keep working, unless the disk is full.

use kafka_protocol::ResponseError::{
    CoordinatorNotAvailable, TransactionalIdAuthorizationFailed, TransactionalIdNotFound,
};
use kafka_protocol::messages::ApiKey;
use tokio::sync::MutexGuard;

use super::context::Context;
use super::id_count::IdCount;

/// Decides whether an InitProducerId may proceed, and returns the error code if not. New ids in other requests that are
/// still in flight do not count against the limit.
pub(super) async fn admit(context: &Context, id: Option<&[u8]>) -> Result<(), i16> {
    // An idempotent producer has no transactional id.
    let Some(id) = id else { return Ok(()) };
    let limits = &context.config.limits;
    let store = context.node.store();
    if context.node.is_leader() && !context.node.disk().admits_coordinator_records() {
        return Err(CoordinatorNotAvailable.code());
    }

    let is_too_long = id.len() > limits.max_transactional_id_bytes.into();
    // The fast path, for an id within both limits. It only tries the lock, which is held during a count, because a
    // request for an existing id must not wait for that count.
    let has_space = |count: MutexGuard<'_, IdCount>| !count.may_reach(limits.max_transactional_ids, store);
    if !is_too_long && context.id_count.try_lock().is_ok_and(has_space) {
        return Ok(());
    }

    // The limits apply only to new ids, so look the id up before refusing it.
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
