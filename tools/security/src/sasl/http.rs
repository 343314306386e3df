//! A minimal HTTP client for token endpoints. It sends one POST per connection, over the same sockets and TLS rules as
//! the connections to brokers.
//!
//! `ureq-proto` does the framing, but no I/O. Its `Call` is the state of one request, and `proceed` moves it to the
//! next state: sending the head, sending the body, receiving the head, and receiving the body.

use std::env;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::{AlertDescription, StreamOwned};
use ureq_proto::BodyMode;
use ureq_proto::client::state::{RecvBody, RecvResponse};
use ureq_proto::client::{Call, RecvResponseResult, SendRequestResult};
use ureq_proto::http::{Request, Uri};

use super::proxy::Proxy;
use crate::cancel::Cancel;
use crate::error::LoginError;
use crate::properties::Properties;
use crate::socket::Socket;
use crate::tls::{Peer, Tls, explain};

const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Limits a response that arrives so slowly that it never ends, but is never silent for long enough to time out.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(60);
const BUFFER_BYTES: usize = 16 << 10;

/// An HTTP or HTTPS endpoint, and the route to it.
pub(super) struct Server {
    url: Uri,
    host: String,
    port: u16,
    tls: Option<Tls>,
    proxy: Option<Proxy>,
    /// The name of the server and of its truststore's setting, for TLS errors.
    peer: Peer,
    timeout: Duration,
}

pub(super) struct Response {
    pub(super) status: u16,
    pub(super) body: Vec<u8>,
}

impl Server {
    /// Parses the URL, and takes the TLS settings from `tls` if it needs them. With `uses_proxy`, the environment may
    /// name a proxy.
    pub(super) fn new(
        url: &str,
        tls: &mut Properties,
        peer: Peer,
        timeout: Duration,
        uses_proxy: bool,
    ) -> Result<Self, String> {
        const FORM: &str = "write it like https://login.example.com/token";
        let url: Uri = url.parse().map_err(|_| FORM)?;
        let authority = url.authority().filter(|authority| !authority.as_str().contains('@')).ok_or(FORM)?;
        let (tls, default_port) = match url.scheme_str() {
            Some("https") => (Some(Tls::new(tls, peer)?), 443),
            Some("http") => (None, 80),
            _ => return Err(FORM.to_owned()),
        };

        let has_port = authority.as_str() != authority.host();
        let port = if has_port { authority.port_u16().ok_or(FORM)? } else { default_port };
        let host = authority.host().trim_matches(['[', ']']).to_owned();
        let proxy = match uses_proxy {
            true => Proxy::for_host(&host, tls.is_some(), &|name| env::var(name).ok())?,
            false => None,
        };
        Ok(Self { url, host, port, tls, proxy, peer, timeout })
    }

    /// The host and port, which may be shown. The URL's path and query may hold a secret.
    fn address(&self) -> String {
        format!("{}:{}", self.url.host().unwrap_or_default(), self.port)
    }

    /// The address and any proxy, for messages.
    pub(super) fn route(&self) -> String {
        match &self.proxy {
            Some(proxy) => format!("{} through the proxy in {}", self.address(), proxy.variable),
            None => self.address(),
        }
    }

