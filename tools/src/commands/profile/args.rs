//! The options of `redrive profile`.

use std::path::{self, Path, PathBuf};
use std::time::Duration;

use clap::parser::ValueSource;

use super::explanation::broker_log::is_broker_log;
use crate::cluster::ClusterFlags;
use crate::diagnosis::facts::LossFlags;
use crate::failure::Failure;
use crate::input::coordinator::Coordinators;
use crate::input::load::{Format, LoadArgs};
use crate::input::paths::{Access, resolve};
use crate::input::values::{parse_duration, parse_size, parse_time};
use crate::load_model::Loader;
use crate::output::console::Console;

/// Options of `redrive profile`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ProfileArgs {
    /// Log directories, partitions, server.properties or server.log
    #[arg(value_name = "LOG_DIR", required_unless_present_any = ["broker_log", "bootstrap_server"])]
    pub(crate) directories: Vec<PathBuf>,

    /// Write report.html, profile.json and load.hlog here
    ///
    /// The directory is created if its parent exists. It must be outside any log directory and must not contain
    /// these files.
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,

    /// Repetitions of each kind of load
    ///
    /// After the first load, the log is loaded N times with all threads, with one thread and, with --cold, from
    /// a cold cache. Medians are reported. Without this option, the default screen repeats no load, and the
    /// other outputs give a log over 256 MB one repetition and no single-threaded load.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(0..=1000))]
    pub(crate) runs: u32,

    /// Also measure loads from a cold page cache
    ///
    /// Evicts the segments from the page cache, which affects other programs that read them. Refused under a
    /// running broker.
    #[arg(long)]
    pub(crate) cold: bool,

    /// Output format
    ///
    /// json is the content of profile.json. ndjson has one partition per line, or with only --broker-log one
    /// window.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: Format,

    #[command(flatten)]
    pub(super) cluster: ClusterFlags,

    /// Whose log to profile, and to check against --max-window and --broker-heap
    ///
    /// The default is each log that the input has and, on a live cluster, that the user may read. A log that is named
    /// here must be present.
    #[arg(long, value_enum)]
    pub(super) coordinator: Option<Coordinators>,

    /// Print every cause with all its steps, the estimate per broker, and redrive's own load times
    ///
    /// --cold, and --runs with a number above 0, imply it.
    #[arg(long)]
    pub(super) details: bool,

    /// Show and calibrate to the loads in a server.log
    ///
    /// The file may be text or JSON, plain or gzip, from Kafka 3.x or 4.x; - is standard input. Name several, as with
    /// server.log*, for rotated files or several brokers. LOG_DIR is optional with it.
    #[arg(long, value_name = "FILE")]
    pub(super) broker_log: Vec<PathBuf>,

    /// Exit with 1 if Kafka's window is longer, such as 30s
    ///
    /// Applies to the slowest broker's estimate, or with only --broker-log to the longest observed window. A load
    /// in progress, or a broker log that lacks the election or the end of a load, also gives 1.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(super) max_window: Option<Duration>,

    /// Write Prometheus metrics to this .prom file
    ///
    /// For a scheduled profile and node_exporter's textfile collector. It has the estimated window and the age of the
    /// oldest open transaction, and is replaced atomically.
    #[arg(long, value_name = "FILE", value_parser = parse_metrics_path, hide_short_help = true)]
    pub(super) metrics_file: Option<PathBuf>,

    /// The brokers' maximum heap (-Xmx), such as 6G
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub(super) broker_heap: Option<u64>,

    /// The brokers' transactional.id.expiration.ms [default: a live cluster's, or 7d]
    ///
    /// Pass a shorter time to see what lowering the setting would save.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, hide_short_help = true)]
    pub(super) id_expiration: Option<Duration>,

    /// The brokers' version, such as 3.9 or 4, for the group coordinator's estimate
    ///
    /// By default it is taken from --broker-log, a live cluster, the metadata log or the records. If those leave 3.9
    /// and 4.0 possible, the clearly slower one is assumed.
    #[arg(long, value_name = "VERSION", value_parser = parse_version, hide_short_help = true)]
    pub(super) kafka_version: Option<Loader>,

    /// Count ages from this date, Unix time in ms, or "now"
    ///
    /// The default is the current time if a broker is running, and otherwise the last write to the log.
    #[arg(long, value_name = "TIME", value_parser = parse_time, hide_short_help = true)]
    pub(super) now: Option<i64>,

    #[command(flatten)]
    pub(super) losses: LossFlags,

    /// Whether `--runs` was omitted.
    #[arg(skip)]
    pub(super) has_default_runs: bool,

    #[command(flatten)]
    pub(crate) load: LoadArgs,
}

impl ProfileArgs {
    /// Sorts the paths into broker logs and log directories, and notes whether `--runs` was omitted.
    pub(crate) fn resolve(
        &mut self,
        matches: &clap::ArgMatches,
        console: &mut Console,
    ) -> Result<(), Failure> {
        self.has_default_runs = matches.value_source("runs") == Some(ValueSource::DefaultValue);
        self.broker_log.extend(self.directories.extract_if(.., |path| is_broker_log(path)));
        if !self.directories.is_empty() && self.cluster.bootstrap_server.is_some() {
            return Err(Failure::Usage(
                "LOG_DIR cannot be used with --bootstrap-server; omit one".to_owned(),
            ));
        }
        self.directories = resolve(&self.directories, Access::Partitions, console)?;
        Ok(())
    }
}

fn parse_version(text: &str) -> Result<Loader, &'static str> {
    match text.split('.').next().and_then(|major| major.parse::<u8>().ok()) {
        Some(2 | 3) => Ok(Loader::Group3),
        Some(4..) => Ok(Loader::Group4),
        _ => Err("write it like 3.9 or 4"),
    }
}

/// Checks `--metrics-file` before the logs are read. Requiring the extension also keeps a mistyped path from replacing
/// other data.
fn parse_metrics_path(text: &str) -> Result<PathBuf, &'static str> {
    let path = path::absolute(text).ok().filter(|path| path.extension().is_some_and(|found| found == "prom"));
    let path = path.ok_or("the name must end in .prom, or node_exporter ignores the file")?;
    if path.parent().is_some_and(Path::is_dir) { Ok(path) } else { Err("its directory does not exist") }
}
