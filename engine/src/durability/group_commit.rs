//! Group commit: its thresholds, and the threads that sync. `log/core.rs` queues a log here when it is due.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::error::Error;
use crate::machine::sync::{AtomicBool, Condvar, Mutex, SegQueue};

/// The thresholds for [`Durability::Group`](super::Durability::Group). A sync starts when any of them is reached and a [`Syncer`] thread is
/// free. Appends that arrive during a sync share the next one, so the default, which requests a sync immediately,
/// suits almost every workload.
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
    /// Whether a sync is due after so many appends of so many bytes.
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
}

/// Syncs logs that use [`Durability::Group`](super::Durability::Group). One syncer is enough for a machine: each log
/// is synced by one thread at a time, and different logs in parallel. When several logs are due, writeback starts on
/// all of them before the first sync.
///
/// Dropping the last handle completes all requested syncs and stops the threads.
///
/// Threads measured as fast as io_uring here: syncing 50 appended files takes 8 to 9 times the latency of one sync
/// either way, against 19 times serially (8 threads or rings, ext4).
#[derive(Debug)]
pub struct Syncer {
    queue: Arc<Queue>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Queue {
    due: SegQueue<Arc<dyn SyncTarget>>,
    /// The due logs whose writeback has not been started.
    unstarted: SegQueue<Arc<dyn SyncTarget>>,
    scheduled: Mutex<BTreeMap<Instant, Vec<Arc<dyn SyncTarget>>>>,
    /// Waited on under `scheduled`. A channel would let idle threads spin, on the cores that appends need.
    wake: Condvar,
    is_stopped: AtomicBool,
}

impl std::panic::UnwindSafe for Syncer {}
impl std::panic::RefUnwindSafe for Syncer {}

impl Syncer {
    /// Creates a syncer with no threads. The caller drives it with [`sync_waiting`](Self::sync_waiting).
    pub fn without_threads() -> Arc<Self> {
        Arc::new(Self { queue: Arc::default(), threads: Vec::new() })
    }

    /// Starts the sync threads. One log needs only one, because its syncs are serial; 50 logs benefit from up to 8.
    ///
    /// # Errors
    /// [`Error::Threads`]. No thread is left running.
    pub fn start(threads: NonZero<usize>) -> Result<Arc<Self>, Error> {
        let mut syncer = Self { queue: Arc::default(), threads: Vec::new() };
        for number in 0..threads.get() {
            let queue = Arc::clone(&syncer.queue);
            let thread = std::thread::Builder::new()
                .name(format!("redrive-sync-{number}"))
                .spawn(move || queue.work())
                .map_err(|source| Error::Threads { threads: threads.get(), source })?;
            syncer.threads.push(thread);
        }
        Ok(Arc::new(syncer))
    }

    /// Syncs every waiting log on the calling thread, whether or not it is due.
    pub fn sync_waiting(&self) {
        self.queue.drain();
    }

    /// Syncs a log as soon as a thread is free.
    pub(crate) fn sync_soon(&self, target: Arc<dyn SyncTarget>) {
        self.queue.push(target);
        self.wake_one();
    }

    /// Syncs a log at `deadline`, or earlier.
    pub(crate) fn sync_at(&self, target: Arc<dyn SyncTarget>, deadline: Instant) {
        self.queue.scheduled.lock().entry(deadline).or_default().push(target);
        self.wake_one();
    }

    fn wake_one(&self) {
        // Waits for a thread that has found the queue empty to fall asleep.
        drop(self.queue.scheduled.lock());
        self.queue.wake.notify_one();
    }
}

impl Queue {
    fn push(&self, target: Arc<dyn SyncTarget>) {
        self.unstarted.push(Arc::clone(&target));
        self.due.push(target);
    }

    /// Syncs one log that is due at `now`, or any log for `None`. Returns whether there was one.
    fn sync_next(&self, now: Option<Instant>) -> bool {
        while let Some(first) = self.scheduled.lock().first_entry()
            && now.is_none_or(|now| *first.key() <= now)
        {
            first.remove().into_iter().for_each(|target| self.push(target));
        }
        let Some(next) = self.due.pop() else { return false };
        while let Some(target) = self.unstarted.pop() {
            if !(Arc::ptr_eq(&target, &next) && self.due.is_empty()) {
                target.start_writeback();
            }
        }
        next.sync_waiting();
        true
    }

    fn drain(&self) {
        while self.sync_next(None) {}
    }

    fn work(&self) {
        loop {
            while self.sync_next(Some(Instant::now())) {}
            let mut scheduled = self.scheduled.lock();
            if self.is_stopped.load(Ordering::Acquire) {
                drop(scheduled);
                return self.drain();
            }
            match scheduled.keys().next().copied() {
                _ if !self.due.is_empty() => {}
                Some(deadline) => _ = self.wake.wait_until(&mut scheduled, deadline),
                None => self.wake.wait(&mut scheduled),
            }
        }
    }
}

impl Drop for Syncer {
    fn drop(&mut self) {
        self.queue.is_stopped.store(true, Ordering::Release);
        drop(self.queue.scheduled.lock());
        self.queue.wake.notify_all();
        for thread in self.threads.drain(..) {
            // A callback on a sync thread may drop the last handle.
            if thread.thread().id() != std::thread::current().id() {
                let _ = thread.join();
            }
        }
    }
}
