//! One compaction pass on one log (Kafka's Cleaner).
//!
//! After the key scan, a pass divides the segments into *groups*, each small enough to become one segment. It sweeps
//! each group, checks the new files, and swaps them in.

use std::num::NonZero;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use super::by_keys::ByKeys;
use super::by_positions::ByPositions;
use super::dirty::{Dirty, find_keys};
use super::filter::Rules;
use super::grown_topic::kept_tombstones;
use super::key_map::KeyMap;
use super::output::Output;
use super::parts::PartReader;
use super::records::RecordReader;
use super::repeats;
use super::sum::Sum;
use super::sweep::{Liveness, SegmentSweep};
use super::{CleanerConfig, CleaningRange, CleaningReport, Pace};
use crate::format::error::{Error, Reason};
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::Offset;
use crate::log::segment::segment::Segment;
use crate::log::{KeptTombstones, Log, LogConfig, LogView};
use crate::replay::transactions::query::LivePosition;
use crate::sys::hash::IdHasher;
use crate::sys::machine::cpu::CpuKind;
use crate::sys::threshold::Threshold;

#[cfg(test)]
mod tests;

/// An extra limit on the size of the key map. Only tests lower it, so that a few keys fill the map.
const MAP_BYTES_MAX: Threshold<usize> = Threshold::new(usize::MAX, &[128, 512]);

/// More threads would only wait for the one that fills the key map and writes.
const THREADS_MAX: NonZero<usize> = NonZero::new(8).unwrap();

/// Compacts one log at a time. The key map is allocated for each pass and freed afterwards.
#[derive(Debug)]
pub struct Cleaner {
    hasher: IdHasher,
    map: KeyMap,
    parts: PartReader,
    /// Whether the new segments of every topic are verified, and not only those of `__transaction_state`.
    checks_all: bool,
}

impl Cleaner {
    /// Creates a cleaner.
    ///
    /// # Errors
    /// [`Error::Config`] if the key map could not hold one key.
    pub fn new(config: &CleanerConfig) -> Result<Self, Error> {
        let map = KeyMap::new(config.dedupe_buffer_bytes.min(MAP_BYTES_MAX.get()), config.load_factor)?;
        let has_digests = true;
        Ok(Self {
            hasher: IdHasher::new(has_digests, CpuKind::detect()),
            map,
            parts: PartReader { reader: RecordReader::default(), threads: NonZero::<usize>::MIN },
            checks_all: config.checks_all,
        })
    }

    /// Lets each pass check, hash and recompress batches on up to `threads` threads, at most 8, also within one
    /// segment. The result is the same. By default, a pass runs only on the calling thread.
    #[must_use]
    pub fn with_threads(mut self, threads: NonZero<usize>) -> Self {
        self.parts.threads = threads.min(THREADS_MAX);
        self
    }

    /// Whether an index of all keys is likely to beat the key map: because a pass would remove most of the log, or
    /// because the map may be too small.
    pub(crate) fn prefers_index(&mut self, log: &Log, range: CleaningRange) -> bool {
        let view = log.view();
        let is_checked = false;
        self.prepare_reader(log, is_checked);
        // A log that cannot be read is left to the pass, which reports the fault.
        let guess = repeats::guess(&view, range, &self.hasher, &mut self.parts.reader).ok().flatten();
        let keys = keys_max(&view, range).min(guess.map_or(u64::MAX, |guess| guess.dirty_records));
        keys > self.map.capacity() as u64 || guess.is_some_and(|guess| guess.is_mostly_superseded)
    }

    pub(crate) fn threads(&self) -> NonZero<usize> {
        self.parts.threads
    }

    /// Sets the reader up for a pass on `log`.
    fn prepare_reader(&mut self, log: &Log, is_checked: bool) {
        self.parts.reader.limits = log.limits();
        self.parts.reader.checked = is_checked.then(|| log.topic_partition().clone());
    }

