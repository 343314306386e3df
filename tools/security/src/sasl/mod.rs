//! SASL: passwords, OAuth tokens and Amazon MSK's IAM signatures.
//!
//! No type here that holds a secret implements `Debug`. Messages never quote a setting's value, a command, or text from
//! a broker or a token endpoint, because any of them may contain one.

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
