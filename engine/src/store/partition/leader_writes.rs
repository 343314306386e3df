//! A leader's appends to a [partition](super::partition).
//!
//! Each append waits for space in the journal, and holds `roles` shared while it writes. The paths differ in who takes
//! those steps and the later ones:
//!
//! | path | batch | waits and takes `roles` | syncs | calls `on_append` | raises the high watermark |
//! |---|---|---|---|---|---|
//! | `append`, `append_from` | validated by the log | the path | the log | the path | the log's ticket |
//! | `append_built` | built by the store | the path | the log | the path | the log's ticket |
//! | `append_admitted` | built by the store | the caller | the log | the path | the log's ticket |
//! | `queue_built` | built by the store | the caller | the caller, by flushing the journal | `confirm` | `confirm` |
//! | `queue_or_bypass` | built by the store | the path | the caller, by `sync_bypassed` and a flush | the path | the caller |
//!
//! The `append` paths return an [`Ack`], which waits for the high watermark.

use super::partition::{Partition, Role};
use super::user_records;
use crate::coordinator::CoordinatorError;
use crate::format::batch::{BatchFrame, TimestampType};
use crate::format::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::format::types::Offset;
use crate::log::producer_state::VerificationGuard;
use crate::log::validate::{AppendOrigin, AppendRejection, InvalidBatch};
use crate::log::{AppendError, AppendInfo, Appended, LeaderRequest, LogOffsets, Verified};
use crate::store::error::Result;
use crate::store::task::BoxFuture;

/// An append that is written but not yet acknowledged. Await it to wait until the high watermark has passed it.
/// That fails with [`StoreError::NotLeader`] if the partition's role has changed, and with
/// [`StoreError::UnknownPartition`] if its topic was deleted.
///
/// [`StoreError::NotLeader`]: crate::StoreError::NotLeader
/// [`StoreError::UnknownPartition`]: crate::StoreError::UnknownPartition
#[derive(Debug)]
#[must_use = "the batch can be lost until this has been awaited"]
pub struct Ack {
    /// The assigned offsets and timestamp.
    pub info: AppendInfo,
    partition: Partition,
    role: Role,
}

impl IntoFuture for Ack {
    type Output = Result<AppendInfo>;
    type IntoFuture = BoxFuture<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { info, partition, role } = self;
        Box::pin(async move { partition.acknowledged(role, info.last_offset).await.map(|()| info) })
    }
}

impl Partition {
    /// Appends a client's batch whose transaction the caller has [verified](crate::log::Log::start_verification)
    /// itself. [`Broker::produce`](crate::store::Broker::produce) does that, and has Kafka's other rules too.
    ///
    /// # Errors
    /// [`StoreError::NotLeader`]; [`StoreError::Rejected`], also if the batch starts a transaction without a guard;
    /// [`StoreError::InvalidName`] for `__transaction_state`, and for a malformed offset or group in
    /// `__consumer_offsets`.
    ///
    /// [`StoreError::NotLeader`]: crate::StoreError::NotLeader
    /// [`StoreError::Rejected`]: crate::StoreError::Rejected
    /// [`StoreError::InvalidName`]: crate::StoreError::InvalidName
    pub fn append(&self, batch: &mut [u8], guard: Option<VerificationGuard>) -> Result<Ack> {
        if self.topic_partition().topic == CONSUMER_OFFSETS_TOPIC {
            user_records::check_batch(batch, &self.log().limits())?;
        }
        self.append_from(AppendOrigin::Client, batch, guard)
    }

    pub(crate) fn append_from(
        &self,
        origin: AppendOrigin,
        batch: &mut [u8],
        guard: Option<VerificationGuard>,
    ) -> Result<Ack> {
        let context = &self.0.context;
        context.wait_for_journal_space()?;
        let _roles = context.roles.read();
        let role = self.role();
        let epoch = self.check_writable()?;
        check_producer(batch)?;
        let request = LeaderRequest {
            origin,
            verification_guard: guard,
            ..LeaderRequest::new(epoch, context.now_ms())
        };
        let appended = self.check_write(self.log().append_as_leader_unguarded(batch, &request))?;
        let Some(appended) = appended else {
            // The log found nothing to append. Parse the bytes again to tell the caller why.
            return Err(match BatchFrame::parse(batch) {
                Err(fault) => AppendError::from(AppendRejection::Frame { position: 0, fault }).into(),
                Ok(_) => CoordinatorError::InvalidRequest.into(),
            });
        };
        Ok(self.finish_append(appended, role))
    }

    /// Appends a batch that this store has built.
    pub(crate) fn append_built(&self, batch: &mut [u8], verified: Verified) -> Result<Ack> {
        let context = &self.0.context;
        context.wait_for_journal_space()?;
        let _roles = context.roles.read();
        self.append_admitted(batch, verified)
    }

