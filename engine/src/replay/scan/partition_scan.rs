//! Loading one partition on any number of threads.
//!
//! Chunks start at entries of the segment's offset index, which are only hints. So each thread scans its chunk
//! speculatively. It then *confirms* the scan: it waits for the previous chunk, and checks that it ended exactly at
//! this one's start. Only then does the thread apply the candidates. If the previous chunk ended elsewhere, the thread
//! scans again from there. A long chunk is scanned, confirmed and applied in several steps.
//!
//! Segments can be applied in any order, because the map keeps the record with the highest address.
//!
//! The parallel scan stops at the first *problem* in log order, a batch that cannot be used. [`SlowPath`], a sequential
//! scan with full diagnostics, continues from there. It refuses the partition, unless the problem is a torn tail or the
//! load is *lenient*, which means that it skips damage.

use std::ops::Range;
use std::sync::Barrier;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use tracing::trace_span;

use super::chunks::{Chunks, CloseOnPanic, SegmentChunk, SegmentScanState};
use super::context::LoadContext;
use super::direct::Direct;
use super::io_mode::IoUsed;
use super::map_builder::{MapBuilder, ScannedChunk};
use super::mappings::Mappings;
use super::partition_context::{KeyCountSample, LogRange, PartitionContext, is_below_log_start};
use super::progress::Meter;
use super::scan::{BatchScanner, OffsetTracker, SegmentContext, Stop};
use super::slow_path::SlowPath;
use super::source::{ScannedBytes, ScannedStep, SegmentSource, Worker};
use super::stats::{PartitionStats, Phases, SkippedRange};
use crate::format::error::{BrokerView, Corruption, Error, Reason};
use crate::format::types::Offset;
use crate::runtime::pool::run_on_pool;
use crate::sys::machine::sync::RwLock;

/// Scans a partition on this thread, and returns what `publish` makes of the result.
///
/// Every scan takes the three steps here: `new`, `work` and `finish`. The replay's scheduler calls them itself, so that
/// other threads can join in the work.
///
/// # Errors
/// The reason for refusing the partition, or the error of `publish`.
pub(crate) fn scan_partition<B: MapBuilder, T>(
    range: LogRange<'_>,
    input: &B::Input,
    context: &LoadContext<'_>,
    publish: impl FnOnce(Finished<B::Built>) -> Result<T, Error>,
) -> Result<T, Error> {
    let scan = PartitionScan::<B>::new(range, input, context)?;
    let is_last = scan.work(&mut Worker::new(context));
    debug_assert!(is_last, "no other thread has a chunk");
    scan.finish(publish)
}

/// Like [`scan_partition`], on the context's threads. They end before this returns. If they cannot start, or exceed
/// the memory budget, this thread scans alone.
pub(crate) fn scan_partition_in_parallel<B: MapBuilder<Built: Send>>(
    range: LogRange<'_>,
    input: &B::Input,
    context: &LoadContext<'_>,
) -> Result<Finished<B::Built>, Error> {
    if context.threads == 1 {
        return scan_partition::<B, _>(range, input, context, Ok);
    }

    let scan_on_all_threads = || {
        let scan = PartitionScan::<B>::new(range, input, context)?;
        // A thread that helps to grow a table also runs the pool's pending tasks. If its own scan loop were still
        // pending, it would start that loop in the middle of the growth. So all threads start their loops before any
        // begins to work.
        let all_running = Barrier::new(context.threads);
        rayon::broadcast(|_| {
            all_running.wait();
            scan.work(&mut Worker::new(context));
        });
        scan.finish(Ok)
    };

    let mut finished = None;
    let work = Box::new(|| finished = Some(scan_on_all_threads()));
    let on_calling_thread = &mut || {};
    let scanned = run_on_pool(context.threads, work, on_calling_thread)
        .and_then(|()| finished.expect("the pool has run the scan"));
    let Err(error @ (Error::Threads { .. } | Error::Memory { .. })) = scanned else { return scanned };

    tracing::debug!(%error, "scanning on the calling thread");
    let alone = LoadContext { threads: 1, config: context.config.clone(), ..*context };
    scan_partition::<B, _>(range, input, &alone, Ok)
}

/// A partition while it is loaded.
#[derive(Debug)]
pub(crate) struct PartitionScan<'a, B: MapBuilder> {
    partition: PartitionContext<'a>,
    input: &'a B::Input,
    /// The map that is being filled. It is taken out when the scan ends.
    builder: RwLock<Option<B>>,
    log_start: Offset,
    /// The number of active workers. A worker that is alone updates the table without atomics.
    workers: AtomicUsize,
    chunks: Chunks,
    /// The time that `new` took.
    open_time: Duration,
    /// The time spent on scanning chunks, summed over the workers.
    scan_nanos: AtomicU64,
    /// The time spent on applying candidates, summed over the workers.
    index_nanos: AtomicU64,
}

