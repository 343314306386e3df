//! Checks that a certificate is for the host that was dialled, by the rules of Java's `HostnameChecker` from JDK 19 on.
//!
//! As in Java, a *template* is a DNS name in the certificate, which may have wildcards.

use std::net::IpAddr;

use rustls::pki_types::ServerName;
use x509_cert::ext::pkix::name::GeneralName;

use super::certificate::Certificate;
use super::openssl;
use crate::keystore::Rules;
use crate::text::truncate_and_escape;

/// Checks that one of a certificate's names matches `host`. `is_public` says whether the certificate is from a public
/// CA. An error is the end of a sentence, such as "is not for …". The caller puts the certificate's name before it.
pub(super) fn check(
    certificate: &Certificate,
    host: &ServerName<'_>,
    rules: Rules,
    is_public: &dyn Fn() -> bool,
) -> Result<(), String> {
    let names = HostNames::of(certificate)?;
    let text = host.to_str();
    let name = text.strip_suffix('.').unwrap_or(&text);
    let result = match name.parse::<IpAddr>() {
        Ok(address) => names.check_address(address, rules),
        Err(_) => names.check_domain_name(name, rules, is_public),
    };
    result.map_err(|remedy| format!("is not for {name} (ssl.endpoint.identification.algorithm); {remedy}"))
}

/// The hosts that a certificate is for. The error of each check is the most specific remedy.
struct HostNames {
    addresses: Vec<IpAddr>,
    templates: Vec<String>,
}

impl HostNames {
    fn of(certificate: &Certificate) -> Result<Self, String> {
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
        Ok(Self { addresses, templates })
    }

    fn check_address(&self, address: IpAddr, rules: Rules) -> Result<(), String> {
        // Only Java treats an IPv4-mapped address as equal to its IPv4 form.
        let compared =
            |address: &IpAddr| if rules == Rules::Java { address.to_canonical() } else { *address };
        if self.addresses.iter().any(|own| compared(own) == compared(&address)) {
            return Ok(());
        }
        Err(self.remedy_for_other_host())
    }

    fn check_domain_name(
        &self,
        name: &str,
        rules: Rules,
        is_public: &dyn Fn() -> bool,
    ) -> Result<(), String> {
        if !is_domain_name(name) {
            let remedy = "as in Java, only a name of letters, digits and hyphens can be checked, so connect by another";
            return Err(remedy.to_owned());
        }

        // Narrow the templates down in three steps. The step that leaves none decides the remedy.
        let mut matching: Vec<&String> =
            self.templates.iter().filter(|template| matches(name, template)).collect();
        if matching.is_empty() {
            return Err(self.remedy_for_other_host());
        }

        if rules == Rules::OpenSsl {
            matching.retain(|template| openssl::allows_wildcard(name, template));
        }
        if matching.is_empty() {
            return Err("without a Java truststore, a wildcard must be like *.example.com".to_owned());
        }

        let is_too_wide = |template: &str| covers_public_suffix(template) && is_public();
        if matching.iter().all(|template| is_too_wide(template)) {
            return Err("a public CA's wildcard may not cover a public suffix, so issue it again".to_owned());
        }
        Ok(())
    }

    /// The remedy for a host that none of the names matches.
    fn remedy_for_other_host(&self) -> String {
        let Self { addresses, templates } = self;
        if addresses.is_empty() && templates.is_empty() {
            return "add a subject alternative name".to_owned();
        }

        let has_late_wildcard =
            templates.iter().any(|template| template.split('.').skip(1).any(|label| label.contains('*')));
        let note = if has_late_wildcard { "; only the first label may have a wildcard" } else { "" };
        let names: Vec<_> =
            addresses.iter().map(IpAddr::to_string).chain(templates.iter().cloned()).collect();
        let names = truncate_and_escape(&names.join(", "), 400);
        format!("connect by one of its names, {names}, or add a subject alternative name{note}")
    }
}

/// Whether the labels after the last wildcard are a common public suffix, such as `com`, `de` or `co.uk`.
///
/// Java has the whole Public Suffix List, which as a crate is megabytes of code, so this uses a short list. Treating
/// every single label as public would be simpler. But a private CA counts as public once it is installed on the system,
/// and its `*.kafka` would then be refused.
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

/// Whether a label matches a pattern, in which each `*` stands for any number of characters.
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
