//! The fuzz target for the keystore parsers and their ciphers.

use rustls::pki_types::PrivateKeyDer;

use super::store::{Store, StoredKey};

const PASSWORD: &str = "hunter2";

/// Parses the input as a keystore, and also as a single key. Returns the keys that could be opened.
pub(crate) fn keys(bytes: &[u8]) -> Vec<PrivateKeyDer<'static>> {
    // A mutated store fails its integrity check. Parse it again without the password, which skips that check.
    let store = Store::parse(bytes, Some(PASSWORD)).or_else(|_| Store::parse(bytes, None));
    let mut keys = store.unwrap_or_default().keys;
    keys.extend([StoredKey::Plain(bytes.to_vec()), StoredKey::Encrypted(bytes.to_vec())]);
    keys.iter().filter_map(|key| key.open(PASSWORD).ok()).collect()
}
