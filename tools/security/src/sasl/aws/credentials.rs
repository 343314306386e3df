//! Gets AWS credentials from the environment, a profile or a command.
//!
//! AWS's own libraries also ask STS, SSO and the metadata addresses of instances and containers. This module makes no
//! such requests. Where one would be needed, its error gives the command that exports the credentials.
//!
//! `awsProfileName`, `awsRoleArn` and `awsAddDefaultProviders` are options in `sasl.jaas.config`.
//!
//! If the profile in `awsProfileName` does not exist, redrive warns and tries the keys in the environment, and then the
//! profile in `AWS_PROFILE` or `default`. If it has no usable keys, it warns and tries only the environment. With
//! `awsAddDefaultProviders="false"`, both are errors.

use serde_json::Value;

use super::profile::{Profile, selected_name, variable};
use crate::cancel::Cancel;
use crate::encoding::decode;
use crate::error::LoginError;
use crate::sasl::cache::Lease;
use crate::sasl::command::{BeforeSpawn, Command};
use crate::sasl::settings::Settings;
use crate::text::shell_word;

const ABSENT: &str = "is not in AWS's config or credentials file";

#[derive(Clone)]
pub(super) struct Credentials {
    pub(super) access_key_id: String,
    pub(super) secret_access_key: String,
    pub(super) session_token: Option<String>,
}

/// Where the credentials come from.
pub(super) enum CredentialSource {
    Command(Command),
    /// The profile in `awsProfileName`. If it disappears, no other identity takes its place.
    Profile(String),
    /// The environment, in place of the profile with this name, which has no keys that work without a request to AWS.
    ExportedFor(String),
    /// The environment, or else the profile that `AWS_PROFILE` selects.
    DefaultChain,
}

type Fetched = Result<Lease<Credentials>, LoginError>;

impl CredentialSource {
    /// Chooses the source in the order of AWS's login module. Warns where that order falls back to another identity.
    pub(super) fn new(
        settings: &mut Settings<'_>,
        profile: Option<String>,
        command: Option<Command>,
    ) -> Result<Self, String> {
        let Settings { file, jaas, .. } = settings;
        let role = jaas.take("awsRoleArn");
        let may_fall_back = jaas.take_choice("awsAddDefaultProviders", &["true", "false"])? == "true";

        if let Some(command) = command {
            return Ok(Self::Command(command));
        }
        if let Some(name) = &profile
            && has_local_credentials(name)
        {
            return Ok(Self::Profile(name.clone()));
        }
        if let Some(role) = role {
            let has_external_id = jaas.take("awsRoleExternalId").is_some();
            return Err(assume_role_advice(&role, has_external_id));
        }
        let Some(name) = profile else {
            if may_fall_back {
                return Ok(Self::DefaultChain);
            }
            return Err("awsAddDefaultProviders=false leaves no credentials; set awsProfileName".to_owned());
        };

        // The named profile has no credentials that can be used without a request to AWS.
        match Profile::read(&name) {
            Ok(found) if may_fall_back && found.is_empty() => {
                file.warnings.push(fallback_warning(ABSENT, "the default credentials"));
                Ok(Self::DefaultChain)
            }
            Ok(_) if may_fall_back => {
                file.warnings.push(fallback_warning("has no usable keys", "those in the environment"));
                Ok(Self::ExportedFor(name))
            }
            // The first fetch will report why the profile is unusable.
            _ => Ok(Self::Profile(name)),
        }
    }

    pub(super) fn fetch(&self, before_spawn: BeforeSpawn, cancel: &Cancel) -> Fetched {
        match self {
            Self::Command(command) => from_process(command, "--token-command", before_spawn, cancel),
            Self::Profile(name) => {
                let profile = Profile::read(name)?;
                if profile.is_empty() {
                    return Err(profile_not_found("awsProfileName"));
                }
                from_profile(&profile, before_spawn, cancel).unwrap_or_else(|| Err(profile_has_no_keys(name)))
            }
            Self::ExportedFor(name) => from_environment().unwrap_or_else(|| Err(no_keys_found(Some(name)))),
            Self::DefaultChain => {
                from_environment().unwrap_or_else(|| from_selected_profile(before_spawn, cancel))
            }
        }
    }
}

fn from_selected_profile(before_spawn: BeforeSpawn, cancel: &Cancel) -> Fetched {
    // AWS's Java library prefers a web identity to the profile, so using the profile would change the identity.
    if variable("AWS_WEB_IDENTITY_TOKEN_FILE").is_some() {
        return Err(no_keys_found(None));
    }

    let name = selected_name();
    let profile = Profile::read(&name)?;
    if profile.is_empty() && name != "default" {
        return Err(profile_not_found("AWS_PROFILE"));
    }
    from_profile(&profile, before_spawn, cancel).unwrap_or_else(|| Err(no_keys_found(None)))
}

