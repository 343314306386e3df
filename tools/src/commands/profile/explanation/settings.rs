//! The settings of a cluster that bear on the advice.

use std::time::Duration;

use redrive::inspect::Assignments;
use redrive::log_dir::LogDir;

use crate::cluster::{Bootstrap, Client, Configs};
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::load_model::Loader;
use crate::output::console::{Console, Style};
use crate::output::text::counted;

pub(crate) const CLEANER_RATE: &str = "log.cleaner.io.max.bytes.per.second";
/// The settings of a topic that can keep the cleaner away from it.
const COMPACTION_SETTINGS: [&str; 3] =
    ["cleanup.policy", "min.compaction.lag.ms", "min.cleanable.dirty.ratio"];

/// The effective configuration, as far as the ACLs or a log directory show it.
#[derive(Debug, Default)]
pub(crate) struct Settings {
    /// Of the coordinator's topic.
    pub(crate) topic: Configs,
    /// Empty for a log directory.
    pub(crate) brokers: Vec<Configs>,
    /// The lowest value of [`CLEANER_RATE`] on any broker.
    pub(crate) cleaner_rate: Option<f64>,
}

impl Settings {
    /// Reads what the cluster allows, and warns about the rest.
    pub(crate) fn read(client: &Client, of: Coordinator, console: &mut Console) -> Result<Self, Failure> {
        let (mut bootstrap, topology) = Bootstrap::connect(client, &[of], console)?;
        let topic =
            client.retry_and_warn(console, || bootstrap.ask_any(|broker| broker.topic_configs(of.topic())));
        let brokers = client.retry_and_warn(console, || topology.broker_configs(client).collect());
        if client.cancel.is_cancelled() {
            return Err(Failure::Interrupted);
        }
        let mut warn = |what: &str, reason| {
            let text = format!(
                "cannot read the configuration of {what}: {reason}; some advice may already be applied"
            );
            console.say(Style::Warning, text);
        };
        let topic =
            topic.map_err(|reason| warn(of.choose("the topic", of.topic()), reason)).unwrap_or_default();
        let brokers: Vec<Configs> = brokers.map_err(|reason| warn("the brokers", reason)).unwrap_or_default();
        let min_isr = topic.get("min.insync.replicas").and_then(|text| text.parse().ok()).unwrap_or(0);
        let below = topology.replicas.iter().filter(|replicas| replicas.is_below(min_isr)).count();
        if below > 0 {
            let text = format!(
                "writes fail in {} of {}, whose ISR is below min.insync.replicas={min_isr}; start the missing replicas",
                counted(below as u64, "partition"),
                of.topic()
            );
            console.say(Style::Warning, text);
        }
        let rates = brokers.iter().filter_map(|configs| configs.get(CLEANER_RATE)?.parse().ok());
        Ok(Self { topic, cleaner_rate: rates.reduce(f64::min), brokers })
    }

    /// Reads the dynamic settings that hold back compaction from the metadata logs, if the directories have any.
    pub(crate) fn from_metadata(dirs: &[LogDir], topic: &str) -> Self {
        let mut settings = Self::default();
        for dir in dirs {
            // The advice does without them, and `verify` reports a metadata log that cannot be read.
            let Ok(Some(metadata)) = Assignments::read(dir) else { continue };
            for name in COMPACTION_SETTINGS {
                let value = metadata.topic_setting(topic, name);
                settings.topic.extend(value.map(|value| (name.to_owned(), value.to_owned())));
            }
            let broker = dir.meta_properties().and_then(|meta| meta.node_id);
            let rate = broker.and_then(|broker| metadata.cleaner_setting(broker, CLEANER_RATE)?.parse().ok());
            settings.cleaner_rate = settings.cleaner_rate.into_iter().chain(rate).reduce(f64::min);
        }
        settings
    }

    /// The topic's `cleanup.policy`, if it is known to exclude compaction.
    pub(crate) fn policy_without_compaction(&self) -> Option<&str> {
        self.topic.get("cleanup.policy").map(String::as_str).filter(|policy| !policy.contains("compact"))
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
