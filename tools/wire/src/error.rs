//! Encoding and decoding errors.

/// A frame that cannot be encoded or decoded. After a decoding error, close the connection.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WireError {
    /// The size prefix is negative or above the limit.
    #[error("frame size {size} is not between 0 and the limit of {max_bytes} bytes")]
    FrameSize {
        /// The size that the peer announced.
        size: i32,
        /// The limit.
        max_bytes: usize,
    },
    /// The message has more fields than the limit.
    #[error("the message has more than {0} fields")]
    TooManyFields(usize),
    /// The message does not follow its schema.
    #[error("malformed message at byte {position}: {reason}")]
    Malformed {
        /// Bytes from the start of the header or message.
        position: usize,
        /// The decoder's description.
        reason: String,
    },
    /// The response belongs to another request.
    #[error("expected the response to request {expected}, but got the response to {found}")]
    CorrelationId {
        /// The request's correlation id.
        expected: i32,
        /// The response's correlation id.
        found: i32,
    },
    /// The message is too large, or sets a field that its version does not have.
    #[error("cannot encode the message: {0}")]
    Encode(String),
}
