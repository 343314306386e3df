//! What a partition has to have: a slow, obvious list of what was appended, and of what was promised.

use redrive::batch::BatchFrame;
use redrive::io::Operation;
use redrive::log::{Log, ReadUpTo};

/// What a run found to be wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Invariant {
    /// What was acknowledged is there.
    Kept,
    /// Nothing else is there, in no other order.
    NothingElse,
    /// The log opens and can be read.
    Opens,
    /// A second start finds nothing to do, and changes nothing.
    Idempotent,
    /// The producer state is that of the batches.
    Producers,
    /// What a reader saw in a synced mode is there.
    Seen,
    /// Data reported as durable survives a power loss.
    Durable,
    /// An append that failed on a full device is not there.
    FailedIsAbsent,
    /// A log whose change or sync failed can be read and takes nothing more.
    Poisoned,
    /// The check of all files and of the rules between them finds nothing.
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
    /// The changes before each crash, and since the last one.
    pub(crate) lives: Vec<Vec<Operation>>,
}

pub(crate) fn violated<T>(invariant: Invariant, what: impl Into<String>) -> Result<T, Violation> {
    Err(Violation { invariant, what: what.into(), lives: Vec::new() })
}

/// How a batch is known again.
#[derive(Clone, Debug)]
pub(crate) enum Mark {
    /// Its bytes after the offset and the leader epoch, which the log fills in.
    Bytes(Vec<u8>),
    /// The value of its record, which no other one has.
    Value(Vec<u8>),
}

#[derive(Clone, Debug)]
pub(crate) struct Batch {
    pub(crate) base: i64,
    pub(crate) last: i64,
    pub(crate) mark: Mark,
}

impl Batch {
    /// Whether it is a marker. That of an aborted transaction is in the log even where its append failed, since the
    /// transaction index comes after it.
    pub(crate) fn is_marker(&self) -> bool {
        match &self.mark {
            Mark::Bytes(bytes) => BatchFrame::new(bytes).expect("a batch").is_control(),
            Mark::Value(_) => false,
        }
    }

    fn is(&self, found: &[u8]) -> bool {
        let frame = BatchFrame::new(found).expect("a batch that was read");
        let is_same = match &self.mark {
            Mark::Bytes(bytes) => found[16..] == bytes[16..],
            // The header count follows the last record's value.
            Mark::Value(value) => found[..found.len() - 1].ends_with(value),
        };
        is_same && (frame.base_offset().0, frame.last_offset().0) == (self.base, self.last)
    }
}

/// The change that was being made when the run ended.
#[derive(Clone, Debug, Default)]
pub(crate) enum Pending {
    #[default]
    Nothing,
    /// Its batches may be there, the first of them or none.
    Append(Vec<Batch>),
    /// Batches from this offset on may be gone, the last ones first.
    Truncate(i64),
    /// All batches may be gone, the last ones first, and the log may end here.
    Restart(i64),
    /// What lies below may be gone.
    Delete(i64),
}

/// One partition.
#[derive(Clone, Debug, Default)]
pub(crate) struct Model {
    pub(crate) batches: Vec<Batch>,
    pub(crate) end: i64,
    /// Where it ends at least, without a batch.
    floor: i64,
    /// What lies below may be there after the power went, or not.
    pub(crate) deleted: i64,
    /// Below it everything is acknowledged under the mode's promise for a power loss.
    pub(crate) promised: i64,
    /// Up to where a reader saw it in a synced mode.
    pub(crate) seen: i64,
    /// The durable offset that the log reported.
    pub(crate) durable: i64,
    pub(crate) pending: Pending,
}

/// What happened to the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    PowerLoss,
    Kill,
    /// None of that: the log is opened again by the same process, as after a failed change.
    Reopen,
}

