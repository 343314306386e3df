//! Checks the top-level files of a log directory: the offset checkpoints, `meta.properties` and a store's journal. It
//! also compares the checkpointed offsets with the ends of the partitions' logs.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use super::finding::{FindingKind, Severity};
use super::kraft::{BOOTSTRAP, check_snapshot};
use super::report::{Findings, Location};
use crate::format::error::Error;
use crate::format::types::{Offset, TopicPartition};
use crate::log::without_remedy;
use crate::log_dir::files::guard::GUARD;
use crate::log_dir::files::layout::{
    CHECKPOINT_BYTES_MAX, CLEANER_OFFSETS, HIGH_WATERMARKS, LOG_STARTS, META_PROPERTIES, RECOVERY_POINTS,
};
use crate::log_dir::files::{IdentityError, MetaProperties, OffsetCheckpoint};
use crate::log_dir::view::Origin;
use crate::log_dir::{FileFault, JournalRecovery, JournalStatus, LogDir, NoticeKind, ORIGIN_FILES};
use crate::repair::inspect::assignment::{METADATA_LOG, has_metadata_log};
use crate::repair::inspect::server_nodes::RAFT_SNAPSHOT;
use crate::sys::io::Storage;
use crate::sys::io::storage::read_small;

/// Checkpoints whose offsets must not exceed the log end offset. The log start offset is checked separately.
const BOUNDED_BY_LOG_END: [&str; 3] = [RECOVERY_POINTS, HIGH_WATERMARKS, CLEANER_OFFSETS];
const META_BYTES_MAX: usize = 1 << 20;

/// Checkpointed offsets of a log directory, by file name.
#[derive(Debug, Default)]
pub(super) struct RootOffsets {
    files: Vec<(&'static str, HashMap<TopicPartition, Offset>)>,
    is_clean_shutdown: bool,
}

impl RootOffsets {
    /// Validates the top-level files of a log directory and reports skipped entries.
    pub(super) fn read(storage: &dyn Storage, dir: &LogDir, findings: &mut Findings) -> Self {
        report_skipped_entries(storage, dir, findings);
        check_lookups(dir, findings);
        check_journal(dir, findings);

        let mut offsets = Self { files: Vec::new(), is_clean_shutdown: dir.is_clean_shutdown() };
        for name in [RECOVERY_POINTS, LOG_STARTS, HIGH_WATERMARKS, CLEANER_OFFSETS] {
            let Some(entries) = read_checkpoint(storage, dir, name, findings) else { continue };
            // Ignore the high watermarks of a running broker. After a follower has truncated its log, its checkpointed
            // high watermark stays too high for some seconds.
            let may_be_stale = dir.is_held() && name == HIGH_WATERMARKS;
            if BOUNDED_BY_LOG_END.contains(&name) && !may_be_stale {
                offsets.files.push((name, entries));
            }
        }

        check_node_files(storage, dir, findings);
        offsets
    }

    pub(super) fn high_watermark(&self, partition: &TopicPartition) -> Option<Offset> {
        self.get(HIGH_WATERMARKS, partition)
    }

    fn get(&self, file: &str, partition: &TopicPartition) -> Option<Offset> {
        let (_, entries) = self.files.iter().find(|(name, _)| *name == file)?;
        entries.get(partition).copied()
    }

    /// Whether a clean shutdown recorded this log end offset. A higher offset in another file is then more likely to
    /// be wrong than the log, and a broker lowers it.
    pub(super) fn confirms_end(
        &self,
        partition: &TopicPartition,
        end: Offset,
        has_later_snapshot: bool,
    ) -> bool {
        let is_recorded = |file| self.get(file, partition) == Some(end);
        // The high watermark alone is weaker evidence. A follower's high watermark lags, and may happen to equal the
        // base offset of a lost segment. A producer snapshot after the end would show such a loss.
        let is_confirmed =
            is_recorded(RECOVERY_POINTS) || (is_recorded(HIGH_WATERMARKS) && !has_later_snapshot);
        // An end of 0 confirms nothing, because a replica also records 0 before it knows any high watermark.
        self.is_clean_shutdown && end.0 > 0 && is_confirmed
    }

