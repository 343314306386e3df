//! Builds the coverage of a partition, which lists its gaps: the offsets that a command cannot see, each with a reason.
//! The evidence is the result of opening or loading the partition, and the other files in its log directory.
//!
//! The *local start* is the first offset in the local segments. With tiered storage, the log start offset is lower,
//! because the oldest segments are only in remote storage. A *mirror* is a copy made by `redrive mirror`.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::ops::Range;
use std::path::{Path, PathBuf};

use redrive::Error;
use redrive::internals::inspect::{Assignments, CheckedReplica, Origin};
use redrive::internals::{OffsetCheckpoint, read_small, truncations};
use redrive::io::FileSystem;
use redrive::log_dir::files::LeaderEpochCheckpoint;
use redrive::log_dir::files::layout::{CHECKPOINT_BYTES_MAX, LEADER_EPOCHS, LOG_STARTS};
use redrive::log_dir::{LogCopy, LogDir, PartitionDir};
use redrive::replay::{Omission, PartitionStats};
use redrive::types::{Offset, TopicPartition};

use super::account::{Coverage, Reason};
use crate::failure::Status;
use crate::input::coordinator::Coordinator;
use crate::input::journal::Unapplied;
use crate::input::log_dir::open_log_dir;
use crate::input::manifest::{Manifests, MissedCause, read_manifests};
use crate::input::resume::offset_after_damage;
use crate::output::text::numbered;

/// Builds every [`Coverage`]. It caches the files that the partitions of one log directory share.
#[derive(Default)]
pub(crate) struct Evidence {
    directories: HashMap<PathBuf, Directory>,
    /// The views through which the partitions are read, if they are known.
    views: Vec<LogDir>,
}

/// What a log directory shows about its partitions.
#[derive(Default)]
struct Directory {
    /// `None` if the directory cannot be opened.
    dir: Option<LogDir>,
    /// Whether redrive wrote the directory. Then no segment is in remote storage, because redrive has no tiered
    /// storage.
    is_own: bool,
    /// The cluster metadata, which is read only if the checkpoints leave a doubt.
    metadata: OnceCell<Option<Assignments>>,
    is_clean_shutdown: bool,
    /// The checkpoint of log start offsets, or `None` if it is missing or unreadable.
    log_starts: Option<HashMap<TopicPartition, Offset>>,
    unapplied: Option<Unapplied>,
    /// Empty unless the directory is a mirror.
    manifests: Manifests,
}

impl Evidence {
    /// For partitions that are read through these views. A later view would not show what such a read has missed, because the
    /// open of a crashed store restores those records and replaces its journal.
    pub(crate) fn of_views(views: &[LogDir]) -> Self {
        Self { directories: HashMap::new(), views: views.to_vec() }
    }

    /// The coverage of a log that was opened for reading.
    pub(crate) fn of_log(&mut self, dir: &LogDir, partition: &PartitionDir, copy: &LogCopy) -> Coverage {
        let view = copy.log.view();
        let offsets = view.offsets();
        let seen = offsets.log_start_offset..offsets.high_watermark;
        let loss = dir.check_complete(partition).err();
        let mut coverage = self.base_coverage(&partition.topic_partition, &partition.path, seen, loss);

        // Add a gap for each segment that recovery would truncate. `truncations` describes them in the same order.
        let truncated = copy.recovery.segments.iter().filter(|segment| segment.cut.is_some());
        for (segment, (mut message, is_torn)) in truncated.zip(truncations(dir, copy)) {
            // Under a running broker, a torn tail is only an append in flight.
            if is_torn && dir.is_held() {
                continue;
            }
            // A running broker truncates nothing, so its consumers can skip the damage.
            let path = partition.path.join(format!("{:020}.log", segment.base_offset.0));
            let cut = segment.cut.as_ref().filter(|_| dir.is_held());
            if let Some(next) = cut.and_then(|cut| offset_after_damage(&path, cut.position)) {
                message += &format!("; until then, a consumer can continue at offset {next}");
            }

            // The gap starts where the kept part of the segment ends, and ends at the next segment.
            let mut rest = view.segments().iter().skip_while(|one| one.base_offset() != segment.base_offset);
            let start = rest.next().and_then(|kept| kept.next_offset().ok());
            let end = rest.next().map(|next| next.base_offset());
            coverage.add(if is_torn { Reason::TornTail } else { Reason::Unreadable }, start..end, message);
        }
        coverage
    }

