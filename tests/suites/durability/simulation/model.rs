//! Reference model of a partition: the appended batches, and the offsets up to which they are guaranteed.

use redrive::batch::BatchFrame;
use redrive::log::{Log, ReadUpTo};
use redrive::testing::Operation;

/// A property that must hold after recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Invariant {
    /// Acknowledged batches are present.
    Kept,
    /// No other batch is present, and the order is unchanged.
    NothingElse,
    /// The log opens and can be read.
    Opens,
    /// A second startup recovers and changes nothing.
    Idempotent,
    /// The producer state is that of the batches.
    Producers,
    /// Batches that a reader saw in a synced mode are present.
    Seen,
    /// Data reported as durable survives a power loss.
    Durable,
    /// An append that failed on a full disk is absent.
    FailedIsAbsent,
    /// After a failed write or sync, the log is readable and refuses appends.
    Poisoned,
    /// `Verify` finds nothing.
    Verified,
}

impl Invariant {
    pub(crate) const ALL: [Self; 10] = [
        Self::Kept,
        Self::NothingElse,
        Self::Opens,
        Self::Idempotent,
        Self::Producers,
        Self::Seen,
        Self::Durable,
        Self::FailedIsAbsent,
        Self::Poisoned,
        Self::Verified,
    ];
}

#[derive(Clone, Debug)]
pub(crate) struct Violation {
    pub(crate) invariant: Invariant,
    pub(crate) what: String,
    /// The storage operations before each crash, and since the last one.
    pub(crate) traces: Vec<Vec<Operation>>,
}

pub(crate) fn violated<T>(invariant: Invariant, what: impl Into<String>) -> Result<T, Violation> {
    Err(Violation { invariant, what: what.into(), traces: Vec::new() })
}

/// Identifies a batch.
#[derive(Clone, Debug)]
pub(crate) enum Fingerprint {
    /// Its bytes after the offset and the leader epoch, which the log fills in.
    Bytes(Vec<u8>),
    /// The value of its record, which no other one has.
    Value(Vec<u8>),
}

#[derive(Clone, Debug)]
pub(crate) struct Batch {
    pub(crate) base: i64,
    pub(crate) last: i64,
    pub(crate) fingerprint: Fingerprint,
}

impl Batch {
    /// Whether it is a marker. An abort marker can be in the log although its append failed, because the transaction
    /// index is written after it.
    pub(crate) fn is_marker(&self) -> bool {
        match &self.fingerprint {
            Fingerprint::Bytes(bytes) => BatchFrame::new(bytes).expect("a batch").is_control(),
            Fingerprint::Value(_) => false,
        }
    }

    fn is(&self, found: &[u8]) -> bool {
        let frame = BatchFrame::new(found).expect("a batch that was read");
        let is_same = match &self.fingerprint {
            Fingerprint::Bytes(bytes) => found[16..] == bytes[16..],
            // The header count follows the last record's value.
            Fingerprint::Value(value) => found[..found.len() - 1].ends_with(value),
        };
        is_same && (frame.base_offset().0, frame.last_offset().0) == (self.base, self.last)
    }
}

/// The operation that was in progress at the crash.
#[derive(Clone, Debug, Default)]
pub(crate) enum Pending {
    #[default]
    Nothing,
    /// Any prefix of these batches may be present.
    Append(Vec<Batch>),
    /// Batches from this offset on may be gone, the last ones first.
    Truncate(i64),
    /// All batches may be gone, the last ones first, and the log may end here.
    Reset(i64),
    /// Batches below this offset may be deleted.
    Delete(i64),
}

/// One partition.
#[derive(Clone, Debug, Default)]
pub(crate) struct Model {
    pub(crate) batches: Vec<Batch>,
    pub(crate) end: i64,
    /// The end offset if there is no batch.
    floor: i64,
    /// Batches below this offset were deleted, but may reappear after a power loss.
    pub(crate) deleted: i64,
    /// The offset below which the mode guarantees that batches survive a power loss.
    pub(crate) promised: i64,
    /// The offset up to which a reader saw batches in a synced mode.
    pub(crate) seen: i64,
    /// The durable offset that the log reported.
    pub(crate) durable: i64,
    pub(crate) pending: Pending,
}

