//! The sweep of a normal compaction pass, which decides by key which records to keep.
//!
//! The key scan has put the keys of the dirty range into the key map, and has set the [`RecordFlags`] of its records.
//! The sweep gives the records of the clean part flags too, by looking up their keys. From the flags, it makes a
//! [`Plan`] for each [part](super::parts), and then writes what the plan retains.

use std::sync::Arc;

use super::dirty::Dirty;
use super::filter::{ALL_FINAL, BatchFlags, BatchVerdict, Rules};
use super::key_map::KeyMap;
use super::parts::{PartReader, bounded_end};
use super::plan::{Plan, Planner, Step};
use super::record_flags::RecordFlags;
use super::records::{Decompressed, Outcome, RecordReader};
use super::scanner::{Scanned, Scanner};
use super::sweep::{Liveness, SegmentSweep};
use super::transactions::{BatchRole, CleanedTransactions};
use super::{CleaningRange, CleaningReport, Pace};
use crate::format::error::Error;
use crate::log::producer_state::AbortedTransaction;
use crate::log::segment::Frame;
use crate::log::segment::segment::Segment;
use crate::log::{LogConfig, LogView};
use crate::sys::hash::IdHasher;

/// Decides which records are live from the keys of the dirty range.
pub(super) struct ByKeys<'a> {
    view: &'a LogView,
    range: CleaningRange,
    dirty: &'a Dirty,
    hasher: &'a IdHasher,
    map: &'a KeyMap,
    transactions: CleanedTransactions,
    /// Tombstones of magic 0 and 1 are kept if their segment was modified after this Unix time in ms.
    legacy_tombstones_from_ms: i64,
    are_flags_checked: bool,
}

impl<'a> ByKeys<'a> {
    pub(super) fn new(
        view: &'a LogView,
        range: CleaningRange,
        dirty: &'a Dirty,
        config: &LogConfig,
        (hasher, map): (&'a IdHasher, &'a KeyMap),
    ) -> Result<Self, Error> {
        Ok(Self {
            view,
            range,
            dirty,
            hasher,
            map,
            transactions: CleanedTransactions::default(),
            legacy_tombstones_from_ms: legacy_tombstones_from_ms(view.segments(), range, config)?,
            are_flags_checked: false,
        })
    }
}

impl Liveness for ByKeys<'_> {
    fn deleted(&mut self) {
        // Retention has deleted the group during its sweep, which may therefore have missed markers. Forget all
        // transactions. The next segment adds those that are still open.
        self.transactions = CleanedTransactions::default();
    }

    fn sweep(
        &mut self,
        sweep: &mut SegmentSweep<'_, '_, '_>,
        rules: &Rules<'_>,
        parts: &mut PartReader,
        report: &mut CleaningReport,
        pace: &mut Pace<'_>,
    ) -> Result<(), Error> {
        let Self { dirty, hasher, map, .. } = *self;
        let segment = sweep.segment;
        let size = sweep.bytes.len() as u64;
        let dirty_parts = dirty.parts_of(segment.base_offset());
        if dirty_parts.last().is_some_and(|last| last.bytes.end != size) {
            // The segment was truncated after the key scan.
            return Err(Error::Cancelled);
        }

        self.transactions.add_aborted(aborted_in(self.view, self.range, segment)?);
        let keeps_legacy_tombstones = segment.modified_ms()? > self.legacy_tombstones_from_ms;
        let planner = Planner { segment, rules, keeps_legacy_tombstones };
        let mut walk = segment.walk_at(sweep.bytes, 0);
        let mut writer = PlanWriter { sweep, rules, transactions: &mut self.transactions, report, pace };

        // The clean part. The scanner stops after each compressed batch, so a rewrite finds it decompressed,
        // unless it has magic 0 or 1.
        let clean_end = dirty_parts.first().map_or(size, |first| first.bytes.start);
        let clean_ends = parts.split(segment, 0..clean_end)?;
        let scanner = Scanner { segment, hasher };
        parts.read_in_order(
            &mut walk,
            &clean_ends,
            |reader, walk, end| {
                let start = walk.position();
                let end = bounded_end(walk, end);
                let mut plan = Plan::default();
                let mut scanned = Scanned::with_space_for(end.saturating_sub(start));
                let mut flags = RecordFlags::default();
                while walk.position() < end && !plan.is_full() {
                    let mut unplanned = walk.clone();
                    scanned.records.clear();
                    scanned.in_transactions.clear();
                    scanner.scan(reader, walk, end, &mut scanned)?;

                    flags.clear();
                    flags.extend(&scanned.records);
                    map.look_up_all(&scanned.records, &mut flags);
                    if reader.checked.is_some() && !map.supersedes_all_dead(&scanned.records, &flags) {
                        return Err(reader.differs("a clean record is flagged as dead, but has no successor"));
                    }
                    let records = BatchFlags { flags: &flags, numbers: 0..0, mapped_end: ALL_FINAL };
                    planner.plan(
                        reader,
                        &mut unplanned,
                        walk.position(),
                        records,
                        Decompressed::Yes,
                        &mut plan,
                    )?;
                }
                Ok((plan, walk.position() - start))
            },
            |reader, (plan, bytes_read)| {
                writer.pace.spend(bytes_read)?;
                writer.write(reader, &plan)
            },
        )?;
        planner.check_position(&walk, clean_end)?;

        // The dirty part, of which only the headers and the retained batches are read.
        let dirty_ends: Vec<u64> = dirty_parts.iter().map(|part| part.bytes.end).collect();
        parts.read_in_order(
            &mut walk,
            &dirty_ends,
            |reader, walk, end| {
                let part = &dirty_parts[dirty_ends.partition_point(|other| *other < end)];
                assert_eq!(walk.position(), part.bytes.start, "the sweep finds the batches of the key scan");
                let numbers = part.first_number..part.first_number;
                let records = BatchFlags { flags: &dirty.flags, numbers, mapped_end: dirty.mapped_end };
                let mut plan = Plan::default();
                planner.plan(reader, walk, end, records, Decompressed::No, &mut plan)?;
                Ok(plan)
            },
            |reader, plan| writer.write(reader, &plan),
        )
    }

    fn contradiction(&mut self) -> Option<String> {
        let were_checked = std::mem::replace(&mut self.are_flags_checked, true);
        if were_checked { None } else { self.dirty.contradiction(self.map) }
    }
}

