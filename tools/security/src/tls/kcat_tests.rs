//! The verdicts on chains with librdkafka's settings. An ignored test compares them, and many more, with kcat's on loopback.

use std::fs;
use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use redrive_kafka::Process;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::algorithms::{provider, signing_key};
use super::java_tests::{Certificates, DIR, listed_cases};
use super::verifier::Verifier;
use super::{Peer, explain};
use crate::keystore::Rules;

const LOOPBACK: &str = "127.0.0.1";
const TIMEOUT: Duration = Duration::from_secs(30);

struct Case {
    trusted: Vec<CertificateDer<'static>>,
    sent: Vec<CertificateDer<'static>>,
    host: String,
}

impl Case {
    /// The text is "TRUSTED SENT HOST".
    fn new(certificates: &Certificates, text: &str) -> Self {
        let words: Vec<_> = text.split(' ').collect();
        Self {
            trusted: certificates.list(words[0]),
            sent: certificates.list(words[1]),
            host: words[2].to_owned(),
        }
    }

    fn verdict(&self, rules: Rules, peer: Peer) -> Result<(), String> {
        let host = ServerName::try_from(self.host.as_str()).unwrap();
        let verifier = Verifier::new(&self.trusted, rules, true, peer);
        let result = verifier.verify_server_cert(&self.sent[0], &self.sent[1..], &host, &[], UnixTime::now());
        result.map(drop).map_err(|error| explain(&error, peer, None))
    }

    /// No name is resolved: kcat connects by address, and `openssl` runs the check that kcat would apply to the name.
    fn is_accepted_by_kcat(&self) -> bool {
        let dir = tempfile::tempdir().unwrap();
        write_pem(&dir.path().join("trusted.pem"), &self.trusted);
        write_pem(&dir.path().join("own.pem"), &self.sent[..1]);
        self.kcat_sends_request(dir.path())
            && (self.host == LOOPBACK || self.openssl_matches_host(dir.path()))
    }

