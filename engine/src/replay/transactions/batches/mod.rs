//! The first step of replaying `__transaction_state`: checks the batches of one *chunk*, the range of the log that a
//! thread scans at a time. It lists each record's id and position in the log as a *candidate* for the index of ids.
//!
//! Read `candidates` first, which accepts any batch. `fast_path` does the same work for runs of the single-record
//! batches that coordinators write, and `layout` draws such a batch. The fast path has one loop for each check:
//! `framing`, `checksums`, and `values` with its `tag_patterns`. `recent` then drops the candidates that a later record
//! of the chunk replaces.
//!
//! `tombstones` is the fast path for the batches that id expiry writes. `sizes` keeps what a count of the live bytes
//! needs, and `floor` checks only the CRCs, as a baseline for the benchmarks.

pub(in crate::replay) mod candidates;
mod checksums;
pub(in crate::replay) mod fast_path;
pub(crate) mod floor;
pub(in crate::replay) mod framing;
pub(in crate::replay) mod layout;
pub(in crate::replay) mod recent;
pub(in crate::replay) mod sizes;
mod tag_patterns;
mod tombstones;
mod values;
