//! Validation of log settings.

use redrive::log::LogConfig;
use redrive::log::config::{CompressionType, ConfigError};

#[test]
fn a_setting_out_of_range_is_reported_by_its_property_name() {
    LogConfig::default().check().expect("Kafka's defaults are in range");

    let faults = [
        (LogConfig { segment_bytes: 13, ..LogConfig::default() }, "segment.bytes"),
        (LogConfig { segment_bytes: 1 << 31, ..LogConfig::default() }, "segment.bytes"),
        (LogConfig { segment_ms: 0, ..LogConfig::default() }, "segment.ms"),
        (LogConfig { segment_jitter_ms: -1, ..LogConfig::default() }, "segment.jitter.ms"),
        (LogConfig { segment_index_bytes: 3, ..LogConfig::default() }, "segment.index.bytes"),
        (LogConfig { compression_gzip_level: 0, ..LogConfig::default() }, "compression.gzip.level"),
        (LogConfig { compression_gzip_level: 10, ..LogConfig::default() }, "compression.gzip.level"),
        (LogConfig { compression_zstd_level: 23, ..LogConfig::default() }, "compression.zstd.level"),
        (LogConfig { producer_id_expiration_ms: 0, ..LogConfig::default() }, "producer.id.expiration.ms"),
    ];
    for (config, property) in faults {
        let fault = config.check().expect_err(property);
        assert!(matches!(fault, ConfigError { property: found, .. } if found == property), "{fault}");
    }

    for name in ["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"] {
        assert_eq!(CompressionType::from_name(name).map(CompressionType::name), Some(name));
    }
    assert_eq!(CompressionType::from_name("none"), None);
}
