//! The journal of an open store: the queue of appends, its flushes, and the checkpoints that bound the files.
//!
//! For an append that bypasses the queue, the journal records only the log's new end.
//!
//! A flush takes no lock of a log but that of a segment's index files, so it may be called under any other. A checkpoint takes them, and so comes before
//! them in the [order of locks](crate::sys::lock_order).

use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use super::facts::{AbortDigest, Fact, Facts};
use super::files::{JournalFile, JournalFiles};
use super::format::{FrameBuilder, FrameEntry, LogEnd, LogEntry, LogTable, Origin};
use crate::format::error::Error;
use crate::format::types::{Offset, ProducerId};
use crate::runtime::pool::{map_on_threads, threads_for_syncs};
use crate::sys::io::{clone_error, note_appended, note_commit};
use crate::sys::lock_order::{
    JournalQueue, JournalSpare, JournalWriter, Lock, OrderedMutex, debug_assert_held, debug_assert_may_take,
};
use crate::sys::machine::sync::{AtomicI64, AtomicU64, Mutex, OnceLock};
use crate::sys::threshold::Threshold;

const QUEUE_BYTES_MAX: Threshold<usize> = Threshold::new(1 << 20, &[300]);
/// The largest table of logs with which a file keeps its configured size.
const TABLE_BYTES_MAX: u64 = 64 << 10;
/// A quarter of the largest file that recovery reads.
const GROWN_BYTES_MAX: u64 = 256 << 20;

/// A segment as the journal sees it.
pub(crate) trait SegmentSink: Debug + Send + Sync {
    /// Writes whole batches at the end of the file, or nothing.
    fn write(&self, batches: &[u8]) -> Result<(), Error>;
}

/// A log as a checkpoint sees it.
pub(crate) trait SyncedLog: Debug + Send + Sync {
    /// Starts writing dirty pages without waiting.
    fn start_writeback(&self);

    /// Syncs what was written to its segments.
    fn sync_segments(&self) -> Result<(), Error>;
}

/// The journal of an open store. After any failure it refuses all work.
#[derive(Debug)]
pub(crate) struct Journal {
    /// Whether frames are synced. Even unsynced frames let recovery detect what a power loss has destroyed.
    pub(crate) is_synced: bool,
    /// The configured size of a file.
    file_bytes: u64,
    queue: OrderedMutex<JournalQueue, Queue>,
    /// Held from taking a frame until its appends are in their segments.
    writer: OrderedMutex<JournalWriter, Writer>,
    /// The other file. Held during a checkpoint.
    spare: OrderedMutex<JournalSpare, Option<JournalFile>>,
    /// The bytes in the current file.
    used: AtomicU64,
    /// The value of `used` at which the file is full, and a checkpoint is due.
    limit: AtomicU64,
    next_producer_id: AtomicI64,
    failure: OnceLock<Error>,
    on_due: OnceLock<OnDue>,
}

/// Called under the journal's locks when a checkpoint is due.
struct OnDue(Box<dyn Fn() + Send + Sync>);

impl Debug for OnDue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnDue")
    }
}

#[derive(Debug, Default)]
struct Queue {
    pending: Pending,
    /// The number of frames that the writer has taken from the queue. The queued entries belong to the next frame.
    taken: u64,
    /// The logs by slot, with the queued entries applied. The map is ordered, so that the same history causes the same
    /// I/O.
    logs: BTreeMap<u32, Slot>,
    next_slot: u32,
}

/// A frame that is not written yet, and the writes to segments that must follow it.
#[derive(Debug, Default)]
struct Pending {
    frame: FrameBuilder,
    writes: Vec<Write>,
    /// Whether the frame changes which files exist. Such a frame is synced in every durability mode.
    needs_sync: bool,
}

#[derive(Debug)]
struct Write {
    segment: Arc<dyn SegmentSink>,
    /// The index of its entry in the frame.
    entry: u32,
    /// The position of its batches in the frame.
    bytes: Range<usize>,
}

#[derive(Debug)]
struct Slot {
    entry: LogEntry,
    facts: Facts,
    log: Weak<dyn SyncedLog>,
    /// Whether the current file has appends for it.
    is_dirty: bool,
}

#[derive(Debug)]
struct Writer {
    files: JournalFiles,
    /// `None` before the start and after the close.
    file: Option<JournalFile>,
    is_started: bool,
    /// The number in the name of the next file.
    next_number: u64,
    /// The number of frames whose appends are in their segments.
    flushed: u64,
    /// The frame that was taken last. It is swapped with the queue's, so that both keep their capacity.
    pending: Pending,
}

