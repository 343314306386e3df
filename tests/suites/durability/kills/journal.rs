//! The events that the child reported before it was killed, and the check of a log against them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::batch::BatchFrame;
use redrive::log::{Log, LogState};
use redrive::producer_state::ProducerEntry;
use redrive::testing::MemoryStorage;

use super::child::{Batch, RECORDS_MAX};
use redrive_tests::harness::log::{self as harness, NOW, batches_from, producers};

/// A way in which a recovered log directory is wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Violation {
    /// The directory does not open.
    OpenFailed,
    /// A batch that an append or a ticket acknowledged is missing.
    Lost,
    /// An unannounced or truncated batch.
    Unknown,
    /// A batch with other bytes than those announced.
    Changed,
    /// A batch at another offset, or stored twice.
    WrongOffset,
    /// An offset gap.
    Gap,
    /// Producer state that does not match the batches.
    Producers,
    /// A finding of `Verify`.
    Files,
    /// Recovery did work after a clean shutdown.
    Restarted,
}

pub(crate) type Checked = Result<(), (Violation, String)>;

pub(crate) fn violation(violation: Violation, what: String) -> Checked {
    Err((violation, what))
}

pub(crate) fn open_failed(error: impl Display) -> (Violation, String) {
    (Violation::OpenFailed, error.to_string())
}

/// The reported events of one partition.
#[derive(Clone, Debug, Default)]
pub(crate) struct Journal {
    /// The announced batches by id, with the first offset of those that were acknowledged.
    pub(crate) batches: BTreeMap<i64, (Batch, Option<i64>)>,
    /// The offset below which tickets reported everything durable.
    durable: i64,
    /// Truncation points. One inside a batch leaves an offset gap.
    truncations: BTreeSet<i64>,
    /// The truncation that was in progress.
    truncating: Option<i64>,
    /// Batches below this offset may be deleted.
    pub(crate) deleted: i64,
}

impl Journal {
    pub(crate) fn record(&mut self, partition: usize, word: &str, numbers: &[i64]) {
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
            ("truncating", &[at]) => self.truncating = Some(at),
            ("truncated", &[at]) => {
                self.batches.retain(|_, (batch, offset)| offset.is_some_and(|o| o + batch.records <= at));
                self.durable = self.durable.min(self.end());
                self.truncations.insert(at);
                self.truncating = None;
            }
            _ => panic!("{word} {numbers:?}"),
        }
    }

    /// The end offset of the last acknowledged batch.
    pub(crate) fn end(&self) -> i64 {
        let ends = self.batches.values().filter_map(|(batch, offset)| Some((*offset)? + batch.records));
        ends.max().unwrap_or(0)
    }

    /// Checks a log against the journal, then adopts the log's content.
    pub(crate) fn check(&mut self, log: &Log) -> Checked {
        let mut found = BTreeMap::new();
        let mut next = None;
        let follows =
            |next: Option<i64>, at| next.is_none_or(|next| next == at) || self.truncations.contains(&at);
        for bytes in batches_from(log, log.log_start_offset().0) {
            let frame = BatchFrame::new(&bytes).expect("a batch that was read");
            let (base, id) = (frame.base_offset().0, frame.base_timestamp() - NOW);
            let Some((batch, offset)) = self.batches.get(&id) else {
                return violation(Violation::Unknown, format!("unannounced batch {id} at {base}"));
            };
            // The log assigns the offset and the leader epoch.
            if bytes[16..] != batch.spec().encode()[16..] {
                return violation(Violation::Changed, format!("{batch:?} at {base} has other bytes"));
            }
            if offset.is_some_and(|offset| offset != base) || found.contains_key(&id) {
                return violation(Violation::WrongOffset, format!("{batch:?} of {offset:?} is at {base}"));
            }
            if !follows(next, base) {
                return violation(Violation::Gap, format!("{base} follows {next:?}"));
            }
            next = Some(base + batch.records);
            found.insert(id, (*batch, Some(base)));
        }
        for (id, (batch, offset)) in &self.batches {
            let Some(offset) = offset else { continue };
            let last = offset + batch.records - 1;
            let may_be_gone = last < self.deleted || self.truncating.is_some_and(|at| last >= at);
            if !may_be_gone && !found.contains_key(id) {
                return violation(Violation::Lost, format!("{batch:?} at {offset}"));
            }
        }
        let (start, end) = (log.log_start_offset().0, log.log_end_offset().0);
        let required = self.durable.max(self.end()).min(self.truncating.unwrap_or(i64::MAX) - RECORDS_MAX);
        if end < required {
            return violation(Violation::Lost, format!("ends at {end}, expected at least {required}"));
        }
        if start > self.deleted || !follows(next, end) {
            return violation(Violation::Gap, format!("{start} to {end}, the last batch up to {next:?}"));
        }
        (self.batches, self.truncating, self.durable) = (found, None, self.durable.min(end));
        self.check_producers(log)
    }

    /// Checks producers and aborted transactions against a log that is rebuilt from the `.log` files alone.
    fn check_producers(&self, log: &Log) -> Checked {
        let (memory, bare) = (MemoryStorage::new(), Path::new("/bare/t-0"));
        let is_log = |(name, _): &(PathBuf, Vec<u8>)| name.extension().is_some_and(|kind| kind == "log");
        files(&log.directory())
            .into_iter()
            .filter(is_log)
            .for_each(|(n, bytes)| memory.write(bare.join(n), bytes));
        let state = LogState { log_start_offset: Some(log.log_start_offset()), ..harness::state(false) };
        let partition = log.topic_partition().clone();
        let (reference, _) =
            Log::open(Arc::new(memory), bare, partition, log.config(), &state).map_err(open_failed)?;
        let known = |log: &Log| {
            let view = log.view();
            let aborted = view.segments().iter().flat_map(|s| s.aborted_transactions().expect("an index"));
            let aborted: Vec<_> = aborted.collect();
            let open: Vec<_> = log.producer_state().ongoing_transactions().collect();
            (producers(log), open, aborted)
        };
        let (found, expected) = (known(log), known(&reference));
        let newest = |entry: &ProducerEntry| (entry.producer_id, entry.producer_epoch, entry.last_timestamp);
        let is_same = if self.deleted == 0 {
            found == expected
        } else {
            // Snapshots also cover deleted batches.
            expected.0.iter().all(|entry| found.0.iter().any(|found| newest(found) == newest(entry)))
        };
        if is_same {
            Ok(())
        } else {
            violation(Violation::Producers, format!("{found:?} instead of {expected:?}"))
        }
    }
}

/// Every file below a directory.
pub(crate) fn files(dir: &Path) -> Files {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).expect("a directory") {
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

pub(crate) fn put(dir: &Path, files: &Files) {
    for (name, bytes) in files {
        let path = dir.join(name);
        fs::create_dir_all(path.parent().expect("a directory")).expect("a directory");
        fs::write(path, bytes).expect("written");
    }
}

pub(crate) type Files = BTreeMap<PathBuf, Vec<u8>>;
