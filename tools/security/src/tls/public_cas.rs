//! The two lists of public CAs that Java's checks need: the distrusted CAs, and the CAs that come with the system.

use std::borrow::Cow;
use std::sync::OnceLock;

use rustls::pki_types::CertificateDer;
use sha2::{Digest, Sha256};

use super::certificate::Certificate;
use crate::keystore::system_cas;

#[derive(Debug)]
pub(super) struct PublicCas {
    /// One SHA-256 fingerprint on each line, in upper case.
    pub(super) distrusted: Cow<'static, str>,
    /// The counterpart of Java's `cacerts`. It is read on first use, because few certificates need it.
    pub(super) system: OnceLock<Vec<CertificateDer<'static>>>,
}

impl PublicCas {
    pub(super) fn new() -> Self {
        Self { distrusted: include_str!("distrusted.txt").into(), system: OnceLock::new() }
    }

    pub(super) fn distrusts(&self, certificate: &Certificate) -> bool {
        let fingerprint = fingerprint(&certificate.der);
        self.distrusted.lines().any(|line| line == fingerprint)
    }

    /// Whether the certificate is one of the CAs that come with the system.
    pub(super) fn contains(&self, certificate: &Certificate) -> bool {
        self.system.get_or_init(system_cas).contains(&certificate.der)
    }
}

pub(super) fn fingerprint(der: &[u8]) -> String {
    Sha256::digest(der).iter().map(|byte| format!("{byte:02X}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_has_fingerprints_in_the_form_that_is_looked_up() {
        // The example of FIPS 180-2.
        assert_eq!(fingerprint(b"abc"), "BA7816BF8F01CFEA414140DE5DAE2223B00361A396177A9CB410FF61F20015AD");
        let list = PublicCas::new().distrusted;
        let entries: Vec<_> =
            list.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
        assert!(entries.len() > 50);
        for entry in entries {
            let is_upper_hex = entry.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'A'..=b'F'));
            assert!(entry.len() == 64 && is_upper_hex, "{entry}");
        }
    }
}
