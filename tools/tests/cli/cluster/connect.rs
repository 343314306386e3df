//! Client properties, TLS, SASL and connection errors. `Session::run` checks that no password is printed.

use std::sync::Arc;

use kafka_protocol::messages::ApiKey;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};

use super::mock::{Mock, Tamper};
use super::session::{SECRET, Session, jaas};

const MIRROR: &str = "mirror @ --out copy -vvv";
const SASL: &str = "security.protocol=sasl_plaintext";
const SSL: &str = "security.protocol=SSL";

#[test]
fn cluster_errors_name_their_cause() {
    let (mock, mut session) = Mock::start();
    for (error, message) in [(3, "the cluster has no __transaction_state"), (29, "add an ACL on the topic")] {
        mock.state().topic_error = error;
        session.says(MIRROR, 3, message);
        session.says("probe @", 3, message);
    }
    mock.state().topic_error = 0;
    mock.state().frozen = Some(0);
    session.configure(&["request.timeout.ms=100"]);
    session.says(MIRROR, 3, "no response in 100 ms");
    session.configure(&[]);
    mock.state().frozen = None;
    assert!(!session.path("copy").exists());

    // The local end of our own connection is a port on which nothing can listen.
    let held = std::net::TcpStream::connect(&session.bootstrap).unwrap();
    let closed = held.local_addr().unwrap();
    session.says(&format!("probe --bootstrap-server {closed}"), 3, &format!("{closed}: cannot connect"));
    session.bootstrap = format!("{closed},PLAINTEXT://{}", session.bootstrap);
    mock.state().partitions[1].error = 29;
    session.says(MIRROR, 3, "cannot copy __transaction_state-1: error 29");
    mock.state().partitions[1].elect(-1);
    session.says("mirror @ --out copy --timeout 0s", 3, "it has no leader");
    session.says("mirror --out copy", 2, "--bootstrap-server");
    session.bootstrap = format!("user:{SECRET}@{closed}");
    session.says(MIRROR, 2, "like kafka-1:9092");
}

#[test]
fn malformed_responses_are_refused() {
    let (mock, session) = Mock::start();
    let tampers: [Tamper; 4] = [
        |frame| *frame = b"HTTP/1.1 400 Bad Request\r\n\r\n".to_vec(),
        |frame| frame[7] ^= 0x40,
        |frame| frame[..4].copy_from_slice(&9u32.to_be_bytes()),
        |frame| frame[9..].fill(0x7f),
    ];
    for key in [
        ApiKey::ApiVersions,
        ApiKey::Metadata,
        ApiKey::ListOffsets,
        ApiKey::Fetch,
        ApiKey::DescribeTransactions,
    ] {
        for tamper in tampers {
            mock.state().tamper = Some((key, tamper));
            session.says(
                if key == ApiKey::DescribeTransactions { "probe @" } else { MIRROR },
                3,
                "invalid response",
            );
        }
    }
    mock.state().tamper = Some((ApiKey::ApiVersions, |frame| frame[14..].fill(0)));
    session.says(MIRROR, 3, "no usable version of Metadata");
    mock.state().tamper = None;
    mock.state().partitions.clear();
    session.says(MIRROR, 3, "invalid metadata");
}

#[test]
fn unsupported_settings_are_named() {
    let (_mock, session) = Mock::start();
    for (lines, code, message) in [
        (&[SASL][..], 2, "GSSAPI is not supported as sasl.mechanism"),
        (&[SASL, "sasl.mechanism=PLAIN \\", "password=hunter2"], 2, "sasl.mechanism"),
        (
            &[SASL, "sasl.mechanism=PLAIN", "sasl.jaas.config=M required username=a password=\"hunter2;"],
            2,
            "has no password",
        ),
        (&["security.protocol=hunter2"], 2, "security.protocol is not supported"),
        (&["sasl.login.class=hunter2"], 2, "sasl.login.class is not supported"),
        (&[SSL, "ssl.truststore.type=BCFKS"], 2, "ssl.truststore.type"),
        (&[SSL, "ssl.truststore.location=absent.jks"], 2, "ssl.truststore.location: cannot read absent.jks"),
        (&[SSL, "ssl.truststore.location=client.properties"], 2, "found no CA certificate"),
        (
            &["group.id=a", "ssl.key.password=hunter2", "hunter2\";"],
            0,
            "group.id, ssl.key.password, 1 unrecognised line",
        ),
        (&[&"#".repeat(5 << 20)], 3, "larger than 4 MiB"),
    ] {
        session.configure(lines);
        session.says(MIRROR, code, message);
    }
}

