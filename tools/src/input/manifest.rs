//! Reads and writes a mirror's manifests. A mirror is a directory written by `redrive mirror`, and a manifest records
//! which cluster and topic it has copied, and how far.
//!
//! Each coordinator's topic has a file of its own. The other topics share one, because a topic's name can be too long
//! to be part of a file name.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::io;
use std::path::{Path, PathBuf};

use redrive::internals::{DirectoryName, read_small, replace_file};
use redrive::io::FileSystem;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::coordinator::Coordinator;
use super::values::parse_topic;
use crate::failure::Failure;
use crate::output::text::cut;

const FILE_BYTES_MAX: usize = 16 << 20;
const TOPICS_FILE: &str = "redrive-mirror-topics.json";

/// The origin and progress of one topic.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Manifest {
    pub(crate) version: u32,
    pub(crate) cluster_id: String,
    pub(crate) topic_id: String,
    /// By partition.
    pub(crate) partitions: Vec<PartitionState>,
    /// For `__consumer_offsets`, the id of each of the cluster's topics, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) cluster_topic_ids: BTreeMap<String, String>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PartitionState {
    pub(crate) partition: i32,
    /// The broker that it was last fetched from.
    pub(crate) leader: i32,
    /// The copy is durable below this offset.
    pub(crate) end_offset: i64,
    /// Whether the copy has reached the leader's high watermark at least once.
    pub(crate) complete: bool,
    /// A Unix time in ms. If the copy is complete, it has every record that was committed before this time. If not,
    /// this is the start of the first fetch, or 0 after a leader change.
    pub(crate) as_of_ms: i64,
    /// The smallest `delete.retention.ms` that was seen since `as_of_ms`. The smallest value counts, because raising
    /// the setting does not extend the life of a tombstone that has already been through a compaction pass (KIP-534).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) delete_retention_ms: Option<i64>,
    /// The leader had no record from the end of the copy up to this offset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) empty_until: Option<i64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) missed: Option<Missed>,
}

/// A range in which the cleaner removed records before they were copied, possibly with a tombstone or marker that the
/// copy needs. The copy may then have a deleted key, or lack the end of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Missed {
    pub(crate) from_offset: i64,
    /// Exclusive.
    pub(crate) to_offset: i64,
    pub(crate) cause: MissedCause,
}

/// Why records were missed, in ascending order of risk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum MissedCause {
    /// No tombstone can have expired, unless `delete.retention.ms` was lowered and restored between two runs.
    BetweenRuns,
    /// The copy took longer than `delete.retention.ms` allows, and no second copy has confirmed it.
    DuringCopy,
}

impl Display for Missed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "offsets {} to {} were compacted ", self.from_offset, self.to_offset.saturating_sub(1))?;
        f.write_str(match self.cause {
            MissedCause::BetweenRuns => {
                "between two runs of the mirror, so a deleted key may remain if delete.retention.ms was lowered in that \
                 time; pass its lowest value to `mirror --delete-retention-ms`, or mirror into a new directory"
            }
            MissedCause::DuringCopy => {
                "before the mirror reached them, and their tombstones may have expired, so a deleted key may remain; \
                 raise delete.retention.ms, and run `mirror` again"
            }
        })
    }
}

/// The manifests of a mirror, by topic.
pub(crate) type Manifests = BTreeMap<String, Manifest>;

/// The content of [`TOPICS_FILE`].
#[derive(Deserialize, Serialize)]
struct Topics {
    version: u32,
    topics: Manifests,
}

/// The field that every version of each file has.
#[derive(Deserialize)]
struct Versioned {
    version: u32,
}

impl Manifest {
    pub(crate) const VERSION: u32 = 1;

    /// Returns `None` if `dir` is not a mirror of this coordinator's topic.
    pub(crate) fn read(dir: &Path, coordinator: Coordinator) -> Result<Option<Self>, Failure> {
        let path = coordinator_file(dir, coordinator);
        let manifest: Option<Self> = read_file(&path)?;
        if let Some(manifest) = &manifest {
            manifest.check(&path)?;
        }
        Ok(manifest)
    }

    fn check(&self, path: &Path) -> Result<(), Failure> {
        check_version(self.version, path)?;
        let is_numbered = self.partitions.iter().zip(0..).all(|(state, index)| state.partition == index);
        if is_numbered { Ok(()) } else { Err(unreadable(path, "the partitions are not numbered from 0")) }
    }
}

