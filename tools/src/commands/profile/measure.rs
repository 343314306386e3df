//! Profiles one coordinator's log: loads it, scans its records for statistics, estimates Kafka's load time from those,
//! and then times further loads by redrive.
//!
//! The log is read from log directories. Those may be a mirror, which is a copy that redrive has fetched from a live
//! cluster. Facts are what the records do not show, such as the topic's settings and replicas. A `LostStart` says that
//! the log has lost its first records, so that Kafka's next load may lose state.

use std::cell::{Cell, OnceCell};
use std::num::NonZero;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use redrive::internals::inspect::Assignments;
use redrive::log_dir::{LogDir, PinnedLog};
use redrive::replay::{Cancel, Checkpoints, IoChoice};

use super::args::ProfileArgs;
use super::explanation::advice::{Advisor, SEGMENT_MS};
use super::explanation::analysis::{Analysis, Cluster};
use super::explanation::broker_log::BrokerLog;
use super::explanation::calibration::ObservedWindows;
use super::presentation::content::LogContent;
use super::presentation::report::Report;
use super::statistics::latest::Context;
use super::statistics::owners::{self, Owners};
use super::statistics::scan::Scan;
use super::statistics::scanner::Scanner;
use super::timing::first::{fits_cache, should_fill_cache};
use super::timing::runs::{RunKind, TimedLoad, more_runs};
use crate::cluster::Client;
use crate::diagnosis::connection::Connection;
use crate::diagnosis::facts::{Directories, Facts, LostStart, Subject, node_id};
use crate::diagnosis::loading::Sizes;
use crate::failure::Failure;
use crate::input::clock::Clock;
use crate::input::coordinator::Coordinator;
use crate::input::load::{LoadArgs, Loader, RUNNING_BROKER, warn_about_partitions};
use crate::input::log_dir::open_log_dir;
use crate::input::manifest::Manifest;
use crate::input::view::LoadView;
use crate::load_model::Loader as KafkaLoader;
use crate::mirror;
use crate::output::console::{Console, Style};
use crate::output::shell::{CommandLine, shell_option};
use crate::output::text::{counted, now_ms};

/// The default of `transactional.id.expiration.ms`.
const ID_EXPIRATION: Duration = Duration::from_secs(7 * 86_400);
/// The default of `transaction.max.timeout.ms`.
const TRANSACTION_TIMEOUT_MS_MAX: u64 = 900_000;
/// Above this size, repeated loads would dominate the command's time.
const REPEATED_BYTES_MAX: u64 = 256_000_000;

/// The `metadata.version` level of 4.0-IV0, the first of Kafka 4.
const KAFKA_4_METADATA_VERSION: i16 = 22;
/// A smaller difference between two models changes no decision.
const CLEARLY_SLOWER_SECONDS: f64 = 1.0;

/// The directories to profile.
pub(crate) struct Input<'a> {
    pub(crate) directories: &'a [PathBuf],
    /// The cluster, if the directories are its temporary mirror.
    pub(crate) client: Option<&'a Client>,
    pub(crate) args: &'a ProfileArgs,
    /// Both logs are in the same directories, so a running broker needs only one warning.
    pub(crate) has_warned_about_broker: Cell<bool>,
    /// The transactional id of each producer. The transaction log is measured first and fills this in, so that the
    /// profile of `__consumer_offsets` can name the owners of its open transactions.
    pub(crate) owners: OnceCell<Owners>,
}

/// The results of the first load of a log, and of the scans of its records.
struct FirstLoad {
    report: Report,
    timing: TimedLoad,
    /// The segments of each partition, or `None` if they could not be listed.
    logs: Vec<Option<PinnedLog>>,
}

/// The arguments for the commands that a profile suggests, as shell text.
pub(super) struct AdviceArguments {
    /// The arguments that name the cluster to Kafka's tools.
    pub(super) connection: String,
    /// The arguments that name the profiled input to redrive: the cluster, or else the directories.
    input: String,
}

