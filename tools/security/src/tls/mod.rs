//! TLS, configured by Kafka's `ssl.*` settings, and trusting no more than the client that the settings are for.
//!
//! With a Java truststore, the rules are Java's: those of RFC 5280 with a few differences. `verifier` applies them with
//! `path`, `constraints`, `policies`, `host` and `public_cas`.
//!
//! With librdkafka's settings or the system's CAs, a path must also pass the checks of OpenSSL and webpki, in `openssl`.
//! webpki alone would not do: it ignores a root's dates and usages, and cannot read the version 1 certificates that many
//! clusters have.

mod algorithms;
mod certificate;
mod config;
mod constraints;
mod explain;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod host;
mod identity;
#[cfg(test)]
mod java_tests;
#[cfg(test)]
mod kcat_tests;
mod name;
mod openssl;
mod path;
mod policies;
mod public_cas;
#[cfg(test)]
mod tests;
mod verifier;

pub use config::Tls;
pub use explain::{Peer, explain};
