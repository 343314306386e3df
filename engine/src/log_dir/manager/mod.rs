//! Writing to a log directory while holding its lock.

mod directories;
mod inactive;
mod log_manager;
mod offset_checkpoints;
mod retention;
mod stopped_log;

pub(crate) use directories::{
    create_directory, discard_partition, refuse_foreign_directory, remove_tree, sync_parent,
};
pub use log_manager::{LogDirRecovery, LogManager, OpenOptions, check_duplicates};
pub use stopped_log::{AddedMarkers, StoppedLog};
