//! The retry policy of every live command.
//!
//! A transient error of a broker or token endpoint is retried until it has lasted for `--timeout`. A fatal one never is.
//! An absent topic is awaited only if the user has given a timeout, so that a mistyped name is reported at once.
//!
//! | error | every live command |
//! |---|---|
//! | transient: no connection, no leader, a retriable error code or -1, a quota, a failing token endpoint, a limit on logins | retries every 0.1 to 1 s until the error has lasted for `--timeout` (30 s) |
//! | an absent topic | exits with 3 at once, or waits for the topic if `--timeout` is given; a gate and an exporter always wait |
//! | final: a missing ACL, a rejected certificate or first login, an unsupported API | does not retry |

use std::time::{Duration, Instant};

use super::Client;
use crate::cluster::error::ClusterError;
use crate::failure::Failure;
use crate::output::console::{Console, Style};
use crate::output::text::duration;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// The defaults of Kafka's `retry.backoff.ms` and `retry.backoff.max.ms`.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// How long an error may last without a warning. A planned leader change takes less time than this.
const WARNING_DELAY: Duration = Duration::from_secs(2);

impl Client {
    /// How long an error may last.
    pub(crate) fn timeout(&self) -> Duration {
        self.retry_timeout.unwrap_or(DEFAULT_TIMEOUT)
    }

    /// How long a partition may fail before the user is told.
    pub(crate) fn warning_delay(&self) -> Duration {
        self.timeout().min(WARNING_DELAY)
    }

    /// Whether to retry a request that has been failing from the time `since` on.
    pub(crate) fn may_retry(&self, error: &ClusterError, since: Instant) -> bool {
        self.is_transient(error) && since.elapsed() < self.timeout() && !self.cancel.is_cancelled()
    }

    /// Sleeps before the next attempt. The pause grows with the time since the first failure.
    pub(crate) fn back_off(&self, since: Instant) {
        self.sleep((since.elapsed() / 4).clamp(BACKOFF_MIN, BACKOFF_MAX));
    }

    /// Extends the message of a transient error with the fact that the retries have timed out.
    pub(crate) fn timed_out(&self, text: &str) -> String {
        format!("{text}; gave up after {} (--timeout)", duration(self.timeout()))
    }

    /// Repeats a request until it succeeds, or may not be retried.
    pub(crate) fn retry<T>(
        &self,
        request: impl FnMut() -> Result<T, ClusterError>,
    ) -> Result<T, ClusterError> {
        self.retry_with(request, |error| tracing::info!(%error, "retrying"))
    }

    /// Like [`Self::retry`], and prints each new error at once. The first error of a command is often caused by a wrong
    /// setting, and the user should not have to wait for the timeout to see it.
    pub(crate) fn retry_and_warn<T>(
        &self,
        console: &mut Console,
        request: impl FnMut() -> Result<T, ClusterError>,
    ) -> Result<T, Failure> {
        let mut last = String::new();
        let result = self.retry_with(request, |error| {
            if error.to_string() != last {
                last = error.to_string();
                console.say(Style::Warning, format!("{last}; still retrying"));
            }
        });
        result.map_err(|error| if self.cancel.is_cancelled() { Failure::Interrupted } else { error.into() })
    }

    /// Like [`Self::retry`], for a request that the command can do without. It retries only for long enough to outlast
    /// a planned leader change.
    pub(crate) fn retry_briefly<T>(
        &self,
        mut request: impl FnMut() -> Result<T, ClusterError>,
    ) -> Result<T, ClusterError> {
        let since = Instant::now();
        loop {
            match request() {
                Err(error) if self.may_retry(&error, since) && since.elapsed() < WARNING_DELAY => {
                    self.back_off(since)
                }
                result => return result,
            }
        }
    }

    fn retry_with<T>(
        &self,
        mut request: impl FnMut() -> Result<T, ClusterError>,
        mut before_retry: impl FnMut(&ClusterError),
    ) -> Result<T, ClusterError> {
        let mut first_failure = None;
        loop {
            let error = match request() {
                Err(error) if self.is_transient(&error) && !self.cancel.is_cancelled() => error,
                result => return result,
            };
            let since = *first_failure.get_or_insert_with(Instant::now);
            if !self.may_retry(&error, since) {
                return Err(error.map(|text| self.timed_out(&text)));
            }
            before_retry(&error);
            self.back_off(since);
        }
    }

    fn is_transient(&self, error: &ClusterError) -> bool {
        match error {
            ClusterError::Retriable(_) => true,
            ClusterError::Absent(_) => self.retry_timeout.is_some(),
            ClusterError::Fatal(_) => false,
        }
    }
}
