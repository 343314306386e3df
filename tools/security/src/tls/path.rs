//! Finds and checks the path from a server's certificate to a trusted CA, as Java's `PKIXValidator` does.
//!
//! A *path* starts with the server's certificate, followed by its issuers. The trusted CA that has signed the last of
//! them is the *anchor*, and is not part of the path.

use std::cell::Cell;

use der::oid::{AssociatedOid, ObjectIdentifier};
use x509_cert::certificate::Version;
use x509_cert::ext::pkix::{
    BasicConstraints, CertificatePolicies, ExtendedKeyUsage, InhibitAnyPolicy, KeyUsage, NameConstraints,
    PolicyConstraints, PolicyMappings, SubjectAltName,
};

use super::certificate::{Certificate, chain};
use super::constraints;
use super::explain::{Peer, signature_problem};
use super::openssl;
use super::policies::Policies;
use super::public_cas::PublicCas;
use crate::keystore::Rules;

/// The extensions that may be critical.
const KNOWN_EXTENSIONS: [ObjectIdentifier; 9] = [
    BasicConstraints::OID,
    CertificatePolicies::OID,
    ExtendedKeyUsage::OID,
    InhibitAnyPolicy::OID,
    KeyUsage::OID,
    NameConstraints::OID,
    PolicyConstraints::OID,
    PolicyMappings::OID,
    SubjectAltName::OID,
];
/// Java's limit on the intermediate CAs in a path that it has to search for.
const SEARCH_DEPTH_MAX: usize = 5;
/// Bounds the search among certificates that all name each other.
const SEARCH_STEPS_MAX: u32 = 100;

pub(super) struct Validator<'a> {
    pub(super) trusted: &'a [Certificate],
    /// The certificates that the server sent, starting with its own.
    pub(super) sent: &'a [Certificate],
    pub(super) public_cas: &'a PublicCas,
    pub(super) rules: Rules,
    pub(super) peer: Peer,
    pub(super) now_ms: i64,
}

