//! Waits for the commits that a crash has interrupted between their markers.
//!
//! With [`keep_open_transactions`](crate::StoreOptions::keep_open_transactions), a store opens before its coordinator
//! has completed such commits. Unlike a running commit, they have no [`Marking`](super::moment::Marking) that makes
//! readers wait, so a reader of several partitions could see half of one.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::partition::Partition;
use crate::coordinator::{TransactionCoordinator, TransactionFilter};
use crate::format::transaction_log::TransactionState::PrepareCommit;
use crate::store::context::context::Context;
use crate::store::error::{Result, StoreError};

const POLL: Duration = Duration::from_millis(1);

/// Returns once no commit from before the store was opened can lack its marker in one of the partitions.
///
/// # Errors
/// The store has stopped, or its coordinator cannot complete them.
pub(crate) fn wait_for<'a>(
    context: &Context,
    mut partitions: impl Iterator<Item = &'a Partition>,
) -> Result<()> {
    // A commit from before the restart can lack its marker only where a transaction from that time is still open.
    let has_old_transaction =
        |partition: &Partition| partition.log().last_stable_offset() < partition.opened_at();
    if !context.options.keeps_open_transactions
        || context.has_completed_recovered_commits.load(Ordering::Acquire)
        || !partitions.any(has_old_transaction)
    {
        return Ok(());
    }

    let coordinator = context.coordinator()?;
    let started = Instant::now();
    let pause = || {
        context.check()?;
        if started.elapsed() > context.request_timeout() {
            let reason = "the commits from before the restart are not complete yet; try again later";
            return Err(StoreError::Unavailable(reason.to_owned()));
        }
        std::thread::sleep(POLL);
        Ok(())
    };
    while coordinator.states().is_loading() {
        pause()?;
    }

    // Only the ids of the first listing count, so that new commits do not prolong the wait.
    let mut left = committing_ids(context, &coordinator)?;
    while !left.is_empty() {
        pause()?;
        let committing = committing_ids(context, &coordinator)?;
        left.retain(|id| committing.contains(id));
    }
    context.has_completed_recovered_commits.store(true, Ordering::Release);
    Ok(())
}

/// The transactional ids whose commit is decided but not complete.
fn committing_ids(context: &Context, coordinator: &TransactionCoordinator) -> Result<BTreeSet<Vec<u8>>> {
    let states = [PrepareCommit.name().to_owned()].into();
    let filter = TransactionFilter { states, ..TransactionFilter::default() };
    let mut ids = BTreeSet::new();
    for shard in coordinator.states().partitions().into_values() {
        let rows = shard.and_then(|shard| shard.list_matching(&filter, context.now_ms()));
        let rows = rows.map_err(|error| context.stopped.get().unwrap_or(error.into()))?;
        ids.extend(rows.iter().map(|row| row.transactional_id.to_vec()));
    }
    // The coordinator of a store that has stopped may list nothing.
    context.check()?;
    Ok(ids)
}
