//! Replays `__transaction_state` and prints a summary. It runs the same load as `redrive replay`, but needs only the engine,
//! so it compiles in a fraction of the time. It writes no file.

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use redrive::inspect::Origin;
use redrive::io::FileSystem;
use redrive::log_dir::{JournalStatus, LogDir};
use redrive::replay::{Loaded, Replay};
use redrive::transaction_log::TransactionState;

const USAGE: &str = "usage: redrive-replay LOG_DIR...

Replays __transaction_state in a broker's log directories, and prints a summary.
For options and other commands, install the CLI: cargo install --locked --path tools";

// The exit codes of `redrive replay`.
const BAD_DATA: u8 = 1;
const BAD_USAGE: u8 = 2;
const NO_ANSWER: u8 = 3;

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    if arguments.iter().any(|argument| argument == "--help" || argument == "-h") {
        let _ = writeln!(io::stdout(), "{USAGE}");
        return ExitCode::SUCCESS;
    }
    let has_option = arguments.iter().any(|argument| argument.as_encoded_bytes().starts_with(b"-"));
    if arguments.is_empty() || has_option {
        eprintln!("{USAGE}");
        return ExitCode::from(BAD_USAGE);
    }
    match replay(arguments.into_iter().map(PathBuf::from).collect()) {
        Ok(code) => code,
        Err(error) => {
            report("error", &error.to_string());
            ExitCode::from(NO_ANSWER)
        }
    }
}

fn replay(directories: Vec<PathBuf>) -> Result<ExitCode, Box<dyn std::error::Error>> {
    let replay = Replay::open(Arc::new(FileSystem), directories)?;
    for directory in replay.directories()? {
        check_has_all_records(&directory)?;
    }
    let loaded = replay.run()?;
    if let Err(error) = print_summary(&loaded)
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        return Err(error.into());
    }
    report_problems(&loaded);
    if loaded.is_complete() {
        return Ok(ExitCode::SUCCESS);
    }
    report("error", "the summary omits the refused partitions; `redrive verify` names the remedies");
    Ok(ExitCode::from(BAD_DATA))
}

/// Refuses a directory whose logs may be intact and still lack records. Only the CLI can say which are missing.
fn check_has_all_records(directory: &LogDir) -> Result<(), Box<dyn std::error::Error>> {
    let root = directory.root().display();
    if Origin::try_of(directory)? == Origin::Mirror {
        return Err(format!("{root} is a mirror, which may be incomplete; use `redrive replay`").into());
    }
    match directory.journal_status()? {
        JournalStatus::Complete => Ok(()),
        JournalStatus::Inconsistent(error) => Err(error.into()),
        _ => {
            Err(format!("{root}: some records are only in the store's journal; use `redrive recover`").into())
        }
    }
}

fn print_summary(loaded: &Loaded) -> io::Result<()> {
    let stats: Vec<_> = loaded.partitions.iter().filter_map(|partition| partition.stats()).collect();
    let bytes: u64 = stats.iter().map(|stats| stats.bytes).sum();
    let records: u64 = stats.iter().map(|stats| stats.records).sum();
    let ids: usize = loaded.maps().map(|map| map.len()).sum();
    let megabytes = bytes as f64 / 1e6;
    let seconds = loaded.elapsed.as_secs_f64();

    let mut out = io::stdout().lock();
    writeln!(
        out,
        "loaded {} of {} partitions in {:.1?}",
        stats.len(),
        loaded.partitions.len(),
        loaded.elapsed
    )?;
    writeln!(out, "rate: {:.0} records/s, {:.1} MB/s", records as f64 / seconds, megabytes / seconds)?;
    writeln!(out, "cpu: {}, io: {}, threads: {}", loaded.cpu.name(), loaded.io.name(), loaded.threads)?;
    writeln!(out, "{ids} ids from {records} records ({megabytes:.1} MB)")?;
    for state in TransactionState::ALL {
        let count: u64 = stats.iter().map(|stats| stats.by_state.count(state)).sum();
        if count > 0 {
            writeln!(out, "  {:<17} {count:>9}", state.name())?;
        }
    }
    Ok(())
}

/// Reports everything that the summary does not cover.
fn report_problems(loaded: &Loaded) {
    let of_partitions = loaded.partitions.iter().flat_map(|partition| &partition.notices);
    for notice in loaded.notices.iter().chain(of_partitions) {
        report("warning", &format!("{}: {}", notice.path.display(), notice.kind));
    }
    if loaded.is_moving {
        report("warning", "a broker is running on this directory, so this is not a consistent snapshot");
    }
    for partition in &loaded.partitions {
        let name = &partition.topic_partition;
        if let Some(error) = partition.error() {
            report("error", &format!("{name} was refused: {error}"));
        }
        let Some(stats) = partition.stats() else { continue };
        if let Some(tail) = &stats.tail {
            report("warning", &format!("{name}: ignored a torn tail of {} bytes", tail.bytes));
        }
        if stats.unknown_records > 0 {
            report(
                "warning",
                &format!("{name}: ignored {} records of unknown versions", stats.unknown_records),
            );
        }
    }
}

fn report(level: &str, message: &str) {
    // Messages contain file names, which must not control the terminal.
    eprintln!("{level}: {}", message.replace(char::is_control, "\u{fffd}"));
}
