//! One cleaning of one log (Kafka's Cleaner).

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use super::by_keys::ByKeys;
use super::by_positions::ByPositions;
use super::dirty::{Dirty, find_keys};
use super::filter::Rules;
use super::key_map::KeyMap;
use super::output::{Liveness, Output};
use super::records::Reader;
use super::sum::Sum;
use super::{CleanerConfig, CleaningRange, CleaningReport, LivePosition, Moved, Pace};
use crate::error::{Error, Reason};
use crate::log::{HeldLog, Log, LogConfig};
use crate::segment::Segment;
use crate::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::types::Offset;

#[cfg(test)]
mod tests;

/// Cleans one log at a time; the memory of its map is taken for each and given back.
#[derive(Debug)]
pub struct Cleaner {
    map: KeyMap,
    reader: Reader,
    checks_all: bool,
}

impl Cleaner {
    /// # Errors
    /// [`Error::Config`] for a map without room for a key: with it no cleaning would get on.
    pub fn new(config: &CleanerConfig) -> Result<Self, Error> {
        let map = KeyMap::new(config.dedupe_buffer_bytes, config.load_factor)?;
        Ok(Self { map, reader: Reader::default(), checks_all: config.checks_all })
    }

    /// Cleans a log. `pace` is told of bytes that were read or written, 1 MiB at a time or less; it may wait, or break the
    /// cleaning off. Appends and reads go on meanwhile; nothing else may clean the log.
    ///
    /// Segments are replaced in groups. Whatever breaks a cleaning off, each group is as it was or cleaned, and the first
    /// dirty offset stays what it was.
    ///
    /// Cost: all of the log up to the end of the new part is read once; after that headers, and what is written.
    /// Memory: the map, 2 bits for each record of the new part, some MiB.
    ///
    /// # Errors
    /// [`Error::Cancelled`] if `pace` broke it off, or the log was cut meanwhile, so also for a range that ends above the last
    /// stable offset or where no segment begins; [`Error::Corrupt`] for a batch that is damaged: it is not written again with
    /// a right checksum; [`Error::CleaningDiffers`]; [`Error::Io`]; [`Error::Unsupported`]
    pub fn clean(
        &mut self,
        log: &Log,
        range: CleaningRange,
        now_ms: i64,
        pace: &dyn Fn(u64) -> ControlFlow<()>,
    ) -> Result<CleaningReport, Error> {
        self.run(log, range, now_ms, pace, false)
    }

    /// Finds out what [`clean`](Self::clean) would do, and writes nothing. Cost: the same but for the writing.
    ///
    /// # Errors
    /// As there.
    pub fn plan(
        &mut self,
        log: &Log,
        range: CleaningRange,
        now_ms: i64,
        pace: &dyn Fn(u64) -> ControlFlow<()>,
    ) -> Result<CleaningReport, Error> {
        self.run(log, range, now_ms, pace, true)
    }

    /// Cleans a log of which somebody knows all live records, tombstones among them: those of `live`, by rising position, in
    /// the segments below `end`. Batches without one are not looked at, and segments without anything else are left alone:
    /// the cost follows what lives. The result is that of [`clean`](Self::clean) over the whole log.
    ///
    /// `moved` is told of every range that has another place, as soon as it has, also where an error follows.
    ///
    /// # Errors
    /// [`Error::Config`] for a log with producers: their last batches must stay, and the positions do not say where those
    /// lie; and for positions that do not rise or lead to no segment. [`Error::Changed`] for one that leads to no record; else as
    /// [`clean`](Self::clean).
    #[doc(hidden)]
    pub fn clean_known(
        &mut self,
        log: &Log,
        end: Offset,
        live: &[LivePosition],
        now_ms: i64,
        pace: &dyn Fn(u64) -> ControlFlow<()>,
        moved: &mut dyn FnMut(Moved),
    ) -> Result<CleaningReport, Error> {
        if !log.last_records().is_empty() {
            let reason = format!("{} has producers, and is cleaned by its keys only", log.topic_partition());
            return Err(Error::Config { reason });
        }
        let (held, config) = (log.snapshot(), log.config());
        let segments = held.segments();
        check_positions(log, segments, live)?;
        let count = segments.partition_point(|segment| segment.base_offset() < end);
        let count = count.min(segments.len().saturating_sub(1));
        self.reader.limits = log.limits();
        let known = ByPositions {
            live,
            reader: &mut self.reader,
            map: &self.map,
            moved,
            expected: Sum::default(),
            places: Vec::new(),
        };
        let mut round = Round {
            log,
            config: &config,
            high_watermark: held.offsets().high_watermark,
            live: known,
            is_plan: false,
            is_checked: true,
            report: CleaningReport { end_offset: end, segments: count, ..CleaningReport::default() },
        };
        let mut pace = Pace { ask: pace, spent: 0 };
        let range = CleaningRange { first_dirty_offset: Offset(0), first_uncleanable_offset: end };
        for group in groups(&segments[..count], range, &config)? {
            // The newer records may lie in any segment, also in the last one.
            round.clean_group(segments, group, now_ms, &mut pace)?;
        }
        Ok(round.finish())
    }

