//! `redrive probe` on the command line: its options, and the main thread, which prints what the polling threads find.
//!
//! - A *window* is a period in which a partition's coordinator was unavailable.
//! - With `--wait-for`, the probe is a *gate*. The gate is closed until the cluster is in the wanted state, and its
//!   *obstacle* is the reason why it is closed.
//! - Without `--wait-for`, a probe that serves metrics or writes files is an *exporter*.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use std::{mem, thread};

use clap::builder::ArgPredicate;
use serde::Serialize;

use super::discovery::Discovery;
use super::gate::{Gate, Goal};
use super::names::Names;
use super::poller::{LinkId, PollSettings, Poller, PollerState};
use super::restart::{self, Restart};
use super::windows::{ProbeReport, REPEATED_ELECTION, Window};
use super::{formats, http};
use crate::cluster::{Client, ClusterFlags};
use crate::diagnosis::facts::LossFlags;
use crate::diagnosis::loading::{LoadProgress, RESTART_WARNING, outlook};
use crate::diagnosis::question::DEFAULT_ID_PREFIX;
use crate::failure::{Failure, Status};
use crate::input::coordinator::Coordinators;
use crate::input::values::parse_duration;
use crate::output::console::{Console, Style};
use crate::output::destination::save_file;
use crate::output::json::write_line;
use crate::output::metrics::Dialect;
use crate::output::staging::create_empty_directory;
use crate::output::text::{counted, duration};
use crate::output::wrap::Wrap;
use crate::parallel::spawn;

const INTERVAL_MIN: Duration = Duration::from_millis(10);
/// How often the main thread looks at the poller's state.
const TICK: Duration = Duration::from_millis(20);
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// How often a closed gate may say why.
const GATE_INTERVAL: Duration = Duration::from_secs(1);
/// How often a closed gate repeats an unchanged reason, with the time that is left.
const TIME_LEFT_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
#[command(mut_arg("bootstrap_server", |arg| arg.required(true)))]
#[command(mut_arg("timeout", |arg| {
    arg.default_value_if("wait_for", ArgPredicate::IsPresent, "10m")
        .long_help(None)
        .help("How long to wait for the first coordinator [default: 30s, or no limit with --metrics-listen or --out], or for --wait-for [default: 10m]")
}))]
#[command(mut_arg("accept_lost_ids", |arg| arg.requires("wait_for")))]
pub(crate) struct ProbeArgs {
    #[command(flatten)]
    cluster: ClusterFlags,

    /// Which coordinators to probe [default: each that the cluster has and the ACLs allow]
    #[arg(long, value_enum)]
    coordinator: Option<Coordinators>,

    /// Watch only this group's coordinator, also where the internal topics are hidden; repeat it for several
    ///
    /// It needs DESCRIBE on the group. Like any client, it makes Kafka create __consumer_offsets if that is absent.
    #[arg(long = "group", value_name = "ID", conflicts_with_all = ["coordinator", "id_prefix"])]
    groups: Vec<String>,

    /// The same for a transactional id
    #[arg(long = "transactional-id", value_name = "ID", conflicts_with_all = ["coordinator", "id_prefix"])]
    transactional_ids: Vec<String>,

    /// Stop after this time [default: at Ctrl-C or SIGTERM]
    #[arg(long, value_parser = parse_duration)]
    duration: Option<Duration>,

    /// Stop once the cluster is in this state; exit with status 1 if it is not within --timeout
    #[arg(long, value_enum, value_name = "STATE", conflicts_with = "duration")]
    wait_for: Option<Goal>,

