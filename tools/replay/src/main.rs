//! Replays `__transaction_state` and prints a summary. It runs the same load as `redrive replay`, but needs only the
//! engine, so it compiles in a fraction of the time. It never changes its input.
//!
//! With `--grow-to`, it then writes and replays a *copy*: a larger, temporary log with the input's records under new
//! transactional ids.

mod grow;
mod scratch;
mod units;

use std::error::Error;
use std::ffi::OsString;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use redrive::internals::exit_on_bus_error;
use redrive::internals::inspect::Origin;
use redrive::io::{Cache, FileSystem};
use redrive::log_dir::{JournalStatus, LogDir};
use redrive::replay::{Cancel, Loaded, Replay};
use redrive::transaction_log::TransactionState;

use crate::grow::GrownLog;
use crate::scratch::Interruption;

const USAGE: &str = "usage: redrive-replay [--grow-to N] LOG_DIR...

Replays __transaction_state in a broker's log directories, and prints a summary.

  --grow-to N  Then repeat the live records under new ids into a temporary log of N ids, and
               replay that. It shows the load of a compacted log of that size, in the page cache.
               The copy is written below TMPDIR, and deleted at the end.

For other options and commands, install the CLI: cargo install --locked --path tools";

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
    let Some(options) = Options::parse(arguments) else {
        let _ = writeln!(io::stderr(), "{USAGE}");
        return ExitCode::from(BAD_USAGE);
    };

    if let Err(error) = exit_on_bus_error("error: ", NO_ANSWER) {
        return fail(&error);
    }
    // Catch the other signals only with `--grow-to`, whose temporary copy must be deleted. Without it, they end the process.
    let mut interruption = None;
    if options.grow_to.is_some() {
        match Interruption::catch() {
            Ok(handler) => interruption = Some(handler),
            Err(error) => return fail(&*error),
        }
    }
    let cancel = interruption.as_ref().map_or_else(Cancel::new, |interruption| interruption.cancel.clone());
    let result = replay(options, &cancel);
    if let Some(code) = interruption.and_then(|interruption| interruption.exit_code()) {
        return ExitCode::from(code);
    }
    result.unwrap_or_else(|error| fail(&*error))
}

fn fail(error: &dyn Error) -> ExitCode {
    report("error", &error.to_string());
    ExitCode::from(NO_ANSWER)
}

struct Options {
    directories: Vec<PathBuf>,
    /// The number of ids in the copy; at least 1.
    grow_to: Option<u64>,
}

impl Options {
    /// Returns `None` for arguments that do not match the usage.
    fn parse(arguments: Vec<OsString>) -> Option<Self> {
        let mut options = Self { directories: Vec::new(), grow_to: None };
        let mut arguments = arguments.into_iter();
        while let Some(argument) = arguments.next() {
            let text = argument.to_string_lossy();
            if text == "--grow-to" {
                options.grow_to = Some(parse_ids(&arguments.next().unwrap_or_default().to_string_lossy())?);
            } else if let Some(value) = text.strip_prefix("--grow-to=") {
                options.grow_to = Some(parse_ids(value)?);
            } else if text.starts_with('-') {
                return None;
            } else {
                options.directories.push(argument.into());
            }
        }
        (!options.directories.is_empty()).then_some(options)
    }
}

/// Parses the value of `--grow-to`, which may have separators, and reports a bad one.
fn parse_ids(value: &str) -> Option<u64> {
    match value.replace([',', '_'], "").parse() {
        Ok(ids @ 1..) => Some(ids),
        _ => {
            report(
                "error",
                &format!("--grow-to needs a positive number of ids, such as 2000000, not '{value}'"),
            );
            None
        }
    }
}

