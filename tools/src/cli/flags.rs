//! Options and spellings that the binary accepts in addition to the public argument structs.
//!
//! Other programs can build those structs field by field, so a new field would break them. New options therefore go in
//! separate structs, named `…Flags`, which [`definition`] adds to their commands.

use std::ffi::OsString;

use clap::builder::{ArgPredicate, Resettable};
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};

use super::help::with_examples;
use crate::commands::abort::AbortFlags;
use crate::commands::compact::CompactFlags;
use crate::commands::describe::DescribeFlags;
use crate::commands::dump::DumpFlags;
use crate::commands::find_hanging::FindHangingFlags;
use crate::commands::generate::GenerateFlags;
use crate::commands::list::ListFlags;
use crate::commands::memory_flags::MemoryFlags;
use crate::commands::profile::ProfileFlags;
use crate::commands::read::ReadFlags;
use crate::commands::recover::RecoverFlags;
use crate::failure::Failure;
use crate::input::load::QueryFlags;
use crate::input::partition::PartitionFlags;
use crate::input::paths::is_other_file;
use crate::input::values::{
    LimitFlags, parse_count, parse_millis, parse_offset, parse_partition_number, parse_time,
    partition_numbers, topic_partitions,
};

/// Options of every command.
#[derive(Debug, Args)]
pub(super) struct GlobalFlags {
    /// Log to standard error (-vv for more; or set RUST_LOG)
    #[arg(long, short, global = true, action = clap::ArgAction::Count)]
    pub(super) verbose: u8,
}

/// Completes the command line definition that is derived from the public structs.
pub(super) fn definition(root: Command) -> Command {
    // Global options come last in each command's help.
    let root = add::<GlobalFlags>(root).mut_args(|arg| spellings(arg).display_order(900));

    with_examples(root).mut_subcommands(|command| {
        let command = with_own_flags(command);
        let command = with_memory(command);
        with_examples(command.mut_args(spellings))
    })
}

/// Adds the options that are particular to one command, and adjusts its public arguments to them.
fn with_own_flags(command: Command) -> Command {
    match command.get_name() {
        "replay" => add::<QueryFlags>(command),
        // The public field's type cannot hold Kafka's pattern syntax, so ListFlags takes over its option name.
        "list" => {
            let command = command.mut_arg("id_pattern", |arg| arg.long("regex-lite").hide(true));
            allow_live_cluster(
                add::<ListFlags>(command),
                "directories",
                &["directories", "markers", "topic", "checkpoint"],
            )
        }
        "describe" => {
            allow_live_cluster(
                add::<DescribeFlags>(command),
                "directory",
                &["log_dir", "topic", "checkpoint"],
            )
            // The public field needs a value, even with a live cluster, where it is not used.
            .mut_arg("directory", |dir| {
                dir.default_value_if("bootstrap_server", ArgPredicate::IsPresent, ".")
            })
            .mut_arg("ids", |ids| {
                ids.required(false).required_unless_present_any(["transactional_id", "bootstrap_server"])
            })
        }
        "find-hanging" => allow_live_cluster(
            add::<FindHangingFlags>(command),
            "directories",
            &["directories", "threads", "max_decompressed_message_bytes"],
        ),
        "offsets" => allow_live_cluster(command, "directories", &["directories", "topic", "partition"]),
        "read" => add::<ReadFlags>(command).mut_arg("topic", |topic| {
            let help =
                "Topic; with --partition, replaces TOPIC-N; with --latest alone, selects all its partitions";
            topic.requires(Resettable::Reset).help(help)
        }),
        "describe-producers" => add::<PartitionFlags>(command),
        "abort" => add::<AbortFlags>(add::<PartitionFlags>(command)),
        "generate" => add::<GenerateFlags>(command),
        "recover" => add::<RecoverFlags>(command),
        // Hide these options, because a checkpoint needs an exact replay of the whole log.
        "checkpoint" => ["lenient", "identity", "checkpoint"]
            .into_iter()
            .fold(command, |command, id| command.mut_arg(id, |arg| arg.hide(true))),
        "compact" => add::<CompactFlags>(command),
        "verify" => add::<LimitFlags>(command),
        "profile" => add::<ProfileFlags>(command).mut_arg("directories", |dirs| {
            dirs.required(false).required_unless_present_any(["broker_log", "bootstrap_server"])
        }),
        // `DumpFlags` also takes the files as positional arguments, which makes `--files` optional. Its public field
        // still needs a value, so it defaults to the empty list.
        "dump" => add::<DumpFlags>(command)
            .mut_arg("files", |files| files.required(false).default_value("").hide_default_value(true)),
        _ => command,
    }
}

