//! Group commit lets many appends share one sync. This file has the thresholds at which a log's sync is due, and the
//! [`Syncer`] that runs those syncs. `log/core.rs` queues a log here.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::runtime::scheduler::Due;
use crate::sys::machine::sync::{Mutex, SegQueue};

/// The thresholds for [`Durability::Group`](super::Durability::Group). A sync starts when any of them is reached and a
/// thread is free. Appends that arrive during a sync share the next one, so the default, which requests a
/// sync immediately, suits almost every workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupCommit {
    /// Number of unsynced appends. 0 counts as 1.
    pub appends: u32,
    /// Number of unsynced bytes.
    pub bytes: u64,
    /// Time since the first unsynced append.
    pub interval: Duration,
}

impl Default for GroupCommit {
    fn default() -> Self {
        Self { appends: 1, bytes: u64::MAX, interval: Duration::ZERO }
    }
}

impl GroupCommit {
    /// Whether a sync is due after `appends` unsynced appends with a total of `bytes`.
    pub(crate) fn is_reached(&self, appends: u32, bytes: u64) -> bool {
        appends >= self.appends || bytes >= self.bytes || self.interval.is_zero()
    }
}

/// A log as its syncer sees it.
pub(crate) trait SyncTarget: Debug + Send + Sync {
    /// Starts writing dirty pages without waiting.
    fn start_writeback(&self);

    /// Syncs pending appends and notifies their waiters. The log handles any failure.
    fn sync_waiting(self: Arc<Self>);

    /// The same, but also if the log is not queued, or is being synced by another thread.
    fn sync_for_waiter(&self);
}

/// Which of the scheduled logs to sync.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SyncSelection {
    /// Those whose deadline has passed.
    Overdue,
    All,
}

/// Syncs the logs of one directory that use [`Durability::Group`](super::Durability::Group), on the threads of its owner.
/// Each log is synced by one thread at a time, and different logs in parallel. When several logs are due, writeback starts on
/// all of them before the first sync.
///
/// Threads were measured to be as fast as io_uring. With 8 threads or 8 rings on ext4, syncing 50 files takes 8 to 9 times
/// as long as one sync. Syncing them one after another takes 19 times as long.
pub(crate) struct Syncer {
    /// Whether the owner has no threads, so that whoever waits for a ticket must sync.
    pub(crate) is_manual: bool,
    /// The logs to sync as soon as a thread is free.
    due: SegQueue<Arc<dyn SyncTarget>>,
    /// The due logs whose writeback has not been started. They are in `due` too.
    unstarted: SegQueue<Arc<dyn SyncTarget>>,
    /// The logs that become due later, by their deadline.
    scheduled: Mutex<BTreeMap<Instant, Vec<Arc<dyn SyncTarget>>>>,
    /// Asks for a call of [`sync_due`](Self::sync_due) at the given time.
    wake: Box<dyn Fn(Due) + Send + Sync>,
    is_interrupted: AtomicBool,
}

impl Debug for Syncer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Syncer").field("due", &self.due.len()).finish_non_exhaustive()
    }
}

impl std::panic::UnwindSafe for Syncer {}
impl std::panic::RefUnwindSafe for Syncer {}

impl Syncer {
    /// Creates a syncer that calls `wake` with the time at which [`sync_due`](Self::sync_due) must run. Several calls may
    /// run at once.
    pub(crate) fn new(wake: impl Fn(Due) + Send + Sync + 'static, is_manual: bool) -> Arc<Self> {
        Arc::new(Self {
            is_manual,
            due: SegQueue::new(),
            unstarted: SegQueue::new(),
            scheduled: Mutex::default(),
            wake: Box::new(wake),
            is_interrupted: AtomicBool::new(false),
        })
    }

    /// Syncs the logs that are due, until none is left.
    pub(crate) fn sync_due(&self) {
        if self.is_manual {
            // This thread has other work too. A log that becomes due meanwhile asks for another call.
            return self.sync_once(SyncSelection::Overdue);
        }
        while !self.is_interrupted.load(Ordering::Acquire) {
            let has_synced = self.sync_selected(SyncSelection::Overdue);
            if !has_synced {
                return;
            }
        }
    }

    /// Makes [`sync_due`](Self::sync_due) return, now and later. Appends could otherwise keep a close waiting for it.
    pub(crate) fn interrupt(&self) {
        self.is_interrupted.store(true, Ordering::Release);
    }

    /// Like [`sync_waiting`](Self::sync_waiting), but leaves out the appends that arrive during the call.
    pub(crate) fn sync_waiting_once(&self) {
        self.sync_once(SyncSelection::All);
    }

    /// Syncs every waiting log on the calling thread, whether or not it is due.
    pub(crate) fn sync_waiting(&self) {
        while self.sync_selected(SyncSelection::All) {}
    }

    /// Syncs a log as soon as a thread is free.
    pub(crate) fn sync_soon(&self, target: Arc<dyn SyncTarget>) {
        self.unstarted.push(Arc::clone(&target));
        self.due.push(target);
        (self.wake)(Due::Now);
    }

    /// Syncs a log at `deadline`, or earlier.
    pub(crate) fn sync_at(&self, target: Arc<dyn SyncTarget>, deadline: Instant) {
        self.scheduled.lock().entry(deadline).or_default().push(target);
        (self.wake)(Due::At(deadline));
    }

    /// Moves the selected logs from `scheduled` to `due`.
    fn release_scheduled(&self, selection: SyncSelection) {
        let mut scheduled = self.scheduled.lock();
        while let Some(first) = scheduled.first_entry() {
            let deadline = *first.key();
            if selection == SyncSelection::Overdue && Instant::now() < deadline {
                // The scheduler remembers only a job's earliest deadline, so ask again for the next.
                (self.wake)(Due::At(deadline));
                return;
            }
            first.remove().into_iter().for_each(|target| self.sync_soon(target));
        }
    }

    /// Syncs one queued log, and returns whether there was one.
    fn sync_next(&self) -> bool {
        let Some(next) = self.due.pop() else { return false };
        // Start writeback on all due logs, so that the disk works on them during this sync. Skip that if the log to
        // sync is the only one, because it would gain nothing.
        while let Some(target) = self.unstarted.pop() {
            let is_only_log = Arc::ptr_eq(&target, &next) && self.due.is_empty();
            if !is_only_log {
                target.start_writeback();
            }
        }
        next.sync_waiting();
        true
    }

    /// Syncs as many logs as are selected now.
    fn sync_once(&self, selection: SyncSelection) {
        self.release_scheduled(selection);
        for _ in 0..self.due.len() {
            self.sync_next();
        }
    }

    /// Syncs one selected log, and returns whether there was one.
    fn sync_selected(&self, selection: SyncSelection) -> bool {
        self.release_scheduled(selection);
        self.sync_next()
    }
}
