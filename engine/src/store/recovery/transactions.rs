//! Ends the transactions that a crash left unfinished. This needs the running coordinator, so it is the last step of an
//! open.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::coordinator::{Shard, TransactionFilter};
use crate::format::transaction_log::TransactionState::{Ongoing, PrepareAbort, PrepareCommit};
use crate::format::transaction_log::decode_utf8;
use crate::store::coordinator::requests::Requests;
use crate::store::error::{Result, StoreError};

const POLL: Duration = Duration::from_micros(200);

/// Selects the transactions that are open or lack markers.
pub(crate) fn unfinished() -> TransactionFilter {
    let states = [Ongoing, PrepareCommit, PrepareAbort].map(|state| state.name().to_owned()).into();
    TransactionFilter { states, ..TransactionFilter::default() }
}

/// Waits for the coordinator to load, aborts undecided transactions, and waits for all markers.
pub(crate) fn finish_transactions(requests: &Requests) -> Result<()> {
    let context = &requests.catalog.context;
    let states = requests.coordinator.states();
    while states.is_loading() {
        context.check()?;
        std::thread::sleep(POLL);
    }

    let mut left = Vec::new();
    for (number, shard) in states.partitions() {
        let explain = |error| requests.explain(number, error);
        let shard = shard.map_err(explain)?;
        let rows = shard.list_matching(&unfinished(), context.now_ms()).map_err(explain)?;
        left.extend(rows.into_iter().map(|row| (Arc::clone(&shard), row.transactional_id)));
    }

    // The timeout restarts whenever a transaction ends, so that many transactions cannot cause a timeout.
    let mut progressed = Instant::now();
    while let Some((_, id)) = left.first() {
        if progressed.elapsed() > context.request_timeout() {
            let id = decode_utf8(id);
            return Err(StoreError::Unavailable(format!(
                "the transaction of {id:?} does not complete; inspect it with `redrive describe`, or open with keep_open_transactions"
            )));
        }
        for (shard, id) in std::mem::take(&mut left) {
            let is_finished = try_finish(requests, &shard, &id)?;
            if is_finished {
                progressed = Instant::now();
            } else {
                left.push((shard, id));
            }
        }
        // If a log has refused a marker for its coordinator epoch, raise that epoch and start again.
        if requests.coordinator.markers().stats().coordinator_fenced > 0 {
            let has_raised = raise_epochs(requests)?;
            if has_raised {
                return finish_transactions(requests);
            }
        }
        std::thread::sleep(POLL);
    }
    context.check()
}

/// Aborts a transaction if it is undecided, and returns whether nothing is left to wait for.
fn try_finish(requests: &Requests, shard: &Shard, id: &[u8]) -> Result<bool> {
    let found = shard.describe(id).map_err(|error| requests.explain(shard.partition(), error))?;
    let Some(found) = found else { return Ok(true) };
    // A two-phase commit has no timeout, and only its transaction manager may decide it.
    let is_two_phase = found.transaction_timeout_ms() == i32::MAX;
    if found.state() != Ongoing || is_two_phase {
        return Ok(!found.state().is_pending_completion());
    }

    let version = shard.leadership().transaction_version;
    let committed = false;
    let now_ms = requests.catalog.context.now_ms();
    // The reply is ignored, because the caller polls the state.
    shard.end_transaction(id, found.producer(), committed, version, now_ms, Box::new(|_| {}));
    Ok(false)
}

/// Raises the leader epochs of `__transaction_state` to the highest coordinator epoch in any log, and returns whether
/// any was raised.
///
/// A coordinator may have written markers under a new epoch, and crashed before its own log recorded that epoch. The
/// logs with those markers then refuse markers with the older epoch.
fn raise_epochs(requests: &Requests) -> Result<bool> {
    let mut newest = None;
    for partition in requests.catalog.partitions().iter() {
        let producers = partition.log().producer_state()?;
        newest = newest.max(producers.snapshot_entries().map(|entry| entry.coordinator_epoch).max());
    }
    let epoch = newest.unwrap_or(0);

    let mut stale = requests.catalog.state_partitions();
    stale.retain(|partition| partition.latest_epoch() < epoch);
    stale.iter().try_for_each(|partition| partition.lead(epoch))?;
    Ok(!stale.is_empty())
}
