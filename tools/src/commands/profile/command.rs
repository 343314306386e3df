//! Runs `redrive profile`.

use std::slice;

use super::args::{ProfileArgs, ProfileFlags};
use super::broker_log::{self, BrokerLog};
use super::measure::Input;
use super::out::Out;
use super::report::Report;
use super::summary::Profile;
use super::text;
use super::verdict::{Section, unparsed};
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
    let scope = Scope { coordinators: selected.unwrap_or_default(), groups: &[] };
    let mirror = TemporaryMirror::of(&flags.cluster, scope, console)?;
    let directories = mirror.as_ref().map_or(&args.directories[..], |mirror| slice::from_ref(&mirror.path));
    let has_input = !directories.is_empty() || flags.broker_log.is_empty();
    let input = Input { directories, client: mirror.as_ref().map(|mirror| &mirror.client), args, flags };
    let reports = if has_input { measure(&input, selected, &logs, console)? } else { [None, None] };

    let has_window = |of: Coordinator| match has_input {
        true => reports[of as usize].is_some(),
        false => !logs[of as usize].windows.is_empty(),
    };
    let has_only_groups = has_window(Coordinator::Group) && !has_window(Coordinator::Transaction);
    let gated = selected
        .unwrap_or(if has_only_groups { Coordinators::Group } else { Coordinators::Transaction }.list());
    for &of in
        gated.iter().filter(|of| logs[**of as usize].is_given && logs[**of as usize].windows.is_empty())
    {
        let message = no_loads(of, &logs[of as usize]);
        if !has_input && (flags.max_window.is_some() || !gated.iter().copied().any(has_window)) {
            return Err(Failure::Input(message));
        }
        console.say(Style::Warning, message);
    }
    // A gate that was written for the transaction coordinator must not pass on the other one.
    let is_misdirected = selected.is_none() && has_only_groups && flags.max_window.is_some();
    let max_window = flags.max_window.filter(|_| !is_misdirected);
    let sections = Coordinator::ALL.into_iter().zip(reports).zip(logs).filter_map(|((of, report), log)| {
        let is_gated = gated.contains(&of);
        let is_found = report.is_some() || !log.windows.is_empty() || log.unparsed_lines > 0;
        (is_gated || is_found && selected.is_none())
            .then(|| Section::new(of, report, log, is_gated, max_window))
    });
    let status = print(&Profile::new(sections.collect(), max_window), out, args.format, console)?;
    if is_misdirected {
        let reason = "--max-window is for the transaction coordinator, and the input has only the group coordinator's \
                      log or loads; add --coordinator group";
        return Err(Failure::Input(reason.to_owned()));
    }
    Ok(status)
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

/// Profiles the selected logs, or else those that the input has. By coordinator.
fn measure(
    input: &Input<'_>,
    selected: Option<&[Coordinator]>,
    logs: &[BrokerLog; 2],
    console: &mut Console,
) -> Result<[Option<Report>; 2], Failure> {
    let found = input.coordinators();
    let required =
        selected.unwrap_or(if found == [Coordinator::Group] { &found } else { &[Coordinator::Transaction] });
    let mut reports = [None, None];
    for of in Coordinator::ALL {
        let is_required = required.contains(&of);
        if is_required || selected.is_none() && found.contains(&of) {
            match input.measure(of, &logs[of as usize], is_required, console) {
                Err(failure) if !is_required && failure.code() != Failure::Interrupted.code() => {
                    console.say(Style::Warning, format!("cannot profile {}: {failure}", of.topic()));
                }
                report => reports[of as usize] = Some(report?),
            }
        }
    }
    Ok(reports)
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
    console: &mut Console,
) -> Result<Status, Failure> {
    let files = files.map(|files| files.write(profile)).transpose()?.unwrap_or_default();
    let (paint, out) = (console.paint_out, &mut *console.out);
    let written = match format {
        Format::Text => text::write(out, profile, &files, paint),
        Format::Json => write_line(out, profile),
        Format::Ndjson => profile.gated().try_for_each(|section| match &section.report {
            Some(report) => report.partitions.iter().try_for_each(|row| write_line(out, row)),
            None => section.log.windows.iter().try_for_each(|row| write_line(out, row)),
        }),
    };
    let status =
        console.finish(written, if profile.verdict.is_bad() { Status::FoundWrong } else { Status::Fine })?;
    for Section { verdict, .. } in profile.gated() {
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
