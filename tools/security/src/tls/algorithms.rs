//! The signature and key exchange algorithms for TLS.
//!
//! They are those of rustls's ring provider, extended by those that Java also accepts: P-521, ECDSA with SHA-512, and
//! RSA keys that are restricted to PSS. The aws-lc provider has most of the additions, but takes minutes to build.
//!
//! A *scheme* is the code by which TLS names a kind of signature in a handshake. Certificates use X.509 algorithm
//! identifiers instead: one for the kind of key, and one for the kind of signature.

use std::fmt;
use std::sync::{Arc, LazyLock};

use der::asn1::{AnyRef, ObjectIdentifier};
use der::oid::db::{rfc5912, rfc8410};
use der::{Decode, Tagged};
use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::signature::hazmat::PrehashVerifier;
use pkcs12::safe_bag::PrivateKeyInfo;
use rustls::SignatureScheme::{self, *};
use rustls::crypto::{
    ActiveKeyExchange, CryptoProvider, SharedSecret, SupportedKxGroup, WebPkiSupportedAlgorithms, ring,
};
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm, alg_id,
};
use rustls::sign::{Signer, SigningKey};
use rustls::{Error, NamedGroup, PeerMisbehaved, SignatureAlgorithm};
use sha2::{Digest, Sha256, Sha384, Sha512};
use x509_cert::spki::SubjectPublicKeyInfoOwned;

pub(super) type Algorithm = &'static dyn SignatureVerificationAlgorithm;

/// Pairs of RSA-PSS schemes: the one for an ordinary RSA key, and the one for a key that is restricted to PSS
/// (`rsa_pss_pss_*`). rustls has no names for the latter.
const PSS_SCHEMES: [(SignatureScheme, SignatureScheme); 3] =
    [(RSA_PSS_SHA256, Unknown(0x0809)), (RSA_PSS_SHA384, Unknown(0x080a)), (RSA_PSS_SHA512, Unknown(0x080b))];
