//! The fuzzer's entry to the stores and their ciphers.

use rustls::pki_types::PrivateKeyDer;

use super::store::{Store, StoredKey};

const PASSWORD: &str = "hunter2";

/// Reads the input as a store, and as one key.
pub(crate) fn keys(bytes: &[u8]) -> Vec<PrivateKeyDer<'static>> {
    // Without the password, a changed store gets past its integrity check.
    let store = Store::parse(bytes, Some(PASSWORD)).or_else(|_| Store::parse(bytes, None));
    let mut keys = store.unwrap_or_default().keys;
    keys.extend([StoredKey::Plain(bytes.to_vec()), StoredKey::Encrypted(bytes.to_vec())]);
    keys.iter().filter_map(|key| key.open(PASSWORD).ok()).collect()
}
