//! Applies operations to a log and to its model, and compares the answers.

use std::collections::BTreeMap;

use redrive::Error;
use redrive::log::{AppendError, Log};
use redrive::producer_state::ProducerRejection;

use super::checks::{check_stays_ended, found};
use super::generator::{Generator, Shape, Weights};
use super::operation::{Kind, Operation, Outcome};
use crate::models::partition::{Batch, Invariant, Partition, Pending, Survival, Violation, violated};

/// Why an operation did not succeed.
#[derive(Debug)]
pub enum Stopped {
    /// The log returned a storage error. The operation stays pending in the model.
    Failed(Error),
    /// The log differs from the model.
    Violated(Violation),
}

impl From<Violation> for Stopped {
    fn from(violation: Violation) -> Self {
        Self::Violated(violation)
    }
}

impl From<Error> for Stopped {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// How often each kind of operation was drawn.
#[derive(Clone, Debug, Default)]
pub struct Counts(BTreeMap<Kind, u64>);

impl Counts {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        for (kind, count) in &other.0 {
            *self.0.entry(*kind).or_default() += count;
        }
    }

    /// Guards against a workload that never draws some of its operations.
    #[track_caller]
    pub fn assert_at_least(&self, floor: u64, weights: &Weights) {
        for (kind, _) in weights {
            assert!(self.0.get(kind).is_some_and(|count| *count >= floor), "{kind:?} is too rare: {self:?}");
        }
    }
}

/// A generator and the model of the log that it drives.
#[derive(Clone, Debug)]
pub struct Workload {
    /// The source of the operations.
    pub generator: Generator,
    /// What the log must contain.
    pub model: Partition,
    /// The operations that were drawn.
    pub counts: Counts,
    /// Whether the jobs of the log's owner may sync it and delete its segments during an operation.
    pub has_background_jobs: bool,
}

/// The state of a log before an operation.
#[derive(Clone, Copy)]
struct Before {
    segments: usize,
    durable_offset: i64,
}

impl Workload {
    /// A workload for an empty log.
    pub fn new(seed: u64, shape: Shape) -> Self {
        Self {
            generator: Generator::new(seed, shape),
            model: Partition::default(),
            counts: Counts::default(),
            has_background_jobs: false,
        }
    }

    /// Draws an operation of one kind, if the log allows it.
    pub fn draw_kind(&mut self, log: &Log, kind: Kind) -> Option<Operation> {
        let operation = self.generator.operation(kind, &self.model, log)?;
        *self.counts.0.entry(kind).or_default() += 1;
        Some(operation)
    }

    /// Draws an operation that the log allows.
    pub fn draw(&mut self, log: &Log, weights: &Weights) -> Operation {
        loop {
            let kind = self.generator.kind(weights);
            if let Some(operation) = self.draw_kind(log, kind) {
                return operation;
            }
        }
    }

    /// Like [`try_run`](Self::try_run), where no fault is injected.
    #[track_caller]
    pub fn run(&mut self, log: &Log, operation: &Operation) -> Outcome {
        self.try_run(log, operation).unwrap_or_else(|stopped| panic!("{operation:?}: {stopped:?}"))
    }

    /// Draws and runs so many operations.
    #[track_caller]
    pub fn run_some(&mut self, log: &Log, weights: &Weights, count: usize) {
        for _ in 0..count {
            let operation = self.draw(log, weights);
            self.run(log, &operation);
        }
    }

    /// Ends every transaction, replicates the log and rolls it.
    #[track_caller]
    pub fn settle(&mut self, log: &Log) {
        for marker in self.generator.closing_markers(&self.model) {
            self.run(log, &Operation::Follow(vec![marker]));
        }
        self.run(log, &Operation::RaiseHighWatermark(self.model.end));
        self.run(log, &Operation::Roll);
    }

    /// Performs an operation, checks its outcome, and applies it to the model.
    ///
    /// # Errors
    /// [`Stopped`]
    pub fn try_run(&mut self, log: &Log, operation: &Operation) -> Result<Outcome, Stopped> {
        self.model.pending = self.pending(operation);
        let before = Before { segments: log.segments_count(), durable_offset: log.durable_offset().0 };
        let outcome = match (operation.perform(log, self.generator.now_ms), operation) {
            (Ok(outcome), _) => outcome,
            (Err(AppendError::Log(error)), _) => return Err(Stopped::Failed(error)),
            (
                Err(AppendError::Producer(ProducerRejection::InvalidProducerEpoch { .. })),
                Operation::Fenced(_),
            ) => {
                return Ok(Outcome::Done);
            }
            (Err(error), _) => violated(Invariant::Answers, format!("{operation:?} was refused: {error}"))?,
        };

        if !self.is_expected(log, operation, &outcome, before) {
            let what = format!("{operation:?} gave {outcome:?} and left {:?}", log.offsets());
            violated::<()>(Invariant::Answers, what)?;
        }

        self.apply(log, operation, &outcome)?;
        self.model.pending = Pending::Nothing;
        Ok(outcome)
    }

