//! The file interface that all other modules use.
//!
//! [`Storage`] lists directories and opens files. [`StorageFile`] offers positioned reads and memory mapping, and
//! [`WritableFile`] adds writes and zero-copy reads of written bytes. [`FileSystem`] is the real implementation,
//! [`FileCache`] bounds the descriptors of another storage, and the test doubles are in [`testing`](crate::testing).
//! This module knows nothing about Kafka and returns plain [`std::io::Error`]s, to which callers add context.
//!
//! A [`Region`] stays valid and unchanged while its file is renamed, removed or appended to. A write or truncation
//! that would change it fails, on any handle in the process. To truncate such a file, replace it with a copy of its
//! prefix ([`Storage::copy_start`]). As with any memory mapping, this cannot cover writers that bypass this module:
//! if one truncates a mapped file, reading the region raises SIGBUS.
//!
//! [`Region::send_to`] passes a region's bytes to a socket without copying them.

mod changes;
pub(crate) mod crash;
mod direct;
pub(crate) mod failed_syncs;
mod file_cache;
mod file_lock;
mod file_system;
mod freeing;
mod identity;
pub(crate) mod memory;
pub(crate) mod overlay;
mod pacer;
mod preserving;
mod region;
pub(crate) mod storage;

pub(crate) use changes::Changes;
pub use direct::DirectFile;
pub(crate) use failed_syncs::SYNC_FAILED;
pub use file_cache::FileCache;
pub(crate) use file_lock::recovery_name;
pub use file_system::FileSystem;
pub(crate) use freeing::Freeing;
pub(crate) use identity::FileChanged;
pub use identity::FileId;
pub(crate) use overlay::Overlay;
pub(crate) use pacer::{Pacer, note_appended, note_commit};
pub use preserving::PreservingFileSystem;
pub use region::{FileRange, Region};
pub use storage::{DeletedFile, Entry, EntryKind, FileLock, Storage, StorageFile, WritableFile};
pub(crate) use storage::{clone_error, forward, without_errno};

pub use crate::sys::machine::residency::Cache;
