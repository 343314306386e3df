//! Client properties, TLS, SASL and connection errors. `Session::run` checks that no password is printed.

mod encodings;
mod kafka_oauth;
mod proxy;

use std::sync::Arc;

use kafka_protocol::messages::ApiKey;
use redrive_kafka::{Kafka, free_port};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};

use super::mock::{Mock, Tamper};
use super::protocol::{NO_ERROR, NO_LEADER, TOPIC_AUTHORIZATION_FAILED, UNKNOWN_TOPIC_OR_PARTITION};
use super::session::{SECRET, Session, jaas};
use crate::common::write_file;

const MIRROR: &str = "mirror @ --out copy -vvv";
const SASL: &str = "security.protocol=sasl_plaintext";
const SSL: &str = "security.protocol=SSL";

#[test]
fn cluster_errors_name_their_cause() {
    let (mock, mut session) = Mock::start();
    for (error, message) in [
        (UNKNOWN_TOPIC_OR_PARTITION, "the cluster has no __transaction_state"),
        (TOPIC_AUTHORIZATION_FAILED, "add an ACL on the topic"),
    ] {
        mock.state().topic_error = error;
        session.says(MIRROR, 3, message);
        session.says("probe @", 3, message);
    }
    mock.state().topic_error = NO_ERROR;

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
    mock.state().transaction_log[1].error = TOPIC_AUTHORIZATION_FAILED;
    session.says(MIRROR, 3, "cannot copy __transaction_state-1: error 29");
    mock.state().transaction_log[1].elect(NO_LEADER);
    session.says("mirror @ --out copy --timeout 0s", 3, "it has no leader");

    session.says("mirror --out copy", 2, "--bootstrap-server");
    session.bootstrap = format!("user:{SECRET}@{closed}");
    session.says(MIRROR, 2, "like kafka-1:9092");
}

