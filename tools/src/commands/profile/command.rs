//! Runs `redrive profile`.

use std::path::PathBuf;
use std::time::Duration;

use redrive::replay::{Cancel, Checkpoints};

use super::analysis::{Analysis, Cluster};
use super::args::{ProfileArgs, ProfileFlags};
use super::broker_log::{self, Window};
use super::latest::Context;
use super::out::Out;
use super::report::Report;
use super::runs::{Run, RunKind, more_runs};
use super::scan::Scanner;
use super::text;
use super::verdict::Profile;
use crate::commands::mirror;
use crate::failure::{Failure, Status};
use crate::input::clock::Clock;
use crate::input::load::Format;
use crate::output::console::{Console, Style};
use crate::output::json::write_line;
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
    let observed = broker_log::read(&flags.broker_log)?;
    let report = if flags.cluster.bootstrap_server.is_some() {
        let dir = tempfile::tempdir().map_err(|source| Failure::Output {
            to: "a temporary mirror (set TMPDIR to choose its place)".to_owned(),
            source,
        })?;
        let copy = dir.path().join("mirror");
        let cancel = mirror::copy(&flags.cluster, &copy, console)?;
        Some(measure(&[copy], args, flags, &observed, Some(cancel), console)?)
    } else if args.directories.is_empty() && !flags.broker_log.is_empty() {
        None
    } else {
        Some(measure(&args.directories, args, flags, &observed, None, console)?)
    };
    if observed.is_empty() && !flags.broker_log.is_empty() {
        match report {
            Some(_) => console.say(Style::Warning, NO_LOADS),
            None => return Err(Failure::Input(NO_LOADS.to_owned())),
        }
    }
    let profile = Profile::new(report, observed, flags.max_window);
    let files = out.map(|out| out.write(&profile)).transpose()?.unwrap_or_default();
    let (paint, out) = (console.paint_out, &mut *console.out);
    let written = match (args.format, &profile.report) {
        (Format::Text, _) => text::write(out, &profile, &files, paint),
        (Format::Json, _) => write_line(out, &profile),
        (Format::Ndjson, Some(report)) => report.partitions.iter().try_for_each(|row| write_line(out, row)),
        (Format::Ndjson, None) => profile.observed_windows.iter().try_for_each(|row| write_line(out, row)),
    };
    let verdict = &profile.verdict;
    let status = console.finish(written, if verdict.is_bad() { Status::FoundWrong } else { Status::Fine })?;
    if verdict.max_window_exceeded {
        console.say(Style::Bad, format!("--max-window is exceeded: {}", verdict.headline));
    }
    Ok(status)
}

/// Loads and analyses the log, then times further loads.
fn measure(
    directories: &[PathBuf],
    args: &ProfileArgs,
    flags: &ProfileFlags,
    observed: &[Window],
    cancel: Option<Cancel>,
    console: &mut Console,
) -> Result<Report, Failure> {
    let begun_ms = now_ms();
    let mut loader = args.load.open(directories, &flags.load, console)?;
    loader.cancel = cancel.unwrap_or(loader.cancel);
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
    let leaders = dirs.iter().find_map(|dir| mirror::leaders(dir.root()));
    let cluster = Cluster {
        dirs: &dirs,
        topic: &args.load.topic,
        leaders: leaders.as_ref(),
        observed,
        heap: flags.broker_heap,
        id_expiration: flags.id_expiration.unwrap_or(ID_EXPIRATION),
        max_window: flags.max_window,
        clock: match (flags.now, &flags.cluster.bootstrap_server) {
            (None, Some(_)) => Clock::wall(),
            (now, _) => loader.clock(now)?,
        },
    };
    let context =
        Context { now_ms: cluster.clock.now_ms, id_expiration: cluster.id_expiration, cancel: &load.cancel };
    let scanner =
        Scanner { load: &load, context, limits: flags.load.limit.limits(), is_mirror: leaders.is_some() };
    let scans = scanner.run(&logs)?;
    for error in scans.iter().filter_map(|scan| scan.error.as_ref()) {
        console.say(Style::Bad, format!("the estimate and the lists of ids are incomplete: {error}"));
    }
    let mut report = Report::new(&load, Analysis::new(&scans, &cluster), scans);
    let mut runs = vec![Run::new(RunKind::AsFound, begun_ms, &load.loaded)];
    // Free the maps before the next load.
    drop(load.loaded);
    let is_brief = flags.has_default_runs && report.bytes > REPEATED_BYTES_MAX;
    let args = ProfileArgs { runs: if is_brief { 1 } else { args.runs }, ..args.clone() };
    more_runs(&mut runs, &replay, &load.cancel, &args, report.threads > 1 && !is_brief, &logs, console)?;
    report.set_runs(runs);
    Ok(report)
}
