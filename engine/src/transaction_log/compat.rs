//! Names and paths of earlier releases.

pub use super::partitioner::java_string_hash;
pub use super::value::status_code;
pub use super::{EncodeError as EncodeFault, KeyError as KeyFault, ValueError as ValueFault};
