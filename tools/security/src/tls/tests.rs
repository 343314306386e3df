//! Handshakes in memory, with the files of `tools/tests/fixtures/tls`. A deep CLI test repeats them against Kafka.

use std::sync::Arc;

use der::Encode;
use redrive::internals::java_properties;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    Connection, DigitallySignedStruct, DistinguishedName, Error, ServerConfig, ServerConnection,
    SignatureScheme,
};

use super::algorithms::{P521, provider, restricted_to_pss, signing_key};
use super::certificate::Certificate;
use super::verifier::{Verifier, verify_handshake};
use super::{Peer, Tls, explain};
use crate::keystore::Rules;
use crate::properties::Properties;

const DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures/tls");
const ROOTS: &str = "ssl.truststore.location=@/roots.pem";
const IP: &str = "127.0.0.1";

/// Settings are separated by spaces, and `@` stands for the directory of the fixtures.
fn client(settings: &str) -> Result<Tls, String> {
    let file = settings.replace(' ', "\n").replace('@', DIR);
    Tls::new(&mut Properties::parse(file.as_bytes(), java_properties)?, Peer::BROKER)
}

fn certificates(name: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_file_iter(format!("{DIR}/{name}.pem")).unwrap().map(Result::unwrap).collect()
}

/// Names the CA `ca`, and accepts any client that holds the key of its certificate.
#[derive(Debug)]
struct AsksForCa(Vec<DistinguishedName>);

impl ClientCertVerifier for AsksForCa {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.0
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_handshake(message, certificate, signature, false)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_handshake(message, certificate, signature, true)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        Verifier::new(&[], Rules::Java, false, Peer::BROKER).supported_verify_schemes()
    }
}

/// A broker with the certificate `name`, and the key of that name or else `node`'s.
fn broker(name: &str, asks_for_certificate: bool) -> ServerConfig {
    let key = PrivateKeyDer::from_pem_file(format!("{DIR}/{name}.key"));
    let key = key.or_else(|_| PrivateKeyDer::from_pem_file(format!("{DIR}/node.key"))).unwrap();
    let key = signing_key(&key).unwrap().0;
    let chain = certificates(name);
    let key = restricted_to_pss(&*key, &Certificate::parse(&chain[0]).unwrap().key_algorithm().unwrap())
        .unwrap_or(key);
    let mut provider = provider();
    if name == "p521" {
        provider.kx_groups = vec![&P521];
    }
    let builder =
        ServerConfig::builder_with_provider(provider.into()).with_safe_default_protocol_versions().unwrap();
    let ca = Certificate::parse(&certificates("ca")[0]).unwrap().fields.subject().to_der().unwrap();
    match asks_for_certificate {
        true => builder.with_client_cert_verifier(Arc::new(AsksForCa(vec![ca.into()]))),
        false => builder.with_no_client_auth(),
    }
    .with_cert_resolver(Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key))))
}

/// Returns the subjects of the chain that the broker received, or the client's error message.
fn handshake(settings: &str, broker: ServerConfig, host: &str) -> Result<String, String> {
    let tls = client(settings)?;
    let mut ends =
        [Connection::from(tls.connect(host)?), ServerConnection::new(broker.into()).unwrap().into()];
    for turn in 0..8 {
        let mut bytes = Vec::new();
        let to = 1 - turn % 2;
        while ends[turn % 2].wants_write() {
            ends[turn % 2].write_tls(&mut bytes).unwrap();
        }
        let mut unread = &bytes[..];
        while !unread.is_empty() {
            ends[to].read_tls(&mut unread).unwrap();
            match ends[to].process_new_packets() {
                Err(error) if to == 0 => {
                    return Err(explain(&error, Peer::BROKER, tls.last_identity().as_deref()));
                }
                Err(_) => break,
                Ok(_) => {}
            }
        }
    }
    assert!(!ends.iter().any(|end| end.is_handshaking()), "{settings}");
    let chain = ends[1].peer_certificates().unwrap_or_default().iter();
    Ok(chain.map(|der| Certificate::parse(der).unwrap().common_name().unwrap()).collect::<Vec<_>>().join(" "))
}

