//! Compares a directory with its journal, and completes the logs from it.
//!
//! The comparison only reads, so a refusal changes nothing. It checks the batches that crash recovery is about to scan,
//! because recovery would truncate a log at the first bad one.
//!
//! | the store | the witness file | the logs must |
//! |---|---|---|
//! | crashed | exists | be complete with the journal's bytes, and have nothing after them |
//! | crashed | is gone: a broker or an older release has opened the directory | the same, or have every confirmed frame by themselves |
//! | closed | exists | reach the recorded ends |
//! | closed | is gone | nothing |
//!
//! A failed sync leaves pages that look written but are not durable, and later syncs skip them. Recovery therefore
//! removes the witness before it syncs any segment. Without the witness, the next attempt writes all of the journal's
//! bytes again, even those that a segment seems to have.

use std::collections::{BTreeMap, HashMap};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::files::PartitionMetadata;
use super::files::layout::{
    CLEAN_SHUTDOWN, CLEANER_OFFSETS, LEADER_EPOCHS, PARTITION_METADATA, RECOVERY_POINTS,
};
use super::view::{LogDir, PartitionDir, lock_root, refuse_symlink};
use crate::batch::cursor::BatchCursor;
use crate::error::Error;
use crate::io::storage::{read_full_at, remove_if_there};
use crate::io::{EntryKind, Region, SYNC_FAILED, Storage};
use crate::journal::{Contents, Expected, JournalFiles, LogEnd, WITNESS};
use crate::log::{
    LogListing, RECOVERY_CHECKPOINT, SegmentInfo, note_if_failed_sync, read_epochs, resume_point,
};
use crate::segment::{SegmentFileKind, SegmentFileName, SegmentFileState};
use crate::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::types::{Offset, ProducerId, TopicPartition};

/// After a crash, a log that is within its share of this many bytes is checked from its start. In a larger one, damage to
/// flushed batches is found when they are read, so that the time to restart does not grow with the logs.
const FULL_CHECK_BYTES: u64 = 16 << 20;

/// The state of a directory's commit journal, from [`LogDir::journal_status`].
#[derive(Debug)]
#[non_exhaustive]
pub enum JournalStatus {
    /// The logs need nothing from a journal, or a running store holds the directory.
    Complete,
    /// These partitions lack records that only the journal has. Opening the directory for writing adds them.
    Unapplied(Vec<TopicPartition>),
    /// Acknowledged data is missing, or the files are from different moments.
    Inconsistent(Error),
}

/// The result of comparing a directory with its journal.
#[derive(Debug)]
pub(crate) struct JournalRecovery {
    storage: Arc<dyn Storage>,
    root: PathBuf,
    pub(crate) files: JournalFiles,
    /// `None` if there is no journal or it is unreadable.
    contents: Option<Contents>,
    witnesses: Vec<PathBuf>,
    /// The partition directory in which a store creates the witness.
    witness_directory: Option<PathBuf>,
    patches: Vec<Patch>,
    /// The offsets that the logs must reach.
    ends: Vec<(TopicPartition, Offset)>,
    /// Whether the journal knows all that was written, and so shows that the logs agree with each other.
    pub(crate) is_vouched: bool,
    /// The first reason to refuse the directory.
    pub(crate) refusal: Option<Error>,
}

/// The journal's bytes for the end of a segment.
#[derive(Debug)]
struct Patch {
    partition: TopicPartition,
    directory: PathBuf,
    path: PathBuf,
    position: u64,
    /// Bytes from `position` on that the file has, but which a failed sync may have left in the page cache only.
    suspect: Vec<u8>,
    /// The bytes after those, which the file lacks. If both are empty, it has them all, perhaps in dirty pages.
    missing: Vec<u8>,
    /// Whether the partition has the marker of a failed sync.
    has_failed_sync: bool,
}

