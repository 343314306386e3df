//! What the killed process said of its logs, and how a log is checked against that.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::batch::BatchFrame;
use redrive::io::MemoryStorage;
use redrive::log::{Log, LogState};
use redrive::producer_state::ProducerEntry;

use super::child::{Batch, RECORDS_MAX};
use redrive_tests::harness::log::{self as harness, NOW, batches_from, producers};

/// What is wrong with a root.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Wrong {
    /// It does not open.
    Shut,
    /// Something is missing that was acknowledged, by an append or by a ticket.
    Lost,
    /// An unannounced or truncated batch.
    Unknown,
    /// A batch with other bytes than those announced.
    Changed,
    /// A batch in another place, or in two.
    Misplaced,
    /// An offset gap.
    Gap,
    /// Producers that are not those of the batches.
    Producers,
    /// Something that the check of all files finds.
    Files,
    /// Recovery did work after a clean shutdown.
    Restarted,
}

pub(crate) type Checked = Result<(), (Wrong, String)>;

pub(crate) fn wrong(wrong: Wrong, what: String) -> Checked {
    Err((wrong, what))
}

pub(crate) fn shut(error: impl Display) -> (Wrong, String) {
    (Wrong::Shut, error.to_string())
}

/// What was said of one partition.
#[derive(Clone, Debug, Default)]
pub(crate) struct Told {
    /// By id: what may be there, and the first offset of what was acknowledged.
    pub(crate) batches: BTreeMap<i64, (Batch, Option<i64>)>,
    /// Below it everything is durable, by the tickets.
    durable: i64,
    /// Truncation points. One inside a batch leaves an offset gap.
    cuts: BTreeSet<i64>,
    /// The cut that was being made.
    cutting: Option<i64>,
    /// What lies below may be gone.
    pub(crate) deleted: i64,
}

impl Told {
    pub(crate) fn hear(&mut self, partition: usize, word: &str, numbers: &[i64]) {
        match (word, numbers) {
            ("will", &[id, producer_id, sequence, records]) => {
                let batch = Batch { partition, id, producer_id, sequence, records };
                assert!(self.batches.insert(id, (batch, None)).is_none());
            }
            ("did", [_, first_offset, ids @ ..]) => {
                for (id, offset) in ids.iter().zip(*first_offset..) {
                    self.batches.get_mut(id).expect("announced").1 = Some(offset);
                }
            }
            ("done", &[end]) => self.durable = self.durable.max(end),
            ("deletes", &[start]) => self.deleted = self.deleted.max(start),
            ("cutting", &[at]) => self.cutting = Some(at),
            ("cut", &[at]) => {
                self.batches.retain(|_, (batch, offset)| offset.is_some_and(|o| o + batch.records <= at));
                self.durable = self.durable.min(self.end());
                self.cuts.insert(at);
                self.cutting = None;
            }
            _ => panic!("{word} {numbers:?}"),
        }
    }

    /// Where the last acknowledged batch ends.
    pub(crate) fn end(&self) -> i64 {
        let ends = self.batches.values().filter_map(|(batch, offset)| Some((*offset)? + batch.records));
        ends.max().unwrap_or(0)
    }

