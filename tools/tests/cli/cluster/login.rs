//! OAuth and MSK IAM against mocks. Every token and key contains the secret that `Session::run` looks for in the output.

use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kafka_protocol::messages::{ApiKey, SaslAuthenticateResponse};
use kafka_protocol::protocol::Encodable;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::issuer::{Issuer, response, token_response};
use super::mock::Mock;
use super::protocol::SASL_AUTHENTICATION_FAILED;
use super::session::{SECRET, Session};
use crate::common::{COMPLETE_COMMIT, files, wait_for};

const MIRROR: &str = "mirror @ --out copy -vvv";
const WITHOUT_RETRY: &str = "mirror @ --out copy -vvv --timeout 0s";
const WITH_COMMAND: &str = "mirror @ --out copy -vvv --token-command sh<token.sh";
const SASL: &str = "security.protocol=SASL_PLAINTEXT";
const OAUTH: &str = "sasl.mechanism=OAUTHBEARER";
const KAFKA: &str = "sasl.login.callback.handler.class=org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginCallbackHandler";
const STRIMZI: &str =
    "sasl.login.callback.handler.class=io.strimzi.kafka.oauth.client.JaasClientOauthLoginCallbackHandler";
const IAM: &str = "sasl.mechanism=AWS_MSK_IAM
    sasl.client.callback.handler.class=software.amazon.msk.auth.iam.IAMClientCallbackHandler";
const IAM_BEARER: &str = "sasl.mechanism=OAUTHBEARER
    sasl.login.callback.handler.class=software.amazon.msk.auth.iam.IAMOAuthBearerLoginCallbackHandler
    sasl.client.callback.handler.class=software.amazon.msk.auth.iam.IAMOAuthBearerLoginCallbackHandler";

fn jaas(options: &str) -> String {
    format!("sasl.jaas.config=a.LoginModule required {options};")
}

fn url(issuer: &Issuer) -> String {
    format!("sasl.oauthbearer.token.endpoint.url={}", issuer.url)
}

fn configure_client_credentials(session: &Session, issuer: &Issuer) {
    session.configure(&[SASL, OAUTH, KAFKA, &url(issuer), &jaas("clientId=ops clientSecret=hunter2")]);
}

fn last_login(mock: &Mock) -> String {
    mock.state().logins.last().unwrap().clone()
}

/// The OAUTHBEARER message that a broker receives.
fn bearer(token: &str, extensions: &str) -> String {
    format!("n,,\x01auth=Bearer {token}\x01{extensions}\x01")
}

