//! Compares log directories with the `server.properties` that names them.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use redrive::internals::verify::{Finding, FindingKind, Severity};
use redrive::log_dir::LogDir;
use redrive::log_dir::files::layout::META_PROPERTIES;

use crate::diagnosis::facts::{METADATA_TOPIC, node_id};
use crate::failure::Failure;
use crate::input::load::shown_path;
use crate::input::paths::{broker_settings, canonical, log_dirs, split};
use crate::output::text::counted;

/// The settings that are read, besides the log directories.
const SETTINGS: [&str; 5] =
    ["metadata.log.dir", "node.id", "broker.id", "process.roles", "controller.quorum.voters"];

/// The settings of one node that its directories must agree with.
#[derive(Debug)]
pub(super) struct Configuration {
    path: PathBuf,
    node_id: Option<i32>,
    /// Canonical paths.
    log_dirs: Vec<PathBuf>,
    /// `metadata.log.dir`, or else the first of `log.dirs`. `None` for a ZooKeeper broker.
    pub(super) metadata_dir: Option<PathBuf>,
    /// Whether the node is the only voter of a static quorum, so that no other node has the cluster's metadata.
    is_only_controller: bool,
}

impl Configuration {
    /// Reads those of the command's arguments that are configuration files.
    pub(super) fn read_all(arguments: &[PathBuf]) -> Result<Vec<Self>, Failure> {
        let mut all = Vec::new();
        for path in arguments.iter().flat_map(|argument| split(argument)) {
            let settings = broker_settings(&path, &SETTINGS)?;
            let log_dirs: Vec<_> = log_dirs(&settings).iter().map(|dir| canonical(dir)).collect();
            let Some(first_log_dir) = log_dirs.first() else { continue };

            let setting =
                |name: &str| settings.get(name).map(|value| value.trim()).filter(|value| !value.is_empty());
            // `node.id` and `broker.id` both default to -1, which means that they are not set.
            let id = |name| setting(name)?.parse().ok().filter(|id| *id >= 0);
            let metadata_dir =
                setting("metadata.log.dir").map_or(first_log_dir.clone(), |dir| canonical(dir.as_ref()));
            let node_id = id("node.id").or(id("broker.id"));

            // A voter is written as ID@HOST:PORT.
            let voters = setting("controller.quorum.voters").unwrap_or_default().split_terminator(',');
            let voter_ids: Vec<Option<i32>> =
                voters.map(|voter| voter.split('@').next()?.trim().parse().ok()).collect();
            let is_controller = setting("process.roles").is_some_and(|roles| roles.contains("controller"));
            let uses_kraft = setting("process.roles").is_some();
            all.push(Self {
                node_id,
                is_only_controller: is_controller && node_id.is_some() && voter_ids == [node_id],
                metadata_dir: uses_kraft.then_some(metadata_dir),
                log_dirs,
                path,
            });
        }
        Ok(all)
    }

    /// Whether this configuration lists `dir` as a log directory or as its metadata directory.
    pub(super) fn lists(&self, dir: &LogDir) -> bool {
        self.log_dirs.iter().chain(&self.metadata_dir).any(|named| named == dir.root())
    }

    /// Finds the conflicts between this configuration and its directories that make Kafka exit at startup
    /// (KafkaRaftServer.initializeLogDirs).
    pub(super) fn conflicts(&self, dirs: &[LogDir]) -> Vec<Finding> {
        let file = shown_path(&self.path);
        let mut conflicts = Vec::new();
        for dir in dirs.iter().filter(|dir| self.lists(dir)) {
            if let Some(stored) = node_id(dir)
                && let Some(configured) = self.node_id
                && stored != configured
            {
                let reason = format!(
                    "this directory belongs to node {stored}, but {file} configures node {configured}"
                );
                conflicts.push(conflict(&dir.root().join(META_PROPERTIES), reason));
            }
            let metadata_log = dir.root().join(format!("{METADATA_TOPIC}-0"));
            if let Some(expected) = &self.metadata_dir
                && expected != dir.root()
                && metadata_log.exists()
            {
                let reason = format!("{file} expects the metadata log in {}", shown_path(expected));
                conflicts.push(conflict(&metadata_log, reason));
            }
        }
        conflicts
    }

    /// Returns a finding if this node is the only controller, and has partitions but no metadata log. Kafka would start
    /// a new cluster, in which none of those partitions is assigned to the node.
    pub(super) fn missing_metadata_log(&self, dirs: &[LogDir]) -> Option<Finding> {
        let path = self.metadata_dir.as_ref()?.join(format!("{METADATA_TOPIC}-0"));
        let own_dirs: Vec<_> = dirs.iter().filter(|dir| self.lists(dir)).collect();
        let partitions: usize = own_dirs.iter().map(|dir| dir.partitions().len()).sum();
        if !self.is_only_controller || partitions == 0 {
            return None;
        }

        // If the metadata log is on another of the node's disks, `conflicts` reports that instead.
        let is_absent_everywhere =
            own_dirs.iter().all(|dir| lacks_metadata(&dir.root().join(format!("{METADATA_TOPIC}-0"))));
        if !is_absent_everywhere {
            return None;
        }

        let reason = format!(
            "{} makes this node the only controller, but it has no metadata log, so Kafka starts without topics and \
             renames its {} to -stray",
            shown_path(&self.path),
            counted(partitions as u64, "partition"),
        );
        Some(error_at(&path, FindingKind::MissingMetadataLog(reason)))
    }
}

/// Whether the directory of a metadata log is known to have neither a record nor a snapshot. After an I/O error that is
/// not known, so the result is false.
fn lacks_metadata(directory: &Path) -> bool {
    match fs::read_dir(directory) {
        Ok(mut files) => files.all(|file| file.is_ok_and(|file| !may_have_metadata(&file.path()))),
        // A dangling symlink may point to a disk that is not mounted.
        Err(error) => error.kind() == ErrorKind::NotFound && !directory.is_symlink(),
    }
}

/// Whether a file is a segment or a metadata snapshot, and is not known to be empty.
fn may_have_metadata(file: &Path) -> bool {
    let is_segment_or_snapshot =
        file.extension().is_some_and(|suffix| suffix == "log" || suffix == "checkpoint");
    if !is_segment_or_snapshot {
        return false;
    }
    let is_empty = file.metadata().is_ok_and(|found| found.len() == 0);
    !is_empty
}

fn conflict(path: &Path, reason: String) -> Finding {
    error_at(path, FindingKind::NodeConflict(reason))
}

/// An error at no particular position, which a broker does not repair.
pub(super) fn error_at(path: &Path, kind: FindingKind) -> Finding {
    Finding {
        severity: Severity::Error,
        topic_partition: None,
        path: path.to_owned(),
        position: None,
        offset: None,
        is_repaired_at_start: false,
        kind,
    }
}
