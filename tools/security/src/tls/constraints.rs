//! Checks a certificate against the name constraints of a CA (RFC 5280, section 4.2.1.10), as Java does.
//!
//! A CA can be limited to permitted *subtrees* of names, such as all hosts in one domain, and can have other subtrees
//! excluded. The name at the top of a subtree is its *base*.

use std::mem::discriminant;
use std::net::IpAddr;

use der::asn1::{Ia5String, OctetString};
use der::oid::db::rfc3280::EMAIL_ADDRESS;
use x509_cert::ext::pkix::NameConstraints;
use x509_cert::ext::pkix::name::GeneralName;

use super::certificate::Certificate;
use super::host;
use super::name::is_in_subtree;

/// Whether every name of the certificate is permitted, and none is excluded.
///
/// With `has_host_name`, the certificate's common name stands in for a missing DNS name or address.
pub(super) fn allow(
    constraints: &NameConstraints,
    certificate: &Certificate,
    has_host_name: bool,
) -> Result<bool, String> {
    let permitted = constraints.permitted_subtrees.as_deref().unwrap_or_default();
    let excluded = constraints.excluded_subtrees.as_deref().unwrap_or_default();
    // RFC 5280 forbids the fields `minimum` and `maximum`.
    if permitted.iter().chain(excluded).any(|tree| tree.minimum != 0 || tree.maximum.is_some()) {
        return Ok(false);
    }

    for name in names(certificate, has_host_name)? {
        let is_same_kind = |base: &&GeneralName| discriminant(*base) == discriminant(&name);
        let mut permitted = permitted.iter().map(|tree| &tree.base).filter(is_same_kind).peekable();
        let mut excluded = excluded.iter().map(|tree| &tree.base).filter(is_same_kind);
        // A kind of name for which no subtree is listed as permitted is not restricted.
        let is_permitted = permitted.peek().is_none() || permitted.any(|base| is_surely_in(&name, base));
        let is_excluded = excluded.any(|base| may_be_in(&name, base));
        if !is_permitted || is_excluded {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a name is in the subtree of `base`. A name that cannot be compared is not.
fn is_surely_in(name: &GeneralName, base: &GeneralName) -> bool {
    contains(base, name).unwrap_or(false)
}

/// Whether a name could be in the subtree of `base`. That includes a name that cannot be compared, and a wildcard that
/// could stand for a host in the subtree.
fn may_be_in(name: &GeneralName, base: &GeneralName) -> bool {
    contains(base, name).unwrap_or(true) || wildcard_covers(name, base)
}

/// All names to check:
///
/// - The subject and the alternative names.
/// - The email addresses in the subject, if there are no alternative names.
/// - With `has_host_name`, the common name as a DNS name or an IP address, unless there already is a name of that kind.
fn names(certificate: &Certificate, has_host_name: bool) -> Result<Vec<GeneralName>, String> {
    let subject = certificate.fields.subject();
    let mut names = certificate.alternative_names()?;
    if names.is_empty() {
        let addresses = subject.iter().filter(|part| part.oid == EMAIL_ADDRESS);
        names.extend(
            addresses.filter_map(|part| Ia5String::new(part.value.value()).ok()).map(GeneralName::Rfc822Name),
        );
    }

    if has_host_name
        && let Some(name) = certificate.common_name().and_then(|name| as_general_name(&name))
        && !names.iter().any(|other| discriminant(other) == discriminant(&name))
    {
        names.push(name);
    }

    // An IPv4-mapped address matches a host by its IPv4 form, so that must be allowed too.
    let unmapped: Vec<_> = names.iter().filter_map(unmapped_address).collect();
    names.extend(unmapped);

    if !subject.is_empty() {
        names.push(GeneralName::DirectoryName(subject.clone()));
    }
    Ok(names)
}

fn unmapped_address(name: &GeneralName) -> Option<GeneralName> {
    let GeneralName::IpAddress(bytes) = name else { return None };
    let IpAddr::V6(address) = host::ip_address(bytes.as_bytes())? else { return None };
    OctetString::new(address.to_ipv4_mapped()?.octets().to_vec()).ok().map(GeneralName::IpAddress)
}

fn as_general_name(common_name: &str) -> Option<GeneralName> {
    let octets = match common_name.parse() {
        Ok(IpAddr::V4(address)) => address.octets().to_vec(),
        Ok(IpAddr::V6(address)) => address.octets().to_vec(),
        // A common name that is not a valid host name or wildcard can never match a host, so it needs no check.
        Err(_) if host::is_template(common_name) => {
            return Ia5String::new(common_name).ok().map(GeneralName::DnsName);
        }
        Err(_) => return None,
    };
    OctetString::new(octets).ok().map(GeneralName::IpAddress)
}

/// Whether a name is in the subtree of `base`, or `None` if they cannot be compared.
fn contains(base: &GeneralName, name: &GeneralName) -> Option<bool> {
    use GeneralName::{DirectoryName, DnsName, IpAddress, Rfc822Name, UniformResourceIdentifier as Uri};
    let lower = |text: &Ia5String| Some(text.as_str().to_ascii_lowercase()).filter(|text| !text.is_empty());
    match (base, name) {
        (DnsName(base), DnsName(name)) => {
            let base = lower(base)?;
            let name = lower(name)?;
            Some(host_is_in(&base, &name) || name.ends_with(&format!(".{base}")))
        }
        (Rfc822Name(base), Rfc822Name(name)) => {
            let base = lower(base)?;
            let name = lower(name)?;
            if name == base {
                return Some(true);
            }
            let (_mailbox, host) = name.rsplit_once('@')?;
            Some(host_is_in(&base, host))
        }
        (Uri(base), Uri(name)) => {
            let name = lower(name)?;
            // A URI has the form `scheme://user@host:port/path`, and only its host is compared.
            let (_scheme, rest) = name.split_once("://")?;
            let authority = rest.split(['/', '?', '#']).next()?;
            let host = authority.rsplit('@').next()?.split(':').next()?;
            Some(host_is_in(&lower(base)?, host))
        }
        (IpAddress(base), IpAddress(name)) => {
            let (network, mask) = base.as_bytes().split_at(base.as_bytes().len() / 2);
            let masked = name.as_bytes().iter().zip(mask).map(|(byte, mask)| byte & mask);
            Some(name.as_bytes().len() == mask.len() && masked.eq(network.iter().copied()))
        }
        (DirectoryName(base), DirectoryName(name)) => Some(is_in_subtree(name, base)),
        _ => None,
    }
}

/// Whether `host` is `base`. A base with a leading dot stands for all hosts below that domain.
fn host_is_in(base: &str, host: &str) -> bool {
    if base.starts_with('.') { host.ends_with(base) } else { host == base }
}

/// Whether a name with wildcards could stand for a host in the subtree of `base`.
fn wildcard_covers(name: &GeneralName, base: &GeneralName) -> bool {
    let (GeneralName::DnsName(name), GeneralName::DnsName(base)) = (name, base) else { return false };
    let name = name.as_str();
    let base = base.as_str().trim_start_matches('.');
    // Compare only the name's last labels, as many as the base has. For example, with the base `b.test`, the tail of
    // `a.*.test` is `*.test`.
    let dots_in_base = base.matches('.').count();
    let tail = match name.rmatch_indices('.').nth(dots_in_base) {
        Some((dot, _)) => &name[dot + 1..],
        None => name,
    };
    tail.contains('*') && host::matches(base, tail)
}
