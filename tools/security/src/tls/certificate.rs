//! Parses an X.509 certificate of any version, and answers questions about its fields.
//!
//! The `x509-cert` crate refuses some certificates that Java accepts, because of their extensions or dates. So this
//! module parses the extensions itself, and gives the crate only the other fields. In those, it first replaces any
//! date before 1970 with the start of that year.
//!
//! An error string is the second half of a sentence, such as "has a malformed extension". The caller puts the
//! certificate's name before it.

use std::collections::BTreeSet;

use der::asn1::{AnyRef, BitStringRef, ObjectIdentifier};
use der::oid::AssociatedOid;
use der::oid::db::{rfc4519, rfc5280, rfc5912};
use der::{Decode, DecodeOwned, Encode, Tag, TagNumber, Tagged};
use rustls::pki_types::CertificateDer;
use x509_cert::certificate::{Raw, TbsCertificateInner, Version};
use x509_cert::ext::pkix::name::{DirectoryString, GeneralName};
use x509_cert::ext::pkix::{
    AuthorityKeyIdentifier, BasicConstraints, ExtendedKeyUsage, SubjectAltName, SubjectKeyIdentifier,
};
use x509_cert::spki::AlgorithmIdentifierOwned;

use super::algorithms::ALGORITHMS;
use super::name::{same_name, shown};
use crate::text::utc;

/// The error for an extension that cannot be parsed.
pub(super) const MALFORMED: &str = "has a malformed extension; issue it again";
/// The smallest RSA key that ring accepts.
const RSA_BITS_MIN: usize = 2048;

#[derive(Clone, Debug)]
pub(super) struct Certificate {
    pub(super) der: CertificateDer<'static>,
    /// All fields except for the extensions.
    pub(super) fields: TbsCertificateInner<Raw>,
    pub(super) extensions: Vec<Extension>,
}

#[derive(Clone, Debug)]
pub(super) struct Extension {
    /// The bytes of the identifier. The `der` crate refuses long ones, such as those made from a UUID.
    pub(super) id: Vec<u8>,
    pub(super) is_critical: bool,
    pub(super) value: Vec<u8>,
}

impl Extension {
    fn parse(parts: &[AnyRef<'_>]) -> Option<Self> {
        let (id, is_critical, value) = match parts {
            [id, value] => (id, false, value),
            [id, critical, value] => (id, boolean(critical)?, value),
            _ => return None,
        };
        let has_valid_tags = id.tag() == Tag::ObjectIdentifier && value.tag() == Tag::OctetString;
        has_valid_tags.then(|| Self { id: id.value().to_vec(), is_critical, value: value.value().to_vec() })
    }
}

impl Certificate {
    pub(super) fn parse(der: &CertificateDer<'_>) -> Option<Self> {
        const EXTENSIONS: Tag = Tag::ContextSpecific { constructed: true, number: TagNumber(3) };
        let [signed, algorithm, _signature] = Vec::<AnyRef<'_>>::from_der(der).ok()?[..] else { return None };
        let mut parts: Vec<AnyRef<'_>> = signed.decode_as().ok()?;

        // The extensions, if there are any, are the last of the signed parts.
        let encoded_extensions = match parts.pop_if(|last| last.tag() == EXTENSIONS) {
            Some(list) => Vec::<Vec<AnyRef<'_>>>::from_der(list.value()).ok()?,
            None => Vec::new(),
        };
        let extensions: Vec<_> =
            encoded_extensions.iter().map(|encoded| Extension::parse(encoded)).collect::<Option<_>>()?;

        // The validity follows the serial number, the algorithm and the issuer. An optional version comes before those.
        let validity_index = if parts.first()?.tag() == Tag::Integer { 3 } else { 4 };
        let validity = clamped_validity(*parts.get(validity_index)?).ok()?;
        parts[validity_index] = AnyRef::from_der(&validity).ok()?;
        let fields = TbsCertificateInner::<Raw>::from_der(&parts.to_der().ok()?).ok()?;

        // Refuse anything ambiguous, such as a repeated extension. The algorithm is stated twice, and the outer copy is
        // not signed, so the two must be equal.
        let ids: BTreeSet<_> = extensions.iter().map(|extension| &extension.id).collect();
        let is_valid = algorithm.to_der().ok()? == fields.signature().to_der().ok()?
            && ids.len() == extensions.len()
            && fields.extensions().is_none()
            && !fields.issuer().is_empty()
            && (fields.version() == Version::V3 || extensions.is_empty());
        is_valid.then(|| Self { der: der.clone().into_owned(), fields, extensions })
    }

    pub(super) fn subject(&self) -> String {
        shown(self.fields.subject())
    }

    pub(super) fn issuer(&self) -> String {
        shown(self.fields.issuer())
    }

    pub(super) fn public_key(&self) -> &[u8] {
        self.fields.subject_public_key_info().subject_public_key.raw_bytes()
    }

    pub(super) fn key_type(&self) -> ObjectIdentifier {
        self.fields.subject_public_key_info().algorithm.oid
    }

