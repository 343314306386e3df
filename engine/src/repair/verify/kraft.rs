//! Checks the files that KRaft reads before a node serves anything: the metadata snapshots, `bootstrap.checkpoint` and
//! `quorum-state`. Also checks that the log directories of one node do not conflict.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::finding::{FindingKind, Severity};
use super::report::{Findings, Location};
use super::walk::kind_of;
use crate::format::batch::{Decompressor, Limits};
use crate::format::error::{Error, Reason};
use crate::format::types::{Offset, TopicPartition};
use crate::log::{LogListing, RecoveryState, SegmentInfo};
use crate::log_dir::LogDir;
use crate::log_dir::files::layout::{META_PROPERTIES, PARTITION_METADATA};
use crate::log_dir::files::{PartitionMetadata, Uuid};
use crate::repair::inspect::assignment::{
    DIRECTORY_ID_MIN, METADATA_LOG, check_metadata_record, snapshot_id,
};
use crate::repair::inspect::batches::{corrupt, each_batch, records_of};
use crate::sys::cold::ColdCollect;
use crate::sys::io::Storage;
use crate::sys::io::storage::read_small;

/// The records that a controller writes to a new metadata log. It is read at every startup.
pub(super) const BOOTSTRAP: &str = "bootstrap.checkpoint";
const QUORUM_STATE: &str = "quorum-state";
const SNAPSHOT_SUFFIXES: [&str; 3] = [".checkpoint", ".checkpoint.part", ".checkpoint.deleted"];
const SMALL_FILE_BYTES_MAX: usize = 1 << 20;
const METADATA_TOPIC_ID: Uuid = Uuid(1_u128.to_be_bytes());
/// The keys of the control records that begin and end a snapshot.
const SNAPSHOT_HEADER: &[u8] = &[0, 0, 0, 3];
const SNAPSHOT_FOOTER: &[u8] = &[0, 0, 0, 4];

/// Whether a file in the metadata log's directory belongs to KRaft.
pub(super) fn is_raft_file(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name == QUORUM_STATE || SNAPSHOT_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}

/// Runs the checks that the metadata log needs in addition to those of any partition. `files` are those that
/// [belong to KRaft](is_raft_file).
pub(super) fn check_metadata_log(
    storage: &dyn Storage,
    log: &LogListing,
    files: &[PathBuf],
    findings: &mut Findings,
) {
    // A snapshot's id is its end offset and its epoch.
    let id_of = |path: &Path| snapshot_id(path.file_name()?.to_str()?);
    let snapshots: BTreeMap<_, _> = files.iter().filter_map(|path| Some((id_of(path)?, path))).cold_collect();
    let latest = snapshots.keys().next_back().copied();
    for (&id, path) in &snapshots {
        // Only the latest snapshot is loaded.
        let severity = if Some(id) == latest { Severity::Error } else { Severity::Note };
        check_snapshot(storage, path, severity, findings);
    }

    for path in files.iter().filter(|path| !path.ends_with(QUORUM_STATE)) {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        // Kafka reads a snapshot id from every such name, and then opens the highest id under its standard name. So a
        // name breaks startup if Kafka cannot parse it, or if it gives an id above that of the latest real snapshot.
        let breaks_startup = match id_by_position(&name) {
            Some(id) => name.ends_with(".checkpoint") && Some(id) > latest,
            None => true,
        };
        if breaks_startup {
            findings.push(Location::file(path), FindingKind::MisleadingName);
        }
    }

    let log_start = log.segments.first().map_or(Offset(0), |first| first.base_offset);
    if latest.map_or(Offset(0), |(end, _)| end) < log_start {
        findings.push(Location::file(&log.directory), FindingKind::MissingMetadataSnapshot { log_start });
    }

    if let Some(path) = files.iter().find(|path| path.ends_with(QUORUM_STATE)) {
        match read_small(storage, path, SMALL_FILE_BYTES_MAX).map(|bytes| check_quorum_state(&bytes)) {
            Ok(Ok(())) => {}
            Ok(Err(reason)) => findings.push(Location::file(path), FindingKind::QuorumState(reason)),
            Err(error) => findings.push_io(Location::file(path), &error),
        }
    }

    // A malformed file is reported as in any partition.
    let path = log.directory.join(PARTITION_METADATA);
    if let Ok(bytes) = read_small(storage, &path, SMALL_FILE_BYTES_MAX)
        && let Ok(PartitionMetadata { topic_id, .. }) = PartitionMetadata::parse(&bytes)
        && topic_id != METADATA_TOPIC_ID
    {
        let reason =
            format!("the topic id is {topic_id}, but the metadata log's is always {METADATA_TOPIC_ID}");
        findings.push(Location::file(&path), FindingKind::NodeConflict(reason));
    }
}

