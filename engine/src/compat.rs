//! Names and paths of earlier releases.

#[doc(hidden)]
pub use crate::durability as sync;
