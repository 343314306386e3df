//! The coordinator of classic consumer groups, on the store's [`GroupPartition`](redrive::store::GroupPartition).
//!
//! A group is stored when it gets an assignment, when a static member is replaced, and when it becomes empty. Members
//! learn of such a change only once its record is replicated, so a new leader knows the latest assignment's generation
//! and members. A commit is checked and appended under the same lock as those records. A stale member's commit is
//! therefore either refused, or in the log before the next owner of its partitions asks for their offsets (KIP-447).
//!
//! Read `group`, the rebalance protocol, and then `coordinator`, which loads the groups and routes requests to them.

mod coordinator;
mod error;
mod group;
mod member;
mod options;

pub(crate) use coordinator::{Coordinator, Waiting};
pub(crate) use error::group_error;
pub(crate) use group::Group;
pub(crate) use member::{Client, Identity};
pub(crate) use options::Options;
