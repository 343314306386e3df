//! Paths of earlier releases.

pub use crate::durability as sync;
