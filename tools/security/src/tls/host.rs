//! Checks that a certificate is for the host that was dialled, by the rules of Java's `HostnameChecker` from JDK 19 on.
//!
//! As in Java, a *template* is a DNS name in the certificate, which may have wildcards.

use std::net::IpAddr;

use rustls::pki_types::ServerName;
use x509_cert::ext::pkix::name::GeneralName;

use super::certificate::Certificate;
use super::openssl;
use crate::keystore::Rules;
use crate::text::cut;

/// Checks that one of a certificate's names matches `host`. `is_public` says whether the certificate is from a public
/// CA. An error is the end of a sentence, such as "is not for …". The caller puts the certificate's name before it.
pub(super) fn check(
    certificate: &Certificate,
    host: &ServerName<'_>,
    rules: Rules,
    is_public: &dyn Fn() -> bool,
) -> Result<(), String> {
    let mut addresses = Vec::new();
    let mut templates = Vec::new();
    for name in certificate.alternative_names()? {
        match name {
            GeneralName::IpAddress(bytes) => addresses.extend(ip_address(bytes.as_bytes())),
            GeneralName::DnsName(name) => templates.push(name.to_string()),
            _ => {}
        }
    }
    // The common name counts only if the certificate has no DNS name.
    if templates.is_empty() {
        templates.extend(certificate.common_name().filter(|name| name.parse::<IpAddr>().is_err()));
    }

    let text = host.to_str();
    let name = text.strip_suffix('.').unwrap_or(&text);
    let is_too_wide = |template: &str| covers_public_suffix(template) && is_public();
    let is_allowed = |template: &str| rules == Rules::Java || openssl::allows_wildcard(name, template);
    let matching: Vec<_> =
        templates.iter().filter(|template| matches(name, template) && is_allowed(template)).collect();

    // Only Java treats an IPv4-mapped address as equal to its IPv4 form.
    let compared = |address: &IpAddr| if rules == Rules::Java { address.to_canonical() } else { *address };
    // Accept the certificate, or else find the most specific remedy. The `Err` arms are for a host that is a name.
    let remedy = match name.parse::<IpAddr>() {
        Ok(address) if addresses.iter().any(|one| compared(one) == compared(&address)) => return Ok(()),
        Err(_) if !is_domain_name(name) => {
            "as in Java, only a name of letters, digits and hyphens can be checked, so connect by another"
                .to_owned()
        }
        Err(_) if matching.iter().any(|template| !is_too_wide(template)) => {
            return Ok(());
        }
        Err(_) if !matching.is_empty() => {
            "a public CA's wildcard may not cover a public suffix, so issue it again".to_owned()
        }
        Err(_) if templates.iter().any(|template| matches(name, template)) => {
            "without a Java truststore, a wildcard must be like *.example.com".to_owned()
        }
        _ if addresses.is_empty() && templates.is_empty() => "add a subject alternative name".to_owned(),
        _ => {
            let has_late_wildcard =
                templates.iter().any(|template| template.split('.').skip(1).any(|label| label.contains('*')));
            let note = if has_late_wildcard { "; only the first label may have a wildcard" } else { "" };
            let names: Vec<_> = addresses.iter().map(IpAddr::to_string).chain(templates).collect();
            let names = cut(&names.join(", "), 400);
            format!("connect by one of its names, {names}, or add a subject alternative name{note}")
        }
    };
    Err(format!("is not for {name} (ssl.endpoint.identification.algorithm); {remedy}"))
}

/// Whether the labels after the last wildcard are a common public suffix, such as `com`, `de` or `co.uk`.
///
/// Java has the whole Public Suffix List, which as a crate is megabytes of code. Refusing every single
/// label instead would refuse `*.kafka` from a private CA that is installed on the system.
fn covers_public_suffix(template: &str) -> bool {
    const GENERIC: [&str; 9] = ["biz", "com", "edu", "gov", "info", "int", "mil", "net", "org"];
    const UNDER_COUNTRIES: [&str; 5] = ["ac", "co", "go", "ne", "or"];
    let is_country = |label: &str| label.len() == 2 && label.bytes().all(|byte| byte.is_ascii_alphabetic());
    let Some((_, after_wildcard)) = template.rsplit_once('*') else { return false };
    let after_wildcard = after_wildcard.to_ascii_lowercase();
    // The first part is the rest of the wildcard's own label.
    match after_wildcard.split('.').skip(1).collect::<Vec<_>>()[..] {
        [top] => is_country(top) || GENERIC.contains(&top),
        [second, top] => is_country(top) && (GENERIC.contains(&second) || UNDER_COUNTRIES.contains(&second)),
        _ => false,
    }
}

pub(super) fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// Whether this is a domain name, in which `*` may stand for letters.
pub(super) fn is_template(template: &str) -> bool {
    is_domain_name(&template.replace('*', "z"))
}

fn is_domain_name(name: &str) -> bool {
    name.split('.').all(|label| {
        let has_valid_characters = label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        has_valid_characters
            && (1..=63).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
    })
}

/// Whether a host name matches a template. A `*` stands for any part of the first label, but only if there are further
/// labels.
pub(super) fn matches(name: &str, template: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let template = template.to_ascii_lowercase();
    let is_match = match (name.split_once('.'), template.split_once('.')) {
        (Some((label, domain)), Some((pattern, rest))) => domain == rest && label_matches(label, pattern),
        _ => name == template,
    };
    is_match && is_template(&template)
}

fn label_matches(label: &str, pattern: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(mut rest) = parts.next().and_then(|first| label.strip_prefix(first)) else { return false };
    let Some(last) = parts.next_back() else { return rest.is_empty() };
    for part in parts {
        let Some((_, after)) = rest.split_once(part) else { return false };
        rest = after;
    }
    rest.ends_with(last)
}
