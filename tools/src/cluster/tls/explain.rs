//! The cause and remedy of a failed handshake.

use std::sync::Arc;

use der::oid::db::rfc5912;
use der::{Decode, Encode};
use rustls::pki_types::CertificateDer;
use rustls::{AlertDescription, CertificateError, Error, OtherError, PeerMisbehaved};

use super::algorithms::ALGORITHMS;
use super::certificate::{Certificate, chain, same_name};
use crate::output::text::{cut, now_ms};

/// Wraps a finished message, which [`explain`] returns as it is.
pub(super) fn explained(message: String) -> Error {
    Error::Other(OtherError(Arc::from(Box::<dyn std::error::Error + Send + Sync>::from(message))))
}

/// `identity` describes the answer to the broker's request for a client certificate, if it made one.
pub(in crate::cluster) fn explain(error: &Error, identity: Option<&str>) -> String {
    use PeerMisbehaved::{SignedHandshakeWithUnadvertisedSigScheme, SignedKxWithWrongAlgorithm};
    let remedy = match (error, identity) {
        (Error::Other(message), _) => return message.0.to_string(),
        (Error::AlertReceived(AlertDescription::ProtocolVersion), _) => {
            "check ssl.protocol and ssl.enabled.protocols on both sides"
        }
        (Error::AlertReceived(_), Some(identity)) => identity,
        (Error::AlertReceived(_) | Error::PeerIncompatible(_), _) => {
            "the broker must offer TLS 1.2 or 1.3 with ECDHE and AES-GCM or ChaCha20, and an RSA, P-256, P-384, P-521 or \
             Ed25519 key; check ssl.enabled.protocols and ssl.cipher.suites on both sides"
        }
        (Error::PeerMisbehaved(SignedKxWithWrongAlgorithm | SignedHandshakeWithUnadvertisedSigScheme), _) => {
            "the broker's kind of key is not supported with this TLS version; an RSA-PSS key needs TLSv1.3"
        }
        (Error::InvalidCertificate(_), _) => "check the broker's keystore",
        _ => "check that security.protocol matches the listener",
    };
    format!("{error}; {remedy}")
}

/// Explains why the broker's certificate was rejected.
pub(super) fn rejection(
    error: &CertificateError,
    leaf: Certificate,
    intermediates: &[CertificateDer<'_>],
    trusted: &[CertificateDer<'_>],
) -> String {
    use CertificateError::*;
    let trusted: Vec<_> = trusted.iter().filter_map(Certificate::parse).collect();
    let sent: Vec<_> =
        [leaf].into_iter().chain(intermediates.iter().filter_map(Certificate::parse)).collect();
    let chain = chain(&sent, 0);
    let (subject, top) = (sent[0].subject(), chain[chain.len() - 1]);
    let anchor = trusted.iter().find(|one| same_name(one.fields.subject(), top.fields.issuer()));
    let not_ca = chain[1..].iter().copied().chain(anchor).find(|one| !one.may_issue());
    let cause = match error {
        NotValidForNameContext { expected, presented } => {
            let names: Vec<_> = presented.iter().filter_map(|name| name.strip_suffix(')')?.split_once('(')).collect();
            let names: Vec<_> = names.iter().map(|(_, name)| name.trim_matches('"')).collect();
            Some(format!(
                "the broker's certificate {subject} is not for {} (ssl.endpoint.identification.algorithm); {}",
                expected.to_str(),
                match names[..] {
                    [] => "connect by its common name, or add a subject alternative name".to_owned(),
                    _ => format!("connect by one of its names, {}, or add a subject alternative name", cut(&names.join(", "), 400)),
                }
            ))
        }
        Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. } => sent.iter().find_map(|one| {
            let problem = one.date_problem(now_ms())?;
            Some(format!("the broker's certificate {} {problem}; renew it, or check this machine's clock", one.subject()))
        }),
        InvalidPurpose | InvalidPurposeContext { .. } => {
            Some(format!("the broker's certificate {subject} or its CA lacks the extended key usage serverAuth; issue it again"))
        }
        UnsupportedSignatureAlgorithmContext { .. } => chain.iter().find_map(|one| signature_problem(one)),
        UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => Some(format!(
            "a CA of the broker's certificate {subject} has an unsupported kind of key; use RSA, P-256, P-384, P-521 or Ed25519"
        )),
        _ if not_ca.is_some() => not_ca.map(|issuer| {
            format!("{} signed the broker's certificate, but is not a CA; it needs basicConstraints=CA:TRUE", issuer.subject())
        }),
        UnknownIssuer => Some(format!(
            "the broker's certificate {subject} comes from {}, which is not trusted; set ssl.truststore.location to a \
             file with the broker's CA, and any intermediate CA that the broker does not send",
            top.issuer()
        )),
        BadSignature => chain[1..].iter().copied().chain(anchor).find_map(Certificate::key_problem).or_else(|| {
            Some(format!(
                "the broker's certificate {subject} was not signed by the trusted {}; set ssl.truststore.location to a \
                 file with the broker's CA as it is now",
                top.issuer()
            ))
        }),
        _ => None,
    };
    let detail = if let Other(error) = error { error.to_string() } else { error.to_string() };
    cause
        .unwrap_or_else(|| format!("the broker's certificate {subject} is invalid: {detail}; issue it again"))
}

fn signature_problem(certificate: &Certificate) -> Option<String> {
    let algorithm = certificate.fields.signature();
    let der = algorithm.to_der().ok()?;
    let id = der::AnyRef::from_der(&der).ok()?.value();
    let name = match algorithm.oid {
        _ if ALGORITHMS.iter().any(|one| *one.1.signature_alg_id() == *id) => return None,
        rfc5912::SHA_1_WITH_RSA_ENCRYPTION => "SHA-1".to_owned(),
        rfc5912::MD_5_WITH_RSA_ENCRYPTION => "MD5".to_owned(),
        rfc5912::ID_RSASSA_PSS => {
            "RSA-PSS parameters other than SHA-2 with a salt as long as the hash".to_owned()
        }
        other if other.to_string() == "1.2.840.10045.4.1" => "SHA-1".to_owned(),
        other => format!("the algorithm {other}"),
    };
    Some(format!(
        "the broker's certificate {} is signed with {name}, which is not supported; issue it again with RSA or ECDSA and \
         SHA-256, or add the broker's own certificate to the truststore",
        certificate.subject()
    ))
}
