//! The coordinator of a store: its requests, its connection to the partitions, and the interface for broker authors.

mod broker;
pub(super) mod requests;
pub(super) mod services;

pub use broker::Broker;