#[track_caller]
fn fails<T>(result: Result<T, String>, cause: &str) {
    let error = result.err().unwrap_or_else(|| panic!("no error instead of {cause:?}"));
    assert!(error.contains(cause) && !error.contains("hunter2"), "no {cause:?} in {error:?}");
}

#[test]
fn broker_certificates_that_java_accepts_are_accepted() {
    let by_ip = "node rsa p384 p521 ed25519 ca-true by-intermediate by-v1 by-p256-sha512 by-p384-sha512 by-p521 \
                 by-p521-sha256 by-pss by-pss-key";
    let cases = by_ip.split(' ').map(|name| (name, IP));
    for (name, host) in
        cases.chain(["node", "v1", "cn-only", "cn-and-ip", "cn-constrained"].map(|name| (name, "LocalHost")))
    {
        for version in ["TLSv1.2", "TLSv1.3"] {
            let result = handshake(&format!("{ROOTS} ssl.protocol={version}"), broker(name, false), host);
            assert_eq!(result, Ok(String::new()), "{name} {version}");
        }
    }
    handshake(ROOTS, broker("pss", false), IP).unwrap();
    for name in ["self-signed", "cn-only", "by-sha1"] {
        handshake(&format!("ssl.truststore.location=@/{name}.pem"), broker(name, false), "localhost")
            .unwrap();
    }
    for off in ["", "none"] {
        handshake(&format!("{ROOTS} ssl.endpoint.identification.algorithm={off}"), broker("v1", false), IP)
            .unwrap();
    }
}

#[test]
fn librdkafkas_settings_accept_private_certificates_within_their_roots_constraints() {
    let with = |name| handshake("ssl.ca.location=@/roots.pem", broker(name, false), "localhost");
    let names = "node rsa p521 pss ed25519 v1 cn-only ca-true by-intermediate by-v1 by-p256-sha512 by-p521 by-pss by-pss-key";
    for name in names.split(' ') {
        assert_eq!(with(name), Ok(String::new()), "{name}");
    }
    handshake("ssl.ca.location=@/self-signed.pem", broker("self-signed", false), "localhost").unwrap();
    fails(with("cn-constrained"), "outside the name constraints");
    fails(with("by-other"), "set ssl.ca.location to a file with the broker's root CA");
}

#[test]
fn rejected_broker_certificates_name_the_cause() {
    for (name, host, cause) in [
        (
            "node",
            "kafka-1",
            "is not for kafka-1 (ssl.endpoint.identification.algorithm); connect by one of its names, 127.0.0.1, localhost",
        ),
        ("cn-and-dns", "localhost", "one of its names, kafka.example.com,"),
        ("cn-only", "kafka-1", "one of its names, localhost,"),
        ("cn-ip", IP, "is not for 127.0.0.1"),
        ("expired", IP, "expired at 20"),
        ("v1-expired", "localhost", "expired at 20"),
        ("client-only", IP, "lacks the extended key usage serverAuth"),
        ("by-other", IP, "comes from \"CN=other,O=redrive\", which is not trusted"),
        ("self-signed", "localhost", "which is not trusted"),
        ("by-leaf", IP, "\"CN=node,O=redrive\" signed the broker's certificate, but is not a CA"),
        ("by-not-ca", IP, "\"CN=not-ca,O=redrive\" signed the broker's certificate, but is not a CA"),
        ("by-sha1", IP, "is signed with SHA-1"),
        ("by-pss-long-salt", IP, "a salt as long as the hash"),
        ("by-rsa1024", IP, "has a 1024-bit RSA key"),
        ("intermediate", "intermediate", "did not sign with the key of its certificate"),
    ] {
        fails(handshake(ROOTS, broker(name, false), host), cause);
    }
    let pinned = "ssl.truststore.location=@/self-signed.pem";
    fails(handshake(pinned, broker("self-signed", false), "kafka-1"), "is not for kafka-1");
    let any_name =
        format!("{ROOTS} ssl.endpoint.identification.algorithm= enable.ssl.certificate.verification=false");
    fails(handshake(&any_name, broker("by-other", false), IP), "not trusted");
}