    pub(super) fn post_form(
        &self,
        authorization: Option<&str>,
        form: &str,
        cancel: &Cancel,
    ) -> Result<Response, LoginError> {
        let (request, call) = self.encode(authorization, form).ok_or_else(|| {
            LoginError::Fatal("cannot write the request; check the URL and the credentials".to_owned())
        })?;

        let socket = self.connect(cancel)?;
        let response = match &self.tls {
            None => exchange(socket, &request, call),
            Some(tls) => {
                let connection = tls.connect(&self.host).map_err(LoginError::Fatal)?;
                exchange(StreamOwned::new(connection, socket), &request, call)
            }
        };

        response.map_err(|error| match error.downcast::<rustls::Error>() {
            Ok(rustls::Error::InvalidMessage(_)) => {
                LoginError::Fatal("it does not speak TLS; check the URL's scheme and port".to_owned())
            }
            Ok(error @ rustls::Error::AlertReceived(AlertDescription::InternalError)) => {
                LoginError::Retriable(format!("TLS failed: {error}; try again later"))
            }
            Ok(error) => {
                let client_identity = None;
                LoginError::Fatal(format!("TLS failed: {}", explain(&error, self.peer, client_identity)))
            }
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                LoginError::Fatal(format!("{error}; check the URL's scheme and port"))
            }
            Err(error) => LoginError::Retriable(error.to_string()),
        })
    }

    /// Returns the bytes of the request, and the parser of its response.
    pub(super) fn encode(
        &self,
        authorization: Option<&str>,
        form: &str,
    ) -> Option<(Vec<u8>, Call<RecvResponse>)> {
        let mut request = Request::post(&self.url)
            .header("accept", "application/json")
            .header("connection", "close")
            .header("content-type", "application/x-www-form-urlencoded")
            .header("content-length", form.len())
            .header("user-agent", concat!("redrive/", env!("CARGO_PKG_VERSION")));
        if let Some(authorization) = authorization {
            request = request.header("authorization", authorization);
        }

        // Only a plain HTTP request is addressed to the proxy. With TLS, it goes through a tunnel to the endpoint,
        // which must not get the proxy's password.
        let proxy = self.proxy.as_ref().filter(|_| self.tls.is_none());
        if let Some(authorization) = proxy.and_then(|proxy| proxy.authorization.as_deref()) {
            request = request.header("proxy-authorization", authorization);
        }

        let mut call = Call::new(request.body(()).ok()?).ok()?;
        call.absolute_form(proxy.is_some());
        let mut call = call.proceed();
        let mut bytes = vec![0; 4 * BUFFER_BYTES];
        let head_len = call.write(&mut bytes).ok()?;
        bytes.truncate(head_len);

        let SendRequestResult::SendBody(mut call) = call.proceed().ok()?? else { return None };
        bytes.extend_from_slice(form.as_bytes());
        call.consume_direct_write(form.len()).ok()?;
        Some((bytes, call.proceed()?))
    }

    /// Connects to the server, or to its proxy. For HTTPS, it also asks the proxy for a tunnel.
    fn connect(&self, cancel: &Cancel) -> Result<Socket, LoginError> {
        let Some(proxy) = &self.proxy else { return self.connect_to(&self.host, self.port, cancel) };
        // A failed lookup is no error here, because only the proxy may be able to resolve the name.
        refuse_metadata(&resolve(&self.host, self.port).unwrap_or_default())?;
        let mut socket = self.connect_to(&proxy.host, proxy.port, cancel)?;
        if self.tls.is_some() {
            self.open_tunnel(&mut socket, proxy)?;
        }
        Ok(socket)
    }

    fn open_tunnel(&self, socket: &mut Socket, proxy: &Proxy) -> Result<(), LoginError> {
        let (request, call) = self
            .encode_tunnel(proxy)
            .ok_or_else(|| LoginError::Fatal("cannot write the request; check the proxy's URL".to_owned()))?;
        let response = exchange(socket, &request, call).map_err(|error| match error.kind() {
            ErrorKind::InvalidData => LoginError::Fatal(format!("{error}; check the proxy's URL")),
            _ => LoginError::Retriable(error.to_string()),
        })?;
        let answer = format!("the proxy answered HTTP {}", response.status);
        match response.status {
            200..300 => Ok(()),
            408 | 429 | 500.. => Err(LoginError::Retriable(format!("{answer}; try again later"))),
            _ => Err(LoginError::Fatal(format!("{answer}; check its user and password, or set no_proxy"))),
        }
    }

    /// Returns the bytes of a CONNECT request, and the parser of its response.
    fn encode_tunnel(&self, proxy: &Proxy) -> Option<(Vec<u8>, Call<RecvResponse>)> {
        let mut request = Request::connect(self.address()).header("host", self.address());
        if let Some(authorization) = &proxy.authorization {
            request = request.header("proxy-authorization", authorization);
        }
        let mut call = Call::new(request.body(()).ok()?).ok()?.proceed();
        let mut bytes = vec![0; BUFFER_BYTES];
        let len = call.write(&mut bytes).ok()?;
        bytes.truncate(len);
        let SendRequestResult::RecvResponse(call) = call.proceed().ok()?? else { return None };
        Some((bytes, call))
    }

    fn connect_to(&self, host: &str, port: u16, cancel: &Cancel) -> Result<Socket, LoginError> {
        let suspect = if self.proxy.is_some() { "the proxy's URL" } else { "the URL (no proxy is used)" };
        let unreachable =
            |error: io::Error| LoginError::Retriable(format!("cannot connect: {error}; check {suspect}"));
        // The name is resolved once, so that the addresses that are checked are those that are used.
        let addresses = resolve(host, port).map_err(unreachable)?;
        refuse_metadata(&addresses)?;

        // Use the first address that accepts the connection, or else report the error of the last one.
        let mut last_error: io::Error = ErrorKind::AddrNotAvailable.into();
        for address in addresses {
            match Socket::connect(&address.to_string(), self.timeout, cancel.clone(), Arc::default()) {
                Ok(socket) => return Ok(socket),
                Err(error) => last_error = error,
            }
        }
        Err(unreachable(last_error))
    }
}

fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    Ok((host, port).to_socket_addrs()?.collect())
}

fn refuse_metadata(addresses: &[SocketAddr]) -> Result<(), LoginError> {
    if addresses.iter().any(|address| is_metadata_address(address.ip())) {
        return Err(LoginError::Fatal(
            "redrive never contacts an instance or container metadata address; pass --token-command with a \
             command that prints the token"
                .to_owned(),
        ));
    }
    Ok(())
}

