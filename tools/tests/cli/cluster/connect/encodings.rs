//! A login's files as Linux and Windows save them, and settings that were pasted from a web page.

use std::fs;

use kafka_protocol::messages::ApiKey;

use super::{ClientCertificate, MIRROR, SASL, SSL, serve_tls};
use crate::cluster::issuer::Issuer;
use crate::cluster::mock::Mock;
use crate::common::write_file;

type Encode = fn(&str) -> Vec<u8>;

/// Plain, and with a byte order mark and CRLF.
const UTF_8: [Encode; 2] = [|text| text.into(), |text| windows(text).into_bytes()];
/// Big-endian, and little-endian as PowerShell writes it.
const UTF_16: [Encode; 2] = [
    |text| windows(text).encode_utf16().flat_map(u16::to_be_bytes).collect(),
    |text| windows(text).encode_utf16().flat_map(|unit| unit.swap_bytes().to_be_bytes()).collect(),
];

fn windows(text: &str) -> String {
    format!("\u{feff}{}", text.replace('\n', "\r\n"))
}

#[test]
fn tokens_and_assertions_are_read_in_every_encoding() {
    let (mock, session) = Mock::start();
    let issuer = Issuer::start("http");
    let oauth = "sasl.mechanism=OAUTHBEARER";
    let url = format!("sasl.oauthbearer.token.endpoint.url={}", issuer.url);
    for encode in UTF_8.into_iter().chain(UTF_16) {
        session.write("token", encode("hunter2.a \n"));
        session.configure(&[SASL, oauth, "sasl.oauthbearer.token.endpoint.url=file:token"]);
        for option in ["", "--token-command cat<token"] {
            session.run(&format!("{MIRROR} {option}")).expect(0);
            assert_eq!(mock.state().logins.last().unwrap(), "n,,\x01auth=Bearer hunter2.a\x01\x01");
        }

        session.configure(&[SASL, oauth, &url, "sasl.oauthbearer.assertion.file=token"]);
        session.run(MIRROR).expect(0);
        assert!(issuer.requests().last().unwrap().ends_with("&client_assertion=hunter2.a"));
    }
}

#[test]
fn aws_profiles_and_process_output_are_read_in_every_encoding() {
    let (mock, session) = Mock::start();
    fs::create_dir(session.path(".aws")).unwrap();
    session.configure(&[
        SASL,
        "sasl.mechanism=AWS_MSK_IAM",
        "sasl.jaas.config=M required awsProfileName=ops;",
    ]);
    for encode in UTF_8.into_iter().chain(UTF_16) {
        for (file, text) in [
            (".aws/config", "[profile ops]\nregion = eu-west-1 # Ireland\n"),
            (".aws/credentials", "[ops]\ncredential_process = cat keys\n"),
            ("keys", r#"{"AccessKeyId": "OPS", "SecretAccessKey": "hunter2"}"#),
        ] {
            session.write(file, encode(text));
        }
        session.run(MIRROR).expect(0);
        let login = mock.state().logins.pop().unwrap();
        assert!(login.contains("\"OPS/") && login.contains("/eu-west-1/"), "{login}");
    }
}

#[test]
fn pem_files_are_read_in_every_encoding() {
    let (mock, mut session) = Mock::start();
    session.create_certificates();
    serve_tls(&mock, &session, "node", ClientCertificate::Required);
    fs::create_dir(session.path("saved")).unwrap();
    session.env.push(("SSL_CERT_FILE", "saved/ca.pem".to_owned()));
    for encode in UTF_8.into_iter().chain(UTF_16) {
        for file in ["ca.pem", "node.pem", "node.key"] {
            write_file(session.path("saved").join(file), encode(&session.read(file)));
        }
        // In a directory of CAs, a file is named after the hash of its subject.
        fs::copy(session.path("saved/ca.pem"), session.path("saved/a6f51ff4.0")).unwrap();
        for ca in ["ssl.ca.location=saved", ""] {
            session.configure(&[
                SSL,
                ca,
                "ssl.certificate.location=saved/node.pem",
                "ssl.key.location=saved/node.key",
            ]);
            session.run(MIRROR).expect(0);
        }
    }
}

#[test]
fn properties_are_read_with_a_byte_order_mark_crlf_and_any_comment() {
    let (mock, session) = Mock::start();
    mock.state().credentials = b"\0a\0hunter2";
    for login in [
        "sasl.jaas.config = M required \\\n  username=a password=\"hunter2\" ; \n",
        "sasl.username = a \nsasl.password=hunter2\n",
    ] {
        let text =
            format!("  security.protocol = SASL_PLAINTEXT \n \n # Zürich\nsasl.mechanism = PLAIN\n{login}");
        let latin_1: Encode = |text| text.chars().map(|c| u8::try_from(c).unwrap()).collect();
        for encode in UTF_8.into_iter().chain([latin_1]) {
            session.write("client.properties", encode(&text));
            let logins = mock.requests(1, ApiKey::SaslAuthenticate);
            assert_eq!(session.run("mirror @ --out copy").expect(0).stderr, "");
            assert!(mock.requests(1, ApiKey::SaslAuthenticate) > logins);
        }
    }
}

#[test]
fn a_pasted_line_is_refused_instead_of_weakening_the_connection() {
    let (_mock, session) = Mock::start();
    let protocol = "security.protocol in line 2 has a character that is not ASCII";
    let other_key = "a key in line 2 has a character that is not ASCII";
    let rows = [
        ("a no-break space comes before the key", "\u{a0}security.protocol=SSL", protocol),
        ("one comes after the key", "security.protocol\u{a0}= SSL", protocol),
        ("a zero-width space does", "security.protocol\u{200b}=SSL", protocol),
        ("two files were concatenated", "\u{feff}security.protocol=SSL", protocol),
        ("the key has a Cyrillic letter", "s\u{435}curity.protocol=SSL", other_key),
        ("a secret follows the space", "sasl.password\u{a0}hunter2=", "sasl.password in line 2 has"),
        ("the line is part of a secret", "hunter2\u{a0}=", other_key),
        ("the value has the space", "security.protocol=\u{a0}SSL", "security.protocol is not supported"),
        (
            "an empty value would turn the check of the host name off",
            "security.protocol=SSL\nssl.endpoint.identification.algorithm=\u{a0}",
            "ssl.endpoint.identification.algorithm is not supported",
        ),
    ];

    // The first line decides whether the file is Java's or librdkafka's.
    for first_line in ["ssl.keystore.type=PEM", "sasl.username=a"] {
        for (condition, line, message) in rows {
            session.write("client.properties", format!("{first_line}\n{line}\n"));
            let stderr = session.run(MIRROR).expect(2).stderr;
            assert!(stderr.contains(message) && !stderr.contains("hunter2"), "{condition}: {stderr}");
        }
    }

    session.write("client.properties", b"sasl.username=a\nsasl.password=\xe4\n");
    session.says(MIRROR, 2, "line 2 is not in UTF-8");
}
