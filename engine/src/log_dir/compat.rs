//! Paths of earlier releases.

pub use super::files as checkpoint;
pub use super::files::layout;
