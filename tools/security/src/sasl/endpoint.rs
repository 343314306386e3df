//! Requests a token from an OAuth token endpoint.
//!
//! Kafka's login handler, Strimzi's handler and librdkafka each have their own settings, and send slightly different
//! requests. This module sends the request that the user's own client would send.
//!
//! In OAuth, a *grant* is what the client presents to get a token, such as its secret or a refresh token. An
//! *assertion* is a signed JWT that the client presents instead of a secret (RFC 7523).
//!
//! `Settings` has two sources: `file` is the properties file, and `jaas` has the options in `sasl.jaas.config`.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::cache::{Fetch, Lease};
use super::http::{Response, Server};
use super::settings::{Handler, Settings};
use super::token::{Stored, parse_response, percent_encode};
use crate::cancel::Cancel;
use crate::error::LoginError;
use crate::properties::Properties;
use crate::tls::Peer;

const JWT_ASSERTION: &str = "urn:ietf:params:oauth:client-assertion-type:jwt-bearer";
const CLIENT_ID: &str = "sasl.oauthbearer.client.credentials.client.id";
const CLIENT_SECRET: &str = "sasl.oauthbearer.client.credentials.client.secret";
const ASSERTION_FILE: &str = "sasl.oauthbearer.assertion.file";
/// The error codes of RFC 6749 and RFC 8707. Other text from the endpoint is not shown.
const ERROR_CODES: [&str; 8] = [
    "access_denied",
    "invalid_client",
    "invalid_grant",
    "invalid_request",
    "invalid_scope",
    "invalid_target",
    "unauthorized_client",
    "unsupported_grant_type",
];

/// A whole request for a token, named after the grant that it presents.
#[derive(Default)]
struct Grant {
    /// The client's `id:secret`, for HTTP Basic authentication.
    basic: Option<String>,
    /// `basic` without percent-encoding. Strimzi's versions disagree about the encoding, so both forms are tried. It is
    /// `None` for other clients, and if the two forms are equal.
    raw_basic: Option<String>,
    /// Whether the endpoint last accepted `raw_basic`, which is then tried first. Starting each request with the wrong
    /// form could lock the client out.
    prefers_raw: AtomicBool,
    /// Encoded `name=value` pairs.
    fields: Vec<String>,
    /// Fields whose values are read for each request, because their files may be rotated.
    stored_fields: Vec<(&'static str, Stored)>,
}

/// Returns a function that fetches a token from `url`. `key` is the setting that holds the URL. With `is_jwt_bearer`,
/// the assertion is the grant itself, and does not only authenticate the client.
pub(super) fn from_endpoint(
    settings: &mut Settings<'_>,
    key: &str,
    url: &str,
    is_jwt_bearer: bool,
    timeout: Duration,
) -> Result<Fetch<String>, String> {
    let grant = match settings.handler {
        Handler::Strimzi => Grant::as_strimzi(settings)?,
        _ => Grant::as_kafka(settings, is_jwt_bearer)?,
    };
    let (mut tls, truststore) = tls_settings(settings);
    // Like curl, accept a certificate chain that does not end in a self-signed CA.
    let peer = Peer { name: "the token endpoint", truststore, needs_root: false };
    // librdkafka calls the endpoint with curl. Java ignores the environment's proxy.
    let uses_proxy = settings.file.is_librdkafka;
    let server =
        Server::new(url, &mut tls, peer, timeout, uses_proxy).map_err(|error| format!("{key}: {error}"))?;
    Ok(Box::new(move |cancel| grant.request(&server, cancel)))
}

/// Returns the endpoint's TLS settings, renamed to the `ssl.*` keys that [`Tls`](crate::tls::Tls) reads. Also returns
/// the name of the setting for the endpoint's truststore, for messages.
///
/// As in every other client, the brokers' truststore does not apply to the endpoint.
fn tls_settings(settings: &mut Settings<'_>) -> (Properties, &'static str) {
    let with_ssl_prefix = |(name, value): (String, String)| (format!("ssl.{name}"), value);
    if settings.handler == Handler::Strimzi {
        let names = [
            "truststore.location",
            "truststore.certificates",
            "truststore.password",
            "truststore.type",
            "endpoint.identification.algorithm",
        ];
        let read = |name: &str| Some((name.to_owned(), settings.strimzi_raw(&format!("oauth.ssl.{name}"))?));
        let tls = names.into_iter().filter_map(read).map(with_ssl_prefix).collect();
        return (tls, "oauth.ssl.truststore.location in sasl.jaas.config");
    }

    if settings.file.is_librdkafka {
        let tls = settings.file.take_prefixed("https.").into_iter().map(with_ssl_prefix).collect();
        return (tls, "https.ca.location");
    }

    // Discard this option, because Kafka's handler always checks the host name.
    settings.jaas.take("ssl.endpoint.identification.algorithm");
    let tls = settings.jaas.take_prefixed("ssl.").into_iter().map(with_ssl_prefix).collect();
    (tls, "ssl.truststore.location in sasl.jaas.config")
}

impl Grant {
    /// The request that Kafka's handler or librdkafka would send. Kafka's settings take precedence over librdkafka's
    /// shorter keys, and both over the older JAAS options.
    fn as_kafka(settings: &mut Settings<'_>, is_jwt_bearer: bool) -> Result<Self, String> {
        let Settings { file, jaas, .. } = settings;
        let id = file.take(CLIENT_ID).or(file.take("sasl.oauthbearer.client.id")).or(jaas.take("clientId"));
        let secret = file.take(CLIENT_SECRET).or(file.take("sasl.oauthbearer.client.secret"));
        let secret = secret.or(jaas.take("clientSecret"));
        let scope = file.take("sasl.oauthbearer.scope").or(jaas.take("scope"));
        let encodes = file.take_choice("sasl.oauthbearer.header.urlencode", &["false", "true"])? == "true";
        let assertion = file.take(ASSERTION_FILE).map(|path| Stored::File { key: ASSERTION_FILE, path });
        if assertion.is_none() {
            // Without a file, Kafka's handler would sign an assertion itself if the grant is a JWT bearer grant or an
            // issuer claim is set.
            let must_sign = is_jwt_bearer || file.take("sasl.oauthbearer.assertion.claim.iss").is_some();
            if must_sign {
                return Err(format!(
                    "redrive does not sign assertions; set {ASSERTION_FILE}, or pass --token-command with a command that \
                     prints the token"
                ));
            }
        }

        let mut grant = Self::default();
        match (assertion, id, secret) {
            (Some(assertion), ..) if is_jwt_bearer => {
                grant.add("grant_type", Some("urn:ietf:params:oauth:grant-type:jwt-bearer"));
                grant.stored_fields.push(("assertion", assertion));
                grant.add("scope", scope.as_deref());
            }
            (Some(assertion), id, _) => {
                grant.add("grant_type", Some("client_credentials"));
                grant.add_client_assertion(id.as_deref(), assertion, JWT_ASSERTION);
                grant.add("scope", scope.as_deref());
            }
            (None, Some(id), Some(secret)) => {
                // Without `header.urlencode`, even the scope is sent as it is written, so users encode it themselves.
                let encode = |text: String| if encodes { percent_encode(&text) } else { text };
                grant.basic = Some(format!("{}:{}", encode(id), encode(secret)));
                grant.add("grant_type", Some("client_credentials"));
                if let Some(scope) = scope {
                    grant.fields.push(format!("scope={}", encode(scope)));
                }
            }
            _ if file.is_librdkafka => {
                return Err("set sasl.oauthbearer.client.id and sasl.oauthbearer.client.secret".to_owned());
            }
            _ => {
                return Err(format!(
                    "set {CLIENT_ID} and {CLIENT_SECRET}, or clientId and clientSecret in sasl.jaas.config; a JAAS \
                     file in KAFKA_OPTS is not read"
                ));
            }
        }
        Ok(grant)
    }

