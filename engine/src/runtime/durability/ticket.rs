//! Lets a caller wait for an append to become durable.
//!
//! An append returns a [`Ticket`] for its end offset. The tickets of a log share one [`Progress`], which has the
//! durable offset and the waiters. After a sync, the log advances that offset and notifies the waiters at or below it.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::{Duration, Instant};

use super::group_commit::SyncTarget;
use crate::format::types::{Offset, TopicPartition};
use crate::sys::machine::fork::Process;
use crate::sys::machine::sync::{AtomicI64, Mutex};

/// Completes when everything below an offset is as durable as the log's [`Durability`](super::Durability) promises.
/// In page cache mode it is complete immediately.
///
/// Use [`status`](Self::status), [`wait`](Self::wait), [`on_done`](Self::on_done), or `.await` under any runtime.
/// None of them starts a thread. Dropping a ticket does not affect the append.
#[derive(Debug)]
pub struct Ticket {
    offset: Offset,
    /// `None` if the ticket was complete from the start.
    progress: Option<Arc<Progress>>,
    /// The id of the waker that [`poll`](Future::poll) registered.
    waiting: Option<u64>,
}

/// The reason why records are not durable.
#[derive(Clone, Debug, thiserror::Error)]
#[error("records of {partition} below offset {offset} are not durable: {reason}")]
pub struct NotDurable {
    /// The partition.
    pub partition: TopicPartition,
    /// The offset after the last record of the append.
    pub offset: Offset,
    /// The reason.
    pub reason: WhyNotDurable,
}

/// The reason of a [`NotDurable`].
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WhyNotDurable {
    /// A sync failed, so any part of the records may be lost. The log accepts no more writes.
    #[error("{0}")]
    SyncFailed(Arc<str>),
    /// The log was truncated to this offset before the sync.
    #[error("the log was truncated to offset {0}")]
    Truncated(Offset),
    /// The log was dropped or deleted before the sync.
    #[error("the log was dropped or deleted before it was synced")]
    Closed,
}

impl Ticket {
    pub(crate) fn done(offset: Offset) -> Self {
        Self { offset, progress: None, waiting: None }
    }

    pub(crate) fn new(offset: Offset, progress: &Arc<Progress>) -> Self {
        Self { offset, progress: Some(Arc::clone(progress)), waiting: None }
    }

    /// The offset after the last record of the append.
    pub fn offset(&self) -> Offset {
        self.offset
    }

    /// The result, or `None` while the ticket is pending. Cost: one atomic load once the append is durable.
    #[must_use = "the append may have failed, or may not be durable yet"]
    pub fn status(&self) -> Option<Result<(), NotDurable>> {
        self.progress.as_ref().map_or(Some(Ok(())), |progress| progress.status(self.offset))
    }

    /// Blocks until the ticket is complete. With [`OnFlush`](super::Durability::OnFlush), another thread must
    /// sync the log. In the [manual mode](crate::LogsOptions::manual), this call syncs it.
    ///
    /// # Errors
    /// [`NotDurable`]
    pub fn wait(&self) -> Result<(), NotDurable> {
        // Without a deadline, the wait always ends with a result.
        self.wait_until(None).unwrap_or(Ok(()))
    }

    /// Like [`wait`](Self::wait), but returns `None` after `timeout`.
    #[must_use = "the append may have failed, or may not be durable yet"]
    pub fn wait_timeout(&self, timeout: Duration) -> Option<Result<(), NotDurable>> {
        self.wait_until(Instant::now().checked_add(timeout))
    }

