//! A real broker that validates the JWTs of a mock issuer.

use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use nix::sys::signal::Signal;
use redrive_kafka::{Cluster, Controllers, Kafka, free_port, output};
use rustls::SignatureScheme;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use serde_json::json;

use crate::cluster::issuer::{Issuer, token_response};
use crate::cluster::session::{Session, jaas};
use crate::common::wait_for;

const PACKAGE: &str = "org.apache.kafka.common.security.oauthbearer";
const KEY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/tls/rsa.key");
const MIRROR: &str = "mirror @ --out copy -vvv";
const SASL_SSL: &str = "security.protocol=SASL_SSL";
/// The base64 of every JSON object with a letter first, and so of every JWT.
const JWT_PREFIX: &str = "eyJ";

#[allow(deprecated, reason = "ring is the only crypto provider in this build")]
fn jwt(audience: &str, seconds: u64) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let header = json!({"alg": "RS256", "kid": "test"});
    let claims = json!({"iss": "issuer", "sub": "ops", "aud": audience, "iat": now, "exp": now + seconds});
    let signed = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let key =
        rustls::crypto::ring::sign::any_supported_type(&PrivateKeyDer::from_pem_file(KEY).unwrap()).unwrap();
    let signature = key.choose_scheme(&[SignatureScheme::RSA_PKCS1_SHA256]).unwrap().sign(signed.as_bytes());
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature.unwrap()))
}

/// The JWKS with which the broker checks the signature of a [`jwt`].
fn key_set() -> String {
    let text = output(Command::new("openssl").args(["rsa", "-noout", "-modulus", "-in", KEY])).unwrap();
    let hex = text.trim().strip_prefix("Modulus=").unwrap();
    let modulus: Vec<_> =
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect();
    json!({"keys": [{"kty": "RSA", "kid": "test", "e": "AQAB", "n": URL_SAFE_NO_PAD.encode(modulus)}]})
        .to_string()
}