/// Carries out the plans of one segment, in order.
struct PlanWriter<'a, 's, 'o, 'l, 'p> {
    sweep: &'a mut SegmentSweep<'s, 'o, 'l>,
    rules: &'a Rules<'a>,
    transactions: &'a mut CleanedTransactions,
    report: &'a mut CleaningReport,
    pace: &'a mut Pace<'p>,
}

impl PlanWriter<'_, '_, '_, '_, '_> {
    fn write(&mut self, reader: &mut RecordReader, plan: &Plan<'_>) -> Result<(), Error> {
        self.report.records_before += plan.records as u64;
        for step in &plan.steps {
            let retained = match self.write_by_role(reader, step)? {
                Some(retained) => retained,
                None => {
                    self.sweep.write(step.old.clone(), &step.outcome, &plan.rewritten, self.pace)?;
                    step.retained
                }
            };
            self.report.records_after += retained as u64;
        }
        Ok(())
    }

    /// Decides about a marker or an aborted batch, which a plan cannot, and returns the number of records retained.
    /// Returns `None` if the step stands.
    fn write_by_role(&mut self, reader: &mut RecordReader, step: &Step<'_>) -> Result<Option<usize>, Error> {
        let Some(batch) = &step.in_transaction else { return Ok(None) };
        let Frame::Batch(frame) = &batch.frame else { return Ok(None) };
        let role = batch.role(self.transactions)?;
        if role == BatchRole::Data {
            if matches!(step.outcome, Outcome::Drop) && self.rules.drops_markers {
                self.transactions.discount(frame);
            }
            return Ok(None);
        }

        // The rules read no flags for these roles.
        let numbers = 0..frame.records_count() as usize;
        let records = BatchFlags { flags: &RecordFlags::default(), numbers, mapped_end: ALL_FINAL };
        let verdict = self.rules.decide(frame, role, &records);
        if let (BatchVerdict::Keep, BatchRole::Marker(Some(aborted))) = (verdict, role) {
            self.sweep.output.add_aborted(aborted);
        }
        if verdict == BatchVerdict::Drop && self.rules.drops_markers {
            self.transactions.discount(frame);
        }
        let filter = (reader, self.rules.config);
        self.sweep.apply(verdict, batch, |_| true, Decompressed::No, filter, self.pace).map(Some)
    }
}

/// Returns the time that decides when tombstones of magic 0 and 1 expire, since those formats have no delete horizon.
/// Such a tombstone is kept if its segment was modified after this time.
fn legacy_tombstones_from_ms(
    segments: &[Arc<Segment>],
    range: CleaningRange,
    config: &LogConfig,
) -> Result<i64, Error> {
    // As in Kafka, the time is measured from the last segment that starts below the dirty range.
    let clean_count = segments.partition_point(|segment| segment.base_offset() < range.first_dirty_offset);
    match clean_count.checked_sub(1) {
        Some(last) => Ok(segments[last].modified_ms()?.saturating_sub(config.delete_retention_ms)),
        None => Ok(0),
    }
}

/// The aborted transactions with data or a marker in a segment.
fn aborted_in(
    view: &LogView,
    range: CleaningRange,
    segment: &Segment,
) -> Result<Vec<AbortedTransaction>, Error> {
    let segments = view.segments();
    let later = segments.partition_point(|other| other.base_offset() <= segment.base_offset());
    let next = segments.get(later).map_or(range.first_uncleanable_offset, |next| next.base_offset());
    view.aborted_between(segment.base_offset(), next)
}
