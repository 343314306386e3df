//! The settings of a partition's log (Kafka's LogConfig).

use std::fmt;

use crate::format::batch::{Compression, TimestampType};

/// The codec in which the leader stores batches (`compression.type`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CompressionType {
    /// `producer`: with the codec that the producer chose.
    #[default]
    Producer,
    /// `uncompressed` or a codec name. Batches in another codec are recompressed.
    Target(Compression),
}

impl CompressionType {
    /// Kafka's name of the setting's value.
    pub fn name(self) -> &'static str {
        match self {
            Self::Producer => "producer",
            Self::Target(Compression::None) => "uncompressed",
            Self::Target(codec) => codec.name(),
        }
    }

    /// The setting with this name; `None` if there is none.
    pub fn from_name(name: &str) -> Option<Self> {
        let targets = Compression::ALL.map(Self::Target);
        std::iter::once(Self::Producer).chain(targets).find(|setting| setting.name() == name)
    }

    /// The codec in which a batch that arrived as `source` is stored.
    pub fn target(self, source: Compression) -> Compression {
        match self {
            Self::Producer => source,
            Self::Target(codec) => codec,
        }
    }
}

/// `cleanup.policy`. With neither flag, only segments below the log start offset are deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CleanupPolicy {
    /// `compact`: the newest record of each key stays, so every record needs a key.
    pub compact: bool,
    /// `delete`: old segments are deleted by age and size.
    pub delete: bool,
}

impl CleanupPolicy {
    /// `compact`
    pub const COMPACT: Self = Self { compact: true, delete: false };
    /// `delete`
    pub const DELETE: Self = Self { compact: false, delete: true };
    /// `compact,delete`
    pub const COMPACT_AND_DELETE: Self = Self { compact: true, delete: true };

    /// Parses Kafka's comma-separated list. Returns `None` for an unknown name.
    pub fn from_list(list: &str) -> Option<Self> {
        let mut policy = Self { compact: false, delete: false };
        for name in list.split(',').map(str::trim).filter(|name| !name.is_empty()) {
            match name {
                "compact" => policy.compact = true,
                "delete" => policy.delete = true,
                _ => return None,
            }
        }
        Some(policy)
    }
}

/// Settings of one partition's log. Fields have the names of Kafka's topic properties, with `_` for `.`; defaults are
/// Kafka's, except that retention is unlimited. [`check`](Self::check) checks whether values are in range.
#[derive(Clone, Debug, PartialEq)]
pub struct LogConfig {
    /// `segment.bytes`: maximum size of a segment and of one append, at least 14. (Since 4.1, Kafka needs
    /// `internal.segment.bytes` for less than 1 MiB.) Default 1 GiB. With another value, [`Logs`](crate::Logs#upkeep)
    /// compacts only by Kafka's rules.
    pub segment_bytes: u32,
    /// `segment.ms`: age in ms at which a segment is rolled, at least 1. Default 7 days.
    pub segment_ms: i64,
    /// `segment.jitter.ms`: maximum random amount subtracted from `segment.ms`. Default 0.
    pub segment_jitter_ms: i64,
    /// `segment.index.bytes`: maximum size of an index file, at least 4. Default 10 MiB.
    pub segment_index_bytes: u32,
    /// `index.interval.bytes`: bytes of a log between two index entries. Default 4096.
    pub index_interval_bytes: u32,
    /// `max.message.bytes`: maximum size of a batch that a leader accepts. Default 1,048,588.
    pub max_message_bytes: u32,
    /// `preallocate`: whether a new segment file is created at its full size. Default false.
    pub preallocate: bool,
    /// `cleanup.policy`. The default is `delete` for every topic, whereas a [`Store`](crate::Store) compacts
    /// `__consumer_offsets` and `__transaction_state`.
    pub cleanup_policy: CleanupPolicy,
    /// `retention.ms`: how long a segment is kept after its newest record, or −1 for no limit. The age comes from
    /// the records' timestamps. Default −1, whereas Kafka's is 7 days.
    pub retention_ms: i64,
    /// `retention.bytes`: the log size above which old segments are deleted, or negative for no limit. Default −1.
    pub retention_bytes: i64,
    /// `delete.retention.ms`: how long tombstones and markers are kept after the cleaner first sees them. Default 1
    /// day.
    pub delete_retention_ms: i64,
    /// `min.compaction.lag.ms`: minimum age of a record before it can be compacted. Default 0.
    pub min_compaction_lag_ms: i64,
    /// `max.compaction.lag.ms`: the age at which a record's segment is compacted regardless of the dirty ratio, at
    /// least 1. The active segment needs an append to roll first. Default 2^63 − 1.
    pub max_compaction_lag_ms: i64,
    /// `min.cleanable.dirty.ratio`: the fraction of the log, 0 to 1, that must be dirty before it is compacted.
    /// Default 0.5.
    pub min_cleanable_dirty_ratio: f64,
    /// `compression.type`. Default `producer`.
    pub compression_type: CompressionType,
    /// `compression.gzip.level`: 1 to 9, or −1 for the codec's default. Default −1.
    pub compression_gzip_level: i32,
    /// `compression.zstd.level`: −131072 to 22. Default 3.
    pub compression_zstd_level: i32,
    /// `message.timestamp.type`. Default CreateTime.
    pub message_timestamp_type: TimestampType,
    /// `message.timestamp.before.max.ms`: how far in the past a record's timestamp may be. Default 2^63 − 1.
    pub message_timestamp_before_max_ms: i64,
    /// `message.timestamp.after.max.ms`: how far in the future a record's timestamp may be. Default 1 hour.
    pub message_timestamp_after_max_ms: i64,
    /// `file.delete.delay.ms`: ms between the renaming of a file to `.deleted` and its removal. Default 60 000.
    /// At that default, [`Logs`](crate::Logs#upkeep) waits only for a deleted partition.
    pub file_delete_delay_ms: i64,
    /// `producer.id.expiration.ms` (a broker setting): idle time after which a producer expires, at least 1. Default
    /// 1 day.
    pub producer_id_expiration_ms: i64,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            segment_bytes: 1 << 30,
            segment_ms: 7 * 24 * 3_600_000,
            segment_jitter_ms: 0,
            segment_index_bytes: 10 << 20,
            index_interval_bytes: 4096,
            max_message_bytes: (1 << 20) + 12,
            preallocate: false,
            cleanup_policy: CleanupPolicy::DELETE,
            retention_ms: -1,
            retention_bytes: -1,
            delete_retention_ms: 24 * 3_600_000,
            min_compaction_lag_ms: 0,
            max_compaction_lag_ms: i64::MAX,
            min_cleanable_dirty_ratio: 0.5,
            compression_type: CompressionType::Producer,
            compression_gzip_level: -1,
            compression_zstd_level: 3,
            message_timestamp_type: TimestampType::CreateTime,
            message_timestamp_before_max_ms: i64::MAX,
            message_timestamp_after_max_ms: 3_600_000,
            file_delete_delay_ms: 60_000,
            producer_id_expiration_ms: 24 * 3_600_000,
        }
    }
}

