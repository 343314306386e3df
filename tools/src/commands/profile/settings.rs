//! The settings of a live cluster that bear on the advice.

use std::time::Duration;

use crate::cluster::{Bootstrap, Client, Configs};
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::load_model::Loader;
use crate::output::console::{Console, Style};

/// The effective configuration. It is empty for a log directory, and where the ACLs deny it.
#[derive(Debug, Default)]
pub(super) struct Settings {
    /// Of the coordinator's topic.
    pub(super) topic: Configs,
    pub(super) brokers: Vec<Configs>,
}

impl Settings {
    /// Reads what the cluster allows, and warns about the rest.
    pub(super) fn read(client: &Client, of: Coordinator, console: &mut Console) -> Result<Self, Failure> {
        let (mut bootstrap, topology) = Bootstrap::connect(client, &[of])?;
        let mut warn = |what: &str, reason| {
            let text = format!(
                "cannot read the configuration of {what}: {reason}; some advice may already be applied"
            );
            console.say(Style::Warning, text);
        };
        let topic = bootstrap
            .topic_configs(of)
            .map_err(|reason| warn(of.choose("the topic", of.topic()), reason))
            .unwrap_or_default();
        let brokers = topology.broker_configs(client).into_values().collect::<Result<_, _>>();
        Ok(Self { topic, brokers: brokers.map_err(|reason| warn("the brokers", reason)).unwrap_or_default() })
    }

    /// A numeric setting of the topic.
    pub(super) fn topic(&self, name: &str) -> Option<f64> {
        self.topic.get(name)?.parse().ok()
    }

    /// The largest value of a numeric setting on any broker.
    pub(super) fn broker(&self, name: &str) -> Option<u64> {
        self.brokers.iter().filter_map(|configs| configs.get(name)?.parse().ok()).max()
    }

    pub(super) fn id_expiration(&self) -> Option<Duration> {
        self.broker("transactional.id.expiration.ms").map(Duration::from_millis)
    }

    /// The group loader of a live cluster. Kafka 4.0 removed ZooKeeper's settings, which 3.x lists even under KRaft.
    pub(super) fn group_loader(&self) -> Option<Loader> {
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
    pub(super) fn is_cleaner_off(&self) -> Option<bool> {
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
    pub(super) fn oversized_append(&self) -> Option<(u64, u64, &'static str)> {
        let segment = self.topic("segment.bytes")? as u64;
        let message = self.topic("max.message.bytes").map(|bytes| (bytes as u64, "max.message.bytes"));
        let fetch = self.broker("replica.fetch.max.bytes").map(|bytes| (bytes, "replica.fetch.max.bytes"));
        message.max(fetch).filter(|(bytes, _)| *bytes > segment).map(|(bytes, name)| (segment, bytes, name))
    }
}
