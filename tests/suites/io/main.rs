//! Storage implementations: the file system, the file cache, the overlay and the simulated disks.

mod crash_storage;
mod file_cache;
mod overlay;
#[path = "../replay/weighted.rs"]
mod weighted;
mod writable_file;