impl Input<'_> {
    /// The coordinators whose topics have a partition here.
    pub(crate) fn coordinators(&self) -> Vec<Coordinator> {
        let dirs = open(self.directories);
        let partitions = || dirs.iter().flat_map(LogDir::partitions);
        let has =
            |of: &Coordinator| partitions().any(|partition| partition.topic_partition.topic == of.topic());
        Coordinator::ALL.into_iter().filter(has).collect()
    }

    /// Profiles one coordinator's log. `log` has what the broker logs (`server.log`) say about that coordinator, and
    /// `open_windows` has the indexes of its windows that have not ended.
    pub(crate) fn measure(
        &self,
        of: Coordinator,
        log: &BrokerLog,
        open_windows: &[usize],
        console: &mut Console,
    ) -> Result<Report, Failure> {
        let args = self.args;
        let begun_ms = now_ms();
        let topic = of.choose(&*args.load.topic, of.topic());
        let load_args = LoadArgs { topic: topic.to_owned(), ..args.load.clone() };

        // `ask_cluster` may update the mirror, so it must run before the mirror is loaded.
        let live_facts = match self.client {
            Some(client) => Some(self.ask_cluster(client, of, console)?),
            None => None,
        };
        let mut loader = load_args.open(self.directories, console)?;
        if let Some(client) = self.client {
            loader.cancel = client.cancel.clone();
        }
        // The first load must read every record, as Kafka does. Only the repeated loads may start from a checkpoint.
        let replay_with_checkpoints = loader.replay.clone();
        loader.replay = loader.replay.checkpoints(Checkpoints::Off);

        let dirs = replay_with_checkpoints.directories()?;
        if should_fill_cache(&load_args, &dirs) {
            loader.replay = loader.replay.io(IoChoice::Pread);
        }
        let (facts, lost_start) = live_facts.unwrap_or_else(|| {
            let facts = self.selected(Directories::new(dirs.clone()).facts(of, topic));
            let lost_start = LostStart::find(of, &facts);
            (facts, lost_start)
        });
        let settings = &facts.settings;
        let is_mirror = dirs.iter().any(|dir| mirror::leaders(dir.root(), of).is_some());

        let no_owners = Owners::new();
        let owners = self.owners.get().unwrap_or(&no_owners);
        let tools =
            self.client.map_or_else(Connection::unknown, |client| Connection::new(client, &args.cluster));
        let AdviceArguments { connection, input } = arguments(args);
        let longest_segment_ms = SEGMENT_MS[0];
        let advisor = Advisor {
            coordinator: of,
            settings,
            tools: &tools,
            connection: &connection,
            input: &input,
            has_directories: !is_mirror,
            topic,
            segment_ms: longest_segment_ms,
        };
        let cluster = Cluster {
            advisor,
            facts: &facts,
            lost_start: lost_start.as_ref(),
            owners,
            observed: ObservedWindows { all: &log.windows, open: open_windows },
            heap: args.broker_heap,
            id_expiration: args.id_expiration.or(settings.id_expiration()).unwrap_or(ID_EXPIRATION),
            max_window: args.max_window,
            faults: &log.faults,
            clock: if args.now.is_none() && self.client.is_some() {
                Clock::wall()
            } else {
                loader.clock(args.now)?
            },
        };

        let FirstLoad { mut report, timing, logs } =
            self.load_and_scan(&loader, &cluster, log, &dirs, begun_ms, console)?;
        warn_about_scans(&report, console);
        // A repair applies to the broker's own files and not to a mirror, so for a mirror the command has a
        // placeholder.
        report.verify_command = format!("redrive verify {}", if is_mirror { "LOG_DIR" } else { &input });
        report.bootstrap_server.clone_from(&args.cluster.bootstrap_server);
        report.cluster_id = dirs.iter().find_map(|dir| cluster_id(dir, of));

        // Unless the user has set `--runs`, a large log is loaded again at most once, and not with a single thread.
        // One that exceeds the page cache is not loaded again, because that load could not be a warm one.
        let limits_runs = args.has_default_runs && report.bytes > REPEATED_BYTES_MAX;
        let runs = if limits_runs { args.runs.min(fits_cache(report.bytes).into()) } else { args.runs };
        let args = ProfileArgs { runs, ..args.clone() };
        let compares_threads = report.threads > 1 && !limits_runs;
        loader.replay = replay_with_checkpoints;
        let mut runs = vec![timing];
        more_runs(&mut runs, of, &loader, &args, compares_threads, &logs, console)?;
        report.set_runs(runs);
        Ok(report)
    }

    /// Loads the log for the first time, scans its records, and builds the report. The loaded maps are freed on return,
    /// so that the repeated loads have their memory.
    fn load_and_scan(
        &self,
        loader: &Loader<'_>,
        cluster: &Cluster<'_>,
        log: &BrokerLog,
        dirs: &[LogDir],
        begun_ms: i64,
        console: &mut Console,
    ) -> Result<FirstLoad, Failure> {
        let of = cluster.advisor.coordinator;
        let lost_start = cluster.lost_start;
        let finish = |view: &LoadView<'_>, logs, scans: Vec<Scan>, model, content| FirstLoad {
            report: Report::new(of, view, Analysis::new(&scans, model, cluster), content, scans),
            timing: TimedLoad::new(RunKind::AsFound, begun_ms, view),
            logs,
        };

        match of {
            Coordinator::Transaction => {
                // The scans count the live bytes, so the load need not.
                let load = loader.run(console)?;
                let mut view = LoadView::from(&load.loaded);
                let logs =
                    self.prepare_scan(&mut view, lost_start, &loader.replay.directories()?, console)?;
                let scanning = Instant::now();
                let scans = self.scanner(cluster, &loader.cancel, &view).transactions(&load, &logs)?;
                let content = LogContent::transactions(&load.loaded, &scans, scanning.elapsed());
                // This decodes every open transaction on one thread, and only a profile of the offsets needs it.
                if self.coordinators().contains(&Coordinator::Group) {
                    self.owners.get_or_init(|| owners::find(&load.loaded));
                }
                Ok(finish(&view, logs, scans, KafkaLoader::Transaction, content))
            }
            Coordinator::Group => {
                let loaded = loader.run_offsets(console)?;
                let mut view = LoadView::from(&loaded);
                let logs =
                    self.prepare_scan(&mut view, lost_start, &loader.replay.directories()?, console)?;
                let scans = self.scanner(cluster, &loader.cancel, &view).offsets(&loaded, &logs)?;
                // Kafka 3.x and 4.x load groups at different speeds, so the estimate needs the brokers' version.
                let known = self.args.kafka_version.or(log.loader).or(cluster.facts.settings.group_loader());
                let model = known.unwrap_or_else(|| infer_group_loader(&scans, dirs));
                let content = LogContent::offsets(model, &scans);
                Ok(finish(&view, logs, scans, model, content))
            }
        }
    }

    /// Configures the scans of the load in `view`.
    fn scanner<'a>(&self, cluster: &Cluster<'a>, cancel: &'a Cancel, view: &LoadView<'_>) -> Scanner<'a> {
        let settings = &cluster.facts.settings;
        let is_mirror = !cluster.advisor.has_directories;
        let threads = NonZero::new(view.threads).unwrap_or(NonZero::<usize>::MIN);
        let timeout_ms =
            settings.broker_max("transaction.max.timeout.ms").unwrap_or(TRANSACTION_TIMEOUT_MS_MAX);
        Scanner {
            context: Context {
                now_ms: cluster.clock.now_ms,
                id_expiration: cluster.id_expiration,
                transaction_timeout_max: Duration::from_millis(timeout_ms),
                owners: cluster.owners,
                cancel,
            },
            threads,
            limits: self.args.load.limit.limits(),
            mirrored_segment_bytes: is_mirror.then(|| settings.segment_bytes()),
        }
    }

    /// Gathers the facts of a live cluster, and warns about those that affect the advice.
    fn ask_cluster(
        &self,
        client: &Client,
        of: Coordinator,
        console: &mut Console,
    ) -> Result<(Facts, Option<LostStart>), Failure> {
        let mirror = &self.directories[0];
        let mut facts = Facts::of_cluster(client, of, console)?;
        facts.add_mirror(mirror, of)?;

        for unchecked in &facts.unchecked {
            let what = match unchecked.subject {
                Subject::TopicSettings => of.choose("the topic", of.topic()),
                Subject::BrokerSettings => "the brokers",
                Subject::LogStart | Subject::ReplicaSizes => continue,
            };
            let reason = &unchecked.reason;
            let text = format!(
                "cannot read the configuration of {what}: {reason}; some advice may already be applied"
            );
            console.say(Style::Warning, text);
        }

        // `min.insync.replicas` can differ between brokers, and the value on the leader decides whether a write is
        // accepted. The iterator has that value for each partition whose ISR is below it.
        let unmet_min_isr = facts.partitions.values().filter_map(|partition| {
            let min_isr = facts.settings.topic_on(partition.leader, "min.insync.replicas")? as usize;
            partition.replicas.is_below(min_isr).then_some(min_isr)
        });
        if let Some(min_isr) = unmet_min_isr.clone().max() {
            let text = format!(
                "writes fail in {} of {}, whose ISR is below min.insync.replicas={min_isr}; start the missing replicas",
                counted(unmet_min_isr.count() as u64, "partition"),
                of.topic()
            );
            console.say(Style::Warning, text);
        }

        let facts = self.selected(facts);
        let mut lost_start = LostStart::find(of, &facts);
        if let Some(lost) = &mut lost_start {
            // An empty list of groups compares all of them.
            lost.compare(client, mirror, &[], console)?;
            lost.accept(&self.args.losses);
        }
        Ok((facts, lost_start))
    }

    /// Applies `--partition`.
    fn selected(&self, mut facts: Facts) -> Facts {
        let chosen = &self.args.load.partition;
        facts.partitions.retain(|number, _| chosen.is_empty() || chosen.contains(number));
        facts
    }

    /// Reports the problems of the first load, and lists each partition's segments again for the scan.
    fn prepare_scan(
        &self,
        view: &mut LoadView<'_>,
        lost_start: Option<&LostStart>,
        dirs: &[LogDir],
        console: &mut Console,
    ) -> Result<Vec<Option<PinnedLog>>, Failure> {
        let has_running_broker = view.is_moving;
        if self.args.cold && has_running_broker {
            return Err(Failure::Usage(
                "--cold would evict a running broker's page cache; profile a copy, or omit the option"
                    .to_owned(),
            ));
        }
        // If the coordinators need none of the records that retention has deleted, that deletion needs no warning.
        if lost_start.is_some_and(LostStart::is_saved) {
            view.confirm_state();
        }
        warn_about_partitions(view, console);
        if has_running_broker && !self.has_warned_about_broker.get() {
            console.say(Style::Warning, RUNNING_BROKER);
            self.has_warned_about_broker.set(true);
        }
        Ok(view.pin_logs(dirs))
    }
}