/// id-RSASSA-PSS without parameters.
const PSS_KEY: AlgorithmIdentifier =
    AlgorithmIdentifier::from_slice(b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0a");

/// The argument of `to_sec1_point` that gives an uncompressed point.
const UNCOMPRESSED: bool = false;

/// A way to verify one kind of signature with one kind of key.
pub(super) struct SupportedAlgorithm {
    /// The scheme under which it may sign a handshake. Without one, it is only for certificates.
    pub(super) scheme: Option<SignatureScheme>,
    pub(super) algorithm: Algorithm,
}

/// All signature algorithms: ring's, and then the additions.
pub(super) static ALGORITHMS: LazyLock<Vec<SupportedAlgorithm>> = LazyLock::new(|| {
    let of_ring = provider().signature_verification_algorithms;
    let mut all = Vec::new();
    for &(scheme, algorithms) in of_ring.mapping {
        for &algorithm in algorithms {
            all.push(SupportedAlgorithm { scheme: Some(scheme), algorithm });
        }
    }
    for &algorithm in of_ring.all {
        all.push(SupportedAlgorithm { scheme: None, algorithm });
    }
    all.extend(added_ecdsa());
    all.extend(added_pss(&of_ring));
    all
});

/// The pairs of an ECDSA curve and a hash that ring lacks.
fn added_ecdsa() -> Vec<SupportedAlgorithm> {
    macro_rules! ecdsa {
        ($scheme:ident, $curve:ident, $key:ident, $hash:ident, $signature:ident) => {
            added(
                $scheme,
                alg_id::$key,
                alg_id::$signature,
                Box::new(|key, message, signature| {
                    let key = $curve::ecdsa::VerifyingKey::from_sec1_bytes(key).ok()?;
                    // The curve's crate refuses a digest of less than half the size of the curve, such as SHA-256 on
                    // P-521. Pad it to 48 bytes with leading zeros, which do not change its value.
                    let digest = $hash::digest(message);
                    let padded = [&[0; 16][..48_usize.saturating_sub(digest.len())], &digest[..]].concat();
                    key.verify_prehash(&padded, &$curve::ecdsa::Signature::from_der(signature).ok()?).ok()
                }),
            )
        };
    }

    // The arguments are the TLS scheme, the curve's crate, the key's algorithm id, the hash, and the signature's id.
    // Under TLS 1.2, a scheme fixes only the hash, so the curve in its name need not be that of the key.
    vec![
        ecdsa!(ECDSA_NISTP521_SHA512, p521, ECDSA_P521, Sha512, ECDSA_SHA512),
        ecdsa!(ECDSA_NISTP384_SHA384, p521, ECDSA_P521, Sha384, ECDSA_SHA384),
        ecdsa!(ECDSA_NISTP256_SHA256, p521, ECDSA_P521, Sha256, ECDSA_SHA256),
        ecdsa!(ECDSA_NISTP521_SHA512, p384, ECDSA_P384, Sha512, ECDSA_SHA512),
        ecdsa!(ECDSA_NISTP521_SHA512, p256, ECDSA_P256, Sha512, ECDSA_SHA512),
    ]
}

/// The algorithms for RSA keys that are restricted to PSS. Their signatures are like those of ordinary RSA keys, so
/// ring verifies them. Only the scheme and the key's identifier differ.
fn added_pss(of_ring: &WebPkiSupportedAlgorithms) -> Vec<SupportedAlgorithm> {
    let mut all = Vec::new();
    for (ordinary, restricted) in PSS_SCHEMES {
        let of_scheme = of_ring.mapping.iter().filter(|(scheme, _)| *scheme == ordinary);
        for &inner in of_scheme.flat_map(|(_, algorithms)| *algorithms) {
            // A PSS key has either no parameters, or the same parameters as its signatures.
            for key_id in [PSS_KEY, inner.signature_alg_id()] {
                let verify = move |key: &[u8], message: &[u8], signature: &[u8]| {
                    inner.verify_signature(key, message, signature).ok()
                };
                all.push(added(restricted, key_id, inner.signature_alg_id(), Box::new(verify)));
            }
        }
    }
    all
}

/// Creates an entry for `ALGORITHMS`. It leaks the algorithm, because rustls needs a static reference.
fn added(
    scheme: SignatureScheme,
    key: AlgorithmIdentifier,
    signature: AlgorithmIdentifier,
    verify: Box<Verify>,
) -> SupportedAlgorithm {
    let algorithm = Box::leak(Box::new(AddedAlgorithm { key, signature, verify })) as Algorithm;
    SupportedAlgorithm { scheme: Some(scheme), algorithm }
}

pub(super) fn provider() -> CryptoProvider {
    #[allow(deprecated, reason = "ring lacks post-quantum key exchange, but builds much faster than aws-lc")]
    let mut provider = ring::default_provider();
    // Under TLS 1.2, a broker uses a P-521 certificate only if the client also offers that group.
    provider.kx_groups.push(&P521);
    provider
}

/// Finds the algorithm of a handshake signature. `key` is the algorithm identifier of the signer's key.
pub(super) fn for_handshake(scheme: SignatureScheme, key: &[u8], is_tls13: bool) -> Option<Algorithm> {
    if is_tls13 && !is_allowed_in_tls13(scheme, key) {
        return None;
    }
    let found = ALGORITHMS
        .iter()
        .find(|entry| entry.scheme == Some(scheme) && *entry.algorithm.public_key_alg_id() == *key);
    found.map(|entry| entry.algorithm)
}

/// TLS 1.3 forbids PKCS#1 padding, and ties each curve to one hash.
fn is_allowed_in_tls13(scheme: SignatureScheme, key: &[u8]) -> bool {
    match scheme {
        RSA_PKCS1_SHA256 | RSA_PKCS1_SHA384 | RSA_PKCS1_SHA512 => false,
        ECDSA_NISTP256_SHA256 => *key == *alg_id::ECDSA_P256,
        ECDSA_NISTP384_SHA384 => *key == *alg_id::ECDSA_P384,
        ECDSA_NISTP521_SHA512 => *key == *alg_id::ECDSA_P521,
        _ => true,
    }
}

/// Verifies a signature. The arguments are a public key, a message and the signature.
type Verify = dyn Fn(&[u8], &[u8], &[u8]) -> Option<()> + Send + Sync;

/// A signature algorithm that ring lacks.
struct AddedAlgorithm {
    key: AlgorithmIdentifier,
    signature: AlgorithmIdentifier,
    verify: Box<Verify>,
}

impl SignatureVerificationAlgorithm for AddedAlgorithm {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        (self.verify)(key, message, signature).ok_or(InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.key
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.signature
    }
}

impl fmt::Debug for AddedAlgorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} with {:?}", self.signature, self.key)
    }
}