    /// How long that state must last without a window or an election
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_duration, requires = "wait_for")]
    stable_for: Duration,

    #[command(flatten)]
    losses: LossFlags,

    /// Serve Prometheus metrics at /metrics, on loopback unless an IP is given
    #[arg(long, value_name = "[IP:]PORT", value_parser = http::parse_address)]
    metrics_listen: Option<SocketAddr>,

    /// Time between the probes of a broker, at least 10ms
    #[arg(long, value_name = "DURATION", default_value = "100ms", value_parser = parse_interval)]
    interval: Duration,

    /// Exit with status 1 if a window is longer than this
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    max_window: Option<Duration>,

    /// Write report.html, probe.json, probe.hlog and probe.prom here
    ///
    /// The directory must be new or empty. The files are replaced every 10 seconds, and at the end.
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,

    /// Prefix of the transactional ids and groups to ask about, to match an ACL
    #[arg(long, value_name = "PREFIX", default_value = DEFAULT_ID_PREFIX)]
    id_prefix: String,

    /// Output format
    #[arg(long, value_enum, default_value = "text")]
    format: Format,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Format {
    /// A line when each window ends, then a summary
    Text,
    /// One JSON document at the end
    Json,
    /// A JSON object when each window ends
    Ndjson,
    /// OpenMetrics text at the end
    Openmetrics,
}

/// The main thread's part of a probe.
struct Probe<'a> {
    args: &'a ProbeArgs,
    client: &'a Client,
    started: Instant,
    gate: Option<Gate>,
    /// The number of windows that have been printed.
    printed: usize,
    /// Whether every partition has been probed, apart from those of a coordinator that appeared later.
    has_covered: bool,
}

/// What one pass of the main thread takes from the poller's state, to print it without the lock.
struct Update {
    warnings: Vec<String>,
    /// The windows that have ended since the last pass.
    windows: Vec<Window>,
    /// The number of partitions or ids as text, such as "50 partitions". It is `None` until each has been probed.
    coverage: Option<String>,
    /// Whether any coordinator was found serving, loading or unable to write.
    has_answers: bool,
    /// Whether some partition has never been probed for want of a login. It is then neither available nor in a window.
    is_locked_out: bool,
    /// The description of the cluster, if the gate's state is reached.
    outcome: Option<String>,
    loads: Vec<LoadProgress>,
    /// See [`Gate::wait_left`].
    wait_left: Option<Duration>,
    /// The report, if the files in `--out` are due.
    report_to_save: Option<ProbeReport>,
}

/// Says why a gate is closed, without flooding the terminal.
struct WaitingMessages {
    said_at: Instant,
    /// The obstacle in the last message.
    obstacle: String,
    /// The number of loads whose sizes the last message had.
    sized_loads: usize,
    has_warned_about_restart: bool,
}

/// A line of `--format ndjson`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct WindowLine<'a> {
    #[serde(flatten)]
    window: &'a Window,
    cluster_id: &'a str,
}

