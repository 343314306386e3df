//! Producers and their transactions, which [`commit`](crate::store::commit) takes to the logs.
//!
//! `producer` has the public `Producer` and `Transaction`. `reading` adds the transaction's reads, and `transact` repeats a
//! transaction after a conflict.

pub(crate) mod producer;
mod reading;
mod transact;