/// Loads a private key, and returns it with its public key. An error is the end of a sentence about the key.
pub(super) fn signing_key(key: &PrivateKeyDer<'_>) -> Result<(Arc<dyn SigningKey>, Vec<u8>), &'static str> {
    const UNSUPPORTED: &str =
        "is damaged, or is not of a supported kind: RSA, P-256, P-384, P-521 or Ed25519";
    let rsa = |pkcs1: &[u8]| {
        ring::sign::any_supported_type(&PrivateKeyDer::Pkcs1(pkcs1.into()))
            .map_err(|_| "is not an RSA key of 2,048 to 4,096 bits")
    };

    // ring loads RSA and Ed25519 keys. ECDSA keys return early, because `ecdsa_key` also gives their public key.
    let loaded = match key {
        PrivateKeyDer::Pkcs1(_) => rsa(key.secret_der())?,
        PrivateKeyDer::Pkcs8(pkcs8) => match PrivateKeyInfo::from_der(key.secret_der()) {
            Ok(info) if [rfc5912::RSA_ENCRYPTION, rfc5912::ID_RSASSA_PSS].contains(&info.algorithm.oid) => {
                rsa(info.private_key.as_bytes())?
            }
            Ok(info) if info.algorithm.oid != rfc8410::ID_ED_25519 => {
                let curve = info.algorithm.parameters.and_then(|curve| curve.decode_as().ok());
                return ecdsa_key(info.private_key.as_bytes(), curve).ok_or(UNSUPPORTED);
            }
            _ => ring::sign::any_eddsa_type(pkcs8).map_err(|_| UNSUPPORTED)?,
        },
        // The remaining format is SEC 1, in which the key names its own curve.
        _ => return ecdsa_key(key.secret_der(), None).ok_or(UNSUPPORTED),
    };

    let public = SubjectPublicKeyInfoOwned::from_der(&loaded.public_key().ok_or(UNSUPPORTED)?)
        .map_err(|_| UNSUPPORTED)?;
    Ok((loaded, public.subject_public_key.raw_bytes().to_vec()))
}

/// Loads a SEC 1 key, and returns it with its public key. ring cannot load keytool's keys, which omit the public key.
///
/// `curve` is the curve that a PKCS#8 wrapper names. Without one, the key must name its curve itself.
fn ecdsa_key(sec1: &[u8], curve: Option<ObjectIdentifier>) -> Option<(Arc<dyn SigningKey>, Vec<u8>)> {
    // The fields are a version, the private key, and optionally the curve and the public key.
    let fields = Vec::<AnyRef<'_>>::from_der(sec1).ok()?;
    let own_curve = fields.get(2).filter(|field| field.tag().is_context_specific());
    let curve = curve.or_else(|| ObjectIdentifier::from_der(own_curve?.value()).ok())?;
    macro_rules! load {
        ($curve:ident, $scheme:ident) => {{
            let key = $curve::ecdsa::SigningKey::from_slice(fields.get(1)?.value()).ok()?;
            let public = key.verifying_key().to_sec1_point(UNCOMPRESSED).as_bytes().to_vec();
            let sign = move |message: &[u8]| {
                let signature: Result<$curve::ecdsa::Signature, _> = key.try_sign(message);
                Ok(signature.map_err(|error| Error::General(error.to_string()))?.to_der().as_bytes().to_vec())
            };
            Some((Arc::new(SingleSchemeKey { scheme: $scheme, sign: Arc::new(sign) }) as _, public))
        }};
    }
    match curve {
        rfc5912::SECP_256_R_1 => load!(p256, ECDSA_NISTP256_SHA256),
        rfc5912::SECP_384_R_1 => load!(p384, ECDSA_NISTP384_SHA384),
        rfc5912::SECP_521_R_1 => load!(p521, ECDSA_NISTP521_SHA512),
        _ => None,
    }
}

/// Makes an RSA key sign for a certificate whose key is restricted to PSS. `algorithm` is the certificate's key
/// algorithm, with its PSS parameters.
pub(super) fn restricted_to_pss(key: &dyn SigningKey, algorithm: &[u8]) -> Option<Arc<dyn SigningKey>> {
    // Find the first PSS scheme that the certificate's parameters allow. Such keys work only with TLS 1.3.
    let is_tls13 = true;
    let (ordinary, scheme) = PSS_SCHEMES
        .into_iter()
        .find(|(_, restricted)| for_handshake(*restricted, algorithm, is_tls13).is_some())?;
    let signer = key.choose_scheme(&[ordinary])?;
    Some(Arc::new(SingleSchemeKey { scheme, sign: Arc::new(move |message| signer.sign(message)) }))
}

type Sign = dyn Fn(&[u8]) -> Result<Vec<u8>, Error> + Send + Sync;

/// A private key that signs under exactly one scheme.
#[derive(Clone)]
struct SingleSchemeKey {
    scheme: SignatureScheme,
    sign: Arc<Sign>,
}

impl SigningKey for SingleSchemeKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&self.scheme).then(|| Box::new(self.clone()) as _)
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        // The only schemes without a name are those of `PSS_SCHEMES`.
        if matches!(self.scheme, Unknown(_)) { SignatureAlgorithm::RSA } else { SignatureAlgorithm::ECDSA }
    }
}

