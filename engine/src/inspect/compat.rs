//! Names and paths of earlier releases.

pub use super::UndecidedReason as Doubt;
pub use super::pool::{parallel_map, pool};
pub use super::producers::truncations;
