//! `find-hanging --bootstrap-server`, which asks a running cluster (KIP-664).
//!
//! A transaction hangs if its partition reports it as open both before and after its coordinator denies having it. A
//! coordinator knows a transaction from before its first record until its markers are written, so a transaction that
//! completes concurrently cannot meet that condition. The check is made twice, with fresh metadata, in case a leader
//! has changed.
//!
//! `check` has that procedure. It asks `partitions` and `coordinators`, whose requests `leaders` routes and retries.

mod check;
mod coordinators;
mod leaders;
mod partitions;
mod ranges;

pub(super) use check::check;
pub(crate) use ranges::log_ranges;
