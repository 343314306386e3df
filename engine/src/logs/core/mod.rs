//! [`LogsCore`] keeps the logs of an open directory in shape. It has the scheduler, group commit, the cleaner, the jobs that every
//! log needs, and the close. Its *owner* is a [`Logs`](crate::Logs) or a [`Store`](crate::Store).
//!
//! One scheduler runs the jobs of both. The owner's job type has a variant for the core's [`CoreJob`], and the owner's runner
//! passes those to [`LogsCore::run`]. So the core never asks who its owner is, and has only two hooks:
//!
//! | hook | the owner | set by |
//! |---|---|---|
//! | a log has changed or failed | gets its `Follow` job, which calls [`LogsCore::schedule_upkeep`] if the log is healthy | [`LogsCore::listen`] |
//! | a compaction pass is about to start | says which tombstones to keep | [`LogsCore::start`] |
//!
//! Nothing runs while no log changes and no deadline passes.
//!
//! Read `core` for the parts, `job` for the list of jobs, `settings` for their policies, `upkeep` and `recovery_checkpoints` for their work, and `close` for
//! the end. `garbage` frees large values.

mod close;
mod core;
mod garbage;
mod job;
mod recovery_checkpoints;
mod settings;
mod upkeep;

pub(crate) use core::{LogsCore, STARTUP_DELAY};
pub(crate) use job::{CoreJob, JobResult};
pub(crate) use settings::CoreSettings;
pub(crate) use upkeep::may_compact_early;
