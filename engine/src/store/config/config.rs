//! Parses and validates the properties of topics ([`TopicConfig`]) and of the store ([`Settings`]). Both use Kafka's
//! property names.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::num::NonZero;
use std::str::FromStr;
use std::sync::Arc;

use crate::compaction::LogCleanerConfig;
use crate::coordinator::{Leadership, StandbyConfig, TransactionCoordinatorConfig, TransactionVersion};
use crate::format::batch::TimestampType;
use crate::format::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::log::config::CompressionType;
use crate::log::core::Reclaim;
use crate::log::{CleanupPolicy, Log, LogConfig};
use crate::log_dir::DirectoryName;
use crate::log_dir::files::Uuid;
use crate::logs::core::may_compact_early;
use crate::replay::Checkpoints;
use crate::store::error::{Result, StoreError};
use crate::sys::machine::sync::OnceLock;

pub(crate) type Properties = BTreeMap<String, String>;

/// Partition numbers stay below this. With the longest topic name, a six-digit number would not fit in a file name.
const PARTITIONS_MAX: i32 = 100_000;
/// The default segment size of `__transaction_state`.
const STATE_SEGMENT_BYTES: u32 = 100 << 20;
/// The longest value of a property.
const VALUE_BYTES_MAX: usize = 64;
const UNKNOWN: &str = "unknown property; see docs/reference/store.md for the supported ones";

/// The settings of a topic. Defaults are Kafka's, except that `retention.ms` is unlimited, and that disk space is
/// given back sooner; see `docs/reference/compaction.md`.
///
/// ```
/// let config = redrive::TopicConfig::partitions(4).set("retention.ms", 86_400_000);
/// assert!(config.validate("clicks").is_ok());
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct TopicConfig {
    pub(crate) partitions: i32,
    pub(crate) id: Option<Uuid>,
    pub(crate) properties: Properties,
}

impl TopicConfig {
    /// A topic with 1 to 100,000 partitions that keeps every record.
    pub fn partitions(count: i32) -> Self {
        Self { partitions: count, id: None, properties: Properties::new() }
    }

    /// Keeps only the latest record of each key (`cleanup.policy=compact`).
    pub fn compacted(self) -> Self {
        self.set("cleanup.policy", "compact")
    }

    /// Sets the topic id, which is random by default. All replicas of a topic need the same one.
    pub fn id(mut self, id: Uuid) -> Self {
        self.id = Some(id);
        self
    }

    /// Removes the topic id, so that the [settings of one topic](crate::Topic::config) can create another.
    pub fn without_id(self) -> Self {
        Self { id: None, ..self }
    }

    /// Sets one of Kafka's topic properties; [`LogConfig`] lists them.
    pub fn set(mut self, property: &str, value: impl ToString) -> Self {
        self.properties.insert(property.to_owned(), value.to_string());
        self
    }

    /// Returns the properties that were set.
    pub fn properties(&self) -> &BTreeMap<String, String> {
        &self.properties
    }

    /// Checks that a topic called `name` can have these settings.
    ///
    /// # Errors
    /// [`StoreError::InvalidName`] or [`StoreError::InvalidConfig`].
    pub fn validate(&self, name: &str) -> Result<()> {
        self.log_config(name, &Settings::default()).map(drop)
    }

    /// Validates the topic's name and properties, and returns the settings for its logs.
    pub(crate) fn log_config(&self, name: &str, settings: &Settings) -> Result<LogConfig> {
        // A topic name is valid if it gives a valid name for a partition's directory.
        if DirectoryName::parse(&format!("{name}-0")).is_none() {
            let rule =
                "a topic name has 1 to 249 ASCII letters, digits, '.', '_' or '-', and is not '.' or '..'";
            return Err(StoreError::invalid_name(name, rule));
        }
        if name == "__cluster_metadata" {
            return Err(StoreError::invalid_name(
                name,
                "Kafka reserves it for its metadata log; choose another",
            ));
        }

        let invalid = |reason: String| StoreError::InvalidConfig(format!("topic {name}: {reason}"));
        if !(1..=PARTITIONS_MAX).contains(&self.partitions) {
            return Err(invalid(format!("{} partitions; use 1 to {PARTITIONS_MAX}", self.partitions)));
        }

        let is_state = name == TRANSACTION_STATE_TOPIC;
        let is_compacted = is_state || name == CONSUMER_OFFSETS_TOPIC;
        let cleanup_policy = if is_compacted { CleanupPolicy::COMPACT } else { CleanupPolicy::DELETE };
        let mut config = LogConfig { cleanup_policy, ..settings.unmanaged(name) };
        apply(&self.properties, |property, value| set_topic(&mut config, property, value))
            .map_err(invalid)?;

        config.check().map_err(|error| invalid(error.to_string()))?;
        if is_state && config.cleanup_policy.delete {
            return Err(invalid("retention would delete live ids; use cleanup.policy=compact".to_owned()));
        }
        Ok(config)
    }

