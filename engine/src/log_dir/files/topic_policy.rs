//! The settings with which [`Logs`](crate::Logs) removes a topic's records, as the settings file has them.

use std::fmt;

use crate::log::{CleanupPolicy, LogConfig};

/// The settings that decide which records of a topic are removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TopicPolicy {
    cleanup_policy: CleanupPolicy,
    retention_ms: i64,
    retention_bytes: i64,
    delete_retention_ms: i64,
    min_compaction_lag_ms: i64,
}

impl TopicPolicy {
    pub(crate) fn of(config: &LogConfig) -> Self {
        Self {
            cleanup_policy: config.cleanup_policy,
            retention_ms: config.retention_ms,
            retention_bytes: config.retention_bytes,
            delete_retention_ms: config.delete_retention_ms,
            min_compaction_lag_ms: config.min_compaction_lag_ms,
        }
    }

    /// Parses what `Display` writes.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut fields = text.split(' ');
        let mut next = |name: &str| fields.next()?.strip_prefix(name)?.strip_prefix('=');
        let policy = Self {
            cleanup_policy: CleanupPolicy::from_list(next("cleanup.policy")?)?,
            retention_ms: next("retention.ms")?.parse().ok()?,
            retention_bytes: next("retention.bytes")?.parse().ok()?,
            delete_retention_ms: next("delete.retention.ms")?.parse().ok()?,
            min_compaction_lag_ms: next("min.compaction.lag.ms")?.parse().ok()?,
        };
        fields.next().is_none().then_some(policy)
    }

    /// Whether this policy can remove a record that `other` keeps.
    pub(crate) fn removes_more_than(&self, other: &Self) -> bool {
        let deletes_more = self.limit(self.retention_ms) < other.limit(other.retention_ms)
            || self.limit(self.retention_bytes) < other.limit(other.retention_bytes);
        let compacts_more = !other.cleanup_policy.compact
            || self.delete_retention_ms < other.delete_retention_ms
            || self.min_compaction_lag_ms < other.min_compaction_lag_ms;
        deletes_more || (self.cleanup_policy.compact && compacts_more)
    }

    /// The value of a retention limit, or the largest number if the limit does not apply.
    fn limit(&self, value: i64) -> u64 {
        u64::try_from(value).ok().filter(|_| self.cleanup_policy.delete).unwrap_or(u64::MAX)
    }
}

impl fmt::Display for TopicPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cleanup_policy = match (self.cleanup_policy.compact, self.cleanup_policy.delete) {
            (true, true) => "compact,delete",
            (true, false) => "compact",
            (false, true) => "delete",
            (false, false) => "",
        };
        write!(
            f,
            "cleanup.policy={cleanup_policy} retention.ms={} retention.bytes={} delete.retention.ms={} \
             min.compaction.lag.ms={}",
            self.retention_ms, self.retention_bytes, self.delete_retention_ms, self.min_compaction_lag_ms
        )
    }
}