    /// What the operation may leave behind if it fails halfway.
    pub fn pending(&self, operation: &Operation) -> Pending {
        match *operation {
            Operation::Lead(ref batch) => Pending::Append(vec![batch.clone()]),
            Operation::Follow(ref batches) | Operation::Coordinate(ref batches) => {
                Pending::Append(batches.clone())
            }
            Operation::Truncate(offset) if self.may_restart_at(offset) => Pending::Reset(offset),
            Operation::Truncate(offset) => Pending::Truncate(offset),
            Operation::Reset(offset) => Pending::Reset(offset),
            Operation::Delete { start, .. } => Pending::Delete(start),
            Operation::Compact { range, .. } => Pending::Compact(range.first_uncleanable_offset.0),
            _ => Pending::Nothing,
        }
    }

    /// Whether a truncation removes the batch that holds the log start. Depending on its segments, the log then restarts.
    fn may_restart_at(&self, offset: i64) -> bool {
        offset < self.model.end && self.model.data_end_below(offset) < self.model.start
    }

    /// The high watermark after it was set to `offset`. In the synced modes, only durable batches are visible.
    fn clamped(&self, log: &Log, offset: i64) -> i64 {
        let end = if log.durability().is_synced() { log.durable_offset().0 } else { self.model.end };
        offset.min(end).min(self.model.end)
    }

    /// Compares an outcome with the model, which does not have the operation yet.
    fn is_expected(&self, log: &Log, operation: &Operation, outcome: &Outcome, before: Before) -> bool {
        let model = &self.model;
        let is_stored_as = |batches: &[Batch], is_duplicate: bool| {
            let Outcome::Appended(appended) = outcome else { return false };
            appended.is_duplicate == is_duplicate
                && appended.first_offset.0 == batches[0].base_offset
                && appended.last_offset.0 == batches[batches.len() - 1].last_offset()
        };
        match (operation, outcome) {
            (Operation::Lead(batch), _) => is_stored_as(std::slice::from_ref(batch), false),
            (Operation::Retry(batch), _) => is_stored_as(std::slice::from_ref(batch), true),
            (Operation::Follow(batches) | Operation::Coordinate(batches), _) => is_stored_as(batches, false),
            // The log should have refused the batch.
            (Operation::Fenced(_), _) => false,
            (Operation::Flush(offset), _) => log.recovery_point().0 >= model.end.min(*offset),
            (Operation::SetHighWatermark(offset), _) => {
                log.high_watermark().0 == self.clamped(log, model.start.max(*offset))
            }
            (Operation::RaiseHighWatermark(offset), _) => {
                let highest = self.clamped(log, *offset);
                // A job may have synced more records since the call.
                let lowest = if self.has_background_jobs && log.durability().is_synced() {
                    highest.min(before.durable_offset)
                } else {
                    highest
                };
                let expected = lowest.max(model.high_watermark)..=highest.max(model.high_watermark);
                expected.contains(&log.high_watermark().0)
            }
            (Operation::Truncate(offset), Outcome::Truncated(has_removed)) => {
                *has_removed == (*offset < model.end) && log.recovery_point().0 <= model.end.min(*offset)
            }
            (Operation::Delete { start, .. }, Outcome::Deleted { has_moved, segments: deleted }) => {
                let is_counted =
                    self.has_background_jobs || log.segments_count() + deleted == before.segments;
                *has_moved == (*start > model.start) && is_counted
            }
            _ => true,
        }
    }

    /// Applies an operation that has succeeded to the model and the generator.
    fn apply(&mut self, log: &Log, operation: &Operation, outcome: &Outcome) -> Result<(), Violation> {
        match *operation {
            Operation::Lead(ref batch) => self.model.append(batch.clone()),
            Operation::Follow(ref batches) | Operation::Coordinate(ref batches) => {
                batches.iter().for_each(|batch| self.model.append(batch.clone()));
            }
            Operation::NewEpoch { epoch, is_assigned } => {
                self.generator.leader_epoch = epoch;
                if is_assigned {
                    self.model.start_epoch(epoch, self.model.end);
                }
            }
            Operation::Flush(offset) => self.promise(offset),
            Operation::Sync => self.promise(self.model.end),
            // The outcome was checked.
            Operation::SetHighWatermark(_) | Operation::RaiseHighWatermark(_) => {
                self.model.high_watermark = log.high_watermark().0;
            }
            Operation::Truncate(offset) => self.truncate(log, offset)?,
            Operation::Reset(offset) => self.model = Partition::starting_at(offset),
            Operation::Delete { start, .. } => self.model.raise_start(start),
            Operation::AdvanceClock(step_ms) => self.generator.now_ms += step_ms,
            _ => {}
        }

        if let Outcome::Compacted(report) = outcome {
            self.model.check(&found(log)?, Survival::All)?;
            self.model.first_dirty = report.end_offset.0;
            // The cleaner syncs the log first.
            self.promise(self.model.end);
        }
        Ok(())
    }

    fn truncate(&mut self, log: &Log, offset: i64) -> Result<(), Violation> {
        let may_restart = self.may_restart_at(offset);
        let is_effective = offset < self.model.end;
        self.model.truncate(offset);

        let has_restarted = may_restart && log.size() == 0 && log.leader_epochs().entries().is_empty();
        if has_restarted {
            self.model.epochs.clear();
            self.model.high_watermark = log.high_watermark().0;
            self.model.deleted = self.model.deleted.max(offset);
        }

        if is_effective {
            // A truncation syncs the log.
            self.promise(offset);
        }
        check_stays_ended(log, &self.model)
    }

    /// The batches below `offset` now survive a power loss.
    fn promise(&mut self, offset: i64) {
        self.model.promised = self.model.promised.max(self.model.data_end_below(offset));
    }
}
