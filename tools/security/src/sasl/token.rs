//! Parses bearer tokens from files, commands and endpoints, and builds the SASL message that presents a token.

use std::path::Path;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;

use super::cache::Lease;
use crate::cancel::Cancel;
use crate::encoding::decode;
use crate::error::LoginError;
use crate::properties::read_file;
use crate::text::now_ms;

/// A source of credentials that expire, and that are presented in a single SASL message.
pub(super) trait Provider: Send + Sync {
    /// The message for a broker on `host`.
    fn message(&self, host: &str, cancel: &Cancel) -> Result<Vec<u8>, LoginError>;

    /// Makes the next renewal of the credentials due at `time` or earlier.
    fn renew_by(&self, time: Instant);

    /// Shortens the lifetime of credentials that state no expiry, given the length of a session that a broker granted.
    fn limit_unknown_lifetime(&self, session: Duration);

    /// The advice for rejected credentials.
    fn remedy(&self) -> &str;
}

/// A secret that is in the settings or in a file. The file is read again for each use.
pub(super) enum Stored {
    Inline(String),
    File { key: &'static str, path: String },
}

impl Stored {
    pub(super) fn read(&self) -> Result<String, LoginError> {
        match self {
            Self::Inline(secret) => Ok(secret.clone()),
            Self::File { key, path } => match read_file(Path::new(path)) {
                Ok(bytes) => Ok(decode(&bytes).trim().to_owned()),
                // Hide the path, because the setting may hold the secret itself by mistake.
                Err(error) => Err(LoginError::Fatal(error.replacen(path, &format!("the file in {key}"), 1))),
            },
        }
    }
}

/// The OAUTHBEARER message of RFC 7628, with the SASL extensions of KIP-342.
pub(super) fn bearer_message(token: &str, extensions: &[(String, String)]) -> Vec<u8> {
    let mut message = format!("n,,\x01auth=Bearer {token}\x01");
    for (name, value) in extensions {
        message += &format!("{name}={value}\x01");
    }
    message.push('\x01');
    message.into_bytes()
}

/// Parses a bare token, or a token endpoint's JSON.
pub(super) fn parse(text: &[u8]) -> Option<Lease<String>> {
    match decode(text).trim() {
        json if json.starts_with('{') => parse_response(json.as_bytes()),
        bare => lease(bare, None),
    }
}

/// Parses a token endpoint's JSON. As in Kafka, an `id_token` stands in for a missing `access_token`.
pub(super) fn parse_response(json: &[u8]) -> Option<Lease<String>> {
    let response: Value = serde_json::from_str(&decode(json)).ok()?;
    let field = |name: &str| response[name].as_str().map(str::trim).filter(|token| !token.is_empty());
    lease(field("access_token").or_else(|| field("id_token"))?, milliseconds(&response["expires_in"]))
}

/// Validates a token, and returns it with its expiry. There are two sources for the expiry, and the earlier one wins:
/// `lifetime_ms`, which the issuer has *stated* in its response, and the `exp` *claim* inside the token.
fn lease(token: &str, lifetime_ms: Option<i64>) -> Option<Lease<String>> {
    // A control character could add fields to the SASL message, and text with a space is not a token.
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return None;
    }

    let now_ms = now_ms();
    let stated_ms = lifetime_ms.filter(|ms| *ms > 0).map(|ms| now_ms.saturating_add(ms));
    let expires_ms = match (stated_ms, claimed_expiry_ms(token)) {
        // The claim looks expired, but the issuer has just stated a lifetime. So this machine's clock must be ahead.
        (Some(stated_ms), Some(claimed_ms)) if claimed_ms <= now_ms => Some(stated_ms),
        (Some(stated_ms), Some(claimed_ms)) => Some(stated_ms.min(claimed_ms)),
        (stated_ms, claimed_ms) => stated_ms.or(claimed_ms),
    };
    Some(Lease { value: token.to_owned(), expires_ms })
}

/// The `exp` claim, if the token is a JWT. Checking the signature is the broker's job.
fn claimed_expiry_ms(token: &str) -> Option<i64> {
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?.trim_end_matches('=')).ok()?;
    milliseconds(&serde_json::from_slice::<Value>(&claims).ok()?["exp"])
}

/// Converts seconds to milliseconds. Some issuers write the number as a string.
fn milliseconds(seconds: &Value) -> Option<i64> {
    let seconds = seconds.as_f64().or_else(|| seconds.as_str()?.parse().ok())?;
    Some((seconds * 1000.0) as i64)
}

/// Percent-encodes all but the unreserved characters of RFC 3986, for forms and signed URLs.
pub(super) fn percent_encode(text: &str) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR_2100_MS: i64 = 4_102_444_800_000;

    fn jwt(claims: &str) -> String {
        format!("e30.{}.c2ln", URL_SAFE_NO_PAD.encode(claims))
    }

    fn expiry(text: &str) -> Option<i64> {
        parse(text.as_bytes()).unwrap().expires_ms
    }

    #[test]
    fn the_expiry_is_the_earlier_of_the_claim_and_the_stated_lifetime() {
        let token = jwt(r#"{"exp":4102444800}"#);
        assert_eq!(expiry(&format!("{token}\n")), Some(YEAR_2100_MS));
        assert_eq!(expiry(&format!(r#"{{"id_token":"{token}","expires_in":1e30}}"#)), Some(YEAR_2100_MS));
        assert_eq!(expiry("opaque"), None);
        assert_eq!(expiry(&jwt("[]")), None);
        for token in [token, jwt(r#"{"exp":1}"#), "opaque".to_owned()] {
            let before_ms = now_ms();
            let expires_ms = expiry(&format!(r#"{{"access_token":"{token}","expires_in":"60"}}"#)).unwrap();
            assert!((before_ms..=now_ms()).contains(&(expires_ms - 60_000)), "{token}");
        }
    }

    #[test]
    fn text_that_is_not_one_token_is_refused() {
        for text in ["", "Bearer a", "a\nb", "a\x01b=c", "{", "{}", r#"{"access_token":7}"#] {
            assert!(parse(text.as_bytes()).is_none(), "{text:?}");
        }
    }
}
