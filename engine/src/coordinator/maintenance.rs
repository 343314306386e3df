//! The coordinator's periodic tasks: aborting timed-out transactions, expiring idle ids and freeing memory.
//!
//! A [shard](crate::coordinator::shard) keeps its decoded ids in memory, and remembers the ids that it has deleted.
//! Reloading the partition lets the shard evict both kinds, because the new map then has their latest state.

use std::sync::Arc;

use super::shard::Shard;
use super::transaction_coordinator::TransactionCoordinator;
use crate::sys::threshold::Threshold;

/// Fewer decoded or deleted ids than this (about 10 MB) do not justify a reload.
const RELOAD_IDS_MIN: Threshold<usize> = Threshold::new(100_000, &[2]);

impl TransactionCoordinator {
    /// Aborts the timed-out transactions of all served partitions. Returns the Unix time in ms at which the next
    /// open transaction times out.
    pub(crate) fn abort_timed_out(&self, now_ms: i64) -> Option<i64> {
        let mut deadlines = Vec::new();
        for shard in self.states().served().into_values() {
            deadlines.extend(shard.check_timeouts(now_ms).next_ms);
            // If the check could not read the open transactions, it has left them to the shard's take-over, which
            // resumes unfinished transactions. `load_next` runs that.
            if shard.needs_take_over() {
                (self.owner.load)();
            }
        }
        deadlines.into_iter().min()
    }

    /// Expires and evicts the idle ids of all served partitions. Returns the Unix time in ms at which there is more to
    /// do even without a request.
    ///
    /// # Errors
    /// The reason for the first failure, after all partitions were tried.
    pub(crate) fn expire_ids(&self, now_ms: i64) -> Result<Option<i64>, String> {
        let mut deadlines = Vec::new();
        let mut first_failure = None;
        for (partition, shard) in self.states().served() {
            let removed = self.remove_expired(&shard, now_ms);
            let evicted = self.evict_idle(&shard, now_ms);
            for result in [removed, evicted] {
                match result {
                    Ok(next_ms) => deadlines.extend(next_ms),
                    Err(error) => {
                        tracing::warn!(partition, error, "idle-id maintenance failed");
                        self.observe(|observer| observer.maintenance_failed(partition, &error));
                        first_failure.get_or_insert(error);
                    }
                }
            }
        }

        match first_failure {
            Some(reason) => Err(reason),
            None => Ok(deadlines.into_iter().min()),
        }
    }

    /// Appends tombstones for the shard's expired ids. Returns the Unix time in ms at which the next id may expire.
    fn remove_expired(&self, shard: &Shard, now_ms: i64) -> Result<Option<i64>, String> {
        let policy = shard.log().config().cleanup_policy;
        let keeps_ids = !policy.compact && !policy.delete && self.states().followed(shard.log()).is_some();
        if keeps_ids {
            return Ok(None);
        }
        let expired = shard.expire_ids(now_ms).map_err(|error| error.to_string())?;
        Ok(expired.next_ms)
    }

    /// Reloads the partition if that frees enough memory, or the disk space of compacted segments. Returns `now_ms`
    /// if so many ids remain in memory that another attempt is due.
    fn evict_idle(&self, shard: &Arc<Shard>, now_ms: i64) -> Result<Option<i64>, String> {
        let ids_in_memory = || shard.decoded() + shard.removed();
        // A log that has had more than appends since its load may have been compacted, and the old map then pins the
        // replaced segments.
        if ids_in_memory() >= RELOAD_IDS_MIN.get() || !self.states().has_only_grown(shard) {
            self.states().renew(shard.partition(), now_ms).map_err(|error| error.to_string())?;
        }
        // Ids that were used recently stay decoded. A few of them are not worth a wake-up.
        Ok((ids_in_memory() >= RELOAD_IDS_MIN.get()).then_some(now_ms))
    }
}
