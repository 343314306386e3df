//! Declares the commands for clap. The doc comments in this file are the text of `--help`.

use std::path::PathBuf;

use clap::{Arg, Args, CommandFactory, Parser, Subcommand};
use clap_complete::Shell;

use super::help::{self, EXIT_STATUS, with_examples};
use crate::commands::{
    abort, checkpoint, compact, describe, describe_producers, dump, find_hanging, generate, list, mirror,
    offsets, probe, profile, read, recover, replay, verify,
};
use crate::input::memory_flags::MemoryFlags;
use crate::output::console::ColorChoice;

/// Load, inspect and repair Kafka's transaction logs
///
/// LOG_DIR is an entry of a broker's log.dirs, or a copy of one; checkpoint and index files are optional. It can also be
/// a partition directory, a segment, server.properties, a comma-separated list, or a directory with log directories below
/// it. Directories of several brokers are treated as one cluster.
///
/// A partition is loaded completely or refused. Only recover --in-place, abort --in-place and generate --into modify a
/// log directory.
#[derive(Debug, Parser)]
#[command(name = "redrive", version, max_term_width = 100, after_help = EXIT_STATUS)]
// The global options come last in each command's help.
#[command(mut_args(|arg| arg.display_order(900)))]
pub(crate) struct Cli {
    /// When to use colours
    #[arg(long, global = true, value_enum, value_name = "WHEN", default_value_t, hide_short_help = true)]
    pub(crate) color: ColorChoice,

    /// Hide the progress bar
    #[arg(long, short, global = true)]
    pub(crate) quiet: bool,

