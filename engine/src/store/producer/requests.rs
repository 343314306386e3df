//! The coordinator requests with which a producer takes its id, and takes it back after a timeout or expiration.

use std::future::ready;
use std::time::Instant;

use super::holder::Holder;
use crate::coordinator::CoordinatorError::{ConcurrentTransactions, CoordinatorNotAvailable, ProducerFenced};
use crate::coordinator::{InitProducerIdRequest, ProducerIdAndEpoch, Shard};
use crate::store::broker::requests::Requests;
use crate::store::error::{Result, StoreError};
use crate::transaction_log::TransactionState::{CompleteAbort, PrepareAbort};

/// Kafka's default `transaction.timeout.ms`. It counts from the start of a commit without a journal.
const TIMEOUT_MS: i32 = 60_000;
/// Bounds the repetitions of a request that fails for a passing reason.
pub(crate) const ATTEMPTS: usize = 32;

/// Repeats an idempotent request that timed out. A step of the wall clock makes one time out at once, and a suspension
/// makes one time out late, so only a second timeout that took its full time counts.
pub(crate) async fn patiently<T, F: Future<Output = Result<T>>>(
    requests: &Requests,
    request: impl Fn() -> F,
) -> Result<T> {
    let mut timeouts = 0;
    for _ in 1..ATTEMPTS {
        let started = Instant::now();
        let result = request().await;
        timeouts += usize::from(started.elapsed() >= requests.retry_timeout);
        if timeouts > 1
            || !matches!(
                result,
                Err(StoreError::Coordinator(CoordinatorNotAvailable | ConcurrentTransactions))
            )
        {
            return result;
        }
    }
    request().await
}

pub(crate) async fn init(
    requests: &Requests,
    id: &[u8],
    producer: ProducerIdAndEpoch,
) -> Result<ProducerIdAndEpoch> {
    let timeout_ms =
        TIMEOUT_MS.min(requests.catalog.context.settings.leadership.config.transaction_timeout_ms_max);
    let request = InitProducerIdRequest { producer, ..InitProducerIdRequest::new(timeout_ms) };
    patiently(requests, || requests.init(id, &request)).await
}

/// Takes the id back after it has expired or its transaction has timed out. The coordinator has forgotten an expired
/// id, so only `holder` knows whether a newer producer had it in between.
pub(crate) async fn renew(
    requests: &Requests,
    holder: &Holder,
    producer: ProducerIdAndEpoch,
) -> Result<ProducerIdAndEpoch> {
    holder.check_unchallenged()?;
    let found = requests.retry(&holder.id, |shard| ready(shard.describe(&holder.id))).await?;
    // The request would abort the open transaction of a newer producer elsewhere.
    let is_own = found.is_none_or(|found| {
        let last = ProducerIdAndEpoch { producer_epoch: found.last_producer_epoch(), ..found.producer() };
        found.producer() == producer
            || last == producer && matches!(found.state(), PrepareAbort | CompleteAbort)
    });
    if is_own { init(requests, &holder.id, producer).await } else { Err(ProducerFenced.into()) }
}

/// Waits until the id's partition is loaded and the id has no change in flight.
pub(crate) async fn until_idle(requests: &Requests, id: &[u8]) -> Result<()> {
    let is_idle = |shard: &Shard| {
        ready(shard.describe(id).and_then(|found| match found.and_then(|found| found.pending_state()) {
            Some(_) => Err(ConcurrentTransactions),
            None => Ok(()),
        }))
    };
    patiently(requests, || requests.retry(id, is_idle)).await
}

/// Whether the coordinator has taken the id from `producer`, or is changing its state.
pub(crate) fn is_fenced(requests: &Requests, id: &[u8], producer: ProducerIdAndEpoch) -> bool {
    let current = requests.coordinator.states().shard(Some(id)).and_then(|shard| shard.describe(id));
    current.is_ok_and(|current| {
        current.is_none_or(|current| current.producer() != producer || current.pending_state().is_some())
    })
}
