//! Profiles and instruction counts of the hot paths.
//!
//! `paths` and `store_paths` define the workloads, and `section` marks the part of each that is measured. `flamegraph` runs a workload
//! under perf, and `gate` under callgrind.

pub mod flamegraph;
pub mod gate;
mod paths;
mod section;
mod store_paths;

pub use paths::HotPath;