    /// The request that Strimzi's handler would send. It uses the first that is set of: a refresh token, a user's
    /// password, a client secret and a client assertion.
    fn as_strimzi(settings: &mut Settings<'_>) -> Result<Self, String> {
        let id = settings.strimzi("oauth.client.id").ok_or("set oauth.client.id in sasl.jaas.config")?;
        let secret = settings.strimzi("oauth.client.secret");
        let username = settings.strimzi("oauth.password.grant.username");
        // Takes a secret that is either in a file or in the settings. The file wins.
        let mut stored = |inline_key, file_key| {
            let file = settings.strimzi(file_key).map(|path| Stored::File { key: file_key, path });
            file.or(settings.strimzi(inline_key).map(Stored::Inline))
        };
        let refresh_token = stored("oauth.refresh.token", "oauth.refresh.token.location");
        let assertion = stored("oauth.client.assertion", "oauth.client.assertion.location");

        let grant_type = settings.strimzi("oauth.client.credentials.grant.type");
        let grant_type = grant_type.as_deref().unwrap_or("client_credentials");

        let mut grant = Self::default();
        if let Some(secret) = &secret {
            grant.set_strimzi_basic(&id, secret);
        }
        if let Some(refresh_token) = refresh_token {
            grant.add("grant_type", Some("refresh_token"));
            grant.add("client_id", Some(&id));
            grant.stored_fields.push(("refresh_token", refresh_token));
        } else if let Some(username) = username {
            let password = settings.strimzi("oauth.password.grant.password");
            let password = password.ok_or("set oauth.password.grant.password in sasl.jaas.config")?;
            grant.set_strimzi_basic(&id, secret.as_deref().unwrap_or_default());
            grant.add("grant_type", Some("password"));
            grant.add("username", Some(&username));
            grant.add("password", Some(&password));
        } else if grant.basic.is_some() {
            grant.add("grant_type", Some(grant_type));
        } else if let Some(assertion) = assertion {
            let kind = settings.strimzi("oauth.client.assertion.type");
            grant.add("grant_type", Some(grant_type));
            grant.add_client_assertion(Some(&id), assertion, kind.as_deref().unwrap_or(JWT_ASSERTION));
        } else {
            return Err("set oauth.client.secret in sasl.jaas.config, or OAUTH_CLIENT_SECRET".to_owned());
        }
        grant.add("scope", settings.strimzi("oauth.scope").as_deref());
        grant.add("audience", settings.strimzi("oauth.audience").as_deref());
        Ok(grant)
    }

