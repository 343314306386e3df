//! Names and paths of earlier releases.

pub use super::IndexError as IndexFault;
pub use super::live::{IndexRefusal, LiveOffsetIndex, LiveTimeIndex};