impl LogDir {
    /// Compares all logs of the log directory with a [`Store`](crate::Store)'s journal, without changing anything.
    ///
    /// Cost: a listing if there is no journal. After a crash, one read of it and of the unflushed batches.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn journal_status(&self) -> Result<JournalStatus, Error> {
        if self.is_held() {
            return Ok(JournalStatus::Complete);
        }
        let whole = Self::open_root_for_writing(Arc::clone(self.storage()), self.root())?;
        let recovery = JournalRecovery::plan(&whole, true)?;
        let mut unapplied: Vec<_> = recovery.missing().map(|patch| patch.partition.clone()).collect();
        unapplied.sort();
        Ok(match recovery.refusal {
            Some(error) => JournalStatus::Inconsistent(error),
            None if unapplied.is_empty() => JournalStatus::Complete,
            None => JournalStatus::Unapplied(unapplied),
        })
    }

    /// Adds what the journal of a crashed [`Store`](crate::Store) still can to the logs, and removes it, even if
    /// acknowledged data is missing. Recover the directory next.
    ///
    /// # Errors
    /// [`Error::HeldByBroker`]; [`Error::Io`]
    pub fn discard_journal(&self) -> Result<(), Error> {
        let _lock = lock_root(&**self.storage(), self.root())?;
        JournalRecovery::take_over(
            &Self::open_root_for_writing(Arc::clone(self.storage()), self.root())?,
            true,
        )
    }
}

impl JournalRecovery {
    /// With `resumes`, crash recovery is going to start at the recovery checkpoints.
    pub(crate) fn plan(dir: &LogDir, resumes: bool) -> Result<Self, Error> {
        Self::plan_without(dir, resumes, &[])
    }

    /// Like [`plan`](Self::plan), but expects nothing of the `ignored` partitions, which are being deleted.
    pub(crate) fn plan_without(
        dir: &LogDir,
        resumes: bool,
        ignored: &[TopicPartition],
    ) -> Result<Self, Error> {
        let storage = Arc::clone(dir.storage());
        let root = dir.root().to_owned();
        let files = JournalFiles::list(&storage, &root)?;
        let state =
            dir.partitions().iter().filter(|one| one.topic_partition.topic == TRANSACTION_STATE_TOPIC);
        let first_state = state.clone().min_by_key(|one| one.topic_partition.partition);
        let witnesses = state.map(|one| one.path.join(WITNESS)).filter(|path| storage.resolve(path).is_ok());
        let witnesses = witnesses.collect();
        let contents = Contents::read(&files)?;
        let mut plan = Self {
            storage,
            root,
            files,
            contents: None,
            witnesses,
            witness_directory: first_state.map(|one| one.path.clone()),
            patches: Vec::new(),
            ends: Vec::new(),
            is_vouched: false,
            refusal: None,
        };
        match contents {
            Some(Ok(mut contents)) => {
                contents.logs.retain(|_, expected| !ignored.contains(&expected.entry.partition));
                contents.damage.iter().for_each(|reason| plan.refuse(contents.path.clone(), reason.clone()));
                plan.compare(dir, &contents, resumes)?;
                plan.contents = Some(contents);
            }
            Some(Err((path, reason))) => plan.refuse(path, reason),
            None if plan.witnesses.is_empty() || dir.is_clean_shutdown() => {}
            None => {
                plan.refuse(plan.root.clone(), "the store crashed, and its journal is missing".to_owned())
            }
        }
        Ok(plan)
    }

    /// What any writer but a store does first: completes the logs of a crashed store and removes its journal.
    pub(crate) fn take_over(dir: &LogDir, accepts_loss: bool) -> Result<(), Error> {
        let mut plan = Self::plan(dir, false)?;
        // Such a directory is Kafka's, and is checked as any other.
        let is_plain = plan.contents.as_ref().map_or(!plan.files.exist(), |contents| contents.is_closed);
        if is_plain {
            return plan.remove_witnesses();
        }
        if let Some(error) = plan.refusal.take() {
            if !accepts_loss {
                return Err(error);
            }
            plan.distrust_logs(dir)?;
        }
        plan.apply()?;
        // A store keeps the journal until crash recovery has synced the logs, but here it goes first.
        for patch in &plan.patches {
            if patch.has_failed_sync {
                // `apply` skips bytes that a reader holds.
                plan.write(patch, patch.position, &patch.suspect)?;
            }
            if patch.has_failed_sync || !patch.is_written() {
                plan.sync(patch)?;
            }
        }
        plan.files.remove()
    }

