//! Encodes and decodes frames: the size prefix and header around each Kafka message.

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::messages::{RequestHeader, ResponseHeader};
use kafka_protocol::protocol::{Encodable, HeaderVersion, Request};

use crate::decode::decode;
use crate::error::WireError;

/// Returns the number of bytes that follow a size prefix.
///
/// # Errors
/// The size is negative or above `max_bytes`.
pub fn frame_size(prefix: [u8; 4], max_bytes: usize) -> Result<usize, WireError> {
    let size = i32::from_be_bytes(prefix);
    usize::try_from(size)
        .ok()
        .filter(|&size| size <= max_bytes)
        .ok_or(WireError::FrameSize { size, max_bytes })
}

/// Encodes a request frame.
///
/// # Errors
/// [`WireError::Encode`].
pub fn encode_request<R: Request>(
    request: &R,
    version: i16,
    correlation_id: i32,
    client_id: &str,
) -> Result<Bytes, WireError> {
    let header = RequestHeader::default()
        .with_request_api_key(R::KEY)
        .with_request_api_version(version)
        .with_correlation_id(correlation_id)
        .with_client_id(Some(client_id.to_owned().into()));
    encode(&header, request, version)
}

/// Encodes a response frame.
///
/// # Errors
/// [`WireError::Encode`].
pub fn encode_response<M: Encodable + HeaderVersion>(
    response: &M,
    version: i16,
    correlation_id: i32,
) -> Result<Bytes, WireError> {
    encode(&ResponseHeader::default().with_correlation_id(correlation_id), response, version)
}

/// Decodes the response to a request of type `R`.
///
/// # Errors
/// Those of [`decode`], and [`WireError::CorrelationId`].
pub fn decode_response<R: Request>(
    mut frame: Bytes,
    version: i16,
    correlation_id: i32,
    max_fields: usize,
) -> Result<R::Response, WireError> {
    let header: ResponseHeader = decode(&mut frame, R::Response::header_version(version), max_fields)?;
    if header.correlation_id != correlation_id {
        return Err(WireError::CorrelationId { expected: correlation_id, found: header.correlation_id });
    }
    decode(&mut frame, version, max_fields)
}

fn encode<M: Encodable + HeaderVersion>(
    header: &impl Encodable,
    message: &M,
    version: i16,
) -> Result<Bytes, WireError> {
    let write = || -> Result<_, Box<dyn std::error::Error>> {
        let header_version = M::header_version(version);
        let size = header.compute_size(header_version)? + message.compute_size(version)?;
        let prefix = i32::try_from(size)?;
        let mut frame = BytesMut::with_capacity(4 + size);
        frame.put_i32(prefix);
        header.encode(&mut frame, header_version)?;
        message.encode(&mut frame, version)?;
        Ok(frame.freeze())
    };
    write().map_err(|error| WireError::Encode(error.to_string()))
}
