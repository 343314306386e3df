//! Scans a loaded log for the statistics that a load does not keep.
//!
//! `transactions`, `latest` and `counters` serve the transaction log, and `commits` and `families` the offsets.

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
pub(super) mod templates;
pub(super) mod transactions;