    /// Compacts a log, concurrently with appends and reads. Only one cleaner may work on a log. `pace` is called with
    /// the bytes read or written, about every 1 MiB, and may block or cancel.
    ///
    /// Each group of segments is replaced atomically. An interrupted pass does not advance the first dirty offset.
    /// After an I/O error before the first rename, the output is deleted. A failed sync of the directory, or any error
    /// from the first rename on, [poisons](Log::is_poisoned) the log.
    ///
    /// Cost: one read of the log up to the end of the range, and a second of the dirty range's headers and retained data.
    /// Memory: the key map, 2 bits per dirty record and up to 20 MiB, plus a few MiB for each further thread. A large batch
    /// takes its decompressed size, and 32 bytes per record.
    /// Disk space: the old and the new copy of one group of segments.
    ///
    /// # Errors
    /// - [`Error::Cancelled`] if `pace` cancels or the log is truncated, or if the range ends above the last stable
    ///   offset or not at a segment boundary.
    /// - [`Error::Corrupt`] for a corrupt batch, which is never rewritten with a valid CRC.
    /// - [`Error::Unsupported`] for a missing codec or a batch over the log's [limits](Log::set_limits).
    /// - [`Error::Config`] for a store's log whose `cleanup.policy` is not `compact`. **Any other log is compacted
    ///   whatever its policy.**
    /// - [`Error::CleaningDiffers`], [`Error::Poisoned`] or [`Error::Io`].
    pub fn clean(
        &mut self,
        log: &Log,
        range: CleaningRange,
        now_ms: i64,
        pace: &dyn Fn(u64) -> ControlFlow<()>,
    ) -> Result<CleaningReport, Error> {
        if !log.config().cleanup_policy.compact {
            log.refuse_in_store(
                "Cleaner::clean",
                "Topic::compact, on a topic whose cleanup.policy is compact",
            )?;
        }
        self.run(log, range, now_ms, pace, PassMode::Compact)
    }

    /// Runs [`clean`](Self::clean) as a dry run: the same reads, and no writes.
    ///
    /// # Errors
    /// The same as for `clean`.
    pub fn plan(
        &mut self,
        log: &Log,
        range: CleaningRange,
        now_ms: i64,
        pace: &dyn Fn(u64) -> ControlFlow<()>,
    ) -> Result<CleaningReport, Error> {
        self.run(log, range, now_ms, pace, PassMode::DryRun)
    }

    /// Compacts the segments below `end`, given the ascending positions of all live records, including tombstones. The
    /// result equals that of [`clean`](Self::clean) over the whole log, but only batches with live records are read,
    /// and fully live segments are not rewritten.
    ///
    /// # Errors
    /// [`Error::Config`] if the log has producers, whose last batches must be kept, or if positions are unsorted or
    /// name no segment. [`Error::Changed`] if a position has no record. Otherwise as for [`clean`](Self::clean).
    #[doc(hidden)]
    pub fn clean_by_positions(
        &mut self,
        log: &Log,
        end: Offset,
        live: &[LivePosition],
        now_ms: i64,
        pace: &dyn Fn(u64) -> ControlFlow<()>,
    ) -> Result<CleaningReport, Error> {
        if !log.last_records()?.is_empty() {
            let reason =
                format!("{} has producers; compact it by key with Cleaner::clean", log.topic_partition());
            return Err(Error::Config { reason });
        }

        let view = log.view();
        let config = log.config();
        let segments = view.segments();
        check_positions(log, segments, live)?;
        let below_end = segments.partition_point(|segment| segment.base_offset() < end);
        // The active segment is never compacted.
        let count = below_end.min(segments.len().saturating_sub(1));
        let is_checked = true;
        self.prepare_reader(log, is_checked);

        let by_positions = ByPositions { live, next_offset: Offset(0) };
        let mut compactor = GroupCompactor {
            log,
            config: &config,
            high_watermark: view.offsets().high_watermark,
            kept_tombstones: kept_tombstones(log)?,
            liveness: by_positions,
            parts: &mut self.parts,
            is_dry_run: false,
            report: CleaningReport { end_offset: end, segments: count, ..CleaningReport::default() },
        };

        let _running = log.compaction.enter()?;
        let throttle = |bytes| if log.compaction.is_closed() { ControlFlow::Break(()) } else { pace(bytes) };
        let mut pace = Pace { throttle: &throttle, spent: 0 };
        let range = CleaningRange { first_dirty_offset: Offset(0), first_uncleanable_offset: end };
        for group in groups(&segments[..count], range, &config)? {
            // Pass all segments, because a superseding record may be in any of them, including the active one.
            compactor.clean_group(segments, group, now_ms, &mut pace)?;
        }
        Ok(compactor.finish())
    }

