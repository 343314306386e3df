//! The origin and progress of a directory written by `redrive mirror`, in one file for each topic.

use std::fs::File;
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};

use redrive::internals::replace_file;
use redrive::io::FileSystem;
use serde::{Deserialize, Serialize};

use super::coordinator::Coordinator;
use crate::failure::Failure;

const FILE_BYTES_MAX: u64 = 16 << 20;

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Manifest {
    pub(crate) version: u32,
    pub(crate) cluster_id: String,
    pub(crate) topic_id: String,
    /// By partition.
    pub(crate) partitions: Vec<PartitionState>,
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
    /// Unix time in ms. A complete copy has every record committed before it. For an incomplete copy it is the start of
    /// the first fetch, or 0 after a leader change.
    pub(crate) as_of_ms: i64,
}

impl Manifest {
    pub(crate) const VERSION: u32 = 1;

    /// Returns `None` if `dir` is not a mirror of this coordinator's topic.
    pub(crate) fn read(dir: &Path, of: Coordinator) -> Result<Option<Self>, Failure> {
        let path = path(dir, of);
        if !path.is_file() {
            return Ok(None);
        }
        let parsed = File::open(&path).and_then(|file| {
            Ok(serde_json::from_reader::<_, Self>(BufReader::new(file.take(FILE_BYTES_MAX)))?)
        });
        let reason = match parsed {
            Ok(found) if found.version != Self::VERSION => {
                format!("version {} is not supported", found.version)
            }
            Ok(found) if found.partitions.iter().zip(0..).all(|(state, index)| state.partition == index) => {
                return Ok(Some(found));
            }
            Ok(_) => "the partitions are not numbered from 0".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(Failure::Input(format!("cannot read {}: {reason}; mirror into a new directory", path.display())))
    }

    /// Replaces the file atomically and durably.
    pub(crate) fn write(&self, dir: &Path, of: Coordinator) -> Result<(), Failure> {
        let path = path(dir, of);
        let failed = |source| Failure::Output { to: path.display().to_string(), source };
        let json = serde_json::to_vec(self).map_err(|error| failed(error.into()))?;
        replace_file(&FileSystem, &path, &json).map_err(|error| failed(error.source))
    }
}

fn path(dir: &Path, of: Coordinator) -> PathBuf {
    dir.join(of.choose("redrive-mirror.json", "redrive-mirror-offsets.json"))
}

/// Refuses a mirror, or one of its partition directories, that holds only a prefix of a log.
pub(super) fn check_complete(dir: &Path) -> Result<(), Failure> {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    for of in Coordinator::ALL {
        let only = name.strip_prefix(of.topic()).and_then(|rest| rest.strip_prefix('-')?.parse::<i32>().ok());
        let root = only.and(dir.parent()).unwrap_or(dir);
        let partitions = Manifest::read(root, of)?.map(|manifest| manifest.partitions).unwrap_or_default();
        let is_read = |state: &&PartitionState| only.is_none_or(|only| only == state.partition);
        if let Some(state) = partitions.iter().filter(is_read).find(|state| !state.complete) {
            return Err(Failure::Input(format!(
                "{} is an incomplete mirror: partition {} of {} is not fully copied; let `redrive mirror` finish, or run it again",
                root.display(),
                state.partition,
                of.topic(),
            )));
        }
    }
    Ok(())
}