#[test]
fn a_broker_certificate_with_any_changed_byte_is_rejected() {
    let verifier = Verifier::new(&certificates("ca"), Rules::Java, true, Peer::BROKER);
    let name = ServerName::try_from("localhost").unwrap();
    let is_accepted =
        |der: &[u8]| verifier.verify_server_cert(&der.into(), &[], &name, &[], UnixTime::now()).is_ok();
    for fixture in ["v1", "ca-true"] {
        let mut der = certificates(fixture)[0].to_vec();
        assert!(is_accepted(&der));
        for at in 0..der.len() {
            der[at] ^= 1 << (at % 8);
            assert!(!is_accepted(&der), "{fixture}, byte {at}");
            der[at] ^= 1 << (at % 8);
        }
    }
}

#[test]
fn truststores_are_read_by_their_content() {
    let with = |file, more| {
        handshake(&format!("ssl.truststore.location=@/{file} {more}"), broker("node", false), IP)
    };
    for file in ["ca.jks", "ca.p12", "ca.jceks", "ca-openssl.p12", "ca-plain.p12", "keytool.jks"] {
        with(file, "ssl.truststore.password=hunter2 ssl.truststore.type=PKCS12").unwrap();
        fails(with(file, "ssl.truststore.password=hunter22"), "check ssl.truststore.password");
    }
    for file in ["ca.jks", "ca.jceks", "ca-plain.p12", "ca.der", "ca.pem"] {
        with(file, "ssl.truststore.type=JKS").unwrap();
    }
    fails(with("ca.p12", ""), "is encrypted; set ssl.truststore.password");
    fails(with("node.key", ""), "found no CA certificate in ssl.truststore.location");
    fails(with("make.sh", ""), "is not in JKS, PKCS12 or PEM format");
}

#[test]
fn a_ca_without_a_hashed_name_or_in_a_comment_is_not_trusted() {
    let dir = tempfile::tempdir().unwrap();
    let pem = std::fs::read_to_string(format!("{DIR}/ca.pem")).unwrap();
    let with = |name: &str, prefix: &str| {
        std::fs::write(dir.path().join(name), format!("{prefix}{pem}")).unwrap();
        handshake(&format!("ssl.ca.location={}", dir.path().display()), broker("node", false), IP)
    };
    fails(with("ca.pem.disabled", ""), "run openssl rehash");
    fails(with("a6f51ff4.0", "#"), "found no CA certificate");
    with("a6f51ff4.0", "# a comment\n").unwrap();
}

#[test]
fn keystores_present_their_leaf_first() {
    let with = |file, more| {
        let settings = format!("{ROOTS} ssl.keystore.location=@/{file} ssl.keystore.password=hunter2 {more}");
        handshake(&settings, broker("node", true), IP)
    };
    for (file, more, chain) in [
        ("node.p12", "ssl.keystore.type=JKS", "node"),
        ("legacy.p12", "", "node"),
        ("empty-password.p12", "ssl.keystore.password=", "node"),
        ("node.jceks", "ssl.keystore.type=JCEKS", "node"),
        ("keytool.jks", "ssl.keystore.type=PKCS12", "keytool ca"),
        ("keytool.p12", "ssl.protocol=TLSv1.2", "keytool ca"),
        ("chain.p12", "", "node intermediate"),
        ("key-password.jks", "ssl.key.password=hunter2-key", "node intermediate"),
        ("several.jks", "", "node intermediate"),
    ] {
        assert_eq!(with(file, more).as_deref(), Ok(chain), "{file}");
    }
    fails(with("key-password.jks", ""), "check ssl.key.password");
    fails(with("node.p12", "ssl.keystore.password=hunter22"), "check ssl.keystore.password");
    fails(with("node.p12", "ssl.keystore.password="), "set ssl.keystore.password");
    fails(with("ca.jks", ""), "found no private key in ssl.keystore.location");
    fails(with("node.key", ""), "found no certificate for the private key");
}