/// Returns `None` if the environment has no keys.
fn from_environment() -> Option<Fetched> {
    let value = Credentials {
        access_key_id: variable("AWS_ACCESS_KEY_ID")?,
        secret_access_key: variable("AWS_SECRET_ACCESS_KEY")?,
        session_token: variable("AWS_SESSION_TOKEN"),
    };

    // `aws configure export-credentials` sets this variable. Ignore it without a session token: such keys are
    // permanent, so the variable must be left over from earlier keys.
    let expiry = variable("AWS_CREDENTIAL_EXPIRATION").filter(|_| value.session_token.is_some());
    Some(Ok(Lease { value, expires_ms: expiry.as_deref().and_then(parse_time) }))
}

/// Whether a profile has credentials that need no request to AWS.
fn has_local_credentials(name: &str) -> bool {
    Profile::read(name).is_ok_and(|profile| {
        !needs_request(&profile)
            && profile.get("credential_process").or(profile.get("aws_access_key_id")).is_some()
    })
}

/// Whether a profile's credentials need a request to AWS, because it has a role or a single sign-on. Any keys in it
/// only serve to make that request.
fn needs_request(profile: &Profile) -> bool {
    ["role_arn", "sso_account_id", "sso_role_name"].iter().any(|key| profile.get(key).is_some())
}

/// Returns `None` if the profile has no credentials that work without a request to AWS.
fn from_profile(profile: &Profile, before_spawn: BeforeSpawn, cancel: &Cancel) -> Option<Fetched> {
    if needs_request(profile) {
        return None;
    }
    if let Some(command) = profile.get("credential_process") {
        return Some(from_process(
            &Command::new(command.to_owned()),
            "credential_process",
            before_spawn,
            cancel,
        ));
    }

    let value = Credentials {
        access_key_id: profile.get("aws_access_key_id")?.to_owned(),
        secret_access_key: profile.get("aws_secret_access_key")?.to_owned(),
        session_token: profile.get("aws_session_token").map(str::to_owned),
    };
    Some(Ok(Lease { value, expires_ms: None }))
}

fn from_process(command: &Command, name: &str, before_spawn: BeforeSpawn, cancel: &Cancel) -> Fetched {
    parse_process_output(&command.output(name, before_spawn, cancel)?).ok_or_else(|| {
        LoginError::Fatal(format!(
            "for MSK IAM, {name} must print JSON with AccessKeyId and SecretAccessKey, and optionally SessionToken \
             and an RFC 3339 Expiration"
        ))
    })
}

pub(super) fn parse_process_output(output: &[u8]) -> Option<Lease<Credentials>> {
    let json: Value = serde_json::from_str(&decode(output)).ok()?;
    // `aws sts assume-role` prints the same fields inside an object.
    let json = json.get("Credentials").unwrap_or(&json);
    let field = |name: &str| json[name].as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    let value = Credentials {
        access_key_id: field("AccessKeyId")?,
        secret_access_key: field("SecretAccessKey")?,
        session_token: field("SessionToken"),
    };
    let expires_ms = match field("Expiration") {
        Some(time) => Some(parse_time(&time)?),
        None => None,
    };
    Some(Lease { value, expires_ms })
}

fn parse_time(text: &str) -> Option<i64> {
    text.parse::<jiff::Timestamp>().ok().map(jiff::Timestamp::as_millisecond)
}

fn fallback_warning(problem: &str, substitute: &str) -> String {
    format!(
        "the profile in awsProfileName {problem}; trying {substitute}, which may be another identity \
         (awsAddDefaultProviders=false forbids this)"
    )
}

fn profile_not_found(setting: &str) -> LoginError {
    LoginError::Fatal(format!("the profile in {setting} {ABSENT}; check its name"))
}

fn profile_has_no_keys(profile: &str) -> LoginError {
    let export = shell_word(&export_command(Some(profile)));
    LoginError::Fatal(format!(
        "the profile in awsProfileName has no usable keys; pass --token-command {export}"
    ))
}

fn export_command(profile: Option<&str>) -> String {
    let option = profile.map(|name| format!(" --profile {}", shell_word(name))).unwrap_or_default();
    format!("aws configure export-credentials{option}")
}

/// The error for missing keys. Its advice exports the keys of `profile`, or else those that AWS's CLI finds by default.
fn no_keys_found(profile: Option<&str>) -> LoginError {
    let export = export_command(profile);
    LoginError::Fatal(format!(
        "found no AWS keys in the environment or the profile, and redrive asks no metadata address, STS or SSO for them; \
         run eval \"$({export} --format env)\" first, or, to have them renewed, pass --token-command {}",
        shell_word(&export)
    ))
}

fn assume_role_advice(role: &str, has_external_id: bool) -> String {
    // Show the role only if it looks like an ARN. If its closing quotation mark is missing, it may include a secret.
    let is_arn = role.starts_with("arn:") && !role.contains(char::is_whitespace);
    let command = format!(
        "aws sts assume-role --role-arn {} --role-session-name redrive{} --output json",
        shell_word(if is_arn { role } else { "ARN" }),
        if has_external_id { " --external-id ID" } else { "" }
    );
    format!(
        "redrive does not call STS for the awsRoleArn in sasl.jaas.config; pass --token-command {}",
        shell_word(&command)
    )
}
