//! Interfaces that the embedding broker implements for the coordinator: authorization and events.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use crate::format::error::{Error, panic_message};

/// Whether `wait_ms` has elapsed. A clock set back by that much also counts, so that no wait is unbounded.
pub(super) fn has_passed(since_ms: i64, wait_ms: i64, now_ms: i64) -> bool {
    now_ms.saturating_sub(since_ms).saturating_abs() >= wait_ms
}

/// Tells the coordinator's owner that work is due. It may be called under the coordinator's locks.
pub(crate) type Notify = Arc<dyn Fn() + Send + Sync>;

/// Authorizes requests. The embedder defines the format of `principal`.
pub trait Authorizer: Send + Sync {
    /// WRITE on a transactional id: required to run transactions.
    fn may_write(&self, principal: &str, transactional_id: &[u8]) -> bool;

    /// DESCRIBE on a transactional id: required to see its state or find its coordinator.
    fn may_describe(&self, principal: &str, transactional_id: &[u8]) -> bool;

    /// DESCRIBE on a topic: required to see its partitions in a transaction.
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

/// Receives partition events on the thread that causes them. Implementations must not call back into the coordinator.
pub trait CoordinatorObserver: Send + Sync {
    /// A partition is loaded and serving.
    fn served(&self, partition: i32, epoch: i32) {
        let _ = (partition, epoch);
    }

    /// A partition is unavailable, because loading it or reading its unfinished transactions failed.
    fn refused(&self, partition: i32, error: &Error) {
        let _ = (partition, error);
    }

    /// Expiring or evicting a partition's idle ids failed.
    fn maintenance_failed(&self, partition: i32, reason: &str) {
        let _ = (partition, reason);
    }
}

/// Observes nothing.
impl CoordinatorObserver for () {}

/// Runs the embedder's `callback`. A panic is logged and returns `None`.
pub(crate) fn catch_panic<T>(callback: &str, run: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(run))
        .map_err(|panic| tracing::error!(callback, panic = panic_message(&*panic), "callback panicked"))
        .ok()
}