#[test]
fn each_client_file_sends_its_own_clients_request() {
    let (mock, mut session) = Mock::start();
    let issuer = Issuer::start("http");
    let url = &url(&issuer);
    let strimzi =
        |options| jaas(&format!("oauth.token.endpoint.uri='{}' oauth.client.id=ops {options}", issuer.url));
    session.write("assertion", "hunter2.a\n");
    let client_assertion = " grant_type=client_credentials&client_id=ops\
        &client_assertion_type=urn%3Aietf%3Aparams%3Aoauth%3Aclient-assertion-type%3Ajwt-bearer&client_assertion=hunter2.a";
    let new_keys = "sasl.oauthbearer.client.credentials.client.id=ops
        sasl.oauthbearer.client.credentials.client.secret=hunter2+\nsasl.oauthbearer.scope=a/b";

    // Each row has the client's properties, the request that the issuer gets, and the SASL extensions that the broker gets.
    let rows: [(&[&str], &str, &str); 12] = [
        // Kafka's handler sends the JAAS options without encoding them.
        (
            &[
                KAFKA,
                url,
                &jaas("clientId=ops clientSecret='hunter2+' scope='a%20b' extension_logicalCluster='lkc-1'"),
            ],
            "ops:hunter2+ grant_type=client_credentials&scope=a%20b",
            "logicalCluster=lkc-1\x01",
        ),
        // The newer properties override the JAAS options, and can be URL-encoded.
        (
            &[KAFKA, url, new_keys, "sasl.oauthbearer.header.urlencode=true", &jaas("clientId=old")],
            "ops:hunter2%2B grant_type=client_credentials&scope=a%2Fb",
            "",
        ),
        // An assertion replaces the secret.
        (
            &[
                KAFKA,
                url,
                "sasl.oauthbearer.client.credentials.client.id=ops",
                "sasl.oauthbearer.assertion.file=assertion",
            ],
            client_assertion,
            "",
        ),
        // An assertion is the grant.
        (
            &[
                KAFKA,
                url,
                "sasl.oauthbearer.jwt.retriever.class=org.apache.kafka.common.security.oauthbearer.JwtBearerJwtRetriever",
                "sasl.oauthbearer.assertion.file=assertion",
            ],
            " grant_type=urn%3Aietf%3Aparams%3Aoauth%3Agrant-type%3Ajwt-bearer&assertion=hunter2.a",
            "",
        ),
        // librdkafka's properties have no escapes.
        (
            &[
                url,
                "sasl.oauthbearer.method=oidc\nsasl.oauthbearer.client.id=ops\nsasl.oauthbearer.client.secret=hunter2\\n",
                "sasl.oauthbearer.scope=kafka\nsasl.oauthbearer.extensions=a=1,b=2=3",
            ],
            "ops:hunter2\\n grant_type=client_credentials&scope=kafka",
            "a=1\x01b=2=3\x01",
        ),
        // Strimzi's handler encodes the scope, and sends an audience.
        (
            &[
                STRIMZI,
                &strimzi(
                    "oauth.client.secret=hunter2 oauth.scope='a b' oauth.audience=kafka oauth.sasl.extension.a=b",
                ),
            ],
            "ops:hunter2 grant_type=client_credentials&scope=a%20b&audience=kafka",
            "a=b\x01",
        ),
        // A refresh token needs no secret.
        (
            &[STRIMZI, &strimzi("oauth.refresh.token='hunter2&'")],
            " grant_type=refresh_token&client_id=ops&refresh_token=hunter2%26",
            "",
        ),
        // A refresh token in a file overrides the inline one.
        (
            &[
                STRIMZI,
                &strimzi(
                    "oauth.refresh.token=old oauth.refresh.token.location=assertion oauth.client.secret=hunter2",
                ),
            ],
            "ops:hunter2 grant_type=refresh_token&client_id=ops&refresh_token=hunter2.a",
            "",
        ),
        // A user's password is the grant.
        (
            &[STRIMZI, &strimzi("oauth.password.grant.username=al oauth.password.grant.password=hunter2")],
            "ops: grant_type=password&username=al&password=hunter2",
            "",
        ),
        // Strimzi's assertion gives the same request as Kafka's.
        (&[STRIMZI, &strimzi("oauth.client.assertion.location=assertion")], client_assertion, ""),
        // A custom grant type works with a secret.
        (
            &[
                STRIMZI,
                &strimzi("oauth.client.secret='hunter2+/=' oauth.client.credentials.grant.type=custom"),
            ],
            "ops:hunter2%2B%2F%3D grant_type=custom",
            "",
        ),
        // A custom grant type works with an assertion.
        (
            &[
                STRIMZI,
                &strimzi("oauth.client.assertion=hunter2.a oauth.client.credentials.grant.type=custom"),
            ],
            &client_assertion.replace("client_credentials", "custom"),
            "",
        ),
    ];

    for (index, (lines, request, extensions)) in rows.into_iter().enumerate() {
        session.configure(&[&[SASL, OAUTH], lines].concat());
        let run = session.run(MIRROR).expect(0);
        // The HTTP client's trace would show the secrets in base64 and hexadecimal.
        assert!(!run.stderr.contains("ignoring") && !run.stderr.contains("ureq"), "{}", run.stderr);
        assert_eq!(issuer.requests()[index..], [request], "all connections share one token");
        assert_eq!(last_login(&mock), bearer(&format!("hunter2-{}", index + 1), extensions));
    }

    // Strimzi's environment variable overrides its option.
    session.env.push(("OAUTH_CLIENT_SECRET", "hunter2-variable".to_owned()));
    session.configure(&[SASL, OAUTH, STRIMZI, &strimzi("oauth.client.secret=hunter2")]);
    session.run(MIRROR).expect(0);
    assert_eq!(issuer.requests().last().unwrap(), "ops:hunter2-variable grant_type=client_credentials");

    let stored = files(&session.path("copy"));
    assert!(stored.values().all(|bytes| !String::from_utf8_lossy(bytes).contains(SECRET)));
}