    /// Chooses the ways in which a log frees disk space sooner than Kafka would.
    ///
    /// A property that the user has set keeps Kafka's meaning, so it turns off the shortcut that would override it.
    /// `may_be_copied` is whether a replica or a mirror may follow the log.
    pub(crate) fn reclaim(&self, log: &Log, settings: &Settings, may_be_copied: bool) -> Reclaim {
        let is_set = |property: &str| self.properties.contains_key(property);
        let is_state = log.topic_partition().topic == TRANSACTION_STATE_TOPIC;
        // Each of these settings says when compaction is to run.
        let sets_compaction_timing =
            ["segment.bytes", "segment.ms", "min.cleanable.dirty.ratio"].into_iter().any(is_set);
        let sets_state_segment_bytes = is_state && settings.state_segment_bytes.is_some();
        let has_own_schedule = sets_compaction_timing || sets_state_segment_bytes;

        Reclaim {
            ignores_zero_timestamp: false,
            compacts_dead_data: may_compact_early(&log.config()) && !has_own_schedule,
            drops_markers: !may_be_copied && !is_set("delete.retention.ms"),
            skips_delete_delay: !is_set("file.delete.delay.ms"),
        }
    }
}

fn set_topic(config: &mut LogConfig, property: &str, value: &str) -> Result<(), String> {
    match property {
        "segment.bytes" => config.segment_bytes = parse(value)?,
        "segment.ms" => config.segment_ms = parse(value)?,
        "segment.jitter.ms" => config.segment_jitter_ms = parse(value)?,
        "segment.index.bytes" => config.segment_index_bytes = parse(value)?,
        "index.interval.bytes" => config.index_interval_bytes = parse(value)?,
        "max.message.bytes" => config.max_message_bytes = parse(value)?,
        "preallocate" => config.preallocate = parse(value)?,
        "retention.ms" => config.retention_ms = parse(value)?,
        "retention.bytes" => config.retention_bytes = parse(value)?,
        "delete.retention.ms" => config.delete_retention_ms = parse(value)?,
        "min.compaction.lag.ms" => config.min_compaction_lag_ms = parse(value)?,
        "max.compaction.lag.ms" => config.max_compaction_lag_ms = parse(value)?,
        "min.cleanable.dirty.ratio" => config.min_cleanable_dirty_ratio = parse(value)?,
        "compression.gzip.level" => config.compression_gzip_level = parse(value)?,
        "compression.zstd.level" => config.compression_zstd_level = parse(value)?,
        "message.timestamp.before.max.ms" => config.message_timestamp_before_max_ms = parse(value)?,
        "message.timestamp.after.max.ms" => config.message_timestamp_after_max_ms = parse(value)?,
        "file.delete.delay.ms" => config.file_delete_delay_ms = parse(value)?,
        "cleanup.policy" => {
            config.cleanup_policy = CleanupPolicy::from_list(value).ok_or("use compact, delete or both")?;
        }
        "compression.type" => {
            config.compression_type = CompressionType::from_name(value)
                .ok_or("use producer, uncompressed, gzip, snappy, lz4 or zstd")?;
        }
        "message.timestamp.type" => {
            config.message_timestamp_type = match value {
                "CreateTime" => TimestampType::CreateTime,
                "LogAppendTime" => TimestampType::LogAppendTime,
                _ => return Err("use CreateTime or LogAppendTime".to_owned()),
            }
        }
        _ => return Err(UNKNOWN.to_owned()),
    }
    Ok(())
}

