//! TLS, configured by Kafka's `ssl.*` settings, and accepting the certificates that Kafka's Java client accepts.
//!
//! rustls would check them with webpki, by the rules of the public web. Private CAs follow Java's, which are those of
//! RFC 5280 with a few differences, so `verifier` applies them with `path`, `constraints`, `policies`, `host`
//! and `public_cas`.

mod algorithms;
mod certificate;
mod config;
mod constraints;
mod explain;
mod host;
mod identity;
#[cfg(test)]
mod java_tests;
mod name;
mod path;
mod policies;
mod public_cas;
#[cfg(test)]
mod tests;
mod verifier;

pub use config::Tls;
pub use explain::{Peer, explain};