    /// Fails if recovery has truncated a log below its acknowledged end after all, which takes a second fault.
    pub(crate) fn check_recovered(
        &self,
        end_of: impl Fn(&TopicPartition) -> Option<Offset>,
    ) -> Result<(), Error> {
        match self.ends.iter().find(|(partition, end)| end_of(partition) < Some(*end)) {
            None => Ok(()),
            Some((partition, end)) => Err(Error::Inconsistent {
                path: self.root.join(partition.to_string()),
                reason: format!(
                    "records up to offset {end} were acknowledged, but recovery could not keep them"
                ),
            }),
        }
    }

    /// No lower id is unused.
    pub(crate) fn next_producer_id(&self) -> ProducerId {
        ProducerId(self.contents.as_ref().map_or(0, |contents| contents.next_producer_id))
    }

    /// Writes what the logs lack. Safe to interrupt and repeat. Crash recovery must follow, to index those batches.
    pub(crate) fn apply(&self) -> Result<(), Error> {
        if let Some(contents) = self.contents.as_ref().filter(|_| !self.is_applied()) {
            contents.sync(&self.files)?;
            self.remove(&self.root.join(CLEAN_SHUTDOWN))?;
        }
        for patch in &self.patches {
            match self.write(patch, patch.position, &patch.suspect) {
                // A reader in this process still holds those bytes. If their sync has failed, the partition has a marker,
                // and crash recovery copies the file.
                Err(Error::Io { source, .. }) if source.kind() == ErrorKind::InvalidInput => {}
                written => written?,
            }
            self.write(patch, patch.position + patch.suspect.len() as u64, &patch.missing)?;
        }
        // Before any sync of a segment, and because crash recovery changes the segments without telling the journal.
        self.remove_witnesses()?;
        self.patches.iter().filter(|patch| patch.is_written()).try_for_each(|patch| self.sync(patch))?;
        for Patch { partition, missing, .. } in self.missing() {
            tracing::info!(%partition, bytes = missing.len(), "completed a log from the journal");
        }
        Ok(())
    }

    fn write(&self, Patch { path, .. }: &Patch, position: u64, bytes: &[u8]) -> Result<(), Error> {
        if bytes.is_empty() {
            return Ok(());
        }
        refuse_symlink(&*self.storage, path)?;
        let file = self.storage.open_writable(path).map_err(Error::io("open", path))?;
        file.write_at(position, bytes).map_err(Error::io("write to", path))
    }

    fn sync(&self, Patch { directory, path, .. }: &Patch) -> Result<(), Error> {
        let file = self.storage.open_writable(path).map_err(Error::io("open", path))?;
        // The file may also have batches that bypassed the journal, which only crash recovery can rewrite.
        file.sync_data()
            .map_err(|error| note_if_failed_sync(&*self.storage, directory, Error::sync(path)(error)))
    }

    /// Makes crash recovery scan every log from its start, truncate it at the first bad batch, and rebuild
    /// the files that would go on showing the loss.
    pub(crate) fn distrust_logs(&self, dir: &LogDir) -> Result<(), Error> {
        let checkpoints = dir
            .partitions()
            .iter()
            .flat_map(|one| [RECOVERY_CHECKPOINT, LEADER_EPOCHS].map(|name| one.path.join(name)));
        checkpoints
            .chain([CLEAN_SHUTDOWN, RECOVERY_POINTS, CLEANER_OFFSETS].map(|name| self.root.join(name)))
            .try_for_each(|path| self.remove(&path))
    }

    pub(crate) fn is_applied(&self) -> bool {
        self.missing().next().is_none()
    }

    fn missing(&self) -> impl Iterator<Item = &Patch> {
        self.patches.iter().filter(|patch| !patch.missing.is_empty())
    }

