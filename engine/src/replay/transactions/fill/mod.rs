//! The second step of replaying `__transaction_state`: applies the records that all threads have scanned to the
//! partition's [index](super::index) of ids.
//!
//! `builder` chooses how the index compares ids, and fills it. `memory` allocates and grows the index within the load's
//! memory budget, and `keys_in_log` lets it compare an id with the key of an older record.

pub(in crate::replay) mod builder;
mod keys_in_log;
mod memory;

pub(crate) use builder::IndexBuilder;
