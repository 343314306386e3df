//! How [`Logs`](super::Logs) gets out of a full disk, where recovery, deletion and retention each need a little space.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::upkeep::{Reserve, Upkeep};
use crate::format::error::Error;
use crate::log_dir::reserve;

/// The pause after the reserve was too small to recover a log. Each attempt writes the whole reserve again.
const FAILED_RELEASE_PAUSE: Duration = Duration::from_secs(5);

impl Upkeep {
    /// Runs `call`. If the disk `was_full`, or turns out to be, it runs the call in the space of the reserve. It then frees
    /// all that it may, and fills the reserve again.
    pub(super) fn despite_full_disk<T>(
        &self,
        was_full: bool,
        mut call: impl FnMut() -> Result<T, Error>,
    ) -> Result<T, Error> {
        if !was_full && *self.reserve.lock() != Reserve::Owed {
            match call() {
                Err(error) if error.is_disk_full() => {}
                result => return result,
            }
        }
        // This thread must not wait for another that has released the reserve, because it may be in a ticket's callback.
        if self.set_reserve(&mut self.reserve.lock(), Reserve::Released) == Reserve::Released {
            return call();
        }

        let result = reserve::release(&*self.root.storage, self.root.path()).and_then(|_| call());
        self.free_space();
        *self.reserve.lock() = Reserve::Owed;
        if self.fill_reserve() == Reserve::Owed {
            self.schedule_reserve();
        }
        result
    }

    /// Runs a call that takes space for good, and so must not have that of the reserve.
    pub(super) fn beside_reserve<T>(&self, call: impl Fn() -> Result<T, Error>) -> Result<T, Error> {
        let attempt = || self.check_reserve().and_then(|()| call());
        match attempt() {
            Err(error) if error.is_disk_full() => {
                self.despite_full_disk(true, || Ok(())).and_then(|()| attempt())
            }
            result => result,
        }
    }

    /// Fails while the logs refuse appends.
    pub(super) fn check_reserve(&self) -> Result<(), Error> {
        let no_space = || Error::io("write to", self.root.path())(ErrorKind::StorageFull.into());
        (*self.reserve.lock() == Reserve::Kept).then_some(()).ok_or_else(no_space)
    }

    /// The job that fills the reserve. While that is owed, no append reaches the disk, so no caller starts a recovery.
    pub(super) fn restore_reserve(&self) -> Reserve {
        let is_owed = *self.reserve.lock() == Reserve::Owed;
        let has_full_log = || self.root.logs().iter().any(|log| log.is_disk_full());
        if is_owed && has_full_log() && Instant::now() >= *self.next_release.lock() {
            let _ = self.despite_full_disk(true, || Ok(()));
            if has_full_log() {
                *self.next_release.lock() = Instant::now() + FAILED_RELEASE_PAUSE;
            }
        } else if is_owed {
            // Each release lets another program take the space, so it waits until a log needs it.
            self.free_space();
        }
        self.fill_reserve()
    }

    /// Returns the previous state.
    fn set_reserve(&self, state: &mut Reserve, new: Reserve) -> Reserve {
        self.root.logs().iter().for_each(|log| log.refuse_appends(new != Reserve::Kept));
        std::mem::replace(state, new)
    }

    /// Runs retention on all logs, and removes the deleted files without their delay. The jobs repeat a step that fails,
    /// and report it.
    fn free_space(&self) {
        for mut log in self.root.logs() {
            // The full disk may have poisoned the very log that has expired, in its own retention.
            if log.is_disk_full() {
                let name = log.topic_partition().clone();
                let reopened = self.root.reopen(&name, self.core.now_ms());
                let Some(new) = self.watch_successor(&name, Some(&Arc::downgrade(&log))) else { continue };
                if let Err(loss @ Error::MissingRecords(_)) = reopened {
                    // No caller has asked for this log, so only `check` can tell of its loss.
                    tracing::warn!(%loss, "records were lost on a full disk");
                    self.reopening_losses.lock().insert(name, loss.to_string());
                }
                log = new;
            }
            let _ = self.core.apply_retention(&log);
            // The reserve may be too small for all logs, so each frees its space before the next needs any.
            let _ = log.remove_deleted(i64::MAX);
        }
        let _ = self.root.remove_deleted(i64::MAX);
        self.core.free_now();
    }

    /// Returns the new state.
    pub(super) fn fill_reserve(&self) -> Reserve {
        let mut state = self.reserve.lock();
        if *state != Reserve::Released {
            self.is_reserve_short.store(false, Ordering::Release);
            let is_filled = reserve::fill(&self.root).is_ok();
            self.is_reserve_short.fetch_or(!is_filled, Ordering::AcqRel);
            if is_filled && *state == Reserve::Owed {
                self.set_reserve(&mut state, Reserve::Kept);
            }
        }
        *state
    }
}
