//! Follows a partition of `__consumer_offsets` in log order, to see each change of a committed offset.
//!
//! A load gives only the final state. This pass follows the same rule as the load: of a key's records, the one with the
//! highest log offset counts. A commit in a transaction counts only once that transaction is committed.

use hashbrown::HashMap;
use redrive::Error;
use redrive::batch::{BatchFrame, ControlRecord, Record};
use redrive::internals::inspect::IdHistory;
use redrive::log_dir::PinnedLog;
use redrive::offsets_log::{Key, OffsetCommit, OffsetKey};
use redrive::types::{Offset, ProducerId};

use crate::failure::Failure;
use crate::input::load::Loader;
use crate::input::view::{LoadView, PartitionView};
use crate::parallel::parallel_map;

type EncodedKey = Box<[u8]>;

/// The state of a key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    /// The consumer's offset, or `None` after a tombstone.
    pub(super) offset: Option<i64>,
    /// The offset of the key's record in the log.
    pub(super) log_offset: Offset,
    /// The offset at which the record took effect: its own, or that of the marker of its transaction.
    pub(super) applied_at: Offset,
}

/// A change of a key.
pub(super) struct Update<'a> {
    pub(super) key: OffsetKey<'a>,
    /// `None` if the log has no earlier record of the key.
    pub(super) before: Option<Position>,
    pub(super) after: Position,
}

/// The state of each key at the point that a pass has reached.
#[derive(Default)]
pub(super) struct Positions {
    committed: HashMap<EncodedKey, Position>,
    /// The commits of open transactions, in log order.
    pending: HashMap<ProducerId, Vec<(EncodedKey, Position)>>,
    /// A reused buffer for the key of the current record.
    encoded_key: Vec<u8>,
}

impl Positions {
    /// Applies the next record, if it is a marker or `is_tracked` accepts its key, and calls `visit` for each change
    /// that takes effect. Skips a record that cannot be decoded, because the load has already reported it.
    pub(super) fn apply(
        &mut self,
        batch: &BatchFrame<'_>,
        record: &Record<'_>,
        is_tracked: impl Fn(&OffsetKey<'_>) -> bool,
        mut visit: impl FnMut(Update<'_>),
    ) {
        if batch.is_control() {
            return self.end_transaction(batch.producer_id(), record, visit);
        }

        let Some(Ok(Key::Offset(key))) = record.key.map(Key::parse) else { return };
        self.encoded_key.clear();
        if !is_tracked(&key) {
            return;
        }
        // Record types 0 and 1 share their keys, and encoding gives both the same bytes.
        if key.encode(&mut self.encoded_key).is_err() {
            return;
        }
        let offset = match record.value.map(OffsetCommit::parse) {
            Some(Ok(commit)) => Some(commit.offset),
            Some(Err(_)) => return,
            // A tombstone.
            None => None,
        };
        let after = Position { offset, log_offset: record.offset, applied_at: record.offset };

        // As in Kafka 4.x, a commit with a producer id waits for its marker, and a tombstone never waits.
        if batch.producer_id().is_some() && offset.is_some() {
            self.pending.entry(batch.producer_id()).or_default().push((self.encoded_key[..].into(), after));
            return;
        }
        let before = match self.committed.get_mut(&self.encoded_key[..]) {
            Some(position) => Some(std::mem::replace(position, after)),
            None => self.committed.insert(self.encoded_key[..].into(), after),
        };
        visit(Update { key, before, after });
    }

    fn end_transaction(
        &mut self,
        producer: ProducerId,
        record: &Record<'_>,
        mut visit: impl FnMut(Update<'_>),
    ) {
        let Ok(ControlRecord { marker: Some(marker), .. }) = ControlRecord::parse(record) else { return };
        let Some(commits) = self.pending.remove(&producer) else { return };
        if !marker.committed {
            return;
        }

        // Newest first, so that a commit that the transaction itself replaced never takes effect.
        for (encoded_key, commit) in commits.into_iter().rev() {
            let before = self.committed.get(&encoded_key).copied();
            if before.is_some_and(|before| before.log_offset > commit.log_offset) {
                continue;
            }
            let after = Position { applied_at: record.offset, ..commit };
            if let Ok(Key::Offset(key)) = Key::parse(&encoded_key) {
                visit(Update { key, before, after });
            }
            self.committed.insert(encoded_key, after);
        }
    }
}

/// A pass over the records of one partition.
pub(super) trait Pass: Send {
    /// `follows_gap` says that compaction has removed the record before this one.
    fn add(&mut self, batch: &BatchFrame<'_>, record: &Record<'_>, follows_gap: bool);
}

/// A finished pass over one partition, and how far it got.
pub(super) struct Passed<P> {
    pub(super) partition: i32,
    pub(super) pass: P,
    /// The offset after the last record that was read.
    pub(super) end: Offset,
    /// The base offset of the last segment.
    pub(super) last_segment: Option<Offset>,
    /// Why the rest could not be read.
    pub(super) error: Option<String>,
}

/// Runs a pass over each replica that a load has read or refused.
pub(super) fn read_partitions<P: Pass>(
    loader: &Loader<'_>,
    view: &LoadView<'_>,
    new_pass: impl Fn() -> P + Sync,
) -> Result<Vec<Passed<P>>, Failure> {
    let logs = view.pin_logs(&loader.replay.directories()?);
    let partitions: Vec<_> = view.partitions.iter().zip(logs).collect();
    let threads = view.threads_holding(|stats| stats.map_bytes);
    let passed = parallel_map(&partitions, threads, |(partition, log)| {
        let last_segment = log.as_ref().and_then(|log| log.snapshot.segments.last());
        let mut passed = Passed {
            partition: partition.name.partition,
            pass: new_pass(),
            end: Offset(0),
            last_segment: last_segment.map(|segment| segment.base_offset),
            error: None,
        };
        passed.error = match log {
            Some(log) => passed.read(partition, log, loader).err().map(|error| error.to_string()),
            None => Some("its segments cannot be listed".to_owned()),
        };
        passed
    });
    if loader.cancel.is_cancelled() { Err(Failure::Interrupted) } else { Ok(passed) }
}

impl<P: Pass> Passed<P> {
    fn read(
        &mut self,
        partition: &PartitionView<'_>,
        log: &PinnedLog,
        loader: &Loader<'_>,
    ) -> Result<(), Error> {
        let tail = partition.result.ok().and_then(|stats| stats.tail.as_ref());
        let records = IdHistory::new(&*log.storage, &log.snapshot).until_tail(tail);
        records.limits(loader.limits.clone()).cancel(loader.cancel.clone()).each_record_of(
            |_| true,
            |batch, record, _, _| {
                let follows_gap = record.offset != self.end;
                self.pass.add(batch, record, follows_gap);
                self.end = record.offset.next();
                Ok(())
            },
        )
    }
}