/// A loaded partition.
#[derive(Debug)]
pub(crate) struct Finished<T> {
    /// The map.
    pub(crate) built: T,
    pub(crate) stats: PartitionStats,
    /// The offset after the last batch of the log.
    pub(crate) last_batch_end: Option<Offset>,
    /// For each segment, the offset after its last batch, if the parallel scan reached its end.
    pub(crate) segment_ends: Vec<Option<Offset>>,
}

/// The result of checking a scanned step against the earlier batches of its segment.
enum StepCheck {
    /// The step continues those batches, so its candidates can be applied.
    Confirmed,
    /// The offset index gave a wrong start. The chunk must be scanned again from this position, where the previous
    /// chunk ended.
    RescanFrom(u64),
    /// The parallel scan of the segment has stopped, so the step is discarded.
    SegmentClosed,
}

impl<'a, B: MapBuilder> PartitionScan<'a, B> {
    pub(crate) fn new(
        range: LogRange<'a>,
        input: &'a B::Input,
        context: &'a LoadContext<'a>,
    ) -> Result<Self, Error> {
        let begun = Instant::now();
        let partition = PartitionContext::new(range, context, B::keeps_mappings(range.listing, context));
        let builder = RwLock::new(Some(B::new(&partition, input)?));
        let chunks = Chunks::new(range, context);
        Ok(Self {
            partition,
            input,
            builder,
            log_start: range.listing.log_start_offset(),
            workers: AtomicUsize::new(0),
            chunks,
            open_time: begun.elapsed(),
            scan_nanos: AtomicU64::new(0),
            index_nanos: AtomicU64::new(0),
        })
    }

    /// Whether any chunk is unclaimed.
    pub(crate) fn has_chunks(&self) -> bool {
        self.chunks.has_unclaimed()
    }

    /// Keys so far, for the progress.
    pub(crate) fn keys(&self) -> usize {
        self.partition.keys.load(Ordering::Relaxed)
    }

    /// Replaces the count of [`keys`](Self::keys), which includes deleted keys, with the count of the published map.
    pub(crate) fn set_keys(&self, keys: usize) {
        self.partition.keys.store(keys, Ordering::Relaxed);
    }

