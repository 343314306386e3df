//! The crate's error type, with variants grouped by how the caller can recover.
//!
//! The codecs return small errors of their own. [`Error`] adds the path, offset and byte position. Every error of the API's
//! main calls also converts to [`std::io::Error`].

mod corruption;
mod error;
mod io_error;
pub(crate) mod kafka;

pub use corruption::{BrokerView, Corruption, Reason};
pub(crate) use error::panic_message;
pub use error::{Error, MissingRecords};
pub use kafka::{error_code, error_code_for};
