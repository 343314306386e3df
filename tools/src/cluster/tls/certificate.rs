//! A parsed X.509 certificate of any version.

use der::asn1::{AnyRef, ObjectIdentifier};
use der::oid::db::{rfc4519, rfc5912};
use der::{Decode, Encode};
use rustls::pki_types::CertificateDer;
use x509_cert::certificate::{CertificateInner, Raw, TbsCertificateInner, Version};
use x509_cert::ext::pkix::name::DirectoryString;
use x509_cert::ext::pkix::{
    AuthorityKeyIdentifier, BasicConstraints, ExtendedKeyUsage, KeyUsage, SubjectKeyIdentifier,
};
use x509_cert::name::Name;

use crate::output::text::{cut, utc};

/// The smallest RSA key that ring accepts.
const RSA_BITS_MIN: usize = 2048;

#[derive(Clone, Debug)]
pub(super) struct Certificate {
    pub(super) der: CertificateDer<'static>,
    pub(super) fields: TbsCertificateInner<Raw>,
}

impl Certificate {
    pub(super) fn parse(der: &CertificateDer<'_>) -> Option<Self> {
        let fields = CertificateInner::<Raw>::from_der(der).ok()?.tbs_certificate().clone();
        Some(Self { der: der.clone().into_owned(), fields })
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

    /// The key's AlgorithmIdentifier without its header, as rustls compares it.
    pub(super) fn key_algorithm(&self) -> Option<Vec<u8>> {
        let der = self.fields.subject_public_key_info().algorithm.to_der().ok()?;
        Some(AnyRef::from_der(&der).ok()?.value().to_vec())
    }

    /// The most specific common name.
    pub(super) fn common_name(&self) -> Option<String> {
        let name = self.fields.subject().iter().filter(|part| part.oid == rfc4519::COMMON_NAME).last()?;
        let text =
            DirectoryString::from_der(&name.value.to_der().ok()?).map(|text| text.value().into_owned());
        text.or_else(|_| String::from_utf8(name.value.value().to_vec())).ok()
    }

    /// Java's rule for a trust anchor. Before version 3, a certificate cannot say whether it is a CA.
    pub(super) fn may_issue(&self) -> bool {
        match self.fields.version() {
            Version::V3 => {
                matches!(self.fields.get_extension::<BasicConstraints>(), Ok(Some((_, found))) if found.ca)
            }
            _ => self.is_self_issued(),
        }
    }

    /// Whether the key usage, if there is one, allows signing certificates.
    pub(super) fn may_sign_certificates(&self) -> bool {
        self.fields
            .get_extension::<KeyUsage>()
            .is_ok_and(|usage| usage.is_none_or(|(_, usage)| usage.key_cert_sign()))
    }

    pub(super) fn is_self_issued(&self) -> bool {
        same_name(self.fields.subject(), self.fields.issuer())
    }

    /// Compares names and key identifiers, but checks no signature.
    pub(super) fn names_as_issuer(&self, issuer: &Self) -> bool {
        let wanted = self.fields.get_extension::<AuthorityKeyIdentifier>().ok().flatten();
        let found = issuer.fields.get_extension::<SubjectKeyIdentifier>().ok().flatten();
        let ids = wanted.and_then(|(_, id)| id.key_identifier).zip(found);
        same_name(self.fields.issuer(), issuer.fields.subject())
            && ids.is_none_or(|(wanted, (_, found))| wanted == found.0)
    }

    /// Says why the certificate is not valid at this time.
    pub(super) fn date_problem(&self, now_ms: i64) -> Option<String> {
        let validity = self.fields.validity();
        let [from, until] =
            [validity.not_before, validity.not_after].map(|time| time.to_unix_duration().as_millis() as i64);
        if now_ms > until {
            return Some(format!("expired at {} UTC", utc(until)));
        }
        (now_ms < from).then(|| format!("is not valid before {} UTC", utc(from)))
    }

    pub(super) fn allows_client_auth(&self) -> bool {
        let usage = self.fields.get_extension::<ExtendedKeyUsage>().ok().flatten();
        usage.is_none_or(|(_, usage)| usage.0.contains(&rfc5912::ID_KP_CLIENT_AUTH))
    }

    /// Says why an RSA key is too short.
    pub(super) fn key_problem(&self) -> Option<String> {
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

/// Ignores case and string types, as Java does.
pub(super) fn same_name(a: &Name, b: &Name) -> bool {
    a == b || a.to_string().to_lowercase() == b.to_string().to_lowercase()
}

pub(super) fn shown(name: &Name) -> String {
    format!("\"{}\"", cut(&name.to_string(), 200))
}

/// Follows the issuers from `pool[leaf]`. Among certificates of one name, the next in the pool is taken.
pub(super) fn chain(pool: &[Certificate], leaf: usize) -> Vec<&Certificate> {
    const LENGTH_MAX: usize = 10;
    let mut chain = vec![&pool[leaf]];
    while let Some(last) = chain.last().filter(|last| !last.is_self_issued() && chain.len() < LENGTH_MAX) {
        let mut others = pool[leaf..].iter().chain(&pool[..leaf]);
        match others
            .find(|other| last.names_as_issuer(other) && chain.iter().all(|used| used.der != other.der))
        {
            Some(issuer) => chain.push(issuer),
            None => break,
        }
    }
    chain
}
