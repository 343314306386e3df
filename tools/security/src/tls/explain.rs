//! Turns a failed TLS handshake into a message with its cause and a remedy.

use std::sync::Arc;

use der::oid::db::rfc5912;
use rustls::{AlertDescription, Error, OtherError, PeerMisbehaved};

use super::algorithms::ALGORITHMS;
use super::certificate::Certificate;

/// The other end of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Peer {
    pub(crate) name: &'static str,
    /// The setting that names its CAs.
    pub(crate) truststore: &'static str,
    /// Whether, under OpenSSL's rules, a chain must end in a self-signed CA. librdkafka requires that of a broker's
    /// chain. It calls a token endpoint through curl, which does not require it.
    pub(crate) needs_root: bool,
}

impl Peer {
    /// A Kafka broker.
    pub const BROKER: Self =
        Self { name: "the broker", truststore: "ssl.truststore.location", needs_root: true };

    /// Makes a sentence from one of the peer's certificates and a problem, such as "has expired".
    pub(super) fn about(self, certificate: &Certificate, problem: &str) -> String {
        format!("{}'s certificate {} {problem}", self.name, certificate.subject())
    }
}

/// Wraps a finished message, which [`explain`] returns as it is.
pub(super) fn explained(message: String) -> Error {
    Error::Other(OtherError(Arc::from(Box::<dyn std::error::Error + Send + Sync>::from(message))))
}

/// Gives the cause and remedy of an error.
///
/// `identity` describes how this client answered the broker's request for a client certificate. It is `None` if the
/// broker made no such request.
pub fn explain(error: &Error, peer: Peer, identity: Option<&str>) -> String {
    use PeerMisbehaved::{SignedHandshakeWithUnadvertisedSigScheme, SignedKxWithWrongAlgorithm};
    let name = peer.name;
    let remedy: &str = match (error, identity) {
        (Error::Other(message), _) => return message.0.to_string(),
        (Error::AlertReceived(AlertDescription::ProtocolVersion), _) => {
            "check ssl.protocol and ssl.enabled.protocols on both sides"
        }
        (Error::AlertReceived(_), Some(identity)) => identity,
        (Error::AlertReceived(_) | Error::PeerIncompatible(_), _) => &format!(
            "{name} must offer TLS 1.2 or 1.3 with ECDHE and AES-GCM or ChaCha20, and an RSA, P-256, P-384, P-521 or \
             Ed25519 key; check ssl.enabled.protocols and ssl.cipher.suites on both sides"
        ),
        (Error::PeerMisbehaved(SignedKxWithWrongAlgorithm | SignedHandshakeWithUnadvertisedSigScheme), _) => {
            &format!(
                "{name}'s kind of key is not supported with this TLS version; an RSA-PSS key needs TLSv1.3"
            )
        }
        (Error::InvalidCertificate(_), _) => &format!("check {name}'s keystore"),
        _ => "check that security.protocol matches the listener",
    };
    format!("{error}; {remedy}")
}

/// Says why a certificate's signature cannot be checked, as a problem for [`Peer::about`]. Returns `None` if its
/// algorithm and its issuer's key are supported.
pub(super) fn signature_problem(certificate: &Certificate, issuer: &Certificate) -> Option<String> {
    let signature_kind = certificate.signature_algorithm()?;
    let key_kind = issuer.key_algorithm()?;
    // Each supported algorithm verifies one kind of signature with one kind of key. If some algorithm has this kind of
    // signature, only the issuer's key can be the problem.
    let algorithms = ALGORITHMS.iter().map(|entry| entry.algorithm);
    let mut usable =
        algorithms.filter(|algorithm| *algorithm.signature_alg_id() == *signature_kind).peekable();
    if usable.peek().is_some() {
        if usable.any(|algorithm| *algorithm.public_key_alg_id() == *key_kind) {
            return None;
        }
        let problem =
            "comes from a CA with an unsupported kind of key; use RSA, P-256, P-384, P-521 or Ed25519";
        return Some(problem.to_owned());
    }

    let name = match certificate.fields.signature().oid {
        rfc5912::SHA_1_WITH_RSA_ENCRYPTION => "SHA-1".to_owned(),
        rfc5912::MD_5_WITH_RSA_ENCRYPTION => "MD5".to_owned(),
        rfc5912::ID_RSASSA_PSS => {
            "RSA-PSS parameters other than SHA-2 with a salt as long as the hash".to_owned()
        }
        // This is ecdsa-with-SHA1.
        other if other.to_string() == "1.2.840.10045.4.1" => "SHA-1".to_owned(),
        other => format!("the algorithm {other}"),
    };
    Some(format!(
        "is signed with {name}, which is not supported; issue it again with RSA or ECDSA and SHA-256, or add the \
         server's own certificate to the truststore"
    ))
}
