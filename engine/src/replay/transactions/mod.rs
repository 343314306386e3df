//! Reads the records of `__transaction_state` for the scan, and applies them to the index.

mod builder;
mod candidates;
mod checksums;
mod fast_path;
mod framing;
mod keys_in_log;
mod memory;
mod recent;
mod tombstones;
mod values;

pub(super) use builder::IndexBuilder;