    pub(super) fn key_algorithm(&self) -> Option<Vec<u8>> {
        algorithm_bytes(&self.fields.subject_public_key_info().algorithm)
    }

    pub(super) fn signature_algorithm(&self) -> Option<Vec<u8>> {
        algorithm_bytes(self.fields.signature())
    }

    pub(super) fn is_signed_by(&self, issuer: &Self) -> bool {
        let verify = || {
            // The signature covers the bytes as they were sent, which encoding the fields again might not give.
            let [signed, _, signature] = Vec::<AnyRef<'_>>::from_der(&self.der).ok()?[..] else {
                return None;
            };
            let signature = signature.decode_as::<BitStringRef<'_>>().ok()?.as_bytes()?;
            let key_kind = issuer.key_algorithm()?;
            let signature_kind = self.signature_algorithm()?;
            let algorithm = ALGORITHMS.iter().map(|entry| entry.algorithm).find(|algorithm| {
                *algorithm.signature_alg_id() == *signature_kind
                    && *algorithm.public_key_alg_id() == *key_kind
            })?;
            algorithm.verify_signature(issuer.public_key(), &signed.to_der().ok()?, signature).ok()
        };
        verify().is_some()
    }

    pub(super) fn raw_extension(&self, id: ObjectIdentifier) -> Option<&Extension> {
        self.extensions.iter().find(|extension| extension.id == id.as_bytes())
    }

    /// Parses the extension of type `T`, if the certificate has it.
    pub(super) fn extension<T: AssociatedOid + DecodeOwned>(&self) -> Result<Option<T>, String> {
        let Some(extension) = self.raw_extension(T::OID) else { return Ok(None) };
        T::from_der(&extension.value).map(Some).map_err(|_| MALFORMED.to_owned())
    }

    pub(super) fn alternative_names(&self) -> Result<Vec<GeneralName>, String> {
        let Some(SubjectAltName(names)) = self.extension::<SubjectAltName>()? else { return Ok(Vec::new()) };
        if names.is_empty() {
            return Err("has an empty list of alternative names; issue it again".to_owned());
        }
        Ok(names)
    }

    /// The number of CAs that may follow this one in a path, or `None` if it is not a CA.
    pub(super) fn path_length_max(&self) -> Result<Option<usize>, String> {
        let Some(extension) = self.raw_extension(BasicConstraints::OID) else { return Ok(None) };
        // This is parsed by hand, because the `x509-cert` crate refuses a length above 255. The parts are the flag for
        // a CA, which is false by default, and the length, which is unlimited by default.
        let parts = Vec::<AnyRef<'_>>::from_der(&extension.value).map_err(|_| MALFORMED)?;
        let is_ca = parts.first().and_then(boolean).unwrap_or(false);
        if !is_ca {
            return Ok(None);
        }
        let length = parts.get(1).map_or(Ok(i32::MAX), |length| length.decode_as()).map_err(|_| MALFORMED)?;
        Ok(Some(length.try_into().map_err(|_| MALFORMED)?))
    }

    /// The most specific common name.
    pub(super) fn common_name(&self) -> Option<String> {
        let parts = self.fields.subject().iter_rdn();
        let name = parts.filter_map(|part| part.iter().find(|one| one.oid == rfc4519::COMMON_NAME)).last()?;
        let text =
            DirectoryString::from_der(&name.value.to_der().ok()?).map(|text| text.value().into_owned());
        text.or_else(|_| String::from_utf8(name.value.value().to_vec())).ok()
    }

    pub(super) fn is_self_issued(&self) -> bool {
        self.has_issuer_by_name(self)
    }

    /// Whether `issuer` has the name of this certificate's issuer. It checks no signature.
    pub(super) fn has_issuer_by_name(&self, issuer: &Self) -> bool {
        same_name(self.fields.issuer(), issuer.fields.subject())
    }

    /// Whether two certificates belong to the same CA, as after a renewal or cross-signing.
    pub(super) fn has_same_name_and_key(&self, other: &Self) -> bool {
        self.public_key() == other.public_key() && same_name(self.fields.subject(), other.fields.subject())
    }

    /// Like [`has_issuer_by_name`](Self::has_issuer_by_name), and also compares the key identifiers, if both
    /// certificates have one.
    pub(super) fn has_issuer_by_key_id(&self, issuer: &Self) -> bool {
        let wanted = self.extension::<AuthorityKeyIdentifier>().ok().flatten();
        let found = issuer.extension::<SubjectKeyIdentifier>().ok().flatten();
        let do_ids_match = match (wanted.and_then(|id| id.key_identifier), found) {
            (Some(wanted), Some(SubjectKeyIdentifier(found))) => wanted == found,
            _ => true,
        };
        self.has_issuer_by_name(issuer) && do_ids_match
    }

    /// Like [`has_issuer_by_key_id`](Self::has_issuer_by_key_id), and also compares the issuer's serial number, if this
    /// certificate states it.
    pub(super) fn has_issuer_by_serial(&self, issuer: &Self) -> bool {
        let wanted = self.extension::<AuthorityKeyIdentifier>().ok().flatten();
        let serial = wanted.and_then(|id| id.authority_cert_serial_number);
        self.has_issuer_by_key_id(issuer)
            && serial.is_none_or(|serial| serial.as_bytes() == issuer.fields.serial_number().as_bytes())
    }