impl Journal {
    /// Creates a journal that writes nothing until it is [started](Self::start).
    pub(crate) fn new(
        files: JournalFiles,
        is_synced: bool,
        file_bytes: u64,
        next_producer_id: ProducerId,
    ) -> Self {
        let next_number = files.next_number();
        Self {
            is_synced,
            file_bytes,
            queue: OrderedMutex::default(),
            writer: OrderedMutex::new(Writer {
                files,
                file: None,
                is_started: false,
                next_number,
                flushed: 0,
                pending: Pending::default(),
            }),
            spare: OrderedMutex::default(),
            used: AtomicU64::new(0),
            limit: AtomicU64::new(file_bytes),
            next_producer_id: AtomicI64::new(next_producer_id.0),
            failure: OnceLock::new(),
            on_due: OnceLock::new(),
        }
    }

    /// Adds a log that is synced up to its end.
    pub(crate) fn attach(self: &Arc<Self>, entry: LogEntry, log: Weak<dyn SyncedLog>) -> JournaledLog {
        let mut queue = self.queue.lock();
        let slot = queue.next_slot;
        queue.next_slot = slot.wrapping_add(1);
        queue.pending.frame.push(&FrameEntry::Log(slot, entry.clone()));
        queue.pending.needs_sync = true;
        queue.logs.insert(slot, Slot { entry, facts: Facts::default(), log, is_dirty: false });
        JournaledLog { journal: Arc::clone(self), slot, unsynced: Mutex::default() }
    }

    /// Supersedes the files of the previous run with one that lists the attached logs. `was_clean` is whether that run
    /// has ended with a clean shutdown.
    pub(crate) fn start(&self, was_clean: bool) -> Result<(), Error> {
        let mut spare = self.spare.lock();
        let mut writer = self.writer.lock();
        self.unless_failed(|| {
            // The newest file of the previous run must stay intact until the new one is durable. So set it aside first,
            // and start the new journal in the other file.
            let previous = if writer.files.exist() { Some(writer.files.take(was_clean)?) } else { None };
            let mut file = writer.files.take(was_clean)?;

            let (table, _dirty) = self.take_queued(&mut writer, Queue::table_and_dirty_logs);
            // The table replaces the queued entries, which must therefore have no bytes for a segment.
            debug_assert!(writer.pending.writes.is_empty());
            writer.pending.frame.clear();
            writer.flushed += 1;
            self.start_file(&mut writer, &mut file, Origin::Open, table)?;

            // That newest file becomes the spare. A new store has none, and creates one.
            let previous = match previous {
                Some(previous) => previous,
                None => writer.files.take(was_clean)?,
            };
            previous.invalidate()?;
            writer.file = Some(file);
            writer.is_started = true;
            *spare = Some(previous);
            Ok(())
        })
    }

    /// Sets the callback that asks for a [`checkpoint`](Self::checkpoint). Only the first call has an effect.
    pub(crate) fn on_due(&self, callback: impl Fn() + Send + Sync + 'static) {
        let _ = self.on_due.set(OnDue(Box::new(callback)));
    }

    /// Returns the journal's first failure, after which it writes nothing.
    pub(crate) fn check(&self) -> Result<(), Error> {
        self.unless_failed(|| Ok(()))
    }

    /// Makes the queued appends durable with one sync, and writes them to their segments. Callers that arrive during a
    /// flush share the next one.
    pub(crate) fn flush(&self) -> Result<(), Error> {
        // The number of the frame that has everything queued so far: the next frame if entries are waiting, and the
        // last one taken if not. Another thread may be writing that frame.
        let wanted = {
            let queue = self.queue.lock();
            let has_entries = queue.pending.frame.entries() > 0;
            queue.taken + u64::from(has_entries)
        };
        let mut writer = self.writer.lock();
        // Before `start` there is nothing to write. Only the lists of segments can change then, and the first frame
        // will have their latest state.
        if writer.flushed >= wanted || !writer.is_started {
            return Ok(());
        }
        self.unless_failed(|| {
            self.take_queued(&mut writer, |_| ());
            self.write(&mut writer)
        })?;
        debug_assert!(writer.flushed >= wanted);
        Ok(())
    }

