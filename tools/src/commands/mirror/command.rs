//! The two entry points of a mirror: [`run`] for `redrive mirror`, and [`copy`] for the commands that make a temporary
//! mirror of a live cluster.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{env, io};

use nix::errno::Errno;
use redrive::Error;
use redrive::internals::ColdCollect;
use redrive::types::{Offset, TopicPartition};
use serde::Serialize;

use super::rounds::{CopyFlags, Mirror, Scope};
use super::space::{TemporarySpace, unusable};
use crate::cluster::{Client, ClusterFlags};
use crate::failure::{Failure, Status};
use crate::input::coordinator::{Coordinator, Coordinators};
use crate::input::coverage::{Coverage, Evidence};
use crate::input::load::Format;
use crate::input::manifest::{Manifest, PartitionState};
use crate::input::values::parse_topic;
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

/// A finished copy.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Mirrored {
    cluster_id: String,
    bytes: u64,
    /// The bytes appended in this run.
    fetched_bytes: u64,
    elapsed_ms: u64,
    partitions: Vec<MirroredPartition>,
}

#[derive(Debug, Serialize)]
struct MirroredPartition {
    topic: String,
    #[serde(flatten)]
    state: PartitionState,
    coverage: Coverage,
}

pub(crate) fn run(args: &MirrorArgs, console: &mut Console) -> Result<Status, Failure> {
    let client = args.cluster.service_client(console)?;
    let coordinators = args.coordinator.map_or(&[][..], Coordinators::list);
    let scope = Scope { coordinators, topics: &args.topic, ..Scope::default() };
    let started = Instant::now();
    let mirror = Mirror::open(&client, &args.out, scope, args.copy, console)?;
    let done = complete(mirror, &args.out, started, console)?;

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

/// Copies topics up to their current ends. `out` is below `TMPDIR`, and is either new or an earlier copy.
pub(crate) fn copy(
    client: &Client,
    out: &Path,
    scope: Scope<'_>,
    console: &mut Console,
) -> Result<(), Failure> {
    let directory = env::temp_dir();
    let space = TemporarySpace::of(&directory)?;
    let is_new = !out.exists();
    let copied = Mirror::open(client, out, scope, CopyFlags::default(), console).and_then(|mut mirror| {
        mirror.directory.keeps_removed = false;
        if is_new {
            mirror.confine(space, console)?;
        }
        complete(mirror, out, Instant::now(), console)
    });
    copied.map(drop).map_err(|failure| match write_failure(&failure, out) {
        Some(reason) => unusable(&directory, &reason),
        None => failure,
    })
}

/// If the failure was a write to the mirror in `out`, returns its reason. The user is then advised to choose another
/// `TMPDIR`.
fn write_failure(failure: &Failure, out: &Path) -> Option<String> {
    // A log that has failed reports the operating system's error only as text.
    let text = failure.to_string();
    let has = |errno: Errno| text.contains(&io::Error::from(errno).to_string());
    if has(Errno::ENOSPC) || has(Errno::EDQUOT) {
        return Some("it is full".to_owned());
    }
    // Another directory would not help against the limit of open files.
    if has(Errno::EMFILE) || has(Errno::ENFILE) {
        return None;
    }
    match failure {
        Failure::Output { to, source } => Some(format!("cannot write {to}: {source}")),
        Failure::Engine(Error::Io { .. } | Error::Poisoned { .. }) => Some(text),
        _ => {
            let is_os_error_in_mirror = text.contains("(os error ") && text.contains(&*out.to_string_lossy());
            is_os_error_in_mirror.then_some(text)
        }
    }
}

/// Returns the leader of each partition, if `dir` is a mirror.
pub(crate) fn leaders(dir: &Path, of: Coordinator) -> Option<BTreeMap<i32, i32>> {
    let manifest = Manifest::read(dir, of).ok()??;
    Some(manifest.partitions.iter().map(|state| (state.partition, state.leader)).cold_collect())
}

/// The state of one partition's copy at the end of a run.
struct FinishedCopy {
    name: TopicPartition,
    offsets: Range<Offset>,
    state: PartitionState,
}

/// Runs a mirror to its end, closes it, and checks that every copy is complete.
fn complete(
    mut mirror: Mirror<'_>,
    out: &Path,
    started: Instant,
    console: &mut Console,
) -> Result<Mirrored, Failure> {
    let result = mirror.run(console);
    if result.is_ok() {
        mirror.warn_about_missed(console);
    }

    let copies = &mirror.directory.copies;
    let bytes = copies.iter().map(|copy| copy.log.size()).sum();
    let fetched_bytes = copies.iter().map(|copy| copy.fetched_bytes).sum();
    let finished: Vec<_> = copies
        .iter()
        .map(|copy| FinishedCopy {
            name: copy.log.topic_partition().clone(),
            offsets: copy.log.log_start_offset()..copy.log.log_end_offset(),
            state: copy.saved_state(),
        })
        .collect();
    let cluster_id = mirror.topology.cluster_id;

    // Close the directory after a failure too, so that the next run can resume.
    let closed = mirror.directory.close(console);
    result.and(closed)?;

    let mut evidence = Evidence::default();
    let mut partitions = Vec::new();
    for FinishedCopy { name, offsets, state } in finished {
        let coverage = evidence.of_mirror(&name, &out.join(name.to_string()), offsets);
        if coverage.status() != Status::Fine {
            return Err(Failure::Input(format!(
                "cannot copy {name}: the cleaner changed it during every attempt; to accept that, pass a larger \
                 --delete-retention-ms"
            )));
        }
        partitions.push(MirroredPartition { topic: name.topic, state, coverage });
    }
    Ok(Mirrored {
        cluster_id,
        bytes,
        fetched_bytes,
        elapsed_ms: started.elapsed().as_millis() as u64,
        partitions,
    })
}
