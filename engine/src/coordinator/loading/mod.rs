//! Elections: partition loads, the indexes that shorten them, and the requests held while they run.

mod followed;
mod held;
mod load;
mod loaded_log;
mod metrics;
mod partition;
mod schedule;
mod state_manager;

pub(super) use followed::{FollowedLog, Task};
pub use followed::{StandbyConfig, StandbyStatus};
pub use held::HeldRequest;
pub use load::PartitionLoad;
pub(super) use loaded_log::LoadedLog;
pub use metrics::{Durations, OpenWindow, Windows};
pub use partition::{Election, StateManagerConfig};
pub use state_manager::TransactionStateManager;

// `held` imports these through its parent so that the loom test can substitute them.
use super::services::{catch_panic, has_passed};
use super::{shard::Shard, state_machine::CoordinatorError};
use crossbeam::channel::bounded;
use parking_lot::Mutex;
