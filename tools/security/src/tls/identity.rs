//! Chooses the client certificate for mutual TLS.
//!
//! Validating it is the broker's job, so a certificate of any version and with any extensions is sent.

use std::sync::Arc;

use der::Decode;
use der::oid::db::rfc5912::ID_RSASSA_PSS;
use parking_lot::Mutex;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::sign::CertifiedKey;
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
        let mut error = "belongs to none of its certificates";
        // `error` keeps the latest reason why a key is unusable, in case no key is usable.
        for key in &keys {
            let Ok((key, public)) = signing_key(key).inspect_err(|reason| error = reason) else { continue };
            for (index, leaf) in pool.iter().enumerate().filter(|(_, leaf)| leaf.public_key() == public) {
                let key = match leaf.key_type() {
                    ID_RSASSA_PSS => {
                        leaf.key_algorithm().and_then(|algorithm| restricted_to_pss(&*key, &algorithm))
                    }
                    _ => Some(Arc::clone(&key)),
                };
                let Some(key) = key else {
                    error = "has RSA-PSS parameters that TLS does not allow";
                    continue;
                };

                let chain: Vec<_> = chain(&pool, index).into_iter().cloned().collect();
                let usage = (!leaf.allows_client_auth())
                    .then(|| "lacks the extended key usage clientAuth".to_owned());
                all.push(Identity {
                    key: Arc::new(CertifiedKey::new(chain.iter().map(|one| one.der.clone()).collect(), key)),
                    problem: leaf.date_problem(now_ms()).or(usage),
                    chain,
                });
            }
        }

        all.sort_by_key(|identity| identity.problem.is_some());
        match all[..] {
            [] if pool.is_empty() => Err(format!("found no certificate for the private key in {source}")),
            [] => Err(format!("the private key in {source} {error}")),
            _ => Ok(Self { all, last_choice: Mutex::default() }),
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
        let mut accepted =
            self.all.iter().filter(|one| issuers.is_empty() || one.chain.iter().any(is_named)).peekable();
        let is_any_accepted = accepted.peek().is_some();
        let chosen = accepted.find(|one| one.key.key.choose_scheme(schemes).is_some());

        *self.last_choice.lock() = Some(match (chosen, self.all.first().and_then(|one| one.chain.last())) {
            (Some(Identity { chain, problem, .. }), _) => {
                let origin =
                    || format!("is issued by {}; check that the broker trusts it", chain[0].issuer());
                format!(
                    "the client certificate {} {}",
                    chain[0].subject(),
                    problem.clone().unwrap_or_else(origin)
                )
            }
            (None, None) => "the broker asked for a client certificate; set ssl.keystore.location".to_owned(),
            (None, _) if is_any_accepted => {
                "the broker does not accept the kind of key in the keystore; an RSA-PSS key needs TLSv1.3"
                    .to_owned()
            }
            (None, Some(top)) => format!(
                "the broker asked for a client certificate from {}{}, but the keystore's chain ends at {}; add any \
                 intermediate CA to the keystore, or use another certificate",
                issuers.iter().take(3).map(shown).collect::<Vec<_>>().join(" or "),
                if issuers.len() > 3 { " or others" } else { "" },
                top.issuer()
            ),
        });
        chosen.map(|identity| Arc::clone(&identity.key))
    }

    fn has_certs(&self) -> bool {
        !self.all.is_empty()
    }
}
