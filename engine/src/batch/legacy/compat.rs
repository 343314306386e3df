//! Names and paths of earlier releases.

pub use super::LegacyError as LegacyFault;
