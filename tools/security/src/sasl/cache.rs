//! Caches the credentials that all connections share, and renews them before they expire.
//!
//! All connections share one token. A connection is replaced once half of the session time that the broker has granted
//! is over. A new connection fetches a new token if half of the old token's lifetime is over, or if a broker has
//! rejected it. Files are then read again. The lifetime comes from `expires_in` and the JWT's `exp`; a token with
//! neither is reused for at most a minute.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::cancel::Cancel;
use crate::error::LoginError;
use crate::text::{now_ms, utc};

/// Credentials are given up this long before they expire, so that they do not expire in flight.
const EXPIRY_MARGIN: Duration = Duration::from_secs(1);
/// The shortest time between two fetches, however often the connections fail.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The time after which credentials that state no expiry are fetched again, when the next connection needs them.
const UNKNOWN_LIFETIME: Duration = Duration::from_secs(60);
/// Caps a lifetime, so that adding it to an `Instant` cannot overflow.
const LIFETIME_MAX: Duration = Duration::from_secs(365 * 86_400);

/// Credentials as their source returns them.
pub(super) struct Lease<T> {
    pub(super) value: T,
    /// Unix time in ms, if the source states it.
    pub(super) expires_ms: Option<i64>,
}

pub(super) type Fetch<T> = Box<dyn Fn(&Cancel) -> Result<Lease<T>, LoginError> + Send + Sync>;

pub(super) struct Cache<T> {
    /// The subject of messages, such as "the token".
    noun: &'static str,
    fetch: Fetch<T>,
    /// The credentials of the last successful fetch.
    current: Mutex<Option<Cached<T>>>,
    /// The last fetch, if it failed. This lock also lets only one thread fetch at a time. It is taken before `current`.
    failure: Mutex<Option<FailedFetch>>,
}

struct FailedFetch {
    error: LoginError,
    at: Instant,
}

#[derive(Clone)]
struct Cached<T> {
    value: T,
    fetched: Instant,
    renew_at: Instant,
    expires: Option<Instant>,
}

impl<T: Clone> Cache<T> {
    pub(super) fn new(noun: &'static str, fetch: Fetch<T>) -> Self {
        Self { noun, fetch, current: Mutex::default(), failure: Mutex::default() }
    }

    /// Returns the credentials. After half their lifetime it fetches new ones. If that fails, it returns the old ones
    /// until they expire.
    pub(super) fn get(&self, cancel: &Cancel) -> Result<T, LoginError> {
        self.get_at(&Instant::now, cancel)
    }

    /// Makes the next renewal due at `time` or earlier.
    pub(super) fn renew_by(&self, time: Instant) {
        if let Some(cached) = &mut *self.current.lock() {
            cached.renew_by(time);
        }
    }

    /// Shortens the lifetime of credentials that state no expiry, given the length of a session that a broker has
    /// granted. A session ends no later than its credentials expire, so its length is the only hint.
    pub(super) fn limit_unknown_lifetime(&self, session: Duration) {
        if let Some(cached) = self.current.lock().as_mut().filter(|cached| cached.expires.is_none()) {
            // The caller replaces a connection after half of its session, and needs new credentials then. Renewing
            // after a quarter of the session makes sure that it gets them.
            cached.renew_by(Instant::now() + session.min(LIFETIME_MAX) / 4);
        }
    }

    /// Like `get`, with the clock as a parameter, for tests.
    fn get_at(&self, now: &dyn Fn() -> Instant, cancel: &Cancel) -> Result<T, LoginError> {
        // Return the credentials if no renewal is due. If one is, take the lock that allows a fetch.
        let mut failure = match self.unexpired(now()) {
            Some(cached) if now() < cached.renew_at => return Ok(cached.value),
            // While one thread renews the credentials, the other threads use the old ones and do not wait.
            Some(cached) => match self.failure.try_lock() {
                Some(failure) => failure,
                None => return Ok(cached.value),
            },
            None => self.failure.lock(),
        };

        // Another thread may have fetched before this one got the lock.
        if let Some(cached) = self.unexpired(now()).filter(|cached| now() < cached.renew_at) {
            return Ok(cached.value);
        }

        match self.renew(&mut failure, now, cancel) {
            Ok(value) => Ok(value),
            // The old credentials can still be used until they expire.
            Err(error) => self.unexpired(now()).map(|cached| cached.value).ok_or(error),
        }
    }

    /// Fetches and stores new credentials. The caller has locked `failure`, which this updates with the outcome.
    fn renew(
        &self,
        failure: &mut Option<FailedFetch>,
        now: &dyn Fn() -> Instant,
        cancel: &Cancel,
    ) -> Result<T, LoginError> {
        // After a recent failure, repeat its error instead of asking the source again.
        if let Some(last) = &*failure
            && now() < last.at + FETCH_INTERVAL_MIN
        {
            return Err(last.error.clone());
        }

        match (self.fetch)(cancel).and_then(|lease| self.store(lease, now())) {
            Ok(value) => {
                *failure = None;
                Ok(value)
            }
            Err(error) => {
                tracing::warn!(%error, "cannot get {}", self.noun);
                *failure = Some(FailedFetch { error: error.clone(), at: now() });
                Err(error)
            }
        }
    }

