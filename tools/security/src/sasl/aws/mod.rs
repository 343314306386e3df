//! Amazon MSK's IAM authentication. Signing is local: nothing here opens a connection.

mod credentials;
mod iam;
mod profile;
mod signature;

pub(super) use iam::Iam;
