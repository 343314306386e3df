//! Writing to a log directory while holding its lock.
//!
//! Start with `locked` for the steps of an open, `log_manager` for its result, and `opening` for the opens of the commands.
//! They use `claim` to decide about its owner, `admission` about each log,
//! `offset_checkpoints` for the checkpoint files, `reopen` after a failure, `reserve` and `shortage` for a full disk, `deletion` and `directories` to
//! delete data, `inactive` to recover the logs that are not served, and `close` to shut down. `stopped_log` is
//! separate: it appends markers to one log of a stopped broker.

mod admission;
mod bulk_creation;
mod claim;
mod close;
mod deletion;
mod directories;
mod inactive;
mod locked;
mod log_manager;
mod offset_checkpoints;
mod opening;
mod reopen;
pub(crate) mod reserve;
pub(crate) mod shortage;
mod stopped_log;

pub(crate) use admission::{Admission, OpenPlan};
pub(crate) use claim::{Claim, StoreRole};
pub(crate) use directories::{
    create_directory, discard_partition, refuse_foreign_directory, remove_tree, sync_parent,
};
pub use locked::LockedDirectory;
pub use log_manager::{LogDirRecovery, LogManager, OpenOptions};
pub(crate) use opening::take_over;
pub use opening::{open_for_recovery, open_like_kafka};
pub use stopped_log::{AddedMarkers, StoppedLog};