/// How the process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    PowerLoss,
    Kill,
    /// The same process reopens the log, as after a failed write.
    Reopen,
}

/// The bytes of a batch that was read.
pub(crate) type Found = Vec<u8>;

/// Every batch that can be read.
pub(crate) fn read_all(log: &Log) -> Result<Vec<Found>, Violation> {
    let (mut at, mut found) = (log.log_start_offset(), Vec::new());
    loop {
        let read = match log.read(at, 1 << 20, ReadUpTo::LogEnd, true) {
            Ok(read) => read,
            Err(error) => return violated(Invariant::Opens, format!("a read from {at}: {error}")),
        };
        if read.bytes.is_empty() {
            return Ok(found);
        }
        let mut rest = &read.bytes[..];
        while !rest.is_empty() {
            let parsed = BatchFrame::parse(rest).ok().filter(|(frame, _)| frame.verify().is_ok());
            let Some((frame, after)) = parsed else {
                return violated(Invariant::NothingElse, format!("no batch after {at}"));
            };
            found.push(frame.bytes().to_vec());
            (at, rest) = (frame.last_offset().next(), after);
        }
    }
}

impl Model {
    pub(crate) fn append(&mut self, batches: Vec<Batch>) {
        self.end = batches.last().map_or(self.end, |last| last.last + 1);
        self.batches.extend(batches);
        self.pending = Pending::Nothing;
    }

    pub(crate) fn truncate(&mut self, offset: i64) {
        self.batches.retain(|batch| batch.last < offset);
        self.end = self.end.min(offset);
        let end = self.data_end();
        self.promised = self.promised.min(end);
        self.seen = self.seen.min(end);
        self.durable = self.durable.min(end);
        self.pending = Pending::Nothing;
    }

    pub(crate) fn reset(&mut self, offset: i64) {
        self.batches.clear();
        (self.end, self.floor, self.deleted) = (offset, offset, offset);
        (self.promised, self.seen, self.durable) = (offset, offset, offset);
        self.pending = Pending::Nothing;
    }

    /// The end of the last batch. After a truncation inside a batch, the log ends above it until it is reopened.
    pub(crate) fn data_end(&self) -> i64 {
        self.batches.last().map_or(self.floor, |batch| batch.last + 1).min(self.end)
    }

    /// The end of the last batch below an offset.
    pub(crate) fn data_end_below(&self, offset: i64) -> i64 {
        let last = self.batches.iter().rev().find(|batch| batch.last < offset);
        last.map_or(self.floor.min(offset), |batch| batch.last + 1)
    }

    /// The offsets that the log must reach, ignoring the pending operation.
    fn required(&self, ending: Ending) -> [(i64, Invariant); 3] {
        match ending {
            Ending::PowerLoss => [
                (self.promised, Invariant::Kept),
                (self.seen, Invariant::Seen),
                (self.durable, Invariant::Durable),
            ],
            // The page cache still has every write.
            Ending::Kill | Ending::Reopen => [(self.data_end(), Invariant::Kept); 3],
        }
    }

