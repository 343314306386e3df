//! Commits: from the buffered records of a transaction to its markers.
//!
//! Commits rely on the [journal](crate::log::journal), which makes appends durable in their order, and on the coordinator's
//! [shards](crate::coordinator::Shard). A *claim* is a lock on topics, which keeps conflicting commits from
//! overlapping. Concurrent commits run as one batch, and each gets a *verdict*, its result in that batch.
//!
//! Start with `commit`, which explains the five steps of a commit and why a crash never shows half of one. Then read,
//! in the order of the data:
//!
//! 1. `buffer` encodes the records that a transaction sends. `reads` and `own_writes` serve its reads.
//! 2. `running` orders the commits of one id, and `id_requests` takes that id from the coordinator. `admission` orders a
//!    commit against those of other ids.
//! 3. `queue` groups concurrent commits, and `batch` takes each group through the steps.
//! 4. `check` keeps a transaction that has read serializable. `priority` and `liveness` keep it from starving.
//! 5. `append` writes the records of a large or replicated commit, outside any group.
//!
//! Commits may use `coordinator`, `table` and what is below those.

pub(super) mod admission;
mod append;
pub(super) mod batch;
pub(super) mod buffer;
pub(super) mod check;
mod commit;
pub(crate) mod id_requests;
mod liveness;
pub(super) mod own_writes;
pub(crate) mod priority;
pub(super) mod queue;
pub(super) mod reads;
pub(crate) mod running;

pub(super) use commit::Buffered;
