//! The first step of replaying `__transaction_state`: checks the batches of one [chunk](crate::replay::scan), and lists each
//! record as a candidate for the index of ids.
//!
//! The fast path checks a *run* at a time: adjacent single-record batches that fit the L1 cache. Its positions are
//! within the run's *view*, a byte array of fixed size in which the first batch is at `RUN_START`. A value's *status*
//! is the byte with the transaction's state.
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
