//! Writing to a log directory while holding its lock.
//!
//! Start with `log_manager`. It uses `offset_checkpoints` for the checkpoint files, `retention` and `directories` to
//! delete data, `inactive` to recover the logs that are not served, and `close` to shut down. `stopped_log` is
//! separate: it appends markers to one log of a stopped broker.

mod close;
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
