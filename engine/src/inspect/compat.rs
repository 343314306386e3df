//! Names and paths of earlier releases.

pub use super::UndecidedReason as Doubt;
pub use super::truncations::truncations;
pub use crate::pool::{parallel_map, pool};
