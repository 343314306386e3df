//! Scans a loaded log for the statistics that a load does not keep.
//!
//! Start with `scan`, the result for one partition, and `scanner`, which fills it in. `threads` gives each partition its
//! threads, and `chunks` runs a pass on them. `latest` covers the live records, and `history` the superseded ones.
//!
//! - `transactions` is the pass over the transaction log. `busiest` ranks its ids, with `counters`.
//! - `commit_pass` is the pass over the offsets, which gives `commits` and `families`. `commit_chunk` reads its records,
//!   and `series` counts those of each key.
//! - `groups` sorts ids by their `pattern`, with `templates` as a cache.

mod busiest;
mod chunks;
mod commit_chunk;
mod commit_pass;
pub(super) mod commits;
pub(super) mod counters;
pub(super) mod families;
pub(super) mod groups;
pub(super) mod history;
pub(super) mod ids;
pub(super) mod latest;
pub(super) mod owners;
pub(super) mod pattern;
pub(super) mod scan;
pub(super) mod scanner;
mod series;
pub(super) mod templates;
#[cfg(test)]
mod tests;
mod threads;
pub(super) mod transactions;
