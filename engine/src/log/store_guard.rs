//! Refuses the calls on a [`Store`](crate::Store)'s log that the store would not learn of.
//!
//! A store hands out its logs for reading. It also keeps facts about them elsewhere: their ends in the journal, their roles,
//! and their settings in a file. A change that bypasses those facts can lose records, or keep the store from opening again.
//! So the public method of each such change fails on a store's log, and the store calls a variant that ends in `_unguarded`.

use std::sync::atomic::Ordering;

use super::log::Log;
use crate::error::Error;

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
