//! Group commit lets many appends share one sync. This file has the thresholds at which a log's sync is due, and the
//! [`Syncer`] that runs those syncs. `log/core.rs` queues a log here.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::error::Error;
use crate::machine::sync::{Mutex, SegQueue};
use crate::scheduler::{Due, Failure, Occasion, Policy, Role, Runner, Scheduler, WallClock};

/// The thresholds for [`Durability::Group`](super::Durability::Group). A sync starts when any of them is reached and a
/// [`Syncer`] thread is free. Appends that arrive during a sync share the next one, so the default, which requests a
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

/// Syncs logs that use [`Durability::Group`](super::Durability::Group). One syncer is enough for a machine: each log
/// is synced by one thread at a time, and different logs in parallel. When several logs are due, writeback starts on
/// all of them before the first sync.
///
/// Dropping the last handle completes all requested syncs and stops the threads.
///
/// It uses threads, which were measured to be as fast as io_uring. With 8 threads or 8 rings on ext4, syncing 50 files
/// takes 8 to 9 times as long as one sync. Syncing them one after another takes 19 times as long.
#[derive(Debug)]
pub struct Syncer {
    queue: Arc<SyncQueue>,
    /// `None` if the caller or a store runs the syncs.
    scheduler: Option<Scheduler<SyncLogs>>,
    /// Whether the owner has no threads, so that whoever waits for a ticket must sync.
    pub(crate) is_manual: bool,
}

/// The only job of a syncer's own scheduler.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SyncLogs;

/// Which of the scheduled logs to sync.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SyncSelection {
    /// Those whose deadline has passed.
    Overdue,
    All,
}

struct SyncQueue {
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

impl Debug for SyncQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SyncQueue").field("due", &self.due.len()).finish_non_exhaustive()
    }
}

impl std::panic::UnwindSafe for Syncer {}
impl std::panic::RefUnwindSafe for Syncer {}

impl Syncer {
    /// Creates a syncer with no threads. The caller drives it with [`sync_waiting`](Self::sync_waiting).
    pub fn without_threads() -> Arc<Self> {
        let is_manual = false;
        Self::with_owner(|_| {}, is_manual)
    }

    /// Creates a syncer without threads, which calls `wake` with the time at which [`sync_due`](Self::sync_due) must
    /// run. Several calls may run at once.
    pub(crate) fn with_owner(wake: impl Fn(Due) + Send + Sync + 'static, is_manual: bool) -> Arc<Self> {
        Arc::new(Self { queue: SyncQueue::new(wake), scheduler: None, is_manual })
    }

    /// Starts a syncer with up to `threads` threads, which run only while there is work. One log needs only one thread,
    /// because its syncs are serial. 50 logs benefit from up to 8.
    ///
    /// # Errors
    /// [`Error::Threads`]. No thread is left running.
    pub fn start(threads: NonZero<usize>) -> Result<Arc<Self>, Error> {
        let policy = Policy {
            name: "sync",
            lane: "sync",
            threads: threads.get(),
            role: Role::Queue,
            interval_ms: None,
        };
        let scheduler = Scheduler::new(move |_| policy, WallClock::system());
        let waker = scheduler.clone();
        let queue = SyncQueue::new(move |due| waker.schedule(&SyncLogs, due));
        scheduler.start(queue.clone())?;
        Ok(Arc::new(Self { queue, scheduler: Some(scheduler), is_manual: false }))
    }

    /// Syncs the logs that are due, until none is left.
    pub(crate) fn sync_due(&self) {
        if self.is_manual {
            // This thread has other work too. A log that becomes due meanwhile asks for another call.
            return self.queue.sync_once(SyncSelection::Overdue);
        }
        self.queue.sync_due();
    }

    /// Makes [`sync_due`](Self::sync_due) return, now and later. Appends could otherwise keep a close waiting for it.
    pub(crate) fn interrupt(&self) {
        self.queue.is_interrupted.store(true, Ordering::Release);
    }

    /// Like [`sync_waiting`](Self::sync_waiting), but leaves out the appends that arrive during the call.
    pub(crate) fn sync_waiting_once(&self) {
        self.queue.sync_once(SyncSelection::All);
    }

    /// Syncs every waiting log on the calling thread, whether or not it is due.
    pub fn sync_waiting(&self) {
        self.queue.drain();
    }

    /// Syncs a log as soon as a thread is free.
    pub(crate) fn sync_soon(&self, target: Arc<dyn SyncTarget>) {
        self.queue.push(target);
    }

    /// Syncs a log at `deadline`, or earlier.
    pub(crate) fn sync_at(&self, target: Arc<dyn SyncTarget>, deadline: Instant) {
        self.queue.scheduled.lock().entry(deadline).or_default().push(target);
        (self.queue.wake)(Due::At(deadline));
    }
}

impl SyncQueue {
    fn new(wake: impl Fn(Due) + Send + Sync + 'static) -> Arc<Self> {
        let wake = Box::new(wake);
        Arc::new(Self {
            due: SegQueue::new(),
            unstarted: SegQueue::new(),
            scheduled: Mutex::default(),
            wake,
            is_interrupted: AtomicBool::new(false),
        })
    }

    fn push(&self, target: Arc<dyn SyncTarget>) {
        self.unstarted.push(Arc::clone(&target));
        self.due.push(target);
        (self.wake)(Due::Now);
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
            first.remove().into_iter().for_each(|target| self.push(target));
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

    fn sync_due(&self) {
        while !self.is_interrupted.load(Ordering::Acquire) {
            let has_synced = self.sync_selected(SyncSelection::Overdue);
            if !has_synced {
                return;
            }
        }
    }

    fn drain(&self) {
        while self.sync_selected(SyncSelection::All) {}
    }

    /// Syncs one selected log, and returns whether there was one.
    fn sync_selected(&self, selection: SyncSelection) -> bool {
        self.release_scheduled(selection);
        self.sync_next()
    }
}

impl Runner<SyncLogs> for SyncQueue {
    fn run(&self, _: &SyncLogs, _: Occasion) -> Result<Option<Due>, Failure> {
        self.sync_due();
        Ok(None)
    }
}

impl Drop for Syncer {
    fn drop(&mut self) {
        // A forked child process has none of the scheduler's threads, and leaves the syncs to its parent.
        if let Some(scheduler) = &self.scheduler
            && !scheduler.is_forked()
        {
            scheduler.close();
            self.queue.drain();
        }
    }
}
