//! `redrive generate`: writes a reproducible coordinator log of any size, with the [generator](crate::generate).

use std::io::{self, Write};
use std::num::NonZero;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use redrive::internals::ColdCollect;
use redrive::replay::{self, Cancel, Observer as _};
use redrive::transaction_log::TransactionState;
use serde::Serialize;

use crate::failure::{Failure, Status};
use crate::generator::{
    GenerateError, IdShape, Observer, OffsetsSpec, PARTITIONS_MAX, PartitionSummary, Progress, SEGMENT_BYTES,
    Scenario, Spec, Summary, ValueVersions, Volume, generate, generate_into, generate_offsets,
    generate_offsets_into, log_bytes, partitions_of,
};
use crate::input::coordinator::{Coordinator, Coordinators};
use crate::input::load::{Format, shown_path};
use crate::input::log_dir::{open_log_dir, partitions_in};
use crate::input::preflight::Consent;
use crate::input::values::{parse_count, parse_size, parse_time};
use crate::output::console::{Console, Paint, Style};
use crate::output::json::write_line;
use crate::output::text::{count, counted, duration, nonzero_counts, now_ms, size};
use crate::parallel::threads_or_cores;
use crate::process::signals::cancel_on_interrupt;
use crate::progress::Bar;

/// Options of `redrive generate`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct GenerateArgs {
    /// Workload to simulate
    #[arg(value_name = "SPEC", value_enum)]
    pub(crate) scenario: Scenario,

    /// Create a log directory here; must be new or empty
    #[arg(long, value_name = "DIR", required_unless_present = "into")]
    pub(crate) out: Option<PathBuf>,

    /// Replace a stopped broker's transaction or offsets log, keeping a backup
    ///
    /// BROKER_DIR is an entry of log.dirs that has all partitions of that topic. The topic id and the latest
    /// leader epochs are kept. A log with records needs --accept-data-loss. The path of the backup is printed.
    #[arg(long, value_name = "BROKER_DIR", conflicts_with = "out")]
    pub(crate) into: Option<PathBuf>,

    /// Output format
    ///
    /// json prints one document, ndjson one partition per line.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: Format,

    /// Let --into replace a log that has records
    #[arg(long)]
    accept_data_loss: bool,

    /// The coordinator whose log is written: transaction or group
    ///
    /// With group, the log is __consumer_offsets. --ids then counts keys (group, topic and partition)
    /// and --transactions the commits of each key [default: 10, distinct 1]. streams commits in transactions, of which
    /// --window are open in each partition [default: 64]. Of the other content options, only --seed, --now and --tombstones
    /// (0 by default) apply.
    #[arg(long, value_enum, value_name = "KIND", default_value_t, hide_possible_values = true)]
    coordinator: Coordinators,

    /// Offset commits in each batch [default: 10, flink 100]
    #[arg(long, value_name = "N", hide_short_help = true)]
    batch_records: Option<NonZero<u32>>,

    /// Share of offset batches that are transactions [default: 0, streams 1]
    #[arg(long, value_name = "SHARE", hide_short_help = true)]
    transactional: Option<f64>,

    /// Keys of each group [default: 100]
    #[arg(long, value_name = "N", hide_short_help = true)]
    group_keys: Option<NonZero<u32>>,

    /// Partitions of each topic that a group reads [default: 10]
    #[arg(long, value_name = "N", hide_short_help = true)]
    topic_partitions: Option<NonZero<u32>>,

    /// Length of each offset commit's metadata [default: 0]
    #[arg(long, value_name = "N", hide_short_help = true)]
    metadata_bytes: Option<u16>,

    /// Write offset commits without topic ids, as Kafka 4.0 and older do
    #[arg(long, hide_short_help = true)]
    no_topic_ids: bool,

    #[command(flatten)]
    pub(crate) size: SizeArgs,

    #[command(flatten)]
    pub(crate) content: ContentArgs,
}

