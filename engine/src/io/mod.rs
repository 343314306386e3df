//! Files, behind the one small interface that everything above reads through.
//!
//! [`Storage`] lists a folder, opens and changes files; [`StorageFile`] reads at a position or gives the whole file as a
//! [`Region`]; [`WritableFile`] also writes, and shares what is written without a copy. [`FileSystem`] is the real one,
//! [`MemoryStorage`] a double with faults on demand, [`CrashStorage`] one that loses what was not synced, and [`Overlay`] keeps the changes of another one in memory. This
//! module knows nothing of Kafka and returns plain [`std::io::Error`]s: callers add what they were doing.
//!
//! A region may be held for any time, also while its file is renamed, removed or written to behind it. So no file of
//! which a region was given out is ever made shorter than that: whoever has to cut one puts a copy of its start
//! ([`Storage::copy_start`]) in its place. [`WritableFile::set_len`] refuses anything else.

pub(crate) mod crash;
mod direct;
mod file_system;
mod identity;
pub(crate) mod memory;
mod overlay;
mod preserving;
mod region;
mod storage;

#[doc(hidden)]
pub use crash::{CrashFault, CrashStorage, Sabotage};
pub use direct::DirectFile;
pub use file_system::FileSystem;
pub(crate) use identity::FileChanged;
pub use identity::FileId;
#[doc(hidden)]
pub use memory::{Fault, MemoryStorage, Operation};
pub use overlay::Overlay;
pub use preserving::PreservingFileSystem;
pub use region::Region;
pub use storage::{Entry, EntryKind, FileLock, Storage, StorageFile, WritableFile};
#[doc(hidden)]
pub use storage::{ReplaceFault, read_full_at, read_small, remove_if_there, replace_file};

pub use crate::machine::residency::Cache;
