//! The login to Amazon MSK with IAM credentials, under the mechanism `AWS_MSK_IAM` or OAUTHBEARER. It finds the
//! broker's region, and signs one message for each connection.

use std::time::{Duration, Instant, SystemTime};

use regex_lite::Regex;

use super::credentials::{CredentialSource, Credentials};
use super::profile::{Profile, selected_name, variable};
use super::signature::{bearer_token, payload};
use crate::cancel::Cancel;
use crate::error::LoginError;
use crate::sasl::cache::Cache;
use crate::sasl::command::Command;
use crate::sasl::settings::Settings;
use crate::sasl::token::{Provider, bearer_message};

/// Matches the form of a region's name, such as `eu-central-1` or `us-gov-west-1`.
const REGION: &str =
    r"\b(eusc-)?[a-z]{2}(-gov|-iso[a-z]?)?-(central|east|west|(north|south)(east|west)?)-[0-9]+\b";
/// The regions that are recognised in a host name outside Amazon's domains, where a label such as `qa-east-1` need not
/// be a region.
const KNOWN_REGIONS: &str = "af-south-1 ap-east-1 ap-east-2 ap-northeast-1 ap-northeast-2 ap-northeast-3 ap-south-1 \
    ap-south-2 ap-southeast-1 ap-southeast-2 ap-southeast-3 ap-southeast-4 ap-southeast-5 ap-southeast-6 ap-southeast-7 \
    ca-central-1 ca-west-1 cn-north-1 cn-northwest-1 eu-central-1 eu-central-2 eu-isoe-west-1 eu-north-1 eu-south-1 \
    eu-south-2 eu-west-1 eu-west-2 eu-west-3 eusc-de-east-1 il-central-1 me-central-1 me-south-1 mx-central-1 sa-east-1 \
    us-east-1 us-east-2 us-gov-east-1 us-gov-west-1 us-iso-east-1 us-iso-west-1 us-isob-east-1 us-isob-west-1 \
    us-isof-east-1 us-isof-south-1 us-west-1 us-west-2";

pub(in crate::sasl) struct Iam {
    credentials: Cache<Credentials>,
    /// Whether the mechanism is OAUTHBEARER.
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
        let source = CredentialSource::new(settings, profile.clone(), command)?;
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

    /// The region in the broker's name, or else in the environment or a profile.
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

/// Finds the region in a host name. It takes the last match, because the cluster's own name comes first and may look
/// like a region.
fn region_in(pattern: &Regex, host: &str) -> Option<String> {
    let regions = pattern.find_iter(host).filter(|region| {
        let is_amazons = host[region.end()..].starts_with(".amazonaws.");
        is_amazons || KNOWN_REGIONS.split(' ').any(|known| known == region.as_str())
    });
    regions.last().map(|region| region.as_str().to_owned())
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
            ("b-1.kafka.qa-east-1.corp.test", None),
            ("b-1.eu-west-1.us-central-1.corp.test", Some("eu-west-1")),
            ("b-1.a.b.c2.kafka.eu-north-9.amazonaws.com", Some("eu-north-9")),
            ("127.0.0.1", None),
        ] {
            assert_eq!(region_in(&pattern, host).as_deref(), region, "{host}");
        }
    }
}
