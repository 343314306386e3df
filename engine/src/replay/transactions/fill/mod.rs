//! The second step: applies the candidates of all threads to the partition's [index](super::index).
//!
//! `builder` chooses the form of the index and fills it. `memory` allocates and grows the index within the load's
//! budget, and `keys_in_log` lets it compare an id with the key of an older record.

pub(in crate::replay) mod builder;
mod keys_in_log;
mod memory;

pub(super) use builder::IndexBuilder;
