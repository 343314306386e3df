//! Hidden methods of public types. Each forwards to the engine's own method, which has the documentation.

use crate::log::config::ConfigError;
use crate::log::{Log, LogConfig};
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

#[doc(hidden)]
impl Log {
    pub fn keep_active_producers(&self, count: usize) {
        self.set_active_producers_min(count);
    }

    pub fn override_config(&self, config: LogConfig) -> Result<(), ConfigError> {
        self.set_config_unguarded(config)
    }
}