    /// Log to standard error (-vv for more; or set RUST_LOG)
    #[arg(long, short, global = true, action = clap::ArgAction::Count)]
    pub(crate) verbose: u8,

    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Load the transaction log and print a summary
    #[command(after_help = EXIT_STATUS)]
    Replay(replay::ReplayArgs),
    /// List transactional ids and their states
    ///
    /// Rows are sorted by partition, then by the bytes of the id. AGE counts from the start of the transaction,
    /// or from the last update if none was started, to the time of --now.
    #[command(after_help = EXIT_STATUS)]
    List(list::ListArgs),
    /// Show the state and history of transactional ids
    ///
    /// Only the partitions that the ids hash to are loaded. If an id is not found there, all partitions are
    /// searched.
    #[command(after_help = EXIT_STATUS)]
    Describe(describe::DescribeArgs),
    /// Read records as a consumer sees them, or the latest of each key
    ///
    /// The whole log counts as replicated, as on a broker with the only replica. A line on standard error
    /// shows the log's offsets. With read-committed, a missing or incorrect transaction index gives exit status
    /// 1, but the records are still correct.
    ///
    /// With --latest, a topic with missing partitions gives exit status 3. A lookup gives 1 only if the key has no value,
    /// and 3 for a damaged log.
    #[command(after_help = EXIT_STATUS)]
    Read(read::ReadArgs),
    /// Show a partition's producers and open transactions
    #[command(after_help = EXIT_STATUS)]
    DescribeProducers(describe_producers::DescribeProducersArgs),
    /// Find hanging transactions that block read_committed consumers
    ///
    /// An open transaction is hanging if no coordinator will complete it. Each finding comes with the
    /// commands that resolve it. The exit status is 1 if a transaction is hanging or late or a log is
    /// incomplete, and 3 if the inputs are not enough to decide or a live partition cannot be asked.
    #[command(after_help = EXIT_STATUS)]
    FindHanging(find_hanging::FindHangingArgs),
    /// Abort a hanging transaction on a stopped broker
    ///
    /// Writes the same marker as kafka-transactions.sh abort. Refuses if a coordinator will complete the transaction, if
    /// that is unknown, or if the transaction was committed. The partition must have only one replica, because other
    /// brokers would not receive the marker.
    #[command(after_help = abort::EXIT_STATUS)]
    Abort(abort::AbortArgs),
    /// Dump log, index, snapshot and checkpoint files, as kafka-dump-log does
    #[command(after_help = EXIT_STATUS)]
    Dump(dump::DumpArgs),
    /// Generate a reproducible transaction or offsets log of any size
    ///
    /// With --out, a failed or interrupted run leaves no files.
    #[command(after_help = EXIT_STATUS)]
    Generate(generate::GenerateArgs),
    /// Estimate and explain Kafka's coordinator load window
    ///
    /// Estimates how long each broker answers COORDINATOR_LOAD_IN_PROGRESS after an election, and ranks the causes
    /// with a fix for each. Also times redrive on the same log, and lists the largest and busiest ids. It covers the
    /// transaction coordinator (__transaction_state) and the group coordinator (__consumer_offsets).
    #[command(after_help = EXIT_STATUS)]
    Profile(Box<profile::ProfileArgs>),
    /// Check whether a broker will start with all its data
    ///
    /// Checks CRCs, records, offsets, leader epochs, indexes, snapshots, checkpoints, identity files, KRaft's files and
    /// whether the group coordinator can load, compares replicas, and prints a remedy for each error. Notes do not affect the exit status, except that
    /// records that could not be checked give status 3. Nothing is modified.
    ///
    /// If no broker is running and no filter is given, coordinator state is also checked against the data:
    /// hanging transactions, missing or stray markers, and ids in the wrong partition.
    #[command(after_help = EXIT_STATUS)]
    Verify(verify::VerifyArgs),
    /// Recover a log directory after an unclean shutdown
    ///
    /// Like a starting broker, truncates each log at its first bad batch, deletes later segments, and rebuilds indexes and
    /// producer snapshots. Removing more than a torn tail needs --accept-data-loss, and keeps a copy. The broker must be
    /// stopped. File owners and modes are preserved.
    #[command(after_help = recover::EXIT_STATUS)]
    Recover(recover::RecoverArgs),
    /// Estimate the gain from compaction, or write a compacted copy
    ///
    /// Keeps the newest record of each key. Unlike Kafka's cleaner, it also compacts the active segment, up to its first
    /// open transaction or unreplicated record. The topic's own settings apply. The copy has only the selected partitions,
    /// whose directories can replace those of a stopped broker. LOG_DIR is never changed.
    #[command(after_help = compact::EXIT_STATUS)]
    Compact(compact::CompactArgs),
    #[command(after_help = EXIT_STATUS)]
    Checkpoint(checkpoint::CheckpointArgs),
    /// List the committed offsets of consumer groups
    ///
    /// Reads __consumer_offsets itself, so it also works while the group coordinator cannot load. Rows are sorted by
    /// group, topic and partition. On a live cluster it needs READ on that topic, and changes nothing.
    #[command(after_help = EXIT_STATUS)]
    Offsets(Box<offsets::OffsetsArgs>),
    /// Copy the coordinators' logs or other topics from a live cluster
    ///
    /// Fetches the raw batches of __transaction_state, __consumer_offsets or --topic from each leader into a log directory
    /// that the other commands can read. Run it again to resume or update the copy; records that an update removes are
    /// kept in DIR.redrive-backup.N, unless the topic's retention has expired them. It needs READ on those topics, and never
    /// changes the cluster.
    #[command(after_help = help::CLUSTER_EXIT_STATUS)]
    Mirror(mirror::MirrorArgs),
    /// Record when a live cluster's coordinators are unavailable
    ///
    /// Asks about an unused transactional id or group on each partition, and records each window of errors 14, 15 and
    /// 16, lost connections and missing responses. It needs DESCRIBE on the coordinator's topic and on those ids or
    /// groups, and never changes the cluster. If the cluster hides that topic, name the ids to watch instead.
    #[command(after_help = help::CLUSTER_EXIT_STATUS)]
    Probe(probe::ProbeArgs),
    /// Print a shell completion script
    Completions(CompletionsArgs),
    /// Print a manual page, or write all of them
    Man(ManArgs),
}

/// Options of `redrive completions`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct CompletionsArgs {
    /// Shell to generate completions for
    #[arg(value_name = "SHELL", value_enum)]
    pub(crate) shell: Shell,
}

/// Options of `redrive man`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ManArgs {
    /// Command whose page is printed [default: redrive itself]
    #[arg(value_name = "COMMAND", conflicts_with = "out")]
    pub(crate) command: Option<String>,

    /// Write all pages into this directory, creating it if needed
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,
}

/// Returns the complete definition of the command line.
pub(crate) fn definition() -> clap::Command {
    let complete = |command: clap::Command| with_examples(command.mut_args(ignoring_case));
    complete(Cli::command()).mut_subcommands(|command| complete(with_memory(command)))
}

/// Gives `--memory` to each command that reads or writes a log, unless it has the option.
fn with_memory(command: clap::Command) -> clap::Command {
    let has_option = command.get_arguments().any(|arg| arg.get_id() == "memory");
    let is_manual = ["completions", "man"].contains(&command.get_name());
    if has_option || is_manual { command } else { MemoryFlags::augment_args(command.next_help_heading(None)) }
}

/// Makes an option accept its named values, such as `json`, in any case.
fn ignoring_case(arg: Arg) -> Arg {
    let takes_values = arg.get_action().takes_values();
    arg.ignore_case(takes_values)
}
