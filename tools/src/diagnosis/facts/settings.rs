//! The effective settings of a topic and its brokers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use redrive::internals::ColdCollect;

use crate::cluster::Configs;
use crate::input::coordinator::Coordinator;
use crate::load_model::Loader;
use crate::output::text::{cut, duration};

pub(crate) const CLEANER_RATE: &str = "log.cleaner.io.max.bytes.per.second";
/// The default of `min.cleanable.dirty.ratio`.
pub(crate) const DIRTY_RATIO: f64 = 0.5;
/// The default of `transaction.state.log.segment.bytes` and `offsets.topic.segment.bytes`.
pub(crate) const SEGMENT_BYTES: u64 = 100 << 20;
const VALUE_CHARS_MAX: usize = 80;

/// The effective configuration, as far as the ACLs or a log directory show it.
///
/// A topic takes its defaults from each broker, so the settings of its replicas can differ. Each method says which
/// replica's value it returns.
#[derive(Debug, Default)]
pub(crate) struct Settings {
    /// The topic's settings on each broker, by node id if that is known.
    topic: BTreeMap<Option<i32>, Configs>,
    /// The brokers' own settings, by node id. Empty for a log directory.
    brokers: BTreeMap<i32, Configs>,
    /// The lowest value of [`CLEANER_RATE`] on any broker.
    pub(crate) cleaner_rate: Option<f64>,
    /// Whether the topic is known to leave its `cleanup.policy` to `server.properties`.
    pub(super) has_default_policy: bool,
}

impl Settings {
    pub(super) fn add_topic(&mut self, broker: Option<i32>, configs: Configs) {
        self.topic.entry(broker).or_default().extend(configs);
    }

    pub(super) fn add_broker(&mut self, broker: i32, configs: Configs) {
        self.add_cleaner_rate(configs.get(CLEANER_RATE).map(String::as_str));
        self.brokers.insert(broker, configs);
    }

    pub(super) fn add_cleaner_rate(&mut self, rate: Option<&str>) {
        let rate: Option<f64> = rate.and_then(|rate| rate.parse().ok());
        if let Some(rate) = rate {
            let lowest = self.cleaner_rate.map_or(rate, |lowest| lowest.min(rate));
            self.cleaner_rate = Some(lowest);
        }
    }

    /// The topic's `cleanup.policy` on each broker where it is known.
    pub(super) fn policies(&self) -> impl Iterator<Item = &str> {
        self.topic.values().filter_map(policy)
    }

    /// Whether `cleanup.policy` is known on any broker.
    pub(crate) fn has_policy(&self) -> bool {
        self.policies().next().is_some()
    }

    /// Whether `cleanup.policy` is known, and is `compact` on every broker.
    pub(super) fn is_only_compacted(&self) -> bool {
        !self.topic.is_empty() && self.topic.values().all(|configs| policy(configs) == Some("compact"))
    }

    /// The topic's `cleanup.policy`, if it is known to exclude compaction on any broker.
    pub(crate) fn policy_without_compaction(&self) -> Option<&str> {
        self.policies().find(|policy| !policy.contains("compact"))
    }

    /// The topic's `cleanup.policy`, safe for a terminal, if it lets retention delete records on any broker.
    pub(crate) fn policy_with_retention(&self) -> Option<String> {
        self.topic.values().find_map(|configs| {
            // Retention by size is off by default, whereas retention by time is on.
            let has_size_limit = number(configs, "retention.bytes").is_some_and(|bytes| bytes >= 0.0);
            let policy = policy(configs).filter(|policy| policy.contains("delete"))?;
            (may_expire_by_time(configs) || has_size_limit).then(|| cut(policy, VALUE_CHARS_MAX))
        })
    }

    /// Whether retention by time applies on any broker, or nothing shows that it does not.
    pub(crate) fn may_expire_by_time(&self) -> bool {
        self.topic.is_empty() || self.topic.values().any(may_expire_by_time)
    }

