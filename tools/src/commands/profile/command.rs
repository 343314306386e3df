//! Runs `redrive profile`.

use std::path::PathBuf;
use std::time::Duration;

use redrive::replay::{Cancel, Checkpoints};

use super::advice::{Advisor, SEGMENT_BYTES, SEGMENT_MS};
use super::analysis::{Analysis, Cluster};
use super::args::{ProfileArgs, ProfileFlags};
use super::broker_log::{self, Window};
use super::latest::Context;
use super::out::Out;
use super::report::Report;
use super::runs::{Run, RunKind, more_runs};
use super::scan::Scanner;
use super::settings::Settings;
use super::text;
use super::verdict::{Profile, unparsed};
use crate::cluster::ClusterFlags;
use crate::commands::mirror;
use crate::commands::mirror::Scope;
use crate::commands::temporary_mirror::TemporaryMirror;
use crate::failure::{Failure, Status};
use crate::input::clock::Clock;
use crate::input::coordinator::Coordinator;
use crate::input::load::Format;
use crate::input::manifest::Manifest;
use crate::output::console::{Console, Style};
use crate::output::json::write_line;
use crate::output::shell::CommandLine;
use crate::output::text::now_ms;

/// The default of `transactional.id.expiration.ms`.
const ID_EXPIRATION: Duration = Duration::from_secs(7 * 86_400);
/// Above this size, repeated loads would dominate the command's time.
const REPEATED_BYTES_MAX: u64 = 256_000_000;
const NO_LOADS: &str = "the broker log has no \"Finished loading N transaction metadata\" line; pass a server.log, \
                        plain or gzip, that covers a startup or leader change at INFO level";

/// Runs the command.
///
/// # Errors
/// As [`LoadArgs::load`](crate::load::LoadArgs::load), or an unusable output directory.
pub fn run(args: &ProfileArgs, console: &mut Console) -> Result<Status, Failure> {
    run_with(args, &ProfileFlags::default(), console)
}

pub(crate) fn run_with(
    args: &ProfileArgs,
    flags: &ProfileFlags,
    console: &mut Console,
) -> Result<Status, Failure> {
    let out = args.out.as_ref().map(|dir| Out::prepare(dir, &args.directories)).transpose()?;
    let log = broker_log::read(&flags.broker_log)?;
    let observed = &log.windows;
    let report = if let Some(copy) = TemporaryMirror::of(&flags.cluster, Scope::default(), console)? {
        let live =
            (copy.client.cancel.clone(), Settings::read(&copy.client, Coordinator::Transaction, console)?);
        Some(measure(std::slice::from_ref(&copy.path), args, flags, observed, Some(live), console)?)
    } else if args.directories.is_empty() && !flags.broker_log.is_empty() {
        None
    } else {
        Some(measure(&args.directories, args, flags, observed, None, console)?)
    };
    if observed.is_empty() && !flags.broker_log.is_empty() {
        let message =
            format!("{NO_LOADS}{}", unparsed(&log).map_or(String::new(), |text| format!(". {text}")));
        match report {
            Some(_) => console.say(Style::Warning, message),
            None => return Err(Failure::Input(message)),
        }
    }
    let profile = Profile::new(report, log, flags.max_window);
    let files = out.map(|out| out.write(&profile)).transpose()?.unwrap_or_default();
    let (paint, out) = (console.paint_out, &mut *console.out);
    let written = match (args.format, &profile.report) {
        (Format::Text, _) => text::write(out, &profile, &files, paint),
        (Format::Json, _) => write_line(out, &profile),
        (Format::Ndjson, Some(report)) => report.partitions.iter().try_for_each(|row| write_line(out, row)),
        (Format::Ndjson, None) => profile.log.windows.iter().try_for_each(|row| write_line(out, row)),
    };
    let verdict = &profile.verdict;
    let status = console.finish(written, if verdict.is_bad() { Status::FoundWrong } else { Status::Fine })?;
    if matches!(args.format, Format::Ndjson) {
        verdict.log_warnings.iter().for_each(|warning| console.say(Style::Warning, warning));
    }
    if verdict.max_window_exceeded {
        console.say(Style::Bad, format!("--max-window is exceeded: {}", verdict.headline));
    } else if verdict.is_undecided {
        console.say(
            Style::Bad,
            "--max-window cannot be confirmed: the broker log has unfinished loads or unparsed lines",
        );
    }
    Ok(status)
}

