//! Runs the [transaction coordinator](crate::coordinator) on a store's partitions. It may use `offsets` and what is below it.
//!
//! `services` connects the coordinator to the partitions, and `markers` writes its markers. `requests` makes its calls
//! awaitable, for brokers and for the store's own producers.

pub(crate) mod markers;
pub(crate) mod requests;
pub(crate) mod services;
