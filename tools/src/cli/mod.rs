//! Parses the command line, prepares the process, and runs the command.
//!
//! `definition` declares the commands, `help` adds examples, and `lists` prepares the arguments. After parsing,
//! `logging` starts, `resolve` turns path arguments into log directories, and `dispatch` below calls the command.

mod definition;
mod help;
mod lists;
mod logging;
mod manual;
mod resolve;

use std::ffi::OsString;
use std::fs::File;
use std::io::Write;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{ArgMatches, FromArgMatches};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use self::definition::{Cli, Command, definition};
use crate::commands::{
    abort, checkpoint, compact, describe, describe_producers, dump, find_hanging, generate, list, mirror,
    offsets, probe, profile, read, recover, replay, verify,
};
use crate::failure::{Failure, Status};
use crate::output::console::{ColorChoice, Console, Style};
use crate::output::text::{is_hostile, sanitize};
use crate::process::{memory, signals};
use crate::restart;

/// Runs a command line and returns the exit status. A failure is reported in one line on standard error.
///
/// It installs handlers for SIGINT, SIGTERM and SIGHUP. It cannot bound the memory of the calling program, so
/// `--memory` limits only the maps that a load builds.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    execute(args, MemoryScope::MapsOnly, Console::new).into()
}

/// Like [`run`], and `--memory` bounds the whole process. The global allocator must be `BoundedAllocator`.
pub fn run_bounded(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    execute(args, MemoryScope::Process, Console::new).into()
}

/// Like [`run`], but writes the command's results to `out` and its messages to `err`.
pub fn run_into(args: impl IntoIterator<Item = OsString>, out: File, err: File) -> u8 {
    let console = |_, _| {
        let is_quiet = true;
        Console {
            out: Box::new(out),
            err: Box::new(err),
            out_is_terminal: false,
            ..Console::new(ColorChoice::Never, is_quiet)
        }
    };
    execute(args, MemoryScope::MapsOnly, console)
}

/// The memory that `--memory` limits.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MemoryScope {
    /// The maps that a load builds.
    MapsOnly,
    /// All allocations of the process.
    Process,
}

/// Returns the exit status. `new_console` gets the values of `--color` and `--quiet`.
fn execute(
    args: impl IntoIterator<Item = OsString>,
    memory_scope: MemoryScope,
    new_console: impl FnOnce(ColorChoice, bool) -> Console,
) -> u8 {
    let args = lists::expand_lists(args);
    let parsed = definition().try_get_matches_from(&args);
    let (cli, matches) = match parsed.and_then(|matches| Ok((Cli::from_arg_matches(&matches)?, matches))) {
        Ok(parsed) => parsed,
        Err(error) => return explain(&error),
    };

    raise_open_file_limit();
    let mut console = new_console(cli.color, cli.quiet);

    match prepare_process(&matches, memory_scope).and_then(|()| dispatch(cli, &matches, &mut console)) {
        Ok(status) => {
            memory::closing_advice().into_iter().for_each(|advice| console.say(Style::Warning, advice));
            status.code()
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
            failure.code()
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

/// Runs the subcommand. `root` has the matches from which `cli` was built.
fn dispatch(mut cli: Cli, root: &ArgMatches, console: &mut Console) -> Result<Status, Failure> {
    logging::start(cli.verbose, console);
    let matches = root.subcommand().map_or(root, |(_, matches)| matches);
    resolve::inputs(&mut cli.command, matches, console)?;

    match cli.command {
        Command::Replay(args) => replay::run(&args, console),
        Command::List(args) => list::run(&args, console),
        Command::Describe(args) => describe::run(&args, console),
        Command::Read(args) => read::run(&args, console),
        Command::DescribeProducers(args) => describe_producers::run(&args, console),
        Command::FindHanging(args) => find_hanging::run(&args, console),
        Command::Abort(args) => abort::run(&args, console),
        Command::Dump(args) => dump::run(args, console),
        Command::Generate(args) => generate::run(&args, console),
        Command::Profile(args) => profile::run(&args, console),
        Command::Verify(args) => verify::run(&args, console),
        Command::Recover(args) => recover::run(&args, console),
        Command::Compact(args) => compact::run(&args, console),
        Command::Checkpoint(args) => checkpoint::run(&args, console),
        Command::Offsets(args) => offsets::run(&args, console),
        Command::Mirror(args) => mirror::run(&args, console),
        Command::Probe(args) => probe::run(&args, console),
        Command::Completions(args) => manual::completions(&args, console),
        Command::Man(args) => manual::man(&args, console),
    }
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
fn explain(error: &clap::Error) -> u8 {
    let plain = error.render().to_string();
    let mut text = if plain.lines().any(|line| line.contains(is_hostile)) {
        // The message quotes the user's arguments, which may have control characters.
        plain.lines().map(|line| sanitize(line) + "\n").collect()
    } else {
        error.render().ansi().to_string()
    };

    if error.kind() == ErrorKind::UnknownArgument
        && plain.lines().take(1).any(|line| line.contains("--bootstrap-server"))
    {
        text.push_str(
            "This command does not connect to a broker; pass a log directory. For the coordinators' logs or a topic, \
             `redrive mirror` makes one.\n",
        );
    }

    // These streams drop the colours unless they are a terminal. A closed pipe is not an error here.
    let _ = if error.use_stderr() {
        anstream::stderr().write_all(text.as_bytes())
    } else {
        anstream::stdout().write_all(text.as_bytes())
    };
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => Status::Fine.code(),
        _ => Status::BadUsage.code(),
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
