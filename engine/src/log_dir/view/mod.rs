//! Reading a log directory without changing it.

pub(super) mod cluster;
pub(super) mod completion;
pub(super) mod log_copy;
pub(super) mod log_dir;
pub(super) mod missing_segments;
pub(super) mod pinned_log;
pub(super) mod segments;
