//! Amazon MSK's IAM authentication. Signing is local: nothing here opens a connection.

mod credentials;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod iam;
mod profile;
mod signature;

pub(super) use iam::Iam;
