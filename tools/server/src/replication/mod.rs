//! Replicates a [`Store`](redrive::Store) through one openraft group. A single node is a group with one voter.
//!
//! The leader appends to its partitions without syncing, and proposes their new batches as one Raft entry. Applying
//! the entry appends the batches on followers and raises the high watermarks, which acknowledges the writes. Only the
//! Raft log is synced on that path. Each entry therefore costs one sync per node, however many partitions it covers.
//!
//! Start with `types`, the replicated commands and state, and `node`, which starts the tasks. `leader` proposes
//! entries, `replica` applies them, and `state_machine` and `raft_log` store them. `transport` and `service` are the
//! two ends of the peer protocol. `preflight` and `seed` check the directory at startup, `shortage` explains a start that
//! fails on a full disk, and `join` makes a new or replaced node a voter.
//!
//! # Metadata
//!
//! Every node's metadata is current, because a follower first checks with the leader. This costs one round trip and no
//! sync.
//!
//! If a node cannot finish such a check for three election timeouts, or for `redrive.hold.max.ms` if that is longer, it
//! logs `refusing clients` and closes all client connections until it has caught up, so that clients use another node.
//! Without a majority, all nodes refuse clients. They still serve metrics.
//!
//! # Failover
//!
//! Followers are warm standbys for transactions and committed offsets, and log `the standby is warm` once they are.
//!
//! | event | result |
//! |---|---|
//! | the leader is killed, paused or unreachable | a follower starts an election after 75 to 100% of `--election-timeout-ms` (1 s) |
//! | the leader gets SIGTERM | it finishes its markers and hands over immediately |
//! | the leader loses its majority | it acknowledges nothing; after the election timeout it fails pending requests and truncates their batches |
//! | a follower is silent for two to four timeouts | it is left out of Metadata responses until it returns |
//! | a node restarts after a crash | it truncates its partitions to its last snapshot, and replays the entries that it knew to be committed, even without a leader |
//! | a node has lost its directory | it follows no leader until every other node has answered it, and does not vote until it has caught up |
//!
//! # Snapshots and files
//!
//! The Raft log is purged when it reaches `--raft-log-bytes`, or about twice that if a follower is slow. A follower
//! that needs purged entries receives only the batches it lacks. If compaction or retention has removed any of those,
//! it receives that whole partition, because it could otherwise miss a marker or tombstone. It needs disk space for a
//! second copy of what it receives.
//!
//! The `redrive-raft-*` files are checksummed. A torn last write of the Raft log is dropped, and earlier corruption is
//! refused. A damaged `redrive-raft-commit` is ignored.

mod batches;
mod disk_space;
mod error;
mod files;
mod freshness;
mod join;
mod latency;
mod leader;
mod lease;
mod messages;
mod node;
mod options;
mod preflight;
mod producer_ids;
mod raft_log;
mod replica;
mod rewind;
mod seed;
mod service;
mod shortage;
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
