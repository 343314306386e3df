//! Storage implementations: the file system, the file cache, the overlay and the simulated disks.

mod crash_storage;
mod file_cache;
mod open_hook;
mod overlay;
mod writable_file;

pub(crate) use open_hook::with_open_hook;
