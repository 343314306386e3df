//! Replicates a [`Store`](redrive::Store) through one openraft group. A single node is a group with one voter.
//!
//! The leader appends to its partitions without syncing, and proposes their new batches as one Raft entry. Applying
//! the entry appends the batches on followers and raises the high watermarks, which acknowledges the writes. Only the
//! Raft log is synced on that path. See `docs/reference/server.md`.
//!
//! Start with `types`, the replicated commands and state, and `node`, which starts the tasks. `leader` proposes
//! entries, `replica` applies them, and `state_machine` and `raft_log` store them. `transport` and `service` are the
//! two ends of the peer protocol.

mod batches;
mod disk_space;
mod error;
mod files;
mod freshness;
mod latency;
mod leader;
mod lease;
mod messages;
mod node;
mod options;
mod producer_ids;
mod raft_log;
mod replica;
mod seed;
mod service;
mod snapshot;
mod state_machine;
#[cfg(test)]
mod tests;
mod topics;
mod transport;
mod types;

pub(crate) use error::Error;
pub(crate) use node::{Node, View};
pub(crate) use options::Options;
