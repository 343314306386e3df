//! A login's files as Windows saves them, and as they are pasted from a web page.

use std::fs;

use super::{ClientCertificate, MIRROR, SASL, SSL, serve_tls};
use crate::cluster::issuer::Issuer;
use crate::cluster::mock::Mock;

type Encode = fn(&str) -> Vec<u8>;

/// UTF-8 from Windows, pasted UTF-8, and pasted ISO-8859-1.
const BYTE_ENCODINGS: [Encode; 3] = [
    |text| windows(text).into_bytes(),
    |text| pasted(text).into_bytes(),
    |text| pasted(text).chars().map(|c| u8::try_from(c).unwrap()).collect(),
];
/// Big-endian and little-endian with a byte order mark, and little-endian without one.
const UTF_16: [Encode; 3] = [
    |text| windows(text).encode_utf16().flat_map(u16::to_be_bytes).collect(),
    |text| windows(text).encode_utf16().flat_map(|unit| unit.swap_bytes().to_be_bytes()).collect(),
    |text| text.bytes().flat_map(|byte| [byte, 0]).collect(),
];

fn windows(text: &str) -> String {
    format!("\u{feff}{}", text.replace('\n', "\r\n"))
}

fn pasted(text: &str) -> String {
    text.replace(' ', "\u{a0}")
}

#[test]
fn tokens_and_assertions_are_read_in_every_encoding() {
    let (mock, session) = Mock::start();
    let issuer = Issuer::start("http");
    let oauth = "sasl.mechanism=OAUTHBEARER";
    let url = format!("sasl.oauthbearer.token.endpoint.url={}", issuer.url);
    for encode in BYTE_ENCODINGS.into_iter().chain(UTF_16) {
        fs::write(session.path("token"), encode("hunter2.a \n")).unwrap();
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
    for encode in BYTE_ENCODINGS.into_iter().chain(UTF_16) {
        for (file, text) in [
            (".aws/config", "[profile ops]\nregion = eu-west-1 # Ireland\n"),
            (".aws/credentials", "[ops]\ncredential_process = cat keys\n"),
            ("keys", r#"{"AccessKeyId": "OPS", "SecretAccessKey": "hunter2"}"#),
        ] {
            fs::write(session.path(file), encode(text)).unwrap();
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
    for encode in BYTE_ENCODINGS.into_iter().chain(UTF_16) {
        for file in ["ca.pem", "node.pem", "node.key"] {
            fs::write(session.path("saved").join(file), encode(&session.read(file))).unwrap();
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
fn no_break_spaces_in_properties_hide_no_setting_and_change_no_password() {
    let (mock, session) = Mock::start();
    mock.state().credentials = b"\0a\0hunter2";
    for login in [
        "sasl.jaas.config = M required \\\n  username=a password=\"hunter2\" ; \n",
        "sasl.username = a \nsasl.password=hunter2\n",
    ] {
        let text = format!(
            "  security.protocol = SASL_PLAINTEXT \n \n # a comment\nsasl.mechanism = PLAIN\n{login}"
        );
        for encode in BYTE_ENCODINGS {
            fs::write(session.path("client.properties"), encode(&text)).unwrap();
            let stderr = session.run("mirror @ --out copy").expect(0).stderr;
            assert!(!stderr.contains("ignoring"), "{stderr}");
            assert_eq!(stderr.contains("it has no-break spaces"), encode(&text).contains(&0xa0), "{stderr}");
        }
    }

    // A no-break space in a password is sent, with a warning.
    mock.state().credentials = "\0a\0hunter2\u{a0}".as_bytes();
    session.configure(&[SASL, "sasl.mechanism=PLAIN", "sasl.username=a", "sasl.password=hunter2\u{a0}"]);
    session.says(MIRROR, 0, "sasl.password starts or ends with a no-break");

    for line in [" ssl.endpoint.identification.algorithm=", "ssl.endpoint.identification.algorithm= "] {
        session.configure(&[SSL, &pasted(line)]);
        session.says(MIRROR, 2, "type its line again");
    }
}