    fn run(
        &mut self,
        log: &Log,
        range: CleaningRange,
        now_ms: i64,
        pace: &dyn Fn(u64) -> ControlFlow<()>,
        mode: PassMode,
    ) -> Result<CleaningReport, Error> {
        let view = log.view();
        let end = range.first_uncleanable_offset;
        let is_boundary = view.segments().iter().any(|segment| segment.base_offset() == end);
        if end > view.offsets().last_stable_offset || !is_boundary {
            // The log was truncated after the range was chosen. The records appended since may be truncated too, so
            // they must not supersede anything.
            return Err(Error::Cancelled);
        }

        tracing::debug!(partition = %log.topic_partition(), ?range, "compaction started");
        let is_dry_run = mode == PassMode::DryRun;
        let input = PassInput { log, view: &view, range, now_ms, is_dry_run };
        let _running = log.compaction.enter()?;
        let throttle = |bytes| if log.compaction.is_closed() { ControlFlow::Break(()) } else { pace(bytes) };
        let mut pace = Pace { throttle: &throttle, spent: 0 };
        if !is_dry_run {
            // A poisoned log may show the segments of a failed swap, so even a pass that changes nothing must fail.
            log.check_not_poisoned()?;
        }

        let cleaned = self.find_keys_and_sweep(&input, &mut pace);
        self.map.release();
        cleaned
    }

    fn find_keys_and_sweep(
        &mut self,
        input: &PassInput<'_>,
        pace: &mut Pace<'_>,
    ) -> Result<CleaningReport, Error> {
        let dirty = self.find_keys(input, pace)?;
        if !input.is_dry_run {
            // Newer records must be durable before the ones they supersede are deleted.
            input.log.sync()?;
        }
        self.sweep(input, &dirty, pace)
    }

    /// Builds the key map for the dirty range.
    fn find_keys(&mut self, input: &PassInput<'_>, pace: &mut Pace<'_>) -> Result<Dirty, Error> {
        let must_check = self.checks_all || input.log.topic_partition().topic == TRANSACTION_STATE_TOPIC;
        self.prepare_reader(input.log, must_check && !input.is_dry_run);
        self.map.clear(keys_max(input.view, input.range)).map_err(|source| Error::Io {
            operation: "allocate the key map for",
            path: input.log.directory(),
            source,
        })?;
        find_keys(input.view, input.range, (&self.hasher, &mut self.map), &mut self.parts, pace)
    }

    /// Compacts each group of segments, up to the end of the keys that were mapped.
    fn sweep(
        &mut self,
        input: &PassInput<'_>,
        dirty: &Dirty,
        pace: &mut Pace<'_>,
    ) -> Result<CleaningReport, Error> {
        let PassInput { log, view, range, now_ms, is_dry_run } = *input;
        let config = log.config();
        let segments = view.segments();
        let count = segments.partition_point(|segment| segment.base_offset() < dirty.end_offset);
        if segments[0].base_offset() < range.first_dirty_offset {
            self.map.prepare_look_ups();
        }
        let report = CleaningReport {
            end_offset: dirty.end_offset,
            keys: self.map.len(),
            segments: count,
            invalid_records: dirty.invalid_records,
            ..CleaningReport::default()
        };

        let mut compactor = GroupCompactor {
            log,
            config: &config,
            high_watermark: view.offsets().high_watermark,
            kept_tombstones: kept_tombstones(log)?,
            liveness: ByKeys::new(view, range, dirty, &config, (&self.hasher, &self.map))?,
            parts: &mut self.parts,
            is_dry_run,
            report,
        };
        for group in groups(&segments[..count], range, &config)? {
            compactor.clean_group(&segments[..count], group, now_ms, pace)?;
        }
        Ok(compactor.finish())
    }
}

/// Checks that the positions are in ascending order, and that each names a segment of the log. The sweep would skip
/// any other position, and so lose its record.
fn check_positions(log: &Log, segments: &[Arc<Segment>], live: &[LivePosition]) -> Result<(), Error> {
    let is_ascending = live.is_sorted_by(|one, next| one < next);
    let has_segment = |base_offset: Offset| {
        segments.binary_search_by_key(&base_offset, |segment| segment.base_offset()).is_ok()
    };
    let mut by_segment = live.chunk_by(|one, next| one.base_offset == next.base_offset);
    let are_in_log = by_segment.all(|positions| has_segment(positions[0].base_offset));
    if is_ascending && are_in_log {
        return Ok(());
    }
    let reason = format!(
        "positions of live records must be ascending and within the segments of {}",
        log.topic_partition()
    );
    Err(Error::Config { reason })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PassMode {
    Compact,
    DryRun,
}

/// The parameters of a pass.
struct PassInput<'a> {
    log: &'a Log,
    view: &'a LogView,
    range: CleaningRange,
    now_ms: i64,
    is_dry_run: bool,
}

