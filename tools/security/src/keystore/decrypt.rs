//! Decrypts the keys and certificates in a keystore with its password. Several of the ciphers are weak. They are
//! supported only to read what older tools wrote.

use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{BlockCipherDecrypt, BlockModeDecrypt, KeyInit, KeyIvInit};
use der::Decode;
use der::Encode;
use des::{Des, TdesEde2, TdesEde3};
use md5::Md5;
use pkcs5::pbes2::{Kdf, Parameters};
use pkcs12::kdf::{Pkcs12KeyType, derive_key};
use pkcs12::pbe_params::Pkcs12PbeParams;
use rc2::Rc2;
use sha1::{Digest, Sha1};
use x509_cert::spki::AlgorithmIdentifierOwned;

use super::error::StoreError;

/// The most iterations of a key derivation, as in Java.
const ITERATIONS_MAX: i64 = 5_000_000;
/// The limit for scrypt's N × r × p, which keeps its memory within 256 MiB.
const SCRYPT_COST_MAX: u64 = 1 << 21;

type Decrypted = Result<Vec<u8>, StoreError>;

/// Decrypts `data` with the cipher that `algorithm` names.
pub(super) fn decrypt(algorithm: &AlgorithmIdentifierOwned, data: &[u8], password: &str) -> Decrypted {
    let parameters = algorithm.parameters.to_der()?;
    // Parses the salt and the iteration count, which several of the ciphers store in the same form.
    let salt_and_iterations = || {
        let parameters = Pkcs12PbeParams::from_der(&parameters)?;
        check_iterations(parameters.iterations.into())?;
        Ok::<_, StoreError>((parameters.salt.as_bytes().to_vec(), parameters.iterations))
    };
    // Derives a key of `key_bytes` and an IV of 8 bytes as PKCS12 prescribes, and decrypts with `cipher`.
    let decrypt_pkcs12 = |key_bytes, cipher: fn(&[u8], &[u8], &[u8]) -> Decrypted| {
        let (salt, iterations) = salt_and_iterations()?;
        let password = utf16(&format!("{password}\0"));
        let derive = |kind, len| derive_key::<Sha1>(&password, &salt, kind, iterations, len);
        cipher(&derive(Pkcs12KeyType::EncryptionKey, key_bytes)?, &derive(Pkcs12KeyType::Iv, 8)?, data)
    };

    match algorithm.oid.to_string().as_str() {
        // PBES2, the default of current tools.
        "1.2.840.113549.1.5.13" => pbes2(&parameters, data, password),
        // The ciphers of PKCS12: 3DES with three keys or two, and RC2 with 128 bits or 40.
        "1.2.840.113549.1.12.1.3" => decrypt_pkcs12(24, cbc::<TdesEde3>),
        "1.2.840.113549.1.12.1.4" => decrypt_pkcs12(16, cbc::<TdesEde2>),
        "1.2.840.113549.1.12.1.5" => decrypt_pkcs12(16, cbc::<Rc2>),
        "1.2.840.113549.1.12.1.6" => decrypt_pkcs12(5, cbc::<Rc2>),
        // PBEWithMD5AndDES, the default of `openssl pkcs8` before 1.1.
        "1.2.840.113549.1.5.3" => {
            let (salt, iterations) = salt_and_iterations()?;
            let seed = [password.as_bytes(), &salt].concat();
            let derived = (0..iterations).fold(seed, |last, _| md5(&[&last]));
            let (key, iv) = derived.split_at(8);
            cbc::<Des>(key, iv, data)
        }
        // The proprietary cipher of JKS.
        "1.3.6.1.4.1.42.2.17.1.1" => jks(data, &utf16(password)),
        // PBEWithMD5AndTripleDES, of JCEKS.
        "1.3.6.1.4.1.42.2.19.1" => {
            let (salt, iterations) = salt_and_iterations()?;
            // Each half of the salt gives 16 derived bytes.
            let derive = |half: &[u8]| {
                (0..iterations).fold(half.to_vec(), |last, _| md5(&[&last, password.as_bytes()]))
            };
            let (first, second) = salt.split_at(salt.len() / 2);
            let derived = [derive(first), derive(second)].concat();
            let (key, iv) = derived.split_at(24);
            cbc::<TdesEde3>(key, iv, data)
        }
        "1.2.840.113549.1.12.1.1" | "1.2.840.113549.1.12.1.2" => Err(unsupported("RC4")),
        other => Err(unsupported(other)),
    }
}

