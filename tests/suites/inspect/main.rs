//! Read-only inspection of log directories.

mod log_dir_held;
mod verify;
