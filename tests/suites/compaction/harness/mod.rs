//! Log writers and inspection helpers shared by the compaction tests.
//!
//! Read `notation` first: most tests describe their logs in it, as in `"n a; n b |"`.

pub(crate) mod log_dir;
pub(crate) mod notation;
pub(crate) mod random_log;
pub(crate) mod transaction_log;

use std::ops::ControlFlow;

/// `delete.retention.ms` of the test logs: how long tombstones and spent markers stay after the pass that finds them.
pub(crate) const DELETE_RETENTION_MS: i64 = 50_000;

// How the previous process ended, for `state`.
pub(crate) const CLEAN_SHUTDOWN: bool = true;
pub(crate) const UNCLEAN_SHUTDOWN: bool = false;

/// A throttle that neither delays nor cancels a pass.
pub(crate) fn unthrottled(_bytes: u64) -> ControlFlow<()> {
    ControlFlow::Continue(())
}
