//! The login with IAM credentials, as `AWS_MSK_IAM` or as OAUTHBEARER.

use std::time::{Duration, Instant, SystemTime};

use regex_lite::Regex;

use super::credentials::{Credentials, Source};
use super::profile::{Profile, selected_name, variable};
use super::signature::{bearer_token, payload};
use crate::cancel::Cancel;
use crate::error::LoginError;
use crate::sasl::cache::Cache;
use crate::sasl::command::Command;
use crate::sasl::settings::Settings;
use crate::sasl::token::{Provider, bearer_message};

const REGION: &str =
    r"\b(eusc-)?[a-z]{2}(-gov|-iso[a-z]?)?-(central|east|west|(north|south)(east|west)?)-[0-9]+\b";

pub(in crate::sasl) struct Iam {
    credentials: Cache<Credentials>,
    is_bearer: bool,
    region_pattern: Regex,
    /// `awsProfileName`.
    profile: Option<String>,
}

impl Iam {
    pub(in crate::sasl) fn new(
        settings: &mut Settings<'_>,
        is_bearer: bool,
        command: Option<Command>,
    ) -> Result<Self, String> {
        let profile = settings.jaas.take("awsProfileName");
        let source = Source::new(&mut settings.jaas, profile.clone(), command)?;
        let before_spawn = settings.before_spawn;
        Ok(Self {
            credentials: Cache::new(
                "the AWS credentials",
                Box::new(move |cancel| source.fetch(before_spawn, cancel)),
            ),
            is_bearer,
            region_pattern: Regex::new(REGION).expect("a valid pattern"),
            profile,
        })
    }

    /// The region in the broker's name, or else the configured one.
    fn region(&self, host: &str) -> Result<String, LoginError> {
        let configured = || variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
        if let Some(region) = region_in(&self.region_pattern, host).or_else(configured) {
            return Ok(region);
        }
        for name in self.profile.iter().chain([&selected_name()]) {
            if let Some(region) = Profile::read(name)?.get("region") {
                return Ok(region.to_owned());
            }
        }
        Err(LoginError::Fatal("the broker's name has no AWS region; set AWS_REGION".to_owned()))
    }
}

/// Takes the last match, because the cluster's own name comes first and may look like a region.
fn region_in(pattern: &Regex, host: &str) -> Option<String> {
    pattern.find_iter(host).last().map(|region| region.as_str().to_owned())
}

impl Provider for Iam {
    fn message(&self, host: &str, cancel: &Cancel) -> Result<Vec<u8>, LoginError> {
        let credentials = self.credentials.get(cancel)?;
        let region = self.region(host)?;
        let now = SystemTime::now();
        let message = match self.is_bearer {
            true => bearer_token(&credentials, &region, now).map(|token| bearer_message(&token, &[])),
            false => payload(&credentials, host, &region, now).map(String::into_bytes),
        };
        message.ok_or_else(|| {
            LoginError::Fatal(
                "cannot sign for a name with control characters; check the broker's name and AWS_REGION"
                    .to_owned(),
            )
        })
    }

    fn renew_by(&self, time: Instant) {
        self.credentials.renew_by(time);
    }

    fn limit_unknown_lifetime(&self, session: Duration) {
        self.credentials.limit_unknown_lifetime(session);
    }

    fn remedy(&self) -> &str {
        "check that the AWS credentials are current and allow kafka-cluster:Connect, and check the region and this \
         machine's clock"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_region_is_the_last_one_in_the_host_name() {
        let pattern = Regex::new(REGION).unwrap();
        for (host, region) in [
            ("b-1.orders.a1b2c3.c2.kafka.eu-central-1.amazonaws.com", Some("eu-central-1")),
            ("b-1.copy-of-us-east-1.a1.c2.kafka.ap-southeast-2.amazonaws.com", Some("ap-southeast-2")),
            ("boot-a1.c3.kafka-serverless.us-gov-west-1.amazonaws.com", Some("us-gov-west-1")),
            ("b-2.a.b.c2.kafka.cn-northwest-1.amazonaws.com.cn", Some("cn-northwest-1")),
            ("kafka.my-env-1.example.com", None),
            ("127.0.0.1", None),
        ] {
            assert_eq!(region_in(&pattern, host).as_deref(), region, "{host}");
        }
    }
}
