//! Read-only inspection of log directories.

mod file_system;
mod nodes;
mod verify;
