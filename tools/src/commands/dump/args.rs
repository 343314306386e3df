//! The options of `redrive dump`, which have the same names as those of `kafka-dump-log`.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::decoders::DecoderKind;
use crate::input::values::{LimitFlags, parse_size};

/// Options of `redrive dump`.
#[derive(Clone, Debug, clap::Args)]
pub struct DumpArgs {
    /// Files to dump, separated by commas
    #[arg(long, value_name = "FILE,…")]
    pub(crate) files: Option<OsString>,

    /// Print record keys and values
    ///
    /// Implies --deep-iteration.
    #[arg(long)]
    pub(crate) print_data_log: bool,

    /// Print every record, not only batches
    #[arg(long)]
    pub(crate) deep_iteration: bool,

    /// Decode __transaction_state records
    ///
    /// Implies --print-data-log.
    #[arg(long)]
    pub(crate) transaction_log_decoder: bool,

    /// Decode __consumer_offsets records
    ///
    /// Implies --print-data-log.
    #[arg(long)]
    pub(crate) offsets_decoder: bool,

    /// Check indexes against the log; print no entries
    #[arg(long)]
    pub(crate) verify_index_only: bool,

    /// Run only the broker's index sanity check
    #[arg(long)]
    pub(crate) index_sanity_check: bool,

    /// Read only the first N bytes of each log
    #[arg(long, value_name = "N", default_value_t = i32::MAX, hide_default_value = true, value_parser = parse_bytes)]
    pub(crate) max_bytes: i32,

    /// Print only the key and value of each record
    ///
    /// With --format kafka, control records become empty lines.
    #[arg(long)]
    pub(crate) skip_record_metadata: bool,

    /// Largest batch to read when checking an index
    #[arg(long, value_name = "N", default_value_t = 5 * 1024 * 1024, hide_short_help = true,
          value_parser = parse_bytes)]
    pub(crate) max_message_size: i32,

    /// Not available: decoder classes are Java code
    #[arg(long, value_name = "CLASS", num_args = 0..=1, hide = true)]
    pub(crate) value_decoder_class: Option<Option<String>>,

    /// Not available: decoder classes are Java code
    #[arg(long, value_name = "CLASS", num_args = 0..=1, hide = true)]
    pub(crate) key_decoder_class: Option<Option<String>>,

    /// Output format
    #[arg(long, value_enum, default_value_t = DumpFormat::Text)]
    pub(crate) format: DumpFormat,

    /// Files to dump, or directories for all their segments
    ///
    /// Also accepts comma-separated lists and server.properties.
    #[arg(value_name = "FILE", required_unless_present = "files")]
    pub(super) paths: Vec<PathBuf>,

    #[command(flatten)]
    pub(super) limit: LimitFlags,

    #[arg(long, aliases = ["remote-log-metadata-decoder", "share-group-state-decoder"], hide = true)]
    cluster_metadata_decoder: bool,
}

/// Output format of `redrive dump`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum DumpFormat {
    /// The exact output of Kafka 4.4's kafka-dump-log
    Kafka,
    /// One line per batch, record or entry
    #[default]
    Text,
    /// One JSON document
    Json,
    /// One JSON object per line
    Ndjson,
}

impl DumpArgs {
    /// The comma-separated names in `--files`, including empty ones.
    fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.files.iter().flat_map(|list| list.as_bytes().split(|&byte| byte == b','))
    }

    /// Returns the files in order. As with Java's String.split, trailing empty names are dropped unless the whole list
    /// is empty.
    pub(super) fn paths(&self) -> impl Iterator<Item = &Path> {
        let last_named = self.names().enumerate().filter(|(_, name)| !name.is_empty()).last();
        let count = match last_named {
            Some((last, _)) => last + 1,
            // An empty list gives one empty name, as in Java.
            None if self.files.as_ref().is_some_and(|list| list.is_empty()) => 1,
            // A list of nothing but commas gives no name.
            None => 0,
        };
        let named = self.names().take(count).map(|name| Path::new(OsStr::from_bytes(name)));
        named.chain(self.paths.iter().map(PathBuf::as_path))
    }

    /// Returns the decoder. As in Kafka, the offsets decoder takes precedence.
    pub(super) fn decoder(&self) -> DecoderKind {
        match (self.offsets_decoder, self.transaction_log_decoder) {
            (true, _) => DecoderKind::Offsets,
            (_, true) => DecoderKind::TransactionLog,
            _ => DecoderKind::Plain,
        }
    }

    /// Whether to behave exactly as kafka-dump-log does, including where it fails.
    pub(super) fn as_kafka(&self) -> bool {
        self.format == DumpFormat::Kafka
    }

    /// Whether keys and values are printed.
    pub(super) fn prints_data(&self) -> bool {
        self.print_data_log || self.decoder() != DecoderKind::Plain
    }

    /// Whether records are iterated.
    pub(super) fn is_deep(&self) -> bool {
        self.deep_iteration || self.prints_data()
    }

    /// How many bytes of a log are read. `None` means all of them, which the default of `i32::MAX` stands for.
    pub(super) fn log_bytes_max(&self) -> Option<u64> {
        u64::try_from(self.max_bytes).ok().filter(|&bytes| bytes != i32::MAX as u64)
    }

    /// Returns the usage error for an unsupported option or an empty file name.
    pub(super) fn usage_error(&self) -> Option<&'static str> {
        if self.value_decoder_class.is_some() {
            Some("--value-decoder-class names a Java class, which redrive cannot run; use --print-data-log")
        } else if self.key_decoder_class.is_some() {
            Some("--key-decoder-class names a Java class, which redrive cannot run; use --print-data-log")
        } else if self.cluster_metadata_decoder {
            Some(
                "redrive decodes only __transaction_state and __consumer_offsets; omit the decoder, or use kafka-dump-log",
            )
        } else if !self.as_kafka() && self.names().any(<[u8]>::is_empty) {
            Some("--files has an empty name in its list; remove the extra comma, or name a file")
        } else {
            None
        }
    }
}

fn parse_bytes(text: &str) -> Result<i32, String> {
    i32::try_from(parse_size(text)?).map_err(|_| format!("the maximum is {} bytes", i32::MAX))
}
