//! The result of a load: the finished index as a map that callers can query.
//!
//! `kind` plugs the transaction log into the generic load, and wraps each finished index in a `partition_map`.
//! `replayed_partition` has the public results, for one partition and for all. The other files use a loaded map:
//! `pending` finds the transactions that wait for their markers, and `walk` passes over the whole log.

pub(in crate::replay) mod kind;
pub(in crate::replay) mod partition_map;
mod pending;
pub(in crate::replay) mod replayed_partition;
pub(crate) mod walk;
