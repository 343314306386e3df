//! Names and paths of earlier releases.

pub use super::choice::LogToClean;
pub use super::types::{LivePosition, Moved};
