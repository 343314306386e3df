//! Recognises the format of a keystore or truststore by its content, and passes it to that format's parser.

use der::asn1::AnyRef;
use der::{Decode, Tag, Tagged};

use super::error::StoreError;
use super::store::Store;
use super::{jks, pem};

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
}

/// Checks only the outer structure: the signed fields, the algorithm and the signature.
fn is_certificate(der: &[u8]) -> bool {
    let parts = Vec::<AnyRef<'_>>::from_der(der).unwrap_or_default();
    parts.iter().map(Tagged::tag).eq([Tag::Sequence, Tag::Sequence, Tag::BitString])
}
