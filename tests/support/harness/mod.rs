//! Helpers that drive the engine, shared by several suites.

#![allow(
    missing_docs,
    clippy::new_without_default,
    reason = "the names of most test helpers say all there is to say"
)]

pub mod answers;
pub mod client;
pub mod faults;
pub mod handle;
pub mod hooked;
pub mod local_markers;
pub mod log;
pub mod replay;
pub mod stop_flag;
