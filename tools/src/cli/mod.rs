//! Parses the command line, prepares the process, and runs the command.
//!
//! `definition` declares the commands. `flags` adds further options to them, and `help` adds examples. After parsing,
//! `logging` starts, `resolve` turns path arguments into log directories, and `dispatch` below calls the command.

pub(crate) mod definition;
mod flags;
mod help;
mod logging;
pub mod manual;
mod resolve;

use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{ArgMatches, Subcommand};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use self::definition::{AddedCommand, definition};
pub use self::definition::{Cli, Command};
use self::flags::{GlobalFlags, parsed};
use crate::commands::dump::DumpStatus;
use crate::commands::{
    abort, checkpoint, compact, describe, describe_producers, dump, find_hanging, generate, list, mirror,
    offsets, probe, profile, read, recover, replay, verify,
};
use crate::failure::{Failure, Status};
use crate::input::journal;
use crate::input::paths::{self, Access};
use crate::output::console::{ColorChoice, Console, Style};
use crate::output::text::{is_hostile, sanitize};
use crate::process::signals::end_on_interrupt;
use crate::process::{memory, signals};
use crate::restart;

/// Runs a command line and returns the exit status. A failure is reported in one line on standard error.
///
/// It installs handlers for SIGINT, SIGTERM and SIGHUP. It cannot bound the memory of the calling program, so
/// `--memory` limits only the maps that a load builds.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    execute(flags::expand_lists(args), MemoryScope::MapsOnly)
}

/// Like [`run`], and `--memory` bounds the whole process. The global allocator must be `BoundedAllocator`.
#[doc(hidden)]
pub fn run_bounded(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    execute(flags::expand_lists(args), MemoryScope::Process)
}

/// The memory that `--memory` limits.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MemoryScope {
    /// The maps that a load builds.
    MapsOnly,
    /// All allocations of the process.
    Process,
}

fn execute(args: Vec<OsString>, memory_scope: MemoryScope) -> ExitCode {
    let matches = match definition().try_get_matches_from(&args) {
        Ok(matches) => matches,
        Err(error) => return explain(&error, ColorChoice::guess(&args)),
    };

    raise_open_file_limit();
    let color = matches.get_one("color").copied().unwrap_or_default();
    let mut console = Console::new(color, matches.get_flag("quiet"));

    match prepare_process(&matches, memory_scope).and_then(|()| dispatch(&matches, &mut console)) {
        Ok(status) => {
            memory::closing_advice().into_iter().for_each(|advice| console.say(Style::Warning, advice));
            ExitCode::from(status.code())
        }
        Err(failure) => {
            let lacks_memory = memory::is_cause_of(&failure);
            if lacks_memory {
                restart::try_on_one_thread();
            }

            // Keep the output that preceded the failure.
            let _ = console.out.flush();
            match memory::advice().filter(|_| lacks_memory) {
                Some(advice) => console.say(Style::Bad, format!("{failure}; {advice}")),
                None => console.say(Style::Bad, &failure),
            }
            ExitCode::from(failure.code())
        }
    }
}

/// Installs the signal handlers, and the memory limit if it applies to the whole process.
fn prepare_process(root: &ArgMatches, memory_scope: MemoryScope) -> Result<(), Failure> {
    signals::handle_all()?;
    if memory_scope == MemoryScope::MapsOnly {
        return Ok(());
    }

    let Some((name, matches)) = root.subcommand() else { return Ok(()) };
    // A command without `--memory` needs almost no memory.
    let Ok(limit) = matches.try_get_one::<u64>("memory") else { return Ok(()) };

    // These commands can run for weeks, and their memory does not grow with the log. They get no default limit, because
    // the memory that is free at their start says little about later.
    let is_service = ["mirror", "probe"].contains(&name);
    let has_default_limit = !is_service;

    // The message that is printed if memory runs out ends with `aftermath`.
    let is_recovering = name == "recover" && matches.get_flag("in_place");
    let aftermath = if is_recovering { ". It is safe to run the recovery again" } else { "" };
    memory::enforce(limit.copied(), has_default_limit, aftermath)?;

    let is_bounded = memory::bound_bytes().is_some();
    let changes_logs = is_service || is_recovering || ["abort", "generate"].contains(&name);
    if is_bounded && !changes_logs && !names_stream(matches) {
        restart::allow();
    }
    Ok(())
}

/// Whether any argument is standard input, a pipe or a device, which cannot be read a second time.
fn names_stream(matches: &ArgMatches) -> bool {
    let mut values = matches.ids().filter_map(|id| matches.get_raw(id.as_str())).flatten();
    values.any(|value| {
        value == "-" || std::fs::metadata(value).is_ok_and(|file| !file.is_file() && !file.is_dir())
    })
}

