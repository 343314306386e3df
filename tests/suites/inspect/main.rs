//! Read-only inspection of log directories.

#[path = "../common/judge.rs"]
mod judge;

mod log_dir_held;
mod verify;