    fn run(
        &mut self,
        log: &Log,
        range: CleaningRange,
        now_ms: i64,
        pace: &dyn Fn(u64) -> ControlFlow<()>,
        is_plan: bool,
    ) -> Result<CleaningReport, Error> {
        let held = log.snapshot();
        let end = range.first_uncleanable_offset;
        let is_border = held.segments().iter().any(|segment| segment.base_offset() == end);
        if end > held.offsets().last_stable_offset || !is_border {
            // It was when the range was found out, before the log was cut: what lies there now may be cut as well.
            return Err(Error::Cancelled);
        }
        tracing::debug!(partition = %log.topic_partition(), ?range, "compaction started");
        self.reader.limits = log.limits();
        let task = Task { log, held: &held, range, now_ms, is_plan };
        let mut pace = Pace { ask: pace, spent: 0 };
        let dirty = self.find_keys(&task, &mut pace).and_then(|dirty| {
            // Older records must not go for newer ones that a power loss takes.
            if is_plan { Ok(dirty) } else { log.sync().map(|()| dirty) }
        });
        let cleaned = dirty.and_then(|dirty| self.sweep(&task, &dirty, &mut pace));
        self.map.release();
        cleaned
    }

    /// Looks at the new part; the map has its keys afterwards.
    fn find_keys(&mut self, task: &Task<'_>, pace: &mut Pace<'_>) -> Result<Dirty, Error> {
        self.map.clear(keys_max(task.held, task.range)).map_err(|source| Error::Io {
            operation: "take memory for the keys of",
            path: task.log.directory(),
            source,
        })?;
        find_keys(task.held, task.range, &mut self.map, &mut self.reader, pace)
    }

    fn sweep(
        &mut self,
        task: &Task<'_>,
        dirty: &Dirty,
        pace: &mut Pace<'_>,
    ) -> Result<CleaningReport, Error> {
        let Task { log, held, range, now_ms, is_plan } = *task;
        let config = log.config();
        let segments = held.segments();
        let count = segments.partition_point(|segment| segment.base_offset() < dirty.end_offset);
        let report = CleaningReport {
            end_offset: dirty.end_offset,
            keys: self.map.len(),
            segments: count,
            invalid_records: dirty.invalid_records,
            ..CleaningReport::default()
        };
        let mut round = Round {
            log,
            config: &config,
            high_watermark: held.offsets().high_watermark,
            live: ByKeys::new(held, range, dirty, &config, &mut self.map, &mut self.reader)?,
            is_plan,
            is_checked: self.checks_all || log.topic_partition().topic == TRANSACTION_STATE_TOPIC,
            report,
        };
        for group in groups(&segments[..count], range, &config)? {
            round.clean_group(&segments[..count], group, now_ms, pace)?;
        }
        Ok(round.finish())
    }
}

/// Whether positions can be those of live records: one that is passed over would cost a record.
fn check_positions(log: &Log, segments: &[Arc<Segment>], live: &[LivePosition]) -> Result<(), Error> {
    let is_rising = live.is_sorted_by(|one, next| one < next);
    let mut of_segments = live.chunk_by(|one, next| one.base_offset == next.base_offset);
    let is_there = of_segments.all(|live| {
        let begins = |segment: &Arc<Segment>| segment.base_offset();
        live.first().is_none_or(|live| segments.binary_search_by_key(&live.base_offset, begins).is_ok())
    });
    if is_rising && is_there {
        return Ok(());
    }
    let reason =
        format!("positions of live records must rise, and lead to segments of {}", log.topic_partition());
    Err(Error::Config { reason })
}

/// What is to be cleaned, or only planned.
struct Task<'a> {
    log: &'a Log,
    held: &'a HeldLog,
    range: CleaningRange,
    now_ms: i64,
    is_plan: bool,
}

/// An upper bound of the keys in the part that is new.
fn keys_max(held: &HeldLog, range: CleaningRange) -> u64 {
    let CleaningRange { first_dirty_offset, first_uncleanable_offset } = range;
    first_uncleanable_offset
        .0
        .saturating_sub(first_dirty_offset.0.max(held.segments()[0].base_offset().0))
        .max(1) as u64
}

