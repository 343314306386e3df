//! TLS and SASL for redrive's connections to Kafka, configured by a Java or librdkafka client's properties.
//!
//! This crate holds all code that handles credentials or decides whom to trust. It does not depend on the storage
//! engine, so that it can be audited and fuzzed alone.
//!
//! | step | item |
//! |---|---|
//! | read the settings | [`properties::Properties`] |
//! | get the credentials | [`sasl::Sasl::prepare`] |
//! | connect | [`socket::Socket`], [`tls::Tls::connect`] |
//! | log in | [`sasl::Sasl::authenticate`] |
//!
//! An error is a sentence for the user, with a cause and a remedy. It never contains a secret, but may contain a path
//! with any characters, so escape it for a terminal.

#![cfg_attr(
    not(all(feature = "oauth", feature = "msk-iam")),
    allow(dead_code, reason = "some helpers serve only the logins of these features")
)]

mod cancel;
mod encoding;
mod error;
#[cfg(feature = "fuzz")]
#[doc(hidden)]
pub mod fuzz;
mod keystore;
pub mod properties;
pub mod sasl;
pub mod socket;
mod text;
pub mod tls;

pub use cancel::Cancel;
pub use error::{ExchangeError, LoginError};
