//! Builds a partition's model from the events that the child reported before it was killed.

use std::collections::BTreeMap;

use redrive::batch::BatchFrame;
use redrive::log::Log;
use redrive_tests::harness::log::NOW;
use redrive_tests::logs::BatchSpec;
use redrive_tests::models::partition::{Batch, Invariant, Partition, Pending, Survival, Violation, violated};
use redrive_tests::workload::{check_producers, found};

use super::child::Announced;

/// One line of the child's report about a partition.
enum Event<'a> {
    /// The child is about to append this batch.
    Announced(Announced),
    /// An append has returned. Its batches start at consecutive offsets.
    Appended { first_offset: i64, ids: &'a [i64] },
    /// A ticket has promised that the records below `end` survive.
    Promised { end: i64 },
    /// The child is about to raise the log start offset.
    Deleting { start: i64 },
    /// The child is about to truncate the log.
    Truncating { at: i64 },
    /// That truncation has returned.
    Truncated { at: i64 },
}

impl<'a> Event<'a> {
    fn parse(partition: usize, word: &str, numbers: &'a [i64]) -> Self {
        match (word, numbers) {
            ("will", &[id, producer_id, sequence]) => {
                Self::Announced(Announced { partition, id, producer_id, sequence })
            }
            ("did", [_bytes, first_offset, ids @ ..]) => Self::Appended { first_offset: *first_offset, ids },
            ("done", &[end]) => Self::Promised { end },
            ("deletes", &[start]) => Self::Deleting { start },
            ("truncating", &[at]) => Self::Truncating { at },
            ("truncated", &[at]) => Self::Truncated { at },
            _ => panic!("unknown event: {word} {numbers:?}"),
        }
    }
}

/// The reported events of one partition. Several threads append, so they report in any order.
///
/// A batch is first in flight, then placed once its offset is known, and finally added to the model in offset order.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    pub(crate) model: Partition,
    /// The batches that were announced and not acknowledged, by id.
    pub(crate) in_flight: BTreeMap<i64, BatchSpec>,
    /// The batches whose offsets are known but which the model does not have yet, by offset.
    placed: BTreeMap<i64, BatchSpec>,
}

impl History {
    /// Applies a line of the child, which consists of `word`, `partition` and `numbers`.
    pub(crate) fn record(&mut self, partition: usize, word: &str, numbers: &[i64]) -> Result<(), Violation> {
        match Event::parse(partition, word, numbers) {
            Event::Announced(batch) => {
                let earlier = self.in_flight.insert(batch.id, batch.spec());
                assert!(earlier.is_none(), "{batch:?} was announced twice");
            }
            Event::Appended { first_offset, ids } => {
                for (id, offset) in ids.iter().zip(first_offset..) {
                    let spec = self.in_flight.remove(id).expect("announced");
                    self.place(offset, spec)?;
                }
            }
            Event::Promised { end } => self.model.promised = self.model.promised.max(end),
            Event::Deleting { start } => self.model.raise_start(start),
            Event::Truncating { at } => {
                // No append runs during a truncation, so every earlier batch is placed, and no gap is allowed.
                self.append_placed(0)?;
                self.model.pending = Pending::Truncate(at);
            }
            Event::Truncated { at } => {
                self.model.truncate(at);
                self.model.pending = Pending::Nothing;
            }
        }
        Ok(())
    }

    fn place(&mut self, offset: i64, spec: BatchSpec) -> Result<(), Violation> {
        match self.placed.insert(offset, spec) {
            Some(_) => violated(Invariant::InPlace, format!("two batches are at {offset}")),
            None => Ok(()),
        }
    }

    /// Adds the placed batches to the model. Up to `log_start`, retention may have deleted batches in flight.
    fn append_placed(&mut self, log_start: i64) -> Result<(), Violation> {
        for (base_offset, spec) in std::mem::take(&mut self.placed) {
            let end = self.model.end;
            if base_offset < end {
                return violated(
                    Invariant::InPlace,
                    format!("a batch at {base_offset} follows one up to {end}"),
                );
            }
            if base_offset > end.max(log_start) {
                return violated(Invariant::NoGap, format!("{base_offset} follows {end}"));
            }

            self.model.append(Batch::new(BatchSpec { base_offset, ..spec }));
        }
        Ok(())
    }

    /// Checks a log against the events, then adopts its content. The batches that stay in flight were not written.
    pub(crate) fn check(&mut self, log: &Log) -> Result<(), Violation> {
        let found = found(log)?;

        // The kill may have come between an append and its report. A batch's timestamp gives its id.
        for bytes in &found.batches {
            let frame = BatchFrame::new(bytes).expect("a batch that was read");
            let id = frame.base_timestamp() - NOW;
            if let Some(spec) = self.in_flight.remove(&id) {
                self.place(frame.base_offset().0, spec)?;
            }
        }

        self.append_placed(found.first_segment)?;
        // Retention may also have deleted the last batch in flight.
        self.model.end = self.model.end.max(found.first_segment.min(self.model.deleted));

        self.model.check(&found, Survival::All)?;
        check_producers(log, &self.model)
    }
}