/// Loads and analyses the log, then times further loads.
fn measure(
    directories: &[PathBuf],
    args: &ProfileArgs,
    flags: &ProfileFlags,
    observed: &[Window],
    live: Option<(Cancel, Settings)>,
    console: &mut Console,
) -> Result<Report, Failure> {
    let begun_ms = now_ms();
    let mut loader = args.load.open(directories, &flags.load, console)?;
    let settings;
    (loader.cancel, settings) = live.unwrap_or((loader.cancel, Settings::default()));
    // Kafka reads every record, so only the later loads may start from a checkpoint.
    let replay = loader.replay.clone();
    loader.replay = loader.replay.checkpoints(Checkpoints::Off);
    let load = loader.run(true, console)?;
    if args.cold && load.loaded.is_moving {
        return Err(Failure::Usage(
            "--cold would evict a running broker's page cache; profile a copy, or omit the option".to_owned(),
        ));
    }
    load.warn(console);
    let (logs, dirs) = (load.pin_logs()?, load.replay.directories()?);
    let leaders = dirs.iter().find_map(|dir| mirror::leaders(dir.root(), Coordinator::Transaction));
    let (connection, input) = arguments(args, &flags.cluster);
    let advisor = Advisor {
        settings: &settings,
        connection: &connection,
        input: &input,
        has_directories: leaders.is_none(),
        topic: &args.load.topic,
        segment_ms: SEGMENT_MS[0],
    };
    let cluster = Cluster {
        advisor,
        dirs: &dirs,
        topic: &args.load.topic,
        leaders: leaders.as_ref(),
        observed,
        heap: flags.broker_heap,
        id_expiration: flags.id_expiration.or(settings.id_expiration()).unwrap_or(ID_EXPIRATION),
        max_window: flags.max_window,
        clock: match (flags.now, &flags.cluster.bootstrap_server) {
            (None, Some(_)) => Clock::wall(),
            (now, _) => loader.clock(now)?,
        },
    };
    let context =
        Context { now_ms: cluster.clock.now_ms, id_expiration: cluster.id_expiration, cancel: &load.cancel };
    let segment_bytes = settings.topic("segment.bytes").map_or(SEGMENT_BYTES, |bytes| bytes as u64);
    let mirrored_segment_bytes = leaders.is_some().then_some(segment_bytes);
    let scanner = Scanner { load: &load, context, limits: flags.load.limit.limits(), mirrored_segment_bytes };
    let scans = scanner.run(&logs)?;
    for error in scans.iter().filter_map(|scan| scan.error.as_ref()) {
        console.say(Style::Bad, format!("the estimate and the lists of ids are incomplete: {error}"));
    }
    let mut report = Report::new(&load, Analysis::new(&scans, &cluster), scans);
    report.bootstrap_server.clone_from(&flags.cluster.bootstrap_server);
    report.cluster_id = dirs.iter().find_map(|dir| {
        let mirrored = || Some(Manifest::read(dir.root(), Coordinator::Transaction).ok()??.cluster_id);
        dir.meta_properties().and_then(|meta| meta.cluster_id.clone()).or_else(mirrored)
    });
    let mut runs = vec![Run::new(RunKind::AsFound, begun_ms, &load.loaded)];
    // Free the maps before the next load.
    drop(load.loaded);
    let is_brief = flags.has_default_runs && report.bytes > REPEATED_BYTES_MAX;
    let args = ProfileArgs { runs: if is_brief { 1 } else { args.runs }, ..args.clone() };
    more_runs(&mut runs, &replay, &load.cancel, &args, report.threads > 1 && !is_brief, &logs, console)?;
    report.set_runs(runs);
    Ok(report)
}

/// Returns the arguments that name the cluster to Kafka's tools, and those that name the same log to redrive.
fn arguments(args: &ProfileArgs, cluster: &ClusterFlags) -> (String, String) {
    let address = cluster.bootstrap_server.as_deref();
    let empty = CommandLine::new("");
    let connection = empty.clone().option("--bootstrap-server", address.unwrap_or("HOST:PORT"));
    let connection =
        cluster.command_config.iter().fold(connection, |line, path| line.option("--command-config", path));
    let input = if address.is_some() { connection.clone() } else { empty.paths(&args.directories) };
    [connection, input]
        .map(|line| line.to_string().trim_start_matches("redrive").trim_start().to_owned())
        .into()
}
