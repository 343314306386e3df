//! Writing to a log directory while holding its lock.
//!
//! Start with `log_manager`, and `opening` for the calls that open a directory. They use `claim` to decide about its owner, `admission` about each log,
//! `offset_checkpoints` for the checkpoint files, `reopen` after a failure, `reserve` and `shortage` for a full disk, `retention` and `directories` to
//! delete data, `inactive` to recover the logs that are not served, and `close` to shut down. `stopped_log` is
//! separate: it appends markers to one log of a stopped broker.

mod admission;
mod claim;
mod close;
mod directories;
mod inactive;
mod log_manager;
mod offset_checkpoints;
mod opening;
mod reopen;
pub(crate) mod reserve;
mod retention;
pub(crate) mod shortage;
mod stopped_log;

pub(crate) use admission::{Admission, OpenPlan};
pub(crate) use claim::{Claim, StoreRole};
pub(crate) use directories::{
    create_directory, discard_partition, refuse_foreign_directory, remove_tree, sync_parent,
};
pub use log_manager::{LogDirRecovery, LogManager, OpenOptions, check_duplicates};
pub use opening::open_for_recovery;
pub(crate) use opening::take_over;
pub use stopped_log::{AddedMarkers, StoppedLog};
