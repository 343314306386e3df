//! A blocking connection to one broker, which negotiates API versions and bounds the size of responses.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::BytesMut;
use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::messages::{ApiKey, ApiVersionsRequest};
use kafka_protocol::protocol::Request;

use crate::error::WireError;
use crate::frame::{decode_response, encode_request, frame_size};

/// This limit is above the largest batch that a broker accepts by default (`socket.request.max.bytes`).
const RESPONSE_BYTES_MAX: usize = 128 << 20;
/// This limit fits a full frame of ListTransactions, or the Metadata of a million partitions with three replicas. The
/// decoder also limits each array to the bytes received, so a small response cannot reserve this much.
const RESPONSE_FIELDS_MAX: usize = 1 << 24;
/// The size limit for the first response. If the peer speaks another protocol, its first four bytes are taken for a
/// size, which then exceeds this limit and is refused.
const HANDSHAKE_BYTES_MAX: usize = 64 << 10;

/// A failed request. Except after `Unsupported`, the connection must be dropped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The stream failed, timed out or ended.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The request cannot be encoded, or the response is malformed or too large.
    #[error(transparent)]
    Wire(#[from] WireError),
    /// Client and broker have no version of this API in common.
    #[error("the broker supports no usable version of {0}")]
    Unsupported(String),
}

/// Sends one request at a time and waits for its response, of at most 128 MiB. Timeouts are the stream's.
#[derive(Debug)]
pub struct Connection<S = TcpStream> {
    stream: S,
    client_id: String,
    correlation_id: i32,
    /// The API versions that the broker offers. It is empty until the first response has arrived.
    versions: Vec<ApiVersion>,
    /// The buffer for responses. Its allocation is reused once the previous response is dropped.
    buffer: BytesMut,
}

impl Connection {
    /// Opens a plaintext connection. `timeout` applies to connecting, and to each read and write.
    ///
    /// # Errors
    /// As [`connect_tcp`] and [`Self::new`].
    pub fn connect(address: impl ToSocketAddrs, timeout: Duration) -> Result<Self, ClientError> {
        Self::new(connect_tcp(address, timeout)?)
    }
}

impl<S: Read + Write> Connection<S> {
    /// Asks the broker for its API versions, with the client id `redrive`.
    ///
    /// # Errors
    /// As [`Self::call_at`].
    pub fn new(stream: S) -> Result<Self, ClientError> {
        Self::with_client_id(stream, "redrive")
    }

    /// Like [`Self::new`], with another client id.
    ///
    /// # Errors
    /// As [`Self::call_at`].
    pub fn with_client_id(stream: S, client_id: &str) -> Result<Self, ClientError> {
        let client_id = client_id.to_owned();
        let mut connection =
            Self { stream, client_id, correlation_id: 0, versions: Vec::new(), buffer: BytesMut::new() };
        // Ask at version 0, because the versions that the broker supports are not known yet.
        connection.versions = connection.call_at(&ApiVersionsRequest::default(), 0)?.api_keys;
        Ok(connection)
    }

    /// The underlying stream.
    pub fn stream_mut(&mut self) -> &mut S {
        &mut self.stream
    }

    /// Returns the highest version in `wanted` that both sides support.
    ///
    /// # Errors
    /// [`ClientError::Unsupported`] if there is none.
    pub fn version<R: Request>(&self, wanted: RangeInclusive<i16>) -> Result<i16, ClientError> {
        let offered = self.versions.iter().find(|api| api.api_key == R::KEY);
        let is_offered =
            |version| offered.is_some_and(|api| (api.min_version..=api.max_version).contains(&version));
        let common = (R::VERSIONS.min..=R::VERSIONS.max)
            .rfind(|version| wanted.contains(version) && is_offered(*version));
        let name = || ApiKey::try_from(R::KEY).map_or_else(|()| R::KEY.to_string(), |key| format!("{key:?}"));
        common.ok_or_else(|| ClientError::Unsupported(name()))
    }