/// Gives `--memory` to each command that reads or writes a log, unless it has the option.
fn with_memory(command: Command) -> Command {
    let has_option = command.get_arguments().any(|arg| arg.get_id() == "memory");
    let is_manual = ["completions", "man"].contains(&command.get_name());
    if has_option || is_manual { command } else { add::<MemoryFlags>(command) }
}

/// Adds options to a command, keeping its description, which clap would replace with the doc comment of `T`.
fn add<T: Args>(command: Command) -> Command {
    let about = command.get_about().cloned();
    let long_about = command.get_long_about().cloned();
    T::augment_args(command.next_help_heading(None))
        .about(Resettable::from(about))
        .long_about(Resettable::from(long_about))
}

/// Lets a command read a live cluster instead of files. With `--bootstrap-server`, the argument `input` is no longer
/// required, and the arguments in `needs_files` are refused.
fn allow_live_cluster(command: Command, input: &str, needs_files: &[&'static str]) -> Command {
    let command =
        command.mut_arg(input, |arg| arg.required(false).required_unless_present("bootstrap_server"));
    command.mut_args(|arg| match arg.get_id().as_str() {
        // `--timeout` requires `--bootstrap-server`, so `LOG_DIR --timeout 5s` should be an error. But clap does not
        // require an option that conflicts with a given argument, as `--bootstrap-server` does with LOG_DIR. So every
        // option for a cluster declares the conflict itself.
        "bootstrap_server" | "command_config" | "token_command" | "timeout" => {
            arg.conflicts_with_all(needs_files)
        }
        _ => arg,
    })
}

/// Extracts options that [`definition`] added.
pub(super) fn parsed<T: FromArgMatches>(matches: &ArgMatches) -> Result<T, Failure> {
    T::from_arg_matches(matches).map_err(|error| Failure::Usage(error.to_string()))
}

/// Makes an option accept the same spellings in every command that has it.
fn spellings(arg: Arg) -> Arg {
    match arg.get_long() {
        Some("now") => arg.value_name("TIME").value_parser(parse_time),
        Some("start-offset") => arg.value_parser(parse_offset),
        Some("partition") => arg.value_parser(parse_partition_number),
        Some("ids") => arg.value_parser(parse_count::<u64>),
        Some("delete-retention-ms") => arg.value_parser(parse_millis),
        _ if arg.get_action().takes_values() => arg.ignore_case(true),
        _ => arg,
    }
}

/// Rewrites lists of partitions or files as repeated options: `--partition 0-1` becomes `--partition=0 --partition=1`.
/// A clap value parser cannot do that, because it yields only one value. An invalid list is left for clap to report.
pub(super) fn expand_lists(args: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut args = args.into_iter().peekable();
    let mut expanded = Vec::new();
    while let Some(arg) = args.next_if(|arg| arg != "--") {
        let text = arg.to_str().unwrap_or_default();
        let next = args.peek().and_then(|next| next.to_str()).filter(|next| !next.starts_with('-'));
        // An option's value is the text after `=`, or else the next argument.
        let (name, list) = text.split_once('=').unwrap_or((text, next.unwrap_or_default()));
        let is_value_separate = !text.contains('=');

        if name == "--broker-log" {
            expanded.push(arg);
            if is_value_separate {
                expanded.extend(args.next());
            }

            // A shell glob gives several files. The option cannot simply take several values, because LOG_DIR may
            // follow it. So repeat the option for each further file that cannot be a LOG_DIR, which is what
            // `is_other_file` tests. For example, `server.log.1` is taken, and `server.properties` is not.
            while let Some(file) = args.next_if(|next| is_other_file(next.as_ref())) {
                expanded.push(OsString::from_iter(["--broker-log=".into(), file]));
            }
            continue;
        }

        let values = match name {
            "--partition" => {
                partition_numbers(list).map(|numbers| numbers.iter().map(i32::to_string).collect())
            }
            "--topic-partition" => topic_partitions(list),
            _ => None,
        };
        match values {
            None => expanded.push(arg),
            Some(values) => {
                expanded.extend(values.iter().map(|value| format!("{name}={value}").into()));
                if is_value_separate {
                    // Skip the list, which has just been expanded.
                    args.next();
                }
            }
        }
    }
    expanded.extend(args);
    expanded
}