    fn unexpired(&self, now: Instant) -> Option<Cached<T>> {
        self.current.lock().clone().filter(|cached| cached.expires.is_none_or(|expires| now < expires))
    }

    /// Stores fetched credentials, and schedules their renewal.
    fn store(&self, lease: Lease<T>, now: Instant) -> Result<T, LoginError> {
        let lifetime = match lease.expires_ms {
            Some(expires_ms) => Some(self.usable_time(expires_ms)?),
            None => None,
        };
        tracing::debug!(?lifetime, "got {}", self.noun);
        *self.current.lock() = Some(Cached {
            value: lease.value.clone(),
            fetched: now,
            renew_at: now + lifetime.map_or(UNKNOWN_LIFETIME, |time| time / 2).max(FETCH_INTERVAL_MIN),
            expires: lifetime.map(|lifetime| now + lifetime),
        });
        Ok(lease.value)
    }

    /// How much longer credentials with this expiry can be used. Fails if they have expired.
    fn usable_time(&self, expires_ms: i64) -> Result<Duration, LoginError> {
        let left = Duration::from_millis(expires_ms.saturating_sub(now_ms()).try_into().unwrap_or(0));
        left.min(LIFETIME_MAX).checked_sub(EXPIRY_MARGIN).ok_or_else(|| {
            LoginError::Fatal(format!(
                "{} expired at {} UTC; renew the source, or check this machine's clock",
                self.noun,
                utc(expires_ms.max(0))
            ))
        })
    }
}

impl<T> Cached<T> {
    /// Brings the renewal forward to `time`, but keeps the minimum interval after the last fetch.
    fn renew_by(&mut self, time: Instant) {
        self.renew_at = self.renew_at.min(time.max(self.fetched + FETCH_INTERVAL_MIN));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};

    use super::*;

    /// A source whose credentials are the number of the fetch, with a clock that the test sets.
    struct Fixture {
        cache: Cache<u32>,
        fetches: Arc<AtomicU32>,
        is_down: Arc<AtomicBool>,
        start: Instant,
    }

    impl Fixture {
        fn new(lifetime_ms: Option<i64>) -> Self {
            let fetches = Arc::new(AtomicU32::new(0));
            let is_down = Arc::new(AtomicBool::new(false));
            let counter = Arc::clone(&fetches);
            let switch = Arc::clone(&is_down);
            let fetch = move |_: &Cancel| {
                let value = counter.fetch_add(1, Relaxed) + 1;
                match switch.load(Relaxed) {
                    true => Err(LoginError::Retriable("down".to_owned())),
                    false => {
                        Ok(Lease { value, expires_ms: lifetime_ms.map(|ms| now_ms().saturating_add(ms)) })
                    }
                }
            };
            Self { cache: Cache::new("the token", Box::new(fetch)), fetches, is_down, start: Instant::now() }
        }

        fn at(&self, seconds: u64) -> Result<u32, String> {
            let now = self.start + Duration::from_secs(seconds);
            self.cache.get_at(&|| now, &Cancel::default()).map_err(|error| error.to_string())
        }
    }

    #[test]
    fn credentials_are_renewed_at_half_their_lifetime() {
        let fixture = Fixture::new(Some(3_600_000));
        assert_eq!([0, 1700, 1800, 1801].map(|seconds| fixture.at(seconds).unwrap()), [1, 1, 2, 2]);
    }

    #[test]
    fn a_failed_renewal_keeps_the_old_credentials_until_they_expire() {
        let fixture = Fixture::new(Some(3_600_000));
        assert_eq!(fixture.at(0), Ok(1));
        fixture.is_down.store(true, Relaxed);
        assert_eq!([2000, 2000, 2000, 3500].map(|seconds| fixture.at(seconds).unwrap()), [1; 4]);
        assert_eq!(fixture.fetches.load(Relaxed), 3, "calls in the same second share one attempt");
        assert_eq!(fixture.at(3600), Err("down".to_owned()));
        fixture.is_down.store(false, Relaxed);
        assert_eq!(fixture.at(3601), Ok(5));
    }

    #[test]
    fn a_rejection_brings_the_renewal_forward_but_not_into_the_same_second() {
        let fixture = Fixture::new(Some(i64::MAX));
        assert_eq!(fixture.at(0), Ok(1));
        fixture.cache.renew_by(fixture.start);
        assert_eq!([0, 1].map(|seconds| fixture.at(seconds).unwrap()), [1, 2]);
    }

    #[test]
    fn an_unknown_lifetime_is_a_minute_and_a_past_expiry_is_an_error() {
        let fixture = Fixture::new(None);
        assert_eq!([0, 59, 60].map(|seconds| fixture.at(seconds).unwrap()), [1, 1, 2]);
        for lifetime_ms in [-5000, i64::MIN] {
            assert!(Fixture::new(Some(lifetime_ms)).at(0).unwrap_err().starts_with("the token expired at "));
        }
    }
}
