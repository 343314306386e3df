//! The effective settings of a topic and its brokers.

use std::time::Duration;

use crate::cluster::Configs;
use crate::load_model::Loader;
use crate::output::text::{cut, duration};

pub(crate) const CLEANER_RATE: &str = "log.cleaner.io.max.bytes.per.second";
/// The default of `min.cleanable.dirty.ratio`.
pub(crate) const DIRTY_RATIO: f64 = 0.5;
/// The default of `transaction.state.log.segment.bytes` and `offsets.topic.segment.bytes`.
pub(crate) const SEGMENT_BYTES: u64 = 100 << 20;
const VALUE_CHARS_MAX: usize = 80;

/// The effective configuration, as far as the ACLs or a log directory show it.
#[derive(Debug, Default)]
pub(crate) struct Settings {
    pub(crate) topic: Configs,
    /// Empty for a log directory.
    pub(crate) brokers: Vec<Configs>,
    /// The lowest value of [`CLEANER_RATE`] on any broker.
    pub(crate) cleaner_rate: Option<f64>,
    /// Whether the topic is known to leave its `cleanup.policy` to `server.properties`.
    pub(super) has_default_policy: bool,
}

impl Settings {
    pub(super) fn of_cluster(topic: Configs, brokers: Vec<Configs>) -> Self {
        let rates = brokers.iter().filter_map(|configs| configs.get(CLEANER_RATE)?.parse().ok());
        Self { topic, cleaner_rate: rates.reduce(f64::min), brokers, has_default_policy: false }
    }

    /// The topic's `cleanup.policy`, if it is known.
    pub(crate) fn policy(&self) -> Option<&str> {
        self.topic.get("cleanup.policy").map(|policy| policy.trim())
    }

    /// The topic's `cleanup.policy`, if it is known to exclude compaction.
    pub(crate) fn policy_without_compaction(&self) -> Option<&str> {
        self.policy().filter(|policy| !policy.contains("compact"))
    }

    /// The topic's `cleanup.policy`, safe for a terminal, if it lets retention delete records.
    pub(crate) fn policy_with_retention(&self) -> Option<String> {
        // Unlike its time, the size of a topic is unlimited by default.
        let has_size_limit = self.topic("retention.bytes").is_some_and(|bytes| bytes >= 0.0);
        let policy = self.policy().filter(|policy| policy.contains("delete"))?;
        (self.may_expire_by_time() || has_size_limit).then(|| cut(policy, VALUE_CHARS_MAX))
    }

    /// Whether retention by time applies, or nothing shows that it does not.
    pub(crate) fn may_expire_by_time(&self) -> bool {
        self.policy().is_none_or(|policy| policy.contains("delete"))
            && self.topic("retention.ms").is_none_or(|ms| ms >= 0.0)
    }

    /// Says that the topic is not set to compact, as a clause that follows its name.
    pub(crate) fn lack_of_compaction(&self) -> Option<String> {
        if self.has_default_policy {
            let clause = "sets no cleanup.policy, so it is never compacted unless log.cleanup.policy in server.properties says so";
            return Some(clause.to_owned());
        }
        let policy = cut(self.policy_without_compaction()?, VALUE_CHARS_MAX);
        Some(format!("has cleanup.policy={policy}, so it is never compacted"))
    }

    /// The settings that make the cleaner wait longer than by default, as clauses that follow the topic's name.
    pub(crate) fn compaction_delays(&self) -> Vec<String> {
        let mut delays = Vec::new();
        if let Some(ms) = self.topic("min.compaction.lag.ms").filter(|ms| *ms > 0.0) {
            let lag = duration(Duration::from_millis(ms as u64));
            delays.push(format!(
                "has min.compaction.lag.ms={ms}, so the cleaner leaves every record alone for {lag}"
            ));
        }
        if let Some(ratio) = self.topic("min.cleanable.dirty.ratio").filter(|ratio| *ratio > DIRTY_RATIO) {
            delays.push(format!(
                "has min.cleanable.dirty.ratio={ratio}, so the cleaner waits until that share of a log is new"
            ));
        }
        delays
    }

    /// The `segment.bytes` of a coordinator's topic.
    pub(crate) fn segment_bytes(&self) -> u64 {
        self.topic("segment.bytes").map_or(SEGMENT_BYTES, |bytes| bytes as u64)
    }

    /// A numeric setting of the topic.
    pub(crate) fn topic(&self, name: &str) -> Option<f64> {
        self.topic.get(name)?.parse().ok()
    }

    /// The largest value of a numeric setting on any broker.
    pub(crate) fn broker(&self, name: &str) -> Option<u64> {
        self.brokers.iter().filter_map(|configs| configs.get(name)?.parse().ok()).max()
    }

    pub(crate) fn id_expiration(&self) -> Option<Duration> {
        self.broker("transactional.id.expiration.ms").map(Duration::from_millis)
    }

    /// The group loader of a live cluster. Kafka 4.0 removed ZooKeeper's settings, which 3.x lists even under KRaft.
    pub(crate) fn group_loader(&self) -> Option<Loader> {
        let has = |configs: &Configs, name| configs.contains_key(name);
        let is_kafka4 = |configs| {
            has(configs, "group.coordinator.threads") && !has(configs, "zookeeper.session.timeout.ms")
        };
        if self.brokers.iter().any(is_kafka4) {
            return Some(Loader::Group4);
        }
        self.brokers
            .iter()
            .any(|configs| has(configs, "zookeeper.session.timeout.ms"))
            .then_some(Loader::Group3)
    }

    /// Whether any broker runs no cleaner. `None` if that is unknown.
    pub(crate) fn is_cleaner_off(&self) -> Option<bool> {
        let is_off = |configs: &Configs| {
            let has = |name: &str, value: &str| configs.get(name).is_some_and(|found| found == value);
            has("log.cleaner.enable", "false") || has("log.cleaner.threads", "0")
        };
        (!self.brokers.is_empty()).then(|| self.brokers.iter().any(is_off))
    }

    /// The topic's `segment.bytes` and the largest append, with the setting that allows it, if the segment is smaller.
    ///
    /// Kafka refuses an append that is larger than a segment. The coordinator fills a batch of tombstones up to
    /// `max.message.bytes`, and a follower appends a whole fetch at once.
    pub(crate) fn oversized_append(&self) -> Option<(u64, u64, &'static str)> {
        let segment = self.topic("segment.bytes")? as u64;
        let message = self.topic("max.message.bytes").map(|bytes| (bytes as u64, "max.message.bytes"));
        let fetch = self.broker("replica.fetch.max.bytes").map(|bytes| (bytes, "replica.fetch.max.bytes"));
        message.max(fetch).filter(|(bytes, _)| *bytes > segment).map(|(bytes, name)| (segment, bytes, name))
    }
}
