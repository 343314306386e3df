//! The Raft log and this node's vote. Both are held in memory, and a thread appends each change to a journal file.
//!
//! The journal is rewritten at startup, and whenever old entries are *purged*, which means dropped from the front of
//! the log. A second file, the commit file, records which entries are known to be committed. It is never synced after
//! an update, so it may be stale.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom, Write};
use std::ops::RangeBounds;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Instant;

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::{LogIdOptionExt, LogState, RaftLogReader};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::error::{Error, Result};
use super::files::{self, FrameReader, FrameWriter, Volume};
use super::latency::LatencyWarning;
use super::types::{Entry, LogId, Types, Vote};

/// Zeros are written this far ahead, so that most syncs change no file metadata.
const PREALLOCATION_BYTES: usize = 256 << 10;
/// With less free disk space, the zeros would take what the partitions and the state file need.
const PREALLOCATION_FREE_BYTES: u64 = 1 << 20;
/// The target size of an AppendEntries request.
const REQUEST_BYTES: u64 = 1 << 20;

/// One change to the log or the vote. In the journal, the records that shared a sync form one frame.
#[derive(Clone, Serialize, Deserialize)]
enum Record {
    Vote(Vote),
    Entry(Entry),
    TruncateAfter(Option<LogId>),
    Purge(LogId),
}

/// The contents of the commit file.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct CommittedIds {
    latest: Option<LogId>,
    /// The last commit before the current leader's. It is needed if a crash loses all entries of the current leader.
    of_previous_leader: Option<LogId>,
}

#[derive(Clone)]
pub(super) struct RaftLog {
    contents: Arc<Mutex<RaftLogContents>>,
    jobs: mpsc::Sender<Job>,
    commit_file: Arc<Mutex<FrameWriter>>,
    /// Warns of slow syncs. It is set only in a cluster.
    pub slow_sync: Arc<OnceLock<LatencyWarning>>,
}

impl RaftLog {
    pub(super) fn create(dir: &Path) -> Result {
        // The new log reuses the log ids of any earlier log, so an earlier commit file must not survive.
        let path = dir.join(files::COMMIT);
        files::replace(&path, &CommittedIds::default()).map_err(Error::file(&path))?;
        let path = dir.join(files::LOG);
        files::replace(&path, &Vec::<Record>::new()).map(drop).map_err(Error::file(&path))
    }

    pub(super) fn open(dir: &Path) -> Result<Self> {
        let path = dir.join(files::LOG);
        let (mut contents, writer) = recover(&path).map_err(Error::file(&path))?;
        let (jobs, queue) = mpsc::channel();
        let slow_sync = Arc::new(OnceLock::new());
        let journal = Journal { path, allocated: writer.position, writer, slow_sync: slow_sync.clone() };
        std::thread::Builder::new().name("raft-log".into()).spawn(move || journal.run(&queue))?;

        let path = dir.join(files::COMMIT);
        // The commit file may be missing or torn. No entry is then known to be committed.
        contents.committed = files::read(&path, FrameReader::require).ok().flatten().unwrap_or_default();
        let file = File::options().write(true).create(true).truncate(false).open(&path);
        let commit_file = Arc::new(Mutex::new(file.and_then(FrameWriter::new).map_err(Error::file(&path))?));
        Ok(Self { contents: Arc::new(Mutex::new(contents)), jobs, commit_file, slow_sync })
    }

    pub(super) fn is_empty(&self) -> bool {
        let contents = self.contents.lock();
        contents.entries.is_empty() && contents.purged.is_none()
    }

    /// Whether an election that this node has voted in may still be waiting for the other nodes' disks.
    pub(super) fn is_voting(&self) -> bool {
        self.contents.lock().voting_until.is_some_and(|until| Instant::now() < until)
    }

    /// Whether a leader may still rely on a lease from this node that Raft would not honour after this restart.
    ///
    /// A follower that answers a leader promises to vote for no other node for a while, which is the leader's lease.
    /// After a restart, Raft keeps that promise only if the stored vote is marked as won. That mark is written late,
    /// with the next entry. So a vote without the mark may hide a promise, and the caller must wait out the lease.
    pub(super) fn may_hide_a_lease(&self) -> bool {
        self.contents.lock().vote.is_some_and(|vote| !vote.committed)
    }

