//! TLS, configured by Kafka's `ssl.*` settings, and accepting the certificates that Kafka's Java client accepts.

mod algorithms;
mod certificate;
mod config;
mod explain;
mod identity;
#[cfg(test)]
mod tests;
mod verifier;

pub(super) use config::Tls;
pub(super) use explain::explain;
