//! Read-only diagnosis of log directories.

mod pool;
pub mod verify;
