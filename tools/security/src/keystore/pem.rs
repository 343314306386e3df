//! Parses certificates and keys in PEM text. Line breaks are optional, because a properties file removes them.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::error::StoreError;
use super::store::{Store, StoredKey};
use crate::encoding;

/// Parses a PEM file. Lines that start with `#` are ignored, so a block whose first line is commented out is skipped.
pub(super) fn parse_file(bytes: &[u8]) -> Result<Store, StoreError> {
    let text = encoding::decode(bytes);
    let lines = text.split_inclusive(['\r', '\n']).filter(|line| !line.trim_start().starts_with('#'));
    parse(&lines.collect::<String>())
}

pub(super) fn parse(text: &str) -> Result<Store, StoreError> {
    let mut store = Store::default();
    let mut blocks = text.split("-----BEGIN ").skip(1).peekable();
    blocks.peek().ok_or(StoreError::Malformed)?;

    for block in blocks {
        let (label, rest) = block.split_once("-----").ok_or(StoreError::Malformed)?;
        let (body, _) = rest.split_once("-----END").ok_or(StoreError::Malformed)?;
        // librdkafka's format has no escapes, but a pasted value may still have `\n` for its line breaks.
        let body: String = body.replace("\\n", "").split_whitespace().collect();
        if label == "ENCRYPTED PRIVATE KEY" {
            store.keys.push(StoredKey::Encrypted(decode(&body)?));
        } else if label == "OPENSSH PRIVATE KEY" {
            return Err(StoreError::Unsupported("an OpenSSH key".to_owned()));
        } else if let Some((_, encrypted)) = body.split_once("DEK-Info:") {
            store.keys.push(traditional(encrypted).ok_or(StoreError::Malformed)?);
        } else if label.ends_with("PRIVATE KEY") {
            store.keys.push(StoredKey::Plain(decode(&body)?));
        } else if label.ends_with("CERTIFICATE") {
            store.certificates.push(decode(&body)?.into());
        }
    }
    Ok(store)
}

/// Parses a key in OpenSSL's traditional format, from after `DEK-Info:`: the cipher's name, a comma, the IV in
/// hexadecimal, and the data in base64.
fn traditional(text: &str) -> Option<StoredKey> {
    let (cipher, rest) = text.split_once(',')?;
    let iv_bytes = if cipher.contains("DES") { 8 } else { 16 };
    let (iv_hex, data) = rest.split_at_checked(2 * iv_bytes)?;
    // Parse the IV as a number of 16 bytes. A shorter IV is at the end of those bytes.
    let padded_iv = u128::from_str_radix(iv_hex, 16).ok()?.to_be_bytes();
    let iv = padded_iv[padded_iv.len() - iv_bytes..].to_vec();
    Some(StoredKey::Traditional { cipher: cipher.to_owned(), iv, data: decode(data).ok()? })
}

fn decode(base64: &str) -> Result<Vec<u8>, StoreError> {
    STANDARD.decode(base64).map_err(|_| StoreError::Malformed)
}