    fn remove_witnesses(&self) -> Result<(), Error> {
        match &self.witness_directory {
            // An earlier attempt may have failed to sync the removal.
            Some(directory) if self.witnesses.is_empty() && self.files.exist() => {
                self.storage.sync_directory(directory).map_err(Error::sync(directory))
            }
            _ => self.witnesses.iter().try_for_each(|path| self.remove(path)),
        }
    }

    /// Syncs even if the file is absent, because an earlier attempt may have failed to.
    fn remove(&self, path: &Path) -> Result<(), Error> {
        remove_if_there(&*self.storage, path).map_err(Error::io("remove", path))?;
        let Some(parent) = path.parent() else { return Ok(()) };
        self.storage.sync_directory(parent).map_err(Error::sync(parent))
    }

    fn refuse(&mut self, path: PathBuf, reason: String) {
        self.refusal.get_or_insert(Error::Inconsistent { path, reason });
    }

    fn compare(&mut self, dir: &LogDir, contents: &Contents, resumes: bool) -> Result<(), Error> {
        let is_witnessed = !self.witnesses.is_empty();
        if contents.is_closed && !is_witnessed {
            return Ok(());
        }
        let is_exact = is_witnessed && !contents.is_closed;
        let partitions: HashMap<_, _> =
            dir.partitions().iter().map(|one| (&one.topic_partition, one)).collect();
        let mut expected: Vec<_> = contents.logs.values().collect();
        expected.sort_by_key(|expected| &expected.entry.partition);
        let mut logs = Vec::new();
        for expected in expected {
            let name = &expected.entry.partition;
            match partitions.get(name) {
                Some(partition) if is_exact || !is_recreated(dir, partition, expected) => {
                    logs.push(Comparison::new(dir, partition, expected)?);
                }
                None if is_exact || !contents.is_closed && name.topic == TRANSACTION_STATE_TOPIC => {
                    self.refuse(self.root.join(name.to_string()), "the partition is missing".to_owned());
                }
                _ => {}
            }
        }
        let mut is_overtaken = false;
        for log in logs.iter().filter(|_| !is_witnessed) {
            is_overtaken |= log.has_other_batches()?;
        }
        // A closed journal cannot tell another program's appends from files of a later run.
        let mut is_ahead = false;
        for log in logs.iter().filter(|_| contents.is_closed) {
            is_ahead |= !log.later().is_empty() || log.has_more()?;
        }
        self.is_vouched = !is_overtaken && !is_ahead && logs.len() == contents.logs.len();
        let share = if is_exact { FULL_CHECK_BYTES / logs.len().max(1) as u64 } else { 0 };
        for log in logs {
            // Another program has rolled the log at its recorded end, and may have compacted it.
            if contents.is_closed
                && log.later().first().is_some_and(|next| next.base_offset == log.end().offset)
            {
                continue;
            }
            let fault = match is_overtaken {
                true => log.check_confirmed()?,
                false => log.check_batches(resumes, log.listing.bytes() <= share)?,
            };
            if let Some(reason) = fault {
                self.refuse(log.listing.directory, reason);
            } else if !is_overtaken {
                if is_witnessed && let Some(reason) = log.check_extent(is_exact)? {
                    self.refuse(log.listing.directory.clone(), reason);
                }
                self.patches.extend(log.patch(is_witnessed)?);
                self.ends.push((log.listing.topic_partition.clone(), log.end().offset));
            }
        }
        Ok(())
    }
}

impl Patch {
    /// Whether [`JournalRecovery::apply`] writes and syncs the file.
    fn is_written(&self) -> bool {
        !self.suspect.is_empty() || !self.missing.is_empty()
    }
}

/// A KRaft broker discards a log that has no topic id, so a new id always means a new log.
fn is_recreated(dir: &LogDir, partition: &PartitionDir, expected: &Expected) -> bool {
    let metadata = dir.read_optional(&partition.path.join(PARTITION_METADATA), PartitionMetadata::parse);
    metadata.is_some_and(|metadata| metadata.topic_id.0 != expected.entry.topic_id)
}

