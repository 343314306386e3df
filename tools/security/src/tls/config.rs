//! Builds a rustls client configuration from Kafka's `ssl.*` settings.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::ServerName;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ClientConnection, SupportedProtocolVersion};

use super::algorithms;
use super::explain::Peer;
use super::identity::Identities;
use super::verifier::Verifier;
use crate::keystore::{keystore, truststore};
use crate::properties::Properties;

/// The trusted CAs and client certificates for one kind of peer.
pub struct Tls {
    config: Arc<ClientConfig>,
    identities: Arc<Identities>,
}

impl Tls {
    /// Takes the `ssl.*` settings, and reads the stores that they name.
    pub fn new(properties: &mut Properties, peer: Peer) -> Result<Self, String> {
        properties.refuse(&["security.providers", "ssl.crl.location", "ssl.engine.factory.class"])?;
        let checks_name = properties
            .take_choice("ssl.endpoint.identification.algorithm", &["https", "", "none"])?
            == "https";
        let (trusted, rules) = truststore(properties)?;
        let peer =
            if properties.is_librdkafka { Peer { truststore: "ssl.ca.location", ..peer } } else { peer };
        let verifier = Verifier::new(&trusted, rules, checks_name, peer);

        let identities = Arc::new(match keystore(properties)? {
            Some(store) => Identities::new(store)?,
            None => Identities::default(),
        });

        let config = ClientConfig::builder_with_provider(Arc::new(provider(properties)?))
            .with_protocol_versions(&versions(properties)?)
            .map_err(
                |_| "ssl.protocol, ssl.enabled.protocols and ssl.cipher.suites must allow TLSv1.2 or TLSv1.3",
            )?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(Arc::clone(&identities) as _);
        Ok(Self { config: Arc::new(config), identities })
    }

    /// Starts a session with `host`, which is a name or an IP address.
    pub fn connect(&self, host: &str) -> Result<ClientConnection, String> {
        let name = ServerName::try_from(host.to_owned()).map_err(|error| error.to_string())?;
        ClientConnection::new(Arc::clone(&self.config), name).map_err(|error| error.to_string())
    }

    /// Describes the answer to the last request for a client certificate, if a broker made one.
    pub fn last_identity(&self) -> Option<String> {
        self.identities.last_choice.lock().clone()
    }
}

/// The algorithms, with only the cipher suites that `ssl.cipher.suites` allows.
fn provider(properties: &mut Properties) -> Result<CryptoProvider, String> {
    let mut provider = algorithms::provider();
    if let Some(wanted) = properties.take("ssl.cipher.suites") {
        // rustls starts the names of TLS 1.3 suites with `TLS13_`, but the standard names start with `TLS_`.
        let name =
            |suite: &rustls::SupportedCipherSuite| format!("{:?}", suite.suite()).replace("TLS13_", "TLS_");
        let known: Vec<_> = provider.cipher_suites.iter().map(name).collect();
        provider.cipher_suites.retain(|suite| wanted.split([',', ':']).any(|one| one.trim() == name(suite)));
        if provider.cipher_suites.is_empty() {
            return Err(format!("ssl.cipher.suites must include one of {}", known.join(", ")));
        }
    }
    Ok(provider)
}

/// The TLS versions that the settings allow.
fn versions(properties: &mut Properties) -> Result<Vec<&'static SupportedProtocolVersion>, String> {
    let mut versions = vec![("TLSv1.2", &TLS12), ("TLSv1.3", &TLS13)];
    if properties.take_choice("ssl.protocol", &["TLSv1.3", "TLSv1.2", "TLS", "SSL"])? == "TLSv1.2" {
        versions.pop();
    }
    if let Some(enabled) = properties.take("ssl.enabled.protocols") {
        versions.retain(|(name, _)| enabled.contains(name));
    }
    Ok(versions.into_iter().map(|(_, version)| version).collect())
}