impl<'a> Validator<'a> {
    /// Returns the anchor of a valid path. If no path is valid, the error says what is wrong with the most likely one.
    pub(super) fn validate(&self) -> Result<&'a Certificate, String> {
        // Only Java's rules insist on the order in which the server sent its chain. OpenSSL's rules always search.
        let result = match self.path_as_sent().filter(|_| self.rules == Rules::Java) {
            Some(path) => {
                self.check_with_any_anchor(&path, |anchor| path[path.len() - 1].selects_anchor(anchor))
            }
            None => self.search(&mut vec![&self.sent[0]], &Cell::new(SEARCH_STEPS_MAX)),
        };
        result.map_err(|problem| problem.unwrap_or_else(|| self.untrusted()))
    }

    /// The path, if the server has sent it in order and it reaches a trusted CA. Java then tries no other path.
    fn path_as_sent(&self) -> Option<Vec<&'a Certificate>> {
        let mut path = vec![&self.sent[0]];
        for next in &self.sent[1..] {
            if !path[path.len() - 1].has_issuer(next) {
                return None;
            }
            if self.is_trusted_ca(next) {
                return Some(path);
            }
            path.push(next);
        }
        self.trusted.iter().any(|anchor| path[path.len() - 1].has_issuer(anchor)).then_some(path)
    }

    /// Whether a sent certificate is a trusted CA, perhaps renewed or cross-signed. Such a certificate is never part of
    /// the path.
    fn is_trusted_ca(&self, sent: &Certificate) -> bool {
        self.trusted.iter().any(|anchor| anchor.has_same_name_and_key(sent))
    }

    /// Searches depth first, by extending `path` with each sent issuer in turn. The error belongs to the first path
    /// that reached the name of a trusted CA.
    fn search(
        &self,
        path: &mut Vec<&'a Certificate>,
        steps_left: &Cell<u32>,
    ) -> Result<&'a Certificate, Option<String>> {
        let mut problem = match self.check_with_any_anchor(path, |_| true) {
            Ok(anchor) => return Ok(anchor),
            Err(problem) => problem,
        };

        let top = path[path.len() - 1];
        for issuer in self.sent.iter().filter(|issuer| top.has_issuer(issuer) && !self.is_trusted_ca(issuer))
        {
            let is_used = path.iter().any(|used| used.der == issuer.der);
            if is_used || path.len() > SEARCH_DEPTH_MAX || steps_left.get() == 0 {
                continue;
            }
            steps_left.set(steps_left.get() - 1);
            path.push(issuer);
            match self.search(path, steps_left) {
                Ok(anchor) => return Ok(anchor),
                Err(found) => problem = problem.or(found),
            }
            path.pop();
        }
        Err(problem)
    }

    /// Returns a trusted CA that makes `path` valid. The error is `None` if no trusted CA has the name of the path's
    /// last issuer.
    fn check_with_any_anchor(
        &self,
        path: &[&Certificate],
        is_selected: impl Fn(&Certificate) -> bool,
    ) -> Result<&'a Certificate, Option<String>> {
        let top = path[path.len() - 1];
        let mut problem = None;
        // A trusted CA that has the issuer's name but is not the signer. A `problem` with the real signer is preferred.
        let mut mismatch = None;
        for anchor in self.trusted.iter().filter(|anchor| top.has_issuer(anchor)) {
            if !is_selected(anchor) {
                mismatch = Some(self.not_signed_by_trusted(top));
            } else if !top.is_signed_by(anchor) {
                mismatch =
                    Some(self.weak_signature(top, anchor).unwrap_or_else(|| self.not_signed_by_trusted(top)));
            } else {
                let Err(found) = self.check(path, anchor) else { return Ok(anchor) };
                problem = Some(found);
            }
        }
        Err(problem.or(mismatch))
    }

    /// Checks a path whose last certificate `anchor` has signed.
    ///
    /// Java ignores the dates and constraints of the anchor, and the extended key usage of all CAs.
    fn check(&self, path: &[&Certificate], anchor: &Certificate) -> Result<(), String> {
        if let Some(pair) = path.windows(2).find(|pair| !pair[0].is_signed_by(pair[1])) {
            let forged = format!(
                "was not signed by the {} that was sent with it; check the keystore",
                pair[1].subject()
            );
            return Err(self
                .weak_signature(pair[0], pair[1])
                .unwrap_or_else(|| self.about(pair[0], &forged)));
        }
        if let Some(distrusted) = path.iter().chain([&anchor]).find(|one| self.public_cas.distrusts(one)) {
            return Err(format!(
                "{}'s chain depends on {}, which Java and browsers distrust; get a certificate from another CA",
                self.peer.name,
                distrusted.subject()
            ));
        }

        // Before version 3, a certificate cannot say whether it is a CA. Java accepts any such anchor, and OpenSSL only
        // a self-issued one.
        let is_java = self.rules == Rules::Java;
        let may_be_old = is_java || anchor.is_self_issued();
        self.check_issuer(anchor, may_be_old && anchor.fields.version() != Version::V3)?;

        // Walk from the anchor down to the server's certificate, which has index 0.
        let mut policies = Policies::new();
        for (index, certificate) in path.iter().enumerate().rev() {
            let about = |problem: String| self.about(certificate, &problem);
            check_own_fields(certificate, self.now_ms).map_err(about)?;
            policies.add(certificate, index == 0).map_err(about)?;
            if index > 0 {
                let is_old_root = certificate.fields.version() != Version::V3 && certificate.is_self_issued();
                self.check_issuer(certificate, is_java && is_old_root && index == path.len() - 1)?;
                self.check_constraints(certificate, &path[..index])?;
            }
        }

        match self.rules {
            Rules::Java => Ok(()),
            Rules::OpenSsl => self.check_as_openssl(path, anchor),
        }
    }

    /// Checks the limits that OpenSSL enforces and Java ignores.
    fn check_as_openssl(&self, path: &[&Certificate], anchor: &Certificate) -> Result<(), String> {
        check_own_fields(anchor, self.now_ms).map_err(|problem| self.about(anchor, &problem))?;
        self.check_constraints(anchor, path)?;
        let chain = [path, &[anchor]].concat();
        for certificate in &chain {
            openssl::check_usage(certificate).map_err(|problem| self.about(certificate, &problem))?;
        }
        if let Some(pair) = chain.windows(2).find(|pair| !pair[0].identifies_issuer(pair[1])) {
            return Err(self.not_signed_by_trusted(pair[0]));
        }
        openssl::check_with_webpki(&chain, self.now_ms).map_err(|error| {
            self.about(path[0], &format!("fails webpki's validation ({error}); issue the chain again"))
        })
    }

    /// Checks that `issuer` may sign certificates. `is_ca_by_position` is for a certificate from before version 3,
    /// which cannot say that it is a CA. Such a certificate counts as a CA because it is at the top of the chain.
    fn check_issuer(&self, issuer: &Certificate, is_ca_by_position: bool) -> Result<(), String> {
        let about = |problem: String| self.about(issuer, &problem);
        let is_ca = issuer.path_length_max().map_err(about)?.is_some();
        let usage = issuer.extension::<KeyUsage>().map_err(about)?;
        let needed = if !is_ca && !is_ca_by_position {
            "basicConstraints=CA:TRUE"
        } else if usage.is_some_and(|usage| !usage.key_cert_sign()) {
            "the key usage keyCertSign"
        } else {
            return Ok(());
        };
        Err(format!(
            "{} signed {}'s certificate, but is not a CA; it needs {needed}",
            issuer.subject(),
            self.peer.name
        ))
    }

    /// Applies a CA's path length and name constraints to the certificates below it, which start with the server's.
    fn check_constraints(&self, issuer: &Certificate, below: &[&Certificate]) -> Result<(), String> {
        let about = |problem: String| self.about(issuer, &problem);
        // A self-issued CA certificate, with which a CA changes its key, is exempt from both limits.
        let authorities: Vec<_> = below[1..].iter().filter(|one| !one.is_self_issued()).collect();
        if let Some(max) = issuer.path_length_max().map_err(about)?
            && authorities.len() > max
        {
            return Err(about(format!(
                "has more CAs below it than its pathlen of {max} allows; issue the chain again"
            )));
        }

        let Some(limits) = issuer.extension::<NameConstraints>().map_err(about)? else { return Ok(()) };
        for certificate in [&below[0]].into_iter().chain(authorities) {
            // OpenSSL does not take a CA's common name for a host name.
            let has_host_name = self.rules == Rules::Java || certificate.der == below[0].der;
            if !constraints::allow(&limits, certificate, has_host_name)
                .map_err(|problem| self.about(certificate, &problem))?
            {
                let problem = format!(
                    "has a name outside the name constraints of {}; issue it again",
                    issuer.subject()
                );
                return Err(self.about(certificate, &problem));
            }
        }
        Ok(())
    }

    /// Explains a failed signature check, if it failed for its algorithm or key size.
    fn weak_signature(&self, certificate: &Certificate, issuer: &Certificate) -> Option<String> {
        let problem = signature_problem(certificate, issuer).map(|problem| self.about(certificate, &problem));
        issuer.key_problem().or(problem)
    }

    fn not_signed_by_trusted(&self, top: &Certificate) -> String {
        let Peer { name, truststore, .. } = self.peer;
        let problem = format!(
            "was not signed by the trusted {}; set {truststore} to a file with {name}'s CA as it is now",
            top.issuer()
        );
        self.about(top, &problem)
    }

    fn untrusted(&self) -> String {
        let Peer { name, truststore, .. } = self.peer;
        let chain = chain(self.sent, 0);
        let ca = if self.rules == Rules::OpenSsl && self.peer.needs_root { "root CA" } else { "CA" };
        let problem = format!(
            "comes from {}, which is not trusted; set {truststore} to a file with {name}'s {ca}, and any intermediate CA \
             that {name} does not send",
            chain[chain.len() - 1].issuer()
        );
        self.about(&self.sent[0], &problem)
    }

    fn about(&self, certificate: &Certificate, problem: &str) -> String {
        self.peer.about(certificate, problem)
    }
}