    /// Like [`append_built`](Self::append_built), for a caller that has waited for space in the journal, and holds
    /// `roles`.
    pub(crate) fn append_admitted(&self, batch: &mut [u8], verified: Verified) -> Result<Ack> {
        let role = self.role();
        let epoch = self.check_writable()?;
        let now_ms = self.append_time(self.0.context.now_ms());
        let appended = self.check_write(self.log().append_built(batch, verified, epoch, now_ms))?;
        Ok(self.finish_append(appended.ok_or(CoordinatorError::InvalidRequest)?, role))
    }

    /// Reports a leader's append to the clock and the user, and has the high watermark raised once it is durable.
    fn finish_append(&self, Appended { info, ticket }: Appended, role: Role) -> Ack {
        self.0.clock.observe(info.max_timestamp);
        self.call_on_append();
        self.advance_after(ticket);
        Ack { info, partition: self.clone(), role }
    }

    /// Queues a batch that this store has built in the journal. The caller holds `roles`, and must flush the journal
    /// and then [`confirm`](Self::confirm).
    pub(crate) fn queue_built(&self, batch: &mut [u8], now_ms: i64) -> Result<AppendInfo> {
        let epoch = self.check_writable()?;
        let info = self.check_write(self.log().queue_built(batch, epoch, self.append_time(now_ms)))?;
        self.0.clock.observe(info.max_timestamp);
        Ok(info)
    }

    /// Appends a batch that this store has built, without asking for a sync. The batch either goes into the journal's
    /// queue or bypasses the journal. So it is certain to be durable only after both
    /// [`sync_bypassed`](Self::sync_bypassed) and the next flush of the journal.
    pub(crate) fn queue_or_bypass(&self, batch: &mut [u8]) -> Result<AppendInfo> {
        let context = &self.0.context;
        context.wait_for_journal_space()?;
        let _roles = context.roles.read();
        let epoch = self.check_writable()?;
        let now_ms = self.append_time(context.now_ms());
        let info = self.check_write(self.log().queue_or_bypass(batch, epoch, now_ms))?;
        self.0.clock.observe(info.max_timestamp);
        self.call_on_append();
        Ok(info)
    }

    /// Syncs the batches that have bypassed the journal, on this thread.
    pub(crate) fn sync_bypassed(&self) -> Result<()> {
        // Sync before taking `roles`. If the lock were held during the sync, a thread that wants it exclusively would
        // wait for the sync, and every later append would wait for that thread.
        let synced = self.log().sync_bypassed();
        let _roles = self.0.context.roles.read();
        self.check_writable().and(self.check_write(synced))
    }

    /// Makes all appends durable, and raises the high watermark over them. The caller holds `roles` exclusively, and
    /// the store has a journal.
    pub(crate) fn flush_appends(&self) -> Result<()> {
        let LogOffsets { high_watermark, log_end_offset, .. } = self.offsets();
        if high_watermark == log_end_offset || self.is_deleted() {
            return Ok(());
        }
        let context = &self.0.context;
        context.check()?;
        tracing::trace!("flushed appends for a reader");
        self.check_write(self.log().sync_bypassed())?;
        context.stop_on(context.journal.as_ref().expect("the caller has checked it").flush())?;
        // Do not use `Self::confirm` here. It would run the user's `on_append` while `roles` is held exclusively. The
        // thread of each append calls `on_append` itself.
        self.log().confirm(log_end_offset);
        self.log().increment_high_watermark_unguarded(log_end_offset)?;
        self.wake_waiters();
        Ok(())
    }

    /// The time for the log, which stamps the batch with it under `LogAppendTime`.
    fn append_time(&self, now_ms: i64) -> i64 {
        match self.0.config.load().message_timestamp_type {
            TimestampType::LogAppendTime => self.0.clock.at(now_ms),
            _ => now_ms,
        }
    }

    /// Raises the high watermark over queued records after their flush, without waking anyone.
    pub(crate) fn confirm(&self, end: Offset) {
        self.call_on_append();
        self.log().confirm(end);
        // This fails only for an offset outside the log, and `end` is the end of records that the log has appended.
        let _ = self.log().increment_high_watermark_unguarded(end);
    }
}

/// Rejects the inconsistent producer fields that a log would store, but that `verify` reports as damage.
fn check_producer(batch: &[u8]) -> Result<(), AppendError> {
    let Ok((frame, _)) = BatchFrame::parse(batch) else { return Ok(()) };
    let producer_id = frame.producer_id();
    let has_producer = producer_id.is_some();
    let (field, value) = if has_producer && frame.producer_epoch() < 0 {
        ("producerEpoch", frame.producer_epoch().into())
    } else if !has_producer && frame.is_transactional() {
        ("producerId", producer_id.0)
    } else {
        return Ok(());
    };
    Err(AppendRejection::from(InvalidBatch::Field { field, value }).into())
}