    /// The term of the latest vote, even during its sync, when Raft's metrics still show the previous one.
    pub(super) fn term(&self) -> u64 {
        self.contents.lock().vote.map_or(0, |vote| vote.leader_id.term)
    }

    /// The id of the last entry, which may have been purged.
    pub(super) fn last_id(&self) -> Option<LogId> {
        self.contents.lock().last_id()
    }

    /// Waits until the vote and all entries so far are durable.
    pub(super) async fn sync(&self) -> io::Result<()> {
        self.write(Vec::new()).await
    }

    pub(super) fn bytes(&self) -> u64 {
        self.contents.lock().bytes
    }

    /// If the log exceeds `limit` bytes, returns the last index to purge so that at most `limit / 8` bytes remain.
    pub(super) fn purge_target(&self, limit: u64) -> Option<u64> {
        let contents = self.contents.lock();
        if contents.bytes <= limit {
            return None;
        }
        let mut kept_bytes = 0;
        for (index, entry) in contents.entries.iter().rev() {
            kept_bytes += size(entry);
            if kept_bytes > limit / 8 {
                return Some(*index);
            }
        }
        None
    }

    /// Applies records in memory, and queues them for the journal. `done` is called once they are durable.
    fn submit(&self, mut records: Vec<Record>, done: IOFlushed<Types>) -> io::Result<()> {
        let mut contents = self.contents.lock();
        records.iter().for_each(|record| contents.apply(record.clone()));
        let is_purge = matches!(records[..], [Record::Purge(_)]);
        // A vote that `save_vote` has deferred is written before these records.
        if contents.is_vote_deferred {
            contents.is_vote_deferred = false;
            if let Some(vote) = contents.vote {
                records.insert(0, Record::Vote(vote));
            }
        }
        let replacement = is_purge.then(|| contents.records());
        self.jobs
            .send(Job { records, replacement, done })
            .map_err(|_| io::Error::other("the Raft log is closed"))
    }

    async fn write(&self, records: Vec<Record>) -> io::Result<()> {
        let (done, result) = Types::oneshot();
        self.submit(records, IOFlushed::signal(done))?;
        result.await.map_err(io::Error::other)?
    }
}

impl RaftLogReader<Types> for RaftLog {
    async fn try_get_log_entries<R: RangeBounds<u64>>(&mut self, range: R) -> io::Result<Vec<Entry>> {
        let contents = self.contents.lock();
        // `BTreeMap::range` panics on an inverted range, so it gets only the start, and `take_while` applies the end.
        let entries = contents.entries.range((range.start_bound(), std::ops::Bound::Unbounded));
        Ok(entries.take_while(|(index, _)| range.contains(*index)).map(|(_, entry)| entry.clone()).collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let mut entries = self.try_get_log_entries(start..end).await?;
        // Keep the entries up to and including the one that reaches the target size.
        let mut bytes = 0;
        entries.retain(|entry| {
            let fits = bytes < REQUEST_BYTES;
            bytes += size(entry);
            fits
        });
        Ok(entries)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.contents.lock().vote)
    }
}

impl RaftLogStorage<Types> for RaftLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let contents = self.contents.lock();
        Ok(LogState { last_purged_log_id: contents.purged, last_log_id: contents.last_id() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        // openraft calls a vote "committed" once its candidate has won.
        let event = if vote.committed { "leader elected" } else { "election started" };
        tracing::info!(term = vote.leader_id.term, node = vote.leader_id.voted_for, "{event}");
        {
            // Raft is blocked during this call, so avoid a sync where that is safe. A vote's term and candidate must be
            // durable. If only the mark that the candidate has won is new, it is written with the next records.
            let mut contents = self.contents.lock();
            if contents.vote.is_some_and(|saved| saved.leader_id == vote.leader_id) {
                contents.vote = Some(*vote);
                contents.is_vote_deferred = true;
                return Ok(());
            }
        }
        let started = Instant::now();
        self.write(vec![Record::Vote(*vote)]).await?;
        // The election needs the other nodes' syncs too, and those probably take as long as this one did.
        self.contents.lock().voting_until = Some(Instant::now() + started.elapsed() * 2);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let mut contents = self.contents.lock();
        let mut ids = contents.committed;
        let is_same_leader = ids.latest.map(|id| id.leader_id) == committed.map(|id| id.leader_id);
        if !is_same_leader {
            ids.of_previous_leader = contents.last_committed();
        }
        ids.latest = committed;
        contents.committed = ids;
        drop(contents);
        self.commit_file.lock().overwrite(&ids)
    }

    /// Lets a restarted node replay its log without a leader.
    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.contents.lock().last_committed())
    }

    async fn append<I: IntoIterator<Item = Entry>>(
        &mut self,
        entries: I,
        done: IOFlushed<Types>,
    ) -> io::Result<()> {
        self.submit(entries.into_iter().map(Record::Entry).collect(), done)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.write(vec![Record::TruncateAfter(last)]).await
    }

    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        // Do not wait for the rewrite of the file, because that would block Raft and stop its heartbeats. A failure is
        // reported by the next write.
        self.submit(vec![Record::Purge(last)], IOFlushed::noop())
    }
}