/// The parsed store properties. `set` shows which property gives each field. *State* means `__transaction_state`.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) state_partitions: Option<i32>,
    state_segment_bytes: Option<u32>,
    index_bytes: u32,
    producer_id_expiration_ms: i64,
    pub(crate) leadership: Leadership,
    pub(crate) coordinator: TransactionCoordinatorConfig,
    pub(crate) cleaner: LogCleanerConfig,
    /// The pause between the cleaner's checks for logs that consist mostly of superseded records.
    pub(crate) dead_data_interval_ms: u64,
    pub(crate) standby: StandbyConfig,
    pub(crate) retention_interval_ms: i64,
    pub(crate) checkpoint_interval_ms: i64,
    pub(crate) transaction_bytes_max: usize,
    pub(crate) journal_file_bytes: u64,
    pub(crate) recovery_threads: NonZero<usize>,
    pub(crate) sync_threads: NonZero<usize>,
    /// See [`cores`](Self::cores). Clones share it.
    cores: Arc<OnceLock<NonZero<usize>>>,
    /// `None` for a share of the default limit.
    pub(crate) open_files_max: Option<NonZero<usize>>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            state_partitions: None,
            state_segment_bytes: None,
            index_bytes: LogConfig::default().segment_index_bytes,
            producer_id_expiration_ms: LogConfig::default().producer_id_expiration_ms,
            leadership: Leadership::new(0),
            coordinator: TransactionCoordinatorConfig::default(),
            cleaner: LogCleanerConfig::default(),
            dead_data_interval_ms: 100,
            standby: StandbyConfig::default(),
            retention_interval_ms: 300_000,
            checkpoint_interval_ms: 5_000,
            open_files_max: None,
            transaction_bytes_max: 256 << 20,
            journal_file_bytes: 4 << 20,
            recovery_threads: const { NonZero::new(8).unwrap() },
            sync_threads: const { NonZero::new(8).unwrap() },
            cores: Arc::default(),
        }
    }
}

impl Settings {
    /// The cores available to the process. They are counted once, because that reads several files of its cgroup.
    pub(crate) fn cores(&self) -> NonZero<usize> {
        *self.cores.get_or_init(|| std::thread::available_parallelism().unwrap_or(NonZero::<usize>::MIN))
    }

    pub(crate) fn parse(properties: &Properties) -> Result<Self> {
        let mut settings = Self::default();
        apply(properties, |property, value| settings.set(property, value))
            .map_err(StoreError::InvalidConfig)?;

        // As in Kafka, the property is the total for all cleaner threads.
        let cleaner = &mut settings.cleaner;
        cleaner.cleaner.dedupe_buffer_bytes /= cleaner.threads.max(1);
        Ok(settings)
    }

