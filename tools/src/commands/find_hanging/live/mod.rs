//! `find-hanging --bootstrap-server`, which asks a running cluster (KIP-664).
//!
//! A transaction hangs if its partition reports it as open both before and after its coordinator denies having it. A
//! coordinator knows a transaction from before its first record until its markers are written, so a transaction that
//! completes concurrently cannot meet that condition. The check is made twice, with fresh metadata, in case a leader
//! has changed.
//!
//! `check` has that procedure. It asks the [partitions](crate::cluster::partitions) and their `coordinators`.

mod check;
mod coordinators;

pub(super) use check::check;