    /// Blocks until the ticket is complete, or returns `None` at the `deadline`.
    fn wait_until(&self, deadline: Option<Instant>) -> Option<Result<(), NotDurable>> {
        let Some(progress) = &self.progress else { return Some(Ok(())) };
        progress.sync_if_manual(self.offset);
        if let Some(status) = progress.status(self.offset) {
            return Some(status);
        }

        let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
        let id = match progress.register(self.offset, Waiter::Waker(waker)) {
            Registration::Waiting { id } => id,
            Registration::AlreadyComplete { status, .. } => return Some(status),
        };

        loop {
            // Wakeups can be spurious.
            if let Some(status) = progress.status(self.offset) {
                return Some(status);
            }
            match deadline {
                None => std::thread::park(),
                Some(deadline) => {
                    let left = deadline.saturating_duration_since(Instant::now());
                    if left.is_zero() {
                        progress.forget(self.offset, id);
                        return progress.status(self.offset);
                    }
                    std::thread::park_timeout(left);
                }
            }
        }
    }

    /// Calls `callback` on completion: immediately if the ticket is complete, and otherwise on the thread that syncs
    /// the log. The callback may use the log, but should be short and must not wait for another ticket. A panic on
    /// the sync thread is logged, and the other waiters are still notified.
    pub fn on_done(mut self, callback: impl FnOnce(Result<(), NotDurable>) + Send + 'static) {
        let Some(progress) = self.progress.take() else { return callback(Ok(())) };
        let registration = progress.register(self.offset, Waiter::Callback(Box::new(callback)));
        if let Registration::AlreadyComplete { status, waiter } = registration {
            waiter.notify(status);
        }
    }
}

impl Clone for Ticket {
    /// Another ticket for the same append.
    fn clone(&self) -> Self {
        Self { offset: self.offset, progress: self.progress.clone(), waiting: None }
    }
}

impl Future for Ticket {
    type Output = Result<(), NotDurable>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        let Some(progress) = &this.progress else { return Poll::Ready(Ok(())) };
        if let Some(id) = this.waiting.take() {
            progress.forget(this.offset, id);
        }
        progress.sync_if_manual(this.offset);
        match progress.register(this.offset, Waiter::Waker(context.waker().clone())) {
            Registration::Waiting { id } => {
                this.waiting = Some(id);
                Poll::Pending
            }
            Registration::AlreadyComplete { status, .. } => Poll::Ready(status),
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if let (Some(progress), Some(id)) = (&self.progress, self.waiting) {
            progress.forget(self.offset, id);
        }
    }
}

/// Wakes a thread that blocks on a future.
pub(crate) struct Unpark(pub(crate) Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// A result for a waiter. Delivering it runs caller code, so no lock may be held.
#[derive(Debug)]
pub(crate) struct Notification {
    waiter: Waiter,
    status: Result<(), NotDurable>,
}

impl Notification {
    pub(crate) fn notify(self) {
        // A panic must not keep the other waiters from being notified.
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| self.waiter.notify(self.status))) {
            tracing::error!(
                reason = crate::format::error::panic_message(&*panic),
                "a durability callback panicked"
            );
        }
    }
}

/// The durable offset of a log, and the waiters for higher offsets. The log starts a new instance after a truncation,
/// because the truncated offsets will be reused for other records.
#[derive(Debug)]
pub(crate) struct Progress {
    partition: TopicPartition,
    durable: AtomicI64,
    waiters: Mutex<Waiters>,
    /// The log, if no thread of its own syncs it, and the process that may do so.
    manual_log: OnceLock<(Weak<dyn SyncTarget>, Process)>,
}

#[derive(Debug, Default)]
struct Waiters {
    /// Why the durable offset will not advance any more, once that is so.
    ended: Option<WhyNotDurable>,
    next_id: u64,
    /// The waiters, by the offset that each waits for and a unique id.
    waiting: BTreeMap<(Offset, u64), Waiter>,
}

/// The result of registering a waiter.
enum Registration {
    /// The waiter will be notified, unless it is removed by its `id`.
    Waiting { id: u64 },
    /// The result is already known, so the waiter is handed back.
    AlreadyComplete { status: Result<(), NotDurable>, waiter: Waiter },
}

enum Waiter {
    Waker(Waker),
    Callback(Box<dyn FnOnce(Result<(), NotDurable>) + Send>),
}

impl fmt::Debug for Waiter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Waker(_) => "Waker",
            Self::Callback(_) => "Callback",
        })
    }
}