    /// Holds a log against this, and takes over what it has.
    pub(crate) fn check(&mut self, log: &Log) -> Checked {
        let mut found = BTreeMap::new();
        let mut next = None;
        let follows = |next: Option<i64>, at| next.is_none_or(|next| next == at) || self.cuts.contains(&at);
        for bytes in batches_from(log, log.log_start_offset().0) {
            let frame = BatchFrame::new(&bytes).expect("a batch that was read");
            let (base, id) = (frame.base_offset().0, frame.base_timestamp() - NOW);
            let Some((batch, offset)) = self.batches.get(&id) else {
                return wrong(Wrong::Unknown, format!("nobody announced {id} at {base}"));
            };
            // Offset and leader epoch are the log's.
            if bytes[16..] != batch.spec().encode()[16..] {
                return wrong(Wrong::Changed, format!("{batch:?} at {base} is another one"));
            }
            if offset.is_some_and(|offset| offset != base) || found.contains_key(&id) {
                return wrong(Wrong::Misplaced, format!("{batch:?} of {offset:?} is at {base}"));
            }
            if !follows(next, base) {
                return wrong(Wrong::Gap, format!("{base} follows on {next:?}"));
            }
            next = Some(base + batch.records);
            found.insert(id, (*batch, Some(base)));
        }
        for (id, (batch, offset)) in &self.batches {
            let Some(offset) = offset else { continue };
            let last = offset + batch.records - 1;
            let may_be_gone = last < self.deleted || self.cutting.is_some_and(|at| last >= at);
            if !may_be_gone && !found.contains_key(id) {
                return wrong(Wrong::Lost, format!("{batch:?} at {offset}"));
            }
        }
        let (start, end) = (log.log_start_offset().0, log.log_end_offset().0);
        let owed = self.durable.max(self.end()).min(self.cutting.unwrap_or(i64::MAX) - RECORDS_MAX);
        if end < owed {
            return wrong(Wrong::Lost, format!("ends at {end}, and is owed up to {owed}"));
        }
        if start > self.deleted || !follows(next, end) {
            return wrong(Wrong::Gap, format!("{start} to {end}, the last batch up to {next:?}"));
        }
        (self.batches, self.cutting, self.durable) = (found, None, self.durable.min(end));
        self.check_producers(log)
    }

    /// Producers and aborted transactions against those of a log that is rebuilt from the `.log` files alone.
    fn check_producers(&self, log: &Log) -> Checked {
        let (memory, bare) = (MemoryStorage::new(), Path::new("/bare/t-0"));
        let is_log = |(name, _): &(PathBuf, Vec<u8>)| name.extension().is_some_and(|kind| kind == "log");
        files(&log.directory())
            .into_iter()
            .filter(is_log)
            .for_each(|(n, bytes)| memory.write(bare.join(n), bytes));
        let state = LogState { log_start_offset: Some(log.log_start_offset()), ..harness::state(false) };
        let partition = log.topic_partition().clone();
        let (twin, _) = Log::open(Arc::new(memory), bare, partition, log.config(), &state).map_err(shut)?;
        let known = |log: &Log| {
            let held = log.snapshot();
            let aborted = held.segments().iter().flat_map(|s| s.aborted_transactions().expect("an index"));
            let aborted: Vec<_> = aborted.collect();
            let open: Vec<_> = log.producer_state().ongoing_transactions().collect();
            (producers(log), open, aborted)
        };
        let (found, expected) = (known(log), known(&twin));
        let newest = |entry: &ProducerEntry| (entry.producer_id, entry.producer_epoch, entry.last_timestamp);
        let is_same = if self.deleted == 0 {
            found == expected
        } else {
            // Snapshots know of what is no longer in the log.
            expected.0.iter().all(|entry| found.0.iter().any(|found| newest(found) == newest(entry)))
        };
        if is_same { Ok(()) } else { wrong(Wrong::Producers, format!("{found:?} instead of {expected:?}")) }
    }
}

/// Every file below a directory.
pub(crate) fn files(folder: &Path) -> Files {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        let name = PathBuf::from(path.file_name().expect("a name"));
        if path.is_dir() {
            files.extend(self::files(&path).into_iter().map(|(inside, bytes)| (name.join(inside), bytes)));
        } else {
            files.insert(name, fs::read(&path).expect("a file"));
        }
    }
    files
}

pub(crate) fn put(folder: &Path, files: &Files) {
    for (name, bytes) in files {
        let path = folder.join(name);
        fs::create_dir_all(path.parent().expect("a folder")).expect("a folder");
        fs::write(path, bytes).expect("written");
    }
}

pub(crate) type Files = BTreeMap<PathBuf, Vec<u8>>;