    /// Like [`flush`](Self::flush), but syncs in every mode.
    pub(crate) fn sync(&self) -> Result<(), Error> {
        self.flush()?;
        if self.is_synced {
            return Ok(());
        }
        let writer = self.writer.lock();
        self.unless_failed(|| writer.file.as_ref().map_or(Ok(()), JournalFile::sync))
    }

    /// Whether the current file is full.
    pub(crate) fn is_due(&self) -> bool {
        self.used.load(Ordering::Relaxed) >= self.limit.load(Ordering::Relaxed)
    }

    /// Makes space for an append. It flushes a long queue. If checkpoints lag so far that the file has twice its size
    /// limit, it also waits for one.
    pub(crate) fn admit(&self) -> Result<(), Error> {
        debug_assert_may_take(Lock::JournalSpare);

        // Group commit may postpone the next flush for a long time, so bound the queue here.
        if self.is_queue_full() {
            self.flush()?;
        }
        let is_overdue = self.used.load(Ordering::Relaxed) / 2 >= self.limit.load(Ordering::Relaxed);
        let is_forced = false;
        if is_overdue { self.checkpoint(is_forced) } else { Ok(()) }
    }

    /// Whether [`admit`](Self::admit) may wait for the disk.
    pub(crate) fn is_behind(&self) -> bool {
        // Another thread's flush can make a due switch overdue at any moment.
        self.is_queue_full() || self.is_due()
    }

    fn is_queue_full(&self) -> bool {
        self.queue.lock().pending.frame.bytes().len() > QUEUE_BYTES_MAX.get()
    }

    /// Switches files, if that is due or `is_forced`, and syncs the logs that the previous file has appends for.
    /// Appends continue during those syncs.
    pub(crate) fn checkpoint(&self, is_forced: bool) -> Result<(), Error> {
        let mut held = self.spare.lock();
        let Some(spare) = &mut *held else { return Ok(()) };
        let is_needed = self.is_due() || (is_forced && self.is_dirty());
        if !is_needed {
            return Ok(());
        }
        self.unless_failed(|| {
            spare.shrink(2 * self.limit.load(Ordering::Relaxed))?;
            self.rotate(spare, Origin::Rotation)
        })
    }

    /// Syncs the logs before a close, in parallel unless `threads` is 1. No append may follow.
    pub(crate) fn sync_logs(&self, threads: usize) -> Result<(), Error> {
        let spare = self.spare.lock();
        if spare.is_none() {
            return Ok(());
        }
        self.unless_failed(|| {
            self.flush()?;
            let dirty = self.queue.lock().take_dirty();
            sync_logs(&dirty, threads_for_syncs(threads))
        })
    }

    /// Ends the journal with a small file that lists the ends of the logs. [`sync_logs`](Self::sync_logs) must have
    /// made those ends durable. If the journal has failed, this only releases the files.
    pub(crate) fn close(&self) -> Result<(), Error> {
        let mut held = self.spare.lock();
        let Some(mut spare) = held.take() else { return Ok(()) };
        let closed = self.unless_failed(|| self.start_afresh(&mut spare, Origin::Close));
        self.writer.lock().file = None;
        self.queue.lock().pending = Pending::default();
        closed
    }

    /// Removes every record that was appended so far from both files, and syncs the logs that needed them. Appends
    /// continue.
    pub(crate) fn erase(&self) -> Result<(), Error> {
        let mut held = self.spare.lock();
        let Some(spare) = &mut *held else { return Ok(()) };
        self.unless_failed(|| self.start_afresh(spare, Origin::Rotation))
    }

    /// Records that the ids below `next` were issued.
    pub(crate) fn note_producer_id(&self, next: ProducerId) {
        self.next_producer_id.fetch_max(next.0, Ordering::Relaxed);
    }

    fn next_producer_id(&self) -> ProducerId {
        ProducerId(self.next_producer_id.load(Ordering::Relaxed))
    }

    fn is_checkpointing(&self) -> bool {
        self.spare.is_locked()
    }

    fn is_dirty(&self) -> bool {
        self.queue.lock().logs.values().any(|slot| slot.is_dirty)
    }

    /// Like [`rotate`](Self::rotate), but shrinks both files to the minimum, and leaves no old frame in either.
    fn start_afresh(&self, spare: &mut JournalFile, origin: Origin) -> Result<(), Error> {
        spare.shrink(0)?;
        spare.erase()?;
        // This syncs the zeros with the new first frame. Afterwards `spare` is the other file, which no log needs.
        self.rotate(spare, origin)?;
        spare.shrink(0)?;
        spare.erase()?;
        spare.sync()
    }

