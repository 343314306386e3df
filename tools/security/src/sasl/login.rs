//! Chooses a SASL mechanism from the settings, and runs the exchange that authenticates each connection.

use std::fmt::Display;
use std::io::{Read, Write};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::{SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest};
use parking_lot::Mutex;
use redrive_wire::Connection;
use sha2::{Sha256, Sha512};

use super::command::{BeforeSpawn, Command};
use super::oauth::Bearer;
use super::password::{Password, Scram};
use super::settings::{Handler, Settings};
use super::token::Provider;
use crate::cancel::Cancel;
use crate::error::{ExchangeError, LoginError};
use crate::properties::Properties;
use crate::socket::CANCEL_INTERVAL;

const MECHANISMS: [&str; 5] = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER", "AWS_MSK_IAM"];
/// Amazon MSK limits the logins per second. It rejects further logins with this text, but with the error code of a
/// wrong password.
const RATE_LIMIT_TEXT: &str = "Too many connects";
const RATE_LIMIT_PAUSE: Duration = Duration::from_secs(1);

/// A mechanism and its credentials, which all connections to a cluster share.
pub struct Sasl {
    mechanism: &'static str,
    credentials: LoginCredentials,
    /// Whether any login has succeeded. Later failures are then retriable, because a broker that is starting can reject
    /// valid credentials.
    has_succeeded: AtomicBool,
    /// No login starts before this time.
    paused_until: Mutex<Instant>,
}

enum LoginCredentials {
    Password(Password),
    /// A token or AWS credentials. They expire, so their provider fetches new ones in time.
    Renewable(Box<dyn Provider>),
}

/// The start of an exchange. It is prepared before connecting, because a token may take long to get.
pub struct Opening<'a>(Exchange<'a>);

enum Exchange<'a> {
    /// The only message of the client, in every mechanism but SCRAM.
    OneMessage(Vec<u8>),
    Scram(Scram<'a>),
}

impl Sasl {
    /// Takes the `sasl.*` settings. `command` replaces their source of tokens.
    ///
    /// `timeout` is the longest silence of a token endpoint.
    pub fn new(
        properties: &mut Properties,
        command: Option<Command>,
        timeout: Duration,
        before_spawn: BeforeSpawn,
    ) -> Result<Self, String> {
        let mechanism = mechanism(properties, command.is_some())?;
        let credentials = if matches!(mechanism, "OAUTHBEARER" | "AWS_MSK_IAM") {
            LoginCredentials::Renewable(new_provider(properties, mechanism, command, timeout, before_spawn)?)
        } else if command.is_some() {
            return Err(format!("--token-command needs sasl.mechanism=OAUTHBEARER, not {mechanism}"));
        } else {
            LoginCredentials::Password(Password::new(properties)?)
        };
        Ok(Self { mechanism, credentials, has_succeeded: false.into(), paused_until: Instant::now().into() })
    }

    /// Gets the credentials for a connection to `host`, and renews them if that is due.
    ///
    /// It first waits for up to a second if a broker has just limited the rate of logins.
    pub fn prepare(&self, host: &str, cancel: &Cancel) -> Result<Opening<'_>, LoginError> {
        let paused_until = *self.paused_until.lock();
        while Instant::now() < paused_until && !cancel.is_cancelled() {
            thread::sleep(CANCEL_INTERVAL);
        }

