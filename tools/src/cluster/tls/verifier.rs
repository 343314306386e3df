//! Verifies a broker's certificate.
//!
//! webpki validates the path and the host name. It follows the stricter rules of the public web, so it gets a
//! [copy](Leaf) of the broker's certificate that states Java's rules in its terms. Signatures are checked over the
//! original bytes.

use der::asn1::{Any, AnyRef, Ia5String, OctetString};
use der::oid::AssociatedOid;
use der::{Decode, Encode, Tag, TagNumber, Tagged};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, ServerName, SignatureVerificationAlgorithm,
    UnixTime,
};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, DigitallySignedStruct, Error, PeerMisbehaved, RootCertStore, SignatureScheme,
};
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, SubjectAltName};

use super::algorithms::{ALGORITHMS, Algorithm, for_handshake};
use super::certificate::Certificate;
use super::explain::{explained, rejection};

#[derive(Debug)]
pub(super) struct Verifier {
    trusted: Vec<CertificateDer<'static>>,
    /// The trusted certificates that may issue others.
    roots: RootCertStore,
    checks_name: bool,
}

/// The broker's certificate as version 3, without basic constraints, and with its common name as a DNS name if it has
/// no other. Without basic constraints, the copy can never pass as a CA.
#[derive(Debug)]
struct Leaf {
    copy: CertificateDer<'static>,
    copied_tbs: Vec<u8>,
    signed_tbs: Vec<u8>,
}

impl Verifier {
    pub(super) fn new(trusted: Vec<CertificateDer<'static>>, checks_name: bool) -> Self {
        let mut roots = RootCertStore::empty();
        let issuers = trusted.iter().filter(|der| Certificate::parse(der).is_none_or(|one| one.may_issue()));
        roots.add_parsable_certificates(issuers.cloned());
        Self { trusted, roots, checks_name }
    }

    fn verify(
        &self,
        certificate: &Certificate,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let needs_dns_name = self.checks_name && matches!(name, ServerName::DnsName(_));
        let leaf = Leaf::new(certificate, needs_dns_name).map_err(|_| CertificateError::BadEncoding)?;
        let parsed = ParsedCertificate::try_from(&leaf.copy)?;
        // As in Java, a certificate that is itself in the truststore needs no chain.
        if !self.trusted.contains(&certificate.der) {
            let algorithms: Vec<_> = ALGORITHMS.iter().map(|one| OverOriginal(one.1, &leaf)).collect();
            let algorithms: Vec<_> = algorithms.iter().map(|one| one as _).collect();
            // rustls ignores an issuer's key usage.
            let may_sign = |der: &&CertificateDer<'_>| {
                Certificate::parse(der).is_some_and(|one| one.may_sign_certificates())
            };
            let intermediates: Vec<_> = intermediates.iter().filter(may_sign).cloned().collect();
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.roots,
                &intermediates,
                now,
                &algorithms,
            )?;
        }
        if self.checks_name { verify_server_name(&parsed, name) } else { Ok(()) }
    }
}

impl Leaf {
    fn new(certificate: &Certificate, needs_dns_name: bool) -> der::Result<Self> {
        let mut extensions = certificate.fields.extensions().cloned().unwrap_or_default();
        extensions.retain(|extension| extension.extn_id != BasicConstraints::OID);
        if needs_dns_name
            && let Some(name) = certificate.common_name().and_then(|name| Ia5String::new(&name).ok())
            && let Ok(names) = certificate.fields.get_extension::<SubjectAltName>()
            && let mut names = names.map(|(_, names)| names.0).unwrap_or_default()
            && !names.iter().any(|name| matches!(name, GeneralName::DnsName(_)))
        {
            names.push(GeneralName::DnsName(name));
            extensions.retain(|extension| extension.extn_id != SubjectAltName::OID);
            let extn_value = OctetString::new(names.to_der()?)?;
            extensions.push(Extension { extn_id: SubjectAltName::OID, critical: false, extn_value });
        }
        let tagged = |number, der: Vec<u8>| {
            Any::new(Tag::ContextSpecific { constructed: true, number: TagNumber(number) }, der)
        };
        let mut parts = Vec::<Any>::from_der(&certificate.der)?;
        let signed_tbs = parts[0].to_der()?;
        // The version and the extensions are tagged. The fields between them are copied byte for byte.
        let mut fields = vec![tagged(0, 2_u8.to_der()?)?];
        let original = Vec::<AnyRef<'_>>::from_der(&signed_tbs)?;
        fields.extend(original.into_iter().filter(|field| !field.tag().is_context_specific()).map(Any::from));
        if !extensions.is_empty() {
            fields.push(tagged(3, extensions.to_der()?)?);
        }
        let copied_tbs = fields.to_der()?;
        parts[0] = Any::from_der(&copied_tbs)?;
        Ok(Self { copy: parts.to_der()?.into(), copied_tbs, signed_tbs })
    }
}

/// An algorithm that checks the signature of a [`Leaf`] over the bytes that its issuer signed.
#[derive(Debug)]
struct OverOriginal<'a>(Algorithm, &'a Leaf);

impl SignatureVerificationAlgorithm for OverOriginal<'_> {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let message = if message == self.1.copied_tbs { &self.1.signed_tbs } else { message };
        self.0.verify_signature(key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.0.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.0.signature_alg_id()
    }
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
                "the broker did not sign with the key of its certificate {}; check its keystore",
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
        let certificate = Certificate::parse(certificate).ok_or(CertificateError::BadEncoding)?;
        match self.verify(&certificate, intermediates, name, now) {
            Ok(()) => Ok(ServerCertVerified::assertion()),
            Err(Error::InvalidCertificate(error)) => {
                Err(explained(rejection(&error, certificate, intermediates, &self.trusted)))
            }
            Err(error) => Err(error),
        }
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
