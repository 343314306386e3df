//! The additional checks of a server's certificate under librdkafka's settings or the system's CAs. Clients with those
//! settings use OpenSSL, which is stricter than Java in these points.

use std::time::Duration;

use der::oid::AssociatedOid;
use der::oid::db::rfc5912::ID_KP_SERVER_AUTH;
use rustls::pki_types::UnixTime;
use webpki::{EndEntityCert, KeyUsage, anchor_from_trusted_cert};
use x509_cert::certificate::Version;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{
    CertificatePolicies, InhibitAnyPolicy, NameConstraints, PolicyConstraints, PolicyMappings,
};

use super::algorithms::ALGORITHMS;
use super::certificate::Certificate;

/// Checks the extended key usage. Unlike in Java, this check also applies to CAs, and `anyExtendedKeyUsage` does not
/// satisfy it. The caller adds the certificate's name to an error.
pub(super) fn check_usage(certificate: &Certificate) -> Result<(), String> {
    match certificate.allows_any_usage(&[ID_KP_SERVER_AUTH])? {
        true => Ok(()),
        false => Err("lacks the extended key usage serverAuth; issue it again".to_owned()),
    }
}

/// Validates a chain, from the server's certificate to the trusted CA, if it has only features that webpki supports.
///
/// Any other chain is accepted here. An issuer can therefore avoid this check by using an unsupported feature, so every
/// limit on a CA must also be enforced elsewhere.
pub(super) fn check_with_webpki(chain: &[&Certificate], now_ms: i64) -> Result<(), webpki::Error> {
    let [own, intermediates @ .., anchor] = chain else { return Err(webpki::Error::UnknownIssuer) };
    if !is_supported_by_webpki(chain) {
        return Ok(());
    }

    let algorithms: Vec<_> = ALGORITHMS.iter().map(|entry| entry.algorithm).collect();
    let anchors = [anchor_from_trusted_cert(&anchor.der)?];
    let intermediates: Vec<_> = intermediates.iter().map(|one| one.der.clone()).collect();
    let now = UnixTime::since_unix_epoch(Duration::from_millis(now_ms.unsigned_abs()));
    let own = EndEntityCert::try_from(&own.der)?;
    let usage = KeyUsage::server_auth();
    let revocation = None;
    let verify_path = None;
    own.verify_for_usage(&algorithms, &anchors, &intermediates, now, usage, revocation, verify_path).map(drop)
}

/// Whether webpki can validate a chain. It refuses some features of private CAs that OpenSSL accepts, even in a valid
/// chain.
fn is_supported_by_webpki(chain: &[&Certificate]) -> bool {
    let is_server_a_ca = matches!(chain[0].path_length_max(), Ok(Some(_)));
    let is_supported = |certificate: &Certificate, issuer: &Certificate| {
        let fields = &certificate.fields;
        // `Certificate::parse` moves earlier dates to the start of 1970.
        let starts_before_1970 = fields.validity().not_before.to_unix_duration().is_zero();
        let spells_issuer_exactly = fields.issuer() == issuer.fields.subject();
        fields.version() == Version::V3
            && !starts_before_1970
            && spells_issuer_exactly
            && !has_critical_policy(certificate)
            && constrains_only_hosts(issuer)
    };
    !is_server_a_ca && chain.windows(2).all(|pair| is_supported(pair[0], pair[1]))
}

fn has_critical_policy(certificate: &Certificate) -> bool {
    let ids = [CertificatePolicies::OID, InhibitAnyPolicy::OID, PolicyConstraints::OID, PolicyMappings::OID];
    ids.into_iter().filter_map(|id| certificate.raw_extension(id)).any(|extension| extension.is_critical)
}

/// Whether all of a CA's name constraints, if it has any, are on DNS names or IP addresses.
fn constrains_only_hosts(issuer: &Certificate) -> bool {
    let Ok(Some(limits)) = issuer.extension::<NameConstraints>() else { return true };
    let mut subtrees = limits.permitted_subtrees.iter().chain(&limits.excluded_subtrees).flatten();
    subtrees.all(|tree| matches!(tree.base, GeneralName::DnsName(_) | GeneralName::IpAddress(_)))
}

/// Whether OpenSSL would apply the wildcard in a certificate's name, `template`, to `host`. It allows one `*`, at
/// either end of the first label, if at least two more labels follow. A Punycode host needs a `*` that is the whole
/// label.
pub(super) fn allows_wildcard(host: &str, template: &str) -> bool {
    let Some((first, rest)) = template.split_once('.').filter(|(first, _)| first.contains('*')) else {
        return true;
    };
    if !rest.contains('.') {
        return false;
    }
    let Some(fixed_part) = first.strip_prefix('*').or_else(|| first.strip_suffix('*')) else { return false };
    if fixed_part.is_empty() {
        return true;
    }
    let is_punycode = host.to_ascii_lowercase().starts_with("xn--");
    !fixed_part.contains('*') && !is_punycode
}
