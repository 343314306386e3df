//! Signs the request with which a client connects to MSK: AWS Signature Version 4 over a fixed query.
//!
//! The signing is done by AWS's `aws-sigv4` crate, which has no code that looks for credentials or opens a connection.

use std::time::{Duration, SystemTime};

use aws_sigv4::http_request::{SignableBody, SignableRequest, SignatureLocation, SigningSettings, sign};
use aws_sigv4::sign::v4::SigningParams;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Map, Value};
use tracing::subscriber::{NoSubscriber, with_default};

use super::credentials::Credentials;
use crate::sasl::token::percent_encode;

const SERVICE: &str = "kafka-cluster";
const ACTION: &str = "kafka-cluster:Connect";
const VALIDITY: Duration = Duration::from_secs(900);
const USER_AGENT: &str = concat!("redrive/", env!("CARGO_PKG_VERSION"));

type Parameters = Vec<(&'static str, String)>;

/// The message of the `AWS_MSK_IAM` mechanism: the parameters of a request to the broker, as JSON.
pub(super) fn payload(
    credentials: &Credentials,
    host: &str,
    region: &str,
    now: SystemTime,
) -> Option<String> {
    let mut parameters = presign(credentials, host, region, now)?;
    parameters.push(("version", "2020_10_22".to_owned()));
    parameters.push(("host", host.to_owned()));
    parameters.push(("user-agent", USER_AGENT.to_owned()));
    let fields = parameters.into_iter().map(|(name, value)| (name.to_lowercase(), Value::from(value)));
    Some(Value::from(fields.collect::<Map<_, _>>()).to_string())
}

/// The token for the OAUTHBEARER mechanism: the signed URL of a request to the region's endpoint, in base64. This
/// program never requests that URL.
pub(super) fn bearer_token(credentials: &Credentials, region: &str, now: SystemTime) -> Option<String> {
    let host = format!("kafka.{region}.amazonaws.com");
    let mut parameters = presign(credentials, &host, region, now)?;
    parameters.push(("User-Agent", USER_AGENT.to_owned()));
    let pairs = parameters.iter().map(|(name, value)| format!("{name}={}", percent_encode(value)));
    let query = pairs.collect::<Vec<_>>().join("&");
    Some(URL_SAFE_NO_PAD.encode(format!("https://{host}?{query}")))
}

/// Returns the query parameters of the signed request, or `None` if `host` cannot be the value of an HTTP header.
fn presign(credentials: &Credentials, host: &str, region: &str, now: SystemTime) -> Option<Parameters> {
    let Credentials { access_key_id, secret_access_key, session_token } = credentials.clone();
    let expires_after = None;
    let provider_name = "redrive";
    let identity = aws_credential_types::Credentials::new(
        access_key_id,
        secret_access_key,
        session_token,
        expires_after,
        provider_name,
    )
    .into();
    let mut settings = SigningSettings::default();
    settings.signature_location = SignatureLocation::QueryParams;
    settings.expires_in = Some(VALIDITY);
    let signing = SigningParams::builder().identity(&identity).region(region).name(SERVICE).time(now);
    let signing = signing.settings(settings).build().expect("every field is set").into();

    // The host goes in a header, because a URL could not hold every name that a broker may advertise.
    let target = format!("/?Action={}", percent_encode(ACTION));
    let request =
        SignableRequest::new("GET", target, [("host", host)].into_iter(), SignableBody::empty()).ok()?;
    // Silence the crate's logging, which would include the session token.
    let signed = with_default(NoSubscriber::new(), || sign(request, &signing)).ok()?;

    let mut parameters = vec![("Action", ACTION.to_owned())];
    let (instructions, _signature) = signed.into_parts();
    let (_headers, added) = instructions.into_parts();
    parameters.extend(added.into_iter().map(|(name, value)| (name, value.into_owned())));
    Some(parameters)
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

    fn time() -> SystemTime {
        "2026-12-27T09:04:44Z".parse::<jiff::Timestamp>().unwrap().try_into().unwrap()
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
            let found = payload(&credentials(id, session_token), HOST, REGION, time()).unwrap();
            assert_eq!(serde_json::from_str::<Value>(&found).unwrap(), expected);
        }
    }

    #[test]
    fn any_address_is_signed_but_not_a_control_character() {
        let credentials = credentials("AKIDEXAMPLE", None);
        for host in ["::1", "127.0.0.1", "kafka_1"] {
            assert!(payload(&credentials, host, REGION, time()).is_some(), "{host}");
        }
        assert_eq!(payload(&credentials, "a\u{1}b", REGION, time()), None);
        assert_eq!(bearer_token(&credentials, "a\u{1}b", time()), None);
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
            let token = bearer_token(&credentials(id, session_token), REGION, time()).unwrap();
            let found = String::from_utf8(URL_SAFE_NO_PAD.decode(token).unwrap()).unwrap();
            assert_eq!(
                parts(&found),
                parts(&format!("{url}&User-Agent=redrive%2F{}", env!("CARGO_PKG_VERSION")))
            );
        }
    }
}
