//! Hidden settings of public types, for the server and the tests.

use crate::store::StoreOptions;

#[doc(hidden)]
impl StoreOptions {
    pub fn keep_active_producers(mut self, count: usize) -> Self {
        self.active_producers_min = Some(count);
        self
    }

    /// Like `replicated`, for `redrive-server`. The directory does not become a replica's, because the server's own files
    /// show whether it has peers.
    pub fn replicated_by_server(mut self) -> Self {
        self.is_in_server = true;
        self.replicated()
    }
}

#[doc(hidden)]
impl crate::Broker {
    /// Lets clients begin transactions that the next open aborts. A test can then leave one open in any store, as the
    /// crash of a large commit does.
    #[must_use]
    pub fn with_abortable_transactions(&self) -> Self {
        let mut broker = self.clone();
        broker.accepts_transactions = true;
        broker
    }
}