/// Whether a cloud serves the credentials of instances or containers at this address. Most clouds use a link-local
/// address.
fn is_metadata_address(address: IpAddr) -> bool {
    const ALIBABA: Ipv4Addr = Ipv4Addr::new(100, 100, 100, 200);
    match address.to_canonical() {
        IpAddr::V4(address) => address.is_link_local() || address == ALIBABA,
        IpAddr::V6(address) => {
            let is_amazon_or_google = matches!(address.segments(), [0xfd00, 0xec2, ..] | [0xfd20, 0xce, ..]);
            address.is_unicast_link_local() || is_amazon_or_google
        }
    }
}

/// Sends an encoded request, and reads its response.
pub(super) fn exchange(
    mut stream: impl Read + Write,
    request: &[u8],
    mut call: Call<RecvResponse>,
) -> io::Result<Response> {
    stream.write_all(request)?;
    stream.flush()?;
    let mut input = Input { stream, unparsed: Vec::new(), received: 0, started: Instant::now() };

    let status = read_status(&mut call, &mut input)?;
    let body = match call.proceed() {
        Some(RecvResponseResult::RecvBody(call)) => read_body(call, &mut input)?,
        _ => Vec::new(),
    };
    Ok(Response { status, body })
}

/// Reads the head of a response, and returns its status code.
fn read_status(call: &mut Call<RecvResponse>, input: &mut Input<impl Read>) -> io::Result<u16> {
    let allows_partial_redirect = false;
    loop {
        let (used, head) = call.try_response(&input.unparsed, allows_partial_redirect).map_err(malformed)?;
        input.unparsed.drain(..used);
        if let Some(head) = head {
            return Ok(head.status().as_u16());
        }
        if used > 0 {
            continue;
        }

        let has_more = input.read_more()?;
        if !has_more {
            return Err(truncated());
        }
    }
}

fn read_body(mut call: Call<RecvBody>, input: &mut Input<impl Read>) -> io::Result<Vec<u8>> {
    // A body that has neither a length nor chunks ends when the server closes the connection.
    let ends_with_stream = matches!(call.body_mode(), BodyMode::CloseDelimited);
    let mut body = Vec::new();
    let mut buffer = vec![0; BUFFER_BYTES];
    while ends_with_stream || !call.can_proceed() {
        let (used, produced) = call.read(&input.unparsed, &mut buffer).map_err(malformed)?;
        input.unparsed.drain(..used);
        body.extend_from_slice(&buffer[..produced]);
        if used > 0 {
            continue;
        }

        let has_more = input.read_more()?;
        if !has_more {
            // Some servers close right after the last chunk, without the final empty line. The body is still complete.
            let is_complete = ends_with_stream || call.is_ended_chunked();
            return if is_complete { Ok(body) } else { Err(truncated()) };
        }
    }
    Ok(body)
}

/// Drops the parser's own message, because it could quote the response, which may contain a secret.
fn malformed(_: ureq_proto::Error) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "the response is not HTTP")
}

fn truncated() -> io::Error {
    io::Error::other("it closed the connection before the end of the response")
}

/// The bytes of a response, read within limits on their size and time.
struct Input<S> {
    stream: S,
    unparsed: Vec<u8>,
    received: usize,
    started: Instant,
}

impl<S: Read> Input<S> {
    /// Returns false at the end of the stream.
    fn read_more(&mut self) -> io::Result<bool> {
        if self.received > RESPONSE_BYTES_MAX {
            return Err(io::Error::new(ErrorKind::InvalidData, "the response is larger than 1 MiB"));
        }
        if self.started.elapsed() > RESPONSE_TIME_MAX {
            return Err(io::Error::other("the response took over a minute"));
        }
        let mut buffer = [0; BUFFER_BYTES];
        let len = match self.stream.read(&mut buffer) {
            // Many servers close without a TLS alert. A truncated body is not valid JSON, so it is noticed.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => 0,
            result => result?,
        };
        self.unparsed.extend_from_slice(&buffer[..len]);
        self.received += len;
        Ok(len > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only the predicate is tested, so that not even a broken check can make a test connect.
    #[test]
    fn metadata_addresses_are_told_from_others() {
        let is_metadata = |text: &str| is_metadata_address(text.parse().unwrap());
        for address in [
            "169.254.169.254",
            "169.254.170.2",
            "::ffff:169.254.170.23",
            "fd00:ec2::254",
            "fd20:ce::254",
            "fe80::1",
        ] {
            assert!(is_metadata(address), "{address}");
        }
        for address in ["127.0.0.1", "::1", "10.0.0.1", "169.253.0.1", "fd00:1::1"] {
            assert!(!is_metadata(address), "{address}");
        }
    }
}
