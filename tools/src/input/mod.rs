//! Input shared by the commands: paths, option values and log loading.
//!
//! `paths` turns arguments into directories. `load` replays a coordinator's topic from them, `partition` opens a single log, and
//! `coverage` says what either did not see. `log_dir` opens a directory for any other use.

pub(crate) mod clock;
pub(crate) mod coordinator;
pub(crate) mod coverage;
pub(crate) mod inactive;
pub(crate) mod journal;
pub(crate) mod load;
pub(crate) mod log_dir;
pub(crate) mod manifest;
pub(crate) mod memory_flags;
pub(crate) mod partition;
pub(crate) mod paths;
pub(crate) mod preflight;
pub(crate) mod resume;
mod segment;
pub(crate) mod values;
pub(crate) mod view;