pub(crate) fn run(args: &ProbeArgs, console: &mut Console) -> Result<Status, Failure> {
    let names = Names::new(&args.transactional_ids, &args.groups);
    if names.is_some() && args.wait_for > Some(Goal::Serving) {
        return Err(Failure::Usage(
            "named ids may not show their replicas, so with --group or --transactional-id use --wait-for serving".to_owned(),
        ));
    }

    let mut client = args.cluster.service_client(console)?;
    let is_exporter = (args.metrics_listen.is_some() || args.out.is_some()) && args.wait_for.is_none();
    if is_exporter {
        // After a reboot an exporter may start before the cluster, whose absence it then has to report.
        let limit = args.duration.map_or(Duration::MAX, |time| time.max(client.timeout()));
        client.retry_timeout.get_or_insert(limit);
    }
    let client = &client;
    let started = Instant::now();
    let endpoint = args.metrics_listen.map(http::bind).transpose()?;
    if let Some(dir) = args.out.as_deref() {
        create_empty_directory(dir)?;
    }

    let settings = PollSettings {
        names: names.as_ref(),
        id_prefix: &args.id_prefix,
        interval: args.interval,
        is_gate: args.wait_for.is_some(),
        is_exporter,
    };
    let gate = args.wait_for.map(|goal| Gate::new(goal, args.stable_for));
    let mut probe = Probe { args, client, started, gate, printed: 0, has_covered: false };

    // The metrics endpoint starts first. The poller is set here once a coordinator has been found.
    let connected = OnceLock::<Poller<'_>>::new();
    let render = |out: &mut dyn Write| match connected.get().map(|poller| poller.state.lock().snapshot()) {
        Some(report) => formats::prometheus(out, &report),
        None => formats::prometheus_while_waiting(out, &client.bootstrap.join(",")),
    };
    let (result, report) = thread::scope(|scope| {
        let mut observe = || -> Result<_, Failure> {
            if let Some((listener, address)) = &endpoint {
                console.say(Style::Dim, format!("serving metrics at http://{address}/metrics"));
                spawn(scope, || http::serve(listener, client, &render))?;
            }
            let mut discovery = Discovery::new(client, args.coordinator, settings);
            let poller = discovery.connect(console)?;
            let poller = connected.get_or_init(|| poller);
            spawn(scope, move || discovery.run(poller))?;
            let result = probe.supervise(poller, console, |id| spawn(scope, move || poller.run(id)));
            Ok((result, poller.state.lock().snapshot()))
        };
        let observed = observe();
        // The scope waits for the other threads, also after an error.
        client.cancel.cancel();
        observed
    })?;

    // A probe that stopped before it had probed every partition has nothing to report. This does not apply to a gate,
    // which reports its obstacle if it runs out of time. Here and below, an error in `result` takes precedence.
    if args.wait_for.is_none() && !probe.has_covered {
        return result.and(Err(Failure::Interrupted));
    }
    if !report.has_answers() {
        let mut reason =
            "no coordinator answered; check the brokers and their advertised.listeners".to_owned();
        if names.is_some() {
            reason += ", and that offsets.topic.replication.factor and transaction.state.log.replication.factor do not \
                       exceed the number of brokers";
        }
        return result.and(Err(Failure::Input(reason)));
    }

    // Observations made before a failure are still reported.
    let saved = match args.out.as_deref() {
        Some(dir) => save(dir, &report),
        None => Ok(()),
    };
    let wrap = console.wrap();
    let last_windows = report.unseen(&mut probe.printed);
    let written = print_at_end(&mut *console.out, args.format, wrap, &report, &last_windows);
    result.and(saved)?;

    let is_too_long = violates_max_window(args.max_window, &report, console);
    let is_closed = probe.gate.is_some_and(|gate| gate.obstacle.is_some());
    console.finish(written, if is_too_long || is_closed { Status::FoundWrong } else { Status::Fine })
}

/// Whether a window was longer than `--max-window`, or may have been. In the second case it also prints why.
fn violates_max_window(max_window: Option<Duration>, report: &ProbeReport, console: &mut Console) -> bool {
    let exceeds = |ms: u64| max_window.is_some_and(|max| Duration::from_millis(ms) > max);
    if exceeds(report.longest_ms()) {
        return true;
    }
    let may_exceed = report.longest_uncertain_ms().is_some_and(exceeds);
    if may_exceed {
        console.say(Style::Bad, format!("--max-window cannot be confirmed: {REPEATED_ELECTION}"));
    }
    may_exceed
}