#[derive(Default)]
struct RaftLogContents {
    vote: Option<Vote>,
    /// Whether the vote is to be written with the next records.
    is_vote_deferred: bool,
    /// When the other nodes will probably have synced their votes in the election that this node last voted in.
    voting_until: Option<Instant>,
    /// The last entry that was purged.
    purged: Option<LogId>,
    committed: CommittedIds,
    entries: BTreeMap<u64, Entry>,
    /// The approximate size of `entries`.
    bytes: u64,
}

impl RaftLogContents {
    fn apply(&mut self, record: Record) {
        match record {
            Record::Vote(vote) => self.vote = Some(vote),
            Record::Entry(entry) => {
                self.bytes += size(&entry);
                self.entries.insert(entry.log_id.index, entry);
            }
            Record::TruncateAfter(last) => {
                let removed = self.entries.split_off(&last.next_index());
                self.bytes -= removed.values().map(size).sum::<u64>();
            }
            Record::Purge(last) => {
                self.purged = Some(last);
                self.entries = self.entries.split_off(&self.purged.next_index());
                self.bytes = self.entries.values().map(size).sum();
            }
        }
    }

    fn last_id(&self) -> Option<LogId> {
        self.entries.last_key_value().map(|(_, entry)| entry.log_id).or(self.purged)
    }

    /// The last entry in this log that is known to be committed.
    ///
    /// The committed entry itself may be missing, because the other nodes can commit it before this node has written
    /// it. The last entry before it then counts, but only if it is from the same leader. An entry of another leader may
    /// have been replaced.
    fn last_committed(&self) -> Option<LogId> {
        let CommittedIds { latest, of_previous_leader } = self.committed;
        [latest, of_previous_leader].into_iter().flatten().find_map(|committed| {
            let (_, last) = self.entries.range(..=committed.index).next_back()?;
            (last.log_id.leader_id == committed.leader_id).then_some(last.log_id)
        })
    }

    /// The records that describe the whole log, for a rewrite of the journal.
    fn records(&self) -> Vec<Record> {
        let head = self.vote.map(Record::Vote).into_iter().chain(self.purged.map(Record::Purge));
        head.chain(self.entries.values().cloned().map(Record::Entry)).collect()
    }
}

/// Reads the entries of a journal without changing it.
pub(super) fn read_entries(path: &Path) -> io::Result<Vec<Entry>> {
    let (contents, _) = parse(&fs::read(path)?)?;
    Ok(contents.entries.into_values().collect())
}

fn size(entry: &Entry) -> u64 {
    (size_of::<Entry>() + postcard::serialized_size(entry).unwrap_or(0)) as u64
}

/// Reads the journal and opens it for appends. Every record that it returns is durable.
///
/// After a failed sync, the page cache can hold a frame that the disk lacks, and later syncs succeed without writing
/// it. Frames appended after it would follow a hole once the cache is gone. A process can die before it has recorded
/// such a failure, so the file is never trusted: its frames are copied to a new one.
fn recover(path: &Path) -> io::Result<(RaftLogContents, FrameWriter)> {
    let bytes = fs::read(path)?;
    let (contents, end) = parse(&bytes)?;
    let copy = files::replace_if_it_fits(path, end, |file| {
        // Version 1 frames are valid in version 2.
        let mut writer = FrameWriter::new(file.try_clone()?)?;
        writer.file.write_all(&bytes[files::MAGIC.len()..end as usize])?;
        writer.position = end;
        Ok(writer)
    })?;
    match copy {
        Some(writer) => Ok((contents, writer)),
        None => recover_in_place(path),
    }
}

