//! Collects the settings of a login with a token, which are spread over the properties file, the JAAS entry and the
//! environment.

use std::env;

use super::command::BeforeSpawn;
use super::jaas;
use crate::properties::Properties;

const LOGIN_HANDLER: &str = "sasl.login.callback.handler.class";
const CLIENT_HANDLER: &str = "sasl.client.callback.handler.class";
const KAFKA_PACKAGE: &str = "org.apache.kafka.common.security.oauthbearer.";

/// The login callback handler that would read the settings in Java. Each handler has its own names for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Handler {
    /// Kafka's own handler, or librdkafka, which shares most of its keys.
    Kafka,
    Strimzi,
    Aws,
}

pub(super) struct Settings<'a> {
    pub(super) handler: Handler,
    pub(super) file: &'a mut Properties,
    /// The options in `sasl.jaas.config`.
    pub(super) jaas: Properties,
    pub(super) before_spawn: BeforeSpawn,
}

impl<'a> Settings<'a> {
    /// Finds the handler, and parses the JAAS entry. With `has_command`, unknown classes are ignored, because
    /// `--token-command` does their work.
    pub(super) fn new(
        file: &'a mut Properties,
        has_command: bool,
        before_spawn: BeforeSpawn,
    ) -> Result<Self, String> {
        // Kafka's own classes are the default, so they never override another handler that an earlier key has named.
        let mut handler = Handler::Kafka;
        for key in [CLIENT_HANDLER, LOGIN_HANDLER, "sasl.login.class"] {
            let Some(class) = file.take(key) else { continue };
            match known_handler(&class) {
                Some(Handler::Kafka) => {}
                Some(known) => handler = known,
                None if has_command => {}
                None => return Err(unknown_class(key)),
            }
        }

        let invalid = |cause: &str| {
            format!(
                "sasl.jaas.config {cause}; write it like LoginModule required name=\"…\"; and end a continued line with a backslash"
            )
        };
        let options = match file.take("sasl.jaas.config") {
            Some(config) => jaas::options(&config).map_err(invalid)?.into_iter().collect(),
            None => Properties::default(),
        };
        Ok(Self { handler, file, jaas: options, before_spawn })
    }

    /// Takes an option of Strimzi's handler. The environment overrides it: `OAUTH_CLIENT_ID` overrides
    /// `oauth.client.id`.
    pub(super) fn strimzi_raw(&mut self, key: &str) -> Option<String> {
        let option = self.jaas.take_raw(key);
        let variable = key.to_uppercase().replace(['.', '-'], "_");
        env::var(variable).or_else(|_| env::var(key)).ok().or(option)
    }

    /// Like [`strimzi_raw`](Self::strimzi_raw), but an empty option counts as unset.
    pub(super) fn strimzi(&mut self, key: &str) -> Option<String> {
        self.strimzi_raw(key).filter(|value| !value.is_empty())
    }
}

pub(super) fn unknown_class(key: &str) -> String {
    format!(
        "{key} names a Java class that redrive does not know; pass --token-command with a command that prints the token"
    )
}

/// Returns the name of a class without its package, if that is Kafka's OAuth package.
pub(super) fn kafka_class(class: &str) -> Option<&str> {
    class.strip_prefix(KAFKA_PACKAGE)
}

fn known_handler(class: &str) -> Option<Handler> {
    match kafka_class(class).unwrap_or(class) {
        // Before Kafka 3.4, the handler was in the package `secured`.
        "OAuthBearerLoginCallbackHandler"
        | "secured.OAuthBearerLoginCallbackHandler"
        | "internals.OAuthBearerSaslClientCallbackHandler"
        | "internals.OAuthBearerRefreshingLogin" => Some(Handler::Kafka),
        "io.strimzi.kafka.oauth.client.JaasClientOauthLoginCallbackHandler" => Some(Handler::Strimzi),
        "software.amazon.msk.auth.iam.IAMClientCallbackHandler"
        | "software.amazon.msk.auth.iam.IAMOAuthBearerLoginCallbackHandler" => Some(Handler::Aws),
        _ => None,
    }
}