    /// Makes `spare` the current file, and the current one the spare. It then syncs the logs that the old file has
    /// appends for. If this fails, the old file is never reused.
    fn rotate(&self, spare: &mut JournalFile, origin: Origin) -> Result<(), Error> {
        // The old file must not be reused before its logs are synced.
        debug_assert_held(Lock::JournalSpare);

        let mut writer = self.writer.lock();
        // Record any failure while the writer is still locked, so that no frame is written after it.
        let dirty = self.unless_failed(|| {
            let (table, dirty) = self.take_queued(&mut writer, Queue::table_and_dirty_logs);
            self.write(&mut writer)?;
            self.start_file(&mut writer, spare, origin, table)?;
            std::mem::swap(writer.file.as_mut().ok_or_else(closed_error)?, spare);
            // From here on, `spare` is the old file. Mark it, so that it cannot pass for the newest file if the new one
            // is lost. A close erases it instead.
            if origin == Origin::Rotation {
                spare.append_last(&mut FrameBuilder::of(&FrameEntry::Continued), self.next_producer_id())?;
                if self.is_synced {
                    spare.sync()?;
                }
            }
            Ok(dirty)
        })?;
        drop(writer);
        if origin == Origin::Rotation && !self.is_synced {
            // In this mode none of the old file's frames is synced yet. Sync it after the writer is unlocked, so that
            // appends need not wait.
            spare.sync()?;
        }
        let threads = 1;
        sync_logs(&dirty, threads)
    }

    fn start_file(
        &self,
        writer: &mut Writer,
        file: &mut JournalFile,
        origin: Origin,
        table: LogTable,
    ) -> Result<(), Error> {
        writer.files.start(file, (origin, writer.next_number), table, self.next_producer_id())?;
        writer.next_number += 1;
        self.used.store(file.position, Ordering::Relaxed);
        // A switch syncs each log that was written to, and must end before the next one is overdue. So the file grows with its
        // table of logs: by default to 64 times the table's size, from about 650 partitions on.
        let grown = (self.file_bytes / TABLE_BYTES_MAX).min(64) * file.position;
        // The table alone must never fill a file.
        let limit = self.file_bytes.max(grown.min(GROWN_BYTES_MAX)).max(4 * file.position);
        self.limit.store(limit, Ordering::Relaxed);
        Ok(())
    }

    /// Moves the queued entries to the writer. It calls `also` while the queue is still locked, so that `also` sees the
    /// logs with exactly those entries applied.
    fn take_queued<T>(&self, writer: &mut Writer, also: impl FnOnce(&mut Queue) -> T) -> T {
        let mut queue = self.queue.lock();
        debug_assert_eq!(queue.taken, writer.flushed, "a frame overtakes the one before it");
        std::mem::swap(&mut queue.pending, &mut writer.pending);
        queue.taken += 1;
        also(&mut queue)
    }

    /// Writes the entries that were taken, first to the journal and then to their segments.
    fn write(&self, writer: &mut Writer) -> Result<(), Error> {
        let Writer { file, pending: Pending { frame, writes, needs_sync }, flushed, .. } = writer;
        let writes = writes.drain(..);
        if frame.entries() > 0 {
            let file = file.as_mut().ok_or_else(closed_error)?;
            file.append(frame, self.next_producer_id())?;
            let changes_files = std::mem::take(needs_sync);
            if self.is_synced && writes.len() > 0 {
                note_commit();
                note_appended(frame.bytes().len());
            }
            if changes_files || self.is_synced {
                file.sync()?;
            }
            // Write to the segments only now. The kernel may write a segment's pages to disk at any moment, and no log
            // may get ahead of the journal.
            for Write { segment, entry, bytes } in writes {
                if let Err(error) = segment.write(&frame.bytes()[bytes]) {
                    // Record that this write and the later ones failed. Without that, recovery would repeat them, and
                    // could not open the store on a full disk.
                    let mut abandoned = FrameBuilder::of(&FrameEntry::Abandoned(entry));
                    let _ =
                        file.append_last(&mut abandoned, self.next_producer_id()).and_then(|()| file.sync());
                    return Err(error);
                }
            }
            frame.clear();
            self.used.store(file.position, Ordering::Relaxed);
            if self.is_due()
                && let Some(OnDue(callback)) = self.on_due.get()
            {
                callback();
            }
        }
        *flushed += 1;
        Ok(())
    }

