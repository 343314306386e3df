//! Lets the check of [`LogManager::open_checked`](crate::log_dir::LogManager::open_checked) see the directory as the
//! manager has found it.
//!
//! That check is the caller's closure, and it has its own [`LogDir`]. If that was opened before the manager took the
//! lock, it may be out of date. If it was opened afterwards, it takes the manager for a running broker, and tolerates
//! too much. The closure's signature has no place for the right view, so its thread carries that view during the call.

use std::cell::RefCell;
use std::sync::Arc;

use super::log_dir::{LogDir, PartitionDir};

/// What the manager knows while it checks one partition.
#[derive(Clone)]
pub(crate) struct LockedView {
    pub(crate) dir: Arc<LogDir>,
    /// Whether the partition's cleanup policy deletes old segments.
    pub(crate) has_retention: bool,
}

thread_local! {
    static LOCKED_VIEW: RefCell<Option<LockedView>> = const { RefCell::new(None) };
}

/// Runs `check`, during which [`locked_view`] returns `view` on this thread.
pub(crate) fn with_locked_view<T>(view: LockedView, check: impl FnOnce() -> T) -> T {
    /// Restores the previous view, also after a panic.
    struct RestoreView(Option<LockedView>);

    impl Drop for RestoreView {
        fn drop(&mut self) {
            LOCKED_VIEW.set(self.0.take());
        }
    }

    let _restore = RestoreView(LOCKED_VIEW.replace(Some(view)));
    check()
}

/// The manager's view of the log directory of `partition`, if this thread is running that manager's check.
pub(super) fn locked_view(partition: &PartitionDir) -> Option<LockedView> {
    LOCKED_VIEW.with_borrow(Clone::clone).filter(|view| partition.path.parent() == Some(view.dir.root()))
}