/// The snapshot id that Kafka reads from fixed positions of any name with a snapshot's suffix (Snapshots.parse), or
/// `None` where Kafka throws.
fn id_by_position(name: &str) -> Option<(Offset, i32)> {
    Some((Offset(name.get(..20)?.parse().ok()?), name.get(21..31)?.parse().ok()?))
}

/// Checks that a snapshot or `bootstrap.checkpoint` is complete, and that its records are cluster metadata.
pub(super) fn check_snapshot(
    storage: &dyn Storage,
    path: &Path,
    severity: Severity,
    findings: &mut Findings,
) {
    match read_snapshot(storage, path) {
        Ok(()) => {}
        Err(Error::Corrupt(at)) => {
            let location = Location::at(path, at.position, at.offset);
            findings.push_as(severity, location, FindingKind::Records(at.reason.to_string()));
        }
        Err(Error::Unsupported { position, offset, reason, .. }) => {
            findings.push(Location::at(path, position, offset), FindingKind::NotChecked(reason));
        }
        Err(error) => {
            let is_held = false;
            findings.push(Location::file(path), kind_of(&error, is_held));
        }
    }
}

fn read_snapshot(storage: &dyn Storage, path: &Path) -> Result<(), Error> {
    let len = storage.open(path).and_then(|file| file.size()).map_err(Error::io("open", path))?;
    // A snapshot has the format of a segment.
    let listing = LogListing {
        topic_partition: TopicPartition::new("__cluster_metadata", 0),
        directory: path.into(),
        segments: vec![SegmentInfo { base_offset: Offset(0), path: path.into(), len, has_index: false }],
        log_start_checkpoint: None,
        recovery: RecoveryState::default(),
    };

    let mut decompressor = Decompressor::new();
    let mut end = Offset(0);
    let mut ends_with_footer = false;
    let stop_at = None;
    each_batch(storage, &listing, Offset(0), stop_at, &Limits::default(), |frame, _, position| {
        let invalid = |reason: String| corrupt(path, position, frame.base_offset(), Reason::Records(reason));
        for record in records_of(frame, &mut decompressor, &Limits::default(), path, position)? {
            let record = record.map_err(|fault| invalid(fault.to_string()))?;
            let control_key = record.key.filter(|_| frame.is_control());
            let is_first_record = position == 0 && record.offset == frame.base_offset();
            if is_first_record && control_key != Some(SNAPSHOT_HEADER) {
                return Err(invalid("the snapshot does not begin with its header".to_owned()));
            }
            if !frame.is_control() {
                check_metadata_record(record.value).map_err(|reason| invalid(reason.to_owned()))?;
            }
            ends_with_footer = control_key == Some(SNAPSHOT_FOOTER);
        }
        end = frame.last_offset().next();
        Ok(())
    })?;

    if ends_with_footer {
        return Ok(());
    }
    Err(corrupt(path, len, end, Reason::Records("the snapshot ends before its footer".to_owned())))
}