#[test]
fn sasl_authenticates_and_renews_sessions() {
    let (mock, session) = Mock::start();
    mock.state().credentials = b"\0alice\0hunter2 \"x=1;";
    for (mechanism, message) in [
        ("PLAIN", "check the username and password"),
        ("SCRAM-SHA-256", "4000000000 iterations"),
        ("SCRAM-SHA-512", "one of [\"PLAIN\"]"),
    ] {
        session.configure(&[SASL, &jaas(mechanism, "alice", SECRET)]);
        session.says(MIRROR, 3, message);
    }
    mock.state().session_lifetime_ms = 10;
    session.configure(&[SASL, &jaas("PLAIN", "alice", r#"hunter2 \\"x=1;"#)]);
    session.run("mirror @ --out copy -vvv --max-rate 20K").expect(0);
    assert!(mock.requests(1, ApiKey::SaslAuthenticate) >= 3);
}

#[allow(deprecated, reason = "ring is the only crypto provider in this build")]
fn serve_tls(mock: &Mock, session: &Session, name: &str, requires_certificate: bool) {
    let certificate = |name| CertificateDer::from_pem_file(session.path(&format!("{name}.pem"))).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificate("ca")).unwrap();
    let verifier = WebPkiClientVerifier::builder(roots.into());
    let verifier = if requires_certificate { verifier } else { verifier.allow_unauthenticated() };
    let key = PrivateKeyDer::from_pem_file(session.path(&format!("{name}.key"))).unwrap();
    let config = ServerConfig::builder().with_client_cert_verifier(verifier.build().unwrap());
    mock.state().tls = Some(Arc::new(config.with_single_cert(vec![certificate(name)], key).unwrap()));
}

#[test]
fn tls_checks_both_certificates() {
    let (mock, session) = Mock::start();
    session.create_certificates();
    session.tool("openssl pkcs12 -export -nokeys -in ca.pem -out ca.p12 -passout pass:hunter2");
    session.tool("openssl pkcs8 -topk8 -in node.key -out encrypted.key -passout pass:hunter2");
    let check = |lines: &[&str], code, message| {
        session.configure(&[&[SSL], lines].concat());
        session.says(MIRROR, code, message);
    };
    let inline = |key, file| format!("{key}={}", session.read(file).trim().replace('\n', " \\\n"));
    let (ca, other) = ("ssl.truststore.location=ca.pem", "ssl.truststore.location=other.pem");
    let any_name = "ssl.endpoint.identification.algorithm=";
    check(&[ca], 3, "security.protocol=SSL matches");

    serve_tls(&mock, &session, "node", false);
    check(&["security.protocol=PLAINTEXT"], 3, "security.protocol=PLAINTEXT matches");
    check(&[ca, "ssl.protocol=TLSv1.2"], 0, "");
    check(&[ca, "ssl.enabled.protocols=TLSv1.1"], 2, "must allow TLSv1.2");
    check(&[&inline("ssl.truststore.certificates", "ca.pem")], 0, "");
    check(&["ssl.truststore.location=ca.p12", "ssl.truststore.password=hunter2"], 0, "");
    check(&[other, any_name], 3, "the broker's CA");

    serve_tls(&mock, &session, "other", false);
    check(&[other], 3, "subject alternative name");
    check(&[other, any_name], 0, "");
    check(&[ca, any_name], 3, "TLS failed");

    serve_tls(&mock, &session, "node", true);
    check(&[ca], 3, "check");
    check(&[ca, "ssl.keystore.location=node.p12", "ssl.keystore.password=hunter2"], 0, "");
    check(
        &[ca, "ssl.keystore.location=node.p12", "ssl.keystore.password=hunter22"],
        2,
        "check ssl.keystore.password",
    );
    let (chain, key) =
        (inline("ssl.keystore.certificate.chain", "node.pem"), inline("ssl.keystore.key", "encrypted.key"));
    check(&[ca, &chain, &key, "ssl.key.password=hunter2"], 0, "");
    check(&[ca, &chain, &key], 2, "check ssl.key.password");
}
