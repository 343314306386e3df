//! `redrive profile` on the command line.

use std::path::PathBuf;

use super::out::Out;
use super::report::Report;
use super::runs::{Run, RunKind, more_runs};
use super::{ids, text};
use crate::failure::{Failure, Status};
use crate::input::load::{Format, LoadArgs, LoadFlags};
use crate::output::console::{Console, Style};
use crate::output::json::write_line;
use crate::output::text::now_ms;

/// Options of `redrive profile`.
#[derive(Clone, Debug, clap::Args)]
pub struct ProfileArgs {
    /// Log directories, partitions or server.properties
    #[arg(value_name = "LOG_DIR", required = true)]
    pub directories: Vec<PathBuf>,

    /// Write profile.json and load.hlog into this directory
    ///
    /// It is created if its parent exists. It must be outside any log directory and must not contain either
    /// file.
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,

    /// Repetitions of each kind of load
    ///
    /// After the first load, the log is loaded N times with all threads, with one thread and, with --cold, from
    /// a cold cache. Medians are reported.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(0..=1000))]
    pub runs: u32,

    /// Also measure loads from a cold page cache
    ///
    /// Evicts the segments from the page cache, which affects other programs that read them. Refused under a
    /// running broker.
    #[arg(long)]
    pub cold: bool,

    /// Output format
    ///
    /// json is the content of profile.json. ndjson has one partition per line.
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,

    #[command(flatten)]
    #[expect(missing_docs, reason = "a doc comment would become the help of the command")]
    pub load: LoadArgs,
}

/// Runs the command.
///
/// # Errors
/// As [`LoadArgs::load`], or an unusable output directory.
pub fn run(args: &ProfileArgs, console: &mut Console) -> Result<Status, Failure> {
    run_with(args, &LoadFlags::default(), console)
}

pub(crate) fn run_with(
    args: &ProfileArgs,
    flags: &LoadFlags,
    console: &mut Console,
) -> Result<Status, Failure> {
    let out = args.out.as_ref().map(|dir| Out::prepare(dir, &args.directories)).transpose()?;
    let begun_ms = now_ms();
    let load = args.load.open(&args.directories, flags, console)?.run(true, console)?;
    if args.cold && load.loaded.is_moving {
        return Err(Failure::Usage(
            "--cold would evict a running broker's page cache; profile a copy, or omit the option".to_owned(),
        ));
    }
    load.warn(console);
    let mut status = load.status();
    let mut runs = vec![Run::new(RunKind::AsFound, begun_ms, &load.loaded)];
    let logs = load.pin_logs()?;
    let by_partition = ids::find(&load, &logs, &flags.limit.limits())?;
    for found in by_partition.iter().filter_map(|found| found.error.as_ref()) {
        console.say(Style::Bad, format!("the lists of largest and busiest ids are incomplete: {found}"));
        status = Status::FoundWrong;
    }
    let mut report = Report::new(&load, by_partition);
    // Free the maps before the next load.
    let (replay, cancel) = (load.replay, load.cancel);
    let threads = load.loaded.threads;
    drop(load.loaded);
    more_runs(&mut runs, &replay, &cancel, args, threads, &logs, console)?;
    report.set_runs(runs);
    let files = out.map(|out| out.write(&report)).transpose()?;
    let paint = console.paint_out;
    let written = match args.format {
        Format::Text => text::write(&mut *console.out, &report, files.as_deref(), paint),
        Format::Json => write_line(&mut *console.out, &report),
        Format::Ndjson => {
            report.partitions.iter().try_for_each(|partition| write_line(&mut *console.out, partition))
        }
    };
    console.finish(written, status)
}
