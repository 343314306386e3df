//! Errors from a live cluster.

use std::io::ErrorKind;

use kafka_protocol::ResponseError;
use redrive_security::{ExchangeError, LoginError};
use redrive_wire::ClientError;

use super::tls;
use crate::failure::Failure;

#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum ClusterError {
    /// A retry with fresh metadata may succeed.
    #[error("{0}")]
    Retriable(String),
    /// A topic does not exist. A client may be about to create it. More often, the name is wrong or no client uses it.
    #[error("{0}")]
    Absent(String),
    #[error("{0}")]
    Fatal(String),
}

impl ClusterError {
    /// Converts the error code of a response.
    pub(crate) fn check(code: i16) -> Result<(), Self> {
        let Some(error) = ResponseError::try_from_code(code) else { return Ok(()) };
        let text = format!("error {code} ({error})");
        Err(match error {
            ResponseError::TopicAuthorizationFailed => Self::Fatal(format!(
                "{text}; add an ACL on the topic: DESCRIBE for probe and find-hanging, or else READ"
            )),
            ResponseError::TransactionalIdAuthorizationFailed => Self::Fatal(format!(
                "{text}; add a prefixed DESCRIBE ACL on these transactional ids, or pass another --id-prefix"
            )),
            ResponseError::GroupAuthorizationFailed => Self::Fatal(format!(
                "{text}; add a prefixed DESCRIBE ACL on these groups, or pass another --id-prefix"
            )),
            // Kafka sends it when a read from remote storage fails, and its consumer retries.
            ResponseError::UnknownServerError => Self::Retriable(format!("{text}; see the broker's log")),
            _ if error.is_retriable() => Self::Retriable(text),
            _ => Self::Fatal(text),
        })
    }

    /// Says that the address at the start of the message came from the cluster, not from the user.
    pub(crate) fn advertised_by(self, broker: i32) -> Self {
        self.map(|text| format!("broker {broker}, advertised as {text}"))
    }

    /// Names the broker that gave the answer.
    pub(super) fn at(self, address: &str) -> Self {
        self.map(|text| format!("{address}: {text}"))
    }

    /// Rewrites the message.
    pub(crate) fn map(self, rewrite: impl FnOnce(String) -> String) -> Self {
        match self {
            Self::Retriable(text) => Self::Retriable(rewrite(text)),
            Self::Absent(text) => Self::Absent(rewrite(text)),
            Self::Fatal(text) => Self::Fatal(rewrite(text)),
        }
    }
}

impl From<ClientError> for ClusterError {
    fn from(error: ClientError) -> Self {
        Self::of_connection(error, None)
    }
}

impl ClusterError {
    /// Converts an error of a connection. `identity` describes how this client answered the broker's request for a
    /// client certificate, if the broker made one.
    pub(super) fn of_connection(error: ClientError, identity: Option<&str>) -> Self {
        // A broker that refuses the certificate may reset the connection before its TLS alert is read. So even a plain
        // I/O error mentions the certificate.
        let suffix = identity.map(|identity| format!("; {identity}")).unwrap_or_default();
        match error {
            ClientError::Io(error) => match error.downcast::<rustls::Error>() {
                Ok(error) => {
                    Self::Fatal(format!("TLS failed: {}", tls::explain(&error, tls::Peer::BROKER, identity)))
                }
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                    Self::Retriable(format!("the broker closed the connection{suffix}"))
                }
                Err(error) => Self::Retriable(format!("{error}{suffix}")),
            },
            ClientError::Unsupported(_) => Self::Fatal(format!(
                "{error}; redrive needs the APIs of Kafka 3.0 or newer, so it does not support older brokers, a \
                 controller's listener, or services with older APIs, such as Azure Event Hubs"
            )),
            _ => Self::Fatal(format!("invalid response: {error}")),
        }
    }
}

impl From<LoginError> for ClusterError {
    fn from(error: LoginError) -> Self {
        match error {
            LoginError::Retriable(text) => Self::Retriable(text),
            LoginError::Fatal(text) => Self::Fatal(text),
        }
    }
}

impl From<ExchangeError> for ClusterError {
    fn from(error: ExchangeError) -> Self {
        match error {
            ExchangeError::Connection(error) => error.into(),
            ExchangeError::Login(error) => error.into(),
        }
    }
}

impl From<ClusterError> for Failure {
    fn from(error: ClusterError) -> Self {
        Self::Input(error.to_string())
    }
}
