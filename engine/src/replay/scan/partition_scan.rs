//! Loading one partition on any number of threads.
//!
//! A segment is split into chunks at entries of its offset index, which are only hints. A chunk is scanned
//! speculatively, and applied only once the previous chunk is known to end exactly at its start. Otherwise it is
//! scanned again from the true boundary. Segments can be applied in any order, since addresses decide which record is
//! newest.
//!
//! The parallel scan stops at the first problem in log order. [`SlowPath`] continues from there and handles it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};
use tracing::trace_span;

use super::budget::Charge;
use super::context::Context;
use super::io_mode::IoUsed;
use super::map_builder::{MapBuilder, Scanned};
use super::progress::Meter;
use super::scan::{OffsetTracker, Scan, SegmentContext, Stop};
use super::slow_path::SlowPath;
use super::source::{Mappings, Source, Worker};
use super::start::Start;
use crate::error::{BrokerView, Corruption, Error, Reason};
use crate::io::storage::read_small;
use crate::log::{Addresses, LogListing, SegmentInfo};
use crate::replay::stats::{PartitionStats, Phases, SkippedRange};
use crate::segment::index::OffsetIndexEntry;
use crate::types::Offset;

/// Largest offset index that is read for hints; Kafka's default size is 10 MiB.
const INDEX_BYTES_MAX: usize = 64 << 20;
/// Polls of the previous chunk before a thread yields: about 50 µs.
const POLLS: usize = if cfg!(miri) { 1 } else { 4000 };
/// How long it yields before it sleeps. This exceeds the scan of a cached chunk: a thread that must wake up to pass its
/// turn on makes the next one sleep too, and then every chunk costs a wake-up.
const YIELDING: Duration = Duration::from_millis(if cfg!(miri) { 0 } else { 2 });

/// The log, settings and counters of a partition while it is loaded.
#[derive(Debug)]
pub(crate) struct PartitionContext<'a> {
    pub(crate) snapshot: &'a Arc<LogListing>,
    pub(crate) context: &'a Context<'a>,
    pub(crate) addresses: &'a Addresses,
    pub(crate) start: &'a Start,
    pub(crate) mappings: Mappings<'a>,
    pub(crate) charge: Charge<'a>,
    /// Keys in the map so far.
    pub(crate) ids: AtomicUsize,
    /// Bytes reported as progress.
    pub(crate) walked: AtomicU64,
    /// Samples of the bytes scanned and the keys found.
    pub(crate) id_counts: Mutex<Vec<(u64, usize)>>,
}

impl PartitionContext<'_> {
    /// The address at which the scan starts.
    pub(crate) fn first_address(&self) -> u64 {
        let log = self.snapshot;
        let log_start = self.snapshot.log_start_offset();
        let first =
            (self.start.segment..log.segments.len()).find(|number| !is_below(log, *number, log_start));
        first.map_or(0, |number| self.addresses.start(number) + self.start.entry(log, number).0)
    }
}

/// A partition while it is loaded.
#[derive(Debug)]
pub(crate) struct PartitionScan<'a, B> {
    partition: PartitionContext<'a>,
    /// Taken out at the end.
    builder: RwLock<Option<B>>,
    log_start: Offset,
    /// Active workers. A single one updates the table without atomics.
    workers: AtomicUsize,
    state: Mutex<State>,
    /// By segment, the chunk whose turn it is. It changes under `state`, and is polled without that lock.
    turns: Vec<AtomicUsize>,
    /// Notified when a segment advances.
    turn: Condvar,
    open: Duration,
    scan_nanos: AtomicU64,
    index_nanos: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    chunks: Vec<Chunk>,
    next: usize,
    done: usize,
    segments: Vec<Segment>,
    /// The first segment with a problem. Later ones need not be read.
    last_needed: usize,
}

/// A part of a segment that one worker takes.
#[derive(Clone, Copy, Debug)]
struct Chunk {
    segment: usize,
    /// Number in its segment.
    number: usize,
    from: u64,
    until: u64,
}

/// How far a segment has been applied.
#[derive(Debug)]
struct Segment {
    /// Where the applied batches end.
    proven: u64,
    tracker: OffsetTracker,
    stats: PartitionStats,
    end: End,
}

#[derive(Debug)]
enum End {
    /// In progress, or completed without a problem.
    Open,
    /// A batch cannot be used.
    Problem,
    Failed(Error),
}

impl State {
    /// Whether nothing more is to be applied to a segment.
    fn is_over(&self, segment: usize) -> bool {
        segment > self.last_needed || !matches!(self.segments[segment].end, End::Open)
    }