    /// The mapped log.
    pub(crate) fn mappings(&self) -> &Mappings<'a> {
        &self.partition.mappings
    }

    /// Processes chunks until none is left. Returns `true` if this worker completed the last chunk and must call
    /// [`finish`](Self::finish).
    pub(crate) fn work(&self, worker: &mut Worker<'_, B::Candidates>) -> bool {
        self.work_before(worker, &mut |_| {})
    }

    /// Like [`work`](Self::work). With io_uring, calls `queue_next` when this partition has no more reads for the
    /// worker. The first reads of the worker's next partition can then overlap the rest of this scan.
    pub(crate) fn work_before(
        &self,
        worker: &mut Worker<'_, B::Candidates>,
        queue_next: &mut dyn FnMut(&mut Direct),
    ) -> bool {
        self.workers.fetch_add(1, Ordering::AcqRel);
        let mut is_last = self.chunks.claim_if_empty();

        let mut claimed_ahead = None;
        let mut open_source = None;
        while let Some(chunk) = claimed_ahead.take().or_else(|| self.chunks.claim_next()) {
            // The guard's destructor is only for a panic, in which it wakes the workers that wait for this chunk.
            let guard = CloseOnPanic { chunks: &self.chunks, segment: chunk.segment };
            let result = self.process_chunk(chunk, worker, &mut open_source, &mut claimed_ahead, queue_next);
            std::mem::forget(guard);
            worker.direct.end();
            is_last |= self.chunks.complete(chunk, result);
        }

        drop(open_source);
        worker.leave();
        self.workers.fetch_sub(1, Ordering::AcqRel);
        is_last
    }

    /// Scans and applies one chunk, in one or more steps.
    ///
    /// `open_source` keeps the segment of the worker's last chunk open. With io_uring, the worker claims its next chunk
    /// early to keep reads in flight, and stores it in `claimed_ahead`.
    fn process_chunk(
        &self,
        chunk: SegmentChunk,
        worker: &mut Worker<'_, B::Candidates>,
        open_source: &mut Option<SegmentSource<'a>>,
        claimed_ahead: &mut Option<SegmentChunk>,
        queue_next: &mut dyn FnMut(&mut Direct),
    ) -> Result<(), Error> {
        let PartitionContext { listing, context, addresses, start, .. } = self.partition;
        if self.chunks.lock().is_closed(chunk.segment) {
            return Ok(());
        }

        let partition = listing.topic_partition.partition;
        let _span = trace_span!("chunk", partition, segment = chunk.segment, number = chunk.number).entered();
        let segment_context = SegmentContext::new(listing, addresses, chunk.segment, self.log_start);
        // Reuse the open segment if the worker's last chunk was in it too. Otherwise `filter` closes it.
        let reusable = open_source.take().filter(|source| source.number == chunk.segment);
        let source = match reusable {
            Some(source) => source,
            None => SegmentSource::open(context, &self.partition.mappings, listing, chunk.segment, worker)?,
        };
        let source = open_source.insert(source);

        let mut from = chunk.from;
        // A segment's first chunk starts with a batch. The start of any other chunk is only a hint.
        let mut is_start_hint = chunk.number > 0;
        worker.scan.tracker = OffsetTracker::from(start.entry(listing, chunk.segment).offset);
        while from < chunk.until || is_start_hint {
            if context.is_stopped() {
                return Err(Error::Cancelled);
            }
            if context.io == IoUsed::Uring && claimed_ahead.is_none() && worker.direct.needs_next_segment() {
                *claimed_ahead = self.claim_ahead(&mut worker.direct, queue_next);
            }

            let begun = Instant::now();
            let is_alone = self.workers.load(Ordering::Acquire) == 1;
            let step = trace_span!("scan")
                .in_scope(|| source.scan(&segment_context, worker, from, chunk.until, is_alone))?;
            add_nanos(&self.scan_nanos, begun);

            match self.confirm_step(chunk, &mut worker.scan, &step, from, is_start_hint) {
                StepCheck::SegmentClosed => return Ok(()),
                StepCheck::RescanFrom(position) => from = position,
                StepCheck::Confirmed => {
                    // No lock on the chunks is held here, so other workers apply their candidates concurrently.
                    let segment_address = segment_context.address;
                    self.apply(worker, &step.bytes, segment_address + from..segment_address + step.end)?;
                    if step.stop == Stop::Problem {
                        return Ok(());
                    }
                    from = step.end;
                }
            }
            is_start_hint = false;
        }

        if chunk.until == segment_context.len { source.check_not_shrunk() } else { Ok(()) }
    }

    /// Waits for the segment's earlier chunks. Then checks that a step, which `scan` has read from byte `from`,
    /// continues them in bytes and in offsets. If it does, this adds the step to the segment's progress.
    ///
    /// `is_start_hint` says that `from` comes from the offset index, and is not yet known to be a batch boundary.
    #[inline(always)]
    fn confirm_step(
        &self,
        chunk: SegmentChunk,
        scan: &mut BatchScanner<'_, B::Candidates>,
        step: &ScannedStep,
        from: u64,
        is_start_hint: bool,
    ) -> StepCheck {
        let mut queue = self.chunks.await_turn(chunk);
        if queue.is_closed(chunk.segment) {
            return StepCheck::SegmentClosed;
        }

        let segment = &mut queue.segments[chunk.segment];
        if is_start_hint {
            if segment.confirmed_end != from {
                scan.tracker = segment.tracker;
                return StepCheck::RescanFrom(segment.confirmed_end);
            }
            // The step was scanned without knowing the earlier offsets, so it may overlap them.
            let is_in_order = segment.tracker.join(&scan.tracker, &mut segment.stats);
            if !is_in_order {
                queue.close(chunk.segment, SegmentScanState::Problem);
                return StepCheck::SegmentClosed;
            }
            scan.tracker = segment.tracker;
        } else {
            segment.tracker = scan.tracker;
        }

        segment.stats.add(&scan.stats);
        segment.confirmed_end = step.end;
        if step.end >= chunk.until {
            // The next chunk need not wait until this one is applied.
            self.chunks.pass_turn(&queue, chunk);
        }
        if step.stop == Stop::Problem {
            // The batches before the bad one are still applied.
            queue.close(chunk.segment, SegmentScanState::Problem);
        }
        StepCheck::Confirmed
    }

    /// Claims the worker's next chunk and queues its reads. If this partition has none left, `queue_next` queues the
    /// reads of the next partition.
    fn claim_ahead(
        &self,
        direct: &mut Direct,
        queue_next: &mut dyn FnMut(&mut Direct),
    ) -> Option<SegmentChunk> {
        let PartitionContext { listing, context, .. } = self.partition;
        let claimed = self.chunks.claim_next();
        if let Some(segment) = claimed.map(|chunk| &listing.segments[chunk.segment])
            && segment.len > 0
        {
            direct.queue(context.storage, segment);
        } else if !self.chunks.has_unclaimed() {
            queue_next(direct);
        }
        claimed
    }

    /// Applies the candidates that a worker has found at some addresses, and counts those bytes as progress.
    fn apply(
        &self,
        worker: &mut Worker<'_, B::Candidates>,
        window: &ScannedBytes,
        addresses: Range<u64>,
    ) -> Result<(), Error> {
        let bytes = addresses.end - addresses.start;
        let begun = Instant::now();
        if let Some(builder) = &*self.builder.read() {
            let scanned = ScannedChunk {
                window: window.bytes(&worker.buffer, &worker.direct),
                addresses,
                is_alone: self.workers.load(Ordering::Acquire) == 1,
            };
            trace_span!("apply")
                .in_scope(|| builder.apply(&self.partition, &mut worker.scan.found, scanned))?;
        }
        add_nanos(&self.index_nanos, begun);

        let scanned_bytes = self.partition.scanned_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        self.partition.key_counts.lock().push(KeyCountSample { scanned_bytes, keys: self.keys() });
        self.partition.context.totals.add(bytes, worker.scan.stats.records);
        Ok(())
    }

    /// Completes the scan, and returns what `publish` makes of the result. Call it once, after all chunks are done. The
    /// map keeps its share of the memory budget only if both the scan and `publish` succeed.
    ///
    /// # Errors
    /// The reason for refusing the partition, or the error of `publish`.
    pub(crate) fn finish<T>(
        &self,
        publish: impl FnOnce(Finished<B::Built>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let published = self.combine().and_then(publish);
        if published.is_ok() {
            self.partition.charge.detach();
        } else {
            self.set_keys(0);
            self.partition.charge.release();
        }
        published
    }

    /// Joins the results of the segments, and finishes the map.
    fn combine(&self) -> Result<Finished<B::Built>, Error> {
        let begun = Instant::now();
        let PartitionContext { listing, context, .. } = self.partition;
        let segment_ends = self.chunks.segment_ends(listing);
        let result = self.join_segments().and_then(|slow_path| self.check_log_start(slow_path));

        // Take the slow path apart. That drops its meter, which adds its last bytes to `scanned_bytes`.
        let result = result.map(|SlowPath { builder, scan, log_start, .. }| (builder, scan, log_start));
        // Bytes that were skipped or never read count as progress too, even if the partition is refused.
        let scanned_bytes = self.partition.scanned_bytes.load(Ordering::Relaxed);
        context.totals.add(listing.bytes().saturating_sub(scanned_bytes), 0);
        let (builder, scan, log_start) = result?;
        let built = builder.finish(&self.partition)?;

        let mut stats = scan.stats;
        stats.log_start_offset = log_start;
        stats.log_end_offset = scan.tracker.expected;
        stats.segments = listing.segments.len();
        stats.phases = Phases {
            open: self.open_time,
            scan: Duration::from_nanos(self.scan_nanos.load(Ordering::Relaxed)),
            index: Duration::from_nanos(self.index_nanos.load(Ordering::Relaxed)),
            finish: begun.elapsed(),
            ..Phases::default()
        };
        Ok(Finished { built, stats, last_batch_end: scan.tracker.end, segment_ends })
    }

    /// Refuses a log that ends below its checkpointed start offset. A lenient load ignores that checkpoint instead.
    fn check_log_start<'s>(&'s self, slow_path: SlowPath<'s, B>) -> Result<SlowPath<'s, B>, Error> {
        let PartitionContext { listing, context, .. } = self.partition;
        let end = slow_path.scan.tracker.expected;
        let start_above_end = listing.log_start_checkpoint.filter(|start| *start > end);
        let (Some(start), Some(last)) = (start_above_end, listing.segments.last()) else {
            return Ok(slow_path);
        };

        let reason = Reason::EndsBelowStart { end, start };
        let path = last.path.clone();
        let offset = end;
        let position = last.len;
        if context.config.lenient {
            // The first scan ignored the records below the start offset, so read the log again.
            drop(slow_path);
            let mut slow_path = self.rescan(listing.segments[0].base_offset)?;
            let skipped =
                SkippedRange { path, offset, position, reason: reason.to_string(), is_data_error: true };
            slow_path.scan.stats.skipped.places.push(skipped);
            return Ok(slow_path);
        }
        Err(Error::Corrupt(Box::new(Corruption {
            path,
            offset,
            position,
            reason,
            transactional_id: None,
            broker: BrokerView::DropsLog,
        })))
    }

    /// Joins the segments in order, and scans on the slow path from the first problem on.
    ///
    /// The result is a `SlowPath` even if there was no problem, because that type carries the map's builder and the
    /// statistics and offsets of the whole log.
    fn join_segments(&self) -> Result<SlowPath<'_, B>, Error> {
        let PartitionContext { listing, context, start, .. } = self.partition;
        let segments = std::mem::take(&mut self.chunks.lock().segments);
        let Some(builder) = self.builder.write().take() else { return Err(Error::Cancelled) };
        let mut slow_path = self.slow_path(builder, self.log_start);

        for (number, segment) in segments.into_iter().enumerate() {
            let info = &listing.segments[number];
            if is_below_log_start(listing, number, self.log_start) {
                slow_path.scan.tracker.expected = listing.segments[number + 1].base_offset;
                continue;
            }
            // A checkpoint or an earlier load covers the segments before `start`.
            if number < start.segment {
                slow_path.scan.stats.bytes += info.len;
                continue;
            }

            let first_offset = start.entry(listing, number).offset;
            let is_in_order = info.base_offset >= slow_path.scan.tracker.expected;
            match segment.state {
                // The first error in log order is reported. If the segment overlaps the previous one, that error comes
                // first, and the code below reports it. A lenient load tolerates the overlap, so the failure is first.
                SegmentScanState::Failed(error) if is_in_order || context.config.lenient => {
                    return Err(error);
                }
                SegmentScanState::Open if is_in_order => {
                    slow_path.join(first_offset, &segment.tracker, &segment.stats);
                    slow_path.scan.stats.bytes += info.len;
                    continue;
                }
                _ => {}
            }

            // The segment has a bad batch, or overlaps the previous segment. The slow path finds out what is wrong.
            if context.config.lenient {
                // Skipping depends on all earlier batches, so restart on the slow path.
                drop(slow_path);
                return self.rescan(self.log_start);
            }
            if is_in_order {
                slow_path.join(first_offset, &segment.tracker, &segment.stats);
                slow_path.scan_segment(number, segment.confirmed_end)?;
            } else {
                slow_path.scan_segment(number, 0)?;
            }
            if number + 1 < listing.segments.len() {
                // The slow path found no problem on this second read. But the parallel scan has stopped here, so the
                // later segments may not have been scanned. Start over.
                drop(slow_path);
                return self.rescan(self.log_start);
            }
        }

        slow_path.apply()?;
        Ok(slow_path)
    }

    /// Repeats the whole scan on the slow path.
    fn rescan(&self, log_start: Offset) -> Result<SlowPath<'_, B>, Error> {
        let PartitionContext { listing, context, start, .. } = self.partition;
        let builder = B::new(&self.partition, self.input)?;
        context.totals.take_back(self.partition.scanned_bytes.swap(0, Ordering::Relaxed));
        let mut slow_path = self.slow_path(builder, log_start);

        for number in 0..listing.segments.len() {
            if is_below_log_start(listing, number, log_start) {
                slow_path.scan.tracker.expected = listing.segments[number + 1].base_offset;
            } else if number < start.segment {
                slow_path.scan.stats.bytes += listing.segments[number].len;
            } else {
                let entry = start.entry(listing, number);
                if entry.position > 0 {
                    slow_path.scan.tracker.expected = entry.offset;
                }
                slow_path.scan_segment(number, entry.position)?;
            }
        }

        slow_path.apply()?;
        Ok(slow_path)
    }

    /// A slow path that fills `builder`, with the statistics and offsets of the scan's starting point.
    fn slow_path(&self, builder: B, log_start: Offset) -> SlowPath<'_, B> {
        let partition = &self.partition;
        let PartitionContext { listing, context, start, .. } = *partition;
        let first = listing.segments.first().map_or(log_start, |segment| segment.base_offset);
        let mut scan = BatchScanner::sequential(&context.config, context.hasher, first);
        scan.stats.add(&start.stats);
        scan.tracker.end = start.last_batch_end;
        // The slow path takes no samples of the key count, and the earlier samples would mislead a second pass.
        partition.key_counts.lock().clear();
        let meter = Meter::new(context.totals, &partition.scanned_bytes);
        SlowPath { listing, context, partition, builder, scan, unapplied: None, log_start, meter }
    }
}

fn add_nanos(total: &AtomicU64, since: Instant) {
    let nanos = u64::try_from(since.elapsed().as_nanos()).unwrap_or(u64::MAX);
    total.fetch_add(nanos, Ordering::Relaxed);
}
