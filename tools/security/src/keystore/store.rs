//! The certificates and keys of a keystore or truststore, whatever its format.

use der::asn1::AnyRef;
use der::{Decode, Tag, Tagged};
use pkcs12::pbe_params::EncryptedPrivateKeyInfo;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::decrypt::{decrypt, decrypt_traditional};
use super::{jks, pem};

#[derive(Default)]
pub(super) struct Store {
    pub(super) certificates: Vec<CertificateDer<'static>>,
    pub(super) keys: Vec<StoredKey>,
}

pub(super) enum StoredKey {
    /// PKCS#8, PKCS#1 or SEC 1.
    Plain(Vec<u8>),
    /// A PKCS#8 EncryptedPrivateKeyInfo.
    Encrypted(Vec<u8>),
    /// OpenSSL's traditional format, with the values of its `DEK-Info` header.
    Traditional { cipher: String, iv: Vec<u8>, data: Vec<u8> },
}

#[derive(Debug, thiserror::Error)]
pub(super) enum StoreError {
    #[error("the password is wrong, or the content is damaged")]
    Password,
    #[error("{0} is not supported; export it again with the defaults of a current keytool or openssl")]
    Unsupported(String),
    #[error("it is damaged, or is not in JKS, PKCS12 or PEM format")]
    Malformed,
}

impl From<der::Error> for StoreError {
    fn from(_: der::Error) -> Self {
        Self::Malformed
    }
}

impl Store {
    /// Recognises the format by its first bytes, and parses the store. Without a password, the integrity check is
    /// skipped, as in Java.
    pub(super) fn parse(bytes: &[u8], password: Option<&str>) -> Result<Self, StoreError> {
        match bytes {
            // The magic numbers of JKS and JCEKS.
            [0xfe, 0xed, 0xfe, 0xed, ..] | [0xce, 0xce, 0xce, 0xce, ..] => jks::parse(bytes, password),
            // A DER sequence with a long length is either a single certificate or a PKCS12 file.
            [0x30, 0x80..=0x84, ..] if is_certificate(bytes) => {
                Ok(Self { certificates: vec![bytes.to_vec().into()], keys: Vec::new() })
            }
            // The second pattern is a PKCS12 file so small that its length has one byte. Its version, 3, follows.
            [0x30, 0x80..=0x84, ..] | [0x30, _, 2, 1, 3, ..] => super::pkcs12::parse(bytes, password),
            _ => pem::parse_file(bytes),
        }
    }

    pub(super) fn append(&mut self, other: Self) {
        self.certificates.extend(other.certificates);
        self.keys.extend(other.keys);
    }
}

/// Checks only the outer structure: the signed fields, the algorithm and the signature.
fn is_certificate(der: &[u8]) -> bool {
    let parts = Vec::<AnyRef<'_>>::from_der(der).unwrap_or_default();
    parts.iter().map(Tagged::tag).eq([Tag::Sequence, Tag::Sequence, Tag::BitString])
}

impl StoredKey {
    /// Returns the key, decrypted if necessary.
    pub(super) fn open(&self, password: &str) -> Result<PrivateKeyDer<'static>, StoreError> {
        let der = match self {
            Self::Plain(der) => return der.clone().try_into().map_err(|_| StoreError::Malformed),
            Self::Encrypted(der) => {
                let info = EncryptedPrivateKeyInfo::from_ber(der)?;
                decrypt(&info.encryption_algorithm, info.encrypted_data.as_bytes(), password)?
            }
            Self::Traditional { cipher, iv, data } => decrypt_traditional(cipher, iv, data, password)?,
        };
        // One wrong password in 256 gives valid padding, so a result that is not a key also means a wrong password.
        der.try_into().map_err(|_| StoreError::Password)
    }
}
