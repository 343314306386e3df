//! The OAUTHBEARER mechanism: chooses where its token comes from.
//!
//! The source is a command, a file, the settings themselves or a token endpoint. Kafka's login handler and Strimzi's
//! handler name these sources with different settings.
//!
//! Strimzi's client id and secret are percent-encoded. If the endpoint rejects them, they are sent again unencoded.

use std::time::{Duration, Instant};

use super::cache::{Cache, Fetch};
use super::command::{BeforeSpawn, Command};
#[cfg(feature = "oauth")]
use super::endpoint::from_endpoint;
use super::settings::{Handler, Settings, kafka_class, unknown_class};
use super::token::{self, Provider, Stored, bearer_message};
use crate::cancel::Cancel;
use crate::error::LoginError;

const KAFKA_URL: &str = "sasl.oauthbearer.token.endpoint.url";
const STRIMZI_URL: &str = "oauth.token.endpoint.uri";

pub(super) struct Bearer {
    tokens: Cache<String>,
    extensions: Vec<(String, String)>,
}

impl Bearer {
    pub(super) fn new(
        settings: &mut Settings<'_>,
        command: Option<Command>,
        timeout: Duration,
    ) -> Result<Self, String> {
        let extensions = extensions(settings)?;
        let fetch = match (command, settings.handler) {
            (Some(command), _) => from_command(command, settings.before_spawn),
            (None, Handler::Strimzi) => as_strimzi(settings, timeout)?,
            (None, _) => as_kafka(settings, timeout)?,
        };
        Ok(Self { tokens: Cache::new("the token", fetch), extensions })
    }
}

impl Provider for Bearer {
    fn message(&self, _host: &str, cancel: &Cancel) -> Result<Vec<u8>, LoginError> {
        Ok(bearer_message(&self.tokens.get(cancel)?, &self.extensions))
    }

    fn renew_by(&self, time: Instant) {
        self.tokens.renew_by(time);
    }

    fn limit_unknown_lifetime(&self, session: Duration) {
        self.tokens.limit_unknown_lifetime(session);
    }

    fn remedy(&self) -> &str {
        "check its issuer, audience and scope, and the SASL extensions; the broker's log has the reason"
    }
}

/// Chooses the source as Kafka's handler or librdkafka would.
fn as_kafka(settings: &mut Settings<'_>, timeout: Duration) -> Result<Fetch<String>, String> {
    const RETRIEVER: &str = "sasl.oauthbearer.jwt.retriever.class";
    let file = &mut *settings.file;
    let metadata_type = file.take("sasl.oauthbearer.metadata.authentication.type");
    if metadata_type.is_some_and(|kind| kind != "none") {
        return Err("sasl.oauthbearer.metadata.authentication.type is not supported, because redrive never \
                    contacts an instance metadata address; pass --token-command with a command that prints the token"
            .to_owned());
    }

    // librdkafka needs this setting to use the endpoint. Here the URL alone decides, so the setting is only validated.
    file.take_choice("sasl.oauthbearer.method", &["oidc", "default"])?;
    let grant = file.take_choice(
        "sasl.oauthbearer.grant.type",
        &["client_credentials", "urn:ietf:params:oauth:grant-type:jwt-bearer"],
    )?;
    // A retriever class, if one is set, overrides the grant type.
    let is_jwt_bearer = match file.take(RETRIEVER) {
        None => grant != "client_credentials",
        Some(class) => match kafka_class(&class) {
            Some("DefaultJwtRetriever" | "ClientCredentialsJwtRetriever" | "FileJwtRetriever") => false,
            Some("JwtBearerJwtRetriever") => true,
            _ => return Err(unknown_class(RETRIEVER)),
        },
    };

    let url = file.take(KAFKA_URL).ok_or_else(|| {
        format!(
            "set {KAFKA_URL}, or pass --token-command with a command that prints the token; Kafka's unsecured \
             tokens are not created"
        )
    })?;
    match url.strip_prefix("file:") {
        // As in Java, the host of a file URL is ignored.
        Some(path) => {
            let path = path.strip_prefix("//").map_or(path, |rest| rest.trim_start_matches(|c| c != '/'));
            Ok(from_stored(Stored::File { key: KAFKA_URL, path: path.to_owned() }, KAFKA_URL))
        }
        None => from_endpoint(settings, KAFKA_URL, &url, is_jwt_bearer, timeout),
    }
}

/// Chooses the source as Strimzi's handler would.
fn as_strimzi(settings: &mut Settings<'_>, timeout: Duration) -> Result<Fetch<String>, String> {
    const TOKEN: &str = "oauth.access.token";
    const LOCATION: &str = "oauth.access.token.location";
    if let Some(path) = settings.strimzi(LOCATION) {
        return Ok(from_stored(Stored::File { key: LOCATION, path }, LOCATION));
    }
    if let Some(token) = settings.strimzi(TOKEN) {
        return Ok(from_stored(Stored::Inline(token), TOKEN));
    }
    let url = settings.strimzi(STRIMZI_URL).ok_or_else(|| {
        format!("set {STRIMZI_URL} or {LOCATION} in sasl.jaas.config, or pass --token-command")
    })?;
    let is_jwt_bearer = false;
    from_endpoint(settings, STRIMZI_URL, &url, is_jwt_bearer, timeout)
}

#[cfg(not(feature = "oauth"))]
fn from_endpoint(
    _: &mut Settings<'_>,
    key: &str,
    _: &str,
    _: bool,
    _: Duration,
) -> Result<Fetch<String>, String> {
    Err(format!(
        "this build cannot call {key}; build redrive with the Cargo feature oauth, or pass --token-command"
    ))
}

fn from_command(command: Command, before_spawn: BeforeSpawn) -> Fetch<String> {
    Box::new(move |cancel| {
        token::parse(&command.output("--token-command", before_spawn, cancel)?).ok_or_else(|| {
            LoginError::Fatal("--token-command must print one token, or JSON with an access_token".to_owned())
        })
    })
}

fn from_stored(stored: Stored, key: &'static str) -> Fetch<String> {
    Box::new(move |_| {
        token::parse(stored.read()?.as_bytes()).ok_or_else(|| {
            LoginError::Fatal(format!(
                "{key} must give one token, or JSON with an access_token, in UTF-8 or UTF-16"
            ))
        })
    })
}

/// Reads the SASL extensions, and checks them by Kafka's rules.
fn extensions(settings: &mut Settings<'_>) -> Result<Vec<(String, String)>, String> {
    let prefix = if settings.handler == Handler::Strimzi { "oauth.sasl.extension." } else { "extension_" };
    let mut extensions = settings.jaas.take_prefixed(prefix);
    if let Some(list) = settings.file.take("sasl.oauthbearer.extensions") {
        for pair in list.split(',').map(str::trim).filter(|pair| !pair.is_empty()) {
            let (name, value) =
                pair.split_once('=').ok_or("write sasl.oauthbearer.extensions like name=value,name=value")?;
            extensions.push((name.to_owned(), value.to_owned()));
        }
    }

    let is_valid = |(name, value): &(String, String)| {
        let is_name =
            !name.is_empty() && name != "auth" && name.bytes().all(|byte| byte.is_ascii_alphabetic());
        is_name
            && !value.is_empty()
            && value.bytes().all(|byte| matches!(byte, b' '..=b'~' | b'\t' | b'\r' | b'\n'))
    };
    match extensions.iter().all(is_valid) {
        true => Ok(extensions),
        false => {
            Err("a SASL extension needs a name of letters, other than auth, and a value of printable ASCII"
                .to_owned())
        }
    }
}