/// A batch as it is found.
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
            let Some((frame, behind)) = parsed else {
                return violated(Invariant::NothingElse, format!("no batch behind {at}"));
            };
            found.push(frame.bytes().to_vec());
            (at, rest) = (frame.last_offset().next(), behind);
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

    pub(crate) fn restart(&mut self, offset: i64) {
        self.batches.clear();
        (self.end, self.floor, self.deleted) = (offset, offset, offset);
        (self.promised, self.seen, self.durable) = (offset, offset, offset);
        self.pending = Pending::Nothing;
    }

    /// Where the last batch ends. A log that was cut inside a batch ends above that until it is opened again.
    pub(crate) fn data_end(&self) -> i64 {
        self.batches.last().map_or(self.floor, |batch| batch.last + 1).min(self.end)
    }

    /// The same for what lies below an offset: what is promised there is its batches.
    pub(crate) fn data_end_below(&self, offset: i64) -> i64 {
        let last = self.batches.iter().rev().find(|batch| batch.last < offset);
        last.map_or(self.floor.min(offset), |batch| batch.last + 1)
    }

    /// Up to where everything must be there, were it not for the change that was being made.
    fn owed(&self, ending: Ending) -> [(i64, Invariant); 3] {
        match ending {
            Ending::PowerLoss => [
                (self.promised, Invariant::Kept),
                (self.seen, Invariant::Seen),
                (self.durable, Invariant::Durable),
            ],
            // What was written is in the page cache.
            Ending::Kill | Ending::Reopen => [(self.data_end(), Invariant::Kept); 3],
        }
    }

    /// Holds the log against this, and takes over what it has.
    pub(crate) fn check(&mut self, log: &Log, ending: Ending) -> Result<(), Violation> {
        let found = read_all(log)?;
        let end = log.log_end_offset().0;
        let (mut known, mut deleted) = (self.batches.clone(), self.deleted);
        let mut most = self.end;
        // Below this nothing may be missing, whatever was promised.
        let mut unsafe_from = i64::MAX;
        match &self.pending {
            Pending::Nothing => {}
            Pending::Append(batches) => {
                known.extend(batches.iter().cloned());
                most = batches.last().map_or(most, |last| last.last + 1);
            }
            Pending::Truncate(offset) => {
                // The batch that holds it goes as a whole.
                let holds = known.iter().find(|batch| batch.last >= *offset);
                unsafe_from = holds.map_or(*offset, |batch| batch.base.min(*offset));
            }
            Pending::Restart(offset) => {
                unsafe_from = i64::MIN;
                most = most.max(*offset);
            }
            Pending::Delete(offset) => deleted = deleted.max(*offset),
        }
        for (owed, invariant) in self.owed(ending) {
            let owed = owed.min(unsafe_from);
            if end < owed {
                return violated(
                    invariant,
                    format!("{}: the log ends at {end}, and is owed up to {owed}", log.topic_partition()),
                );
            }
        }
        if end > most {
            return violated(Invariant::NothingElse, format!("the log ends at {end}, above {most}"));
        }
        // In order and without a gap, each the one that it was.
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
        let is_anew = unsafe_from == i64::MIN;
        if !is_anew && (first_found > first_needed && !may_skip || start > deleted) {
            let what = format!(
                "{}: begins at {start} with {:?} and ends at {end}, deleted is only what lies below {deleted}",
                log.topic_partition(),
                frames.first()
            );
            return violated(Invariant::Kept, what);
        }
        let owed = self.promised.max(self.durable);
        for (number, bytes) in found.iter().enumerate() {
            let at = first_found + number;
            let may_lack = |batch: &Batch| may_skip && batch.last >= owed;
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
        if last != end && end != next && !is_anew && !may_skip {
            let what = format!("the last batch ends at {last}, the log at {end}");
            return violated(Invariant::Kept, what);
        }
        // From here on it is what it is.
        known.truncate(first_found + found.len());
        self.batches = known.split_off(first_found);
        let deleted = if is_anew { deleted.max(start) } else { deleted };
        self.floor = self.floor.min(end);
        (self.end, self.deleted, self.pending) = (end, deleted, Pending::Nothing);
        (self.promised, self.seen) = (self.promised.min(end), self.seen.min(end));
        self.durable = self.durable.min(end);
        Ok(())
    }

    /// What the log says of itself from now on is a promise.
    pub(crate) fn note(&mut self, log: &Log) -> Result<(), Violation> {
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
