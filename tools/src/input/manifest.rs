//! `redrive-mirror.json`: the origin and progress of a directory written by `redrive mirror`.

use std::fs::File;
use std::io::{BufReader, Read};
use std::path::Path;

use redrive::internals::replace_file;
use redrive::io::FileSystem;
use redrive::transaction_log::TRANSACTION_STATE_TOPIC;
use serde::{Deserialize, Serialize};

use crate::failure::Failure;

const FILE_NAME: &str = "redrive-mirror.json";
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

    /// Returns `None` if `dir` is not a mirror.
    pub(crate) fn read(dir: &Path) -> Result<Option<Self>, Failure> {
        let path = dir.join(FILE_NAME);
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
    pub(crate) fn write(&self, dir: &Path) -> Result<(), Failure> {
        let path = dir.join(FILE_NAME);
        let failed = |source| Failure::Output { to: path.display().to_string(), source };
        let json = serde_json::to_vec(self).map_err(|error| failed(error.into()))?;
        replace_file(&FileSystem, &path, &json).map_err(|error| failed(error.source))
    }
}

/// Refuses a mirror, or one of its partition directories, that holds only a prefix of the log.
pub(super) fn check_complete(dir: &Path) -> Result<(), Failure> {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    let only = name
        .strip_prefix(TRANSACTION_STATE_TOPIC)
        .and_then(|rest| rest.strip_prefix('-')?.parse::<i32>().ok());
    let root = only.and(dir.parent()).unwrap_or(dir);
    let partitions = Manifest::read(root)?.map(|manifest| manifest.partitions).unwrap_or_default();
    match partitions.iter().find(|state| !state.complete && only.is_none_or(|only| only == state.partition)) {
        None => Ok(()),
        Some(state) => Err(Failure::Input(format!(
            "{} is an incomplete mirror: partition {} is not fully copied; let `redrive mirror` finish, or run it again",
            root.display(),
            state.partition
        ))),
    }
}
