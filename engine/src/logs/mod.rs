//! [`Logs`], the handle of a directory of bare logs. It is a [`LogManager`](crate::log_dir::LogManager) whose
//! [upkeep](crate::upkeep) runs on a [scheduler](crate::scheduler), as a store's does.
//!
//! Read `logs` for the calls, `options` for the open, and `jobs` for the background work.

pub(crate) mod core;
mod full_disk;
mod jobs;
mod logs;
mod options;

pub use logs::Logs;
pub use options::LogsOptions;
