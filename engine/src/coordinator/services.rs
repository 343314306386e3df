//! What a coordinator needs of the broker around it.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use crate::error::{Error, panic_message};
use crate::log::Log;
use crate::types::Offset;

/// Tells the time.
pub trait Clock: Send + Sync {
    /// Milliseconds since the epoch.
    fn now_ms(&self) -> i64;
}

/// Whether so many ms have passed since a time. They also have if the clock was set back by more than that: nobody is to wait until
/// it is as late again.
pub(super) fn has_passed(since_ms: i64, wait_ms: i64, now_ms: i64) -> bool {
    now_ms.saturating_sub(since_ms).saturating_abs() >= wait_ms
}

/// The time of the machine.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now_ms(&self) -> i64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
    }
}

/// A time that stands still until it is changed.
#[derive(Debug)]
pub struct ManualClock(AtomicI64);

impl ManualClock {
    /// Begins at a time, ms since the epoch.
    pub const fn new(now_ms: i64) -> Self {
        Self(AtomicI64::new(now_ms))
    }

    /// Goes on by so many ms.
    pub fn advance(&self, ms: i64) {
        self.0.fetch_add(ms, Ordering::Relaxed);
    }
}

impl Clock for ManualClock {
    fn now_ms(&self) -> i64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Knows how far the followers are.
pub trait Replication: Send + Sync {
    /// Up to where a log is on as many replicas as it has to be (`min.insync.replicas`): what lies below counts as acknowledged.
    /// Asked after each append, and whenever the coordinator [is told](super::TransactionCoordinator::wake) to look again.
    fn replicated(&self, log: &Log) -> Offset;
}

/// There is one replica: what it has appended is acknowledged, as soon as it is as durable as the mode of the log promises.
#[derive(Clone, Copy, Debug, Default)]
pub struct SingleReplica;

impl Replication for SingleReplica {
    fn replicated(&self, log: &Log) -> Offset {
        log.log_end_offset()
    }
}

/// Knows what clients may do. `principal` is whatever the embedder calls them.
pub trait Authorizer: Send + Sync {
    /// WRITE on a transactional id: to have transactions.
    fn may_write(&self, principal: &str, transactional_id: &[u8]) -> bool;

    /// DESCRIBE on a transactional id: to see its state, and to find its coordinator.
    fn may_describe(&self, principal: &str, transactional_id: &[u8]) -> bool;

    /// DESCRIBE on a topic: to see its partitions in a transaction.
    fn may_describe_topic(&self, principal: &str, topic: &[u8]) -> bool;
}

/// Allows everything.
impl Authorizer for () {
    fn may_write(&self, _: &str, _: &[u8]) -> bool {
        true
    }

    fn may_describe(&self, _: &str, _: &[u8]) -> bool {
        true
    }

    fn may_describe_topic(&self, _: &str, _: &[u8]) -> bool {
        true
    }
}

/// Is told what happens to the partitions of `__transaction_state`, by the thread to which it happens. What it is called with must
/// not be called back.
pub trait CoordinatorObserver: Send + Sync {
    /// A partition is served from now on.
    fn served(&self, partition: i32, epoch: i32) {
        let _ = (partition, epoch);
    }

    /// A partition could not be loaded, or is no longer served as what others left open in it could not be read.
    fn refused(&self, partition: i32, error: &Error) {
        let _ = (partition, error);
    }

    /// Ids of a partition that were idle could not be removed, or left to the log.
    fn not_tended(&self, partition: i32, reason: &str) {
        let _ = (partition, reason);
    }
}

/// Observes nothing.
impl CoordinatorObserver for () {}

/// Runs the embedder's `callback`. A panic is logged and returns `None`.
pub(super) fn catch_panic<T>(callback: &str, run: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(run))
        .map_err(|panic| tracing::error!(callback, panic = panic_message(&*panic), "callback panicked"))
        .ok()
}
