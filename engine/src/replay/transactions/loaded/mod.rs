//! The result of a load: the finished index as a map that callers can query.
//!
//! `partition_map` wraps a finished index, and `replayed_partition` has the public results, for one partition and for all.
//! The other files use a loaded map:
//! `pending` finds the transactions that wait for their markers, and `walk` passes over the whole log.

pub(in crate::replay) mod partition_map;
mod pending;
pub(in crate::replay) mod replayed_partition;
pub(crate) mod walk;
