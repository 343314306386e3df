//! Runs `redrive profile`.

use std::cell::{Cell, OnceCell};
use std::slice;

use super::args::{ProfileArgs, ProfileFlags};
use super::explanation::broker_log::{self, BrokerLog};
use super::presentation::out::Out;
use super::presentation::summary::Profile;
use super::presentation::verdict::{Section, unparsed};
use super::presentation::{metrics, screen, text};
use super::statistics::measure::Input;
use crate::commands::mirror::Scope;
use crate::commands::temporary_mirror::TemporaryMirror;
use crate::failure::{Failure, Status};
use crate::input::coordinator::{Coordinator, Coordinators};
use crate::input::load::Format;
use crate::output::console::{Console, Style};
use crate::output::json::write_line;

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
    let selected = selection(args, flags)?;
    let out = args.out.as_ref().map(|dir| Out::prepare(dir, &args.directories)).transpose()?;
    let logs = broker_log::read(&flags.broker_log)?;
    let scope = Scope {
        topics: &[],
        coordinators: selected.unwrap_or_default(),
        takes_all_readable: selected.is_none(),
        groups: &[],
    };
    let mirror = TemporaryMirror::of(&flags.cluster, scope, console)?;
    let directories = mirror.as_ref().map_or(&args.directories[..], |mirror| slice::from_ref(&mirror.path));
    let has_input = !directories.is_empty() || flags.broker_log.is_empty();
    if flags.metrics_file.is_some() && !has_input {
        return Err(Failure::Usage("--metrics-file needs a log directory or --bootstrap-server".to_owned()));
    }

    let shows_details = flags.details || args.cold || !flags.has_default_runs && args.runs > 0;
    // One screen has no load times, so the loads that only measure them are skipped.
    let shows_runs = shows_details || args.format != Format::Text || out.is_some();
    let args = &ProfileArgs { runs: if shows_runs { args.runs } else { 0 }, ..args.clone() };
    let client = mirror.as_ref().map(|mirror| &mirror.client);
    let input = Input {
        directories,
        client,
        args,
        flags,
        has_warned_about_broker: Cell::new(false),
        owners: OnceCell::new(),
    };
    let mut reports = [None, None];
    if has_input {
        for of in selected.map_or_else(|| or_transaction(input.coordinators()), <[_]>::to_vec) {
            reports[of as usize] = Some(input.measure(of, &logs[of as usize], console)?);
        }
    }

    let is_found = |of: &Coordinator| {
        let log = &logs[*of as usize];
        reports[*of as usize].is_some() || !log.windows.is_empty() || log.unparsed_lines > 0
    };
    let found = Coordinator::ALL.into_iter().filter(is_found).collect();
    let covered = selected.map_or_else(|| or_transaction(found), <[_]>::to_vec);
    let has_loads = covered.iter().any(|of| !logs[*of as usize].windows.is_empty());
    for &of in
        covered.iter().filter(|of| logs[**of as usize].is_given && logs[**of as usize].windows.is_empty())
    {
        let message = no_loads(of, &logs[of as usize]);
        if !has_input && (flags.max_window.is_some() || !has_loads) {
            return Err(Failure::Input(message));
        }
        console.say(Style::Warning, message);
    }
    let all = Coordinator::ALL.into_iter().zip(reports).zip(logs);
    let sections = all.filter(|((of, _), _)| covered.contains(of));
    let sections = sections.map(|((of, report), log)| Section::new(of, report, log, flags.max_window));
    // A gate that passes must say that it has seen only one of the logs.
    let names_other_log = selected.is_none() && flags.max_window.is_some();
    let profile = Profile::new(sections.collect(), names_other_log);
    if let Some(path) = &flags.metrics_file {
        metrics::save(path, &profile, flags.max_window)?;
    }
    print(&profile, out, args.format, shows_details, console)
}

/// Without either log, the attempt to read the transaction log explains what is missing.
fn or_transaction(found: Vec<Coordinator>) -> Vec<Coordinator> {
    if found.is_empty() { vec![Coordinator::Transaction] } else { found }
}

/// The coordinators that `--coordinator` or `--topic` names.
fn selection(args: &ProfileArgs, flags: &ProfileFlags) -> Result<Option<&'static [Coordinator]>, Failure> {
    let by_topic = match Coordinator::ALL.into_iter().find(|of| of.topic() == args.load.topic) {
        Some(Coordinator::Transaction) => None,
        Some(Coordinator::Group) => Some(Coordinators::Group),
        None => Some(Coordinators::Transaction),
    };
    if by_topic.zip(flags.coordinator).is_some_and(|(by_topic, named)| by_topic != named) {
        return Err(Failure::Usage("--topic and --coordinator name different logs; omit one".to_owned()));
    }
    Ok(flags.coordinator.or(by_topic).map(Coordinators::list))
}

fn no_loads(of: Coordinator, log: &BrokerLog) -> String {
    let line = of.choose(
        "\"Finished loading N transaction metadata\" line",
        "\"Finished loading\" line about __consumer_offsets",
    );
    format!(
        "the broker log has no {line}; pass a server.log, plain or gzip, that covers a startup or leader change at INFO level{}",
        unparsed(log).map_or(String::new(), |text| format!(". {text}"))
    )
}

fn print(
    profile: &Profile,
    files: Option<Out>,
    format: Format,
    shows_details: bool,
    console: &mut Console,
) -> Result<Status, Failure> {
    let files = files.map(|files| files.write(profile)).transpose()?.unwrap_or_default();
    let paint = console.paint_out;
    let wrap = console.wrap();
    let out = &mut *console.out;
    let written = match format {
        Format::Text if shows_details => text::write(out, profile, &files, paint, wrap),
        Format::Text => screen::write(out, profile, &files, paint, wrap),
        Format::Json => write_line(out, profile),
        Format::Ndjson => profile.sections.iter().try_for_each(|section| match &section.report {
            Some(report) => report.partitions.iter().try_for_each(|row| write_line(out, row)),
            None => section.log.windows.iter().try_for_each(|row| write_line(out, row)),
        }),
    };
    let status =
        console.finish(written, if profile.verdict.is_bad() { Status::FoundWrong } else { Status::Fine })?;
    for Section { verdict, .. } in &profile.sections {
        if format == Format::Ndjson {
            verdict.log_warnings.iter().for_each(|warning| console.say(Style::Warning, warning));
        }
        if verdict.max_window_exceeded {
            console.say(Style::Bad, format!("--max-window is exceeded: {}", verdict.headline));
        } else if verdict.is_undecided {
            let reason = "the broker log has failed or unfinished loads, or unparsed lines";
            console.say(Style::Bad, format!("--max-window cannot be confirmed: {reason}"));
        }
    }
    Ok(status)
}
