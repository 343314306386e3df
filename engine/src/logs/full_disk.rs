//! How [`Logs`](super::Logs) gets out of a full disk, where recovery, deletion and retention each need a little space.

use std::sync::atomic::Ordering;

use super::jobs::Jobs;
use crate::coordinator::{Clock, SystemClock};
use crate::error::Error;
use crate::log_dir::reserve;
use crate::upkeep;

impl Jobs {
    /// Runs `call`. If the disk `was_full`, or turns out to be, it runs the call in the space of the reserve. It then frees
    /// all that it may, and fills the reserve again.
    pub(super) fn despite_full_disk<T>(
        &self,
        was_full: bool,
        mut call: impl FnMut() -> Result<T, Error>,
    ) -> Result<T, Error> {
        if !was_full {
            match call() {
                Err(error) if error.is_disk_full() => {}
                result => return result,
            }
        }
        // This thread must not wait for another that has released the reserve, because it may be in a ticket's callback.
        if std::mem::replace(&mut *self.is_reserve_released.lock(), true) {
            return call();
        }

        // Appends would take the space first, and no later call could get it back.
        self.root.logs().iter().for_each(|log| log.refuse_appends(true));
        let result = reserve::release(&*self.root.storage, self.root.path()).and_then(|_| call());
        self.free_space();
        *self.is_reserve_released.lock() = false;
        self.fill_reserve();
        self.root.logs().iter().for_each(|log| log.refuse_appends(false));
        result
    }

    /// Runs retention on all logs, and removes the deleted files without their delay. The jobs repeat a step that fails,
    /// and report it.
    fn free_space(&self) {
        for mut log in self.root.logs() {
            // The full disk may have poisoned the very log that has expired, in its own retention.
            if log.is_disk_full() {
                let name = log.topic_partition().clone();
                let reopened = self.root.reopen(&name, SystemClock.now_ms());
                let Some(new) = self.watch_successor(&name, Some(&log)) else { continue };
                if let Err(loss) = reopened {
                    // No caller has asked for this log, so only `check` can tell of its loss.
                    let _ = self.lasting_failure.set(("reopening a log", loss.to_string()));
                }
                log = new;
            }
            let _ = upkeep::apply_retention(&self.cleaner, &log, SystemClock.now_ms(), &|| self.next_tick());
            // The reserve may be too small for all logs, so each frees its space before the next needs any.
            let _ = log.remove_deleted(i64::MAX);
        }
        let _ = self.root.remove_deleted(i64::MAX);
        self.freeing.finish();
    }

    pub(super) fn fill_reserve(&self) {
        let is_released = self.is_reserve_released.lock();
        if !*is_released {
            // An old handle keeps the files of its segments, so the space may be free only once the caller has dropped it.
            self.is_reserve_short.store(false, Ordering::Release);
            let is_filled = reserve::fill(&*self.root.storage, &self.root);
            self.is_reserve_short.fetch_or(!is_filled, Ordering::AcqRel);
        }
    }
}