#[test]
fn malformed_responses_are_refused() {
    let (mock, session) = Mock::start();
    // A frame starts with its length and its correlation id, of four bytes each.
    let tampers: [Tamper; 4] = [
        // The port belongs to a web server.
        |frame| *frame = b"HTTP/1.1 400 Bad Request\r\n\r\n".to_vec(),
        // The correlation id is wrong.
        |frame| frame[7] ^= 0x40,
        // The length is too short for the body.
        |frame| frame[..4].copy_from_slice(&9u32.to_be_bytes()),
        // The body is garbage.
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
    mock.state().transaction_log.clear();
    session.says(MIRROR, 3, "has no __transaction_state");
    mock.state().lists_empty_topics = true;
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
            "sasl.jaas.config has an unclosed quote",
        ),
        (&["sasl.username=a", "security.protocol: SASL_SSL"], 2, "line 2 is not key=value"),
        (&["security.protocol=hunter2"], 2, "security.protocol is not supported"),
        (&[SASL, "sasl.mechanisms=PLAIN", "sasl.username=a"], 2, "both sasl.username and sasl.password"),
        (&[SASL, "sasl.mechanisms=GSSAPI"], 2, "GSSAPI is not supported as sasl.mechanisms"),
        (
            &[SASL, "sasl.mechanism=AWS_MSK_IAM", "sasl.client.callback.handler.class=a"],
            2,
            "handler.class names a Java class",
        ),
        (&["config.providers=file"], 2, "config.providers is not supported"),
        (&[SSL, "ssl.crl.location=a"], 2, "ssl.crl.location is not supported"),
        (&["s\0s\0l\0"], 2, "UTF-16"),
        (&[r"ssl.keystore.location=C:\users"], 2, r"ssl.keystore.location has a malformed \u escape"),
        (&[SASL, "sasl.mechanism=PLAIN", "sasl.login.class=hunter2"], 2, "sasl.login.class is not supported"),
        (&[SSL, "ssl.truststore.type=BCFKS"], 2, "ssl.truststore.type"),
        (&[SSL, "ssl.truststore.location=absent.jks"], 2, "ssl.truststore.location: cannot read absent.jks"),
        (&[SSL, "ssl.truststore.location=client.properties"], 2, "is not in JKS, PKCS12 or PEM format"),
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
    // The mock rejects each mechanism in another way; see `State::authenticate`.
    mock.state().credentials = b"\0alice\0hunter2 \"x=1;";
    for (mechanism, message) in [
        ("PLAIN", "check the username and password"),
        ("SCRAM-SHA-256", "4000000000 iterations"),
        ("SCRAM-SHA-512", "one of [\"PLAIN\"]"),
    ] {
        session.configure(&[SASL, &jaas(mechanism, "alice", SECRET)]);
        session.says(MIRROR, 3, message);
    }

    // With the right password, a slow copy outlasts several sessions.
    mock.state().session_lifetime_ms = 10;
    session.configure(&[SASL, &jaas("PLAIN", "alice", r#"hunter2 \\"x=1;"#)]);
    session.run("mirror @ --out copy -vvv --max-rate 20K").expect(0);
    assert!(mock.requests(1, ApiKey::SaslAuthenticate) >= 3);
}

#[test]
fn each_properties_syntax_sends_the_password_that_its_own_client_sends() {
    let (mock, session) = Mock::start();

    // Both files use the rarer parts of their syntax, such as comments, continued lines and escapes.
    let java = |password: &[u8]| {
        let start = "\u{feff}security.protocol : SASL_PLAINTEXT \r\n! a comment \\\r\nsasl.mechanism\tPLAIN\r\
                     sasl\\.jaas.config=M required \\\r\n\t username=a /* password=b */ pass\\\n  word=\"";
        [start.as_bytes(), password, b"\"; // password=\"old\"\r\n"].concat()
    };
    let librdkafka = "sasl.password=ä\\n\"#=\\\r\n# a comment\nsecurity.protocol=sasl_plaintext\nsasl.mechanisms=PLAIN\n\
                      sasl.username=a\nmetadata.broker.list=elsewhere";

    for (file, sent) in [
        // Java resolves escapes twice: in the properties file, and in the JAAS string.
        (java(br"a\\\\b\#\u00e4\\101"), "\0a\0a\\b#äA"),
        // Java reads the file as ISO-8859-1, even if it was saved as UTF-8.
        (java(b"\xe4"), "\0a\0ä"),
        (java("ä".as_bytes()), "\0a\0Ã¤"),
        // librdkafka takes the value as it is.
        (librdkafka.into(), "\0a\0ä\\n\"#=\\"),
    ] {
        session.write("client.properties", file);
        mock.state().credentials = sent.as_bytes();
        assert_eq!(session.run("mirror @ --out copy").expect(0).stderr, "");
    }

    session.write("client.properties", java("ö".as_bytes()));
    session.says("mirror @ --out copy", 3, "the file is read as ISO-8859-1");
}

enum ClientCertificate {
    Required,
    Optional,
}

/// Makes the mock brokers use TLS with the certificate `name`. They trust the clients of the CA `ca`.
#[allow(deprecated, reason = "ring is the only crypto provider in this build")]
fn serve_tls(mock: &Mock, session: &Session, name: &str, client: ClientCertificate) {
    let certificate = |name| CertificateDer::from_pem_file(session.path(&format!("{name}.pem"))).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificate("ca")).unwrap();
    let verifier = WebPkiClientVerifier::builder(roots.into());
    let verifier = match client {
        ClientCertificate::Required => verifier,
        ClientCertificate::Optional => verifier.allow_unauthenticated(),
    };

    let key = PrivateKeyDer::from_pem_file(session.path(&format!("{name}.key"))).unwrap();
    let config = ServerConfig::builder().with_client_cert_verifier(verifier.build().unwrap());
    mock.state().tls = Some(Arc::new(config.with_single_cert(vec![certificate(name)], key).unwrap()));
}

#[test]
fn tls_checks_both_certificates() {
    let (mock, session) = Mock::start();
    session.create_certificates();
    let check = |lines: &[&str], code, message| {
        session.configure(&[&[SSL], lines].concat());
        session.says(MIRROR, code, message);
    };
    let inline = |key, file| format!("{key}={}", session.read(file).trim().replace('\n', " \\\n"));
    let ca = "ssl.truststore.location=ca.pem";
    let other = "ssl.truststore.location=other.pem";
    let any_name = "ssl.endpoint.identification.algorithm=";

    // The broker does not use TLS yet.
    check(&[ca], 3, "security.protocol=SSL matches");

    serve_tls(&mock, &session, "node", ClientCertificate::Optional);
    check(&["security.protocol=PLAINTEXT"], 3, "security.protocol=PLAINTEXT matches");
    check(&[ca, "ssl.protocol=TLSv1.2"], 0, "");
    check(&[ca, "ssl.enabled.protocols=TLSv1.1"], 2, "must allow TLSv1.2");
    check(&[&inline("ssl.truststore.certificates", "ca.pem")], 0, "");
    check(&["ssl.truststore.location=ca.p12", "ssl.truststore.password=hunter2"], 0, "");
    check(&[other, any_name], 3, "the broker's CA");

    // This certificate has another CA, and is for another host.
    serve_tls(&mock, &session, "other", ClientCertificate::Optional);
    check(&[other], 3, "is not for 127.0.0.1");
    check(&[other, any_name], 0, "");
    check(&[ca, any_name], 3, "TLS failed");

    serve_tls(&mock, &session, "node", ClientCertificate::Required);
    check(&[ca], 3, "the broker asked for a client certificate");
    check(&[ca, "ssl.keystore.location=node.p12", "ssl.keystore.password=hunter2"], 0, "");
    check(
        &[ca, "ssl.keystore.location=node.p12", "ssl.keystore.password=hunter22"],
        2,
        "check ssl.keystore.password",
    );
    let chain = inline("ssl.keystore.certificate.chain", "node.pem");
    let key = inline("ssl.keystore.key", "node-aes.key");
    check(&[ca, &chain, &key, "ssl.key.password=hunter2"], 0, "");
    check(&[ca, &chain, &key], 2, "check ssl.key.password");
}

#[test]
fn the_systems_cas_get_librdkafkas_checks_and_a_truststore_gets_javas() {
    let (mock, mut session) = Mock::start();
    session.create_certificates();
    serve_tls(&mock, &session, "node", ClientCertificate::Optional);

    // Only Java trusts a certificate without its root.
    session.configure(&[SSL, "ssl.truststore.location=node.pem"]);
    session.run(MIRROR).expect(0);

    session.configure(&[SSL]);
    for (file, code, message) in [("node.pem", 3, "the broker's root CA"), ("ca.pem", 0, "")] {
        session.env = vec![("SSL_CERT_FILE", file.to_owned())];
        session.says(MIRROR, code, message);
    }
}

/// One listener per kind of broker certificate, each of which requires a client certificate.
#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn kafka_completes_handshakes_with_every_kind_of_certificate() {
    let kafka = Kafka::for_test();
    let mut session = Session::without_cluster();
    session.create_certificates();
    let kinds = [
        "node",
        "rsa",
        "p521",
        "pss",
        "ed25519",
        "v1",
        "ca-true",
        "by-pss",
        "by-p384-sha512",
        "by-intermediate",
    ];
    let ports = kinds.map(|_| free_port().unwrap());

    let path = |name: &str| session.path(name).display().to_string();
    let mut settings =
        vec!["ssl.client.auth=required".to_owned(), format!("ssl.truststore.location={}", path("ca.jks"))];
    let mut protocols = "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT".to_owned();
    for (kind, port) in kinds.into_iter().zip(ports) {
        let key = if session.path(&format!("{kind}.key")).exists() { kind } else { "node" };
        let pem = session.read(&format!("{key}.key")) + &session.read(&format!("{kind}.pem"));
        let store = path(&format!("{kind}.store"));
        write_file(&store, pem);
        let password = format!("-passout pass:{SECRET}");
        session.tool(&format!("openssl pkcs12 -export -in {kind}.store -out {kind}.store.p12 {password}"));
        settings.push(format!("listener.name.l{port}.ssl.keystore.location={store}.p12"));
        settings.push(format!("listener.name.l{port}.ssl.keystore.password={SECRET}"));
        settings.push(format!("listeners+=L{port}://127.0.0.1:{port}"));
        protocols += &format!(",L{port}:SSL");
    }
    settings.push(protocols);

    let first = redrive_kafka::Controllers::First;
    let _cluster =
        redrive_kafka::Cluster::start(&kafka, &session.path("broker"), 1, first, |_| settings.clone())
            .unwrap();

    let mut check = |port, lines: &[&str], message| {
        session.bootstrap = format!("localhost:{port}");
        session.configure(
            &[&[SSL, "ssl.truststore.location=roots.pem", "ssl.keystore.password=hunter2"], lines].concat(),
        );
        session.says("mirror @ --out copy", 3, message);
    };

    // Only a client that has completed the handshake learns this.
    let connected = "the cluster has no __transaction_state";
    for version in ["TLSv1.2", "TLSv1.3"] {
        let expected = |name: &str| match name.starts_with("pss") && version == "TLSv1.2" {
            true => "an RSA-PSS key needs TLSv1.3",
            false => connected,
        };
        let protocol = &format!("ssl.protocol={version}");

        // The client accepts each kind of broker certificate.
        for (kind, port) in kinds.into_iter().zip(ports) {
            check(port, &[protocol, "ssl.keystore.location=keytool.p12"], expected(kind));
        }

        // The broker accepts each kind of client keystore.
        for store in [
            "keytool.jks",
            "several.jks",
            "legacy.p12",
            "rsa.store",
            "p521.store",
            "pss.store",
            "ed25519.store",
            "v1.store",
        ] {
            check(ports[0], &[protocol, &format!("ssl.keystore.location={store}")], expected(store));
        }

        // A missing or rejected client certificate is explained.
        check(ports[0], &[protocol], "the broker asked for a client certificate");
        for (certificate, cause) in
            [("expired", "expired at"), ("server-only", "clientAuth"), ("by-other", "chain ends at")]
        {
            let certificate = &format!("ssl.certificate.location={certificate}.pem");
            check(ports[0], &[protocol, certificate, "ssl.key.location=node.key"], cause);
        }
    }
}