    /// Sends a request at the highest common version.
    ///
    /// # Errors
    /// As [`Self::version`] and [`Self::call_at`].
    pub fn call<R: Request>(&mut self, request: &R) -> Result<R::Response, ClientError> {
        self.call_at(request, self.version::<R>(0..=i16::MAX)?)
    }

    /// Sends a request at the given version. The caller checks the error codes in the response.
    ///
    /// # Errors
    /// [`ClientError::Io`], [`ClientError::Wire`].
    pub fn call_at<R: Request>(&mut self, request: &R, version: i16) -> Result<R::Response, ClientError> {
        self.correlation_id = self.correlation_id.wrapping_add(1);
        self.stream.write_all(&encode_request(request, version, self.correlation_id, &self.client_id)?)?;
        self.stream.flush()?;

        let mut prefix = [0; 4];
        self.stream.read_exact(&mut prefix)?;
        let limit = if self.versions.is_empty() { HANDSHAKE_BYTES_MAX } else { RESPONSE_BYTES_MAX };
        self.buffer.resize(frame_size(prefix, limit)?, 0);
        self.stream.read_exact(&mut self.buffer)?;
        Ok(decode_response::<R>(
            self.buffer.split().freeze(),
            version,
            self.correlation_id,
            RESPONSE_FIELDS_MAX,
        )?)
    }
}

/// Connects to the first reachable address of a host, and sets `TCP_NODELAY` and the read and write timeouts.
///
/// # Errors
/// The error of the name lookup, or of the last address that was tried.
pub fn connect_tcp(address: impl ToSocketAddrs, timeout: Duration) -> io::Result<TcpStream> {
    let mut stream = Err(ErrorKind::AddrNotAvailable.into());
    for address in address.to_socket_addrs()? {
        stream = stream.or_else(|_: io::Error| TcpStream::connect_timeout(&address, timeout));
    }
    let stream = stream?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use kafka_protocol::messages::list_transactions_response::TransactionState;
    use kafka_protocol::messages::metadata_response::{MetadataResponsePartition, MetadataResponseTopic};
    use kafka_protocol::messages::{
        ApiVersionsResponse, ListTransactionsRequest, ListTransactionsResponse, MetadataRequest,
        MetadataResponse,
    };

    use super::*;
    use crate::frame::encode_response;

    fn receive<R: Request + Default>(response: &R::Response, version: i16) -> R::Response {
        let versions = ApiVersionsResponse::default().with_api_keys(vec![ApiVersion::default()]);
        let frames =
            [encode_response(&versions, 0, 1), encode_response(response, version, 2)].map(Result::unwrap);
        let (client, mut broker) = UnixStream::pair().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| broker.write_all(&frames.concat()));
            Connection::new(client).unwrap().call_at(&R::default(), version).unwrap()
        })
    }

    #[test]
    fn the_stream_continues_directly_after_the_last_response() {
        let (client, mut broker) = UnixStream::pair().unwrap();
        broker.write_all(&encode_response(&ApiVersionsResponse::default(), 0, 1).unwrap()).unwrap();
        broker.write_all(b"token").unwrap();
        broker.shutdown(std::net::Shutdown::Write).unwrap();
        let mut connection = Connection::new(client).unwrap();

        assert_eq!(io::read_to_string(connection.stream_mut()).unwrap(), "token");
    }

    #[test]
    fn responses_of_large_clusters_are_decoded() {
        let list =
            ListTransactionsResponse::default()
                .with_transaction_states(vec![TransactionState::default(); 180_000]);
        assert!(receive::<ListTransactionsRequest>(&list, 0) == list);

        let nodes = vec![1.into(); 3];
        let partition =
            MetadataResponsePartition::default().with_replica_nodes(nodes.clone()).with_isr_nodes(nodes);
        let topic = MetadataResponseTopic::default().with_partitions(vec![partition; 80_000]);
        let metadata = MetadataResponse::default().with_topics(vec![topic]);
        assert!(receive::<MetadataRequest>(&metadata, 9) == metadata);
    }
}
