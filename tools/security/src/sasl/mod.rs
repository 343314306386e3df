//! SASL: passwords, OAuth tokens and Amazon MSK's IAM signatures.
//!
//! Start with `login`, which chooses a mechanism and runs the exchange.
//!
//! - `password` implements PLAIN and SCRAM.
//! - `oauth` gets a `token` from a `command`, a file, or an `endpoint` (over `http`, perhaps through a `proxy`).
//! - `aws` signs for MSK IAM.
//! - `cache` renews credentials that expire. `settings` and `jaas` read the configuration.
//!
//! No type here that holds a secret implements `Debug`. Messages never quote a setting's value, a command, or text from
//! a broker or a token endpoint, because any of them may contain a secret.

#[cfg(feature = "msk-iam")]
mod aws;
mod cache;
mod command;
#[cfg(feature = "oauth")]
mod endpoint;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
#[cfg(feature = "oauth")]
mod http;
mod jaas;
mod login;
mod oauth;
mod password;
#[cfg(feature = "oauth")]
mod proxy;
mod settings;
mod token;

pub use command::{BeforeSpawn, Command};
pub use login::{Opening, Sasl};
