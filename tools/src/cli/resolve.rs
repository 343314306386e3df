//! Replaces each command's path arguments with the log directories that they stand for.
//!
//! A user may also pass a `server.properties`, a partition directory or a parent of several log directories. The
//! commands themselves then see only log directories.

use std::path::PathBuf;
use std::{mem, slice};

use clap::ArgMatches;

use super::Command;
use crate::failure::Failure;
use crate::input::paths::{Access, only, resolve, resolve_one};
use crate::output::console::Console;

pub(super) fn inputs(
    command: &mut Command,
    matches: &ArgMatches,
    console: &mut Console,
) -> Result<(), Failure> {
    match command {
        Command::Replay(args) => args.directories = resolve(&args.directories, Access::Records, console)?,
        Command::List(args) => args.directories = resolve(&args.directories, Access::Records, console)?,
        Command::Profile(args) => args.resolve(matches, console)?,
        Command::FindHanging(args) => {
            args.directories = resolve(&args.directories, Access::Partitions, console)?
        }
        Command::Abort(args) => {
            let place = &mut args.place;
            let all = resolve(slice::from_ref(&place.directory), Access::Write, console)?;

            // If a broker has several directories, one holds the partition, and any of the others may hold its
            // coordinator.
            let has_partition =
                |dir: &PathBuf| place.partition().is_some_and(|name| dir.join(name.to_string()).exists());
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
        // These need their arguments as the user gave them, and resolve them later.
        Command::Describe(_)
        | Command::Read(_)
        | Command::DescribeProducers(_)
        | Command::Dump(_)
        | Command::Verify(_)
        | Command::Checkpoint(_)
        | Command::Offsets(_) => {}
        Command::Mirror(_) | Command::Probe(_) | Command::Completions(_) | Command::Man(_) => {}
    }
    Ok(())
}
