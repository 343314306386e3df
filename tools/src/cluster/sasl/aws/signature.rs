//! The presigned request with which a client connects to MSK: AWS Signature Version 4 over a fixed query.
//!
//! AWS's signing crate depends on an async runtime, so this applies the `hmac` and `sha2` crates directly.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::Timestamp;
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};

use super::credentials::Credentials;
use crate::cluster::sasl::password::hmac;
use crate::cluster::sasl::token::percent_encode;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const SERVICE: &str = "kafka-cluster";
const VALID_SECONDS: &str = "900";
const USER_AGENT: &str = concat!("redrive/", env!("CARGO_PKG_VERSION"));

type Parameters = Vec<(&'static str, String)>;

/// The message of the `AWS_MSK_IAM` mechanism: the parameters of a request to the broker, as JSON.
pub(super) fn payload(credentials: &Credentials, host: &str, region: &str, now: Timestamp) -> String {
    let mut parameters = presign(credentials, host, region, now);
    parameters.push(("version", "2020_10_22".to_owned()));
    parameters.push(("host", host.to_owned()));
    parameters.push(("user-agent", USER_AGENT.to_owned()));
    let fields = parameters.into_iter().map(|(name, value)| (name.to_lowercase(), Value::from(value)));
    Value::from(fields.collect::<Map<_, _>>()).to_string()
}

/// The token of the OAUTHBEARER form: the URL of a request to the region's endpoint, in base64. It is never requested.
pub(super) fn bearer_token(credentials: &Credentials, region: &str, now: Timestamp) -> String {
    let host = format!("kafka.{region}.amazonaws.com");
    let mut parameters = presign(credentials, &host, region, now);
    parameters.push(("User-Agent", USER_AGENT.to_owned()));
    URL_SAFE_NO_PAD.encode(format!("https://{host}?{}", query(&parameters)))
}

fn presign(credentials: &Credentials, host: &str, region: &str, now: Timestamp) -> Parameters {
    let date = now.strftime("%Y%m%d").to_string();
    let time = now.strftime("%Y%m%dT%H%M%SZ").to_string();
    let scope_parts = [&date, region, SERVICE, "aws4_request"];
    let scope = scope_parts.join("/");
    let mut parameters = vec![
        ("Action", format!("{SERVICE}:Connect")),
        ("X-Amz-Algorithm", ALGORITHM.to_owned()),
        ("X-Amz-Credential", format!("{}/{scope}", credentials.access_key_id)),
        ("X-Amz-Date", time.clone()),
        ("X-Amz-Expires", VALID_SECONDS.to_owned()),
    ];
    parameters.extend(credentials.session_token.clone().map(|token| ("X-Amz-Security-Token", token)));
    parameters.push(("X-Amz-SignedHeaders", "host".to_owned()));
    debug_assert!(parameters.is_sorted_by_key(|(name, _)| *name), "the canonical query is sorted");

    // The method, path, query, headers, their names, and the hash of the empty body.
    let request =
        format!("GET\n/\n{}\nhost:{host}\n\nhost\n{}", query(&parameters), hex(&Sha256::digest("")));
    let signed_text = format!("{ALGORITHM}\n{time}\n{scope}\n{}", hex(&Sha256::digest(request)));
    let mut key = format!("AWS4{}", credentials.secret_access_key).into_bytes();
    for part in scope_parts {
        key = hmac::<Sha256>(&key, part.as_bytes());
    }
    parameters.push(("X-Amz-Signature", hex(&hmac::<Sha256>(&key, signed_text.as_bytes()))));
    parameters
}

fn query(parameters: &Parameters) -> String {
    let pairs = parameters.iter().map(|(name, value)| format!("{name}={}", percent_encode(value)));
    pairs.collect::<Vec<_>>().join("&")
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The expected values were printed by AWS's `aws-msk-iam-auth` 2.3.2 for Java, with these dummy keys at this time: by
/// `AWS4SignedPayloadGenerator` and by `IAMOAuthBearerLoginCallbackHandler`. Only the user agent is replaced.
#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::json;

    use super::*;

    const HOST: &str = "b-1.orders.a1b2c3.c2.kafka.eu-central-1.amazonaws.com";
    const REGION: &str = "eu-central-1";
    const SESSION_TOKEN: &str = "dummy/session+token=~*";

    fn credentials(id: &str, session_token: Option<&str>) -> Credentials {
        Credentials {
            access_key_id: id.to_owned(),
            secret_access_key: "dummy/secret+key".to_owned(),
            session_token: session_token.map(str::to_owned),
        }
    }

    fn time() -> Timestamp {
        "2026-12-27T09:04:44Z".parse().unwrap()
    }

    #[test]
    fn payloads_equal_those_of_amazons_library() {
        for (id, session_token, signature) in [
            ("AKIDEXAMPLE", None, "716da3d4d1466feff3e1c362ecec11db5284b3e77d5f5fa8dec59b832283756a"),
            (
                "ASIDEXAMPLE",
                Some(SESSION_TOKEN),
                "ed6986798031f4277c28b7f1e38bd3b3b803ea283854ec1d08ed2a298f7bd329",
            ),
        ] {
            let mut expected = json!({
                "version": "2020_10_22",
                "host": HOST,
                "user-agent": USER_AGENT,
                "action": "kafka-cluster:Connect",
                "x-amz-algorithm": "AWS4-HMAC-SHA256",
                "x-amz-credential": format!("{id}/20261227/eu-central-1/kafka-cluster/aws4_request"),
                "x-amz-date": "20261227T090444Z",
                "x-amz-expires": "900",
                "x-amz-signedheaders": "host",
                "x-amz-signature": signature,
            });
            if let Some(token) = session_token {
                expected["x-amz-security-token"] = token.into();
            }
            let found = payload(&credentials(id, session_token), HOST, REGION, time());
            assert_eq!(serde_json::from_str::<Value>(&found).unwrap(), expected);
        }
    }

    #[test]
    fn bearer_tokens_equal_those_of_amazons_library_except_for_the_order_of_parameters() {
        let permanent = "https://kafka.eu-central-1.amazonaws.com?Action=kafka-cluster%3AConnect\
            &X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Date=20261227T090444Z&X-Amz-SignedHeaders=host&X-Amz-Expires=900\
            &X-Amz-Credential=AKIDEXAMPLE%2F20261227%2Feu-central-1%2Fkafka-cluster%2Faws4_request\
            &X-Amz-Signature=8bae2584463d7aa554305df8b3dc4f288cc3da1ef44d29ae482e4b28dcc238d4";
        let temporary = "https://kafka.eu-central-1.amazonaws.com?Action=kafka-cluster%3AConnect\
            &X-Amz-Security-Token=dummy%2Fsession%2Btoken%3D~%2A\
            &X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Date=20261227T090444Z&X-Amz-SignedHeaders=host&X-Amz-Expires=900\
            &X-Amz-Credential=ASIDEXAMPLE%2F20261227%2Feu-central-1%2Fkafka-cluster%2Faws4_request\
            &X-Amz-Signature=2c3b4dc215f3ed896c465090a8d06c1c4ad5687ea29ce3d8773db3d2d8af01f1";
        let parts = |url: &str| url.split(['?', '&']).map(str::to_owned).collect::<BTreeSet<_>>();
        for (id, session_token, url) in
            [("AKIDEXAMPLE", None, permanent), ("ASIDEXAMPLE", Some(SESSION_TOKEN), temporary)]
        {
            let token = bearer_token(&credentials(id, session_token), REGION, time());
            let found = String::from_utf8(URL_SAFE_NO_PAD.decode(token).unwrap()).unwrap();
            assert_eq!(
                parts(&found),
                parts(&format!("{url}&User-Agent=redrive%2F{}", env!("CARGO_PKG_VERSION")))
            );
        }
    }
}