/// Size options.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Size")]
pub(crate) struct SizeArgs {
    /// Transactional ids [default: 100000, streams 256]
    #[arg(long, value_name = "N", value_parser = parse_count::<u64>, conflicts_with = "bytes")]
    pub(crate) ids: Option<u64>,

    /// Approximate log size instead of --ids, such as 4G
    ///
    /// Scales the number of ids, or for streams the number of transactions.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub(crate) bytes: Option<u64>,

    /// Transactions per id [default: 5, streams 1000, distinct and flink 1]
    #[arg(long, value_name = "N")]
    pub(crate) transactions: Option<NonZero<u32>>,

    /// Partitions, at most 200 [default: 50, or the broker's]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(PARTITIONS_MAX)))]
    pub(crate) partitions: Option<u32>,

    /// Maximum segment size
    #[arg(long, value_name = "SIZE", value_parser = parse_size, default_value_t = u64::from(SEGMENT_BYTES), hide_short_help = true)]
    pub(crate) segment_bytes: u64,

    /// Threads to write with [default: available cores]
    #[arg(long, value_name = "N", hide_short_help = true)]
    pub(crate) threads: Option<NonZero<usize>>,
}

/// Content options.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Content")]
pub(crate) struct ContentArgs {
    /// Random seed
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub(crate) seed: u64,

    /// Time at which the log ends [default: now]
    ///
    /// Unix time in ms, or an ISO date. The same seed and time give the same bytes.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub(crate) now: Option<i64>,

    /// Record value version
    #[arg(long, value_enum, value_name = "VERSION", default_value_t = ValueVersions::V1, hide_short_help = true)]
    pub(crate) value_version: ValueVersions,

    /// Format of the ids [default: prefix, streams and flink real]
    #[arg(long, value_enum, value_name = "SHAPE", hide_short_help = true)]
    pub(crate) id_shape: Option<IdShape>,

    /// Transactions open at once [default: 2000, flink 64, streams all ids]
    #[arg(long, value_name = "N", hide_short_help = true)]
    pub(crate) window: Option<NonZero<u32>>,

    /// Share of superseded records removed by compaction, leaving offset gaps [default: 0, distinct 1]
    #[arg(long, value_name = "SHARE", hide_short_help = true)]
    pub(crate) gaps: Option<f64>,

    /// Share of transactions that are aborted [default: 0.04]
    #[arg(long, value_name = "SHARE", hide_short_help = true)]
    pub(crate) aborts: Option<f64>,

    /// Share of ids that end in a tombstone [default: 0.01]
    #[arg(long, value_name = "SHARE", hide_short_help = true)]
    pub(crate) tombstones: Option<f64>,

    /// Share of ids that end in Ongoing [default: 0.02]
    #[arg(long, value_name = "SHARE", hide_short_help = true)]
    pub(crate) ongoing: Option<f64>,

    /// Share of ids that end in PrepareCommit [default: 0.001]
    #[arg(long, value_name = "SHARE", hide_short_help = true)]
    pub(crate) prepare_commit: Option<f64>,

    /// Share of ids that end in PrepareAbort [default: 0.0005]
    #[arg(long, value_name = "SHARE", hide_short_help = true)]
    pub(crate) prepare_abort: Option<f64>,

    /// Share of ids that end in Empty [default: 0.01]
    #[arg(long, value_name = "SHARE", hide_short_help = true)]
    pub(crate) empty: Option<f64>,
}

