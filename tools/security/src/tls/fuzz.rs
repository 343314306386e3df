//! Fuzz entry points for the code that parses and checks certificates and private keys.

use der::asn1::AnyRef;
use der::{Decode, Encode, SliceReader};
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use x509_cert::ext::pkix::NameConstraints;

use super::algorithms::signing_key;
use super::certificate::Certificate;
use super::policies::Policies;
use super::verifier::Verifier;
use super::{Peer, constraints, explain, host, path};
use crate::keystore::Rules;
use crate::text::now_ms;

pub(crate) fn key(key: &PrivateKeyDer<'_>) {
    if let Ok((_, public)) = signing_key(key) {
        assert!(!public.is_empty());
    }
}

/// Reads the input as DER certificates. The last is the trusted CA, and the server has sent the others.
pub(crate) fn certificate(bytes: &[u8]) {
    let Ok(mut reader) = SliceReader::new(bytes) else { return };
    let next = || AnyRef::decode(&mut reader).ok()?.to_der().ok();
    let chain: Vec<_> = std::iter::from_fn(next).map(CertificateDer::from).collect();
    let [own, intermediates @ .., trusted] = &chain[..] else { return };
    let name = ServerName::try_from("broker.kafka").expect("a valid name");
    let checks_name = true;
    for rules in [Rules::Java, Rules::OpenSsl] {
        let verifier = Verifier::new(std::slice::from_ref(trusted), rules, checks_name, Peer::BROKER);
        if let Err(error) = verifier.verify_server_cert(own, intermediates, &name, &[], UnixTime::now()) {
            assert!(!explain(&error, Peer::BROKER, None).contains(char::is_control));
        }
    }

    // A changed certificate fails at its signature, so the later checks are also called directly.
    let chain: Vec<_> = chain.iter().filter_map(Certificate::parse).collect();
    let mut policies = Policies::new();
    for (index, certificate) in chain.iter().enumerate().rev() {
        let _ = path::check_own_fields(certificate, now_ms());
        let is_trusted_ca = index + 1 == chain.len();
        let is_servers_own = index == 0;
        if !is_trusted_ca {
            let added = policies.add(certificate, is_servers_own);
            if added.is_err() {
                policies = Policies::new();
            }
        }
        if let Ok(Some(limits)) = certificate.extension::<NameConstraints>() {
            let has_host_name = true;
            let _ = constraints::allow(&limits, &chain[0], has_host_name);
        }
        let is_public = || true;
        let is_for_host = |rules| host::check(certificate, &name, rules, &is_public).is_ok();
        // OpenSSL's rules are the stricter ones, so Java's must accept every name that they accept.
        assert!(is_for_host(Rules::Java) || !is_for_host(Rules::OpenSsl));
    }
}