    /// The factor by which a broker's settings let its replica outgrow a compacted one. It is at least 2. It is
    /// infinite if the broker does not compact the topic, or waits longer to do so than another broker.
    pub(super) fn growth_on(&self, broker: Option<i32>) -> f64 {
        // A setting that is unknown on this broker is assumed not to delay compaction.
        let is_compacted =
            self.topic.get(&broker).and_then(policy).is_none_or(|policy| policy.contains("compact"));
        let waits_longer =
            self.topic_on(broker, "min.compaction.lag.ms") > self.topic_min("min.compaction.lag.ms");
        if !is_compacted || waits_longer {
            return f64::INFINITY;
        }

        // The cleaner waits until the share `ratio` of the log is new, so the compacted part is the share `1 - ratio`.
        // For example, with a ratio of 0.75 the log grows to 4 times its compacted size.
        let ratio = self
            .topic_on(broker, "min.cleanable.dirty.ratio")
            .or(self.topic_max("min.cleanable.dirty.ratio"));
        1.0 / (1.0 - ratio.unwrap_or(DIRTY_RATIO).clamp(DIRTY_RATIO, 1.0))
    }

    /// The settings under which a coordinator would behave differently after a leader change, as sentences.
    pub(crate) fn differences(&self, of: Coordinator) -> Vec<String> {
        // Each entry is a broker setting, and the words that complete "so a leader change can".
        let of_brokers: &[(&str, &str)] = match of {
            Coordinator::Transaction => &[
                ("transactional.id.expiration.ms", "expire ids"),
                ("transaction.max.timeout.ms", "lock out producers with a long timeout"),
            ],
            Coordinator::Group => &[("offsets.retention.minutes", "expire offsets")],
        };

        let mut sentences = Vec::new();
        for (name, effect) in of_brokers {
            sentences.extend(difference(self.brokers.iter(), name, effect));
        }
        let replicas = self.topic.iter().filter_map(|(broker, configs)| Some((broker.as_ref()?, configs)));
        sentences.extend(difference(
            replicas,
            "min.insync.replicas",
            &format!("stop writes to {}", of.topic()),
        ));
        sentences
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
        if let Some(ms) = self.topic_max("min.compaction.lag.ms").filter(|ms| *ms > 0.0) {
            let lag = duration(Duration::from_millis(ms as u64));
            delays.push(format!(
                "has min.compaction.lag.ms={ms}, so the cleaner leaves every record alone for {lag}"
            ));
        }
        if let Some(ratio) = self.topic_max("min.cleanable.dirty.ratio").filter(|ratio| *ratio > DIRTY_RATIO)
        {
            delays.push(format!(
                "has min.cleanable.dirty.ratio={ratio}, so the cleaner waits until that share of a log is new"
            ));
        }
        delays
    }

    /// The largest `segment.bytes` of a coordinator's topic on any broker.
    pub(crate) fn segment_bytes(&self) -> u64 {
        self.topic_max("segment.bytes").map_or(SEGMENT_BYTES, |bytes| bytes as u64)
    }

    /// A numeric setting of the topic on one broker.
    pub(crate) fn topic_on(&self, broker: Option<i32>, name: &str) -> Option<f64> {
        number(self.topic.get(&broker)?, name)
    }

    /// The largest value of a numeric setting of the topic on any broker.
    pub(crate) fn topic_max(&self, name: &str) -> Option<f64> {
        self.topic.values().filter_map(|configs| number(configs, name)).reduce(f64::max)
    }

    /// The smallest value of a numeric setting of the topic on any broker.
    pub(crate) fn topic_min(&self, name: &str) -> Option<f64> {
        self.topic.values().filter_map(|configs| number(configs, name)).reduce(f64::min)
    }

