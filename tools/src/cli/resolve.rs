//! Replaces each command's path arguments with the log directories that they stand for.
//!
//! A user may also pass a `server.properties`, a partition directory or a parent of several log directories. The
//! commands themselves then see only log directories.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{mem, slice};

use clap::ArgMatches;
use clap::parser::ValueSource;

use super::Command;
use super::flags::parsed;
use crate::failure::Failure;
use crate::input::partition::PartitionFlags;
use crate::input::paths::{Access, only, resolve, resolve_one, unpack_advice};
use crate::output::console::Console;

pub(super) fn inputs(
    command: &mut Command,
    matches: &ArgMatches,
    console: &mut Console,
) -> Result<(), Failure> {
    match command {
        Command::Replay(args) => args.directories = resolve(&args.directories, Access::Records, console)?,
        Command::List(args) => args.directories = resolve(&args.directories, Access::Records, console)?,
        // This command first takes the broker logs out of its paths.
        Command::Profile(_) => {}
        Command::Verify(args) => args.directories = resolve(&args.directories, Access::Partitions, console)?,
        Command::FindHanging(args) => {
            args.directories = resolve(&args.directories, Access::Partitions, console)?
        }
        // With a live cluster there is no directory, so the first positional argument is also an id.
        Command::Describe(args) if matches.contains_id("bootstrap_server") => {
            if matches.value_source("directory") == Some(ValueSource::CommandLine) {
                args.ids.insert(0, mem::take(&mut args.directory).into());
            }
        }
        Command::Describe(args) => {
            // Resolve the positional directory and the further ones as one list, and then split it again.
            args.log_dir.insert(0, mem::take(&mut args.directory));
            args.log_dir = resolve(&args.log_dir, Access::Records, console)?;
            args.directory = args.log_dir.remove(0);
        }
        // These two commands resolve their path later, when they choose a replica.
        Command::Read(args) => parsed::<PartitionFlags>(matches)?.apply(&mut args.partition),
        Command::DescribeProducers(args) => parsed::<PartitionFlags>(matches)?.apply(&mut args.partition),
        Command::Abort(args) => {
            let place = &mut args.place;
            parsed::<PartitionFlags>(matches)?.apply(place);
            let all = resolve(slice::from_ref(&place.directory), Access::Write, console)?;

            // If a broker has several directories, one holds the partition, and any of the others may hold its
            // coordinator.
            let has_partition = |dir: &PathBuf| {
                place.partition.as_ref().is_some_and(|name| dir.join(name.to_string()).exists())
            };
            let (with_partition, mut others): (Vec<_>, Vec<_>) = all.into_iter().partition(has_partition);
            // If no directory has the partition, all of them are candidates. `only` fails unless there is exactly one.
            let candidates = if with_partition.is_empty() { mem::take(&mut others) } else { with_partition };
            place.directory = only(candidates)?;
            args.coordinator = [resolve(&args.coordinator, Access::Partitions, console)?, others].concat();
        }
        Command::Recover(args) => args.directory = resolve_one(&args.directory, Access::Write, console)?,
        Command::Compact(args) => args.directory = resolve_one(&args.directory, Access::Partitions, console)?,
        Command::Generate(args) => {
            if let Some(into) = &mut args.into {
                *into = resolve_one(into, Access::Write, console)?;
            }
        }
        Command::Dump(args) => {
            // Refuse an archive only if it is the sole file. In a list, the command reports and skips the files that it
            // does not know.
            let is_list = args.files.as_bytes().contains(&b',');
            if !is_list && let Some(advice) = unpack_advice(Path::new(&args.files)) {
                return Err(advice);
            }
        }
        Command::Completions(_) | Command::Man(_) => {}
    }
    Ok(())
}
