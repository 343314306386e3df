//! Bounded decoding of Kafka protocol messages, and a blocking client connection.
//!
//! A frame is a big-endian 32-bit size, a header and a message. The encoders write the size. The decoders take the
//! bytes after it.
//!
//! The layers are [`decode()`], the functions for frames, and [`Connection`]. On top of those, [`Client`] and
//! [`Producer`] serve tests and benchmarks.

mod client;
mod decode;
mod error;
mod frame;
mod producer;
mod routing;

pub use client::{ClientError, Connection, connect_tcp};
pub use decode::decode;
pub use error::WireError;
pub use frame::{decode_response, encode_request, encode_response, frame_size};
pub use producer::{Producer, Protocol};
pub use routing::{Client, RequestError};