    fn close(&mut self, segment: usize, end: End) {
        let before = &mut self.segments[segment].end;
        // A failed apply precedes the problem in the log, so it takes priority.
        if matches!(before, End::Open) || matches!((&*before, &end), (End::Problem, End::Failed(_))) {
            *before = end;
        }
        self.last_needed = self.last_needed.min(segment);
    }
}

/// Wakes the threads that wait for a chunk whose worker panicked. The panic propagates to the caller.
struct CloseOnPanic<'r, 'a, B> {
    run: &'r PartitionScan<'a, B>,
    segment: usize,
}

impl<B> Drop for CloseOnPanic<'_, '_, B> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.run.state.lock().close(self.segment, End::Failed(Error::Cancelled));
            self.run.turn.notify_all();
        }
    }
}

/// A loaded partition.
#[derive(Debug)]
pub(crate) struct Finished<T> {
    pub(crate) built: T,
    pub(crate) stats: PartitionStats,
    pub(crate) last_batch_end: Option<Offset>,
}

impl<'a, B: MapBuilder> PartitionScan<'a, B> {
    pub(crate) fn new(
        snapshot: &'a Arc<LogListing>,
        context: &'a Context<'a>,
        addresses: &'a Addresses,
        start: &'a Start,
    ) -> Result<Self, Error> {
        let begun = Instant::now();
        let partition = PartitionContext {
            snapshot,
            context,
            addresses,
            start,
            mappings: Mappings::new(
                context.storage,
                snapshot,
                addresses,
                B::keeps_mappings(snapshot, context),
            ),
            charge: Charge::new(context.budget, &snapshot.topic_partition, context.pool()),
            ids: AtomicUsize::new(0),
            walked: AtomicU64::new(0),
            id_counts: Mutex::default(),
        };
        let builder = RwLock::new(Some(B::new(&partition)?));
        let log_start = snapshot.log_start_offset();
        let mut state = State { last_needed: snapshot.segments.len(), ..State::default() };
        for (number, segment) in snapshot.segments.iter().enumerate() {
            let (proven, offset) = start.entry(snapshot, number);
            let stats = PartitionStats::default();
            let tracker = OffsetTracker::from(offset);
            state.segments.push(Segment { proven, tracker, stats, end: End::Open });
            let is_covered = number < start.segment || proven > 0 && proven == segment.len;
            if !is_covered && !is_below(snapshot, number, log_start) {
                let boundaries = boundaries(segment, proven, context);
                let untils = boundaries.iter().copied().skip(1).chain([segment.len]);
                state.chunks.extend(
                    boundaries.iter().zip(untils).enumerate().map(|(chunk, (&from, until))| Chunk {
                        segment: number,
                        number: chunk,
                        from,
                        until,
                    }),
                );
            }
        }
        Ok(Self {
            partition,
            builder,
            log_start,
            workers: AtomicUsize::new(0),
            state: Mutex::new(state),
            turns: snapshot.segments.iter().map(|_| AtomicUsize::new(0)).collect(),
            turn: Condvar::new(),
            open: begun.elapsed(),
            scan_nanos: AtomicU64::new(0),
            index_nanos: AtomicU64::new(0),
        })
    }

    /// Whether any chunk is unclaimed.
    pub(crate) fn has_chunks(&self) -> bool {
        let state = self.state.lock();
        state.next < state.chunks.len()
    }

    /// Ids so far.
    pub(crate) fn ids(&self) -> usize {
        self.partition.ids.load(Ordering::Relaxed)
    }

    /// Records the size of the published map.
    pub(crate) fn published(&self, ids: usize) {
        self.partition.charge.detach();
        self.partition.ids.store(ids, Ordering::Relaxed);
    }

    /// Releases the memory budget of a refused partition.
    pub(crate) fn refused(&self) {
        self.partition.ids.store(0, Ordering::Relaxed);
        self.partition.charge.release();
    }

