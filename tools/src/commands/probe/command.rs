//! `redrive probe` on the command line.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{mem, thread};

use redrive::io::{FileSystem, replace_file};

use super::formats;
use super::poller::Poller;
use super::windows::{Report, Window};
use crate::cluster::{Bootstrap, Client, ClusterFlags};
use crate::failure::{Failure, Status};
use crate::input::values::parse_duration;
use crate::output::console::{Console, Style};
use crate::output::json::write_line;
use crate::output::staging::create_empty_directory;
use crate::output::text::{counted, duration};

const INTERVAL_MIN: Duration = Duration::from_millis(10);
const TICK: Duration = Duration::from_millis(20);
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
#[command(mut_arg("bootstrap_server", |arg| arg.required(true)))]
pub(crate) struct ProbeArgs {
    #[command(flatten)]
    cluster: ClusterFlags,

    /// Stop after this time [default: at Ctrl-C or SIGTERM]
    #[arg(long, value_parser = parse_duration)]
    duration: Option<Duration>,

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

    /// Prefix of the transactional ids to describe, to match an ACL
    #[arg(long, value_name = "PREFIX", default_value = "redrive-probe-")]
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
    poller: &'a Poller<'a>,
    printed: usize,
}

pub(crate) fn run(args: &ProbeArgs, console: &mut Console) -> Result<Status, Failure> {
    let client = &args.cluster.service_client(console)?;
    let (_, topology) = Bootstrap::connect(client)?;
    args.out.as_deref().map(create_empty_directory).transpose()?;
    let poller = &Poller::new(client, topology, &args.id_prefix, args.interval);
    let mut probe = Probe { args, client, poller, printed: 0 };
    let (result, report) = thread::scope(|scope| {
        let result = probe.supervise(console, |id| {
            thread::Builder::new().spawn_scoped(scope, move || poller.run(id)).map(drop)
        });
        client.cancel.cancel();
        (result, poller.state.lock().report.snapshot(poller.now_ms()))
    });
    if !report.has_answers() || !report.covers_all() {
        return result.and(Err(match report.covers_all() {
            true => Failure::Input(
                "no coordinator answered; check the brokers and their advertised.listeners".to_owned(),
            ),
            false => Failure::Interrupted,
        }));
    }
    // What was observed before a failure is still reported.
    let saved = args.out.as_deref().map_or(Ok(()), |dir| save(dir, &report));
    let out = &mut *console.out;
    let written =
        print(out, args.format, &report.unseen(&mut probe.printed)).and_then(|()| match args.format {
            Format::Text => writeln!(out, "{}", formats::summary(&report)),
            Format::Json => write_line(out, &report),
            Format::Ndjson => Ok(()),
            Format::Openmetrics => formats::open_metrics(out, &report),
        });
    result.and(saved)?;
    let is_too_long = args.max_window.is_some_and(|max| Duration::from_millis(report.longest_ms()) > max);
    console.finish(written, if is_too_long { Status::FoundWrong } else { Status::Fine })
}

impl Probe<'_> {
    /// Starts a thread for each new broker and prints windows as they end, until it is time to stop.
    fn supervise(
        &mut self,
        console: &mut Console,
        spawn: impl Fn(i32) -> io::Result<()>,
    ) -> Result<(), Failure> {
        let Self { args, client, poller, printed } = self;
        let (started, mut saved, mut running, mut is_ready) =
            (Instant::now(), Instant::now(), BTreeSet::new(), false);
        while !client.cancel.is_cancelled() {
            let mut state = poller.state.lock();
            state.fatal.take().map_or(Ok(()), Err)?;
            let mut new = state.topology.brokers.keys().copied().filter(|&id| running.insert(id));
            new.try_for_each(&spawn)
                .map_err(|error| Failure::Input(format!("cannot start a thread: {error}")))?;
            state.tick(poller.now_ms());
            let (warnings, report) = (mem::take(&mut state.warnings), &mut state.report);
            let (windows, count) = (report.unseen(printed), report.partitions.len() as u64);
            let was_ready = mem::replace(&mut is_ready, report.covers_all());
            let limit = if report.has_answers() { args.duration } else { Some(args.cluster.timeout()) };
            let due = args.out.as_ref().filter(|_| saved.elapsed() >= SAVE_INTERVAL);
            let due = due.map(|dir| (dir, report.snapshot(poller.now_ms())));
            drop(state);

            warnings.iter().for_each(|warning| console.say(Style::Warning, warning));
            if is_ready && !was_ready {
                let (all, interval) = (counted(count, "partition"), duration(args.interval));
                console.say(Style::Dim, format!("probing {all} every {interval}; Ctrl-C stops"));
            }
            if let Err(error) = print(&mut *console.out, args.format, &windows) {
                return console.finish(Err(error), Status::Fine).map(drop);
            }
            if let Some((dir, report)) = due {
                save(dir, &report)?;
                saved = Instant::now();
            }
            if is_ready && limit.is_some_and(|limit| started.elapsed() >= limit) {
                break;
            }
            client.sleep(TICK);
        }
        Ok(())
    }
}

fn print(out: &mut dyn Write, format: Format, windows: &[Window]) -> io::Result<()> {
    windows.iter().try_for_each(|window| match format {
        Format::Text => writeln!(out, "{}", formats::window_line(window)),
        Format::Ndjson => write_line(out, window),
        Format::Json | Format::Openmetrics => Ok(()),
    })?;
    out.flush()
}

fn save(dir: &Path, report: &Report) -> Result<(), Failure> {
    let file = |name: &str, write: fn(&mut dyn Write, &Report) -> io::Result<()>| {
        let (path, mut bytes) = (dir.join(name), Vec::new());
        write(&mut bytes, report)
            .and_then(|()| replace_file(&FileSystem, &path, &bytes).map_err(|error| error.source))
            .map_err(|source| Failure::Output { to: path.display().to_string(), source })
    };
    file("probe.json", write_line)?;
    file("probe.prom", formats::open_metrics)?;
    file("probe.hlog", formats::histograms)?;
    file("report.html", formats::html)
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    Some(parse_duration(text)?)
        .filter(|interval| *interval >= INTERVAL_MIN)
        .ok_or_else(|| "must be at least 10ms".to_owned())
}
