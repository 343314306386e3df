//! Writing to a log directory while holding its lock.

mod log_manager;
mod retention;
mod stopped_log;

pub use log_manager::{LogDirRecovery, LogManager, OpenOptions, check_duplicates};
pub use stopped_log::{AddedMarkers, StoppedLog};