impl GenerateArgs {
    /// Returns the chosen coordinator. Fails if an option was given that applies only to the other coordinator's log.
    fn coordinator(&self) -> Result<Coordinator, Failure> {
        let content = &self.content;
        let &[coordinator] = self.coordinator.list() else {
            return Err(Failure::Usage(
                "generate writes one log; pass --coordinator transaction or group".to_owned(),
            ));
        };
        let group_options = [
            ("batch-records", self.batch_records.is_some()),
            ("transactional", self.transactional.is_some()),
            ("group-keys", self.group_keys.is_some()),
            ("topic-partitions", self.topic_partitions.is_some()),
            ("metadata-bytes", self.metadata_bytes.is_some()),
            ("no-topic-ids", self.no_topic_ids),
        ];
        let transaction_options = [
            ("value-version", content.value_version != ValueVersions::V1),
            ("id-shape", content.id_shape.is_some()),
            ("gaps", content.gaps.is_some()),
            ("aborts", content.aborts.is_some()),
            ("ongoing", content.ongoing.is_some()),
            ("prepare-commit", content.prepare_commit.is_some()),
            ("prepare-abort", content.prepare_abort.is_some()),
            ("empty", content.empty.is_some()),
        ];

        let (other_options, other_name) = match coordinator {
            Coordinator::Transaction => (&group_options[..], "group"),
            Coordinator::Group => (&transaction_options[..], "transaction"),
        };
        match other_options.iter().find(|(_, is_given)| *is_given) {
            Some((option, _)) => Err(Failure::Usage(format!("--{option} needs --coordinator {other_name}"))),
            None => Ok(coordinator),
        }
    }

    /// Builds the specification for `__consumer_offsets`. The options that both logs have come from `common`.
    fn offsets_spec(&self, common: &Spec) -> OffsetsSpec {
        let mut spec = OffsetsSpec::new(self.scenario, common.seed, common.now_ms);
        spec.partitions = common.partitions;
        spec.segment_bytes = common.segment_bytes;
        spec.threads = common.threads;
        // Take the size from `common` only if the user has given one, because the two logs have their own defaults.
        if self.size.bytes.is_some() || self.size.ids.is_some() {
            spec.volume = common.volume;
        }
        set(&mut spec.commits, self.size.transactions);
        set(&mut spec.window, self.content.window);
        set(&mut spec.tombstones, self.content.tombstones);
        set(&mut spec.batch_records, self.batch_records);
        set(&mut spec.transactional, self.transactional);
        set(&mut spec.group_keys, self.group_keys);
        set(&mut spec.topic_partitions, self.topic_partitions);
        set(&mut spec.metadata_bytes, self.metadata_bytes);
        spec.has_topic_ids = !self.no_topic_ids;
        spec
    }

    /// Builds the specification for the transaction log, from the scenario's defaults and the options.
    fn spec(&self, topic: &str) -> Result<Spec, Failure> {
        let size = &self.size;
        let content = &self.content;
        let mut spec = Spec::new(self.scenario, content.seed, content.now.unwrap_or_else(now_ms));
        spec.volume = match (size.ids, size.bytes) {
            (_, Some(bytes)) => Volume::Bytes(bytes),
            (Some(ids), None) => Volume::Ids(ids),
            (None, None) => spec.volume,
        };
        spec.segment_bytes = u32::try_from(size.segment_bytes).map_err(|_| {
            Failure::Usage(format!("segment bytes must be below 2 GiB, not {}", size.segment_bytes))
        })?;
        spec.threads = threads_or_cores(size.threads);
        spec.value_versions = content.value_version;

        set(&mut spec.transactions, size.transactions);
        set(&mut spec.partitions, size.partitions.and_then(NonZero::new));
        set(&mut spec.id_shape, content.id_shape);
        set(&mut spec.window, content.window);
        set(&mut spec.gaps, content.gaps);
        set(&mut spec.aborts, content.aborts);
        set(&mut spec.ends.tombstones, content.tombstones);
        set(&mut spec.ends.ongoing, content.ongoing);
        set(&mut spec.ends.prepare_commit, content.prepare_commit);
        set(&mut spec.ends.prepare_abort, content.prepare_abort);
        set(&mut spec.ends.empty, content.empty);

        // With `--into`, the partition count defaults to the number of partitions that the broker has.
        if let (Some(broker_dir), None) = (&self.into, size.partitions) {
            let found = partitions_of(broker_dir, topic)?;
            // If the broker has no partitions or too many, the generator refuses it later, with a better message.
            set(&mut spec.partitions, u32::try_from(found).ok().and_then(NonZero::new));
        }
        Ok(spec)
    }
}

