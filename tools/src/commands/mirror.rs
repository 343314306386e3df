//! `redrive mirror`: creates or updates a [mirror](crate::mirror), and prints a summary.

use std::path::PathBuf;
use std::time::Duration;

use crate::cluster::ClusterFlags;
use crate::failure::{Failure, Status};
use crate::input::coordinator::Coordinators;
use crate::input::load::Format;
use crate::input::values::parse_topic;
use crate::mirror::{CopyFlags, Scope, update};
use crate::output::console::Console;
use crate::output::json::write_line;
use crate::output::text::{counted, duration, sanitize, size};

#[derive(Debug, clap::Args)]
#[command(mut_arg("bootstrap_server", |arg| arg.required(true)))]
pub(crate) struct MirrorArgs {
    #[command(flatten)]
    cluster: ClusterFlags,

    /// A new or empty directory, or an earlier mirror to resume; it is closed to other users
    #[arg(long, value_name = "DIR")]
    out: PathBuf,

    /// Topics to copy, separated by commas
    ///
    /// The copy has the transaction markers and the log start offset, so `redrive read` works on it at either isolation
    /// level. It gains partitions that are added later.
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = parse_topic)]
    topic: Vec<String>,

    /// Whose log to copy [default without --topic: transaction]
    ///
    /// An earlier mirror also updates every log that it already has.
    #[arg(long, value_enum)]
    coordinator: Option<Coordinators>,

    #[command(flatten)]
    copy: CopyFlags,

    /// Output format
    #[arg(long, value_enum, default_value_t)]
    format: Format,
}

pub(crate) fn run(args: &MirrorArgs, console: &mut Console) -> Result<Status, Failure> {
    let client = args.cluster.service_client(console)?;
    let coordinators = args.coordinator.map_or(&[][..], Coordinators::list);
    let scope = Scope { coordinators, topics: &args.topic, ..Scope::default() };
    let done = update(&client, &args.out, scope, args.copy, console)?;

    let out = &mut *console.out;
    let written = match args.format {
        Format::Text => writeln!(
            out,
            "mirrored {} to {}: {} · fetched {} in {}",
            counted(done.partitions.len() as u64, "partition"),
            sanitize(&args.out.to_string_lossy()),
            size(done.bytes),
            size(done.fetched_bytes),
            duration(Duration::from_millis(done.elapsed_ms)),
        ),
        Format::Json => write_line(out, &done),
        Format::Ndjson => done.partitions.iter().try_for_each(|partition| write_line(out, partition)),
    };
    console.finish(written, Status::Fine)
}
