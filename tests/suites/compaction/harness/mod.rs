//! Log writers and inspection helpers shared by the compaction tests.

pub(crate) mod log_dir;
pub(crate) mod notation;
pub(crate) mod random_log;
pub(crate) mod transaction_log;
