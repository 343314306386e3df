//! A *shard* serves one partition of `__consumer_offsets` during one leadership.
//!
//! While a store leads a partition, its log is never truncated. So a read is valid if the leadership is the same before
//! and after it. A new leadership gets a new shard, which shares the loaded state with the old one.

use std::collections::HashMap;
use std::sync::Arc;

use super::followed::{AppliedLog, FollowError, Followed};
use super::groups::GroupListing;
use crate::format::error::Error;
use crate::format::types::{Offset, TopicPartition};
use crate::replay::Wanted;
use crate::runtime::scheduler::Due;
use crate::store::error::{Result, StoreError};
use crate::store::partition::partition::{Partition, Role};
use crate::sys::lock_order::MappedOrderedGuard;
use crate::sys::machine::sync::{Mutex, OnceLock};

/// The time after which a load is repeated if it has failed with an I/O error.
const RETRY_MS: i64 = 10_000;

pub(crate) struct OffsetsShard {
    pub(crate) partition: Partition,
    /// The partition's role when the shard was created. The shard is valid while the partition keeps this role.
    pub(crate) role: Role,
    /// The partition's in-memory state, which follows its log in every role.
    followed: Arc<Followed>,
    /// The result of the first load. A follower that was up to date has done that load before it was elected.
    loaded: OnceLock<Result<()>>,
    /// The Unix time in ms at which an I/O error failed that load.
    failed_ms: OnceLock<i64>,
    /// The log offset of each group's latest commit. Every commit that is not applied to the state yet is listed here.
    /// Applied ones stay until a background job removes them. If the state's lock is needed too, take that first.
    pub(super) committing: Mutex<HashMap<String, Offset>>,
}

impl OffsetsShard {
    pub(super) fn new(followed: Arc<Followed>) -> Self {
        Self {
            partition: followed.partition.clone(),
            role: followed.partition.role(),
            followed,
            loaded: OnceLock::new(),
            failed_ms: OnceLock::new(),
            committing: Mutex::default(),
        }
    }

    pub(super) fn name(&self) -> &TopicPartition {
        self.partition.topic_partition()
    }

    /// Fails once the leadership has ended, or a failed load is due to be repeated. A new shard then replaces this one.
    pub(super) fn check(&self) -> Result<()> {
        let context = self.followed.context();
        context.check_process()?;
        let is_retry_due = self
            .failed_ms
            .get()
            .is_some_and(|failed_ms| context.now_ms().abs_diff(*failed_ms) >= RETRY_MS as u64);
        if self.partition.role() == self.role && !is_retry_due {
            Ok(())
        } else {
            Err(StoreError::NotLeader(self.name().clone()))
        }
    }

    pub(super) fn is_loaded(&self) -> bool {
        matches!(self.loaded.get(), Some(Ok(())))
    }

    pub(super) fn has_failed(&self) -> bool {
        matches!(self.loaded.get(), Some(Err(_)))
    }

    /// Waits for the first load.
    pub(crate) async fn loaded(&self) -> Result<()> {
        // If the state is already current, do not wait for the load job, whose thread may be busy with another
        // partition.
        if self.loaded.get().is_none() && self.followed.is_current_now() {
            self.finish_load(Ok(()));
        }
        self.partition.wait_until(self.role, |_| self.loaded.get().is_some()).await?;
        self.loaded.get().cloned().unwrap_or(Err(StoreError::Closed))
    }

    /// Waits until everything that was appended before the call is acknowledged.
    pub(crate) async fn acknowledged(&self) -> Result<()> {
        let end = self.partition.log().log_end_offset();
        self.partition.wait_until(self.role, |offsets| offsets.high_watermark >= end).await
    }

    /// Locks the state, and applies the records up to the high watermark.
    pub(crate) fn lock(&self) -> Result<MappedOrderedGuard<'_, AppliedLog>> {
        self.lock_with(&[])
    }

    /// Like [`lock`](Self::lock), for a caller that queries these parts of the committed groups.
    pub(super) fn lock_with(&self, wanted: &[Wanted<'_>]) -> Result<MappedOrderedGuard<'_, AppliedLog>> {
        self.check()?;
        let applied = self.followed.current_with(wanted);
        // Check again, because the store may have become a follower during the read, and truncated the log.
        self.check()?;
        applied.map_err(|error| self.followed.store_error(error))
    }

    /// All groups at the high watermark. The checkpoint is read without the lock, so other requests can run.
    pub(super) fn listing(&self) -> Result<GroupListing> {
        loop {
            let listing = self.lock()?.groups.listing();
            // If the read fails, the next round's `lock` replays the log.
            if let Some(listing) = listing.read() {
                return Ok(listing);
            }
        }
    }

    /// Runs the first load, and returns when to repeat it if it has failed. After the first load, each request loads by
    /// itself if necessary.
    pub(super) fn load(&self) -> Option<Due> {
        let context = self.followed.context();
        if self.loaded.get().is_none() {
            let loaded = self.followed.current().map(drop);
            match &loaded {
                Err(FollowError::Log(error)) if error.is_transient() => {
                    return Some(context.core.next_tick());
                }
                Err(FollowError::Log(Error::Io { .. })) => {
                    let _ = self.failed_ms.set(context.now_ms());
                }
                _ => {}
            }
            let loaded = loaded.map_err(|error| self.followed.store_error(error));
            // A failure is worth reporting only while this shard is still in use.
            let is_current = self.check().is_ok();
            if is_current && let Err(error) = &loaded {
                tracing::error!(%error, "cannot load committed offsets");
            }
            self.finish_load(loaded);
        }
        self.failed_ms.get().map(|failed_ms| Due::WallClock(failed_ms.saturating_add(RETRY_MS)))
    }

    fn finish_load(&self, result: Result<()>) {
        let _ = self.loaded.set(result);
        self.partition.wake_waiters();
        self.partition.follow_soon();
    }
}