/// Returns the manifest of each topic that `dir` mirrors.
pub(crate) fn read_manifests(dir: &Path) -> Result<Manifests, Failure> {
    let mut manifests = read_user_topic_manifests(dir)?;
    for coordinator in Coordinator::ALL {
        if let Some(manifest) = Manifest::read(dir, coordinator)? {
            manifests.insert(coordinator.topic().to_owned(), manifest);
        }
    }
    Ok(manifests)
}

/// Returns the manifests of the topics other than the coordinators'.
pub(crate) fn read_user_topic_manifests(dir: &Path) -> Result<Manifests, Failure> {
    let path = dir.join(TOPICS_FILE);
    let Some(Topics { topics, .. }) = read_file(&path)? else { return Ok(Manifests::new()) };
    for (topic, manifest) in &topics {
        // The name is validated because it becomes part of a path.
        if parse_topic(topic).is_err() || Coordinator::of_topic(topic).is_some() {
            return Err(unreadable(&path, format_args!("it cannot have the topic {}", cut(topic, 60))));
        }
        manifest.check(&path)?;
    }
    Ok(topics)
}

/// Replaces each file atomically and durably.
pub(crate) fn write_manifests(dir: &Path, manifests: &Manifests) -> Result<(), Failure> {
    let mut topics = Manifests::new();
    for (topic, manifest) in manifests {
        match Coordinator::of_topic(topic) {
            Some(coordinator) => write_file(&coordinator_file(dir, coordinator), manifest)?,
            None => {
                topics.insert(topic.clone(), manifest.clone());
            }
        }
    }
    if topics.is_empty() {
        return Ok(());
    }
    write_file(&dir.join(TOPICS_FILE), &Topics { version: Manifest::VERSION, topics })
}

fn coordinator_file(dir: &Path, coordinator: Coordinator) -> PathBuf {
    dir.join(match coordinator {
        Coordinator::Transaction => "redrive-mirror.json",
        Coordinator::Group => "redrive-mirror-offsets.json",
    })
}

fn read_file<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, Failure> {
    if !path.is_file() {
        return Ok(None);
    }
    let bytes = read_small(&FileSystem, path, FILE_BYTES_MAX).map_err(|error| unreadable(path, error))?;
    // The version is read first, because another version may have other fields.
    let Versioned { version } = serde_json::from_slice(&bytes).map_err(|error| unreadable(path, error))?;
    check_version(version, path)?;
    serde_json::from_slice(&bytes).map(Some).map_err(|error| unreadable(path, error))
}

fn write_file(path: &Path, content: &impl Serialize) -> Result<(), Failure> {
    let failed = |source| Failure::writing(path, source);
    let json = serde_json::to_vec(content).map_err(|error| failed(error.into()))?;
    if json.len() > FILE_BYTES_MAX {
        return Err(failed(io::Error::other("too many partitions; mirror fewer topics into one directory")));
    }
    replace_file(&FileSystem, path, &json).map_err(|error| failed(error.source))
}

fn check_version(version: u32, path: &Path) -> Result<(), Failure> {
    if version == Manifest::VERSION {
        return Ok(());
    }
    Err(unreadable(path, format_args!("version {version} is not supported")))
}

fn unreadable(path: &Path, reason: impl Display) -> Failure {
    Failure::Input(format!("cannot read {}: {reason}; mirror into a new directory", path.display()))
}

/// Refuses a mirror, or one of its partition directories, that holds only a prefix of a log.
pub(super) fn check_complete(dir: &Path) -> Result<(), Failure> {
    // If `dir` is a mirror, all of its partitions will be read.
    check_partitions(dir, |_, _| true)?;

    // If `dir` is a partition directory, its parent may be a mirror, of which only this partition will be read.
    let name = dir.file_name().and_then(|name| DirectoryName::parse(name.to_str()?));
    let (Some(name), Some(root)) = (name, dir.parent()) else { return Ok(()) };
    let only = name.topic_partition;
    check_partitions(root, |topic, partition| topic == only.topic && partition == only.partition)
}

/// Fails if the mirror in `root` has an incomplete partition for which `is_read` is true.
fn check_partitions(root: &Path, is_read: impl Fn(&str, i32) -> bool) -> Result<(), Failure> {
    for (topic, manifest) in read_manifests(root)? {
        let mut incomplete = manifest.partitions.iter().filter(|state| !state.complete);
        if let Some(state) = incomplete.find(|state| is_read(&topic, state.partition)) {
            return Err(Failure::Input(format!(
                "{} is an incomplete mirror: partition {} of {topic} is not fully copied; let `redrive mirror` finish, or run it again",
                root.display(),
                state.partition,
            )));
        }
    }
    Ok(())
}