fn replay(options: Options, cancel: &Cancel) -> Result<ExitCode, Box<dyn Error>> {
    let replay = Replay::open(Arc::new(FileSystem), options.directories)?.skip_refused();
    for directory in replay.directories()? {
        check_has_all_records(&directory)?;
    }

    // `()` is the observer of the load's progress, and ignores it.
    let mut loaded = replay.run_with(&mut (), cancel)?;
    if let Some(omission) = loaded.omissions.pop() {
        return Err(omission.cause.into());
    }
    match options.grow_to {
        None => print(&summary(&loaded))?,
        // The rate and the states of the input would only distract from those of the copy.
        Some(_) => print(&format!("{}: {}\n", partitions_and_time(&loaded), Totals::of(&loaded).sizes()))?,
    }
    report_problems(&loaded);
    if !loaded.is_complete() {
        report("error", "the summary omits the refused partitions; `redrive verify` names the remedies");
        // A limit or a failed read is no problem in the data.
        let is_bad_data =
            loaded.refused().filter_map(|partition| partition.error()).all(redrive::Error::is_data_error);
        return Ok(ExitCode::from(if is_bad_data { BAD_DATA } else { NO_ANSWER }));
    }

    if let Some(ids) = options.grow_to {
        print(&summary_of_copy(&grow::replay_copy(&loaded, ids, cancel)?))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Refuses a directory whose logs may lack records although they are not damaged. That applies to the output of
/// `redrive mirror`, and to a redrive store whose latest records are only in its journal. Only the full CLI can say
/// which records are missing.
fn check_has_all_records(directory: &LogDir) -> Result<(), Box<dyn Error>> {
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

/// The sums over the loaded partitions.
struct Totals {
    ids: u64,
    records: u64,
    bytes: u64,
}

impl Totals {
    fn of(loaded: &Loaded) -> Self {
        let stats = || loaded.partitions.iter().filter_map(|partition| partition.stats());
        Self {
            ids: stats().map(|stats| stats.by_state.total() as u64).sum(),
            records: stats().map(|stats| stats.records).sum(),
            bytes: stats().map(|stats| stats.bytes).sum(),
        }
    }

    fn sizes(&self) -> String {
        format!(
            "{} ids from {} records ({})",
            units::count(self.ids),
            units::count(self.records),
            units::bytes(self.bytes)
        )
    }

    fn rates(&self, elapsed: Duration) -> String {
        let records = units::records_per_second(self.records as f64 / elapsed.as_secs_f64());
        let bytes = units::bytes((self.bytes as f64 / elapsed.as_secs_f64()) as u64);
        format!("{records}, {bytes}/s")
    }
}

fn partitions_and_time(loaded: &Loaded) -> String {
    format!(
        "loaded {} of {} partitions in {}",
        loaded.maps().count(),
        loaded.partitions.len(),
        units::time(loaded.elapsed)
    )
}

fn machine(loaded: &Loaded) -> String {
    format!("cpu: {}, io: {}, threads: {}", loaded.cpu.name(), loaded.io.name(), loaded.threads)
}

fn summary(loaded: &Loaded) -> String {
    let totals = Totals::of(loaded);
    let mut lines = vec![
        partitions_and_time(loaded),
        format!("rate: {}", totals.rates(loaded.elapsed)),
        machine(loaded),
        totals.sizes(),
    ];
    for state in TransactionState::ALL {
        let stats = loaded.partitions.iter().filter_map(|partition| partition.stats());
        let count: u64 = stats.map(|stats| stats.by_state.count(state)).sum();
        if count > 0 {
            lines.push(format!("  {:<17} {:>11}", state.name(), units::count(count)));
        }
    }
    lines.join("\n") + "\n"
}

fn summary_of_copy(copy: &GrownLog) -> String {
    let GrownLog { loaded, plain_read, found } = copy;
    let totals = Totals::of(loaded);
    // The kernel may evict the copy while it is being written.
    let source = match loaded.cache {
        Cache::Warm => "both from the page cache",
        Cache::Cold => "the replay did not find them in the page cache",
        Cache::Mixed => "it is unknown how much of them was in the page cache",
    };

    let lines = [
        format!("a temporary copy repeats its live records under new ids: {}", totals.sizes()),
        format!("  replay      {:>9}  {}", units::time(loaded.elapsed), totals.rates(loaded.elapsed)),
        format!("  plain read  {:>9}  of the same files; {source}", units::time(*plain_read)),
        format!("  {}", machine(loaded)),
        format!("  the states match what was written, and {} is {}", printable(&found.id()), found.state()),
    ];
    lines.join("\n") + "\n"
}

/// Writes to standard output. A reader that has gone, such as `head`, is no error.
fn print(text: &str) -> io::Result<()> {
    match io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => result,
    }
}

/// Reports everything that the summary does not cover.
fn report_problems(loaded: &Loaded) {
    let of_partitions = loaded.partitions.iter().flat_map(|partition| &partition.notices);
    for notice in loaded.notices.iter().chain(of_partitions) {
        report("warning", &format!("{}: {}", notice.path.display(), notice.kind));
    }
    // `is_moving` means that the files may have changed during the load.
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
    // `eprintln!` would panic if the reader has gone.
    let _ = writeln!(io::stderr(), "{level}: {}", printable(message));
}

/// Escapes control and formatting characters, so that an id or a file name cannot send commands to the terminal or
/// reorder its text.
fn printable(text: &str) -> String {
    let escape = |c: char| if c.is_ascii_graphic() { c.to_string() } else { c.escape_debug().to_string() };
    text.chars().map(escape).collect()
}
