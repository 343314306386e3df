//! Amazon MSK's IAM authentication. Signing is local: nothing here opens a connection.
//!
//! `iam` builds the login message. It gets keys from `credentials`, which may read a `profile`, and signs with
//! `signature`.

mod credentials;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod iam;
mod profile;
mod signature;

pub(super) use iam::Iam;
