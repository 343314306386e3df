//! Reference models: simple implementations that the engine's results are compared with.

pub mod compaction;
pub mod partition;
pub mod producer_state;
