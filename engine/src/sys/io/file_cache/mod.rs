//! A storage that keeps a bounded number of files open, so that a process can have more segments than descriptors.
//!
//! `storage` is the interface, `handle` the files that it returns, and `pool` closes and reopens their descriptors.

mod handle;
mod pool;
mod sharing;
mod storage;

pub use storage::FileCache;
