//! Elections: partition loads, the indexes that shorten them, and the requests held while they run.
//!
//! A load [replays](mod@crate::replay) the partition's log into a map, from which a [shard](crate::coordinator::shard)
//! then serves requests. A request that arrives during the load can be *held*, which means that it waits for the load.
//! A partition that cannot be served is *refused*, and its requests fail with CoordinatorNotAvailable.
//!
//! A log is *followed* if its map, there called its index, is kept current in the background, whether or not this
//! broker leads it.
//!
//! `state_manager.rs` receives the elections, and `election.rs` has each partition's state. `partition_load.rs` runs a
//! load, whose result is in `loaded_log.rs`, while `held.rs` keeps the requests waiting.
//!
//! `followed_log.rs` keeps an index ready before the election. `checkpointing.rs` saves it, and `schedule.rs` and
//! `id_offsets.rs` decide when.

mod checkpointing;
mod election;
mod followed_log;
mod held;
mod id_offsets;
mod loaded_log;
mod metrics;
mod partition_load;
mod schedule;
mod state_manager;

pub use election::{Election, StateManagerConfig};
pub(crate) use followed_log::{Attempt, FollowedLog, StandbyTask};
pub use followed_log::{StandbyConfig, StandbyStatus};
pub use held::HeldRequest;
pub use metrics::{Durations, OpenWindow, Windows};
pub use partition_load::PartitionLoad;
pub use state_manager::TransactionStateManager;

// `held` imports these through its parent so that the loom test can substitute them.
use super::services::{catch_panic, has_passed};
use super::{shard::Shard, state_machine::CoordinatorError};
use crate::sys::machine::sync::Mutex;
use crossbeam::channel::bounded;