    /// The largest value of a numeric setting on any broker.
    pub(crate) fn broker_max(&self, name: &str) -> Option<u64> {
        self.brokers.values().filter_map(|configs| configs.get(name)?.parse().ok()).max()
    }

    pub(crate) fn id_expiration(&self) -> Option<Duration> {
        self.broker_max("transactional.id.expiration.ms").map(Duration::from_millis)
    }

    /// Which implementation loads the groups on a live cluster: that of Kafka 4 or of 3.x. The brokers' settings show
    /// the version, because 4.0 removed ZooKeeper's settings, which 3.x lists even under KRaft.
    pub(crate) fn group_loader(&self) -> Option<Loader> {
        let has = |configs: &Configs, name| configs.contains_key(name);
        let is_kafka4 = |configs| {
            has(configs, "group.coordinator.threads") && !has(configs, "zookeeper.session.timeout.ms")
        };
        if self.brokers.values().any(is_kafka4) {
            return Some(Loader::Group4);
        }
        self.brokers
            .values()
            .any(|configs| has(configs, "zookeeper.session.timeout.ms"))
            .then_some(Loader::Group3)
    }

    /// The brokers that are known to run no cleaner.
    pub(crate) fn brokers_without_cleaner(&self) -> BTreeSet<i32> {
        self.brokers_with("log.cleaner.enable", "false")
            .chain(self.brokers_with("log.cleaner.threads", "0"))
            .cold_collect()
    }

    /// The brokers that are known to have this value.
    pub(crate) fn brokers_with(&self, name: &str, value: &str) -> impl Iterator<Item = i32> {
        let has_value = move |configs: &Configs| configs.get(name).is_some_and(|found| found == value);
        self.brokers.iter().filter(move |(_, configs)| has_value(configs)).map(|(id, _)| *id)
    }

    /// If an append can be larger than a segment, returns the topic's `segment.bytes`, the size of the largest append,
    /// and the name of the setting that allows that size.
    ///
    /// Kafka refuses an append that is larger than a segment. The coordinator fills a batch of tombstones up to
    /// `max.message.bytes`, and a follower appends a whole fetch at once.
    pub(crate) fn oversized_append(&self) -> Option<(u64, u64, &'static str)> {
        let segment = self.topic_min("segment.bytes")? as u64;
        let message = self.topic_max("max.message.bytes").map(|bytes| (bytes as u64, "max.message.bytes"));
        let fetch =
            self.broker_max("replica.fetch.max.bytes").map(|bytes| (bytes, "replica.fetch.max.bytes"));
        let (append, setting) = message.max(fetch)?;
        (append > segment).then_some((segment, append, setting))
    }
}

fn number(configs: &Configs, name: &str) -> Option<f64> {
    configs.get(name)?.parse().ok()
}

fn policy(configs: &Configs) -> Option<&str> {
    configs.get("cleanup.policy").map(|policy| policy.trim())
}

/// Whether one replica's settings allow retention by time. A setting that is unknown is taken to allow it.
fn may_expire_by_time(configs: &Configs) -> bool {
    let may_delete = policy(configs).is_none_or(|policy| policy.contains("delete"));
    let may_have_time_limit = number(configs, "retention.ms").is_none_or(|ms| ms >= 0.0);
    may_delete && may_have_time_limit
}

/// Names the brokers with the lowest and the highest value of a setting, unless those are equal.
fn difference<'a>(
    brokers: impl Iterator<Item = (&'a i32, &'a Configs)>,
    name: &str,
    effect: &str,
) -> Option<String> {
    let values: Vec<_> =
        brokers.filter_map(|(id, configs)| Some((number(configs, name)? as i64, id))).collect();
    let (low, low_broker) = values.iter().min()?;
    let (high, high_broker) = values.iter().max()?;
    (low < high).then(|| {
        format!(
            "Broker {low_broker} has {name}={low} and broker {high_broker} has {high}, so a leader change can {effect}; give \
             them the same value."
        )
    })
}
