//! Test doubles for code that embeds this crate.
//!
//! [`MemoryStorage`] is an in-memory file system with fault injection. [`CrashStorage`] also models the page cache, and
//! loses unsynced data in a simulated power failure. [`ManualClock`] controls a coordinator's time.
//!
//! ```
//! use redrive::{io::Storage, testing::CrashStorage};
//!
//! let storage = CrashStorage::new(1);
//! let file = storage.create_file("/data".as_ref())?;
//! file.write_at(0, b"durable")?;
//! file.sync_data()?;
//! storage.sync_directory("/".as_ref())?;
//! storage.power_loss(2);
//! assert_eq!(storage.content("/data").unwrap(), b"durable");
//! # Ok::<(), std::io::Error>(())
//! ```

pub use crate::sys::clock::ManualClock;
pub use crate::sys::io::crash::{CrashFault, CrashStorage};
pub use crate::sys::io::memory::{Fault, MemoryStorage, Operation};
