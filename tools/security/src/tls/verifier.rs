//! Verifies a server's certificate and handshake.

use der::Decode;
use der::asn1::{AnyRef, BitStringRef, ObjectIdentifier};
use der::oid::AssociatedOid;
use der::oid::db::{rfc5280, rfc5912};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, PeerMisbehaved, SignatureScheme};
use x509_cert::ext::pkix::{ExtendedKeyUsage, KeyUsage};

use super::algorithms::{ALGORITHMS, for_handshake};
use super::certificate::{Certificate, MALFORMED};
use super::explain::{Peer, explained};
use super::host;
use super::path::Validator;
use super::public_cas::PublicCas;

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
    trusted: Vec<Certificate>,
    pub(super) public_cas: PublicCas,
    checks_name: bool,
    peer: Peer,
}

impl Verifier {
    pub(super) fn new(trusted: &[CertificateDer<'_>], checks_name: bool, peer: Peer) -> Self {
        let trusted = trusted.iter().filter_map(Certificate::parse).collect();
        Self { trusted, public_cas: PublicCas::new(), checks_name, peer }
    }

    /// `sent` starts with the server's own certificate.
    fn verify(&self, sent: &[Certificate], name: &ServerName<'_>, now: UnixTime) -> Result<(), String> {
        let own = &sent[0];
        let about = |problem: String| self.peer.about(own, &problem);
        if sent.len() > SENT_MAX {
            return Err(about(format!(
                "comes in a chain of more than {SENT_MAX}; remove the unused certificates"
            )));
        }
        // As in Java, a certificate that is itself in the truststore only needs the right name.
        let mut anchor = own;
        if !self.trusted.iter().any(|trusted| trusted.der == own.der) {
            let now_ms = now.as_secs().cast_signed() * 1000;
            let public_cas = &self.public_cas;
            anchor =
                Validator { trusted: &self.trusted, sent, public_cas, peer: self.peer, now_ms }.validate()?;
            check_server_usage(own).map_err(about)?;
        }
        let is_public = || self.public_cas.contains(anchor);
        if self.checks_name { host::check(own, name, &is_public).map_err(about) } else { Ok(()) }
    }
}

/// The rules of Java's `EndEntityChecker`. An error continues a sentence about the certificate.
fn check_server_usage(certificate: &Certificate) -> Result<(), String> {
    let lacks = |usage: &str| Err(format!("lacks {usage}; issue it again"));
    // With ECDHE, the only key exchange offered, the server signs.
    if certificate.extension::<KeyUsage>()?.is_some_and(|usage| !usage.digital_signature()) {
        return lacks("the key usage digitalSignature");
    }
    if let Some(extension) = certificate.raw_extension(ExtendedKeyUsage::OID) {
        // As bytes, because a private usage may be longer than the `der` crate allows.
        let usages = Vec::<AnyRef<'_>>::from_der(&extension.value).map_err(|_| MALFORMED)?;
        if !usages.iter().any(|usage| SERVER_USAGES.iter().any(|known| known.as_bytes() == usage.value())) {
            return lacks("the extended key usage serverAuth");
        }
    }
    if let Some(extension) = certificate.raw_extension(NETSCAPE_CERTIFICATE_TYPE) {
        let types = BitStringRef::from_der(&extension.value).map_err(|_| MALFORMED)?;
        // The first bit stands for a client, and the second for a server.
        if types.bits().nth(1) != Some(true) {
            return lacks("the Netscape certificate type server");
        }
    }
    Ok(())
}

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
        // One that cannot be parsed is in no path.
        sent.extend(intermediates.iter().filter_map(Certificate::parse));
        self.verify(&sent, name, now).map(|()| ServerCertVerified::assertion()).map_err(explained)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_handshake(message, certificate, signature, false)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_handshake(message, certificate, signature, true)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let mut schemes = Vec::new();
        for scheme in ALGORITHMS.iter().filter_map(|one| one.0) {
            if !schemes.contains(&scheme) {
                schemes.push(scheme);
            }
        }
        schemes
    }
}