        let exchange = match &self.credentials {
            LoginCredentials::Password(password) if self.mechanism == "PLAIN" => {
                Exchange::OneMessage(password.plain_message())
            }
            LoginCredentials::Password(password) => {
                Exchange::Scram(Scram::new(password).map_err(|error| self.failed(error))?)
            }
            LoginCredentials::Renewable(provider) => match provider.message(host, cancel) {
                Ok(message) => Exchange::OneMessage(message),
                Err(LoginError::Fatal(reason)) => return Err(self.failed(reason)),
                Err(error) => return Err(error.map(|reason| self.failure_text(reason))),
            },
        };
        Ok(Opening(exchange))
    }

    /// Authenticates a new connection, and returns the session's lifetime if it is limited (KIP-368).
    pub fn authenticate(
        &self,
        connection: &mut Connection<impl Read + Write>,
        opening: Opening<'_>,
    ) -> Result<Option<Duration>, ExchangeError> {
        self.handshake(connection)?;
        let Opening(exchange) = opening;
        let last_response = match exchange {
            Exchange::OneMessage(message) => self.send_one_message(connection, message)?,
            Exchange::Scram(scram) => self.prove_password(connection, &scram)?,
        };
        self.has_succeeded.store(true, Relaxed);

        let lifetime_ms = last_response.session_lifetime_ms;
        let lifetime = (lifetime_ms > 0).then(|| Duration::from_millis(lifetime_ms.unsigned_abs()));
        if let (LoginCredentials::Renewable(provider), Some(lifetime)) = (&self.credentials, lifetime) {
            provider.limit_unknown_lifetime(lifetime);
        }
        Ok(lifetime)
    }

    /// Tells the broker the mechanism.
    fn handshake(&self, connection: &mut Connection<impl Read + Write>) -> Result<(), ExchangeError> {
        let request = SaslHandshakeRequest::default().with_mechanism(self.mechanism.into());
        // From version 1 on, the following messages are wrapped in SaslAuthenticate requests.
        let version = 1;
        let response = connection.call_at(&request, version)?;
        if response.error_code == 0 {
            return Ok(());
        }
        match &response.mechanisms[..] {
            [] => Err(self.failed("the listener does not use SASL; check security.protocol").into()),
            enabled => Err(self.failed(format!("set sasl.mechanism to one of {enabled:?}")).into()),
        }
    }

    fn send_one_message(
        &self,
        connection: &mut Connection<impl Read + Write>,
        message: Vec<u8>,
    ) -> Result<SaslAuthenticateResponse, ExchangeError> {
        let response = self.round_trip(connection, message)?;
        // A broker rejects a token with a challenge that describes the error, not with an error code (RFC 7628).
        if self.mechanism == "OAUTHBEARER" && !response.auth_bytes.is_empty() {
            // Acknowledge the rejection with the byte 1, because the broker logs the failure only after that. Its
            // answer has no further information.
            let _ = self.round_trip(connection, vec![1]);
            let lacks_scope = String::from_utf8_lossy(&response.auth_bytes).contains("insufficient_scope");
            let reason = match lacks_scope {
                true => "the broker needs a token with another scope",
                false => "the broker rejected the token",
            };
            return Err(self.rejected(reason).into());
        }
        Ok(response)
    }

    fn prove_password(
        &self,
        connection: &mut Connection<impl Read + Write>,
        scram: &Scram<'_>,
    ) -> Result<SaslAuthenticateResponse, ExchangeError> {
        let challenge = self.round_trip(connection, scram.first_message())?.auth_bytes;
        let proof = match self.mechanism {
            "SCRAM-SHA-256" => scram.prove::<Sha256>(&challenge),
            _ => scram.prove::<Sha512>(&challenge),
        };
        let proof = proof.map_err(|error| self.failed(error))?;
        let response = self.round_trip(connection, proof.message.clone().into_bytes())?;
        proof.verify_broker(&response.auth_bytes).map_err(|error| self.failed(error))?;
        Ok(response)
    }

    /// Sends one SASL message, and returns the response unless it is an error.
    fn round_trip(
        &self,
        connection: &mut Connection<impl Read + Write>,
        message: Vec<u8>,
    ) -> Result<SaslAuthenticateResponse, ExchangeError> {
        let response =
            connection.call(&SaslAuthenticateRequest::default().with_auth_bytes(message.into()))?;
        self.check_rate_limit(&response)?;
        let code = response.error_code;
        let Some(error) = ResponseError::try_from_code(code) else { return Ok(response) };
        // The broker's own message is not shown, because it may quote the credentials.
        Err(self.rejected(format!("error {code} ({error})")).into())
    }

    /// Pauses all logins, and fails, if the broker has limited their rate.
    fn check_rate_limit(&self, response: &SaslAuthenticateResponse) -> Result<(), LoginError> {
        let message = response.error_message.as_deref().unwrap_or_default();
        // With OAUTHBEARER, the reason may be in the challenge.
        let challenge = String::from_utf8_lossy(&response.auth_bytes);
        if !message.contains(RATE_LIMIT_TEXT) && !challenge.contains(RATE_LIMIT_TEXT) {
            return Ok(());
        }
        *self.paused_until.lock() = Instant::now() + RATE_LIMIT_PAUSE;
        let reason = format!("the broker limits the rate of logins ({RATE_LIMIT_TEXT}); try again later");
        Err(LoginError::Retriable(self.failure_text(reason)))
    }

    /// The error for credentials that the broker has rejected, with their remedy.
    fn rejected(&self, reason: impl Display) -> LoginError {
        let remedy = match &self.credentials {
            LoginCredentials::Password(password) => &password.remedy,
            LoginCredentials::Renewable(provider) => {
                // The credentials may have been revoked before their expiry, so the next login should fetch new ones.
                provider.renew_by(Instant::now());
                provider.remedy()
            }
        };
        self.failed(format!("{reason}; {remedy}"))
    }

    /// The error for a failed login. It is fatal unless an earlier login has succeeded.
    fn failed(&self, reason: impl Display) -> LoginError {
        let text = self.failure_text(reason);
        if self.has_succeeded.load(Relaxed) { LoginError::Retriable(text) } else { LoginError::Fatal(text) }
    }

    fn failure_text(&self, reason: impl Display) -> String {
        format!("{} authentication failed: {reason}", self.mechanism)
    }
}

