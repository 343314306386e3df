//! The errors of a login. They say whether a retry may help, but retrying is left to the caller.

use redrive_wire::ClientError;

/// The credentials are unavailable, or the broker rejected them.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LoginError {
    /// A later attempt may succeed, as after an outage of the token endpoint.
    #[error("{0}")]
    Retriable(String),
    /// The user must change something first.
    #[error("{0}")]
    Fatal(String),
}

/// The SASL exchange with a broker failed.
#[derive(Debug, thiserror::Error)]
pub enum ExchangeError {
    /// A request got no valid response.
    #[error(transparent)]
    Connection(#[from] ClientError),
    /// One side rejected the other.
    #[error(transparent)]
    Login(#[from] LoginError),
}

impl LoginError {
    /// Rewrites the message.
    pub(crate) fn map(self, rewrite: impl FnOnce(String) -> String) -> Self {
        match self {
            Self::Retriable(text) => Self::Retriable(rewrite(text)),
            Self::Fatal(text) => Self::Fatal(rewrite(text)),
        }
    }
}