/// A log and what it must contain. Its checks return the reason to refuse it.
struct Comparison<'a> {
    storage: &'a dyn Storage,
    expected: &'a Expected,
    listing: LogListing,
    /// The index of the journal's active segment, or of the first later one.
    active: usize,
}

impl<'a> Comparison<'a> {
    fn new(dir: &'a LogDir, partition: &PartitionDir, expected: &'a Expected) -> Result<Self, Error> {
        let (listing, ..) = dir.list_segments(partition, super::Lengths::OfLogs)?;
        let active =
            listing.segments.partition_point(|segment| segment.base_offset < expected.entry.end.segment);
        Ok(Self { storage: &**dir.storage(), expected, listing, active })
    }

    fn end(&self) -> LogEnd {
        self.expected.entry.end
    }

    /// The position of the journal's bytes in the active segment.
    fn tail_position(&self) -> u64 {
        self.end().position.saturating_sub(self.expected.tail.len() as u64)
    }

    fn active(&self) -> Option<&SegmentInfo> {
        self.listing.segments.get(self.active).filter(|segment| segment.base_offset == self.end().segment)
    }

    fn later(&self) -> &[SegmentInfo] {
        &self.listing.segments[self.active + usize::from(self.active().is_some())..]
    }

    fn bytes(&self, segment: Option<&SegmentInfo>) -> Result<Region, Error> {
        let Some(SegmentInfo { path, .. }) = segment else { return Ok(Region::from(Vec::new())) };
        self.storage.open(path).and_then(|file| file.map()).map_err(Error::io("read", path))
    }

    /// Checks the batches that recovery will scan, or all with `is_full`, up to those that the journal has.
    fn check_batches(&self, resumes: bool, is_full: bool) -> Result<Option<String>, Error> {
        let recovery = self.listing.recovery;
        let end = self.end();
        let checkpoint = resume_point(self.storage, &self.listing.directory).filter(|_| resumes && !is_full);
        let flushed =
            recovery.recovery_point.as_broker().max(checkpoint.map_or(Offset(0), |point| point.next_offset));
        let segments = &self.listing.segments;
        let first =
            segments.partition_point(|segment| segment.base_offset <= flushed && !is_full).saturating_sub(1);
        let checkpointed = |segment: Offset| {
            checkpoint
                .filter(|point| point.base_offset == segment)
                .map_or(0, |point| u64::from(point.last_indexed))
        };
        for (index, segment) in
            segments[..self.active].iter().enumerate().skip(first).filter(|_| !recovery.clean_shutdown)
        {
            let from = checkpointed(segment.base_offset);
            let bytes = self.bytes(Some(segment))?;
            let (position, offset) = walk_from(&bytes, from.min(segment.len), segment.base_offset);
            if position < segment.len
                || offset > Some(segments.get(index + 1).map_or(end.segment, |next| next.base_offset))
            {
                return Ok(Some(format!("{} is damaged at byte {position}", segment.path.display())));
            }
        }
        // Retention may have deleted the segment since.
        let is_after =
            |first: &SegmentInfo| first.base_offset > end.segment && first.base_offset >= end.offset;
        if recovery.clean_shutdown && segments.first().is_some_and(is_after) {
            return Ok(None);
        }
        let bytes = self.bytes(self.active())?;
        let wanted = self.tail_position();
        let from = match recovery.clean_shutdown {
            true => self.active().map_or(0, |active| self.last_indexed(active)),
            false => checkpointed(end.segment),
        };
        let (position, offset) =
            walk_from(&bytes[..bytes.len().min(wanted as usize)], from.min(wanted), end.segment);
        let next = match self.expected.tail.first_chunk() {
            Some(base_offset) => Offset(i64::from_be_bytes(*base_offset)),
            None => end.offset,
        };
        let is_there = self.active().is_some() || end.position == 0;
        Ok((position < wanted || !is_there || offset.is_some_and(|offset| offset != next)).then(|| {
            format!(
                "records up to offset {} were acknowledged, but segment {} is intact only up to byte {position} of {}",
                end.offset, end.segment, end.position
            )
        }))
    }

