//! What has happened to a directory since a store last wrote its journal, and what its logs must then contain.
//!
//! A store acknowledges a record only once the journal has either the record, or a log end offset after it. So a
//! directory is safe to open if each log reaches the end that the journal has recorded, by itself or after the
//! journal's bytes are added.
//!
//! The cases differ in whether another program may have changed the logs. The [witness file](crate::log::journal::WITNESS)
//! tells that. One case cannot be checked completely: see [`Findings::crashed_then_written`].
//!
//! `docs/design/crash-recovery.md` lists the refusals for users.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};

use super::comparison::{Comparison, ExistingBytes, Patch, Scan, is_recreated};
use super::witness::{SwappedSizes, Witness};
use crate::format::error::Error;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::{Offset, TopicPartition};
use crate::log::journal::{Contents, LogEnd, LogEntry, StoredJournal};
use crate::log::{Damage, Opener};
use crate::log_dir::files::change_file::{self, Action, Change};
use crate::log_dir::view::LogDir;
use crate::runtime::pool::map_on_threads;
use crate::sys::cold::ColdSort;
use crate::sys::threshold::Threshold;

/// The bytes that are checked in full after a crash, divided equally among the logs. A log within its share is checked
/// from its start. In a larger log, damage to flushed batches is found only when they are read, so that the time to
/// restart does not grow with the logs.
const FULL_CHECK_BYTES: Threshold<u64> = Threshold::new(16 << 20, &[0]);