/// Checks what a certificate must satisfy by itself: its dates, its subject and its critical extensions. The caller
/// adds the certificate's name to an error.
pub(super) fn check_own_fields(certificate: &Certificate, now_ms: i64) -> Result<(), String> {
    if let Some(problem) = certificate.date_problem(now_ms) {
        return Err(format!("{problem}; renew it, or check this machine's clock"));
    }
    check_critical_syntax(certificate)?;
    let has_critical_names =
        certificate.raw_extension(SubjectAltName::OID).is_some_and(|one| one.is_critical);
    if certificate.fields.subject().is_empty() && !has_critical_names {
        return Err("has no subject, so its alternative names must be critical; issue it again".to_owned());
    }

    let is_known = |id: &[u8]| KNOWN_EXTENSIONS.iter().any(|known| known.as_bytes() == id);
    let Some(unknown) = certificate.extensions.iter().find(|one| one.is_critical && !is_known(&one.id))
    else {
        return Ok(());
    };
    let id = ObjectIdentifier::from_bytes(&unknown.id).map(|id| format!(" {id}")).unwrap_or_default();
    Err(format!("has an unknown critical extension{id}; issue it again"))
}

/// Checks that the critical extensions can be parsed. That is required even where no rule uses the extension, as in the
/// server's own certificate.
fn check_critical_syntax(certificate: &Certificate) -> Result<(), String> {
    let is_critical = |id| certificate.raw_extension(id).is_some_and(|extension| extension.is_critical);
    if is_critical(BasicConstraints::OID) {
        certificate.path_length_max()?;
    }
    if is_critical(NameConstraints::OID) {
        certificate.extension::<NameConstraints>()?;
    }
    if is_critical(SubjectAltName::OID) {
        certificate.alternative_names()?;
    }
    Ok(())
}
