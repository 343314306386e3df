//! Refuses the calls on a [`Store`](crate::Store)'s log that the store would not learn of.
//!
//! A store hands out its logs for reading. It also records some of their state elsewhere, such as their end offsets in
//! its journal and their settings in a file. A change that the store does not see would make those records wrong, which
//! can lose data or keep the store from opening again.
//!
//! So the public method of each such change fails on a store's log. The store itself calls a variant whose name ends in
//! `_unguarded`.

use std::sync::atomic::Ordering;

use super::log::Log;
use crate::format::error::Error;

impl Log {
    /// Marks the log as a store's, for good.
    pub(crate) fn guard_for_store(&self) {
        self.core.is_in_store.store(true, Ordering::Release);
    }

    /// Fails on a store's log, with a message that names the refused `call` and its `replacement`.
    #[inline]
    pub(crate) fn refuse_in_store(&self, call: &str, replacement: &str) -> Result<(), Error> {
        if self.core.is_in_store.load(Ordering::Acquire) {
            Err(self.refusal(call, replacement))
        } else {
            Ok(())
        }
    }

    #[cold]
    fn refusal(&self, call: &str, replacement: &str) -> Error {
        let partition = self.topic_partition();
        let reason = format!("{partition} belongs to a Store, which {call} would bypass; use {replacement}");
        Error::Config { reason }
    }
}
