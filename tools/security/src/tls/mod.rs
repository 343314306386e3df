//! TLS, configured by Kafka's `ssl.*` settings. It trusts no server that the user's own client would refuse.
//!
//! `config` reads the settings, `identity` chooses the client's certificate, and `explain` words a failure.
//!
//! With a Java truststore, a server is checked by Java's rules, which are RFC 5280's with a few differences. `verifier`
//! applies them, using `path`, `constraints`, `policies`, `host` and `public_cas`.
//!
//! With librdkafka's settings or the system's CAs, a server must also pass the checks of OpenSSL and webpki, in
//! `openssl`. webpki alone would not do: it ignores a root's dates and usages, and cannot read the version 1
//! certificates that many clusters have.
//!
#![doc = include_str!("rules.md")]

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
