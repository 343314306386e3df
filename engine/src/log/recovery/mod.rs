//! Opens a log, and repairs what a crash has left.
//!
//! Start with `open`, and then `loader`, which has the steps. The steps use `temporary_files`, `split` and `overlap` for the
//! segment files, `first_epochs` for the leader epochs, and `producer_state` for the producers. A
//! [recovery checkpoint](super::recovery_checkpoint) lets them skip most of the active segment, and a scan takes
//! [savepoints](super::savepoints). `running_broker` is for a read-only copy of a log that is in use.

mod first_epochs;
mod loader;
mod log_state;
mod open;
mod opener;
mod overlap;
mod producer_state;
mod report;
mod running_broker;
mod split;
mod temporary_files;

pub use log_state::LogState;
pub(crate) use opener::{Action, Damage, Keeps, LogPlan, Opener, without_remedy};
pub(super) use producer_state::{rebuild_producers, remove_stray_snapshots};
pub use report::{LogRecovery, RecoveryReason, SegmentRecovery};
pub(super) use temporary_files::remove_left_over;