    fn set(&mut self, property: &str, value: &str) -> Result<(), String> {
        let positive_int = || within(value, 1, i32::MAX);
        let positive_long = || within(value, 1, i64::MAX);
        // Check the range, and then parse the value again as a `NonZero`.
        let threads = || within(value, 1, 256).and_then(|_| parse(value));
        let Self { leadership, coordinator, cleaner, standby, .. } = self;

        match property {
            "transaction.state.log.num.partitions" => {
                self.state_partitions = Some(within(value, 1, PARTITIONS_MAX)?)
            }
            "transaction.state.log.segment.bytes" => {
                self.state_segment_bytes = Some(within(value, 1024, u32::MAX / 2)?)
            }
            "transaction.version" => {
                leadership.transaction_version =
                    TransactionVersion::from_level(parse(value)?).ok_or("use 0, 1 or 2")?;
            }
            "transaction.max.timeout.ms" => leadership.config.transaction_timeout_ms_max = positive_int()?,
            "transaction.two.phase.commit.enable" => {
                leadership.config.two_phase_commit_enable = parse(value)?
            }
            "transactional.id.expiration.ms" => {
                leadership.config.transactional_id_expiration_ms = positive_int()?
            }
            "transaction.abort.timed.out.transaction.cleanup.interval.ms" => {
                coordinator.abort_interval_ms = positive_long()?
            }
            "transaction.remove.expired.transaction.cleanup.interval.ms" => {
                coordinator.remove_interval_ms = positive_long()?
            }
            "request.timeout.ms" => {
                leadership.config.request_timeout_ms = positive_int()?;
                coordinator.markers.request_timeout_ms = positive_long()?;
            }
            "producer.id.expiration.ms" => self.producer_id_expiration_ms = positive_int()?.into(),
            "log.index.size.max.bytes" => self.index_bytes = within(value, 24, u32::MAX / 2)?,
            "log.cleaner.threads" => cleaner.threads = within(value, 0, 256)?,
            "log.cleaner.backoff.ms" => {
                cleaner.backoff_ms = positive_int()?.unsigned_abs().into();
                self.dead_data_interval_ms = cleaner.backoff_ms;
            }
            "log.cleaner.dedupe.buffer.size" => {
                cleaner.cleaner.dedupe_buffer_bytes = within(value, 1 << 16, 1 << 34)?
            }
            "log.cleaner.io.max.bytes.per.second" => {
                cleaner.io_max_bytes_per_second = within(value, 1.0, f64::INFINITY)?
            }
            "log.retention.check.interval.ms" => self.retention_interval_ms = positive_long()?,
            "log.flush.offset.checkpoint.interval.ms" => self.checkpoint_interval_ms = positive_long()?,
            "num.recovery.threads.per.data.dir" => self.recovery_threads = threads()?,
            "num.io.threads" => self.sync_threads = threads()?,
            "buffer.memory" => self.transaction_bytes_max = within(value, 1, usize::MAX)?,
            "redrive.checkpoint.enable" => {
                standby.checkpoints = if parse(value)? { Checkpoints::Auto } else { Checkpoints::Off }
            }
            "redrive.checkpoint.min.bytes" => standby.checkpoint_bytes_min = positive_long()?.unsigned_abs(),
            "redrive.checkpoint.io.max.bytes.per.second" => {
                standby.io_max_bytes_per_second = within(value, 1.0, f64::INFINITY)?
            }
            "redrive.journal.file.bytes" => self.journal_file_bytes = within(value, 1024, 256 << 20)?,
            "redrive.max.open.files" => self.open_files_max = Some(parse(value)?),
            "redrive.hold.max.ms" => coordinator.states.hold_ms_max = parse(value)?,
            _ => return Err(UNKNOWN.to_owned()),
        }
        Ok(())
    }

    pub(crate) fn has_checkpoints(&self) -> bool {
        self.standby.checkpoints != Checkpoints::Off
    }

    /// The log settings of a topic that has no stored cleanup policy. Its records are never compacted or deleted.
    pub(crate) fn unmanaged(&self, topic: &str) -> LogConfig {
        let mut config = LogConfig {
            cleanup_policy: CleanupPolicy { compact: false, delete: false },
            segment_index_bytes: self.index_bytes,
            producer_id_expiration_ms: self.producer_id_expiration_ms,
            ..LogConfig::default()
        };
        if topic == TRANSACTION_STATE_TOPIC {
            config.segment_bytes = self.state_segment_bytes.unwrap_or(STATE_SEGMENT_BYTES);
        }
        config
    }
}

/// Calls `set` for each property. An error names the property and its value.
fn apply(
    properties: &Properties,
    mut set: impl FnMut(&str, &str) -> Result<(), String>,
) -> Result<(), String> {
    for (property, value) in properties {
        let result = if value.len() > VALUE_BYTES_MAX || value.contains(char::is_control) {
            Err(format!("a value is one line of at most {VALUE_BYTES_MAX} bytes"))
        } else {
            set(property, value.trim())
        };
        result.map_err(|reason| format!("cannot set {property:?} to {value:?}: {reason}"))?;
    }
    Ok(())
}

fn parse<T: FromStr<Err: Display>>(value: &str) -> Result<T, String> {
    value.parse().map_err(|error: T::Err| error.to_string())
}

/// Parses a number from `min` to `max`, inclusive.
fn within<T: FromStr + PartialOrd + Display>(value: &str, min: T, max: T) -> Result<T, String> {
    let number = value.parse().ok().filter(|number| min <= *number && *number <= max);
    number.ok_or_else(|| format!("use a number from {min} to {max}"))
}
