//! The futures that wait for one partition: for records that a reader can fetch, and for an append to be acknowledged
//! or to become visible.
//!
//! Each wait belongs to a `Role`, the partition's time as leader or as follower. It fails if that role ends, because
//! the log may then be truncated, and the same offsets may get other records.

use std::time::Duration;

use super::partition::{FirstOffset, Partition, Role};
use crate::format::types::Offset;
use crate::log::LogOffsets;
use crate::read_committed::Isolation;
use crate::store::error::{Result, StoreError};
use crate::store::task::{block_for, block_on, until};

impl Partition {
    /// Waits until `offset` can be fetched. `reader` is the offset that the user asked for, which must not be beyond
    /// the log's end. `offset` is higher if the caller has since skipped markers or aborted records.
    pub(crate) async fn wait_as_reader(
        &self,
        reader: Offset,
        offset: Offset,
        isolation: Isolation,
    ) -> Result<()> {
        self.0.context.check_process()?;
        // The wait's condition cannot return an error, so it stores the error here and ends the wait.
        let mut checked = Ok(());
        let wait = self.wait_until(self.role(), |offsets| {
            checked = self.check_reader(reader, offsets);
            let readable_end = match isolation {
                Isolation::ReadCommitted => offsets.last_stable_offset,
                Isolation::ReadUncommitted => offsets.high_watermark,
            };
            checked.is_err() || readable_end > offset
        });
        wait.await.and(checked)
    }

    /// Refuses a reader's offset that is beyond the end of the log. Such a reader would skip the records up to it.
    pub(crate) fn check_reader(&self, offset: Offset, offsets: LogOffsets) -> Result<()> {
        if offset > offsets.log_end_offset {
            let partition = self.topic_partition().clone();
            return Err(StoreError::OffsetBeyondEnd {
                partition,
                offset: offset.0,
                end: offsets.log_end_offset.0,
            });
        }
        Ok(())
    }

    /// Waits until the high watermark has passed `offset`.
    pub(crate) async fn acknowledged(&self, role: Role, offset: Offset) -> Result<()> {
        self.wait_until(role, |offsets| offsets.high_watermark > offset).await
    }

    /// Waits until the last stable offset passes `offset`, for as long as one of this store's own commits holds it
    /// back. Such commits end soon. A broker client's transaction may stay open for minutes, so the call does not wait
    /// for one. Nor does it wait for a commit that has already returned behind such a transaction, even if that
    /// commit's marker is not replicated yet.
    ///
    /// `check` runs each time the call is about to wait. If it fails, the wait ends with its error.
    pub(crate) async fn wait_visible(
        &self,
        role: Role,
        offset: Offset,
        check: impl Fn() -> Result<()>,
    ) -> Result<()> {
        if self.log().last_stable_offset() > offset && self.role() == role {
            return Ok(());
        }

        // The record is held if the last stable offset is at the start of one of this store's own commits.
        let is_held = || {
            // A commit leaves `committing` only after the last stable offset has moved on. So read the offsets under
            // that lock: a commit that holds them back is then certain to be listed.
            let committing = self.0.committing.lock();
            let offsets = self.offsets();
            let stable = offsets.last_stable_offset;
            stable <= offset
                && committing.iter().any(|first| match *first {
                    FirstOffset::AtLeast(first) => first <= stable,
                    // Retention can raise the last stable offset into an open transaction.
                    FirstOffset::At(first) => first.max(offsets.log_start_offset) == stable,
                })
                && !self.has_client_transaction_at_log_start(offsets, &committing)
        };

        let mut checked = Ok(());
        let wait = self.wait_until(role, |_| {
            if !is_held() {
                return true;
            }
            checked = check();
            checked.is_err()
        });
        match wait.await {
            // The records were written, and then deleted with their topic.
            Err(StoreError::UnknownPartition(_)) => Ok(()),
            // A commit that has stopped the store stays open, and hides the records until recovery.
            Ok(()) if self.log().last_stable_offset() <= offset => checked.and(self.0.context.check()),
            waited => waited.and(checked),
        }
    }

    /// Waits until the last stable offset has reached `end`, or the partition's role changes. It gives up after
    /// `timeout`, except on a commit that the store ends without its caller's help. The small commits with records
    /// below `end` must have appended their markers.
    pub(crate) fn wait_for_commits_below(&self, end: Offset, timeout: Duration) -> Result<()> {
        if self.log().last_stable_offset() >= end {
            return Ok(());
        }
        let role = self.role();
        // Sync instead of waiting for group commit, which may have a long interval.
        self.check_write(self.log().sync())?;
        self.advance();
        self.wake_followers();

        let stable = self.wait_until(role, |offsets| offsets.last_stable_offset >= end);
        let no_further_check = || Ok(());
        match block_for(stable, timeout) {
            None if self.0.context.orders_commits() => {
                block_on(self.wait_visible(role, Offset(end.0 - 1), no_further_check))
            }
            None | Some(Err(StoreError::NotLeader(_))) => Ok(()),
            Some(waited) => waited,
        }
    }

    /// Whether a deletion of records has reached a broker client's transaction that still holds back the last stable
    /// offset. That offset is then the log start offset, where one of the commits in `committing` may start too.
    fn has_client_transaction_at_log_start(&self, offsets: LogOffsets, committing: &[FirstOffset]) -> bool {
        let log_start = offsets.log_start_offset;
        // The usual wait ends this check here, without taking the log's lock.
        if log_start == Offset(0) || offsets.last_stable_offset != log_start {
            return false;
        }

        let Some(oldest) = self.log().first_unstable_offset() else { return false };
        let may_be_own = committing.iter().any(|first| match *first {
            FirstOffset::AtLeast(first) => first <= oldest,
            FirstOffset::At(first) => first == oldest,
        });
        oldest <= log_start && !may_be_own
    }

    /// Waits until the offsets satisfy `is_done`. Fails if the partition leaves `role`, or if the store stops first.
    pub(crate) async fn wait_until(
        &self,
        role: Role,
        mut is_done: impl FnMut(LogOffsets) -> bool,
    ) -> Result<()> {
        self.0.context.check_process()?;
        until(&self.0.changed, || {
            // The offsets are read first, because they count only if the role is still the same afterwards.
            let is_done = is_done(self.offsets());
            if let Err(error) = self.check_role(role) {
                return Some(Err(error));
            }
            if is_done { Some(Ok(())) } else { self.0.context.stopped.get().map(Err) }
        })
        .await
    }
}
