//! Scans a loaded log for the statistics that a load does not keep.
//!
//! Start with `scan`, the result for one partition, and `scanner`, which fills it in. `latest` covers the live records,
//! and `history` the superseded ones. `transactions` is the pass over the transaction log, with `counters` for its
//! busiest ids. `commit_pass` is the pass over the offsets, which gives `commits` and `families`. `groups` sorts ids by
//! their `pattern`, with `templates` as a cache.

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
pub(super) mod templates;
pub(super) mod transactions;