/// The listener on `port` takes only OAUTHBEARER, and the next one only SCRAM.
fn broker_settings(dir: &str, port: u16) -> Vec<String> {
    let settings = format!(
        "listeners+=OAUTH://127.0.0.1:{port},SCRAM://127.0.0.1:{}
         listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,OAUTH:SASL_SSL,SCRAM:SASL_PLAINTEXT
         transaction.state.log.num.partitions=2
         ssl.keystore.location={dir}/node.p12
         ssl.keystore.password=hunter2
         listener.name.oauth.sasl.enabled.mechanisms=OAUTHBEARER
         listener.name.oauth.oauthbearer.sasl.jaas.config={PACKAGE}.OAuthBearerLoginModule required;
         listener.name.oauth.oauthbearer.sasl.server.callback.handler.class={PACKAGE}.OAuthBearerValidatorCallbackHandler
         listener.name.oauth.connections.max.reauth.ms=3600000
         sasl.oauthbearer.jwks.endpoint.url=file:{dir}/keys.json
         sasl.oauthbearer.expected.audience=kafka
         sasl.oauthbearer.expected.issuer=issuer
         sasl.oauthbearer.clock.skew.seconds=0
         listener.name.scram.sasl.enabled.mechanisms=SCRAM-SHA-256,SCRAM-SHA-512
         listener.name.scram.scram-sha-256.sasl.jaas.config={scram} required;
         listener.name.scram.scram-sha-512.sasl.jaas.config={scram} required;",
        port + 1,
        scram = "org.apache.kafka.common.security.scram.ScramLoginModule",
    );
    settings.lines().map(|line| line.trim().to_owned()).collect()
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn kafka_accepts_the_tokens_and_their_renewals() {
    let kafka = Kafka::for_test();
    let port = free_port().unwrap();
    let mut session = Session::new(format!("127.0.0.1:{port}"));
    session.create_certificates();
    let dir = session.path("").display().to_string();
    let dir = dir.trim_end_matches('/');
    session.write("keys.json", key_set());

    let issuer = Issuer::start("https");
    issuer.respond_with(|_| token_response(&jwt("kafka", 3600), 3600));
    let allowed =
        format!("-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls=file:{dir}/keys.json,{}", issuer.url);

    let users = [256, 512].map(|bits| format!("--add-scram SCRAM-SHA-{bits}=[name=ops,password=hunter2]"));
    let kafka = kafka.with_broker_options(&allowed).with_format_flags(&users.join(" "));
    let mut cluster = Cluster::start(&kafka, &session.path("broker"), 1, Controllers::First, |_| {
        broker_settings(dir, port)
    })
    .unwrap();
    cluster.create_transaction_log(None).unwrap();

    // One file for Kafka's tool and for redrive.
    let common = format!("{SASL_SSL}\nssl.truststore.location={dir}/ca.jks\nsasl.mechanism=OAUTHBEARER");
    let java_file = format!(
        "{common}
         sasl.login.callback.handler.class={PACKAGE}.OAuthBearerLoginCallbackHandler
         sasl.oauthbearer.token.endpoint.url={}
         sasl.jaas.config={PACKAGE}.OAuthBearerLoginModule required clientId='ops' clientSecret='hunter2+/' \\
           scope='a%20b c' extension_pool='a' ssl.truststore.location='{dir}/ca.jks';",
        issuer.url
    );
    session.configure(&[&java_file]);

    let mut tool = kafka.java(&[]);
    tool.args([
        &allowed,
        "org.apache.kafka.tools.TransactionsCommand",
        "--bootstrap-server",
        &session.bootstrap,
    ]);
    output(tool.arg("--command-config").arg(session.path("client.properties")).arg("list")).unwrap();
    let run = session.run(MIRROR).expect(0);
    assert!(!run.stderr.contains(JWT_PREFIX) && !run.stderr.contains("ignoring"), "{}", run.stderr);
    assert_eq!(issuer.requests(), ["ops:hunter2+/ grant_type=client_credentials&scope=a%20b c"; 2]);

    // The broker rejects a token for another audience.
    issuer.respond_with(|_| token_response(&jwt("another", 3600), 3600));
    session.says(MIRROR, 3, "the broker rejected the token");
    let broker = cluster.broker(1);
    wait_for("the reason in the broker's log", || broker.log().unwrap().contains("Audience (aud) claim"));

    // Each session ends with its token, and the broker closes a connection that is used after that.
    issuer.respond_with(|_| token_response(&jwt("kafka", 5), 5));
    let before = issuer.requests().len();
    let mirror = session.spawn("mirror @ --out copy --follow");
    let report = session.run("probe @ --duration 15s --format json").expect(0).json();
    let followed = mirror.stop(Signal::SIGINT).expect(0);
    assert_eq!(report["windows"], json!([]));
    assert!(!followed.stderr.contains("warning"), "{}", followed.stderr);
    assert!(issuer.requests().len() - before >= 6, "each command needs at least three tokens");

    session.write("token", jwt("kafka", 3600));
    session.configure(&[&common]);
    session.run("probe @ --wait-for in-sync --stable-for 1s --token-command cat<token").expect(0);

    session.configure(&[SASL_SSL, "ssl.truststore.location=ca.jks", &jaas("PLAIN", "ops", "hunter2")]);
    session.says(MIRROR, 3, "set sasl.mechanism to one of [\"OAUTHBEARER\"]");

    // The second listener takes SCRAM.
    session.bootstrap = format!("127.0.0.1:{}", port + 1);
    for mechanism in ["SCRAM-SHA-256", "SCRAM-SHA-512"] {
        for (password, code, message) in
            [("hunter2", 0, ""), ("hunter22", 3, "check the username and password")]
        {
            session.configure(&["security.protocol=SASL_PLAINTEXT", &jaas(mechanism, "ops", password)]);
            session.says(MIRROR, code, message);
        }
    }
}
