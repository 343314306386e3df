//! Finds and checks the path from a server's certificate to a trusted CA, as Java's `PKIXValidator` does.
//!
//! A *path* starts with the server's certificate, followed by its issuers. The trusted CA that has signed the last of
//! them is the *anchor*, and is not part of the path. The *top* of a path is its last certificate.
//!
//! `Rules` says which client to follow. Java's rules apply to a Java truststore. Otherwise OpenSSL's rules apply, which
//! add further checks.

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

/// Why a path was refused.
enum PathError {
    /// No trusted CA has the name of the top certificate's issuer.
    NoAnchor,
    /// A trusted CA has that name, but a check failed with this message.
    Invalid(String),
}

impl PathError {
    /// Keeps this error if it has a message, and otherwise takes `later`.
    fn or(self, later: Self) -> Self {
        match self {
            Self::NoAnchor => later,
            Self::Invalid(_) => self,
        }
    }
}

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
        let result = match self.path_as_sent() {
            Some(path) if self.rules == Rules::Java => {
                let top = path[path.len() - 1];
                self.check_with_any_anchor(&path, |anchor| top.selects_anchor(anchor))
            }
            _ => self.search(&mut vec![&self.sent[0]], &Cell::new(SEARCH_STEPS_MAX)),
        };
        result.map_err(|error| match error {
            PathError::NoAnchor => self.untrusted(),
            PathError::Invalid(message) => message,
        })
    }

    /// The path, if the server has sent it in order and it reaches a trusted CA. Java then tries no other path.
    fn path_as_sent(&self) -> Option<Vec<&'a Certificate>> {
        let mut path = vec![&self.sent[0]];
        for next in &self.sent[1..] {
            if !path[path.len() - 1].has_issuer_by_name(next) {
                return None;
            }
            if self.is_trusted_ca(next) {
                return Some(path);
            }
            path.push(next);
        }
        self.trusted.iter().any(|anchor| path[path.len() - 1].has_issuer_by_name(anchor)).then_some(path)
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
    ) -> Result<&'a Certificate, PathError> {
        let mut error = match self.check_with_any_anchor(path, |_| true) {
            Ok(anchor) => return Ok(anchor),
            Err(error) => error,
        };

        let top = path[path.len() - 1];
        for issuer in
            self.sent.iter().filter(|issuer| top.has_issuer_by_name(issuer) && !self.is_trusted_ca(issuer))
        {
            let is_used = path.iter().any(|used| used.der == issuer.der);
            if is_used || path.len() > SEARCH_DEPTH_MAX || steps_left.get() == 0 {
                continue;
            }
            steps_left.set(steps_left.get() - 1);
            path.push(issuer);
            match self.search(path, steps_left) {
                Ok(anchor) => return Ok(anchor),
                Err(later) => error = error.or(later),
            }
            path.pop();
        }
        Err(error)
    }

    /// Returns a trusted CA that makes `path` valid. It tries each trusted CA that has the name of the top
    /// certificate's issuer, and for which `is_selected` is true.
    fn check_with_any_anchor(
        &self,
        path: &[&Certificate],
        is_selected: impl Fn(&Certificate) -> bool,
    ) -> Result<&'a Certificate, PathError> {
        let top = path[path.len() - 1];
        // The error with a CA that has signed `top`. It is preferred, because that CA is surely the intended one.
        let mut problem = None;
        // The error with a CA that only has the right name.
        let mut mismatch = None;
        for anchor in self.trusted.iter().filter(|anchor| top.has_issuer_by_name(anchor)) {
            if !is_selected(anchor) {
                mismatch = Some(self.not_signed_by_trusted(top));
            } else if !top.is_signed_by(anchor) {
                mismatch =
                    Some(self.weak_signature(top, anchor).unwrap_or_else(|| self.not_signed_by_trusted(top)));
            } else {
                match self.check(path, anchor) {
                    Ok(()) => return Ok(anchor),
                    Err(message) => problem = Some(message),
                }
            }
        }
        Err(problem.or(mismatch).map_or(PathError::NoAnchor, PathError::Invalid))
    }

    /// Checks a path whose last certificate `anchor` has signed.
    ///
    /// Java ignores the dates and constraints of the anchor, and the extended key usage of all CAs.
    fn check(&self, path: &[&Certificate], anchor: &Certificate) -> Result<(), String> {
        self.check_signatures(path)?;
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
        let is_anchor_ca_by_position = is_before_v3(anchor) && (is_java || anchor.is_self_issued());
        self.check_issuer(anchor, is_anchor_ca_by_position)?;

        // Walk from the anchor down to the server's certificate, which has index 0.
        let mut policies = Policies::new();
        for (index, certificate) in path.iter().enumerate().rev() {
            let about = |problem: String| self.about(certificate, &problem);
            check_own_fields(certificate, self.now_ms).map_err(about)?;
            let is_servers_own = index == 0;
            policies.add(certificate, is_servers_own).map_err(about)?;
            if !is_servers_own {
                // Within the path, only Java accepts a CA from before version 3. It must be self-issued and at the top.
                let is_top = index == path.len() - 1;
                let is_ca_by_position =
                    is_java && is_top && is_before_v3(certificate) && certificate.is_self_issued();
                self.check_issuer(certificate, is_ca_by_position)?;
                self.check_constraints(certificate, &path[..index])?;
            }
        }

        match self.rules {
            Rules::Java => Ok(()),
            Rules::OpenSsl => self.check_as_openssl(path, anchor),
        }
    }

    /// Checks that each certificate of the path is signed by the next one.
    fn check_signatures(&self, path: &[&Certificate]) -> Result<(), String> {
        for pair in path.windows(2) {
            let certificate = pair[0];
            let issuer = pair[1];
            if !certificate.is_signed_by(issuer) {
                let forged = format!(
                    "was not signed by the {} that was sent with it; check the keystore",
                    issuer.subject()
                );
                let message = self.weak_signature(certificate, issuer);
                return Err(message.unwrap_or_else(|| self.about(certificate, &forged)));
            }
        }
        Ok(())
    }

    /// Checks the limits that OpenSSL enforces and Java ignores.
    fn check_as_openssl(&self, path: &[&Certificate], anchor: &Certificate) -> Result<(), String> {
        check_own_fields(anchor, self.now_ms).map_err(|problem| self.about(anchor, &problem))?;
        self.check_constraints(anchor, path)?;
        let chain = [path, &[anchor]].concat();
        for certificate in &chain {
            openssl::check_usage(certificate).map_err(|problem| self.about(certificate, &problem))?;
        }
        if let Some(pair) = chain.windows(2).find(|pair| !pair[0].has_issuer_by_serial(pair[1])) {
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
            let is_allowed = constraints::allow(&limits, certificate, has_host_name)
                .map_err(|problem| self.about(certificate, &problem))?;
            if !is_allowed {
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

    /// The message for a certificate whose issuer has the name of a trusted CA, but is another CA.
    fn not_signed_by_trusted(&self, top: &Certificate) -> String {
        let Peer { name, truststore, .. } = self.peer;
        let problem = format!(
            "was not signed by the trusted {}; set {truststore} to a file with {name}'s CA as it is now",
            top.issuer()
        );
        self.about(top, &problem)
    }

    /// The message for a chain that reaches no trusted CA.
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

    /// Makes a sentence from a certificate and a problem, such as "has expired".
    fn about(&self, certificate: &Certificate, problem: &str) -> String {
        self.peer.about(certificate, problem)
    }
}

fn is_before_v3(certificate: &Certificate) -> bool {
    certificate.fields.version() != Version::V3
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