    /// Checks the log against the model, then adopts the log's content.
    pub(crate) fn check(&mut self, log: &Log, ending: Ending) -> Result<(), Violation> {
        let found = read_all(log)?;
        let end = log.log_end_offset().0;
        let (mut known, mut deleted) = (self.batches.clone(), self.deleted);
        let mut max_end = self.end;
        // The pending operation may have removed batches from this offset on.
        let mut unsafe_from = i64::MAX;
        match &self.pending {
            Pending::Nothing => {}
            Pending::Append(batches) => {
                known.extend(batches.iter().cloned());
                max_end = batches.last().map_or(max_end, |last| last.last + 1);
            }
            Pending::Truncate(offset) => {
                // The batch that contains the offset is removed whole.
                let holds = known.iter().find(|batch| batch.last >= *offset);
                unsafe_from = holds.map_or(*offset, |batch| batch.base.min(*offset));
            }
            Pending::Reset(offset) => {
                unsafe_from = i64::MIN;
                max_end = max_end.max(*offset);
            }
            Pending::Delete(offset) => deleted = deleted.max(*offset),
        }
        for (required, invariant) in self.required(ending) {
            let required = required.min(unsafe_from);
            if end < required {
                return violated(
                    invariant,
                    format!("{}: the log ends at {end}, expected at least {required}", log.topic_partition()),
                );
            }
        }
        if end > max_end {
            return violated(Invariant::NothingElse, format!("the log ends at {end}, above {max_end}"));
        }
        // The batches must be unchanged, in order and without gaps.
        let frames: Vec<(i64, i64)> = found
            .iter()
            .map(|bytes| BatchFrame::new(bytes).expect("a batch that was read"))
            .map(|frame| (frame.base_offset().0, frame.last_offset().0))
            .collect();
        let first_needed = known.iter().position(|batch| batch.last >= deleted).unwrap_or(known.len());
        let first_found = match frames.first() {
            Some((base, _)) => known.iter().position(|batch| batch.base == *base),
            None => Some(known.partition_point(|batch| batch.last < end)),
        };
        let Some(first_found) = first_found else {
            return violated(Invariant::NothingElse, format!("a batch at {:?}", frames[0]));
        };
        let start = log.log_start_offset().0;
        // Without a sync, a segment may survive while the tail of the previous one is lost.
        let may_skip = ending == Ending::PowerLoss && !log.durability().is_synced();
        let is_reset = unsafe_from == i64::MIN;
        if !is_reset && (first_found > first_needed && !may_skip || start > deleted) {
            let what = format!(
                "{}: begins at {start} with {:?} and ends at {end}, but only deleted below {deleted}",
                log.topic_partition(),
                frames.first()
            );
            return violated(Invariant::Kept, what);
        }
        let required = self.promised.max(self.durable);
        for (number, bytes) in found.iter().enumerate() {
            let at = first_found + number;
            let may_lack = |batch: &Batch| may_skip && batch.last >= required;
            while known.get(at).is_some_and(|batch| may_lack(batch) && !batch.is(bytes)) {
                known.remove(at);
            }
            if !known.get(at).is_some_and(|batch| batch.is(bytes)) {
                let what = format!("{:?} is not the batch that was appended there", frames[number]);
                return violated(Invariant::NothingElse, what);
            }
        }
        let last = frames.last().map_or(end, |(_, last)| last + 1);
        // A gap after the last batch is allowed only if a full truncation was interrupted.
        let next = known.get(first_found + found.len()).map_or(self.end, |next| next.base);
        if last != end && end != next && !is_reset && !may_skip {
            let what = format!("the last batch ends at {last}, the log at {end}");
            return violated(Invariant::Kept, what);
        }
        // Adopt the recovered state.
        known.truncate(first_found + found.len());
        self.batches = known.split_off(first_found);
        let deleted = if is_reset { deleted.max(start) } else { deleted };
        self.floor = self.floor.min(end);
        (self.end, self.deleted, self.pending) = (end, deleted, Pending::Nothing);
        (self.promised, self.seen) = (self.promised.min(end), self.seen.min(end));
        self.durable = self.durable.min(end);
        Ok(())
    }

    /// Records the log's durable offset and visible batches as guarantees.
    pub(crate) fn record_guarantees(&mut self, log: &Log) -> Result<(), Violation> {
        self.durable = self.durable.max(self.data_end_below(log.durable_offset().0));
        if log.durability().is_synced() {
            let found = read_all(log)?;
            let last = found.last().and_then(|bytes| BatchFrame::new(bytes).ok());
            self.seen = self.seen.max(last.map_or(0, |frame| frame.last_offset().0 + 1));
            self.seen = self.seen.max(self.data_end_below(log.high_watermark().0));
        }
        Ok(())
    }
}
