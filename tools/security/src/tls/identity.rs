//! Chooses the client certificate for mutual TLS.
//!
//! Validating it is the broker's job, so a certificate of any version and with any extensions is sent.

use std::sync::Arc;

use der::Decode;
use der::oid::db::rfc5912::ID_RSASSA_PSS;
use parking_lot::Mutex;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::sign::{CertifiedKey, SigningKey};
use x509_cert::name::Name;

use super::algorithms::{restricted_to_pss, signing_key};
use super::certificate::{Certificate, chain};
use super::name::{same_name, shown};
use crate::keystore::Keystore;
use crate::text::now_ms;

/// The client certificates in the keystore, from which each handshake picks one.
#[derive(Debug, Default)]
pub(super) struct Identities {
    /// The identities without a known problem come first.
    pub(super) all: Vec<Identity>,
    /// A description of the last choice. A TLS alert does not say why a broker refused the client, so error messages
    /// add this.
    pub(super) last_choice: Mutex<Option<String>>,
}

/// A private key with its certificate chain.
#[derive(Debug)]
pub(super) struct Identity {
    pub(super) key: Arc<CertifiedKey>,
    chain: Vec<Certificate>,
    /// A reason for which a broker would refuse the certificate.
    problem: Option<String>,
}

impl Identities {
    /// Pairs each key with its certificates, and orders each chain from the leaf up.
    pub(super) fn new(Keystore { source, certificates, keys }: Keystore) -> Result<Self, String> {
        let pool: Vec<_> = certificates.iter().filter_map(Certificate::parse).collect();
        let mut all = Vec::new();
        // The latest reason why a key is unusable. It is reported if no key is usable.
        let mut error = "belongs to none of its certificates";
        for stored_key in &keys {
            let (key, public) = match signing_key(stored_key) {
                Ok(pair) => pair,
                Err(reason) => {
                    error = reason;
                    continue;
                }
            };
            for (index, _) in pool.iter().enumerate().filter(|(_, leaf)| leaf.public_key() == public) {
                match Identity::new(&key, &pool, index) {
                    Ok(identity) => all.push(identity),
                    Err(reason) => error = reason,
                }
            }
        }

        // The sort is stable, and moves the identities with a problem to the end.
        all.sort_by_key(|identity| identity.problem.is_some());
        match all[..] {
            [] if pool.is_empty() => Err(format!("found no certificate for the private key in {source}")),
            [] => Err(format!("the private key in {source} {error}")),
            _ => Ok(Self { all, last_choice: Mutex::default() }),
        }
    }

    /// Says why no certificate was sent to a broker that asked for one from `issuers`. `is_any_accepted` says whether
    /// some identity had an acceptable issuer.
    fn describe_no_choice(&self, issuers: &[Name], is_any_accepted: bool) -> String {
        const ISSUERS_SHOWN: usize = 3;
        let Some(top) = self.all.first().and_then(|identity| identity.chain.last()) else {
            return "the broker asked for a client certificate; set ssl.keystore.location".to_owned();
        };
        if is_any_accepted {
            return "the broker does not accept the kind of key in the keystore; an RSA-PSS key needs TLSv1.3"
                .to_owned();
        }

        let wanted = issuers.iter().take(ISSUERS_SHOWN).map(shown).collect::<Vec<_>>().join(" or ");
        let others = if issuers.len() > ISSUERS_SHOWN { " or others" } else { "" };
        format!(
            "the broker asked for a client certificate from {wanted}{others}, but the keystore's chain ends at {}; add \
             any intermediate CA to the keystore, or use another certificate",
            top.issuer()
        )
    }
}

impl Identity {
    /// Pairs `key` with its certificate, `pool[index]`, and with that certificate's issuers in `pool`. An error is the
    /// end of a sentence about the key.
    fn new(key: &Arc<dyn SigningKey>, pool: &[Certificate], index: usize) -> Result<Self, &'static str> {
        let leaf = &pool[index];
        let key = match leaf.key_type() {
            ID_RSASSA_PSS => leaf
                .key_algorithm()
                .and_then(|algorithm| restricted_to_pss(&**key, &algorithm))
                .ok_or("has RSA-PSS parameters that TLS does not allow")?,
            _ => Arc::clone(key),
        };

        let chain: Vec<_> = chain(pool, index).into_iter().cloned().collect();
        let usage_problem =
            (!leaf.allows_client_auth()).then(|| "lacks the extended key usage clientAuth".to_owned());
        Ok(Self {
            key: Arc::new(CertifiedKey::new(chain.iter().map(|one| one.der.clone()).collect(), key)),
            problem: leaf.date_problem(now_ms()).or(usage_problem),
            chain,
        })
    }

    /// Names the certificate, and the most likely reason for a broker to refuse it.
    fn describe(&self) -> String {
        let leaf = &self.chain[0];
        let subject = leaf.subject();
        match &self.problem {
            Some(problem) => format!("the client certificate {subject} {problem}"),
            None => format!(
                "the client certificate {subject} is issued by {}; check that the broker trusts it",
                leaf.issuer()
            ),
        }
    }
}

impl ResolvesClientCert for Identities {
    /// Like Java, sends no certificate rather than one from a CA that the broker did not name. Under
    /// `ssl.client.auth=requested`, the connection can then still succeed.
    fn resolve(&self, issuers: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let issuers: Vec<_> = issuers.iter().filter_map(|name| Name::from_der(name).ok()).collect();
        let is_named = |one: &Certificate| {
            issuers
                .iter()
                .any(|name| same_name(name, one.fields.issuer()) || same_name(name, one.fields.subject()))
        };
        // A broker that names no CA accepts any.
        let mut accepted =
            self.all.iter().filter(|one| issuers.is_empty() || one.chain.iter().any(is_named)).peekable();
        let is_any_accepted = accepted.peek().is_some();
        let chosen = accepted.find(|one| one.key.key.choose_scheme(schemes).is_some());

        let description = match chosen {
            Some(identity) => identity.describe(),
            None => self.describe_no_choice(&issuers, is_any_accepted),
        };
        *self.last_choice.lock() = Some(description);
        chosen.map(|identity| Arc::clone(&identity.key))
    }

    fn has_certs(&self) -> bool {
        !self.all.is_empty()
    }
}
