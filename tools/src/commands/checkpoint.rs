//! `redrive checkpoint`: writes an index checkpoint for each partition of the transaction log.
//!
//! An index checkpoint saves the result of a replay. A later load starts from it, and replays only the records that
//! were added since.

use std::io::{self, Write};
use std::ops::ControlFlow;
use std::path::PathBuf;

use rayon::prelude::*;
use redrive::replay::{Checkpoints, ReplayedPartition};
use serde::Serialize;

use crate::failure::{Failure, Status, check_interrupt};
use crate::input::coverage::Coverage;
use crate::input::load::{Format, IdentityArg, LoadArgs, shown_path};
use crate::input::paths::{Access, resolve};
use crate::output::console::{Console, Style};
use crate::output::destination::{check_outside_logs, create_private_directory, with_private_files};
use crate::output::json::{ErrorJson, RefusedJson, path_text, write_line};
use crate::output::text::{counted, size};
use crate::process::memory;

/// Write index checkpoints, so that later loads replay only new records
///
/// Writes one file per partition and replaces older ones atomically. Pass the directory to --checkpoint. Only flushed
/// records below the high watermark are covered. LOG_DIR is never changed.
#[derive(Debug, clap::Args)]
// These options are hidden, because a checkpoint needs an exact replay of the whole log.
#[command(mut_arg("lenient", |arg| arg.hide(true)), mut_arg("identity", |arg| arg.hide(true)))]
#[command(mut_arg("checkpoint", |arg| arg.hide(true)))]
pub(crate) struct CheckpointArgs {
    /// Log directories, partitions or server.properties
    #[arg(value_name = "LOG_DIR", required = true)]
    directories: Vec<PathBuf>,

    /// Directory for the checkpoints, which only this user can read; created if missing
    #[arg(long, value_name = "DIR")]
    out: PathBuf,

    /// Output format
    #[arg(long, value_enum, default_value_t)]
    format: Format,

    #[command(flatten)]
    load: LoadArgs,
}

#[derive(Serialize)]
struct CheckpointReport {
    out: String,
    partitions: Vec<WrittenCheckpoint>,
    refused: Vec<RefusedJson>,
    coverage: Vec<Coverage>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct WrittenCheckpoint {
    partition: i32,
    ids: u64,
    end_offset: i64,
    /// The size of the part of the log that the checkpoint covers.
    covered_bytes: u64,
    /// The size of the checkpoint file.
    bytes: u64,
}

pub(crate) fn run(args: &CheckpointArgs, console: &mut Console) -> Result<Status, Failure> {
    if args.load.lenient || args.load.identity == IdentityArg::Hash {
        return Err(Failure::Usage(
            "a checkpoint must be exact; remove --lenient and --identity hash".to_owned(),
        ));
    }

    let directories = resolve(&args.directories, Access::Partitions, console)?;
    let mut loader = args.load.open(&directories, console)?;
    let inputs = loader.replay.directories()?;
    let out = check_outside_logs(&args.out, &Vec::from_iter(inputs.iter().map(|dir| dir.root())))?;

    loader.replay = loader.replay.durable_only(true);
    let load = loader.run(console)?;
    let view = load.report(console);
    create_private_directory(&out)?;

    let checkpoints = Checkpoints::In(out);
    let stop_if_cancelled =
        |_| if load.cancel.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) };
    // Returns the partition's number with the result of its write, or `None` if the load refused the partition.
    let write = |outcome: &ReplayedPartition| {
        let stats = outcome.stats()?;
        let partition = outcome.topic_partition.partition;
        let ids = stats.by_state.total() as u64;
        let end_offset = stats.log_end_offset.0;
        let covered_bytes = stats.bytes;
        let written = outcome
            .write_checkpoint(&checkpoints, &stop_if_cancelled)
            .map(|bytes| WrittenCheckpoint { partition, ids, end_offset, covered_bytes, bytes });
        Some((partition, written))
    };
    let pool = load.pool()?;
    let results: Vec<_> = with_private_files(|| {
        pool.install(|| load.loaded.partitions.par_iter().filter_map(|one| write(one)).collect())
    });
    check_interrupt(&load.cancel)?;
    memory::restart_if_cause_of(results.iter().filter_map(|(_, result)| result.as_ref().err()));

    let mut report = CheckpointReport {
        out: path_text(args.out.as_os_str()),
        partitions: Vec::new(),
        refused: view.refused_json(),
        coverage: view.coverage().to_vec(),
    };
    let mut status = view.status();
    for (partition, result) in results {
        match result {
            Ok(written) => report.partitions.push(written),
            Err(error @ redrive::Error::Io { .. }) => return Err(error.into()),
            Err(error) => {
                status = status.worst(Status::of_error(&error));
                console.say(Style::Bad, &error);
                report.refused.push(RefusedJson { partition, error: ErrorJson::from(&error) });
            }
        }
    }

    let written = report.write(args, &mut *console.out);
    console.finish(written, status)
}

impl CheckpointReport {
    fn write(&self, args: &CheckpointArgs, out: &mut dyn Write) -> io::Result<()> {
        let sum = |field: fn(&WrittenCheckpoint) -> u64| self.partitions.iter().map(field).sum();
        match args.format {
            Format::Json => write_line(out, self),
            Format::Ndjson => self.partitions.iter().try_for_each(|written| write_line(out, written)),
            Format::Text => writeln!(
                out,
                "wrote {} ({}) to {}, covering {} and {} of log",
                counted(self.partitions.len() as u64, "checkpoint"),
                size(sum(|written| written.bytes)),
                shown_path(&args.out),
                counted(sum(|written| written.ids), "id"),
                size(sum(|written| written.covered_bytes)),
            ),
        }
    }
}