/// Runs the subcommand. `parsed(matches)` extracts the options that `flags` has added to it.
fn dispatch(root: &ArgMatches, console: &mut Console) -> Result<Status, Failure> {
    let (name, matches) = root.subcommand().unwrap_or(("", root));
    logging::start(parsed::<GlobalFlags>(matches)?.verbose, console);

    if AddedCommand::has_subcommand(name) {
        return match parsed(root)? {
            AddedCommand::Checkpoint(args) => checkpoint::run(&args, console),
            AddedCommand::Mirror(args) => mirror::run(&args, console),
            AddedCommand::Offsets(args) => offsets::run(&args, console),
            AddedCommand::Probe(args) => probe::run(&args, console),
        };
    }

    let mut command = parsed(root)?;
    resolve::inputs(&mut command, matches, console)?;
    match &command {
        Command::Replay(args) => replay::run_with(args, &parsed(matches)?, console),
        Command::List(args) => list::run_with(args, &parsed(matches)?, console),
        Command::Describe(args) => describe::run_with(args, &parsed(matches)?, console),
        Command::Read(args) => read::run_with(args, &parsed(matches)?, console),
        Command::Profile(args) => run_profile(args.clone(), matches, console),
        Command::DescribeProducers(args) => describe_producers::run(args, console),
        Command::FindHanging(args) => find_hanging::run_with(args, &parsed(matches)?, console),
        Command::Dump(args) => run_dump(args, parsed(matches)?, console),
        Command::Abort(args) => abort::run_with(args, &parsed(matches)?, console),
        Command::Generate(args) => generate::run_with(args, &parsed(matches)?, console),
        Command::Verify(args) => {
            let arguments = Vec::from_iter(matches.get_many("directories").into_iter().flatten().cloned());
            verify::run_with(args, &arguments, &parsed(matches)?, console)
        }
        Command::Recover(args) => recover::run_with(args, &parsed(matches)?, console),
        Command::Compact(args) => compact::run_with(args, &parsed(matches)?, console),
        Command::Completions(args) => manual::completions(args, console),
        Command::Man(args) => manual::man(args, console),
    }
}

fn run_profile(
    mut args: profile::ProfileArgs,
    matches: &ArgMatches,
    console: &mut Console,
) -> Result<Status, Failure> {
    let mut flags = parsed::<profile::ProfileFlags>(matches)?.with_defaults(matches);
    flags.take_broker_logs(&mut args.directories);
    if !args.directories.is_empty() && matches.contains_id("bootstrap_server") {
        return Err(Failure::Usage("LOG_DIR cannot be used with --bootstrap-server; omit one".to_owned()));
    }
    args.directories = paths::resolve(&args.directories, Access::Partitions, console)?;
    profile::run_with(&args, &flags, console)
}

/// Raises the open file limit to its maximum, because an open log holds a descriptor per segment.
fn raise_open_file_limit() {
    if let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE)
        && soft < hard
    {
        // An error is ignored, because the current limit is usually enough.
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
}

/// Prints help, the version or a usage error.
fn explain(error: &clap::Error, color: ColorChoice) -> ExitCode {
    let uses_stderr = error.use_stderr();
    let is_terminal = if uses_stderr { io::stderr().is_terminal() } else { io::stdout().is_terminal() };
    let plain = error.render().to_string();
    let mut text = if plain.lines().any(|line| line.contains(is_hostile)) {
        // The message quotes the user's arguments, which may have control characters.
        plain.lines().map(|line| sanitize(line) + "\n").collect()
    } else if color.applies(is_terminal) {
        error.render().ansi().to_string()
    } else {
        plain
    };

    if error.kind() == ErrorKind::UnknownArgument
        && text.lines().take(1).any(|line| line.contains("--bootstrap-server"))
    {
        text.push_str(
            "This command does not connect to a broker; pass a log directory. For the coordinators' logs or a topic, \
             `redrive mirror` makes one.\n",
        );
    }

    // A closed pipe is not an error here.
    let _ = if uses_stderr {
        io::stderr().write_all(text.as_bytes())
    } else {
        io::stdout().write_all(text.as_bytes())
    };
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => ExitCode::SUCCESS,
        _ => ExitCode::from(2),
    }
}

fn run_dump(args: &dump::DumpArgs, flags: dump::DumpFlags, console: &mut Console) -> Result<Status, Failure> {
    end_on_interrupt()?;
    let flags = flags.resolved(console)?;
    let unapplied_status = journal::check_files(args.paths(&flags), console);
    match dump::run_with(args, &flags, console.out_is_terminal, &mut *console.out, &mut *console.err) {
        Ok(status) => {
            let status = match status {
                DumpStatus::Clean => Status::Fine,
                DumpStatus::FoundWrong => Status::FoundWrong,
                DumpStatus::Usage => Status::BadUsage,
                DumpStatus::Unreadable => Status::Unreadable,
            };
            console.finish(Ok(()), status.or(unapplied_status))
        }
        Err(e) => console.finish(Err(e), unapplied_status),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standard_input_and_devices_count_as_streams_and_files_do_not() {
        let is_stream = |path: &str| {
            let root = definition().get_matches_from(["redrive", "profile", "--broker-log", path]);
            names_stream(root.subcommand_matches("profile").unwrap())
        };

        assert!(is_stream("-") && is_stream("/dev/null"));
        assert!(!is_stream("Cargo.toml") && !is_stream("src"));
    }
}