/// Decrypts a key with a `DEK-Info` header. OpenSSL derives the cipher's key with MD5, salted with the IV.
pub(super) fn decrypt_traditional(cipher: &str, iv: &[u8], data: &[u8], password: &str) -> Decrypted {
    // Two chained digests give 32 bytes, of which each cipher uses as many as it needs.
    let salt = &iv[..8];
    let first = md5(&[password.as_bytes(), salt]);
    let second = md5(&[&first, password.as_bytes(), salt]);
    let key = [first, second].concat();
    match cipher {
        "AES-128-CBC" => cbc::<aes::Aes128>(&key[..16], iv, data),
        "AES-192-CBC" => cbc::<aes::Aes192>(&key[..24], iv, data),
        "AES-256-CBC" => cbc::<aes::Aes256>(&key, iv, data),
        "DES-EDE3-CBC" => cbc::<TdesEde3>(&key[..24], iv, data),
        "DES-CBC" => cbc::<Des>(&key[..8], iv, data),
        _ => Err(unsupported("in the DEK-Info header")),
    }
}

pub(super) fn check_iterations(count: i64) -> Result<(), StoreError> {
    match count {
        1..=ITERATIONS_MAX => Ok(()),
        _ => Err(StoreError::Unsupported(format!("an iteration count of {count}"))),
    }
}

/// Encodes text as big-endian UTF-16.
pub(super) fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_be_bytes).collect()
}

fn pbes2(parameters: &[u8], data: &[u8], password: &str) -> Decrypted {
    let parameters = Parameters::from_der(parameters).map_err(|_| unsupported("of this PBES2 variant"))?;
    let too_costly = || StoreError::Unsupported("so costly a key derivation".to_owned());
    match &parameters.kdf {
        Kdf::Pbkdf2(kdf) => check_iterations(kdf.iteration_count.into())?,
        Kdf::Scrypt(kdf) => {
            let r_times_p = u64::from(kdf.block_size) * u64::from(kdf.parallelization);
            if kdf.cost_parameter.saturating_mul(r_times_p) > SCRYPT_COST_MAX {
                return Err(too_costly());
            }
        }
        _ => return Err(too_costly()),
    }
    parameters.decrypt(password, data).map_err(|_| StoreError::Password)
}

/// Decrypts a key of a JKS file. The data is a salt, the key XORed with a chain of SHA-1 digests, and a checksum.
fn jks(data: &[u8], password: &[u8]) -> Decrypted {
    let (salt, rest) = data.split_first_chunk::<20>().ok_or(StoreError::Malformed)?;
    let (encrypted, checksum) = rest.split_last_chunk::<20>().ok_or(StoreError::Malformed)?;
    let digest = |bytes: &[u8]| <[u8; 20]>::from(Sha1::digest([password, bytes].concat()));
    let stream = std::iter::successors(Some(digest(salt)), |last| Some(digest(last))).flatten();
    let key: Vec<u8> = encrypted.iter().zip(stream).map(|(byte, mask)| byte ^ mask).collect();
    if digest(&key) == *checksum { Ok(key) } else { Err(StoreError::Password) }
}

fn cbc<C: BlockCipherDecrypt + KeyInit>(key: &[u8], iv: &[u8], data: &[u8]) -> Decrypted {
    let cipher = cbc::Decryptor::<C>::new_from_slices(key, iv).map_err(|_| StoreError::Malformed)?;
    cipher.decrypt_padded_vec::<Pkcs7>(data).map_err(|_| StoreError::Password)
}

fn md5(parts: &[&[u8]]) -> Vec<u8> {
    Md5::digest(parts.concat()).to_vec()
}

fn unsupported(cipher: &str) -> StoreError {
    StoreError::Unsupported(format!("the cipher {cipher}"))
}
