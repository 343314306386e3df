//! Names and paths of earlier releases.

pub use crate::durability as sync;