    /// The segments.
    pub(crate) fn snapshot(&self) -> &'a Arc<LogListing> {
        self.partition.snapshot
    }

    /// The mapped log.
    pub(crate) fn mappings(&self) -> &Mappings<'a> {
        &self.partition.mappings
    }

    /// Processes chunks until none is left. True if this worker completed the last and must call
    /// [`finish`](Self::finish).
    pub(crate) fn work(&self, worker: &mut Worker<'_, B::Candidates>) -> bool {
        self.workers.fetch_add(1, Ordering::AcqRel);
        let mut is_last = {
            // The first worker finishes a partition without chunks.
            let mut state = self.state.lock();
            let is_empty = state.chunks.is_empty() && state.done == 0;
            state.done += usize::from(is_empty);
            is_empty
        };
        let mut ahead = None;
        let mut source = None;
        while let Some(chunk) = ahead.take().or_else(|| self.take()) {
            let guard = CloseOnPanic { run: self, segment: chunk.segment };
            let result = self.chunk(chunk, worker, &mut source, &mut ahead);
            drop(guard);
            worker.direct.end();
            // Errors in earlier chunks take priority.
            let mut state = if result.is_err() { self.await_turn(chunk) } else { self.state.lock() };
            if let Err(error) = result {
                state.close(chunk.segment, End::Failed(error));
            }
            self.pass_turn(&state, chunk);
            state.done += 1;
            is_last |= state.done == state.chunks.len();
        }
        drop(source);
        worker.leave();
        self.workers.fetch_sub(1, Ordering::AcqRel);
        is_last
    }

    fn take(&self) -> Option<Chunk> {
        let mut state = self.state.lock();
        let chunk = state.chunks.get(state.next).copied();
        state.next += usize::from(chunk.is_some());
        chunk
    }

    /// Waits for the earlier chunks of the segment. They were claimed first and never wait for later ones, so this
    /// cannot deadlock.
    fn await_turn(&self, chunk: Chunk) -> MutexGuard<'_, State> {
        let _span = trace_span!("turn").entered();
        let is_early = || self.turns[chunk.segment].load(Ordering::Relaxed) < chunk.number;
        // The previous chunk is usually almost done, so spinning is faster than sleeping.
        (0..POLLS).take_while(|_| is_early()).for_each(|_| std::hint::spin_loop());
        if is_early() {
            let begun = Instant::now();
            while is_early() && begun.elapsed() < YIELDING {
                std::thread::yield_now();
            }
        }
        let mut state = self.state.lock();
        self.turn.wait_while(&mut state, |state| is_early() && !state.is_over(chunk.segment));
        state
    }

    fn pass_turn(&self, _locked: &MutexGuard<'_, State>, chunk: Chunk) {
        self.turns[chunk.segment].fetch_max(chunk.number + 1, Ordering::Relaxed);
        self.turn.notify_all();
    }

    /// Scans and applies one chunk. With io_uring, it claims the next chunk early to keep reads in flight. `open` is the
    /// segment of the worker's last chunk, with its number.
    fn chunk(
        &self,
        chunk: Chunk,
        worker: &mut Worker<'_, B::Candidates>,
        open: &mut Option<(usize, Source<'a>)>,
        ahead: &mut Option<Chunk>,
    ) -> Result<(), Error> {
        let PartitionContext { snapshot, context, addresses, start, .. } = self.partition;
        if self.state.lock().is_over(chunk.segment) {
            return Ok(());
        }
        let partition = snapshot.topic_partition.partition;
        let _span = trace_span!("chunk", partition, segment = chunk.segment, number = chunk.number).entered();
        let segment_context = SegmentContext::new(snapshot, addresses, chunk.segment, self.log_start);
        let source = match open.take().filter(|(segment, _)| *segment == chunk.segment) {
            Some((_, source)) => source,
            None => Source::open(context, &self.partition.mappings, snapshot, chunk.segment, worker)?,
        };
        let source = &mut open.insert((chunk.segment, source)).1;
        let mut from = chunk.from;
        // The first chunk starts with a batch. Every other boundary must be verified.
        let mut is_proven = chunk.number == 0;
        worker.scan.tracker = OffsetTracker::from(start.entry(snapshot, chunk.segment).1);
        while from < chunk.until || !is_proven {
            if context.is_stopped() {
                return Err(Error::Cancelled);
            }
            if context.io == IoUsed::Uring && ahead.is_none() && worker.direct.needs_next_segment() {
                *ahead = self.take();
                let segment = ahead.map(|next| (next, &snapshot.segments[next.segment]));
                if let Some((next, segment)) = segment.filter(|(_, segment)| segment.len > 0) {
                    // An error recurs, and is reported, when that segment is scanned.
                    let _ = worker.direct.queue(context.storage, next.segment, segment);
                }
            }
            let begun = Instant::now();
            let (window, end, stop) =
                trace_span!("scan").in_scope(|| source.scan(&segment_context, worker, from, chunk.until))?;
            add_nanos(&self.scan_nanos, begun);

            let mut state = self.await_turn(chunk);
            if state.is_over(chunk.segment) {
                return Ok(());
            }
            let segment = &mut state.segments[chunk.segment];
            if !is_proven && segment.proven != from {
                // The index entry was wrong. Scan again from the end of the previous batch.
                (from, worker.scan.tracker) = (segment.proven, segment.tracker);
                is_proven = true;
                continue;
            }
            if is_proven {
                segment.tracker = worker.scan.tracker;
            } else if !segment.tracker.join(&worker.scan.tracker, &mut segment.stats) {
                state.close(chunk.segment, End::Problem);
                return Ok(());
            }
            is_proven = true;
            worker.scan.tracker = segment.tracker;
            segment.stats.add(&worker.scan.stats);
            segment.proven = end;
            if end >= chunk.until {
                // The next chunk need not wait until this one is applied.
                self.pass_turn(&state, chunk);
            }
            if stop == Stop::Problem {
                state.close(chunk.segment, End::Problem);
            }
            drop(state);

            let begun = Instant::now();
            if let Some(builder) = &*self.builder.read() {
                let scanned = Scanned {
                    window: window.bytes(&worker.buffer, &worker.direct),
                    addresses: segment_context.address + from..segment_context.address + end,
                    is_alone: self.workers.load(Ordering::Acquire) == 1,
                };
                trace_span!("apply")
                    .in_scope(|| builder.apply(&self.partition, &mut worker.scan.found, scanned))?;
            }
            add_nanos(&self.index_nanos, begun);
            let walked = self.partition.walked.fetch_add(end - from, Ordering::Relaxed) + end - from;
            self.partition.id_counts.lock().push((walked, self.ids()));
            context.totals.add(end - from, worker.scan.stats.records);
            if stop == Stop::Problem {
                return Ok(());
            }
            from = end;
        }
        if chunk.until == segment_context.len { source.check_not_shrunk() } else { Ok(()) }
    }

    /// Combines the results of the segments. Call it once, after all chunks are done.
    ///
    /// # Errors
    /// The reason for refusing the partition.
    pub(crate) fn finish(&self) -> Result<Finished<B::Built>, Error> {
        let PartitionContext { snapshot, context, .. } = self.partition;
        let result = self.join_segments().and_then(|slow_path| {
            let end = slow_path.scan.tracker.expected;
            let below = snapshot.log_start_checkpoint.filter(|start| *start > end);
            let (Some(start), Some(last)) = (below, snapshot.segments.last()) else { return Ok(slow_path) };
            let reason = Reason::EndsBelowStart { end, start };
            let path = last.path.clone();
            let offset = end;
            let position = last.len;
            if context.rules.lenient {
                // Ignore the checkpoint and read the log again.
                drop(slow_path);
                let mut slow_path = self.rescan(snapshot.segments[0].base_offset)?;
                let skipped = SkippedRange { path, offset, position, reason: reason.to_string() };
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
        });
        let result = result.map(|SlowPath { builder, scan, log_start, .. }| (builder, scan, log_start));
        // Skipped and unread bytes count as progress too.
        context.totals.add(snapshot.bytes().saturating_sub(self.partition.walked.load(Ordering::Relaxed)), 0);
        let (builder, scan, log_start) = result?;
        let built = builder.finish(&self.partition)?;
        let mut stats = scan.stats;
        stats.log_start_offset = log_start;
        stats.log_end_offset = scan.tracker.expected;
        stats.segments = snapshot.segments.len();
        stats.phases = Phases {
            open: self.open,
            scan: Duration::from_nanos(self.scan_nanos.load(Ordering::Relaxed)),
            index: Duration::from_nanos(self.index_nanos.load(Ordering::Relaxed)),
            ..Phases::default()
        };
        Ok(Finished { built, stats, last_batch_end: scan.tracker.end })
    }

    /// Joins the segments in order, and switches to the slow path at the first problem.
    fn join_segments(&self) -> Result<SlowPath<'_, B>, Error> {
        let PartitionContext { snapshot, context, start, .. } = self.partition;
        let segments = std::mem::take(&mut self.state.lock().segments);
        let Some(builder) = self.builder.write().take() else { return Err(Error::Cancelled) };
        let mut slow_path = self.slow_path(builder, self.log_start);
        for (number, segment) in segments.into_iter().enumerate() {
            let info = &snapshot.segments[number];
            if is_below(snapshot, number, self.log_start) {
                slow_path.scan.tracker.expected = snapshot.segments[number + 1].base_offset;
                continue;
            }
            if number < start.segment {
                slow_path.scan.stats.bytes += info.len;
                continue;
            }
            let (_, first_offset) = start.entry(snapshot, number);
            let is_in_order = info.base_offset >= slow_path.scan.tracker.expected;
            // The first failure in log order is reported, including cancellation.
            match segment.end {
                End::Failed(error) if is_in_order || context.rules.lenient => return Err(error),
                End::Open if is_in_order => {
                    slow_path.join(first_offset, &segment.tracker, &segment.stats);
                    slow_path.scan.stats.bytes += info.len;
                    continue;
                }
                _ => {}
            }
            if context.rules.lenient {
                // Skipping depends on all earlier batches, so restart on the slow path.
                drop(slow_path);
                return self.rescan(self.log_start);
            }
            if is_in_order {
                slow_path.join(first_offset, &segment.tracker, &segment.stats);
                slow_path.segment(number, segment.proven)?;
            } else {
                slow_path.segment(number, 0)?;
            }
            if number + 1 < snapshot.segments.len() {
                // The problem vanished on the second read, but the later segments were not scanned.
                drop(slow_path);
                return self.rescan(self.log_start);
            }
        }
        slow_path.apply()?;
        Ok(slow_path)
    }

    /// Repeats the whole scan on the slow path.
    fn rescan(&self, log_start: Offset) -> Result<SlowPath<'_, B>, Error> {
        let PartitionContext { snapshot, context, start, .. } = self.partition;
        let builder = B::new(&self.partition)?;
        context.totals.take_back(self.partition.walked.swap(0, Ordering::Relaxed));
        let mut slow_path = self.slow_path(builder, log_start);
        for number in 0..snapshot.segments.len() {
            if is_below(snapshot, number, log_start) {
                slow_path.scan.tracker.expected = snapshot.segments[number + 1].base_offset;
            } else if number < start.segment {
                slow_path.scan.stats.bytes += snapshot.segments[number].len;
            } else {
                let (position, offset) = start.entry(snapshot, number);
                if position > 0 {
                    slow_path.scan.tracker.expected = offset;
                }
                slow_path.segment(number, position)?;
            }
        }
        slow_path.apply()?;
        Ok(slow_path)
    }

    fn slow_path(&self, builder: B, log_start: Offset) -> SlowPath<'_, B> {
        let partition = &self.partition;
        let PartitionContext { snapshot, context, start, .. } = *partition;
        let first = snapshot.segments.first().map_or(log_start, |segment| segment.base_offset);
        let mut scan = Scan::sequential(&context.rules, context.hasher, first);
        scan.stats.add(&start.stats);
        scan.tracker.end = start.last_batch_end;
        // The slow path takes no samples, and the earlier ones say nothing about a second pass.
        partition.id_counts.lock().clear();
        let meter = Meter::new(context.totals, &partition.walked);
        SlowPath { snapshot, context, partition, builder, scan, unapplied: None, log_start, meter }
    }
}