    /// Runs `work` unless the journal has failed. An error from `work` becomes the journal's permanent failure.
    fn unless_failed<T>(&self, work: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
        match self.failure.get() {
            Some(failure) => Err(copy_error(failure)),
            None => work().map_err(|error| copy_error(self.failure.get_or_init(|| error))),
        }
    }
}

impl Queue {
    /// Returns the table of all logs for a new file. It also returns the dirty logs, and marks them as clean.
    fn table_and_dirty_logs(&mut self) -> (LogTable, Vec<Weak<dyn SyncedLog>>) {
        let mut table = LogTable::default();
        for (number, slot) in &self.logs {
            table.logs.push(&FrameEntry::Log(*number, slot.entry.clone()));
            table.facts.extend(slot.facts.list().into_iter().map(|fact| FrameEntry::Fact(*number, fact)));
        }
        (table, self.take_dirty())
    }

    fn take_dirty(&mut self) -> Vec<Weak<dyn SyncedLog>> {
        let mut dirty = Vec::new();
        for slot in self.logs.values_mut().filter(|slot| slot.is_dirty) {
            slot.is_dirty = false;
            dirty.push(Weak::clone(&slot.log));
        }
        dirty
    }
}

fn sync_logs(logs: &[Weak<dyn SyncedLog>], threads: usize) -> Result<(), Error> {
    logs.iter().filter_map(Weak::upgrade).for_each(|log| log.start_writeback());
    let sync = |log: &Weak<dyn SyncedLog>| log.upgrade().map_or(Ok(()), |log| log.sync_segments());
    map_on_threads(logs, threads, sync).into_iter().collect()
}

fn closed_error() -> Error {
    Error::Io {
        operation: "write to",
        path: "the journal".into(),
        source: std::io::Error::other("it is closed"),
    }
}

fn copy_error(error: &Error) -> Error {
    match error {
        Error::Io { operation, path, source } => {
            Error::Io { operation, path: path.clone(), source: clone_error(source) }
        }
        other => Error::io("write to", "the journal")(std::io::Error::other(other.to_string())),
    }
}

/// One log's access to the journal.
#[derive(Debug)]
pub(crate) struct JournaledLog {
    pub(crate) journal: Arc<Journal>,
    slot: u32,
    /// The end of the appends that bypassed the journal, until they are synced.
    unsynced: Mutex<Option<LogEnd>>,
}

impl JournaledLog {
    /// Queues whole batches for the end of the active segment.
    pub(crate) fn push(&self, segment: Arc<dyn SegmentSink>, batches: &[u8], end_offset: Offset) {
        debug_assert_held(Lock::LogWriter);
        debug_assert!(!self.has_bypassed(), "an append overtakes one that has bypassed the journal");

        let queue = &mut *self.journal.queue.lock();
        if let Some(Slot { entry, is_dirty, .. }) = queue.logs.get_mut(&self.slot) {
            debug_assert!(end_offset > entry.end.offset, "an append lowers the log's end to {end_offset}");
            entry.end.position += batches.len() as u64;
            entry.end.offset = end_offset;
            entry.is_open_ended = false;
            *is_dirty = true;
        }
        let Pending { frame, writes, .. } = &mut queue.pending;
        frame.push(&FrameEntry::Write(self.slot, end_offset, batches));
        let entry = frame.entries() - 1;
        let end = frame.bytes().len();
        // If the frame has merged these batches into its last entry, extend that entry's write.
        match writes.last_mut().filter(|last| last.entry == entry) {
            Some(last) => last.bytes.end = end,
            None => writes.push(Write { segment, entry, bytes: end - batches.len()..end }),
        }
    }

    /// Durably records a change of the segments. An old segment may be deleted or replaced only after this.
    pub(crate) fn set_segments(&self, first: Offset, sealed_bytes: u64, active: Offset) -> Result<(), Error> {
        debug_assert_held(Lock::LogWriter);
        self.change(|entry| {
            entry.first = first;
            entry.sealed_bytes = sealed_bytes;
            if entry.end.segment != active {
                entry.end = LogEnd { segment: active, position: 0, offset: active };
            }
        });
        self.journal.sync()
    }

