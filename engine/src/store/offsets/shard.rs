//! One partition during one leadership, in which its log only grows or is compacted.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::MappedMutexGuard;

use super::followed::{Applied, Followed, ReadError};
use super::pause::Backoff;
use crate::error::Error;
use crate::machine::sync::{Mutex, OnceLock};
use crate::store::error::{Result, StoreError};
use crate::store::topic::partition::{Partition, Role};
use crate::types::{Offset, TopicPartition};

pub(super) struct Shard {
    pub(super) partition: Partition,
    pub(super) role: Role,
    followed: Arc<Followed>,
    /// The result of the first load, which a warm follower has done before it was elected.
    loaded: OnceLock<Result<()>>,
    /// Started if an I/O error failed that load.
    retry: Backoff,
    /// The last offset of each group's recent commits, including all that are not applied yet. Taken after the state.
    pub(super) committing: Mutex<HashMap<String, Offset>>,
}

impl Shard {
    pub(super) fn new(followed: Arc<Followed>) -> Self {
        Self {
            partition: followed.partition.clone(),
            role: followed.partition.role(),
            followed,
            loaded: OnceLock::new(),
            retry: Backoff::default(),
            committing: Mutex::default(),
        }
    }

    pub(super) fn name(&self) -> &TopicPartition {
        self.partition.topic_partition()
    }

    /// Fails once the leadership has ended, or a failed load is due to be repeated. A new shard then replaces this one.
    pub(super) fn check(&self) -> Result<()> {
        self.followed.context().check_process()?;
        if self.partition.role() == self.role && self.retry.has_passed(self.followed.context()) != Some(true)
        {
            Ok(())
        } else {
            Err(StoreError::NotLeader(self.name().clone()))
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        matches!(self.loaded.get(), Some(Err(_)))
    }

    pub(super) async fn loaded(&self) -> Result<()> {
        // The thread that loads may be busy with another partition.
        if self.loaded.get().is_none() && self.followed.is_warm_now() {
            self.finish_load(Ok(()));
        }
        self.partition.wait_until(self.role, |_| self.loaded.get().is_some()).await?;
        self.loaded.get().cloned().unwrap_or(Err(StoreError::Closed))
    }

    /// Waits until everything that was appended before the call is acknowledged.
    pub(super) async fn acknowledged(&self) -> Result<()> {
        let end = self.partition.log().log_end_offset();
        self.partition.wait_until(self.role, |offsets| offsets.high_watermark >= end).await
    }

    /// Locks the state, and applies the records up to the high watermark.
    pub(super) fn lock(&self) -> Result<MappedMutexGuard<'_, Applied>> {
        self.check()?;
        let applied = self.followed.current();
        // A follower may have truncated the log during the read.
        self.check()?;
        applied.map_err(|error| self.followed.explain(error))
    }

    pub(super) fn maintain(&self) {
        match self.loaded.get() {
            None => self.load(),
            Some(Err(_)) => {}
            Some(Ok(())) => match self.followed.warm() {
                Some(applied) => self.committing.lock().retain(|_, last| *last >= applied.next),
                // After the first load, each request also retries by itself, and reports a failure.
                None => self.followed.load_in_background(),
            },
        }
    }

    fn load(&self) {
        let loaded = self.followed.current().map(drop);
        match &loaded {
            Err(ReadError::Log(error)) if error.is_transient() => return,
            Err(ReadError::Log(Error::Io { .. })) => self.retry.start(self.followed.context()),
            _ => {}
        }
        let loaded = loaded.map_err(|error| self.followed.explain(error));
        if let (Err(error), Ok(())) = (&loaded, self.check()) {
            tracing::error!(%error, "cannot load committed offsets");
        }
        self.finish_load(loaded);
    }

    fn finish_load(&self, result: Result<()>) {
        let _ = self.loaded.set(result);
        self.partition.notify();
    }
}
