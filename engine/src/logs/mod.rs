//! [`Logs`], the handle of a directory of bare logs, and the [`core`] that it shares with a store.
//!
//! Read `logs` for the calls, `options` for the open, and `core` for the background work. `upkeep` has what bare logs add to that
//! work, and `full_disk` their way out of a full disk.

// This layer may use `compaction` and those below it.
pub(crate) mod core;
mod full_disk;
mod logs;
mod options;
mod policies;
mod upkeep;

pub use logs::Logs;
pub use options::{LogsOptions, recover_logs};