/// Whether a segment ends below the log start offset and only awaits deletion.
fn is_below(snapshot: &LogListing, number: usize, log_start: Offset) -> bool {
    snapshot.segments.get(number + 1).is_some_and(|next| next.base_offset <= log_start)
}

/// Where the chunks of a segment begin, the first at `from`.
fn boundaries(segment: &SegmentInfo, from: u64, context: &Context<'_>) -> Vec<u64> {
    let mut boundaries = vec![from];
    let chunk_bytes = context.chunk_bytes as u64;
    // Direct I/O reads a segment sequentially.
    let is_whole = context.io == IoUsed::Uring || context.threads == 1;
    if is_whole || segment.len - from < 2 * chunk_bytes || !segment.has_index {
        return boundaries;
    }
    // An index that cannot be read gives no hints.
    let path = segment.path.with_extension("index");
    let Ok(file) = read_small(context.storage, &path, INDEX_BYTES_MAX) else { return boundaries };
    // About 16 entries for each chunk are enough. An entry is a relative offset and a position.
    let entries = file.as_chunks::<{ OffsetIndexEntry::BYTES }>().0;
    let step = entries.len() as u64 / (16 * (segment.len / chunk_bytes));
    for [_, _, _, _, position @ ..] in entries.iter().step_by(step.max(1) as usize) {
        let position = u64::from(u32::from_be_bytes(*position));
        let last = boundaries.last().copied().unwrap_or(0);
        if (last.saturating_add(chunk_bytes)..segment.len).contains(&position) {
            boundaries.push(position);
        }
    }
    boundaries
}

fn add_nanos(total: &AtomicU64, since: Instant) {
    let nanos = u64::try_from(since.elapsed().as_nanos()).unwrap_or(u64::MAX);
    total.fetch_add(nanos, Ordering::Relaxed);
}
