//! Checks the certificate policies of a chain (RFC 5280, section 6.1), with Java's defaults: any policy will do, unless
//! a CA demands one.
//!
//! A *policy* is an identifier for the rules under which a certificate was issued. It stays *valid* as long as each
//! certificate down the chain lists it. The special policy *anyPolicy* stands for all policies. A CA can also *map* a
//! policy, which gives it other identifiers in the certificates below.
//!
//! The RFC builds a tree of valid policies, with a level for each certificate. Only whether that tree ends up empty
//! matters, so this module keeps just its deepest level. Policies are compared as bytes, because their identifiers may
//! be longer than the `der` crate allows.

use std::collections::{BTreeMap, BTreeSet};

use der::Decode;
use der::asn1::AnyRef;
use der::oid::AssociatedOid;
use x509_cert::ext::pkix::{CertificatePolicies, InhibitAnyPolicy, PolicyConstraints, PolicyMappings};

use super::certificate::{Certificate, MALFORMED};

/// The identifier of anyPolicy, 2.5.29.32.0.
const ANY: Policy<'_> = &[0x55, 0x1d, 0x20, 0];

type Policy<'a> = &'a [u8];

/// The state of a walk from the trusted CA down to the server's certificate.
pub(super) struct Policies<'a> {
    /// Each policy that is valid so far, and the identifiers under which the next certificate may list it.
    valid: BTreeMap<Policy<'a>, BTreeSet<Policy<'a>>>,
    /// The number of further certificates before a valid policy is required.
    until_required: u32,
    /// The number of further certificates before policy mappings stop working.
    until_no_mapping: u32,
    /// The number of further certificates before anyPolicy stops counting.
    until_no_any: u32,
}

impl<'a> Policies<'a> {
    pub(super) fn new() -> Self {
        Self {
            valid: [(ANY, [ANY].into())].into(),
            until_required: u32::MAX,
            until_no_mapping: u32::MAX,
            until_no_any: u32::MAX,
        }
    }

    /// Applies the next certificate down the chain. `is_last` is true for the server's own certificate. The caller adds
    /// the certificate's name to an error.
    pub(super) fn add(&mut self, certificate: &'a Certificate, is_last: bool) -> Result<(), String> {
        let constraints = certificate.extension::<PolicyConstraints>()?;
        let required_after = constraints.as_ref().and_then(|found| found.require_explicit_policy);
        let no_mapping_after = constraints.as_ref().and_then(|found| found.inhibit_policy_mapping);
        // RFC 5280 requires InhibitAnyPolicy to be critical. Java ignores the extension if it is not.
        let is_inhibit_critical =
            certificate.raw_extension(InhibitAnyPolicy::OID).is_some_and(|found| found.is_critical);
        let no_any_after = match certificate.extension::<InhibitAnyPolicy>()? {
            Some(InhibitAnyPolicy(count)) if is_inhibit_critical => Some(count),
            _ => None,
        };

        // Each certificate counts the three limits down by `step`. A self-issued certificate, with which a CA changes
        // its key, does not count.
        let is_self_issued = certificate.is_self_issued();
        let step: u32 = if is_self_issued { 0 } else { 1 };

        // anyPolicy counts until its limit runs out, and always in a self-issued CA certificate.
        let is_self_issued_ca = is_self_issued && !is_last;
        let allows_any = self.until_no_any > 0 || is_self_issued_ca;
        self.narrow(certificate, allows_any)?;
        if !is_last {
            self.apply_mappings(certificate)?;
        }

        // No certificate follows the last one, so its own step and its own demand for a policy apply at once.
        let is_required = if is_last {
            self.until_required <= step || required_after == Some(0)
        } else {
            self.until_required == 0
        };
        if is_required && self.valid.is_empty() {
            return Err(
                "has none of the certificate policies that its chain requires; issue it again".to_owned()
            );
        }

        // Count each limit down. The certificate's own limit can lower it further, but cannot raise it.
        let next = |left: u32, limit: Option<u32>| left.saturating_sub(step).min(limit.unwrap_or(u32::MAX));
        self.until_required = next(self.until_required, required_after);
        self.until_no_mapping = next(self.until_no_mapping, no_mapping_after);
        self.until_no_any = next(self.until_no_any, no_any_after);
        Ok(())
    }

    /// Keeps only the valid policies that the certificate lists. If it lists anyPolicy, and `allows_any` is true, all
    /// are kept.
    fn narrow(&mut self, certificate: &'a Certificate, allows_any: bool) -> Result<(), String> {
        let expected: BTreeSet<Policy<'_>> =
            std::mem::take(&mut self.valid).into_values().flatten().collect();
        let Some(extension) = certificate.raw_extension(CertificatePolicies::OID) else { return Ok(()) };
        if expected.is_empty() {
            return Ok(());
        }

        // An entry has a policy's identifier, and optionally its qualifiers.
        for entry in sequences(&extension.value)? {
            let policy = entry.first().ok_or(MALFORMED)?.value();
            if policy == ANY {
                if allows_any {
                    self.valid.extend(expected.iter().map(|&policy| (policy, [policy].into())));
                }
                continue;
            }
            if extension.is_critical && entry.len() > 1 {
                return Err("has a critical policy with a qualifier, such as a CPS link, which Java refuses too; issue \
                            it again"
                    .to_owned());
            }
            if expected.contains(policy) || expected.contains(ANY) {
                self.valid.insert(policy, [policy].into());
            }
        }
        Ok(())
    }

    /// Renames policies for the next certificate, as this CA says.
    fn apply_mappings(&mut self, certificate: &'a Certificate) -> Result<(), String> {
        if self.valid.is_empty() {
            return Ok(());
        }
        let Some(extension) = certificate.raw_extension(PolicyMappings::OID) else { return Ok(()) };

        let mut mappings = BTreeMap::<_, BTreeSet<_>>::new();
        for entry in sequences(&extension.value)? {
            let [from, to] = &entry[..] else { return Err(MALFORMED.to_owned()) };
            if from.value() == ANY || to.value() == ANY {
                return Err("maps anyPolicy, which RFC 5280 forbids; issue it again".to_owned());
            }
            mappings.entry(from.value()).or_default().insert(to.value());
        }

        for (from, to) in mappings {
            if self.until_no_mapping == 0 {
                self.valid.remove(from);
            } else if self.valid.contains_key(from) || self.valid.contains_key(ANY) {
                self.valid.insert(from, to);
            }
        }
        Ok(())
    }
}

/// Parses a sequence of sequences.
fn sequences(der: &[u8]) -> Result<Vec<Vec<AnyRef<'_>>>, &'static str> {
    Vec::from_der(der).map_err(|_| MALFORMED)
}
