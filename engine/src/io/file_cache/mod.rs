//! A storage that keeps a bounded number of files open.

mod handle;
mod pool;
mod storage;

pub(crate) use pool::SYNC_FAILED;
pub use storage::FileCache;