    /// The coverage of a search for open transactions.
    pub(crate) fn of_search(&mut self, replica: &CheckedReplica) -> Coverage {
        let CheckedReplica { partition, offsets, damage, .. } = replica;
        let seen = offsets.log_start_offset..offsets.high_watermark;
        let mut coverage = self.base_coverage(&partition.topic_partition, &partition.path, seen, None);
        // A broker moves a segment to remote storage only after its transactions have ended, so the search has missed
        // nothing there.
        if coverage.has(Reason::Remote) {
            coverage.ignore_before(offsets.log_start_offset);
        }
        if let Some(message) = damage {
            coverage.add(Reason::Unreadable, None..None, message);
        }
        coverage
    }

    /// The coverage of a coordinator's partition that was loaded from the directory `path`, or refused.
    pub(crate) fn of_load(
        &mut self,
        name: &TopicPartition,
        path: &Path,
        result: Result<&PartitionStats, &Error>,
        omissions: &[Omission],
    ) -> Coverage {
        let stats = match result {
            Ok(stats) => stats,
            Err(error) => {
                let mut coverage = Coverage::new(name, None);
                coverage.add_error(error, format!("{name} was refused: {error}"));
                return coverage;
            }
        };

        let seen = stats.log_start_offset..stats.log_end_offset;
        let mut coverage = self.base_coverage(name, path, seen, None);
        coverage.count_deleted_as_state();

        // If the store has been opened since the load began, only the load still knows what it has missed.
        if !coverage.has(Reason::Journal)
            && let Some(omission) = omissions.iter().find(|omission| omission.partitions.contains(name))
        {
            coverage.add(Reason::Journal, None..None, &omission.cause);
        }

        let skipped = &stats.skipped;
        if skipped.any() {
            let is_nothing_skipped = skipped.batches + skipped.records + skipped.bytes == 0;
            let has_damage = skipped.places.iter().any(|place| place.is_data_error);
            let message = match skipped.places.first() {
                // A range was noted although nothing was skipped, so its records are missing. Its own reason says so.
                Some(place) if is_nothing_skipped => place.reason.clone(),
                Some(place) if !has_damage => format!("{name} at offset {}: {}", place.offset, place.reason),
                _ => format!(
                    "{name} is corrupt: skipped {} and {}, {} bytes in total",
                    numbered(skipped.batches, "batch", "batches"),
                    numbered(skipped.records, "single record", "single records"),
                    skipped.bytes
                ),
            };
            let first = skipped.places.iter().map(|place| place.offset).min();
            coverage.add_as(Status::of_cause(has_damage), Reason::Unreadable, first..None, message);
        }
        if stats.unknown_records > 0 {
            let message = format!(
                "{name} has {} records with unknown key or value versions; skipped them, as a broker does",
                stats.unknown_records
            );
            let first = stats.unknown.first().map(|record| record.offset);
            coverage.add(Reason::UnknownVersion, first..None, message);
        }
        if let Some(tail) = &stats.tail {
            let message = format!(
                "{name} ends in a torn append that a broker would truncate: {} at offset {}, byte {}, {} bytes: {}",
                tail.path.display(),
                tail.offset,
                tail.position,
                tail.bytes,
                tail.reason
            );
            coverage.add(Reason::TornTail, Some(tail.offset)..None, message);
        }
        coverage
    }

    /// The log start offset that consumers see, for a partition in the directory `path` whose records begin at
    /// `local_start`.
    pub(crate) fn log_start(&mut self, name: &TopicPartition, path: &Path, local_start: Offset) -> Offset {
        self.directory(path).log_start(name, path, local_start).unwrap_or(local_start)
    }

    /// Like [`Self::log_start`], but `None` if no file shows it.
    pub(crate) fn known_log_start(
        &mut self,
        name: &TopicPartition,
        path: &Path,
        local_start: Offset,
    ) -> Option<Offset> {
        // If the user gave single segment files, `path` is a made-up directory without checkpoints.
        if local_start.0 > 0 && !path.is_dir() {
            return None;
        }
        self.directory(path).log_start(name, path, local_start)
    }

    /// The coverage of a partition that a mirror has just saved in the directory `path`.
    pub(crate) fn of_mirror(&mut self, name: &TopicPartition, path: &Path, seen: Range<Offset>) -> Coverage {
        self.base_coverage(name, path, seen, None)
    }