    fn kcat_sends_request(&self, dir: &Path) -> bool {
        let listener = TcpListener::bind((LOOPBACK, 0)).unwrap();
        let algorithm = if self.host == LOOPBACK { "https" } else { "none" };
        fs::write(dir.join("kcat.conf"), "security.protocol=ssl\nssl.ca.location=trusted.pem\n").unwrap();
        let mut kcat = Command::new("kcat");
        kcat.args(["-L", "-m", "30", "-F", "kcat.conf", "-b", &listener.local_addr().unwrap().to_string()]);
        // kcat ignores this setting in a file.
        kcat.args(["-X", &format!("ssl.endpoint.identification.algorithm={algorithm}")]);
        let _kcat = Process(kcat.current_dir(dir).stderr(Stdio::null()).spawn().expect("kcat is installed"));

        let key = PrivateKeyDer::from_pem_file(format!("{DIR}/../tls/node.key")).unwrap();
        let identity = CertifiedKey::new(self.sent.clone(), signing_key(&key).unwrap().0);
        let config = ServerConfig::builder_with_provider(provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
        let mut stream = StreamOwned::new(ServerConnection::new(config.into()).unwrap(), accept(&listener));
        stream.read_exact(&mut [0; 4]).is_ok()
    }

    fn openssl_matches_host(&self, dir: &Path) -> bool {
        let mut openssl = Command::new("openssl");
        openssl.args(["x509", "-noout", "-in", "own.pem", "-checkhost", &self.host]).current_dir(dir);
        // Loading the system's CAs would take most of the time.
        let output = openssl.env("SSL_CERT_FILE", "trusted.pem").output().unwrap();
        String::from_utf8_lossy(&output.stdout).contains("does match")
    }
}

fn accept(listener: &TcpListener) -> TcpStream {
    listener.set_nonblocking(true).unwrap();
    let started = Instant::now();
    loop {
        if let Ok((stream, _)) = listener.accept() {
            stream.set_read_timeout(Some(TIMEOUT)).unwrap();
            stream.set_nodelay(true).unwrap();
            return stream;
        }
        assert!(started.elapsed() < TIMEOUT, "kcat did not connect");
        thread::sleep(Duration::from_millis(1));
    }
}

fn write_pem(path: &Path, certificates: &[CertificateDer<'_>]) {
    let mut text = String::new();
    for der in certificates {
        let lines: Vec<_> = der.chunks(48).map(|chunk| STANDARD.encode(chunk)).collect();
        text += &format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"));
    }
    fs::write(path, text).unwrap();
}

#[test]
fn listed_chains_get_kcats_verdict_and_name_their_cause() {
    let certificates = Certificates::read();
    let cases = listed_cases("kcat-cases.txt");
    assert!(cases.len() > 40);
    for (case, expected) in cases {
        match Case::new(&certificates, &case).verdict(Rules::OpenSsl, Peer::BROKER) {
            Ok(()) => assert_eq!(expected, "ok", "{case}"),
            Err(error) => assert!(expected != "ok" && error.contains(&expected), "{case}: {error}"),
        }
    }
}

#[test]
fn a_chain_that_only_webpki_refuses_is_refused() {
    let case = Case::new(&Certificates::read(), "root leaf,ca-loose-boolean broker.kafka");
    assert!(case.verdict(Rules::OpenSsl, Peer::BROKER).unwrap_err().contains("fails webpki's validation"));
}

#[test]
fn a_token_endpoints_chain_may_end_at_an_intermediate_ca_within_its_limits() {
    let certificates = Certificates::read();
    let peer = Peer { needs_root: false, ..Peer::BROKER };
    let verdict = |case| Case::new(&certificates, case).verdict(Rules::OpenSsl, peer);
    assert_eq!(verdict("ca leaf broker.kafka"), Ok(()));
    assert!(verdict("ca-v1 leaf broker.kafka").unwrap_err().contains("is not a CA"));
    assert!(verdict("ca-elsewhere leaf broker.kafka").unwrap_err().contains("outside the name constraints"));
}

#[test]
#[ignore = "is slow and needs kcat and openssl; run by .ci/deep verdicts"]
fn no_chain_that_kcat_refuses_is_accepted() {
    /// Java and kcat accept these, but webpki does not.
    const NONSTANDARD: [&str; 4] =
        ["ca-long-pathlen", "ca-loose-boolean", "leaf-gated", "leaf-odd,ca-excludes"];
    let certificates = Certificates::read();
    let listed: Vec<_> = listed_cases("kcat-cases.txt").into_iter().map(|(case, _)| case).collect();
    let mut cases = listed.clone();
    // webpki sees the first of these two, and not the second.
    for leaf in ["leaf", "leaf-common"] {
        for ca in certificates.named("ca") {
            cases.extend(certificates.named("root").map(|root| format!("{root} {leaf},{ca} broker.kafka")));
        }
    }
    for leaf in certificates.named("leaf") {
        for (root, ca) in [("root", "ca"), ("root-dns", "ca"), ("root", "ca-excludes"), ("root", "ca-ip")] {
            cases.push(format!("{root} {leaf},{ca} broker.kafka"));
        }
    }
    for upper in certificates.named("upper") {
        cases.extend(
            certificates.named("lower").map(|lower| format!("root leaf,{lower},{upper} broker.kafka")),
        );
    }

    let mut wrong = Vec::new();
    let mut accepted = 0;
    let mut only_by_java = 0;
    for text in &cases {
        let case = Case::new(&certificates, text);
        let ours = case.verdict(Rules::OpenSsl, Peer::BROKER);
        let is_valid_in_java = case.verdict(Rules::Java, Peer::BROKER).is_ok();
        let may_be_stricter = !is_valid_in_java || NONSTANDARD.iter().any(|name| text.contains(name));
        if ours.is_err() && may_be_stricter && !listed.contains(text) {
            continue;
        }
        let is_accepted = case.is_accepted_by_kcat();
        accepted += usize::from(is_accepted);
        only_by_java += usize::from(is_valid_in_java && !is_accepted);
        if ours.is_ok() != is_accepted {
            wrong.push(format!("{text}: {ours:?}, unlike in kcat"));
        }
    }
    println!(
        "of {} chains, kcat accepts {accepted}, and refuses {only_by_java} that pass Java's rules",
        cases.len()
    );
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(accepted > 100 && only_by_java > 100);
}
