//! Verifies a server's certificate and its handshake signature, in place of rustls's own verifier.
//!
//! It checks the path to a trusted CA, the certificate's key usages and the host name, by the rules of Java or OpenSSL.
//! A *path* leads from the server's certificate through its issuers to a trusted CA, which is called the *anchor*.

use der::Decode;
use der::asn1::{BitStringRef, ObjectIdentifier};
use der::oid::db::{rfc5280, rfc5912};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, PeerMisbehaved, SignatureScheme};
use x509_cert::ext::pkix::KeyUsage;

use super::algorithms::{ALGORITHMS, for_handshake};
use super::certificate::{Certificate, MALFORMED};
use super::explain::{Peer, explained};
use super::path::{Validator, check_own_fields};
use super::public_cas::PublicCas;
use super::{host, openssl};
use crate::keystore::Rules;

/// Java's limit on the certificates that a server sends.
const SENT_MAX: usize = 10;
/// The extended key usages of a server. The last two are Microsoft's and Netscape's Server Gated Cryptography.
const SERVER_USAGES: [ObjectIdentifier; 4] = [
    rfc5912::ID_KP_SERVER_AUTH,
    rfc5280::ANY_EXTENDED_KEY_USAGE,
    ObjectIdentifier::new_unwrap("1.3.6.1.4.1.311.10.3.3"),
    ObjectIdentifier::new_unwrap("2.16.840.1.113730.4.1"),
];
const NETSCAPE_CERTIFICATE_TYPE: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.16.840.1.113730.1.1");

#[derive(Debug)]
pub(super) struct Verifier {
    /// The truststore's certificates that can be anchors.
    trusted: Vec<Certificate>,
    /// The truststore's certificates that cannot end a path, but can be a part of one.
    intermediates: Vec<Certificate>,
    rules: Rules,
    pub(super) public_cas: PublicCas,
    checks_name: bool,
    peer: Peer,
}

impl Verifier {
    pub(super) fn new(trusted: &[CertificateDer<'_>], rules: Rules, checks_name: bool, peer: Peer) -> Self {
        let needs_root = rules == Rules::OpenSsl && peer.needs_root;
        let certificates = trusted.iter().filter_map(Certificate::parse);
        // OpenSSL may require the anchor to be a root CA, which is its own issuer. Other CAs are then intermediates.
        let (trusted, intermediates) =
            certificates.partition(|one| !needs_root || one.has_issuer_by_key_id(one));
        Self { trusted, intermediates, public_cas: PublicCas::new(), rules, checks_name, peer }
    }

    /// The server's certificate, followed by its possible issuers. If a CA was sent and is also in the truststore, the
    /// stored certificate is used, as in OpenSSL.
    fn with_stored_intermediates(&self, sent: &[Certificate]) -> Vec<Certificate> {
        let is_stored =
            |one: &Certificate| self.intermediates.iter().any(|stored| stored.has_same_name_and_key(one));
        let others = sent[1..].iter().filter(|one| !is_stored(one));
        sent[..1].iter().chain(&self.intermediates).chain(others).cloned().collect()
    }

    /// Verifies the certificates that a server has sent, which start with its own.
    fn verify(&self, sent: &[Certificate], name: &ServerName<'_>, now: UnixTime) -> Result<(), String> {
        let own = &sent[0];
        let about = |problem: String| self.peer.about(own, &problem);
        if sent.len() > SENT_MAX {
            return Err(about(format!(
                "comes in a chain of more than {SENT_MAX}; remove the unused certificates"
            )));
        }

        let now_ms = now.as_secs().cast_signed() * 1000;
        let candidates = self.with_stored_intermediates(sent);
        let Self { trusted, public_cas, .. } = self;
        let validator =
            Validator { trusted, sent: &candidates, public_cas, rules: self.rules, peer: self.peer, now_ms };
        // A certificate that is itself in the truststore is *pinned*. It needs no path, and is its own anchor.
        let is_pinned = trusted.iter().any(|trusted| trusted.der == own.der);
        let anchor = if is_pinned { own } else { validator.validate()? };

        match (is_pinned, self.rules) {
            // In Java, a pinned certificate only needs the right name.
            (true, Rules::Java) => {}
            (true, Rules::OpenSsl) => {
                check_own_fields(own, now_ms).map_err(about)?;
                openssl::check_usage(own).map_err(about)?;
                let exchanges_keys = |usage: &KeyUsage| {
                    usage.digital_signature() || usage.key_encipherment() || usage.key_agreement()
                };
                check_server_usage(own, exchanges_keys).map_err(about)?;
            }
            // The only key exchange that we offer is ECDHE, in which the server's key must sign.
            (false, _) => check_server_usage(own, KeyUsage::digital_signature).map_err(about)?,
        }

        let is_public = || self.public_cas.contains(anchor);
        if self.checks_name { host::check(own, name, self.rules, &is_public).map_err(about) } else { Ok(()) }
    }
}

/// Checks that a certificate may be used by a server, as Java's `EndEntityChecker` does. `is_usable` decides about the
/// key usage extension, if there is one. The caller adds the certificate's name to an error.
fn check_server_usage(certificate: &Certificate, is_usable: fn(&KeyUsage) -> bool) -> Result<(), String> {
    let lacks = |usage: &str| Err(format!("lacks {usage}; issue it again"));
    if certificate.extension::<KeyUsage>()?.is_some_and(|usage| !is_usable(&usage)) {
        return lacks("the key usage digitalSignature");
    }
    if !certificate.allows_any_usage(&SERVER_USAGES)? {
        return lacks("the extended key usage serverAuth");
    }
    if let Some(extension) = certificate.raw_extension(NETSCAPE_CERTIFICATE_TYPE) {
        let types = BitStringRef::from_der(&extension.value).map_err(|_| MALFORMED)?;
        // The first bit stands for a client, and the second for a server.
        let is_for_server = types.bits().nth(1).unwrap_or(false);
        if !is_for_server {
            return lacks("the Netscape certificate type server");
        }
    }
    Ok(())
}

/// Checks that the server signed the handshake `message` with the key of its certificate.
pub(super) fn verify_handshake(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
    is_tls13: bool,
) -> Result<HandshakeSignatureValid, Error> {
    let certificate = Certificate::parse(certificate).ok_or(CertificateError::BadEncoding)?;
    let algorithm =
        certificate.key_algorithm().and_then(|key| for_handshake(signature.scheme, &key, is_tls13));
    let algorithm = algorithm.ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
    algorithm.verify_signature(certificate.public_key(), message, signature.signature()).map_err(|_| {
        explained(certificate.key_problem().unwrap_or_else(|| {
            format!(
                "the server did not sign with the key of its certificate {}; check its keystore",
                certificate.subject()
            )
        }))
    })?;
    Ok(HandshakeSignatureValid::assertion())
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let mut sent = vec![Certificate::parse(certificate).ok_or(CertificateError::BadEncoding)?];
        // A certificate that cannot be parsed is ignored, because it cannot be part of a path.
        sent.extend(intermediates.iter().filter_map(Certificate::parse));
        self.verify(&sent, name, now).map(|()| ServerCertVerified::assertion()).map_err(explained)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let is_tls13 = false;
        verify_handshake(message, certificate, signature, is_tls13)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let is_tls13 = true;
        verify_handshake(message, certificate, signature, is_tls13)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let mut schemes = Vec::new();
        for scheme in ALGORITHMS.iter().filter_map(|entry| entry.scheme) {
            if !schemes.contains(&scheme) {
                schemes.push(scheme);
            }
        }
        schemes
    }
}
