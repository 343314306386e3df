//! SASL PLAIN and SCRAM.

use std::fmt::Display;
use std::io::{Read, Write};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use kafka_protocol::messages::{SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest};
use redrive_wire::Connection;
use rsasl::prelude::{Mechname, SASLClient, SASLConfig};

use super::error::ClusterError;
use super::jaas;
use super::properties::Properties;

const MECHANISMS: [&str; 3] = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"];
/// Kafka allows 4,096 to 16,384. Fewer would weaken the proof, and billions would take hours.
const SCRAM_ITERATIONS: std::ops::RangeInclusive<u32> = 4096..=1 << 18;

pub(super) struct Sasl {
    mechanism: &'static str,
    username: String,
    password: String,
    /// The advice for rejected credentials.
    remedy: String,
    /// A starting broker can reject valid credentials, so a failure after a success is retried.
    has_succeeded: AtomicBool,
}

impl Sasl {
    pub(super) fn new(properties: &mut Properties) -> Result<Self, String> {
        let librdkafka_name = properties.take("sasl.mechanisms");
        let name = properties
            .take("sasl.mechanism")
            .or(librdkafka_name)
            .unwrap_or_else(|| "GSSAPI".to_owned())
            .to_uppercase();
        let mechanism = MECHANISMS.into_iter().find(|known| *known == name).ok_or_else(|| {
            let shown = ["GSSAPI", "OAUTHBEARER", "AWS_MSK_IAM"].into_iter().find(|known| *known == name);
            format!(
                "{} is not supported as sasl.mechanism{}; choose from {MECHANISMS:?}",
                shown.unwrap_or("this value"),
                if properties.is_librdkafka { "s" } else { "" }
            )
        })?;
        properties.refuse(&[
            "sasl.client.callback.handler.class",
            "sasl.login.callback.handler.class",
            "sasl.login.class",
        ])?;
        let separate = ["sasl.username", "sasl.password"].map(|key| properties.take(key));
        let ([username, password], source) = match (properties.take("sasl.jaas.config"), separate) {
            (Some(config), _) => (jaas_credentials(&config)?, "sasl.jaas.config"),
            (None, [Some(username), Some(password)]) => {
                ([username, password], "sasl.username and sasl.password")
            }
            _ => {
                return Err("set sasl.jaas.config, or both sasl.username and sasl.password; a JAAS file in KAFKA_OPTS is not read".to_owned());
            }
        };
        let mut remedy = format!("check the username and password in {source}");
        if !(properties.is_librdkafka || username.is_ascii() && password.is_ascii()) {
            remedy +=
                "; as in Java, the file is read as ISO-8859-1, so write other characters as \\u escapes";
        }
        Ok(Self { mechanism, username, password, remedy, has_succeeded: false.into() })
    }

    /// Authenticates a new connection, and returns the session's lifetime if it is limited (KIP-368).
    pub(super) fn authenticate(
        &self,
        connection: &mut Connection<impl Read + Write>,
    ) -> Result<Option<Duration>, ClusterError> {
        self.handshake(connection)?;
        let mechanism = Mechname::parse(self.mechanism.as_bytes()).map_err(|error| self.failed(error))?;
        let mut session = SASLConfig::with_credentials(None, self.username.clone(), self.password.clone())
            .and_then(|config| SASLClient::new(config).start_suggested(&[mechanism]))
            .map_err(|error| self.failed(error))?;
        let mut response = None::<SaslAuthenticateResponse>;
        loop {
            let (challenge, mut message) = (response.as_ref().map(|last| &last.auth_bytes[..]), Vec::new());
            let state = session.step(challenge, &mut message).map_err(|error| self.failed(error))?;
            if state.has_sent_message() {
                response = Some(self.exchange(connection, message)?);
            }
            if state.is_finished() {
                self.has_succeeded.store(true, Relaxed);
                let lifetime_ms = response.map_or(0, |last| last.session_lifetime_ms);
                return Ok((lifetime_ms > 0).then(|| Duration::from_millis(lifetime_ms.unsigned_abs())));
            }
        }
    }

    fn handshake(&self, connection: &mut Connection<impl Read + Write>) -> Result<(), ClusterError> {
        let request = SaslHandshakeRequest::default().with_mechanism(self.mechanism.into());
        let response = connection.call_at(&request, 1)?;
        match &response.mechanisms[..] {
            _ if response.error_code == 0 => Ok(()),
            [] => Err(self.failed("the listener does not use SASL; check security.protocol")),
            enabled => Err(self.failed(format!("set sasl.mechanism to one of {enabled:?}"))),
        }
    }

    fn exchange(
        &self,
        connection: &mut Connection<impl Read + Write>,
        message: Vec<u8>,
    ) -> Result<SaslAuthenticateResponse, ClusterError> {
        let response =
            connection.call(&SaslAuthenticateRequest::default().with_auth_bytes(message.into()))?;
        // The broker's own message is not shown, because it may quote the credentials.
        ClusterError::check(response.error_code)
            .map_err(|error| self.failed(format!("{error}; {}", self.remedy)))?;
        let challenge = String::from_utf8_lossy(&response.auth_bytes);
        let mut iterations = challenge.split(',').filter_map(|field| field.strip_prefix("i=")?.parse().ok());
        match iterations.find(|count| !SCRAM_ITERATIONS.contains(count)) {
            Some(count) => {
                Err(self
                    .failed(format!("the broker asks for {count} iterations, outside {SCRAM_ITERATIONS:?}")))
            }
            None => Ok(response),
        }
    }

    fn failed(&self, reason: impl Display) -> ClusterError {
        let text = format!("{} authentication failed: {reason}", self.mechanism);
        if self.has_succeeded.load(Relaxed) {
            ClusterError::Retriable(text)
        } else {
            ClusterError::Fatal(text)
        }
    }
}

fn jaas_credentials(config: &str) -> Result<[String; 2], String> {
    let invalid = |cause: &str| {
        format!(
            "sasl.jaas.config {cause}; write it like LoginModule required username=\"…\" password=\"…\"; and end a continued line with a backslash"
        )
    };
    let mut options = jaas::options(config).map_err(invalid)?;
    if options.get("tokenauth").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return Err("tokenauth in sasl.jaas.config is not supported; use a user's own credentials".to_owned());
    }
    let mut option = |name| {
        options
            .remove(name)
            .filter(|value| !value.is_empty())
            .ok_or_else(|| invalid(&format!("has no {name}")))
    };
    Ok([option("username")?, option("password")?])
}