    /// Sets the client's credentials. Strimzi 0.18 percent-encodes both parts, as RFC 6749 requires. Older versions do
    /// not, and some endpoints rely on that.
    fn set_strimzi_basic(&mut self, id: &str, secret: &str) {
        let encoded = format!("{}:{}", percent_encode(id), percent_encode(secret));
        self.raw_basic = Some(format!("{id}:{secret}")).filter(|raw| *raw != encoded);
        self.basic = Some(encoded);
    }

    /// Adds a field to the form, if it has a value.
    fn add(&mut self, name: &str, value: Option<&str>) {
        if let Some(value) = value {
            self.fields.push(format!("{name}={}", percent_encode(value)));
        }
    }

    fn add_client_assertion(&mut self, id: Option<&str>, assertion: Stored, kind: &str) {
        self.add("client_id", id);
        self.add("client_assertion_type", Some(kind));
        self.stored_fields.push(("client_assertion", assertion));
    }

    fn request(&self, server: &Server, cancel: &Cancel) -> Result<Lease<String>, LoginError> {
        let mut fields = self.fields.clone();
        for (name, stored) in &self.stored_fields {
            fields.push(format!("{name}={}", percent_encode(&stored.read()?)));
        }
        let response = self.post(server, &fields.join("&"), cancel);
        let token = response.and_then(|response| token_in(&response));
        token.map_err(|error| error.map(|text| format!("token endpoint {}: {text}", server.route())))
    }

    /// Posts the form. If the endpoint rejects the client's credentials, tries their other encoding.
    fn post(&self, server: &Server, form: &str, cancel: &Cancel) -> Result<Response, LoginError> {
        let post = |is_raw: bool| {
            let basic = if is_raw { &self.raw_basic } else { &self.basic };
            let authorization = basic.as_ref().map(|pair| format!("Basic {}", STANDARD.encode(pair)));
            server.post_form(authorization.as_deref(), form, cancel)
        };

        let prefers_raw = self.prefers_raw.load(Relaxed);
        let response = post(prefers_raw)?;
        if self.raw_basic.is_none() || !may_reject_client(&response) {
            return Ok(response);
        }

        let response = post(!prefers_raw)?;
        if (200..300).contains(&response.status) {
            self.prefers_raw.store(!prefers_raw, Relaxed);
        }
        Ok(response)
    }
}

fn error_code(body: &[u8]) -> Option<&'static str> {
    let json = serde_json::from_slice::<Value>(body).unwrap_or_default();
    ERROR_CODES.into_iter().find(|code| json["error"] == *code)
}

/// Whether the endpoint may have rejected the client's credentials. Not every endpoint says `invalid_client` then.
fn may_reject_client(response: &Response) -> bool {
    let has_other_cause = matches!(
        error_code(&response.body),
        Some("invalid_grant" | "invalid_scope" | "invalid_target" | "unsupported_grant_type")
    );
    matches!(response.status, 400 | 401 | 403) && !has_other_cause
}

/// Returns the token in a response, or an error with the remedy for its status.
fn token_in(Response { status, body }: &Response) -> Result<Lease<String>, LoginError> {
    let code = error_code(body);
    // For example, "HTTP 401 (invalid_client)".
    let answer = match code {
        Some(code) => format!("HTTP {status} ({code})"),
        None => format!("HTTP {status}"),
    };
    let remedy = match (status, code) {
        (200..300, _) => match parse_response(body) {
            Some(token) => return Ok(token),
            None => "the response has no access_token, so check the URL",
        },
        (408 | 429 | 500.., _) => return Err(LoginError::Retriable(format!("{answer}; try again later"))),
        (407, _) => "check the user and password in the proxy's URL",
        (300..400, _) => "redirects are not followed, so set the final URL",
        (_, Some("invalid_scope" | "invalid_target")) => "check the scope and audience",
        (_, Some("invalid_grant")) => "check the refresh token, password or assertion",
        (400 | 401 | 403, _) => "check the client id and secret, and that the client may use this grant",
        _ => "check the URL",
    };
    Err(LoginError::Fatal(format!("{answer}; {remedy}")))
}