impl Probe<'_> {
    /// Starts a thread for each new broker and prints windows as they end, until it is time to stop.
    fn supervise(
        &mut self,
        poller: &Poller<'_>,
        console: &mut Console,
        spawn: impl Fn(LinkId) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let Self { args, client, .. } = *self;
        let cluster_id = poller.state.lock().report.cluster_id.clone();
        // `self.started` is earlier, because it includes the wait for the first coordinator.
        let polling_since = Instant::now();
        let mut saved_at = polling_since;
        let mut polled_links = BTreeSet::new();
        let mut was_covered = false;
        let mut messages = WaitingMessages {
            said_at: polling_since,
            obstacle: String::new(),
            sized_loads: 0,
            has_warned_about_restart: false,
        };

        while !client.cancel.is_cancelled() {
            let mut state = poller.state.lock();
            if let Some(error) = state.fatal.take() {
                return Err(error.into());
            }
            // Each coordinator of each broker gets its own thread.
            for &broker in state.topology.brokers.keys() {
                for topic in &state.topology.topics {
                    let link = (broker, topic.coordinator);
                    let is_new = polled_links.insert(link);
                    if is_new {
                        spawn(link)?;
                    }
                }
            }
            let is_save_due = args.out.is_some() && saved_at.elapsed() >= SAVE_INTERVAL;
            let update = self.update(&mut state, is_save_due);
            drop(state);

            update.warnings.iter().for_each(|warning| console.say(Style::Warning, warning));
            if !was_covered && let Some(all) = &update.coverage {
                let interval = duration(args.interval);
                console.say(Style::Dim, format!("probing {all} every {interval}; Ctrl-C stops"));
            }
            was_covered = update.coverage.is_some();
            let wrap = console.wrap();
            if let Err(error) = print(&mut *console.out, args.format, wrap, &cluster_id, &update.windows) {
                console.finish(Err(error), Status::Fine)?;
                // The program that read the output has exited. A gate continues, because its result is its exit status.
                if self.gate.is_none() {
                    return Ok(());
                }
            }
            if let (Some(dir), Some(report)) = (&args.out, &update.report_to_save) {
                save(dir, report)?;
                saved_at = Instant::now();
            }

            if let Some(outcome) = &update.outcome {
                let has_verdict = self.decide_gate(poller, outcome, console)?;
                if has_verdict {
                    return Ok(());
                }
            }

            if self.has_timed_out(&update, polling_since, &mut messages, console)? {
                return Ok(());
            }
            client.sleep(TICK);
        }

        // An interrupted gate must not look open.
        if self.gate.is_some() { Err(Failure::Interrupted) } else { Ok(()) }
    }

    /// Returns whether `--timeout` or `--duration` ends the probe. While a gate still waits, says why it is closed.
    /// Fails if a login is still missing after `--timeout`.
    fn has_timed_out(
        &self,
        update: &Update,
        polling_since: Instant,
        messages: &mut WaitingMessages,
        console: &mut Console,
    ) -> Result<bool, Failure> {
        let Self { args, client, .. } = *self;
        // Until a coordinator has answered, `--timeout` applies instead of `--duration`.
        let limit = if update.has_answers { args.duration } else { Some(client.timeout()) };
        match self.gate.as_ref().and_then(|gate| gate.obstacle.as_ref()) {
            Some(obstacle) if self.started.elapsed() >= client.timeout() => {
                let limit = duration(client.timeout());
                let reason = update.with_time_left(obstacle);
                console.say(Style::Bad, format!("not ready after {limit} (--timeout): {reason}"));
                Ok(true)
            }
            Some(obstacle) => {
                messages.say(obstacle, update, console);
                Ok(false)
            }
            None if update.is_locked_out && polling_since.elapsed() >= client.timeout() => {
                Err(Failure::Input(client.timed_out("cannot log in to every coordinator")))
            }
            None => Ok(self.has_covered && limit.is_some_and(|limit| polling_since.elapsed() >= limit)),
        }
    }

    /// Updates the gate, and takes what is new from the state.
    fn update(&mut self, state: &mut PollerState, is_save_due: bool) -> Update {
        state.observe_silent_brokers();
        let outcome = self.gate.as_mut().and_then(|gate| gate.update(state));

        let report = &state.report;
        let coverage = report.covers_all().then(|| counted(report.partitions.len() as u64, report.noun()));
        self.has_covered |= coverage.is_some();
        Update {
            windows: report.unseen(&mut self.printed),
            coverage,
            has_answers: report.has_answers(),
            is_locked_out: !self.has_covered && state.links.values().any(|link| link.lacks_credentials),
            outcome,
            loads: state.loads(),
            wait_left: self.gate.as_ref().and_then(|gate| gate.wait_left),
            warnings: mem::take(&mut state.warnings),
            report_to_save: is_save_due.then(|| state.snapshot()),
        }
    }

    /// Checks whether a restart is safe, once the cluster is in the gate's state, and prints the verdict.
    ///
    /// Returns false if there is no verdict yet, so that the check must be repeated. "Unsafe" is a final verdict,
    /// because waiting longer would not make the restart safe.
    fn decide_gate(
        &mut self,
        poller: &Poller<'_>,
        outcome: &str,
        console: &mut Console,
    ) -> Result<bool, Failure> {
        // The step after `--wait-for serving` only starts a broker, so it needs no check. The step after any other goal
        // stops a broker or moves a leader, which makes a coordinator load its log.
        if self.args.wait_for == Some(Goal::Serving) {
            console.say(Style::Good, outcome);
            return Ok(true);
        }
        let coordinators: Vec<_> =
            poller.state.lock().topology.topics.iter().map(|topic| topic.coordinator).collect();
        match restart::check(self.client, &self.args.cluster, &self.args.losses, &coordinators, console)? {
            Restart::Safe(caveat) => console.say(Style::Good, format!("{outcome}{caveat}")),
            Restart::Unsafe(obstacle) => {
                console.say(Style::Bad, format!("not ready: {obstacle}"));
                self.close_gate(obstacle);
            }
            Restart::Undecided(obstacle) => {
                self.close_gate(obstacle);
                self.client.sleep(GATE_INTERVAL);
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn close_gate(&mut self, obstacle: String) {
        if let Some(gate) = &mut self.gate {
            gate.obstacle = Some(obstacle);
        }
    }
}

impl WaitingMessages {
    fn say(&mut self, obstacle: &str, update: &Update, console: &mut Console) {
        let load = update.loads.iter().max_by_key(|load| load.rank());
        let silence = self.said_at.elapsed();
        let sized_loads = update.loads.iter().filter(|load| load.bytes.is_some()).count();
        let has_changed = obstacle != self.obstacle || sized_loads != self.sized_loads;
        let has_new_obstacle = has_changed && silence >= GATE_INTERVAL;
        let has_time_left = load.is_some() || update.wait_left.is_some();
        let has_new_estimate = has_time_left && silence >= TIME_LEFT_INTERVAL;
        if !has_new_obstacle && !has_new_estimate {
            return;
        }

        if !self.has_warned_about_restart
            && let Some(load) = load
        {
            console.say(Style::Warning, format!("{}. {RESTART_WARNING}", load.headline()));
            self.has_warned_about_restart = true;
        }
        console.say(Style::Dim, format!("waiting: {}", update.with_time_left(obstacle)));
        self.said_at = Instant::now();
        self.sized_loads = sized_loads;
        obstacle.clone_into(&mut self.obstacle);
    }
}

impl Update {
    /// Adds to a gate's obstacle for how long it will last, if that is known.
    fn with_time_left(&self, obstacle: &str) -> String {
        if let Some(left) = self.wait_left {
            let whole_seconds = Duration::from_secs(left.as_secs_f64().ceil() as u64);
            return format!("{obstacle}, so the state must last {} longer", duration(whole_seconds));
        }
        if self.loads.is_empty() {
            obstacle.to_owned()
        } else {
            format!("{obstacle}; {}", outlook(&self.loads))
        }
    }
}

/// Prints windows that have ended, in the formats that have a line for each.
fn print(
    out: &mut dyn Write,
    format: Format,
    wrap: Wrap,
    cluster_id: &str,
    windows: &[Window],
) -> io::Result<()> {
    windows.iter().try_for_each(|window| match format {
        Format::Text => wrap.write(out, "", 2, &formats::window_line(window)),
        Format::Ndjson => write_line(out, &WindowLine { window, cluster_id }),
        Format::Json | Format::Openmetrics => Ok(()),
    })?;
    out.flush()
}

/// Prints the windows that have not been printed yet, and then the output that the format has at the end.
fn print_at_end(
    out: &mut dyn Write,
    format: Format,
    wrap: Wrap,
    report: &ProbeReport,
    last_windows: &[Window],
) -> io::Result<()> {
    print(out, format, wrap, &report.cluster_id, last_windows)?;
    match format {
        Format::Text => wrap.write(out, "", 2, &formats::summary(report)),
        Format::Json => write_line(out, report),
        Format::Ndjson => Ok(()),
        Format::Openmetrics => formats::metrics(out, report, Dialect::OpenMetrics),
    }
}

/// Replaces the files of `--out`.
fn save(dir: &Path, report: &ProbeReport) -> Result<(), Failure> {
    let file = |name: &str, write: fn(&mut dyn Write, &ProbeReport) -> io::Result<()>| {
        save_file(&dir.join(name), |out| write(out, report))
    };
    file("probe.json", write_line)?;
    file("probe.prom", formats::prometheus)?;
    file("probe.hlog", formats::histograms)?;
    file("report.html", formats::html)
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let interval = parse_duration(text)?;
    if interval < INTERVAL_MIN {
        return Err("must be at least 10ms".to_owned());
    }
    Ok(interval)
}