/// Checks the first line, which is all that Kafka reads (FileQuorumStateStore).
fn check_quorum_state(bytes: &[u8]) -> Result<(), String> {
    let text = String::from_utf8_lossy(bytes);
    let line = text.lines().next().ok_or("it is empty")?;
    let state: Value = serde_json::from_str(line).unwrap_or_default();
    let version = state.get("data_version").ok_or("it is not a JSON object with a data_version")?.as_i64();
    let required: &[&str] = match version {
        Some(0) => &["leaderId", "leaderEpoch", "votedId", "clusterId", "appliedOffset", "currentVoters"],
        Some(1) => &["leaderId", "leaderEpoch", "votedId", "votedDirectoryId"],
        _ => return Err("its data_version is neither 0 nor 1".to_owned()),
    };

    // Checks one field. Kafka also parses the fields of the other version, so any field that is present must be valid.
    let field = |name: &str, kind: &str, is_valid: fn(&Value) -> bool| match state.get(name) {
        None if required.contains(&name) => Err(format!("{name} is missing")),
        Some(value) if !is_valid(value) => Err(format!("{name} is not {kind}")),
        _ => Ok(()),
    };

    for name in ["leaderId", "leaderEpoch", "votedId"] {
        field(name, "an integer", |value| value.as_i64().is_some_and(fits_i32))?;
    }
    field("clusterId", "a string", Value::is_string)?;
    field("appliedOffset", "an integer", |value| integer_or_text(value).is_some())?;
    field("votedDirectoryId", "a directory id", |value| {
        value.as_str().is_some_and(|id| id.strip_suffix("==").unwrap_or(id).parse::<Uuid>().is_ok())
    })?;
    match version {
        Some(0) => field("currentVoters", "a list of voters", is_voter_list),
        _ => field("currentVoters", "allowed in version 1", |value| {
            value.is_null() || value.as_array().is_some_and(Vec::is_empty)
        }),
    }
}

/// An integer that Kafka also accepts in quotes.
fn integer_or_text(value: &Value) -> Option<i64> {
    value.as_i64().or_else(|| value.as_str()?.parse().ok())
}

fn fits_i32(number: i64) -> bool {
    i32::try_from(number).is_ok()
}

/// Whether a JSON value is like `[{"voterId":1},{"voterId":2}]`.
fn is_voter_list(value: &Value) -> bool {
    let is_voter = |voter: &Value| integer_or_text(&voter["voterId"]).is_some_and(fits_i32);
    value.as_array().is_some_and(|voters| voters.iter().all(is_voter))
}

/// Compares whole log directories that have the same node id (MetaPropertiesEnsemble.verify). Each must be given once.
pub(super) fn check_disks(dirs: &[&LogDir], findings: &mut Findings) {
    let mut metadata_logs = BTreeMap::new();
    let mut directory_ids = BTreeMap::new();
    for dir in dirs {
        let Some(meta) = dir.meta_properties() else { continue };
        let Some(node) = meta.node_id else { continue };
        let mut conflict = |name: &str, reason: String| {
            findings.push(Location::file(&dir.root().join(name)), FindingKind::NodeConflict(reason));
        };
        let has_metadata_log = dir.storage().resolve(&dir.root().join(METADATA_LOG)).is_ok();
        if has_metadata_log {
            let previous = metadata_logs.insert(node, dir.root());
            if let Some(other) = previous {
                conflict(
                    METADATA_LOG,
                    format!("node {node} has another metadata log in {}", other.display()),
                );
            }
        }

        let Some(id) = meta.directory_id else { continue };
        if u128::from_be_bytes(id.0) < DIRECTORY_ID_MIN {
            conflict(META_PROPERTIES, format!("directory.id {id} is reserved"));
            continue;
        }
        let previous = directory_ids.insert((node, id), dir.root());
        if let Some(other) = previous {
            conflict(
                META_PROPERTIES,
                format!("node {node} also has directory.id {id} in {}", other.display()),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_states_of_both_versions_need_all_their_fields() {
        let static_quorum = r#"{"clusterId":"","leaderId":1,"leaderEpoch":2,"votedId":-1,"appliedOffset":0,"currentVoters":[{"voterId":1}],"data_version":0}"#;
        let dynamic_quorum = r#"{"leaderId":-1,"leaderEpoch":2,"votedId":1,"votedDirectoryId":"AAAAAAAAAAAAAAAAAAAAAA","data_version":1}"#;
        for valid in [static_quorum, dynamic_quorum] {
            assert_eq!(check_quorum_state(valid.as_bytes()), Ok(()));
            for len in 0..valid.len() {
                assert!(check_quorum_state(&valid.as_bytes()[..len]).is_err(), "{len} bytes of {valid}");
            }
        }
        let without_directory = dynamic_quorum.replace("votedDirectoryId", "other");
        assert_eq!(
            check_quorum_state(without_directory.as_bytes()).unwrap_err(),
            "votedDirectoryId is missing"
        );
    }
}