/// An upper bound on the keys in the dirty range.
fn keys_max(view: &LogView, range: CleaningRange) -> u64 {
    let CleaningRange { first_dirty_offset, first_uncleanable_offset } = range;
    let log_start = view.segments()[0].base_offset();
    let start = first_dirty_offset.max(log_start);
    first_uncleanable_offset.0.saturating_sub(start.0).max(1) as u64
}

/// The sizes in bytes of the files of a segment, or of several segments together.
#[derive(Clone, Copy, Default)]
struct GroupSizes {
    batches: u64,
    offset_index: u64,
    time_index: u64,
}

impl GroupSizes {
    fn of(segment: &Segment) -> Result<Self, Error> {
        let [offset_index, time_index] = segment.index_sizes()?;
        Ok(Self { batches: segment.size(), offset_index, time_index })
    }

    fn plus(self, other: Self) -> Self {
        Self {
            batches: self.batches + other.batches,
            offset_index: self.offset_index + other.offset_index,
            time_index: self.time_index + other.time_index,
        }
    }

    fn fits_one_segment(self, config: &LogConfig) -> bool {
        let index_bytes_max = u64::from(config.segment_index_bytes);
        self.batches <= u64::from(config.segment_bytes)
            && self.offset_index <= index_bytes_max
            && self.time_index <= index_bytes_max
    }
}

/// Returns the index ranges of segments to merge (Kafka's `groupSegmentsBySize`).
fn groups(
    segments: &[Arc<Segment>],
    range: CleaningRange,
    config: &LogConfig,
) -> Result<Vec<Range<usize>>, Error> {
    let mut groups: Vec<Range<usize>> = Vec::new();
    let mut group_base = Offset(0);
    let mut group_sizes = GroupSizes::default();
    for (number, segment) in segments.iter().enumerate() {
        let sizes = GroupSizes::of(segment)?;
        let next = segments.get(number + 1).map_or(range.first_uncleanable_offset, |next| next.base_offset());
        let end = segment.next_offset()?;
        if end > next {
            // With overlapping segments, a key's latest record is ambiguous.
            let reason = Reason::OffsetGoesBack { expected: end, found: next };
            return Err(segment.corrupt(segment.size(), next, reason));
        }

        let merged_sizes = group_sizes.plus(sizes);
        // A segment's indexes store offsets relative to its base offset, in 31 bits.
        let do_offsets_fit = segment.size() == 0 || next.0 - 1 - group_base.0 <= i64::from(i32::MAX);
        let fits = do_offsets_fit && merged_sizes.fits_one_segment(config);
        match groups.last_mut() {
            Some(group) if fits => {
                group.end = number + 1;
                group_sizes = merged_sizes;
            }
            _ => {
                groups.push(number..number + 1);
                group_base = segment.base_offset();
                group_sizes = sizes;
            }
        }
    }
    Ok(groups)
}

/// The state of a pass while it sweeps and replaces its groups of segments.
struct GroupCompactor<'a, L> {
    log: &'a Log,
    config: &'a LogConfig,
    high_watermark: Offset,
    /// The tombstones that must outlive their delete horizon, because they may hide a value in another partition.
    kept_tombstones: KeptTombstones,
    /// Decides which records are live: by their keys, or by their positions.
    liveness: L,
    parts: &'a mut PartReader,
    is_dry_run: bool,
    report: CleaningReport,
}

/// The result of sweeping a group.
enum GroupOutput {
    /// The group is a single segment in which nothing has changed, so nothing was written.
    Unchanged,
    /// New segments were written, or would have been in a dry run.
    Written,
}

