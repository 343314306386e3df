//! The coordinator requests with which a producer takes its transactional id, and takes it back after the id has
//! expired or a transaction has timed out.
//!
//! A `Holder` is the state of one producer in this process. It knows whether a newer producer of this process has taken
//! the id, or is taking it.

use std::future::ready;
use std::sync::atomic::Ordering;
use std::time::Instant;

use crate::coordinator::CoordinatorError::{ConcurrentTransactions, CoordinatorNotAvailable, ProducerFenced};
use crate::coordinator::{InitProducerIdRequest, ProducerIdAndEpoch, Shard, TransactionStateMachine};
use crate::format::transaction_log::TransactionState::{CompleteAbort, Empty, PrepareAbort};
use crate::store::context::holder::Holder;
use crate::store::coordinator::requests::Requests;
use crate::store::error::{Result, StoreError};
use crate::sys::machine::sync::AtomicBool;

/// Kafka's default `transaction.timeout.ms`. It applies only to a commit without a journal, and counts from the start
/// of that commit.
const TIMEOUT_MS: i32 = 60_000;
/// The most attempts at a request that fails for a transient reason.
pub(crate) const ATTEMPTS: usize = 32;

/// Repeats an idempotent request while the coordinator is unavailable or busy with the id.
///
/// Gives up after two attempts that each took the full timeout. A single timeout proves nothing: a jump of the wall
/// clock makes a request time out at once, and a suspended process makes it time out late.
pub(crate) async fn with_retries<T, F: Future<Output = Result<T>>>(
    requests: &Requests,
    request: impl Fn() -> F,
) -> Result<T> {
    let mut timeouts = 0;
    // The last attempt comes after the loop, because its result is returned whatever it is.
    for _ in 1..ATTEMPTS {
        let started = Instant::now();
        let result = request().await;
        if started.elapsed() >= requests.retry_timeout {
            timeouts += 1;
        }
        let is_transient = matches!(
            result,
            Err(StoreError::Coordinator(CoordinatorNotAvailable | ConcurrentTransactions)
                | StoreError::NotReplicated { .. })
        );
        if timeouts > 1 || !is_transient {
            return result;
        }
    }
    request().await
}

/// Sends InitProducerId, and returns the new producer id and epoch.
pub(crate) async fn init(
    requests: &Requests,
    id: &[u8],
    producer: ProducerIdAndEpoch,
) -> Result<ProducerIdAndEpoch> {
    let request = init_request(requests, producer);
    with_retries(requests, || requests.init(id, &request)).await
}

fn init_request(requests: &Requests, producer: ProducerIdAndEpoch) -> InitProducerIdRequest {
    let timeout_ms =
        TIMEOUT_MS.min(requests.catalog.context.settings.leadership.config.transaction_timeout_ms_max);
    InitProducerIdRequest { producer, ..InitProducerIdRequest::new(timeout_ms) }
}

/// Takes the id back after it has expired or its transaction has timed out. The coordinator has forgotten an expired
/// id, so only `holder` knows whether a newer producer had it in between.
pub(crate) async fn renew(
    requests: &Requests,
    holder: &Holder,
    producer: ProducerIdAndEpoch,
) -> Result<ProducerIdAndEpoch> {
    holder.check_unchallenged()?;
    let (found, coordinator_epoch) = describe(requests, &holder.id).await?;
    let Some(found) = found else { return create_again(requests, holder, producer, coordinator_epoch).await };

    // Send InitProducerId only if the id is still ours. If a newer producer in another process has it, the request
    // would abort that producer's open transaction. The id is ours if it has our producer id and epoch, or if the
    // coordinator has aborted our transaction, which raised the epoch and kept ours as the last epoch.
    let before_bump = ProducerIdAndEpoch { producer_epoch: found.last_producer_epoch(), ..found.producer() };
    let was_aborted = before_bump == producer && matches!(found.state(), PrepareAbort | CompleteAbort);
    let is_own = found.producer() == producer || was_aborted;
    if is_own { init(requests, &holder.id, producer).await } else { Err(ProducerFenced.into()) }
}

/// Takes an expired id. The request is not idempotent: an attempt that times out may still assign a new producer id,
/// which then fences the next attempt.
async fn create_again(
    requests: &Requests,
    holder: &Holder,
    producer: ProducerIdAndEpoch,
    coordinator_epoch: i32,
) -> Result<ProducerIdAndEpoch> {
    let request = init_request(requests, producer);
    let has_timed_out = AtomicBool::new(false);
    let attempt = || async {
        let answer = requests.init(&holder.id, &request).await;
        if let Err(StoreError::Coordinator(CoordinatorNotAvailable)) = answer {
            has_timed_out.store(true, Ordering::Relaxed);
        }
        answer
    };
    match with_retries(requests, attempt).await {
        // One of our own attempts may have fenced us. That is examined below.
        Err(StoreError::Coordinator(ProducerFenced)) if has_timed_out.load(Ordering::Relaxed) => {}
        answer => return answer,
    }

    // The attempt that timed out may have created the id. If so, continue with the producer id that it assigned. But
    // first make sure that no other producer has created the id instead.
    let (found, later_epoch) = describe(requests, &holder.id).await?;
    // Another producer of this process would have marked the holder.
    holder.check_unchallenged()?;
    // A producer of another process would have needed another coordinator, and so would have changed its epoch.
    let is_same_coordinator = later_epoch == coordinator_epoch;
    let just_created = found.filter(|found| found.state() == Empty && found.producer().producer_epoch == 0);
    match just_created {
        Some(created) if is_same_coordinator => init(requests, &holder.id, created.producer()).await,
        _ => Err(ProducerFenced.into()),
    }
}

/// The state of an id, and the epoch of the coordinator that has it.
async fn describe(requests: &Requests, id: &[u8]) -> Result<(Option<TransactionStateMachine>, i32)> {
    let describe = |shard: &Shard| ready(shard.describe(id).map(|found| (found, shard.leadership().epoch)));
    requests.retry(id, describe).await
}

/// Waits until the id's partition is loaded and the id has no change in flight.
pub(crate) async fn until_idle(requests: &Requests, id: &[u8]) -> Result<()> {
    // A change in flight is reported as ConcurrentTransactions, which `with_retries` repeats.
    let check_idle = |shard: &Shard| {
        ready(shard.describe(id).and_then(|found| match found.and_then(|found| found.pending_state()) {
            Some(_) => Err(ConcurrentTransactions),
            None => Ok(()),
        }))
    };
    with_retries(requests, || requests.retry(id, check_idle)).await
}

/// Whether the coordinator has taken the id from `producer`, or is changing its state.
pub(crate) fn is_fenced(requests: &Requests, id: &[u8], producer: ProducerIdAndEpoch) -> bool {
    let described = requests.coordinator.states().shard(Some(id)).and_then(|shard| shard.describe(id));
    match described {
        Ok(Some(current)) => current.producer() != producer || current.pending_state().is_some(),
        // The coordinator has forgotten the id.
        Ok(None) => true,
        Err(_) => false,
    }
}