    /// Whether Java would take the trusted certificate `anchor` for this certificate's issuer. Java compares the name
    /// and the key identifier. If `anchor` has version 3, it also compares the serial number.
    pub(super) fn selects_anchor(&self, anchor: &Self) -> bool {
        match anchor.fields.version() {
            Version::V3 => self.has_issuer_by_serial(anchor),
            _ => self.has_issuer_by_key_id(anchor),
        }
    }

    /// Says why the certificate is not valid at `now_ms`, or returns `None` if it is valid.
    pub(super) fn date_problem(&self, now_ms: i64) -> Option<String> {
        let validity = self.fields.validity();
        let [from, until] =
            [validity.not_before, validity.not_after].map(|time| time.to_unix_duration().as_millis() as i64);
        if now_ms > until {
            return Some(format!("expired at {} UTC", utc(until)));
        }
        (now_ms < from).then(|| format!("is not valid before {} UTC", utc(from)))
    }

    /// Whether the extended key usage is absent, or lists one of `wanted`.
    pub(super) fn allows_any_usage(&self, wanted: &[ObjectIdentifier]) -> Result<bool, String> {
        let Some(extension) = self.raw_extension(ExtendedKeyUsage::OID) else { return Ok(true) };
        // Compare the usages as bytes, because a private identifier may be longer than the `der` crate allows.
        let usages = Vec::<AnyRef<'_>>::from_der(&extension.value).map_err(|_| MALFORMED)?;
        Ok(usages.iter().any(|usage| wanted.iter().any(|one| one.as_bytes() == usage.value())))
    }

    pub(super) fn allows_client_auth(&self) -> bool {
        self.allows_any_usage(&[rfc5912::ID_KP_CLIENT_AUTH, rfc5280::ANY_EXTENDED_KEY_USAGE]).unwrap_or(true)
    }

    /// Returns a message if the certificate has an RSA key that is too short.
    pub(super) fn key_problem(&self) -> Option<String> {
        // An RSA key is a sequence of its modulus and its exponent. Other kinds of key do not have that form.
        let numbers = Vec::<der::asn1::UintRef<'_>>::from_der(self.public_key()).ok()?;
        let bits = 8 * numbers.first()?.as_bytes().len();
        (bits < RSA_BITS_MIN).then(|| {
            format!(
                "{} has a {bits}-bit RSA key; replace it with one of at least {RSA_BITS_MIN} bits",
                self.subject()
            )
        })
    }
}

/// Moves dates before 1970, which the `der` crate refuses, to the start of that year.
fn clamped_validity(validity: AnyRef<'_>) -> der::Result<Vec<u8>> {
    let mut times: Vec<AnyRef<'_>> = validity.decode_as()?;
    for time in &mut times {
        let is_early = match (time.tag(), time.value()) {
            // The form is YYMMDDhhmmssZ. The two digits of the year stand for 1950 to 2049.
            (Tag::UtcTime, text @ [b'5' | b'6', .., b'Z']) => text.len() == 13,
            // The form is YYYYMMDDhhmmssZ.
            (Tag::GeneralizedTime, text @ [.., b'Z']) => text.len() == 15 && text < b"1970".as_slice(),
            _ => false,
        };
        // Both forms must have only digits before the final Z.
        if is_early && time.value().iter().rev().skip(1).all(u8::is_ascii_digit) {
            *time = AnyRef::new(Tag::UtcTime, b"700101000000Z")?;
        }
    }
    times.to_der()
}

/// An AlgorithmIdentifier without its header, as rustls compares it.
fn algorithm_bytes(algorithm: &AlgorithmIdentifierOwned) -> Option<Vec<u8>> {
    Some(AnyRef::from_der(&algorithm.to_der().ok()?).ok()?.value().to_vec())
}

/// Like Java, takes any value but zero as true.
fn boolean(value: &AnyRef<'_>) -> Option<bool> {
    let [byte] = value.value() else { return None };
    (value.tag() == Tag::Boolean).then_some(*byte != 0)
}

/// Builds the chain of issuers from `pool[leaf]` upwards. If several certificates could be the issuer, it takes the
/// first after `leaf` in the pool.
pub(super) fn chain(pool: &[Certificate], leaf: usize) -> Vec<&Certificate> {
    const LENGTH_MAX: usize = 10;
    let mut top = &pool[leaf];
    let mut chain = vec![top];
    while !top.is_self_issued() && chain.len() < LENGTH_MAX {
        let is_unused = |other: &Certificate| chain.iter().all(|used| used.der != other.der);
        let mut candidates = pool[leaf..].iter().chain(&pool[..leaf]);
        let Some(issuer) = candidates.find(|other| top.has_issuer_by_key_id(other) && is_unused(other))
        else {
            break;
        };
        chain.push(issuer);
        top = issuer;
    }
    chain
}