/// A setting is out of its range, or the log does not let the caller change its settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    /// Kafka's name of the property, or `*` if no property can be changed.
    pub property: &'static str,
    /// The property's value. For `*`, the reason.
    pub value: String,
    /// The smallest valid value. Empty for `*`.
    pub least: String,
    /// The largest valid value. Empty for `*`.
    pub most: String,
}

impl ConfigError {
    const ALL_PROPERTIES: &str = "*";

    fn new(property: &'static str, value: impl ToString, least: impl ToString, most: impl ToString) -> Self {
        Self { property, value: value.to_string(), least: least.to_string(), most: most.to_string() }
    }

    /// No property can be changed, for the given reason.
    pub(super) fn of_all(reason: impl ToString) -> Self {
        Self::new(Self::ALL_PROPERTIES, reason, "", "")
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { property, value, least, most } = self;
        if *property == Self::ALL_PROPERTIES {
            return f.write_str(value);
        }
        write!(f, "{property} is {value}, which must be between {least} and {most}")
    }
}

impl std::error::Error for ConfigError {}

impl LogConfig {
    /// Checks that every setting is in Kafka's range.
    ///
    /// # Errors
    /// [`ConfigError`] for the first setting that is out of range.
    pub fn check(&self) -> Result<(), ConfigError> {
        const INT: i64 = i32::MAX as i64;
        const LONG: i64 = i64::MAX;
        let ranges = [
            ("segment.bytes", i64::from(self.segment_bytes), 14, INT),
            ("segment.ms", self.segment_ms, 1, LONG),
            ("segment.jitter.ms", self.segment_jitter_ms, 0, LONG),
            ("segment.index.bytes", i64::from(self.segment_index_bytes), 4, INT),
            ("index.interval.bytes", i64::from(self.index_interval_bytes), 0, INT),
            ("max.message.bytes", i64::from(self.max_message_bytes), 0, INT),
            ("retention.ms", self.retention_ms, -1, LONG),
            ("delete.retention.ms", self.delete_retention_ms, 0, LONG),
            ("max.compaction.lag.ms", self.max_compaction_lag_ms, 1, LONG),
            ("min.compaction.lag.ms", self.min_compaction_lag_ms, 0, self.max_compaction_lag_ms),
            ("compression.gzip.level", i64::from(self.compression_gzip_level), -1, 9),
            ("compression.zstd.level", i64::from(self.compression_zstd_level), -131_072, 22),
            ("message.timestamp.before.max.ms", self.message_timestamp_before_max_ms, 0, LONG),
            ("message.timestamp.after.max.ms", self.message_timestamp_after_max_ms, 0, LONG),
            ("file.delete.delay.ms", self.file_delete_delay_ms, 0, LONG),
            ("producer.id.expiration.ms", self.producer_id_expiration_ms, 1, INT),
        ];
        for (property, value, least, most) in ranges {
            // 0 is inside the range of gzip levels, but is not valid.
            let is_gzip_level_zero = property == "compression.gzip.level" && value == 0;
            if !(least..=most).contains(&value) || is_gzip_level_zero {
                return Err(ConfigError::new(property, value, least, most));
            }
        }

        let ratio = self.min_cleanable_dirty_ratio;
        if !(0.0..=1.0).contains(&ratio) {
            return Err(ConfigError::new("min.cleanable.dirty.ratio", ratio, 0, 1));
        }
        Ok(())
    }

    /// The level for recompressing with `codec`, or `None` for the codec's default.
    pub(crate) fn compression_level(&self, codec: Compression) -> Option<i32> {
        match codec {
            Compression::Gzip => Some(self.compression_gzip_level).filter(|level| *level >= 0),
            Compression::Zstd => Some(self.compression_zstd_level),
            Compression::None | Compression::Snappy | Compression::Lz4 => None,
        }
    }
}