    /// The position in the last entry of a closed segment's offset index, or 0.
    fn last_indexed(&self, segment: &SegmentInfo) -> u64 {
        let mut position = [0; 4];
        let file = self.storage.open(&segment.path.with_extension("index"));
        let _ = file.and_then(|file| read_full_at(&*file, file.size()?.saturating_sub(4), &mut position));
        u32::from_be_bytes(position).into()
    }

    /// Checks what follows the journal's end, and the total size of the segments before the active one.
    fn check_extent(&self, is_exact: bool) -> Result<Option<String>, Error> {
        let entry = &self.expected.entry;
        if is_exact && !entry.is_open_ended && self.has_more()? {
            return Ok(Some(format!(
                "it has records from offset {} on, which the journal lacks",
                entry.end.offset
            )));
        }
        let sealed = &self.listing.segments[..self.active];
        let found: u64 = sealed.iter().filter(|one| one.base_offset >= entry.first).map(|one| one.len).sum();
        // After a close, retention may have run elsewhere.
        let is_trimmed = !is_exact && self.is_trimmed();
        if found == entry.sealed_bytes || is_trimmed {
            return Ok(None);
        }
        Ok((!self.sizes_during_swap()?.contains(&entry.sealed_bytes)).then(|| {
            let first = entry.first;
            let last = entry.end.segment;
            let bytes = entry.sealed_bytes;
            format!("the segments from offset {first} up to {last} have {found} bytes instead of {bytes}")
        }))
    }

    /// The total sizes of the sealed segments that the journal may have recorded, if a compaction swap was interrupted.
    fn sizes_during_swap(&self) -> Result<Vec<u64>, Error> {
        let directory = &self.listing.directory;
        let sealed = self.expected.entry.first..self.end().segment;
        let mut live = BTreeMap::new();
        let mut swaps = BTreeMap::new();
        for file in self.storage.list(directory).map_err(Error::io("list", directory))? {
            let name = file.name.to_str().and_then(SegmentFileName::parse);
            let Some(name) = name.filter(|name| name.kind == SegmentFileKind::Log) else { continue };
            let EntryKind::File { len } = file.kind else { continue };
            match name.state {
                SegmentFileState::Live if sealed.contains(&name.offset) => _ = live.insert(name.offset, len),
                SegmentFileState::Swap => _ = swaps.insert(name.offset, len),
                _ => {}
            }
        }
        let Some((&first_swap, &last_swap)) = swaps.keys().next().zip(swaps.keys().last()) else {
            return Ok(Vec::new());
        };
        // No old segment is renamed before the journal has the new size.
        let before = live.values().sum::<u64>();
        // After that, replaced segments may be left: the live ones among the swaps, and any number of the next ones.
        let replaced = live.range(first_swap..=last_swap).map(|(_, len)| len).sum::<u64>();
        let mut after = before - replaced + swaps.values().sum::<u64>();
        let mut sizes = vec![before, after];
        for (_, len) in live.range(last_swap.next()..) {
            after -= len;
            sizes.push(after);
        }
        Ok(sizes)
    }

    /// Whether retention has deleted the first segment that the journal knows. It raises the first leader epoch's start
    /// offset beforehand, which a lost segment does not.
    fn is_trimmed(&self) -> bool {
        let Some(first) = self.listing.segments.first().map(|first| first.base_offset) else { return false };
        // A malformed file is refused elsewhere.
        let epochs = read_epochs(self.storage, &self.listing.directory).unwrap_or_default();
        first > self.expected.entry.first
            && epochs.entries().first().is_none_or(|epoch| epoch.start_offset >= first)
    }

