//! The verdicts on the chains in `tools/tests/fixtures/chains`. An ignored test compares them, and many more, with the JDK's.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

use super::public_cas::{PublicCas, fingerprint};
use super::verifier::Verifier;
use super::{Peer, explain};
use crate::keystore::Rules;

pub(super) const DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures/chains");

/// Certificates by name.
pub(super) struct Certificates(BTreeMap<String, CertificateDer<'static>>);

impl Certificates {
    pub(super) fn read() -> Self {
        let text = fs::read_to_string(format!("{DIR}/certificates.txt")).unwrap();
        let entries = text.lines().map(|line| line.split_once(' ').unwrap());
        Self(entries.map(|(name, der)| (name.to_owned(), STANDARD.decode(der).unwrap().into())).collect())
    }

    /// The names are separated by commas.
    pub(super) fn list(&self, names: &str) -> Vec<CertificateDer<'static>> {
        names.split(',').map(|name| self.0[name].clone()).collect()
    }

    pub(super) fn named(&self, level: &str) -> impl Iterator<Item = &String> {
        self.0.keys().filter(move |name| name.starts_with(level))
    }

    /// A case is "TRUSTED SENT HOST".
    fn verdict(&self, case: &str) -> Result<(), String> {
        self.verdict_with(case, PublicCas::new())
    }

    fn verdict_with(&self, case: &str, public_cas: PublicCas) -> Result<(), String> {
        let words: Vec<_> = case.split(' ').collect();
        let sent = self.list(words[1]);
        let host = ServerName::try_from(words[2]).unwrap();
        let mut verifier = Verifier::new(&self.list(words[0]), Rules::Java, true, Peer::BROKER);
        verifier.public_cas = public_cas;
        let result = verifier.verify_server_cert(&sent[0], &sent[1..], &host, &[], UnixTime::now());
        result.map(drop).map_err(|error| explain(&error, Peer::BROKER, None))
    }
}

/// Each case, and "ok" or a part of its error.
pub(super) fn listed_cases(file: &str) -> Vec<(String, String)> {
    let text = fs::read_to_string(format!("{DIR}/{file}")).unwrap();
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let rows = lines.map(|line| line.split_whitespace().collect::<Vec<_>>());
    rows.map(|words| (words[..3].join(" "), words[3..].join(" "))).collect()
}

