//! Profiles and instruction counts of the hot paths.

pub mod flamegraph;
pub mod gate;
mod paths;
mod section;

pub use paths::HotPath;