    /// Creates the coverage of the offsets `seen`, with a gap for each range that the local segments lack. `loss` is
    /// the error from the check for lost segments, if that found any.
    fn base_coverage(
        &mut self,
        name: &TopicPartition,
        path: &Path,
        seen: Range<Offset>,
        loss: Option<Error>,
    ) -> Coverage {
        let mut coverage = Coverage::new(name, Some(seen.clone()));
        let mut local_start = seen.start;
        if let Some(error) = loss {
            coverage.add_error(&error, &error);
            if let Error::MissingRecords(lost) = error {
                local_start = local_start.min(lost.offsets.start);
            }
        }
        // If the user gave single segment files, `path` is a made-up directory without checkpoints.
        if !path.is_dir() {
            coverage.add(Reason::NotGiven, None..None, "only the given segments were read");
            return coverage;
        }

        let directory = self.directory(path);
        directory.add_start_gaps(&mut coverage, name, path, local_start);
        directory.add_mirror_gap(&mut coverage, name);
        directory.add_journal_gap(&mut coverage, name, seen.end);
        coverage
    }

    fn directory(&mut self, partition: &Path) -> &Directory {
        let root = partition.parent().unwrap_or(partition);
        let read = || Directory::read(root, partition, self.views.iter().find(|view| view.root() == root));
        self.directories.entry(root.to_owned()).or_insert_with(read)
    }
}

impl Directory {
    fn read(root: &Path, partition: &Path, view: Option<&LogDir>) -> Self {
        // The partition is tried first, because the parent of a copied partition need not be a log directory. An empty
        // partition cannot be opened alone, so the parent is the fallback.
        let Ok(dir) = open_log_dir(partition).or_else(|_| open_log_dir(root)) else { return Self::default() };
        let is_clean_shutdown = dir.is_clean_shutdown();
        let log_starts = read_checkpoint(&root.join(LOG_STARTS), OffsetCheckpoint::parse);
        Self {
            is_own: Origin::try_of(&dir).is_ok_and(|origin| origin != Origin::Broker),
            metadata: OnceCell::new(),
            is_clean_shutdown,
            log_starts: log_starts.map(|checkpoint| checkpoint.entries.into_iter().collect()),
            // An unreadable manifest would already have made the command refuse its input.
            manifests: read_manifests(root).unwrap_or_default(),
            // Only the new view shows a server that has restarted during the read, which shortens its logs for a while.
            unapplied: view.and_then(Unapplied::of).or_else(|| Unapplied::of(&dir)),
            dir: Some(dir),
        }
    }

    /// Adds the gaps before the local start, whose offsets are deleted, in remote storage, or unknown.
    fn add_start_gaps(
        &self,
        coverage: &mut Coverage,
        name: &TopicPartition,
        path: &Path,
        local_start: Offset,
    ) {
        let known_start = self.log_start(name, path, local_start);
        let start = known_start.unwrap_or(local_start);
        if known_start.is_none() {
            let message = format!(
                "{name}: the first segment starts at offset {start}, and without {LEADER_EPOCHS} it is unknown whether the \
                 log has earlier records; copy the whole partition"
            );
            coverage.add(Reason::UnknownStart, None..Some(start), message);
        } else if start.0 > 0 {
            let message = format!("{name}: the records before the log start offset, {start}, were deleted");
            coverage.add(Reason::Deleted, Some(Offset(0))..Some(start), message);
        }
        if start < local_start {
            let message = format!(
                "{name}: offsets {start} to {} are before the first local segment, so they are in remote storage or, unless \
                 the topic is tiered, missing; `redrive mirror` fetches them from the cluster",
                local_start.0 - 1
            );
            coverage.add(Reason::Remote, Some(start)..Some(local_start), message);
        }
    }

    /// In a mirror, adds a gap for the records that the cleaner removed before they were copied.
    fn add_mirror_gap(&self, coverage: &mut Coverage, name: &TopicPartition) {
        let Some(manifest) = self.manifests.get(&name.topic) else { return };
        let Some(state) = manifest.partitions.iter().find(|state| state.partition == name.partition) else {
            return;
        };
        let Some(missed) = state.missed else { return };

        let offsets = Some(Offset(missed.from_offset))..Some(Offset(missed.to_offset));
        let status = match missed.cause {
            MissedCause::BetweenRuns => Status::Fine,
            MissedCause::DuringCopy => Status::Unreadable,
        };
        coverage.add_as(status, Reason::MissedByMirror, offsets, format!("{name}: {missed}"));
    }

