//! Storage implementations: the file system, the file cache, the overlay and the simulated disks.

mod crash_storage;
mod file_cache;
mod overlay;
mod writable_file;
