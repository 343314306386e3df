//! Parses Java's JKS and JCEKS containers. The `jks` crate is not used: it allocates whatever size a damaged file
//! states, and cannot read a truststore without its password.
//!
//! | part | big-endian fields |
//! |---|---|
//! | header | magic, version (1 or 2) and entry count, each a u32 |
//! | entry | u32 tag, alias, u64 time, then by tag: 1, an encrypted key, a u32 count and certificates; 2, a certificate |
//! | certificate | its type (version 2 only), and its DER |
//! | trailer | SHA-1 of the UTF-16 password, a fixed phrase and all bytes before |
//!
//! Strings have a u16 length, and keys and certificates a u32 length.

use sha1::{Digest, Sha1};

use super::decrypt::utf16;
use super::error::StoreError;
use super::store::{Store, StoredKey};

const PRIVATE_KEY_TAG: usize = 1;
const CERTIFICATE_TAG: usize = 2;
const SECRET_KEY_TAG: usize = 3;
const U16_BYTES: usize = 2;
const U32_BYTES: usize = 4;
const U64_BYTES: usize = 8;
const SHA1_BYTES: usize = 20;

/// Parses a file, and checks its integrity if there is a password.
pub(super) fn parse(bytes: &[u8], password: Option<&str>) -> Result<Store, StoreError> {
    let mut store = Store::default();
    let mut reader = Reader { rest: bytes };
    let _magic = reader.take(U32_BYTES)?;
    let version = reader.number(U32_BYTES)?;
    let entries = reader.number(U32_BYTES)?;

    for _ in 0..entries {
        let tag = reader.number(U32_BYTES)?;
        let _alias = reader.length_prefixed(U16_BYTES)?;
        let _time = reader.take(U64_BYTES)?;
        let certificates = match tag {
            PRIVATE_KEY_TAG => {
                store.keys.push(StoredKey::Encrypted(reader.length_prefixed(U32_BYTES)?.to_vec()));
                reader.number(U32_BYTES)?
            }
            CERTIFICATE_TAG => 1,
            SECRET_KEY_TAG => {
                return Err(StoreError::Unsupported("a JCEKS store with a secret key".to_owned()));
            }
            _ => return Err(StoreError::Malformed),
        };
        for _ in 0..certificates {
            if version != 1 {
                let _certificate_type = reader.length_prefixed(U16_BYTES)?;
            }
            store.certificates.push(reader.length_prefixed(U32_BYTES)?.to_vec().into());
        }
    }

    let content = &bytes[..bytes.len() - reader.rest.len()];
    let digest = reader.take(SHA1_BYTES)?;
    let expected = |password| Sha1::digest([&utf16(password)[..], b"Mighty Aphrodite", content].concat());
    if password.is_some_and(|password| expected(password)[..] != *digest) {
        return Err(StoreError::Password);
    }
    Ok(store)
}

struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8], StoreError> {
        self.rest.split_off(..len).ok_or(StoreError::Malformed)
    }

    /// Reads a big-endian number of `width` bytes.
    fn number(&mut self, width: usize) -> Result<usize, StoreError> {
        Ok(self.take(width)?.iter().fold(0, |number, byte| number << 8 | usize::from(*byte)))
    }

    /// Reads a length of `width` bytes, and that many bytes.
    fn length_prefixed(&mut self, width: usize) -> Result<&'a [u8], StoreError> {
        self.number(width).and_then(|len| self.take(len))
    }
}