enum Case<'a> {
    /// No journal, and no sign that a store crashed. The directory is new, is a broker's or an older release's, or has
    /// lost the journal of a closed store. No record can have been only in a journal.
    NoJournal,
    /// No journal, but a witness file and no clean shutdown. Acknowledged records may have been only in the journal.
    JournalMissing,
    /// The newest journal file cannot be read. Acknowledged records may have been only there.
    JournalUnreadable { path: &'a Path, reason: &'a str },
    /// The store crashed, and the witness file exists, so no other program has written to the logs. The store itself
    /// may have begun to open the directory since, and been interrupted.
    Crashed(Logs<'a>),
    /// The store crashed and the witness file is gone, but no log has a batch that the journal does not account for.
    /// Another program has opened the directory without appending.
    CrashedThenOpened(Logs<'a>),
    /// The store crashed, and another program has appended without applying the journal.
    CrashedThenWritten(Logs<'a>),
    /// The store was closed, and the witness file exists. The logs were synced, and the journal has only their ends.
    Closed(Logs<'a>),
    /// The store was closed, and the witness file is gone. The logs needed nothing from the journal, and its ends are
    /// outdated, because another program may have truncated or deleted any of them.
    ClosedThenOpened,
}

/// The logs that the journal lists, in the order of their names.
#[derive(Default)]
struct Logs<'a> {
    found: Vec<Comparison<'a>>,
    missing: Vec<&'a LogEntry>,
    /// Whether any listed log was replaced by a partition of a new topic, about which the journal says nothing.
    has_recreated: bool,
    /// Whether the journal has the old format, whose writer could append markers without copying them to the journal.
    markers_may_bypass: bool,
}

/// The ends that the logs must reach after crash recovery.
pub(crate) type AcknowledgedEnds = BTreeMap<TopicPartition, LogEnd>;

/// The result of [`examine`].
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// The first reason to refuse the directory. The rest is filled in anyway, because the loss may be accepted.
    pub(super) refusal: Option<Error>,
    /// The bytes to copy from the journal to the logs.
    pub(super) patches: Vec<Patch>,
    pub(super) ends: AcknowledgedEnds,
    /// Whether the journal accounts for all that is in the logs, and so shows that they agree with each other.
    pub(super) logs_agree: bool,
    /// The size of each log's sealed segments once recovery has completed an interrupted swap. These sizes go into the
    /// witness file. They include the sizes that an earlier, interrupted open has put there.
    pub(super) swapped: SwappedSizes,
}

/// Decides whether a directory must be refused, and what its logs lack. `scan` says where crash recovery is going to
/// start. Up to `threads` threads check the logs.
pub(super) fn examine(
    dir: &LogDir,
    journal: &StoredJournal,
    witness: &Witness,
    scan: Scan,
    threads: usize,
) -> Result<Findings, Error> {
    let mut findings = Findings { swapped: witness.swapped.clone(), ..Findings::default() };
    // A damaged journal is always a reason to refuse, because its frames after the damage may have been acknowledged.
    if let StoredJournal::Readable(Contents { damage: Some(reason), path, .. }) = journal {
        findings.refuse(path, reason);
    }
    match Case::of(dir, journal, witness.exists(), threads)? {
        Case::NoJournal | Case::ClosedThenOpened => {}
        Case::JournalMissing => findings.refuse(dir.root(), "the store crashed, and its journal is missing"),
        Case::JournalUnreadable { path, reason } => findings.refuse(path, reason),
        Case::Crashed(logs) => findings.crashed(dir, &logs, witness, scan, threads)?,
        Case::CrashedThenOpened(logs) => findings.crashed_then_opened(dir, &logs, scan)?,
        Case::CrashedThenWritten(logs) => findings.crashed_then_written(dir, &logs)?,
        Case::Closed(logs) => findings.closed(&logs, scan)?,
    }
    Ok(findings)
}

impl<'a> Case<'a> {
    fn of(
        dir: &'a LogDir,
        journal: &'a StoredJournal,
        has_witness: bool,
        threads: usize,
    ) -> Result<Self, Error> {
        let contents = match journal {
            StoredJournal::Absent if has_witness && !dir.is_clean_shutdown() => {
                return Ok(Self::JournalMissing);
            }
            StoredJournal::Absent => return Ok(Self::NoJournal),
            StoredJournal::Unreadable { path, reason } | StoredJournal::Newer { path, reason } => {
                return Ok(Self::JournalUnreadable { path, reason });
            }
            StoredJournal::Readable(contents) => contents,
        };

        Ok(match (contents.is_closed, has_witness) {
            (true, true) => Self::Closed(Logs::find(dir, contents, Match::NameAndTopicId, threads)?),
            (true, false) => Self::ClosedThenOpened,
            // The topic ids are not compared, because the journal would know of a new topic with the same name.
            (false, true) => Self::Crashed(Logs::find(dir, contents, Match::Name, threads)?),
            (false, false) => {
                let logs = Logs::find(dir, contents, Match::NameAndTopicId, threads)?;
                if logs.any(Comparison::has_other_batches)? {
                    Self::CrashedThenWritten(logs)
                } else {
                    Self::CrashedThenOpened(logs)
                }
            }
        })
    }
}

impl Findings {
    /// Checks a crashed store that no other program has opened. Once it has the journal's bytes, each log must be
    /// exactly what the journal says. Together the logs are then a prefix of the store's appends that includes every
    /// acknowledged one.
    fn crashed(
        &mut self,
        dir: &LogDir,
        logs: &Logs<'_>,
        witness: &Witness,
        scan: Scan,
        threads: usize,
    ) -> Result<(), Error> {
        self.refuse_unexplained_missing(dir, logs, witness)?;
        self.logs_agree = logs.are_all_found();

        // An interrupted open may have written the journal's bytes to the logs, and failed to sync them.
        let existing = if witness.is_opening { ExistingBytes::Rewrite } else { ExistingBytes::Trust };

        // A log that is smaller than its share of `FULL_CHECK_BYTES` is checked whole.
        let share = FULL_CHECK_BYTES.get() / logs.found.len().max(1) as u64;
        let check = |log: &Comparison<'_>| {
            let scan = if log.listing.bytes() <= share { Scan::Whole } else { scan };
            match log.check_batches(scan)? {
                Some(reason) => Ok(Err(reason)),
                None => log.patch(existing).map(Ok),
            }
        };
        for (log, checked) in logs.found.iter().zip(map_on_threads(&logs.found, threads, check)) {
            let patch = match checked? {
                Ok(patch) => patch,
                Err(reason) => {
                    self.refuse(&log.listing.directory, reason);
                    continue;
                }
            };
            if let Some(reason) = log.check_nothing_follows(logs.markers_may_bypass)? {
                self.refuse(&log.listing.directory, reason);
            } else if let Some(reason) = self.check_sealed_bytes(log)? {
                self.refuse(&log.listing.directory, reason);
            }
            self.plan_completion(log, patch);
        }
        Ok(())
    }

    /// Checks a crashed store that another program has opened without appending. The journal's bytes still fit at the
    /// end of each log, so the log must be intact up to there, and gets those bytes. Its older segments may have been
    /// compacted or deleted since, so their size is not checked.
    fn crashed_then_opened(&mut self, dir: &LogDir, logs: &Logs<'_>, scan: Scan) -> Result<(), Error> {
        self.refuse_missing_state(dir, logs);
        self.logs_agree = logs.are_all_found();
        for log in &logs.found {
            match log.check_batches(scan)? {
                Some(reason) => self.refuse(&log.listing.directory, reason),
                // An interrupted open may have written the journal's bytes, and failed to sync them.
                None => self.plan_completion(log, log.patch(ExistingBytes::Rewrite)?),
            }
        }
        Ok(())
    }

    /// Checks a crashed store to which another program has appended. No bytes are added from the journal: they would
    /// overwrite that program's records, or appear in a log that the program has used without them. So each log must
    /// already have its acknowledged records, as it does if only the store's process has crashed.
    ///
    /// The records of the journal's last frame are not required, because a process crash may leave only some of them
    /// in the logs. After a power loss, however, that frame's commits may have been acknowledged. They are then lost,
    /// or are in only some partitions, and this check cannot detect that.
    fn crashed_then_written(&mut self, dir: &LogDir, logs: &Logs<'_>) -> Result<(), Error> {
        self.refuse_missing_state(dir, logs);
        for log in &logs.found {
            if let Some(reason) = log.check_confirmed()? {
                self.refuse(&log.listing.directory, reason);
            }
        }
        Ok(())
    }

    /// Checks a cleanly closed store. Each log must still reach the end that the journal has. Another program can have
    /// changed single partitions without opening the one with the witness file, so a log may be longer, compacted,
    /// trimmed by retention, or deleted.
    fn closed(&mut self, logs: &Logs<'_>, scan: Scan) -> Result<(), Error> {
        let is_any_ahead = logs.any(|log| Ok(log.has_later_segment() || log.has_batch_after_end()?))?;
        self.logs_agree = logs.are_all_found() && !is_any_ahead;

        for log in &logs.found {
            if is_any_ahead && let Some(reason) = log.check_no_later_run()? {
                self.refuse(&log.listing.directory, reason);
            }

            // A segment at or after the recorded end shows that the log did reach that end. The earlier segments may
            // have been compacted or trimmed since, so they are not checked.
            if log.is_rolled_at_end() || (log.starts_after_end() && log.is_trimmed()) {
                continue;
            }
            if let Some(reason) = log.check_batches(scan)? {
                self.refuse(&log.listing.directory, reason);
                continue;
            }

            // Retention or compaction by another program explains a different size.
            if let Some(reason) = self.check_sealed_bytes(log)?
                && !log.is_trimmed()
                && !log.is_compacted_without_roll()?
            {
                self.refuse(&log.listing.directory, reason);
            }
            self.plan_completion(log, log.patch(ExistingBytes::Trust)?);
        }
        Ok(())
    }

    /// Checks the size of a log's sealed segments, and returns the reason to refuse the log, if any. If recovery is
    /// going to complete a compaction swap, it also notes the resulting size for the witness file.
    fn check_sealed_bytes(&mut self, log: &Comparison<'_>) -> Result<Option<String>, Error> {
        let partition = &log.listing.topic_partition;
        let reason = log.check_sealed_bytes(self.swapped.get(partition).copied())?;
        if log.has_swap() {
            self.swapped.insert(partition.clone(), log.sealed_bytes());
        }
        Ok(reason)
    }

    /// Plans to add what the log lacks, and to check its end after crash recovery.
    fn plan_completion(&mut self, log: &Comparison<'_>, patch: Option<Patch>) {
        self.patches.extend(patch);
        self.ends.insert(log.listing.topic_partition.clone(), log.end());
    }

    /// Refuses a directory that lacks a partition which the journal lists, unless the store itself has removed it.
    fn refuse_unexplained_missing(
        &mut self,
        dir: &LogDir,
        logs: &Logs<'_>,
        witness: &Witness,
    ) -> Result<(), Error> {
        // A store records a deletion in the journal before it touches the partition, so a deleted partition is normally
        // not listed. But if the journal had failed by then, only the file of topic changes records the deletion.
        let changes = change_file::read_unless_damaged(&**dir.storage(), dir.root())?;
        for LogEntry { partition, end, .. } in &logs.missing {
            let deletes =
                |change: &Change| change.action == Action::Delete && change.topic == partition.topic;
            let is_deleted = changes.iter().any(deletes);
            // An interrupted open may have undone the creation of an empty partition. If the partition was lost
            // instead, the check against the settings file notices that.
            let may_be_undone = witness.is_opening && end.offset == Offset(0);
            if !is_deleted && !may_be_undone {
                self.refuse_missing(dir, partition);
            }
        }
        Ok(())
    }

    /// Refuses a directory that lacks a partition of `__transaction_state`. Other partitions may be missing, because
    /// another program may have deleted their topic.
    fn refuse_missing_state(&mut self, dir: &LogDir, logs: &Logs<'_>) {
        for entry in logs.missing.iter().filter(|entry| entry.partition.topic == TRANSACTION_STATE_TOPIC) {
            self.refuse_missing(dir, &entry.partition);
        }
    }

    fn refuse_missing(&mut self, dir: &LogDir, partition: &TopicPartition) {
        let reason = dir.explain_stray(partition).unwrap_or_else(|| "the partition is missing".to_owned());
        self.refuse(dir.root().join(partition.to_string()), reason);
    }

    fn refuse(&mut self, path: impl Into<PathBuf>, reason: impl Into<String>) {
        self.refusal
            .get_or_insert_with(|| Opener::Store.inconsistent(Damage::Hole, path.into(), &reason.into()));
    }
}