/// Segments that become one, by their numbers (`groupSegmentsBySize`).
fn groups(
    segments: &[Arc<Segment>],
    range: CleaningRange,
    config: &LogConfig,
) -> Result<Vec<Range<usize>>, Error> {
    let mut groups: Vec<Range<usize>> = Vec::new();
    let (mut first, mut sums) = (Offset(0), [0; 3]);
    for (number, segment) in segments.iter().enumerate() {
        let sizes = segment.index_sizes()?;
        let sizes = [segment.size(), sizes[0], sizes[1]];
        let next = segments.get(number + 1).map_or(range.first_uncleanable_offset, |next| next.base_offset());
        let end = segment.next_offset()?;
        if end > next {
            // Which record of a key is the newest is not certain then.
            let reason = Reason::OffsetGoesBack { expected: end, found: next };
            return Err(segment.corrupt(segment.size(), next, reason));
        }
        let together: [u64; 3] = std::array::from_fn(|kind| sums[kind] + sizes[kind]);
        let limits = [config.segment_bytes, config.segment_index_bytes, config.segment_index_bytes];
        let is_in_reach = segment.size() == 0 || next.0 - 1 - first.0 <= i64::from(i32::MAX);
        let fits = is_in_reach && together.iter().zip(limits).all(|(sum, limit)| *sum <= limit.into());
        match groups.last_mut().filter(|_| fits) {
            Some(group) => (group.end, sums) = (number + 1, together),
            None => {
                groups.push(number..number + 1);
                (first, sums) = (segment.base_offset(), sizes);
            }
        }
    }
    Ok(groups)
}

/// A cleaning once it is known what stays.
struct Round<'a, L> {
    log: &'a Log,
    config: &'a LogConfig,
    high_watermark: Offset,
    live: L,
    is_plan: bool,
    is_checked: bool,
    report: CleaningReport,
}

impl<L: Liveness> Round<'_, L> {
    fn finish(self) -> CleaningReport {
        let Self { log, report, is_plan, .. } = self;
        tracing::info!(partition = %log.topic_partition(), dry_run = is_plan, ?report, "compaction finished");
        report
    }

    /// Cleans the segments with these numbers. If one of them or a later one is cut meanwhile, newer records may be gone that
    /// older ones would have to go for: then everything stays from there on.
    fn clean_group(
        &mut self,
        segments: &[Arc<Segment>],
        group: Range<usize>,
        now_ms: i64,
        pace: &mut Pace<'_>,
    ) -> Result<(), Error> {
        let (group, behind) = (&segments[group.clone()], &segments[group.end..]);
        let cleaned = self.replace_group(group, behind, now_ms, pace);
        let first = self.log.snapshot().segments().first().map(|segment| segment.base_offset());
        match cleaned {
            // Deleted meanwhile by retention, all of it: nothing is left to be done.
            Err(Error::Cancelled) if group.iter().all(|segment| Some(segment.base_offset()) < first) => {
                self.live.deleted();
                Ok(())
            }
            cleaned => cleaned,
        }
    }

    fn replace_group(
        &mut self,
        group: &[Arc<Segment>],
        behind: &[Arc<Segment>],
        now_ms: i64,
        pace: &mut Pace<'_>,
    ) -> Result<(), Error> {
        let rules = Rules {
            now_ms,
            config: self.config,
            high_watermark: self.high_watermark,
            last_records: self.log.last_records(),
        };
        let before: u64 = group.iter().map(|segment| segment.size()).sum();
        self.report.bytes_before += before;
        let mut output = Output::new(self.log, group, self.is_plan);
        match self.write_group(group, &rules, &mut output, pace) {
            Ok(false) if !self.log.has_segments(group, behind) => return Err(Error::Cancelled),
            Ok(false) => {
                self.report.bytes_after += before;
                return Ok(());
            }
            Ok(true) => {}
            Err(error) => {
                output.discard();
                return Err(error);
            }
        }
        if self.is_plan {
            self.report.replaced += group.len();
            self.report.written += 1;
            self.report.bytes_after += output.bytes;
            return Ok(());
        }
        let new = output.sealed();
        match self.log.replace_segments(group, behind, new, now_ms) {
            Ok(true) => {
                self.live.replaced(new);
                self.report.replaced += group.len();
                self.report.written += new.len();
                self.report.bytes_after += output.bytes;
                Ok(())
            }
            Ok(false) => {
                output.discard();
                Err(Error::Cancelled)
            }
            Err(error) => {
                // Where the log is poisoned, its files may be half replaced: the next start puts that right.
                if !self.log.is_poisoned() {
                    output.discard();
                }
                Err(error)
            }
        }
    }

    /// Writes what is left of a group. False if that is all there was, in one segment: then nothing was written.
    fn write_group(
        &mut self,
        group: &[Arc<Segment>],
        rules: &Rules<'_>,
        output: &mut Output<'_>,
        pace: &mut Pace<'_>,
    ) -> Result<bool, Error> {
        if group.len() > 1 {
            output.begin()?;
        }
        self.live.begin_group();
        for segment in group {
            self.live.sweep(segment, rules, output, &mut self.report, pace)?;
        }
        pace.settle()?;
        if output.is_begun() && !self.is_plan {
            output.finish(pace)?;
            let difference = match self.is_checked {
                true => self.live.difference(group, output.sealed(), rules, pace)?,
                false => None,
            };
            if let Some(reason) = difference {
                let partition = self.log.topic_partition().clone();
                return Err(Error::CleaningDiffers { partition, reason });
            }
        }
        Ok(output.is_begun())
    }
}