    /// Returns the offset after `end` at which a clean shutdown closed the log, if that offset may be in a compaction
    /// gap. For that, the log must be compacted, and the checkpoints must be as a truncation to that offset leaves
    /// them. `last_base` is the base offset of the last segment, and `has_gaps` says whether offsets are missing in the
    /// log.
    pub(super) fn closed_in_gap(
        &self,
        partition: &TopicPartition,
        end: Offset,
        last_base: Offset,
        has_gaps: bool,
    ) -> Option<Offset> {
        let closed_at =
            self.get(RECOVERY_POINTS, partition).filter(|point| self.is_clean_shutdown && *point > end)?;
        // A truncation lowers the cleaner's offset to the new active segment (LogManager.truncateTo). A follower whose
        // cleaner has not run yet has no such offset. Its log then counts as compacted if it has copied its leader's
        // gaps.
        let is_compacted = self.get(CLEANER_OFFSETS, partition).map_or(has_gaps, |dirty| dirty <= last_base);
        (is_compacted && self.high_watermark(partition) <= Some(closed_at)).then_some(closed_at)
    }

    /// Checks a partition's checkpointed offsets against its log end offset.
    pub(super) fn check(
        &self,
        root: &Path,
        partition: &TopicPartition,
        end: Offset,
        is_end_confirmed: bool,
        findings: &mut Findings,
    ) {
        for (name, entries) in &self.files {
            // The cleaner skips the records below its checkpoint, so a wrong one has a lasting effect.
            let is_harmless = *name != CLEANER_OFFSETS && is_end_confirmed;
            let severity = if is_harmless { Severity::Note } else { Severity::Error };
            let Some(&found) = entries.get(partition).filter(|&&offset| offset > end) else { continue };
            let partition = partition.clone();
            let path = root.join(name);
            let location = Location { offset: Some(found), ..Location::file(&path) };
            findings.push_as(severity, location, FindingKind::CheckpointBeyondLog { partition, found, end });
        }
    }
}

/// Reports the top-level entries that were skipped when the log directory was opened.
fn report_skipped_entries(storage: &dyn Storage, dir: &LogDir, findings: &mut Findings) {
    let has = |name: &str| storage.resolve(&dir.root().join(name)).is_ok();
    for notice in dir.notices() {
        // A broker parses every subdirectory as a partition name, and follows links.
        let is_foreign_directory = match &notice.kind {
            // `read_checkpoint` reports these faults.
            NoticeKind::Checkpoint(_) | NoticeKind::RepeatedPartition(_) => continue,
            NoticeKind::Foreign => true,
            NoticeKind::Link => storage.list(&notice.path).is_ok(),
            _ => false,
        };

        let location = Location::file(&notice.path);
        if is_foreign_directory {
            // A foreign directory stops a broker. But no broker starts on a log directory that has none of these
            // files, so there it is only a note.
            let has_broker_files =
                dir.has_broker_identity().unwrap_or(true) || has(METADATA_LOG) || has(BOOTSTRAP);
            let severity = if has_broker_files { Severity::Error } else { Severity::Note };
            findings.push_as(severity, location, FindingKind::ForeignName);
        } else {
            findings.push(location, FindingKind::PassedOver(notice.kind.to_string()));
        }
    }
}

/// Checks the offset checkpoint file `name`, and returns its valid entries. `None` if it is missing or unusable.
fn read_checkpoint(
    storage: &dyn Storage,
    dir: &LogDir,
    name: &str,
    findings: &mut Findings,
) -> Option<HashMap<TopicPartition, Offset>> {
    let path = dir.root().join(name);
    let location = Location::file(&path);
    let bytes = read(storage, dir.root(), &path, CHECKPOINT_BYTES_MAX, findings)?;
    let checkpoint = match OffsetCheckpoint::parse(&bytes) {
        Ok(checkpoint) => checkpoint,
        Err(fault) => {
            findings.push(location, FindingKind::Checkpoint(fault));
            return None;
        }
    };
    for partition in checkpoint.repeated {
        findings.push(location, FindingKind::RepeatedPartition(partition));
    }

    let mut entries = HashMap::new();
    for (partition, offset) in checkpoint.entries {
        if offset.0 < 0 {
            findings.push(location, FindingKind::NegativeOffset { partition, found: offset.0 });
        } else {
            entries.insert(partition, offset);
        }
    }
    Some(entries)
}

/// The version of a `meta.properties` that could not be parsed only because that version is too high.
fn later_version(fault: &IdentityError) -> Option<i32> {
    let IdentityError::Invalid { name: "version", text } = fault else { return None };
    text.parse().ok().filter(|version| *version > 0)
}

/// Checks `meta.properties` and `bootstrap.checkpoint`.
fn check_node_files(storage: &dyn Storage, dir: &LogDir, findings: &mut Findings) {
    let has = |name: &str| storage.resolve(&dir.root().join(name)).is_ok();
    let path = dir.root().join(META_PROPERTIES);
    let identity = read(storage, dir.root(), &path, META_BYTES_MAX, findings);
    // No broker is meant to start on a directory of a store or `Logs`, and a damaged guard stops one too.
    let is_redrives = matches!(Origin::try_of(dir), Ok(Origin::Store | Origin::Server | Origin::Logs));
    if let Some(bytes) = identity.filter(|bytes| !is_redrives && bytes != GUARD.as_bytes()) {
        let node_id = MetaProperties::parse(&bytes)
            .and_then(|meta| meta.node_id.ok_or(IdentityError::Missing("node.id")));
        if let Err(fault) = node_id {
            let kind =
                later_version(&fault).map_or(FindingKind::Identity(fault), FindingKind::UnknownVersion);
            findings.push(Location::file(&path), kind);
        }
    }
    if dir.is_single_partition() {
        return;
    }

    // A broker reads `bootstrap.checkpoint` only in the directory that has the metadata log.
    if has(METADATA_LOG) && has(BOOTSTRAP) {
        check_snapshot(storage, &dir.root().join(BOOTSTRAP), Severity::Error, findings);
    }
    // `meta.properties` is required only in a broker's own directory. A copy of selected partitions may lack anything.
    let is_broker_directory = has(METADATA_LOG) || has(BOOTSTRAP);
    if is_broker_directory && matches!(dir.has_file(META_PROPERTIES), Ok(false)) {
        findings.push(Location::file(&path), FindingKind::MissingFile);
    }
}

/// Reports the checkpointed partitions that are on none of their node's disks after a clean shutdown.
pub(super) fn check_absent_partitions(disks: &[&LogDir], findings: &mut Findings) {
    let node = |dir: &LogDir| dir.meta_properties().and_then(|meta| meta.node_id);
    for dir in disks.iter().filter(|dir| dir.is_clean_shutdown()) {
        // A copy of selected partitions has neither of these files, and may lack anything.
        if [METADATA_LOG, BOOTSTRAP].iter().all(|name| dir.storage().resolve(&dir.root().join(name)).is_err())
        {
            continue;
        }
        let siblings = disks.iter().filter(|other| node(other).is_some() && node(other) == node(dir));
        let present: HashSet<_> =
            siblings.flat_map(|other| other.partitions()).map(|one| &one.topic_partition).collect();
        for (name, end) in dir.absent_partitions().into_iter().filter(|(name, _)| !present.contains(name)) {
            let kind = FindingKind::MissingRecords {
                offsets: Offset(0)..end,
                evidence: dir.root().join(RECOVERY_POINTS),
            };
            findings.push(Location::file(&dir.root().join(name.to_string())), kind);
        }
    }
}

/// Reports the failed lookups of the files whose presence decides which checks apply.
fn check_lookups(dir: &LogDir, findings: &mut Findings) {
    let names = ORIGIN_FILES.into_iter().map(|(name, _)| name).chain([RAFT_SNAPSHOT, BOOTSTRAP]);
    for lookup in names.map(|name| dir.has_file(name)).chain([has_metadata_log(dir)]) {
        if let Err(Error::Io { path, source, .. }) = lookup {
            findings.push_io(Location::file(&path), &source);
        }
    }
}

/// Reports the settings and other small files that contradict a store's journal. `plan` lists the repairs that opening
/// the store would make.
fn check_files_against_journal(dir: &LogDir, plan: &JournalRecovery, findings: &mut Findings) {
    match plan.check_policies() {
        Ok(()) => {}
        Err(Error::Io { path, source, .. }) => findings.push_io(Location::file(&path), &source),
        Err(error) => findings.push(Location::file(dir.root()), FindingKind::Journal(error.to_string())),
    }
    for repair in plan.repairs() {
        let severity = match repair.fault {
            // The file's own check reports it.
            FileFault::Malformed(_) | FileFault::DeferredEpochs => continue,
            FileFault::Wrong(_) => Severity::Error,
            FileFault::Outdated(_) => Severity::Note,
        };
        let is_in = |directory: &Path| repair.path.parent() == Some(directory);
        if is_in(dir.root()) || dir.partitions().iter().any(|one| is_in(&one.path)) {
            let text =
                format!("{}; open the store, which rebuilds the file, before a broker uses it", repair.fault);
            findings.push_as(severity, Location::file(&repair.path), FindingKind::Journal(text));
        }
    }
}

/// Compares the directory with a store's journal, if it has one. The journal is the store's write-ahead log.
fn check_journal(dir: &LogDir, findings: &mut Findings) {
    let is_selected = |name: &TopicPartition| dir.partitions().iter().any(|one| one.topic_partition == *name);
    let compared = dir.compare_with_journal();
    if let Ok(Some(plan)) = &compared {
        check_files_against_journal(dir, plan, findings);
    }

    match compared.map(|plan| plan.map_or(JournalStatus::Complete, JournalRecovery::into_status)) {
        Ok(JournalStatus::Unapplied(partitions)) => {
            for name in partitions.iter().filter(|name| !dir.is_single_partition() || is_selected(name)) {
                let text = "its last records are only in the store's journal, which a broker ignores; open the store or \
                            run `redrive recover`";
                findings.push(
                    Location::file(&dir.root().join(name.to_string())),
                    FindingKind::Journal(text.to_owned()),
                );
            }
        }
        Ok(JournalStatus::Inconsistent(Error::Inconsistent { path, reason })) => {
            findings.push(Location::file(&path), FindingKind::Journal(without_remedy(&reason).to_owned()));
        }
        Err(Error::Io { path, source, .. }) if is_store_file(dir, &path) => {
            findings.push_io(Location::file(&path), &source);
        }
        Err(Error::NeedsRecovery { path, reason }) => {
            findings.push(Location::file(&path), FindingKind::Unreadable(reason));
        }
        // An unreadable partition has its own finding, and the parent of a copied one may not be listable.
        _ => {}
    }
}

/// Whether `path` is the journal, or another of the files that a store keeps for itself.
fn is_store_file(dir: &LogDir, path: &Path) -> bool {
    path.strip_prefix(dir.root()).is_ok_and(|name| name.to_string_lossy().starts_with("redrive-"))
}

/// Reads a top-level file. Returns `None` if it is missing, or unreadable (which is reported).
fn read(
    storage: &dyn Storage,
    root: &Path,
    path: &Path,
    bytes_max: usize,
    findings: &mut Findings,
) -> Option<Vec<u8>> {
    let bytes = match storage.resolve(path) {
        // A link that leads out of the log directory has been reported as a skipped entry.
        Ok(target) if !target.starts_with(root) => return None,
        Ok(_) => read_small(storage, path, bytes_max),
        Err(e) => Err(e),
    };
    findings.optional_file(path, bytes)
}