impl Signer for SingleSchemeKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        (self.sign)(message)
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme
    }
}

impl fmt::Debug for SingleSchemeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.scheme.fmt(f)
    }
}

/// ECDHE key exchange on the curve P-521.
#[derive(Debug)]
pub(super) struct P521;

struct P521Exchange {
    secret: p521::SecretKey,
    public: Vec<u8>,
}

impl SupportedKxGroup for P521 {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        use p521::elliptic_curve::sec1::ToSec1Point;
        let mut bytes = [0; 66];
        provider().secure_random.fill(&mut bytes)?;
        bytes[0] &= 1;
        // These are 521 random bits. All but one in 2^260 of such numbers are valid keys.
        let secret = p521::SecretKey::from_slice(&bytes).map_err(|_| Error::FailedToGetRandomBytes)?;
        let public = secret.public_key().to_sec1_point(UNCOMPRESSED).as_bytes().to_vec();
        Ok(Box::new(P521Exchange { secret, public }))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

impl ActiveKeyExchange for P521Exchange {
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, Error> {
        // TLS allows only uncompressed points, whose first byte is 4.
        let peer = p521::PublicKey::from_sec1_bytes(peer).ok().filter(|_| peer.starts_with(&[4]));
        let peer = peer.ok_or(PeerMisbehaved::InvalidKeyShare)?;
        let shared = p521::ecdh::diffie_hellman(self.secret.to_nonzero_scalar(), peer.as_affine());
        Ok(SharedSecret::from(&shared.raw_secret_bytes()[..]))
    }

    fn pub_key(&self) -> &[u8] {
        &self.public
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}
