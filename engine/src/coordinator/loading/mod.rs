//! Elections: partition loads, and the requests held while they run.

mod held;
mod load;
mod metrics;
mod partition;
mod state_manager;

pub use held::HeldRequest;
pub use load::PartitionLoad;
pub use metrics::{Durations, OpenWindow, Windows};
pub use partition::{Election, StateManagerConfig};
pub use state_manager::TransactionStateManager;

// `held` imports these through its parent so that the loom test can substitute them.
use super::services::{catch_panic, has_passed};
use super::{shard::Shard, state_machine::CoordinatorError};
use crossbeam::channel::bounded;
use parking_lot::Mutex;
