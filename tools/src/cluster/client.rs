//! The connections to a cluster's brokers. A connection logs in on first use, and is reopened after a failure. The
//! client keeps idle connections for reuse.

mod retry;

use std::io::{ErrorKind, Read, Write};
use std::num::NonZero;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{mem, thread};

use kafka_protocol::messages::ApiVersionsRequest;
use kafka_protocol::protocol::Request;
use parking_lot::Mutex;
use redrive::internals::lift_memory_bound;
use redrive::replay::Cancel;
use redrive_security::sasl::{Command, Opening, Sasl};
use redrive_security::socket::{CANCEL_INTERVAL, Socket, Wait};
use redrive_wire::{ClientError, Connection};
use rustls::StreamOwned;

use super::error::ClusterError;
use super::properties::Properties;
use super::tls::{Peer, Tls};

const DEFAULT_REQUEST_TIMEOUT_MS: u32 = 10_000;
const THROTTLE_MS_MAX: i32 = 300_000;
/// Brokers close a connection that is idle for longer (`connections.max.idle.ms`).
const IDLE_MAX: Duration = Duration::from_secs(600);

trait Stream: Read + Write + Send {}

impl<S: Read + Write + Send> Stream for S {}

/// The settings shared by all connections to a cluster.
pub(crate) struct Client {
    pub(crate) bootstrap: Vec<String>,
    /// Ends all reads and sleeps.
    pub(crate) cancel: Cancel,
    pub(crate) request_timeout: Duration,
    /// `--timeout`, if it is given.
    pub(crate) retry_timeout: Option<Duration>,
    /// Whether the properties file has librdkafka's settings, which Kafka's own tools cannot read.
    pub(crate) is_librdkafka: bool,
    /// `client.id`.
    id: String,
    /// `security.protocol`.
    protocol: &'static str,
    tls: Option<Tls>,
    sasl: Option<Sasl>,
    /// The connections that are not in use. They are kept because a new connection costs a login, and brokers may limit
    /// the rate of logins.
    idle: Mutex<Vec<IdleChannel>>,
}

/// A connection to one broker. It is opened by the first request, and again after a failure. When this is dropped, the
/// client keeps the connection for its next user.
pub(crate) struct Broker<'a> {
    client: &'a Client,
    channel: Channel,
    lacks_credentials: bool,
}

/// The part of a [`Broker`] that the client keeps for reuse: the connection, and what is known about its peer.
#[derive(Default)]
struct Channel {
    address: String,
    /// The open connection. It is `None` before the first request, and after a failure.
    session: Option<Session>,
    /// Whether the broker has ever answered a request on this channel.
    has_answered: bool,
    /// The broker reads no request before this time.
    throttled_until: Option<Instant>,
    /// How long the current or last request has waited for the broker.
    wait: Arc<Mutex<Wait>>,
}

struct IdleChannel {
    since: Instant,
    channel: Channel,
}

/// A connection that is open and logged in.
struct Session {
    connection: Connection<Box<dyn Stream>>,
    opened: Instant,
    /// How long the SASL login stays valid (KIP-368). It is `Duration::MAX` if there is no limit.
    lifetime: Duration,
}

impl Client {
    pub(super) fn new(
        bootstrap: Vec<String>,
        properties: &mut Properties,
        token_command: Option<Command>,
        cancel: Cancel,
    ) -> Result<Self, String> {
        properties.refuse(&["config.providers"])?;
        let protocol = properties
            .take_choice("security.protocol", &["PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL"])?;
        let timeout_ms = match properties.take("request.timeout.ms") {
            Some(text) => text
                .parse::<NonZero<u32>>()
                .map_err(|_| "request.timeout.ms must be a positive number")?
                .get(),
            None => DEFAULT_REQUEST_TIMEOUT_MS,
        };
        let request_timeout = Duration::from_millis(timeout_ms.into());

        let uses_sasl = protocol.starts_with("SASL");
        let uses_tls = protocol.ends_with("SSL");
        if token_command.is_some() && !uses_sasl {
            return Err("--token-command needs security.protocol=SASL_SSL or SASL_PLAINTEXT".to_owned());
        }
        Ok(Self {
            bootstrap,
            cancel,
            request_timeout,
            retry_timeout: None,
            is_librdkafka: properties.is_librdkafka,
            id: properties.take("client.id").unwrap_or_else(|| "redrive".to_owned()),
            protocol,
            sasl: if uses_sasl {
                Some(Sasl::new(properties, token_command, request_timeout, lift_memory_bound)?)
            } else {
                None
            },
            tls: if uses_tls { Some(Tls::new(properties, Peer::BROKER)?) } else { None },
            idle: Mutex::default(),
        })
    }

