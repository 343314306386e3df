//! Names and paths of earlier releases.

pub use super::ConfigError as ConfigFault;
