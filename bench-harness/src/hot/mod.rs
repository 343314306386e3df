//! Profiles and instruction counts of the hot paths.

pub mod flamegraph;
pub mod gate;
mod paths;
mod section;
mod store_paths;

pub use paths::HotPath;