fn warn_about_scans(report: &Report, console: &mut Console) {
    let lists = report.coordinator.choose("ids", "groups");
    for error in report.partitions.iter().filter_map(|partition| partition.ids_error.as_ref()) {
        console.say(Style::Bad, format!("the estimate and the lists of {lists} are incomplete: {error}"));
    }
}

/// The cluster id in `meta.properties`, or else in a mirror's manifest.
fn cluster_id(dir: &LogDir, of: Coordinator) -> Option<String> {
    let mirrored = || Some(Manifest::read(dir.root(), of).ok()??.cluster_id);
    dir.meta_properties().and_then(|meta| meta.cluster_id.clone()).or_else(mirrored)
}

/// Opens the directories. One that cannot be opened is skipped here, because the load reports it.
fn open(directories: &[PathBuf]) -> Vec<LogDir> {
    directories.iter().flat_map(open_log_dir).collect()
}

/// The node id in each directory that a running broker holds, which is unknown without `meta.properties`.
pub(super) fn running_brokers(directories: &[PathBuf]) -> Vec<Option<i32>> {
    let held = open(directories).into_iter().filter(LogDir::is_held);
    held.map(|dir| node_id(&dir)).collect()
}

/// The sizes of a coordinator's partitions, by the replicas of `broker` where the directories have those.
pub(super) fn sizes(
    directories: &[PathBuf],
    of: Coordinator,
    broker: Option<i32>,
    group_loader: Option<KafkaLoader>,
) -> Sizes {
    let mut dirs = open(directories);
    dirs.sort_by_key(|dir| node_id(dir) != broker);
    Sizes::list(&dirs, of, group_loader)
}