/// What makes a partition the one that the journal lists.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Match {
    Name,
    NameAndTopicId,
}

impl<'a> Logs<'a> {
    fn find(dir: &'a LogDir, contents: &'a Contents, by: Match, threads: usize) -> Result<Self, Error> {
        let partitions: HashMap<_, _> =
            dir.partitions().iter().map(|one| (&one.topic_partition, one)).collect();
        let mut listed = Vec::from_iter(contents.logs.values());
        listed.cold_sort_by_key(|expected| &expected.entry.partition);

        let mut logs = Self { markers_may_bypass: contents.markers_may_bypass, ..Self::default() };
        let mut present = Vec::new();
        for expected in listed {
            match partitions.get(&expected.entry.partition) {
                Some(partition) => present.push((*partition, expected)),
                None => logs.missing.push(&expected.entry),
            }
        }

        let compared = map_on_threads(&present, threads, |&(partition, expected)| {
            if by == Match::NameAndTopicId && is_recreated(dir, partition, expected) {
                return None;
            }
            Some(Comparison::new(dir, partition, expected))
        });
        for log in compared {
            match log {
                Some(log) => logs.found.push(log?),
                None => logs.has_recreated = true,
            }
        }
        Ok(logs)
    }

    fn are_all_found(&self) -> bool {
        self.missing.is_empty() && !self.has_recreated
    }

    fn any(&self, test: impl Fn(&Comparison<'a>) -> Result<bool, Error>) -> Result<bool, Error> {
        for log in &self.found {
            if test(log)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
