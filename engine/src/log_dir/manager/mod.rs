//! Writing to a log directory while holding its lock.

pub(super) mod log_manager;
mod retention;
pub(super) mod stopped_log;