impl Waiter {
    fn notify(self, status: Result<(), NotDurable>) {
        match self {
            Self::Waker(waker) => waker.wake(),
            Self::Callback(callback) => callback(status),
        }
    }
}

impl std::panic::UnwindSafe for Progress {}
impl std::panic::RefUnwindSafe for Progress {}

impl Progress {
    pub(crate) fn new(partition: TopicPartition, durable: Offset) -> Arc<Self> {
        Arc::new(Self {
            partition,
            durable: AtomicI64::new(durable.0),
            waiters: Mutex::default(),
            manual_log: OnceLock::new(),
        })
    }

    /// Has each later wait for a ticket sync `log`.
    pub(crate) fn sync_when_awaited(&self, log: Weak<dyn SyncTarget>) {
        self.manual_log.get_or_init(|| (log, Process::current()));
    }

    fn sync_if_manual(&self, offset: Offset) {
        if let Some((log, process)) = self.manual_log.get()
            && !process.is_forked()
            && let Some(log) = log.upgrade()
            && self.status(offset).is_none()
        {
            log.sync_for_waiter();
        }
    }

    fn not_durable(&self, offset: Offset, reason: &WhyNotDurable) -> NotDurable {
        NotDurable { partition: self.partition.clone(), offset, reason: reason.clone() }
    }

    fn is_durable(&self, offset: Offset) -> bool {
        self.durable.load(Ordering::Acquire) >= offset.0
    }

    fn status(&self, offset: Offset) -> Option<Result<(), NotDurable>> {
        if self.is_durable(offset) {
            return Some(Ok(()));
        }
        self.status_of(&self.waiters.lock(), offset)
    }

    /// Like `status`, for a caller that holds the lock.
    fn status_of(&self, waiters: &Waiters, offset: Offset) -> Option<Result<(), NotDurable>> {
        if self.is_durable(offset) {
            return Some(Ok(()));
        }
        waiters.ended.as_ref().map(|reason| Err(self.not_durable(offset, reason)))
    }

    fn register(&self, offset: Offset, waiter: Waiter) -> Registration {
        let mut waiters = self.waiters.lock();
        if let Some(status) = self.status_of(&waiters, offset) {
            return Registration::AlreadyComplete { status, waiter };
        }
        let id = waiters.next_id;
        waiters.next_id += 1;
        waiters.waiting.insert((offset, id), waiter);
        Registration::Waiting { id }
    }

    fn forget(&self, offset: Offset, id: u64) {
        self.waiters.lock().waiting.remove(&(offset, id));
    }

    /// Marks everything below an offset as durable. The caller must deliver the notifications.
    pub(crate) fn advance(&self, durable: Offset) -> Vec<Notification> {
        let mut waiters = self.waiters.lock();
        let before = Offset(self.durable.fetch_max(durable.0, Ordering::AcqRel));
        debug_assert!(
            waiters
                .waiting
                .keys()
                .next()
                .is_none_or(|(first, _)| *first >= before.next() && waiters.ended.is_none()),
            "a ticket of {} is complete, but its waiter was not notified",
            self.partition
        );
        // This is the lowest possible key of a waiter for an offset above `durable`.
        let first_pending = (durable.next(), 0);
        let later = waiters.waiting.split_off(&first_pending);
        let done = std::mem::replace(&mut waiters.waiting, later);
        done.into_values().map(|waiter| Notification { waiter, status: Ok(()) }).collect()
    }

    /// Fails all current and future waiters, keeping the first reason given. The caller must deliver the
    /// notifications.
    pub(crate) fn end(&self, reason: WhyNotDurable) -> Vec<Notification> {
        let mut waiters = self.waiters.lock();
        let reason = waiters.ended.get_or_insert(reason).clone();
        let ended = std::mem::take(&mut waiters.waiting);
        let notifications = ended.into_iter().map(|((offset, _), waiter)| {
            let status = Err(self.not_durable(offset, &reason));
            Notification { waiter, status }
        });
        notifications.collect()
    }
}