/// Overrides a default if the user has given the option.
fn set<T>(field: &mut T, given: Option<T>) {
    if let Some(given) = given {
        *field = given;
    }
}

/// Runs the command.
///
/// # Errors
/// As [`generate`] and [`generate_into`].
pub(crate) fn run(args: &GenerateArgs, console: &mut Console) -> Result<Status, Failure> {
    let cancel = cancel_on_interrupt()?;
    let coordinator = args.coordinator()?;
    let spec = args.spec(coordinator.topic())?;
    let offsets_spec = (coordinator == Coordinator::Group).then(|| args.offsets_spec(&spec));
    if let Some(broker_dir) = &args.into
        && let Some(loss) = loss_in(broker_dir, coordinator.topic())?
    {
        let consent = Consent { is_given: args.accept_data_loss, is_dry_run: false };
        consent.require(&loss, "do that on a test broker, and keep a backup", console)?;
    }

    let started = Instant::now();
    let mut watch =
        Watch { bar: Bar::new(coordinator.topic(), console.shows_progress), cancel, backup: None };
    let result = match (&args.out, &args.into, &offsets_spec) {
        (_, Some(broker_dir), None) => generate_into(&spec, broker_dir, &mut watch),
        (_, Some(broker_dir), Some(offsets_spec)) => {
            generate_offsets_into(offsets_spec, broker_dir, &mut watch)
        }
        (Some(out), None, None) => generate(&spec, out, &mut watch),
        (Some(out), None, Some(offsets_spec)) => generate_offsets(offsets_spec, out, &mut watch),
        (None, None, _) => return Err(Failure::Usage("pass --out or --into".to_owned())),
    };
    drop(watch.bar);
    if let Some(backup) = watch.backup {
        let log = coordinator.choose("transaction", "offsets");
        console.say(Style::Warning, format!("backup of the previous {log} log: {}", backup.display()));
    }
    let summary = result?;

    let elapsed = started.elapsed();
    let out = &mut *console.out;
    let written = match args.format {
        Format::Text => write_text(out, coordinator, &spec, &summary, elapsed, console.paint_out),
        Format::Json => write_line(out, &GenerateJson::new(coordinator, &spec, &summary, elapsed)),
        Format::Ndjson => summary
            .partitions
            .iter()
            .try_for_each(|part| write_line(out, &GeneratedPartitionJson::new(coordinator, part))),
    };
    console.finish(written, Status::Fine)
}

/// Says what `--into` would remove from a log directory, if anything.
fn loss_in(broker_dir: &Path, topic: &str) -> Result<Option<String>, Failure> {
    let dir = open_log_dir(broker_dir)?;
    // No consent helps while the broker runs, as the generator will say.
    if dir.is_held() {
        return Ok(None);
    }

    // The files are listed directly, because a damaged log can be replaced too.
    let mut bytes = 0;
    for partition in partitions_in(&dir, topic) {
        bytes += log_bytes(&partition.path)?;
    }
    Ok((bytes > 0).then(|| {
        let path = shown_path(broker_dir);
        format!("--into would replace {} of {topic} in {path} with made-up records", size(bytes))
    }))
}

/// Draws the generator's progress, and cancels it after Ctrl-C.
struct Watch {
    bar: Bar,
    cancel: Cancel,
    /// The backup that `--into` has made of the broker's previous log.
    backup: Option<PathBuf>,
}

impl Observer for Watch {
    fn backed_up(&mut self, backup: &Path) {
        self.backup = Some(backup.to_path_buf());
    }