/// Recovers without needing disk space. It drops the page cache first, so that a frame whose sync failed shows as a
/// torn tail.
fn recover_in_place(path: &Path) -> io::Result<(RaftLogContents, FrameWriter)> {
    let mut file = File::options().write(true).open(path)?;
    files::evict(&file)?;
    let (contents, end) = parse(&fs::read(path)?)?;
    file.write_all_at(files::MAGIC, 0)?;
    file.set_len(end)?;
    file.sync_all()?;
    let position = file.seek(SeekFrom::End(0))?;
    Ok((contents, FrameWriter { file, position }))
}

/// Returns the file's contents and the end of its last valid frame.
fn parse(bytes: &[u8]) -> io::Result<(RaftLogContents, u64)> {
    let mut reader = FrameReader::new(bytes)?;
    let mut contents = RaftLogContents::default();
    // The first frame was written atomically, so it cannot be torn.
    let mut frame: Option<Vec<Record>> = Some(reader.require()?);
    while let Some(records) = frame {
        records.into_iter().for_each(|record| contents.apply(record));
        frame = reader.next()?;
    }
    files::check_tail(bytes, reader.position)?;
    Ok((contents, reader.position))
}

/// A write that is queued for the journal's thread.
struct Job {
    records: Vec<Record>,
    /// For a purge, the records of the whole log, with which to rewrite the file. They already include the effect of
    /// this job and of all earlier jobs.
    replacement: Option<Vec<Record>>,
    done: IOFlushed<Types>,
}

/// The journal file, owned by the thread that writes it.
struct Journal {
    path: PathBuf,
    writer: FrameWriter,
    /// The end of the zeros that were written ahead.
    allocated: u64,
    slow_sync: Arc<OnceLock<LatencyWarning>>,
}

impl Journal {
    /// Writes all queued jobs with one sync. After a failure, every later job fails too.
    fn run(mut self, queue: &mpsc::Receiver<Job>) {
        let mut status = Ok(());
        while let Ok(first) = queue.recv() {
            let jobs: Vec<_> = std::iter::once(first).chain(queue.try_iter()).collect();
            if status.is_ok() {
                status = self.write(&jobs).map_err(|error| format!("{:?}: {error}", self.path));
            }
            for job in jobs {
                job.done.io_completed(status.clone().map_err(io::Error::other));
            }
        }
    }

    fn write(&mut self, jobs: &[Job]) -> io::Result<()> {
        if let Some(writer) = self.rewrite_if_purged(jobs)? {
            self.writer = writer;
            self.allocated = 0;
            return Ok(());
        }

        let records: Vec<_> = jobs.iter().flat_map(|job| &job.records).collect();
        self.writer.write(&records)?;
        if self.writer.position > self.allocated && Volume::of(&self.path).can_spare(PREALLOCATION_FREE_BYTES)
        {
            self.writer.file.write_all_at(&vec![0; PREALLOCATION_BYTES], self.writer.position)?;
            self.allocated = self.writer.position + PREALLOCATION_BYTES as u64;
        }

        let started = Instant::now();
        #[cfg(test)]
        super::tests::delay_sync(&self.path);
        self.writer.file.sync_data()?;
        if let Some(warning) = self.slow_sync.get() {
            warning.check(started.elapsed());
        }
        Ok(())
    }

    /// Rewrites the file if a job is a purge, and returns the new file's writer. Returns `None` if no job is a purge,
    /// or if the disk has no space for a rewrite. The caller then appends the purge like any other record.
    fn rewrite_if_purged(&self, jobs: &[Job]) -> io::Result<Option<FrameWriter>> {
        let Some(last) = jobs.iter().rposition(|job| job.replacement.is_some()) else { return Ok(None) };
        let later = jobs[last + 1..].iter().flat_map(|job| &job.records);
        let records: Vec<_> = jobs[last].replacement.iter().flatten().chain(later).collect();
        let bytes = postcard::serialized_size(&records).map_err(io::Error::other)?;
        files::replace_if_it_fits(&self.path, bytes as u64, |file| files::write_one_frame(file, &records))
    }
}