#[test]
fn strimzis_secret_is_sent_raw_only_after_the_encoded_one_is_rejected() {
    let (_mock, session) = Mock::start();
    for (secret, error, code, sent) in [
        ("hunter2+", "invalid_client", 0, &["hunter2%2B", "hunter2+"][..]),
        ("hunter2+", "invalid_scope", 3, &["hunter2%2B"]),
        ("hunter2", "invalid_client", 3, &["hunter2"]),
    ] {
        let issuer = Issuer::start("http");
        issuer.respond_with(move |number| match number {
            1 => response(400, &json!({"error": error}).to_string()),
            _ => token_response(SECRET, 3600),
        });
        let uri = &issuer.url;
        let options =
            format!("oauth.token.endpoint.uri='{uri}' oauth.client.id=a oauth.client.secret='{secret}'");
        session.configure(&[SASL, OAUTH, STRIMZI, &jaas(&options)]);
        session.run(MIRROR).expect(code);
        let expected: Vec<_> =
            sent.iter().map(|secret| format!("a:{secret} grant_type=client_credentials")).collect();
        assert_eq!(issuer.requests(), expected);
    }
}

#[test]
fn unused_jaas_options_are_named_without_their_values() {
    let (_mock, mut session) = Mock::start();
    session.write("token.sh", "echo hunter2-a");
    session.env.push(("AWS_ACCESS_KEY_ID", "AKIDEXAMPLE".to_owned()));
    session.env.push(("AWS_SECRET_ACCESS_KEY", "hunter2".to_owned()));
    session.env.push(("AWS_REGION", "eu-west-1".to_owned()));
    let options = jaas("awsDebugCreds=hunter2 oauth.read.timeout.seconds=hunter2 hunter2=a");
    let warning = "awsDebugCreds in sasl.jaas.config, oauth.read.timeout.seconds in sasl.jaas.config, \
                   1 unrecognised JAAS option";
    for (mechanism, line) in [(OAUTH, WITH_COMMAND), (IAM, MIRROR)] {
        session.configure(&[SASL, mechanism, &options]);
        session.says(line, 0, warning);
    }
}