impl<L: Liveness> GroupCompactor<'_, L> {
    fn finish(self) -> CleaningReport {
        let Self { log, report, is_dry_run, .. } = self;
        tracing::info!(partition = %log.topic_partition(), dry_run = is_dry_run, ?report, "compaction finished");
        report
    }

    /// Compacts one group. A concurrent truncation of this or a later segment cancels the pass, because it may remove
    /// superseding records.
    fn clean_group(
        &mut self,
        segments: &[Arc<Segment>],
        group: Range<usize>,
        now_ms: i64,
        pace: &mut Pace<'_>,
    ) -> Result<(), Error> {
        let after = &segments[group.end..];
        let group = &segments[group.clone()];
        let cleaned = self.replace_group(group, after, now_ms, pace);
        let log_start = self.log.view().segments().first().map(|segment| segment.base_offset());
        let is_deleted =
            |segment: &Arc<Segment>| log_start.is_some_and(|start| segment.base_offset() < start);
        match cleaned {
            // Retention has deleted the whole group concurrently, so the pass can go on with the next group.
            Err(Error::Cancelled) if group.iter().all(is_deleted) => {
                self.liveness.deleted();
                Ok(())
            }
            cleaned => cleaned,
        }
    }

    /// Writes a group's new segments and swaps them in. `after` is the later segments, whose records may have
    /// superseded the group's. They must still be in the log.
    fn replace_group(
        &mut self,
        group: &[Arc<Segment>],
        after: &[Arc<Segment>],
        now_ms: i64,
        pace: &mut Pace<'_>,
    ) -> Result<(), Error> {
        let rules = Rules {
            now_ms,
            kept_tombstones: self.kept_tombstones.clone(),
            config: self.config,
            high_watermark: self.high_watermark,
            last_records: self.log.last_records()?,
            drops_markers: self.log.reclaim_settings().drops_markers,
        };

        let group_bytes: u64 = group.iter().map(|segment| segment.size()).sum();
        self.report.bytes_before += group_bytes;
        let mut output = Output::new(self.log, group, self.is_dry_run);
        match self.write_group(group, &rules, &mut output, pace) {
            Ok(GroupOutput::Unchanged) => {
                if !self.log.has_segments(group, after) {
                    return Err(Error::Cancelled);
                }
                self.report.bytes_after += group_bytes;
                return Ok(());
            }
            Ok(GroupOutput::Written) => {}
            Err(error) => {
                output.discard();
                return Err(error);
            }
        }

        if self.is_dry_run {
            self.report.replaced += group.len();
            self.report.written += 1;
            self.report.bytes_after += output.bytes;
            return Ok(());
        }

        let new = output.sealed();
        match self.log.replace_segments(group, after, new, now_ms) {
            Ok(true) => {
                self.report.replaced += group.len();
                self.report.written += new.len();
                self.report.bytes_after += output.bytes;
                Ok(())
            }
            // The segments have changed concurrently, so nothing was replaced.
            Ok(false) => {
                output.discard();
                Err(Error::Cancelled)
            }
            Err(error) => {
                // A poisoned log may be in the middle of a swap. Keep the output, so that the next startup can complete
                // the swap.
                if !self.log.is_poisoned() {
                    output.discard();
                }
                Err(error)
            }
        }
    }

    /// Writes a group's retained records, and verifies them if that is enabled.
    fn write_group(
        &mut self,
        group: &[Arc<Segment>],
        rules: &Rules<'_>,
        output: &mut Output<'_>,
        pace: &mut Pace<'_>,
    ) -> Result<GroupOutput, Error> {
        // Several segments are merged even if none of them changes.
        if group.len() > 1 {
            output.begin()?;
        }
        let is_checked = self.parts.reader.checked.is_some();
        let mut expected = is_checked.then(Sum::default);
        let retained_before = self.report.records_after;
        for segment in group {
            let bytes = segment.bytes()?;
            let mut sweep = SegmentSweep::new(segment, &bytes, output, expected.as_mut());
            self.liveness.sweep(&mut sweep, rules, self.parts, &mut self.report, pace)?;
            sweep.end(pace)?;
        }
        pace.settle()?;
        if !output.is_begun() {
            return Ok(GroupOutput::Unchanged);
        }

        if !self.is_dry_run {
            output.finish(pace)?;
        }
        if let Some(mut expected) = expected {
            expected.records = self.report.records_after - retained_before;
            self.verify(&expected, output.sealed(), pace)?;
        }
        Ok(GroupOutput::Written)
    }

    /// Checks that the `new` segments have exactly the batches that the sweep has retained, and that it knew which
    /// records are live.
    fn verify(&mut self, expected: &Sum, new: &[Arc<Segment>], pace: &mut Pace<'_>) -> Result<(), Error> {
        let found = Sum::of(new, self.parts, pace)?;
        match expected.difference(&found).or_else(|| self.liveness.contradiction()) {
            Some(reason) => {
                Err(Error::CleaningDiffers { partition: self.log.topic_partition().clone(), reason })
            }
            None => Ok(()),
        }
    }
}
