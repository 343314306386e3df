//! Truststores and keystores in JKS, JCEKS, PKCS12 and PEM format.
//!
//! The content decides the format, because Java also opens a PKCS12 file whose declared type is JKS, and the reverse.
//!
//! `settings` finds the files that the properties name, or else takes the CAs from `system`. `format` recognises a file
//! and passes it to `jks`, `pkcs12` or `pem`. Each returns a `Store`, whose keys `decrypt` opens.
//!
//! Stores can have current or legacy ciphers, except RC4. A truststore needs its password only if it is encrypted.
//! Chains may be in any order. If the keystore has several client certificates, redrive sends one that is currently
//! valid, and is from a CA that the broker asks for.

mod decrypt;
mod error;
mod format;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod jks;
mod pem;
mod pkcs12;
mod settings;
mod store;
mod system;

pub(crate) use settings::{Keystore, Rules, keystore, truststore};
pub(crate) use system::system_cas;
