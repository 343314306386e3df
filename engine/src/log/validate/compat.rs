//! Names and paths of earlier releases.

pub use super::follower::{FollowerAppend, FollowerScan, StoredBatch};
pub use super::leader::{LeaderAppend, LogValidator, ValidatedBatch};
