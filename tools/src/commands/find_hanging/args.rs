//! The options of `redrive find-hanging` that apply both to log directories and to a live cluster.

use std::num::NonZero;
use std::path::PathBuf;

use redrive::transaction_log::TRANSACTION_STATE_TOPIC;
use redrive::types::TopicPartition;

use crate::cluster::{ClusterFlags, conflicts_with_files};
use crate::input::load::Format;
use crate::input::values::{LimitFlags, parse_millis, parse_partition_number, parse_time};

/// Options of `redrive find-hanging`.
#[derive(Clone, Debug, clap::Args)]
#[command(mut_args(conflicts_with_files(&["directories", "threads", "max_decompressed_message_bytes"])))]
pub(crate) struct FindHangingArgs {
    /// Log directories of all brokers of the cluster
    ///
    /// Of several replicas, the one with the highest leader epoch and then the longest log is used.
    #[arg(value_name = "LOG_DIR", required_unless_present = "bootstrap_server")]
    pub(crate) directories: Vec<PathBuf>,

    /// Check only this topic
    #[arg(long, value_name = "NAME")]
    pub(crate) topic: Option<String>,

    /// Check only these partitions, such as 0,2-4
    #[arg(long, value_name = "N", value_parser = parse_partition_number)]
    pub(crate) partition: Vec<i32>,

    /// The brokers' transaction.max.timeout.ms
    ///
    /// In ms, or with a unit (15m); note that kafka-transactions.sh takes minutes. A transaction is late five
    /// minutes after its own timeout. This limit applies if that is unknown, or if only its markers are missing.
    #[arg(long, value_name = "MS", default_value = "900000", value_parser = parse_millis)]
    pub(crate) max_transaction_timeout: i64,

    /// Compute ages at this time (ISO date or Unix ms)
    ///
    /// Defaults to the current time for a live cluster or a running broker, otherwise to the last write to the transaction log.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub(crate) now: Option<i64>,

    /// Number of threads [default: available cores]
    #[arg(long, value_name = "N")]
    pub(crate) threads: Option<NonZero<usize>>,

    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: Format,

    #[command(flatten)]
    pub(crate) cluster: ClusterFlags,

    #[command(flatten)]
    pub(crate) limit: LimitFlags,
}

impl FindHangingArgs {
    /// Whether `name` is a data partition that matches `--topic` and `--partition`.
    pub(super) fn selects(&self, name: &TopicPartition) -> bool {
        let matches_topic = self.topic.as_ref().is_none_or(|topic| name.topic == *topic);
        let matches_partition = self.partition.is_empty() || self.partition.contains(&name.partition);
        name.topic != TRANSACTION_STATE_TOPIC && matches_topic && matches_partition
    }
}
