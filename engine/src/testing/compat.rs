//! Names and paths of earlier releases.

pub use crate::io::crash::Sabotage;