#[test]
fn listed_chains_get_javas_verdict_and_name_their_cause() {
    let certificates = Certificates::read();
    let cases = listed_cases("cases.txt");
    assert!(cases.len() > 100);
    let mut wrong = Vec::new();
    for (case, expected) in cases {
        match certificates.verdict(&case) {
            Ok(()) if expected == "ok" => {}
            Err(error) if expected != "ok" && error.contains(&expected) => {}
            found => wrong.push(format!("{case}: {found:?} instead of {expected:?}")),
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Older JDKs do not compare wildcards with excluded names, nor a wildcard in the common name with any constraint.
const FIXED_IN_LATER_JDKS: [&str; 5] = [
    "root leaf-suffixes,ca-excludes broker.kafka",
    "root leaf-wildcard,ca-excludes broker.kafka",
    "root leaf-common-wildcard,ca-excludes broker.kafka",
    "root leaf-common-wildcard,ca-elsewhere broker.kafka",
    "root leaf-common-wildcard,lower-elsewhere,upper broker.kafka",
];

#[test]
fn a_wildcard_cannot_escape_name_constraints() {
    let certificates = Certificates::read();
    for case in FIXED_IN_LATER_JDKS {
        assert!(certificates.verdict(case).unwrap_err().contains("outside the name constraints"), "{case}");
    }
}

/// JDK 17 accepts the first two, and JDK 25 the last.
#[test]
fn names_that_either_jdk_refuses_are_refused() {
    let certificates = Certificates::read();
    for (case, cause) in [
        ("root leaf-patterns,ca a.b.svc.local", "only the first label may have a wildcard"),
        ("root empty-names,ca broker.kafka", "has an empty list of alternative names"),
        ("root mapped,ca-no-ipv4 127.0.0.1", "outside the name constraints"),
    ] {
        assert!(certificates.verdict(case).unwrap_err().contains(cause), "{case}");
    }
}

#[test]
fn an_ipv4_mapped_address_cannot_escape_name_constraints() {
    let certificates = Certificates::read();
    assert_eq!(certificates.verdict("root mapped,ca 127.0.0.1"), Ok(()));
    let error = certificates.verdict("root mapped,ca-no-loopback 127.0.0.1").unwrap_err();
    assert!(error.contains("outside the name constraints"), "{error}");
}

#[test]
fn a_distrusted_certificate_is_refused_anywhere_in_the_path() {
    let certificates = Certificates::read();
    let verdict = |distrusted: &str, case| {
        let distrusted = fingerprint(&certificates.0[distrusted]).into();
        certificates.verdict_with(case, PublicCas { distrusted, ..PublicCas::new() })
    };
    for (distrusted, subject) in [("root", "CN=Root CA"), ("ca", "CN=Issuing CA"), ("leaf", "CN=A broker")] {
        // The second is out of order, so that the path is searched for.
        for case in ["root leaf,ca broker.kafka", "root leaf,root,ca broker.kafka"] {
            let error = verdict(distrusted, case).unwrap_err();
            assert!(error.contains(subject) && error.contains("distrust"), "{error}");
        }
    }
    assert_eq!(verdict("stranger", "stranger,root leaf,ca,stranger broker.kafka"), Ok(()));
}

#[test]
fn a_public_cas_wildcard_cannot_cover_a_public_suffix() {
    let certificates = Certificates::read();
    let verdict = |public: &str, host| {
        let system = vec![certificates.0[public].clone()].into();
        let case = format!("root,stranger-old leaf-suffixes,ca {host}");
        certificates.verdict_with(&case, PublicCas { system, ..PublicCas::new() })
    };
    for host in ["a.com", "a.co.uk", "broker.org"] {
        assert!(verdict("root", host).unwrap_err().contains("may not cover a public suffix"), "{host}");
        assert_eq!(verdict("stranger-old", host), Ok(()), "{host}");
    }
    for host in ["a.kafka", "a.example.co.uk", "a.github.io", "exact.com"] {
        assert_eq!(verdict("root", host), Ok(()), "{host}");
    }
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep verdicts"]
fn the_jdk_agrees_on_every_combination_of_certificates() {
    let certificates = Certificates::read();
    let mut cases: Vec<_> = listed_cases("cases.txt").into_iter().map(|(case, _)| case).collect();
    for ca in certificates.named("ca") {
        cases.extend(certificates.named("leaf").map(|leaf| format!("root {leaf},{ca} broker.kafka")));
        cases.extend(certificates.named("root").map(|root| format!("{root} leaf-policy,{ca} broker.kafka")));
        // Out of order, so that the path is searched for.
        cases.extend(
            ["leaf", "leaf-policy"].map(|leaf| format!("root-reissued {leaf},root,{ca} broker.kafka")),
        );
    }
    for upper in certificates.named("upper") {
        for lower in certificates.named("lower") {
            for leaf in
                ["leaf", "leaf-policy", "leaf-policy2", "leaf-any-policy", "leaf-no-subject", "leaf-common"]
            {
                cases.push(format!("root {leaf},{lower},{upper} broker.kafka"));
                cases.push(format!("root {leaf},{upper},{lower} broker.kafka"));
            }
        }
    }
    cases.retain(|case| !FIXED_IN_LATER_JDKS.contains(&case.as_str()));

    let list = tempfile::NamedTempFile::new().unwrap();
    fs::write(&list, cases.join("\n")).unwrap();
    let mut java = Command::new("java");
    java.args(["Handshakes.java", "certificates.txt", "../tls/node.key"]).arg(list.path()).current_dir(DIR);
    let answers = redrive_kafka::output(&mut java).unwrap();
    let answers: Vec<_> =
        answers.lines().filter(|line| *line == "ok" || line.starts_with("refused: ")).collect();
    assert_eq!(answers.len(), cases.len());
    let accepted = answers.iter().filter(|answer| **answer == "ok").count();
    println!("the JDK accepts {accepted} of {} chains", cases.len());
    assert!(accepted > 500 && cases.len() - accepted > 500);
    let mut wrong = Vec::new();
    for (case, java) in cases.iter().zip(answers) {
        let ours = certificates.verdict(case);
        if ours.is_ok() != (java == "ok") {
            wrong.push(format!("{case}: {ours:?}, but in Java {java}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
