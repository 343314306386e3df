//! The logins of `redrive-security`, with this program's cancellation, memory bound and errors.

use std::io::{Read, Write};
use std::time::Duration;

use redrive::internals::lift_memory_bound;
use redrive::replay::Cancel;
use redrive_security::properties::Properties;
pub(super) use redrive_security::sasl::{Command, Opening};
use redrive_security::{ExchangeError, LoginError, sasl};
use redrive_wire::Connection;

use super::error::ClusterError;

pub(super) struct Sasl(sasl::Sasl);

impl Sasl {
    pub(super) fn new(
        properties: &mut Properties,
        command: Option<Command>,
        timeout: Duration,
    ) -> Result<Self, String> {
        sasl::Sasl::new(properties, command, timeout, lift_memory_bound).map(Self)
    }

    /// Gets the credentials for `host`, and returns the start of a SASL exchange. This is done before connecting,
    /// because a token may take long to get.
    pub(super) fn prepare(&self, host: &str, cancel: &Cancel) -> Result<Opening<'_>, ClusterError> {
        Ok(self.0.prepare(host, &cancel.flag().into())?)
    }

    /// Logs in on a new connection. Returns the lifetime of the session, if the broker limits it (KIP-368).
    pub(super) fn authenticate(
        &self,
        connection: &mut Connection<impl Read + Write>,
        opening: Opening<'_>,
    ) -> Result<Option<Duration>, ClusterError> {
        self.0.authenticate(connection, opening).map_err(|error| match error {
            ExchangeError::Connection(error) => error.into(),
            ExchangeError::Login(error) => error.into(),
        })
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
