//! The two entry points of a mirror: [`update`] for `redrive mirror`, and [`copy`] for the commands that make a temporary
//! mirror of a live cluster.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::time::Instant;
use std::{env, io};

use nix::errno::Errno;
use redrive::Error;
use redrive::internals::ColdCollect;
use redrive::types::{Offset, TopicPartition};
use serde::Serialize;

use super::rounds::{CopyFlags, Mirror, Scope};
use super::space::{TemporarySpace, unusable};
use crate::cluster::Client;
use crate::failure::{Failure, Status};
use crate::input::coordinator::Coordinator;
use crate::input::coverage::{Coverage, Evidence};
use crate::input::manifest::{Manifest, PartitionState};
use crate::output::console::Console;

/// A finished copy.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Mirrored {
    cluster_id: String,
    pub(crate) bytes: u64,
    /// The bytes appended in this run.
    pub(crate) fetched_bytes: u64,
    pub(crate) elapsed_ms: u64,
    pub(crate) partitions: Vec<MirroredPartition>,
}

#[derive(Debug, Serialize)]
pub(crate) struct MirroredPartition {
    topic: String,
    #[serde(flatten)]
    state: PartitionState,
    coverage: Coverage,
}

/// Creates or updates the mirror in `out`.
pub(crate) fn update(
    client: &Client,
    out: &Path,
    scope: Scope<'_>,
    flags: CopyFlags,
    console: &mut Console,
) -> Result<Mirrored, Failure> {
    let started = Instant::now();
    let mirror = Mirror::open(client, out, scope, flags, console)?;
    complete(mirror, out, started, console)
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
