//! `find-hanging --bootstrap-server` (KIP-664).
//!
//! A transaction hangs if its partition reports it as open both before and after its coordinator denies having it. A
//! coordinator knows a transaction before its first record and until its markers are written, so one that completes
//! concurrently cannot meet that condition. The check is made twice, with fresh metadata, in case a leader has changed.

mod check;
mod coordinators;
mod leaders;
mod partitions;
mod ranges;

pub(super) use check::check;
pub(crate) use ranges::log_ranges;