#[test]
fn tokens_come_from_files_settings_and_commands() {
    let (mock, session) = Mock::start();
    session.write("token", "hunter2-file\n");
    let path = session.path("token").display().to_string();
    let rows: [(&[&str], &str); 4] = [
        (&[KAFKA, &format!("sasl.oauthbearer.token.endpoint.url=file://{path}")], "hunter2-file"),
        (&[KAFKA, &format!("sasl.oauthbearer.token.endpoint.url=file:{path}")], "hunter2-file"),
        (&[STRIMZI, &jaas("oauth.access.token.location=token oauth.access.token=old")], "hunter2-file"),
        (&[STRIMZI, &jaas("oauth.access.token=hunter2")], "hunter2"),
    ];
    for (lines, token) in rows {
        session.configure(&[&[SASL, OAUTH], lines].concat());
        session.run(MIRROR).expect(0);
        assert_eq!(last_login(&mock), bearer(token, ""));
    }

    // A custom Java handler cannot run, so a command must supply the token.
    session.configure(&[
        SASL,
        OAUTH,
        "sasl.login.callback.handler.class=com.example.Handler",
        &jaas("extension_a=b"),
    ]);
    session.says(MIRROR, 2, "pass --token-command");
    for script in
        ["echo hunter2-a; echo hunter2 >&2", r#"echo '{"access_token": "hunter2-a", "expires_in": 60}'"#]
    {
        session.write("token.sh", script);
        session.run(WITH_COMMAND).expect(0);
        assert_eq!(last_login(&mock), bearer("hunter2-a", "a=b\x01"));
    }

    let expired = format!("echo hunter2.{}.a", URL_SAFE_NO_PAD.encode(r#"{"exp":86400}"#));
    for (script, message) in [
        ("echo hunter2; echo hunter2 >&2; exit 7", "--token-command failed (exit status: 7)"),
        ("echo Bearer hunter2", "must print one token"),
        ("yes hunter2", "it printed 1 MiB or more"),
        (&expired, "the token expired at 1970-01-02"),
        ("echo hunter2-rejected", "the broker rejected the token; check its issuer"),
    ] {
        session.write("token.sh", script);
        session.says(WITH_COMMAND, 3, message);
    }
    session.says("mirror @ --out copy -vvv --token-command false;hunter2", 3, "--token-command failed");
}

#[test]
fn a_printed_command_has_a_placeholder_for_the_token_command() {
    let (mock, session) = Mock::start();
    for number in 0..3000 {
        mock.state().transaction_log[0].append(&format!("app-{number}"), Some(COMPLETE_COMMIT));
    }
    session.configure(&[SASL]);
    let run = session
        .run("profile @ --max-window 0s --details --runs 0 --token-command echo${IFS}hunter2")
        .expect(1);
    run.prints("client.properties --token-command COMMAND");
}

#[test]
fn an_interrupt_ends_a_token_command_that_hangs() {
    let (_mock, session) = Mock::start();
    session.configure(&[SASL]);
    session.write("token.sh", "touch started; while [ -e started ]; do sleep 0.1; done");
    let probe = session.spawn("probe @ --token-command sh<token.sh");
    wait_for("the command", || session.path("started").exists());
    assert_eq!(probe.stop(Signal::SIGINT).code, Some(130));
}

#[test]
fn the_endpoint_has_its_own_truststore() {
    let (_mock, mut session) = Mock::start();
    session.create_certificates();
    // The system's CAs.
    session.env.push(("SSL_CERT_FILE", "other.pem".to_owned()));
    let issuer = Issuer::start("https");
    let url = &url(&issuer);
    let kafka = |options| jaas(&format!("clientId=ops clientSecret=hunter2 {options}"));
    let strimzi = |options| {
        let uri = &issuer.url;
        jaas(&format!(
            "oauth.token.endpoint.uri='{uri}' oauth.client.id=a oauth.client.secret=hunter2 {options}"
        ))
    };
    let librdkafka = "sasl.oauthbearer.client.id=a\nsasl.oauthbearer.client.secret=hunter2";

    let rows: [(&[&str], i32, &str); 7] = [
        (&[KAFKA, url, &kafka("ssl.truststore.location=ca.p12 ssl.truststore.password=hunter2")], 0, ""),
        (
            &[KAFKA, url, &kafka(""), "ssl.truststore.location=ca.pem"],
            3,
            "set ssl.truststore.location in sasl.jaas.config",
        ),
        (&[KAFKA, url, &kafka("ssl.truststore.location=ca.p12")], 2, "is encrypted"),
        (&[STRIMZI, &strimzi("oauth.ssl.truststore.location=ca.pem oauth.ssl.truststore.type=PEM")], 0, ""),
        (&[STRIMZI, &strimzi("")], 3, "the token endpoint's certificate \"CN=node,O=redrive\" comes from"),
        (&[url, librdkafka, "https.ca.location=ca.pem"], 0, ""),
        (&[url, librdkafka], 3, "set https.ca.location"),
    ];

    for (lines, code, message) in rows {
        session.configure(&[&[SASL, OAUTH], lines].concat());
        session.says(MIRROR, code, message);
    }
    // Only the three rows that succeed have sent a request.
    assert_eq!(issuer.requests().len(), 3, "an untrusted endpoint gets no secret");
}

#[test]
fn endpoint_responses_are_parsed_or_refused_without_being_quoted() {
    let (_mock, session) = Mock::start();
    let issuer = Issuer::start("http");
    configure_client_credentials(&session, &issuer);
    let body = r#"{"access_token":"hunter2"}"#;
    let chunks = format!("5\r\n{}\r\n15\r\n{}\r\n0\r\n\r\n", &body[..5], &body[5..]);

    for (bytes, code, message) in [
        (
            format!(
                "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{chunks}"
            ),
            0,
            "",
        ),
        (format!("HTTP/1.0 200 OK\r\n\r\n{body}"), 0, ""),
        (
            response(401, r#"{"error":"invalid_client","error_description":"hunter2"}"#),
            3,
            "HTTP 401 (invalid_client); check the client id",
        ),
        (response(400, r#"{"error":"hunter2"}"#), 3, "HTTP 400; check"),
        (response(400, r#"{"error":"invalid_scope"}"#), 3, "check the scope"),
        (response(404, "hunter2"), 3, "HTTP 404; check the URL"),
        (response(503, "hunter2"), 3, "HTTP 503; try again"),
        (response(200, "<html>hunter2"), 3, "has no access_token"),
        (response(200, &"hunter2 ".repeat(200_000)), 3, "larger than 1 MiB"),
        (
            format!("HTTP/1.1 307 Moved\r\nLocation: {}\r\nContent-Length: 0\r\n\r\n", issuer.url),
            3,
            "redirects are not followed",
        ),
        (format!("HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\n{body}"), 3, "before the end of the response"),
        (String::new(), 3, "before the end of the response"),
        ("hunter2\r\n\r\n".to_owned(), 3, "is not HTTP"),
    ] {
        issuer.respond_with(move |_| bytes.clone());
        session.says(WITHOUT_RETRY, code, message);
    }
}

#[test]
fn settings_that_cannot_work_are_refused_with_their_cause() {
    let (_mock, session) = Mock::start();
    let secret = &jaas("clientId=a clientSecret=hunter2");
    let url = |url: &str| format!("sasl.oauthbearer.token.endpoint.url={url}");
    let local = &url(&format!("http://{}/", session.bootstrap));
    let rows: [(&[&str], i32, &str); 11] = [
        (&["sasl.mechanism=GSSAPI"], 2, "Kerberos needs the system's GSSAPI library"),
        (&[OAUTH, &jaas("unsecuredLoginStringClaim_sub=a")], 2, "set sasl.oauthbearer.token.endpoint.url"),
        (&[OAUTH, KAFKA, local], 2, "or clientId and clientSecret in sasl.jaas.config"),
        (&[OAUTH, KAFKA, secret, &url("hunter2")], 2, "write it like https://"),
        (
            &[OAUTH, KAFKA, secret, &url(&format!("http://a:hunter2@{}/", session.bootstrap))],
            2,
            "write it like https://",
        ),
        (&[OAUTH, KAFKA, local, &jaas("extension_auth=hunter2")], 2, "a SASL extension needs a name"),
        (&[OAUTH, KAFKA, local, "sasl.oauthbearer.assertion.claim.iss=a"], 2, "does not sign assertions"),
        (
            &[OAUTH, KAFKA, local, "sasl.oauthbearer.jwt.retriever.class=a.B"],
            2,
            "retriever.class names a Java class",
        ),
        (&[OAUTH, local, "sasl.oauthbearer.metadata.authentication.type=azure_imds"], 2, "never contacts"),
        (
            &[OAUTH, STRIMZI, &jaas("oauth.access.token.location=hunter2")],
            3,
            "cannot read the file in oauth.access",
        ),
        (&[OAUTH, STRIMZI, &jaas("oauth.client.secret='hunter2")], 2, "unclosed quote"),
    ];
    for (lines, code, message) in rows {
        session.configure(&[&[SASL], lines].concat());
        session.says(MIRROR, code, message);
    }
    session.configure(&[]);
    session.says(WITH_COMMAND, 2, "needs security.protocol=SASL_SSL");
    session.configure(&[SASL, "sasl.mechanism=PLAIN"]);
    session.says(WITH_COMMAND, 2, "needs sasl.mechanism=OAUTHBEARER");
}

#[test]
fn a_probe_renews_its_token_and_counts_an_outage_of_the_issuer_as_unobserved() {
    let (mock, session) = Mock::start();
    mock.state().session_lifetime_ms = 200;
    let issuer = Issuer::start("http");
    let short_lived = |number| token_response(&format!("{SECRET}-{number}"), 2);
    issuer.respond_with(short_lived);
    configure_client_credentials(&session, &issuer);
    let mut probe = session.spawn("probe @ --interval 10ms --format json");
    wait_for("a second token", || mock.state().logins.contains(&bearer("hunter2-2", "")));
    mock.wait_for_requests(1, ApiKey::DescribeTransactions);

    issuer.respond_with(|_| response(503, ""));
    probe.wait_for("HTTP 503; try again later; broker 1 is unobserved");
    let failures = issuer.requests().len();
    wait_for("two more attempts", || issuer.requests().len() >= failures + 2);

    issuer.respond_with(short_lived);
    mock.wait_for_requests(1, ApiKey::DescribeTransactions);
    let report = probe.stop(Signal::SIGINT).expect(0).json();
    assert_eq!(report["windows"], json!([]));
    assert!(report["partitions"][1]["unobservedMs"].as_u64().unwrap() > 0, "{report}");
}

#[test]
fn a_following_mirror_replaces_a_revoked_token_from_its_file() {
    let (mock, session) = Mock::start();
    session.write("token", "hunter2-old");
    session.configure(&[SASL, OAUTH, STRIMZI, &jaas("oauth.access.token.location=token")]);
    let mirror = session.spawn("mirror @ --out copy --follow");
    mock.wait_for_requests(1, ApiKey::Fetch);
    session.write("token", "hunter2-new");
    mock.state().revoked = Some("hunter2-old");
    mock.state().closes_after = Some(ApiKey::Fetch);
    wait_for("the new token", || mock.state().logins.contains(&bearer("hunter2-new", "")));
    mock.wait_for_requests(1, ApiKey::Fetch);
    mirror.stop(Signal::SIGINT).expect(0);
}

/// Returns the access key id and region of the last `AWS_MSK_IAM` login, and its session token.
fn iam_identity(mock: &Mock) -> (String, Value) {
    let payload: Value = serde_json::from_str(&last_login(mock)).unwrap();
    assert_eq!(payload["host"], "127.0.0.1");
    let scope: Vec<_> = payload["x-amz-credential"].as_str().unwrap().split('/').collect();
    (format!("{} {}", scope[0], scope[2]), payload["x-amz-security-token"].clone())
}

#[test]
fn iam_credentials_are_taken_in_the_order_of_amazons_module() {
    let (mock, mut session) = Mock::start();
    let keys = |id| format!("aws_access_key_id = {id}\naws_secret_access_key = hunter2\n");
    session.write(
        ".aws/credentials",
        format!("[default]\n{}[ops]\n{}aws_session_token=hunter2-s", keys("DEFAULT"), keys("OPS")),
    );
    session.write(".aws/config",
        format!(
            "[default]\nregion=us-east-1\n{}[profile process]\nregion=eu-west-1\ncredential_process=cat keys.json\n\
             [profile sso]\nsso_account_id=1",
            keys("OVERRIDDEN")
        ),
    );
    let process = json!({
        "Version": 1, "AccessKeyId": "PROCESS", "SecretAccessKey": SECRET, "SessionToken": "hunter2-p",
        "Expiration": "2100-01-01T00:00:00+00:00",
    });
    session.write("keys.json", process.to_string());

    // Each row has the JAAS options, the environment, and the two results of `iam_identity`.
    let exported =
        [("AWS_ACCESS_KEY_ID", "EXPORTED"), ("AWS_SECRET_ACCESS_KEY", SECRET), ("AWS_REGION", "sa-east-1")];
    let rows = [
        ("", &[][..], "DEFAULT us-east-1", Value::Null),
        ("", &[("AWS_PROFILE", "process")], "PROCESS eu-west-1", json!("hunter2-p")),
        ("", &exported, "EXPORTED sa-east-1", Value::Null),
        ("awsProfileName=ops", &exported, "OPS sa-east-1", json!("hunter2-s")),
        ("awsProfileName=ops awsRoleArn='arn:a'", &[], "OPS us-east-1", json!("hunter2-s")),
        ("awsProfileName=sso", &exported, "EXPORTED sa-east-1", Value::Null),
        ("awsProfileName=absent", &[], "DEFAULT us-east-1", Value::Null),
    ];

    for (options, variables, identity, session_token) in rows {
        session.env = variables.iter().map(|&(name, value)| (name, value.to_owned())).collect();
        session.configure(&[SASL, IAM, &jaas(options)]);
        session.run(MIRROR).expect(0);
        assert_eq!(iam_identity(&mock), (identity.to_owned(), session_token), "{options}");
    }

    session.write("token.sh", format!("echo '{}'", json!({"Credentials": process})));
    session.configure(&[SASL, IAM, &jaas("awsRoleArn='arn:a'")]);
    session.run(WITH_COMMAND).expect(0);
    assert_eq!(iam_identity(&mock).0, "PROCESS us-east-1");

    // With OAUTHBEARER, the token is a signed URL.
    session.configure(&[SASL, IAM_BEARER, &jaas("")]);
    session.run(MIRROR).expect(0);
    let login = last_login(&mock);
    let token = login.strip_prefix("n,,\x01auth=Bearer ").unwrap().strip_suffix("\x01\x01").unwrap();
    let url = String::from_utf8(URL_SAFE_NO_PAD.decode(token).unwrap()).unwrap();
    assert!(
        url.starts_with("https://kafka.us-east-1.amazonaws.com?") && url.contains("Credential=DEFAULT%2F"),
        "{url}"
    );
}

#[test]
fn iam_without_local_keys_prints_the_export_command_and_asks_no_metadata_service() {
    let (mock, mut session) = Mock::start();
    // Stands in for both services.
    let service = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("http://{}", service.local_addr().unwrap());
    session.env = vec![
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", address.clone()),
        ("AWS_EC2_METADATA_SERVICE_ENDPOINT", address),
    ];
    session.write(
        ".aws/config",
        "[profile role]\nrole_arn=arn:a\naws_access_key_id=A\naws_secret_access_key=hunter2",
    );

    for (options, code, message) in [
        ("", 3, "eval \"$(aws configure export-credentials --format env)\""),
        ("awsProfileName=role", 3, "--token-command 'aws configure export-credentials --profile role'"),
        (
            "awsRoleArn='arn:aws:iam::1:role/a' awsRoleExternalId=hunter2",
            2,
            "--role-arn arn:aws:iam::1:role/a",
        ),
    ] {
        session.configure(&[SASL, IAM, &jaas(options)]);
        session.says(MIRROR, code, message);
    }

    session.configure(&[SASL, IAM]);
    session.write(".aws/credentials", "[default]\naws_access_key_id=A\naws_secret_access_key=hunter2");
    session.says(MIRROR, 3, "set AWS_REGION");
    session.env.push(("AWS_WEB_IDENTITY_TOKEN_FILE", "token".to_owned()));
    session.says(MIRROR, 3, "aws configure export-credentials");

    for (script, message) in [
        ("echo hunter2", "must print JSON with AccessKeyId"),
        (
            r#"echo '{"AccessKeyId":"A","SecretAccessKey":"hunter2","Expiration":"2020-01-01T00:00:00Z"}'"#,
            "expired at 2020",
        ),
    ] {
        session.write("token.sh", script);
        session.says(WITH_COMMAND, 3, message);
    }

    service.set_nonblocking(true).unwrap();
    assert!(service.accept().is_err() && mock.state().logins.is_empty());
}

#[test]
fn an_unusable_aws_profile_never_falls_back_silently() {
    let (mock, mut session) = Mock::start();
    session.write(".aws/config",
        "[default]\nregion=us-east-1\naws_access_key_id=A\naws_secret_access_key=hunter2\n[profile sso]\nsso_account_id=1",
    );
    let exported = [("AWS_ACCESS_KEY_ID", "EXPORTED"), ("AWS_SECRET_ACCESS_KEY", SECRET)];

    for (options, variables, code, message) in [
        ("awsProfileName=typo", &[][..], 0, "trying the default credentials, which may be another identity"),
        ("awsProfileName=sso", &exported, 0, "trying those in the environment"),
        ("awsProfileName=typo awsAddDefaultProviders=false", &exported, 3, "awsProfileName is not in AWS's"),
        ("awsProfileName=sso awsAddDefaultProviders=false", &exported, 3, "export-credentials --profile sso"),
        ("awsProfileName=default awsAddDefaultProviders=false", &[], 0, ""),
        ("awsAddDefaultProviders=false", &[], 2, "leaves no credentials"),
        ("", &[("AWS_PROFILE", "typo")], 3, "the profile in AWS_PROFILE is not in"),
    ] {
        mock.state().logins.clear();
        session.env = variables.iter().map(|&(name, value)| (name, value.to_owned())).collect();
        session.configure(&[SASL, IAM, &jaas(options)]);
        session.says("mirror @ --out copy", code, message);
        assert_eq!(mock.state().logins.is_empty(), code != 0, "{options}");
    }
}

#[test]
fn a_limit_on_the_login_rate_is_named_and_is_not_final() {
    static HAS_REJECTED: AtomicBool = AtomicBool::new(false);
    fn reject(frame: &mut Vec<u8>) {
        // The length, the correlation id and the header's empty tags.
        frame.truncate(9);
        let message = Some("[hunter2]: Too many connects".into());
        let response = SaslAuthenticateResponse::default()
            .with_error_code(SASL_AUTHENTICATION_FAILED)
            .with_error_message(message);
        response.encode(frame, 2).unwrap();
        let len = u32::try_from(frame.len() - 4).unwrap();
        frame[..4].copy_from_slice(&len.to_be_bytes());
    }

    let (mock, mut session) = Mock::start();
    session.write(
        ".aws/config",
        "[default]\nregion=us-east-1\naws_access_key_id=A\naws_secret_access_key=hunter2",
    );
    session.configure(&[SASL, IAM]);

    mock.state().tamper = Some((ApiKey::SaslAuthenticate, reject));
    session.says(WITHOUT_RETRY, 3, "the broker limits the rate of logins (Too many connects)");

    // Only the first login is rejected.
    mock.state().tamper = Some((ApiKey::SaslAuthenticate, |frame| {
        if !HAS_REJECTED.swap(true, Relaxed) {
            reject(frame);
        }
    }));
    session.bootstrap = format!("{0},{0}", session.bootstrap);
    session.run(MIRROR).expect(0);
}