/// The node ids of the directories that no broker holds.
pub(super) fn stopped_brokers(directories: &[PathBuf]) -> Vec<i32> {
    let unheld = open(directories).into_iter().filter(|dir| !dir.is_held());
    unheld.filter_map(|dir| node_id(&dir)).collect()
}

/// Chooses the model for a group coordinator of unknown version. Kafka 4.0 has the new loader, but writes the same
/// commits as 3.9, so the records do not always tell.
fn infer_group_loader(scans: &[Scan], dirs: &[LogDir]) -> KafkaLoader {
    if scans.iter().any(|scan| scan.commits.is_kafka4) {
        return KafkaLoader::Group4;
    }
    let metadata_version =
        dirs.iter().filter_map(|dir| Assignments::read(dir).ok()??.metadata_version()).max();
    if metadata_version.is_some_and(|version| version >= KAFKA_4_METADATA_VERSION) {
        return KafkaLoader::Group4;
    }

    // Both versions are possible. Kafka 4 is assumed if it is clearly slower, so that `--max-window` does not pass by a
    // lucky guess.
    let seconds = |loader: KafkaLoader| scans.iter().map(|scan| loader.seconds(scan.work)).sum::<f64>();
    if seconds(KafkaLoader::Group4) - seconds(KafkaLoader::Group3) > CLEARLY_SLOWER_SECONDS {
        KafkaLoader::Group4
    } else {
        KafkaLoader::Group3
    }
}

/// Builds the arguments that name this run's input in a suggested command.
pub(super) fn arguments(args: &ProfileArgs) -> AdviceArguments {
    let cluster = &args.cluster;
    // A `CommandLine` quotes the arguments for a shell. It always starts with the program's name, which is removed.
    let without_program =
        |line: CommandLine| line.to_string().trim_start_matches("redrive").trim_start().to_owned();

    let address = cluster.bootstrap_server.as_deref();
    let mut connection = shell_option("--bootstrap-server", address.unwrap_or("HOST:PORT"));
    if let Some(path) = &cluster.command_config {
        connection += &format!(" {}", shell_option("--command-config", path));
    }
    let input = match address {
        Some(_) => format!("{connection}{}", cluster.token_placeholder()),
        None => without_program(CommandLine::new("").paths(&args.directories)),
    };
    AdviceArguments { connection, input }
}