    /// Whether an intact batch follows the journal's end.
    fn has_more(&self) -> Result<bool, Error> {
        let active = self.active().filter(|active| active.len > self.end().position);
        let ends = active.map(|active| (active, self.end().position));
        for (segment, position) in ends.into_iter().chain(self.later().iter().map(|later| (later, 0))) {
            let bytes = self.bytes(Some(segment))?;
            if BatchCursor::new(&bytes, position)
                .next()
                .is_ok_and(|next| next.is_some_and(|next| next.frame.verify().is_ok()))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether another writer has appended, after the journal's bytes or in their place.
    fn has_other_batches(&self) -> Result<bool, Error> {
        let bytes = self.bytes(self.active())?;
        let from = self.tail_position();
        let (to, _) = walk(&bytes, self.tail_position(), self.end().segment);
        let found = bytes.get(from as usize..to as usize).unwrap_or_default();
        // The store itself rolls after batches that bypassed the journal, and records that only afterwards.
        let ends_with_bypass = self.expected.entry.is_open_ended && to > self.end().position;
        let is_own_roll = |next: &SegmentInfo| {
            next.base_offset == self.end().offset || ends_with_bypass && next.base_offset > self.end().offset
        };
        let is_rolled =
            self.later().first().is_some_and(|next| !is_own_roll(next) || self.active().is_none());
        Ok(is_rolled
            || !self.expected.tail.starts_with(&found[..found.len().min(self.expected.tail.len())])
            || !self.expected.entry.is_open_ended && self.has_more()?)
    }

    /// Checks a log that another writer has taken over. The journal's bytes can no longer be added.
    fn check_confirmed(&self) -> Result<Option<String>, Error> {
        let confirmed = self.expected.confirmed;
        let is_complete = match (self.later().first(), self.active()) {
            // The segment may have been compacted or deleted since.
            (Some(next), _) => next.base_offset >= confirmed.offset,
            (None, _) if confirmed.segment != self.end().segment => true,
            (None, active) => {
                let bytes = self.bytes(active)?;
                let from = self.tail_position().min(confirmed.position);
                let found = bytes.get(from as usize..confirmed.position as usize);
                found.is_some_and(|found| self.expected.tail.starts_with(found))
            }
        };
        Ok((!is_complete).then(|| {
            let end = confirmed.offset;
            format!("another program wrote to the directory while acknowledged records below offset {end} were only in the journal")
        }))
    }

    fn patch(&self, is_witnessed: bool) -> Result<Option<Patch>, Error> {
        let tail = &self.expected.tail;
        let start = self.tail_position();
        let Some(active) = self.active().filter(|_| !tail.is_empty()) else { return Ok(None) };
        let bytes = self.bytes(Some(active))?;
        let found = bytes.get(start as usize..).unwrap_or_default();
        let same = if found.starts_with(tail) {
            tail.len()
        } else {
            found.iter().zip(tail).take_while(|(a, b)| a == b).count()
        };
        let directory = self.listing.directory.clone();
        let has_failed_sync = self.storage.resolve(&directory.join(SYNC_FAILED)).is_ok();
        let trusted = if is_witnessed && !has_failed_sync { same } else { 0 };
        Ok(Some(Patch {
            partition: self.listing.topic_partition.clone(),
            directory,
            path: active.path.clone(),
            position: start + trusted as u64,
            suspect: tail[trusted..same].to_vec(),
            missing: tail[same..].to_vec(),
            has_failed_sync,
        }))
    }
}

/// Like [`walk`], but starts over at 0 if `hint` does not lead to the end, because the hint may be what is damaged.
fn walk_from(bytes: &[u8], hint: u64, base: Offset) -> (u64, Option<Offset>) {
    match walk(bytes, hint, base) {
        (position, _) if position != bytes.len() as u64 && hint > 0 => walk(bytes, 0, base),
        walked => walked,
    }
}

/// Returns the end of the intact batches from `position` on, in a segment that starts at `base`, and the offset after the last of them.
fn walk(bytes: &[u8], mut position: u64, base: Offset) -> (u64, Option<Offset>) {
    let mut cursor = BatchCursor::new(bytes, position.min(bytes.len() as u64));
    let mut next = None;
    while let Ok(Some(found)) = cursor.next()
        && found.frame.verify().is_ok()
        && found.frame.base_offset() >= next.unwrap_or(base)
    {
        (position, next) = (found.position + found.size, Some(found.frame.last_offset().next()));
    }
    (position, next)
}
