//! Compares log directories with the `server.properties` that names them.

use std::path::{Path, PathBuf};

use redrive::inspect::verify::{Finding, FindingKind, Severity};
use redrive::log_dir::LogDir;
use redrive::log_dir::files::layout::META_PROPERTIES;

use crate::commands::facts::{METADATA_TOPIC, node_id};
use crate::failure::Failure;
use crate::input::load::shown_path;
use crate::input::paths::{broker_settings, canonical, log_dirs, split};

/// The settings of one node that its directories must agree with.
#[derive(Debug)]
pub(super) struct Configuration {
    path: PathBuf,
    node_id: Option<i32>,
    /// Canonical paths.
    log_dirs: Vec<PathBuf>,
    /// `metadata.log.dir`, or else the first of `log.dirs`. `None` for a ZooKeeper broker.
    pub(super) metadata_dir: Option<PathBuf>,
}

impl Configuration {
    /// Reads those of the command's arguments that are configuration files.
    pub(super) fn read_all(arguments: &[PathBuf]) -> Result<Vec<Self>, Failure> {
        let mut all = Vec::new();
        for path in arguments.iter().flat_map(|argument| split(argument)) {
            let settings =
                broker_settings(&path, &["metadata.log.dir", "node.id", "broker.id", "process.roles"])?;
            let log_dirs: Vec<_> = log_dirs(&settings).iter().map(|dir| canonical(dir)).collect();
            let Some(first) = log_dirs.first() else { continue };
            let setting =
                |name: &str| settings.get(name).map(|value| value.trim()).filter(|value| !value.is_empty());
            // -1 is the default of both settings.
            let id = |name| setting(name)?.parse().ok().filter(|id| *id >= 0);
            let metadata_dir =
                setting("metadata.log.dir").map_or(first.clone(), |dir| canonical(dir.as_ref()));
            all.push(Self {
                node_id: id("node.id").or(id("broker.id")),
                metadata_dir: setting("process.roles").map(|_| metadata_dir),
                log_dirs,
                path,
            });
        }
        Ok(all)
    }

    pub(super) fn names(&self, dir: &LogDir) -> bool {
        self.log_dirs.iter().chain(&self.metadata_dir).any(|named| named == dir.root())
    }

    /// The contradictions with which Kafka exits (KafkaRaftServer.initializeLogDirs).
    pub(super) fn conflicts(&self, dirs: &[LogDir]) -> Vec<Finding> {
        let file = shown_path(&self.path);
        let mut conflicts = Vec::new();
        for dir in dirs.iter().filter(|dir| self.names(dir)) {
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
}

fn conflict(path: &Path, reason: String) -> Finding {
    Finding {
        severity: Severity::Error,
        topic_partition: None,
        path: path.to_owned(),
        position: None,
        offset: None,
        is_repaired_at_start: false,
        kind: FindingKind::NodeConflict(reason),
    }
}