    fn progress(&mut self, progress: &Progress) -> ControlFlow<()> {
        let mut shown = replay::Progress::default();
        shown.bytes = progress.bytes;
        shown.bytes_total = progress.bytes_total;
        shown.records = progress.records;
        shown.ids = progress.ids;
        shown.partitions = progress.partitions;
        shown.partitions_total = progress.partitions_total;
        shown.elapsed = progress.elapsed;
        self.bar.progress(&shown);
        if self.cancel.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

impl From<GenerateError> for Failure {
    fn from(error: GenerateError) -> Self {
        match error {
            GenerateError::Spec(sentence) => Self::Usage(sentence),
            GenerateError::Engine(error) => Self::Engine(error),
            GenerateError::Cancelled => Self::Interrupted,
            other => Self::Input(other.to_string()),
        }
    }
}

fn write_text(
    out: &mut dyn Write,
    coordinator: Coordinator,
    spec: &Spec,
    summary: &Summary,
    elapsed: Duration,
    paint: Paint,
) -> io::Result<()> {
    let total = summary.total();
    writeln!(
        out,
        "  {}  {} · seed {} · {} · {} in {}",
        paint.style(Style::Bold, coordinator.topic()),
        spec.scenario.name(),
        spec.seed,
        counted(summary.partitions.len() as u64, "partition"),
        size(total.bytes),
        duration(elapsed),
    )?;

    writeln!(
        out,
        "\n  {} {}    records {}    tombstones {}    segments {}    offsets missing {}",
        coordinator.choose("ids", "keys"),
        count(total.ids),
        count(total.records),
        count(total.tombstones),
        count(total.segments),
        count(total.gap_offsets),
    )?;

    if coordinator == Coordinator::Group {
        return Ok(());
    }
    let states = nonzero_counts(TransactionState::ALL.map(|state| (state.name(), total.in_state(state))));
    writeln!(out, "  states  {}", states.as_deref().unwrap_or("none"))
}

/// The document of `--format json`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct GenerateJson {
    topic: &'static str,
    scenario: &'static str,
    seed: u64,
    now_ms: i64,
    seconds: f64,
    #[serde(flatten)]
    total: GeneratedCountsJson,
    partitions: Vec<GeneratedPartitionJson>,
}

impl GenerateJson {
    fn new(coordinator: Coordinator, spec: &Spec, summary: &Summary, elapsed: Duration) -> Self {
        Self {
            topic: coordinator.topic(),
            scenario: spec.scenario.name(),
            seed: spec.seed,
            now_ms: spec.now_ms,
            seconds: elapsed.as_secs_f64(),
            total: GeneratedCountsJson::new(coordinator, &summary.total()),
            partitions: summary
                .partitions
                .iter()
                .map(|part| GeneratedPartitionJson::new(coordinator, part))
                .collect(),
        }
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct GeneratedPartitionJson {
    partition: i32,
    log_end_offset: i64,
    #[serde(flatten)]
    counts: GeneratedCountsJson,
}

impl GeneratedPartitionJson {
    fn new(coordinator: Coordinator, part: &PartitionSummary) -> Self {
        let counts = GeneratedCountsJson::new(coordinator, part);
        Self { partition: part.partition, log_end_offset: part.log_end_offset, counts }
    }
}

/// Uses the field names of `replay`, so that the outputs can be compared.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct GeneratedCountsJson {
    segments: u64,
    bytes: u64,
    batches: u64,
    records: u64,
    ids: u64,
    tombstones: u64,
    gaps: u64,
    gap_offsets: u64,
    /// This field and the next are only for `__transaction_state`.
    #[serde(skip_serializing_if = "Option::is_none")]
    live_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    by_state: Option<serde_json::Map<String, serde_json::Value>>,
}

impl GeneratedCountsJson {
    fn new(coordinator: Coordinator, part: &PartitionSummary) -> Self {
        let by_state = TransactionState::ALL
            .into_iter()
            .map(|state| (state.name().to_owned(), part.in_state(state).into()));
        let is_transaction_log = coordinator == Coordinator::Transaction;
        Self {
            segments: part.segments,
            bytes: part.bytes,
            batches: part.batches,
            records: part.records,
            ids: part.ids,
            tombstones: part.tombstones,
            gaps: part.gaps,
            gap_offsets: part.gap_offsets,
            live_bytes: is_transaction_log.then_some(part.live_bytes),
            by_state: is_transaction_log.then(|| by_state.cold_collect()),
        }
    }
}