/// Reads the mechanism from the settings. `has_command` says whether `--token-command` was passed.
fn mechanism(properties: &mut Properties, has_command: bool) -> Result<&'static str, String> {
    let key = if properties.is_librdkafka { "sasl.mechanisms" } else { "sasl.mechanism" };
    let librdkafka_name = properties.take("sasl.mechanisms");
    let name = properties.take("sasl.mechanism").or(librdkafka_name).map(|name| name.to_uppercase());
    let kerberos = |note: &str| {
        format!(
            "GSSAPI is not supported as {key}{note}: Kerberos needs the system's GSSAPI library, which redrive does \
             not link; use a listener with mutual TLS or one of {MECHANISMS:?}, or run on a broker's log directories"
        )
    };
    match name.as_deref() {
        None if has_command => Ok("OAUTHBEARER"),
        None => Err(kerberos(", and is its default")),
        Some("GSSAPI") => Err(kerberos("")),
        Some(name) => MECHANISMS
            .into_iter()
            .find(|known| *known == name)
            .ok_or_else(|| format!("this value is not supported as {key}; choose from {MECHANISMS:?}")),
    }
}

/// Chooses the provider of OAuth tokens or of AWS signatures, and takes its settings.
fn new_provider(
    properties: &mut Properties,
    mechanism: &str,
    command: Option<Command>,
    timeout: Duration,
    before_spawn: BeforeSpawn,
) -> Result<Box<dyn Provider>, String> {
    let mut settings = Settings::new(properties, command.is_some(), before_spawn)?;
    // AWS's login handler can also present its signature as an OAUTHBEARER token.
    let is_iam = mechanism == "AWS_MSK_IAM" || settings.handler == Handler::Aws;
    let provider: Box<dyn Provider> = if is_iam {
        iam(&mut settings, mechanism, command)?
    } else {
        Box::new(Bearer::new(&mut settings, command, timeout)?)
    };
    settings.file.unused_jaas = settings.jaas.into_keys().collect();
    Ok(provider)
}

#[cfg(feature = "msk-iam")]
fn iam(
    settings: &mut Settings<'_>,
    mechanism: &str,
    command: Option<Command>,
) -> Result<Box<dyn Provider>, String> {
    Ok(Box::new(super::aws::Iam::new(settings, mechanism == "OAUTHBEARER", command)?))
}

#[cfg(not(feature = "msk-iam"))]
fn iam(_: &mut Settings<'_>, _: &str, _: Option<Command>) -> Result<Box<dyn Provider>, String> {
    Err("this build cannot sign for MSK IAM; build redrive with the Cargo feature msk-iam".to_owned())
}
