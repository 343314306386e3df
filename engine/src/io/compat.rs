//! Names and paths of earlier releases.

pub use super::crash::{CrashFault, CrashStorage, Sabotage};
pub use super::memory::{Fault, MemoryStorage, Operation};
pub use super::storage::{
    ReplaceError as ReplaceFault, read_full_at, read_small, remove_if_there, replace_file,
};