#[test]
fn pem_keys_of_every_kind_sign() {
    let with = |certificate: &str, key: &str, password| {
        let files = format!("ssl.certificate.location=@/{certificate}.pem ssl.key.location=@/{key}.key");
        handshake(
            &format!("ssl.ca.location=@/ca.pem {files} ssl.key.password={password}"),
            broker("node", true),
            IP,
        )
    };
    for key in "rsa rsa-pkcs1 p384 p521 pss ed25519 node-sec1".split(' ') {
        let name = key.split('-').next().unwrap();
        assert_eq!(with(name, key, "").as_deref(), Ok(name));
    }
    for key in
        "node-aes node-pbes2-3des node-sha1-3des node-sha1-rc2 node-md5-des node-sec1-3des rsa-pkcs1-aes"
            .split(' ')
    {
        let name = key.split('-').next().unwrap();
        assert_eq!(with(name, key, "hunter2").as_deref(), Ok(name));
        fails(with(name, key, "hunter22"), "check ssl.key.password");
    }
    assert_eq!(with("v1", "node", "").as_deref(), Ok("localhost"));
    fails(with("node", "node-rc4", "hunter2"), "the cipher RC4 is not supported");
    fails(with("rsa", "node", ""), "belongs to none of its certificates");
    fails(with("rsa1024", "rsa1024", ""), "2,048 to 4,096 bits");
    fails(with("secp256k1", "secp256k1", ""), "not of a supported kind");
    fails(
        with("by-other", "node", ""),
        "from \"CN=ca,O=redrive\", but the keystore's chain ends at \"CN=other,O=redrive\"",
    );
    fails(
        handshake(ROOTS, broker("node", true), IP),
        "asked for a client certificate; set ssl.keystore.location",
    );
}

#[test]
fn inline_pem_needs_no_line_breaks_or_order() {
    let joined = |files: &[&str]| {
        let texts = files.iter().map(|file| std::fs::read_to_string(format!("{DIR}/{file}")).unwrap());
        texts.collect::<String>().trim().replace('\n', "\\\n").replace(' ', "\\u0020")
    };
    let settings = format!(
        "ssl.truststore.certificates={} ssl.keystore.certificate.chain={} ssl.keystore.key={} ssl.key.password=hunter2",
        joined(&["other.pem", "ca.pem"]),
        joined(&["ca.pem", "other.pem", "intermediate.pem", "by-intermediate.pem"]),
        joined(&["node-sec1-3des.key"]),
    );
    assert_eq!(handshake(&settings, broker("node", true), IP).as_deref(), Ok("node intermediate ca"));
    fails(client(&settings.replace("\\\n", "\n")), "end each line but the last with a backslash");
}

#[test]
fn cipher_suites_are_restricted_as_configured() {
    let with = |suites| handshake(&format!("{ROOTS} ssl.cipher.suites={suites}"), broker("node", false), IP);
    with("TLS_AES_256_GCM_SHA384").unwrap();
    with("TLS_RSA_WITH_AES_128_CBC_SHA,TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256").unwrap();
    fails(with("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"), "ssl.cipher.suites on both sides");
    fails(with("TLS_RSA_WITH_AES_128_CBC_SHA"), "must include one of TLS_AES_256_GCM_SHA384");
}

#[test]
fn truncated_or_damaged_stores_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let settings = format!("ssl.truststore.location={} ssl.truststore.password=hunter2", path.display());
    for (file, step) in [("keytool.jks", 1), ("legacy.p12", 97)] {
        let bytes = std::fs::read(format!("{DIR}/{file}")).unwrap();
        for at in (0..bytes.len()).step_by(step) {
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x80;
            for content in [&bytes[..at], &damaged] {
                std::fs::write(&path, content).unwrap();
                fails(client(&settings), "cannot open");
            }
        }
    }
}
