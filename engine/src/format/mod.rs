//! Kafka's formats: batches, the records of both coordinators, and the errors that name a place in them.
//!
//! This layer encodes and decodes bytes, and opens no files. It may use `sys`.

pub mod batch;
pub mod error;
pub mod offsets_log;
pub(crate) mod state_record;
pub mod transaction_log;
pub mod types;