    /// Queues a fact, unless the journal already has it. Returns whether it was queued.
    pub(crate) fn queue_fact(&self, fact: Fact) -> bool {
        let queue = &mut *self.journal.queue.lock();
        let Some(slot) = queue.logs.get_mut(&self.slot) else { return false };
        let is_new = slot.facts.set(fact.clone());
        if is_new {
            queue.pending.frame.push(&FrameEntry::Fact(self.slot, fact));
        }
        is_new
    }

    /// The recorded digest of a segment's transaction index.
    pub(crate) fn aborts(&self, segment: Offset) -> AbortDigest {
        let queue = self.journal.queue.lock();
        queue
            .logs
            .get(&self.slot)
            .and_then(|slot| slot.facts.aborts.get(&segment).copied())
            .unwrap_or_default()
    }

    pub(crate) fn set_topic_id(&self, topic_id: [u8; 16]) {
        self.change(|entry| entry.topic_id = topic_id);
    }

    /// Whether the records below `end` are queued or synced, so that no later entry can overtake them. It needs no lock
    /// of the log. For a deleted log it returns true.
    pub(crate) fn covers(&self, end: Offset) -> bool {
        self.journal.queue.lock().logs.get(&self.slot).is_none_or(|slot| slot.entry.end.offset >= end)
    }

    /// Whether a checkpoint may have to sync the log.
    pub(crate) fn is_dirty(&self) -> bool {
        // Check the flag first. A checkpoint clears the flags when it starts and syncs their logs afterwards, so a log
        // whose flag was just cleared is caught by the second check.
        self.journal.queue.lock().logs.get(&self.slot).is_some_and(|slot| slot.is_dirty)
            || self.journal.is_checkpointing()
    }

    /// Durably records that the log no longer exists, unless the journal has failed.
    ///
    /// A failure is ignored, because a deletion must still free a full disk. The store then keeps its own record of the
    /// deletion, from which recovery knows why a partition that the journal lists is missing.
    pub(crate) fn delete(&self) {
        let mut queue = self.journal.queue.lock();
        queue.logs.remove(&self.slot);
        queue.pending.frame.push(&FrameEntry::Deleted(self.slot));
        queue.pending.needs_sync = true;
        drop(queue);
        if self.journal.flush().is_err() {
            // Drop the queued writes, which would keep the deleted segments open.
            self.journal.queue.lock().pending.writes.clear();
        }
    }

    /// Lets `write` append to the active segment directly, after everything that was queued before.
    pub(crate) fn bypass<E: From<Error>>(&self, write: impl FnOnce() -> Result<LogEnd, E>) -> Result<(), E> {
        debug_assert_held(Lock::LogWriter);

        // First record that direct appends may follow. Without that, recovery would refuse the log for having batches
        // that the journal lacks.
        self.change(|entry| entry.is_open_ended = true);
        self.journal.flush()?;
        let end = write()?;
        *self.unsynced.lock() = Some(end);
        Ok(())
    }

    /// Whether [`sync_bypassed`](Self::sync_bypassed) must precede the next [`push`](Self::push).
    pub(crate) fn has_bypassed(&self) -> bool {
        self.unsynced.lock().is_some()
    }

    /// Calls `sync` if appends have bypassed the journal, and queues the new end. Calls must not overlap.
    pub(crate) fn sync_bypassed(&self, sync: impl FnOnce() -> Result<(), Error>) -> Result<(), Error> {
        let Some(end) = *self.unsynced.lock() else { return Ok(()) };
        if self.journal.is_synced {
            sync()?;
        }
        let mut unsynced = self.unsynced.lock();
        // Record the new end only after the sync, because recovery requires every byte up to the recorded end. If the
        // log has rolled since, this end is obsolete and is not recorded.
        self.change(|entry| {
            if entry.end.segment == end.segment {
                entry.end = end;
            }
        });
        // If another append has bypassed the journal during the sync, its end stays unsynced.
        if *unsynced == Some(end) {
            *unsynced = None;
        }
        Ok(())
    }

    /// Applies `change` to the log's entry, and queues the entry if it has changed.
    fn change(&self, change: impl FnOnce(&mut LogEntry)) {
        let queue = &mut *self.journal.queue.lock();
        let Some(Slot { entry, is_dirty, .. }) = queue.logs.get_mut(&self.slot) else { return };
        let before = entry.clone();
        change(entry);
        if *entry != before {
            *is_dirty = true;
            queue.pending.frame.push(&FrameEntry::Log(self.slot, entry.clone()));
        }
    }
}