    /// Takes an idle connection to this address, or prepares a new one.
    pub(crate) fn broker(&self, address: &str) -> Broker<'_> {
        let mut idle = self.idle.lock();
        idle.retain(|entry| entry.since.elapsed() < IDLE_MAX);
        let channel = match idle.iter().rposition(|entry| entry.channel.address == address) {
            Some(index) => idle.remove(index).channel,
            None => Channel { address: address.to_owned(), ..Channel::default() },
        };
        *channel.wait.lock() = Wait::default();
        Broker { client: self, channel, lacks_credentials: false }
    }

    /// Sleeps, or returns early if the client is cancelled.
    pub(crate) fn sleep(&self, time: Duration) {
        let started = Instant::now();
        while let Some(left) = time.checked_sub(started.elapsed())
            && !self.cancel.is_cancelled()
        {
            thread::sleep(left.min(CANCEL_INTERVAL));
        }
    }

    /// Converts an error of a connection, and adds its likely cause.
    ///
    /// A listener with another protocol drops the connection or sends unexpected bytes, without saying why. So if the
    /// broker has never answered and nothing else explains the error, the message advises checking `security.protocol`.
    fn explain(&self, error: ClientError, has_answered: bool) -> ClusterError {
        // `identity` describes the answer to the broker's request for a client certificate, if it made one. A broker
        // that has answered before has accepted that answer, so it cannot be the cause.
        let identity = self.tls.as_ref().and_then(Tls::last_identity).filter(|_| !has_answered);
        let is_explained = match &error {
            ClientError::Io(error) => match error.get_ref().and_then(|inner| inner.downcast_ref()) {
                // The listener sent bytes that are not TLS.
                Some(rustls::Error::InvalidMessage(_)) => false,
                // Every other TLS error names its cause.
                Some(_) => true,
                // After a request for a certificate, a plain I/O error suggests that the certificate was refused.
                None => identity.is_some(),
            },
            other => matches!(other, ClientError::Unsupported(_)),
        };

        let error = ClusterError::of_connection(error, identity.as_deref());
        if has_answered || is_explained {
            return error;
        }
        let protocol = self.protocol;
        error.map(|text| {
            format!("{text}; check that security.protocol={protocol} matches the listener (--command-config)")
        })
    }

    /// Connects and logs in. `opening` is the prepared start of the SASL exchange, if the client uses SASL.
    fn open(
        &self,
        address: &str,
        opening: Option<Opening<'_>>,
        wait: Arc<Mutex<Wait>>,
        has_answered: bool,
    ) -> Result<Session, ClusterError> {
        tracing::debug!(?address, self.protocol, "connecting");
        let opened = Instant::now();
        let socket = Socket::connect(address, self.request_timeout, self.cancel.flag().into(), wait)
            .map_err(|error| {
                ClusterError::Retriable(format!(
                    "cannot connect: {error}; check the address and that the broker is running"
                ))
            })?;
        let stream: Box<dyn Stream> = match &self.tls {
            None => Box::new(socket),
            Some(tls) => {
                Box::new(StreamOwned::new(tls.connect(host(address)).map_err(ClusterError::Fatal)?, socket))
            }
        };

        let mut connection = Connection::with_client_id(stream, &self.id)
            .map_err(|error| self.explain(error, has_answered))?;
        let lifetime = match (&self.sasl, opening) {
            (Some(sasl), Some(opening)) => sasl.authenticate(&mut connection, opening)?,
            _ => None,
        };
        Ok(Session { connection, opened, lifetime: lifetime.unwrap_or(Duration::MAX) })
    }
}

