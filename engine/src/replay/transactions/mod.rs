//! Reads the records of `__transaction_state` for the scan, and applies them to the index.
//!
//! An id's state is that of its record with the highest address, so the chunks can be applied in any order.
//!
//! `candidates` reads any batch. `fast_path` reads runs of the batches that coordinators write, which `layout` draws, and
//! `tombstones` those that id expiry writes. `builder` applies the candidates to the index, which grows through `memory`
//! and compares ids through `keys_in_log`.

mod builder;
mod candidates;
mod checksums;
mod fast_path;
mod framing;
mod keys_in_log;
mod layout;
mod memory;
mod recent;
mod tag_patterns;
mod tombstones;
mod values;

pub(super) use builder::IndexBuilder;
