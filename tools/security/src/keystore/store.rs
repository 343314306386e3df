//! The certificates and keys of a keystore or truststore, whatever its format.

use der::Decode;
use pkcs12::pbe_params::EncryptedPrivateKeyInfo;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::decrypt::{decrypt, decrypt_traditional};
use super::error::StoreError;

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

impl Store {
    pub(super) fn append(&mut self, other: Self) {
        self.certificates.extend(other.certificates);
        self.keys.extend(other.keys);
    }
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
