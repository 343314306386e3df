//! Parses PKCS12 containers (RFC 7292).
//!
//! A file has a MAC and a list of *safes*, each of which may be encrypted. A safe has *bags*, and a bag holds one key
//! or certificate.

use cms::content_info::ContentInfo;
use cms::encrypted_data::EncryptedData;
use der::asn1::{AnyRef, OctetString};
use der::oid::db::{rfc5911, rfc5912};
use der::{Decode, Encode};
use hmac::digest::block_api::BlockSizeUser;
use hmac::digest::{Digest, FixedOutputReset};
use hmac::{KeyInit, Mac, SimpleHmac};
use pkcs12::kdf::{Pkcs12KeyType, derive_key};
use pkcs12::pfx::Pfx;
use pkcs12::safe_bag::SafeContents;
use pkcs12::{CertBag, MacData};

use super::decrypt::{check_iterations, decrypt, utf16};
use super::error::StoreError;
use super::store::{Store, StoredKey};

pub(super) fn parse(bytes: &[u8], password: Option<&str>) -> Result<Store, StoreError> {
    let mut store = Store::default();
    let pfx = Pfx::from_ber(bytes)?;
    let content = octets(&pfx.auth_safe)?;
    if let (Some(mac), Some(password)) = (&pfx.mac_data, password) {
        check_mac(mac, &content, password)?;
    }

    for safe in Vec::<ContentInfo>::from_ber(&content)? {
        let bags = if safe.content_type == rfc5911::ID_ENCRYPTED_DATA {
            let info = EncryptedData::from_ber(&safe.content.to_der()?)?.enc_content_info;
            let data = info.encrypted_content.ok_or(StoreError::Malformed)?;
            let plain = decrypt(&info.content_enc_alg, data.as_bytes(), password.unwrap_or_default())?;
            SafeContents::from_ber(&plain).map_err(|_| StoreError::Password)?
        } else {
            SafeContents::from_ber(&octets(&safe)?)?
        };

        for bag in bags {
            let value = AnyRef::from_ber(&bag.bag_value)?.value();
            match bag.bag_id {
                pkcs12::PKCS_12_KEY_BAG_OID => store.keys.push(StoredKey::Plain(value.to_vec())),
                pkcs12::PKCS_12_PKCS8_KEY_BAG_OID => store.keys.push(StoredKey::Encrypted(value.to_vec())),
                pkcs12::PKCS_12_CERT_BAG_OID => {
                    store.certificates.push(CertBag::from_ber(value)?.cert_value.as_bytes().to_vec().into());
                }
                _ => {}
            }
        }
    }
    Ok(store)
}

fn octets(info: &ContentInfo) -> der::Result<Vec<u8>> {
    Ok(OctetString::from_ber(&info.content.to_der()?)?.as_bytes().to_vec())
}

fn check_mac(mac: &MacData, content: &[u8], password: &str) -> Result<(), StoreError> {
    fn is_valid<D: Digest + FixedOutputReset + BlockSizeUser>(
        mac: &MacData,
        content: &[u8],
        password: &[u8],
    ) -> bool {
        let salt = mac.mac_salt.as_bytes();
        let len = <D as Digest>::output_size();
        let key = derive_key::<D>(password, salt, Pkcs12KeyType::Mac, mac.iterations, len);
        let hmac = key.ok().and_then(|key| SimpleHmac::<D>::new_from_slice(&key).ok());
        hmac.is_some_and(|hmac| hmac.chain_update(content).verify_slice(mac.mac.digest.as_bytes()).is_ok())
    }

    check_iterations(mac.iterations.into())?;
    let is_valid = match mac.mac.algorithm.oid {
        rfc5912::ID_SHA_1 => is_valid::<sha1::Sha1>,
        rfc5912::ID_SHA_256 => is_valid::<sha2::Sha256>,
        rfc5912::ID_SHA_384 => is_valid::<sha2::Sha384>,
        rfc5912::ID_SHA_512 => is_valid::<sha2::Sha512>,
        other => return Err(StoreError::Unsupported(format!("the MAC algorithm {other}"))),
    };
    if is_valid(mac, content, &utf16(&format!("{password}\0"))) { Ok(()) } else { Err(StoreError::Password) }
}