impl Broker<'_> {
    pub(crate) fn address(&self) -> &str {
        &self.channel.address
    }

    /// How long the current or last request has waited for the broker. Another thread can read it during the request.
    pub(crate) fn wait(&self) -> Arc<Mutex<Wait>> {
        Arc::clone(&self.channel.wait)
    }

    /// Whether the last request failed because no token could be obtained, or because the broker limits logins. Neither
    /// is an outage of the broker.
    pub(crate) fn lacks_credentials(&self) -> bool {
        self.lacks_credentials
    }

    /// Delays the next request by a response's `throttle_time_ms`, for which the broker mutes the connection (KIP-219).
    pub(crate) fn throttle(&mut self, ms: i32) {
        let time = Duration::from_millis(ms.clamp(0, THROTTLE_MS_MAX) as u64);
        self.channel.throttled_until = Some(Instant::now() + time);
    }

    /// The time for which the next request would be delayed.
    pub(crate) fn throttle_left(&self) -> Duration {
        self.channel
            .throttled_until
            .map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()))
    }

    /// False before the first request, and after one that got no valid response.
    pub(crate) fn is_connected(&self) -> bool {
        self.channel.session.is_some()
    }

    /// Sends a request at the highest of `versions` that the broker supports. If a reused connection turns out to be
    /// closed, the request is sent again on a new one, so the broker may receive it twice.
    pub(crate) fn call<R: Request>(
        &mut self,
        request: &R,
        versions: RangeInclusive<i16>,
    ) -> Result<R::Response, ClusterError> {
        self.try_call(request, versions)
            .map_err(|error| error.map(|text| format!("{}: {text}", self.channel.address)))
    }

    /// Whether the broker has any of these versions of an API.
    pub(crate) fn supports<R: Request>(
        &mut self,
        versions: RangeInclusive<i16>,
    ) -> Result<bool, ClusterError> {
        if !self.is_connected() {
            // This opens the connection, which learns the versions.
            self.call(&ApiVersionsRequest::default(), 0..=0)?;
        }
        Ok(self
            .channel
            .session
            .as_ref()
            .is_some_and(|session| session.connection.version::<R>(versions).is_ok()))
    }

    /// Gets the credentials, connects and logs in. It also updates `lacks_credentials`.
    fn open(&mut self) -> Result<Session, ClusterError> {
        let client = self.client;
        // The credentials come before the connection, because a token may take long to get.
        let cancel = client.cancel.flag().into();
        let prepared = client.sasl.as_ref().map(|sasl| sasl.prepare(host(&self.channel.address), &cancel));
        let opening = prepared.transpose().inspect_err(|_| self.lacks_credentials = true)?;

        let session = client.open(&self.channel.address, opening, self.wait(), self.channel.has_answered);
        // Amazon MSK has no error code for its limit on logins, so look for its message.
        self.lacks_credentials =
            matches!(&session, Err(ClusterError::Retriable(text)) if text.contains("Too many connects"));
        session
    }

    fn try_call<R: Request>(
        &mut self,
        request: &R,
        versions: RangeInclusive<i16>,
    ) -> Result<R::Response, ClusterError> {
        self.client.sleep(self.throttle_left());
        // The broker drops a connection that is used after its SASL session has expired, so a session is replaced after
        // half its lifetime.
        let mut reusable =
            self.channel.session.take().filter(|session| session.opened.elapsed() < session.lifetime / 2);
        loop {
            let is_connecting = reusable.is_none();
            *self.channel.wait.lock() = Wait { is_connecting, ..Wait::default() };
            let mut session = match reusable.take() {
                Some(session) => session,
                None => self.open()?,
            };

            let version = match session.connection.version::<R>(versions.clone()) {
                Ok(version) => version,
                Err(error) => {
                    // The broker lacks these versions of the API, but the connection still works.
                    self.channel.session = Some(session);
                    return Err(error.into());
                }
            };
            match session.connection.call_at(request, version) {
                Ok(response) => {
                    self.channel.session = Some(session);
                    self.channel.has_answered = true;
                    return Ok(response);
                }
                // Brokers and proxies close idle connections, so a reused connection that is closed does not show that
                // the broker is down. Try again on a new connection.
                Err(error) if !is_connecting && is_closed(&error) => {}
                Err(error) => return Err(self.client.explain(error, self.channel.has_answered)),
            }
        }
    }
}

impl Drop for Broker<'_> {
    fn drop(&mut self) {
        if self.channel.has_answered {
            self.client
                .idle
                .lock()
                .push(IdleChannel { since: Instant::now(), channel: mem::take(&mut self.channel) });
        }
    }
}

fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

fn is_closed(error: &ClientError) -> bool {
    use ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    let ClientError::Io(error) = error else { return false };
    matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof)
}
