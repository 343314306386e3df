//! TLS, configured by Kafka's `ssl.*` settings.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, ring, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::version::{TLS12, TLS13};
use rustls::{
    ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme, SupportedProtocolVersion,
};

use super::keystore;
use super::properties::Properties;

pub(super) fn config(properties: &mut Properties) -> Result<Arc<ClientConfig>, String> {
    #[allow(deprecated, reason = "ring lacks post-quantum key exchange, but builds much faster than aws-lc")]
    let provider = ring::default_provider();
    let checks_name =
        properties.take_choice("ssl.endpoint.identification.algorithm", &["https", ""])? == "https";
    let (trusted, mut roots) = (keystore::trusted(properties)?, RootCertStore::empty());
    roots.add_parsable_certificates(trusted.iter().cloned());
    if roots.is_empty() {
        return Err(
            "found no CA certificate; check ssl.truststore.location and ssl.truststore.password".to_owned()
        );
    }
    let verifier =
        Verifier { trusted, roots, checks_name, algorithms: provider.signature_verification_algorithms };
    let builder = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&versions(properties)?)
        .map_err(|_| "ssl.protocol and ssl.enabled.protocols must allow TLSv1.2 or TLSv1.3")?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    Ok(Arc::new(match keystore::identity(properties)? {
        None => builder.with_no_client_auth(),
        Some((chain, key)) => builder
            .with_client_auth_cert(chain, key)
            .map_err(|error| format!("the certificate and key in ssl.keystore.* are unusable: {error}"))?,
    }))
}

fn versions(properties: &mut Properties) -> Result<Vec<&'static SupportedProtocolVersion>, String> {
    let mut versions = vec![("TLSv1.2", &TLS12), ("TLSv1.3", &TLS13)];
    if properties.take_choice("ssl.protocol", &["TLSv1.3", "TLSv1.2", "TLS"])? == "TLSv1.2" {
        versions.pop();
    }
    if let Some(enabled) = properties.take("ssl.enabled.protocols") {
        versions.retain(|(name, _)| enabled.contains(name));
    }
    Ok(versions.into_iter().map(|(_, version)| version).collect())
}

/// The standard checks with two rules of the Java client: the host name check is optional, and a certificate that is
/// itself in the truststore needs no chain.
#[derive(Debug)]
struct Verifier {
    trusted: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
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
        let parsed = ParsedCertificate::try_from(certificate)?;
        if !self.trusted.contains(certificate) {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.roots,
                intermediates,
                now,
                self.algorithms.all,
            )?;
        }
        if self.checks_name {
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