    /// After a crash, adds a gap for the records that may be only in a store's journal or a server's Raft log.
    fn add_journal_gap(&self, coverage: &mut Coverage, name: &TopicPartition, seen_end: Offset) {
        let Some(unapplied) = self.unapplied.as_ref().filter(|unapplied| unapplied.affects(name)) else {
            return;
        };
        let (start, message) = match unapplied {
            Unapplied::Journal(_) => {
                (Some(seen_end), "the last records are only in the store's journal".to_owned())
            }
            Unapplied::RaftLog => {
                (Some(seen_end), "the last records may be only in the server's Raft log".to_owned())
            }
            Unapplied::Unknown(error) => (None, error.to_string()),
        };
        coverage.add(Reason::Journal, start..None, message);
    }

    /// As [`Evidence::log_start`], but `None` if no file shows it.
    fn log_start(&self, name: &TopicPartition, path: &Path, local_start: Offset) -> Option<Offset> {
        if local_start.0 <= 0 || self.is_own {
            return Some(local_start);
        }
        // A tiered log starts before its first local segment. Two files show where: the checkpoint of log start offsets
        // lists every tiered partition, and the leader epochs also cover the remote segments.
        let start = if let Some(log_starts) = &self.log_starts {
            let checkpointed = log_starts.get(name).copied();
            // The checkpoint is written once a minute, so it is sure to be current only after a clean shutdown.
            if self.is_clean_shutdown {
                checkpointed
            } else if checkpointed.is_some() {
                // It may lack the last deletion.
                checkpointed.max(first_epoch_start(path))
            } else {
                // It may lack a new topic.
                first_epoch_start(path)
                    .filter(|start| *start < local_start && self.may_be_tiered(&name.topic))
            }
        } else {
            // Without the checkpoint, the start is known only if the leader epochs can be read.
            Some(first_epoch_start(path)?)
        };

        // Unless the files show an earlier start, the log starts with its local segments.
        Some(start.filter(|start| (Offset(0)..local_start).contains(start)).unwrap_or(local_start))
    }

    /// Whether the topic may use tiered storage. Without cluster metadata, any topic but a coordinator's may.
    fn may_be_tiered(&self, topic: &str) -> bool {
        match self.metadata.get_or_init(|| Assignments::read(self.dir.as_ref()?).ok()?) {
            Some(metadata) => metadata
                .topic_setting(topic, "remote.storage.enable")
                .is_some_and(|value| value.eq_ignore_ascii_case("true")),
            None => Coordinator::of_topic(topic).is_none(),
        }
    }
}

fn first_epoch_start(partition: &Path) -> Option<Offset> {
    let epochs = read_checkpoint(&partition.join(LEADER_EPOCHS), LeaderEpochCheckpoint::parse)?;
    Some(epochs.entries.first()?.start_offset)
}

/// Returns `None` for a missing or damaged checkpoint. Reporting the damage is left to `verify`.
fn read_checkpoint<T, E>(path: &Path, parse: fn(&[u8]) -> Result<T, E>) -> Option<T> {
    parse(&read_small(&FileSystem, path, CHECKPOINT_BYTES_MAX).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use redrive::Store;
    use redrive::io::Storage;

    use super::*;
    use crate::input::view::LoadView;

    #[test]
    fn a_read_during_the_open_of_a_crashed_store_has_a_gap_also_once_that_store_runs() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(&directory).unwrap();
        store.producer("p").unwrap();
        store.close().unwrap();
        std::fs::remove_file(directory.path().join(".kafka_cleanshutdown")).unwrap();

        let opening = FileSystem.lock_file(&directory.path().join(".lock")).unwrap();
        let loaded = redrive::replay(&directory).unwrap().skip_refused().run().unwrap();
        let dir = open_log_dir(&directory).unwrap();
        let partition = &dir.partitions()[0];
        let copy = dir.open_log(partition).unwrap();
        opening.end_recovery();

        let of_log = Evidence::of_views(std::slice::from_ref(&dir)).of_log(&dir, partition, &copy);
        assert_eq!(of_log.status(), Status::Unreadable);
        assert_eq!(LoadView::from(&loaded).status(), Status::Unreadable);
    }
}
