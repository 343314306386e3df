//! Divides a partition into chunks, and lets the threads that scan them take turns within each segment.
//!
//! A chunk has about 1 MiB. It starts at a position from the segment's offset index, which may be wrong. So threads
//! scan their chunks in parallel, but confirm them in order: when it is a chunk's *turn*, its thread checks that the
//! previous chunk ended exactly where this one started. The thread then applies the chunk's candidates.
//!
//! While a long log has enough left for all other threads, a whole segment is one chunk. Its thread then needs neither
//! the index nor a turn, and is the only one that maps the segment.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::MutexGuard;
use tracing::trace_span;

use super::context::LoadContext;
use super::io_mode::IoUsed;
use super::partition_context::{LogRange, is_below_log_start};
use super::scan::OffsetTracker;
use super::stats::PartitionStats;
use crate::format::batch::HEADER_LEN;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::segment::index::OffsetIndexEntry;
use crate::log::segment::index::stored::StoredIndex;
use crate::log::{LogListing, SegmentInfo};
use crate::sys::machine::sync::{Condvar, Mutex};

/// The default chunk size. Kafka's `transaction.state.log.load.buffer.size` is 5 MiB.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;
/// The minimum chunk size: a batch header.
pub(crate) const CHUNK_BYTES_MIN: usize = HEADER_LEN;

/// The most bytes of an offset index that are read for hints; Kafka's default size is 10 MiB.
const INDEX_BYTES_MAX: usize = 64 << 20;
/// A segment of fewer chunks than this is always divided. Its index is small, and so is the gain from not reading it.
const WHOLE_SEGMENT_CHUNKS_MIN: u64 = 16;
/// How often a thread polls for its turn before it yields: about 50 µs.
const POLLS: usize = if cfg!(miri) { 1 } else { 4000 };
/// How long a thread then yields before it sleeps. This is longer than the scan of a cached chunk. With a shorter time,
/// a thread would sleep, wake late, and so pass its turn on so late that the next thread sleeps too. Every chunk would
/// then cost a wake-up.
const YIELDING: Duration = Duration::from_millis(if cfg!(miri) { 0 } else { 2 });

/// The number of threads that scans this many chunks soonest.
///
/// Starting a thread and faulting in its buffers delays a load about as much as scanning one chunk. So n threads take
/// the time of `chunks / n + n` chunks, which is least at the square root.
pub(crate) fn threads_that_pay(chunks: usize) -> usize {
    (chunks as f64).sqrt().ceil() as usize
}

/// The chunks of one partition, and whose turn it is in each segment.
#[derive(Debug)]
pub(super) struct Chunks {
    queue: Mutex<ChunkQueue>,
    /// For each segment, the number of the chunk whose turn it is. It changes only while `queue` is locked, and is
    /// polled without that lock.
    turns: Vec<AtomicUsize>,
    /// Notified when a turn is passed on, or a worker panics.
    turn_passed: Condvar,
}

/// The chunks in log order, and the progress of each segment.
#[derive(Debug, Default)]
pub(super) struct ChunkQueue {
    chunks: Vec<SegmentChunk>,
    /// The number of chunks that were claimed, which is also the index of the next one.
    claimed: usize,
    /// The number of chunks that were completed. If there are no chunks, `claim_if_empty` sets it to 1.
    completed: usize,
    pub(super) segments: Vec<SegmentProgress>,
    /// The first segment that was closed, or the number of segments if none was. Later segments need not be read.
    first_closed: usize,
}

/// A part of a segment that one worker takes.
#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentChunk {
    pub(super) segment: usize,
    /// The chunk's number within its segment.
    pub(super) number: usize,
    /// The chunk has the batches that start in `from..until`, as byte positions in the segment.
    pub(super) from: u64,
    pub(super) until: u64,
}

/// How far the chunks of a segment have been confirmed.
#[derive(Debug)]
pub(super) struct SegmentProgress {
    /// The position after the last confirmed batch. It is known to be a batch boundary.
    pub(super) confirmed_end: u64,
    /// The offsets of the confirmed batches.
    pub(super) tracker: OffsetTracker,
    pub(super) stats: PartitionStats,
    pub(super) state: SegmentScanState,
}

/// Whether, and why, the parallel scan of a segment has stopped early.
#[derive(Debug)]
pub(super) enum SegmentScanState {
    /// In progress, or completed without a problem.
    Open,
    /// A batch cannot be used. The sequential slow path will read it again and find out why.
    Problem,
    /// Reading or applying a chunk has failed, or the load was cancelled.
    Failed(Error),
}

impl ChunkQueue {
    /// Whether this segment or an earlier one was closed, so that nothing more of it is to be applied.
    pub(super) fn is_closed(&self, segment: usize) -> bool {
        segment > self.first_closed || !matches!(self.segments[segment].state, SegmentScanState::Open)
    }

    /// Stops the scan of a segment, and of all later ones.
    pub(super) fn close(&mut self, segment: usize, reason: SegmentScanState) {
        let state = &mut self.segments[segment].state;
        let replaces_state = match state {
            SegmentScanState::Open => true,
            // A worker that finds a bad batch still applies the batches before it. If that fails, the failure is
            // earlier in the log than the bad batch, so it takes priority.
            SegmentScanState::Problem => matches!(reason, SegmentScanState::Failed(_)),
            SegmentScanState::Failed(_) => false,
        };
        if replaces_state {
            *state = reason;
        }
        self.first_closed = self.first_closed.min(segment);
    }
}

impl Chunks {
    pub(super) fn new(range: LogRange<'_>, context: &LoadContext<'_>) -> Self {
        let LogRange { listing, start, .. } = range;
        let log_start = listing.log_start_offset();
        let mut queue = ChunkQueue { first_closed: listing.segments.len(), ..ChunkQueue::default() };

        let mut later_bytes = listing.bytes();
        for (segment, info) in listing.segments.iter().enumerate() {
            later_bytes -= info.len;
            let entry = start.entry(listing, segment);
            queue.segments.push(SegmentProgress {
                confirmed_end: entry.position,
                tracker: OffsetTracker::from(entry.offset),
                stats: PartitionStats::default(),
                state: SegmentScanState::Open,
            });

            // Skip a segment that a checkpoint or an earlier load covers to its end, or that is below the log start.
            let is_entered_at_end = entry.position > 0 && entry.position == info.len;
            let is_covered = segment < start.segment || is_entered_at_end;
            if is_covered || is_below_log_start(listing, segment, log_start) {
                continue;
            }
            let boundaries = if stays_whole(info.len - entry.position, later_bytes, context) {
                vec![entry.position]
            } else {
                boundaries(info, entry.position, context)
            };
            for (number, &from) in boundaries.iter().enumerate() {
                let until = boundaries.get(number + 1).copied().unwrap_or(info.len);
                queue.chunks.push(SegmentChunk { segment, number, from, until });
            }
        }

        let turns = listing.segments.iter().map(|_| AtomicUsize::new(0)).collect();
        Self { queue: Mutex::new(queue), turns, turn_passed: Condvar::new() }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, ChunkQueue> {
        self.queue.lock()
    }

    /// For each segment, the offset after its last batch, or `None` unless the scan reached the end of its file.
    pub(super) fn segment_ends(&self, log: &LogListing) -> Vec<Option<Offset>> {
        let end = |(progress, segment): (&SegmentProgress, &SegmentInfo)| match progress.state {
            SegmentScanState::Open if progress.confirmed_end == segment.len => progress.tracker.end,
            _ => None,
        };
        self.queue.lock().segments.iter().zip(&log.segments).map(end).collect()
    }

    /// Whether any chunk is unclaimed.
    pub(super) fn has_unclaimed(&self) -> bool {
        let queue = self.queue.lock();
        queue.claimed < queue.chunks.len()
    }

    /// The worker that completes the last chunk finishes the partition. If there are no chunks, this chooses that
    /// worker instead: it returns true to its first caller only.
    pub(super) fn claim_if_empty(&self) -> bool {
        let mut queue = self.queue.lock();
        if !queue.chunks.is_empty() || queue.completed > 0 {
            return false;
        }
        queue.completed = 1;
        true
    }

    /// Records the result of a claimed chunk. True if it was the last of the partition.
    pub(super) fn complete(&self, chunk: SegmentChunk, result: Result<(), Error>) -> bool {
        // Wait for the turn before recording an error, because an error in an earlier chunk takes priority.
        let mut queue = if result.is_err() { self.await_turn(chunk) } else { self.queue.lock() };
        if let Err(error) = result {
            queue.close(chunk.segment, SegmentScanState::Failed(error));
        }
        self.pass_turn(&queue, chunk);
        queue.completed += 1;
        queue.completed == queue.chunks.len()
    }

    /// Claims the next chunk.
    pub(super) fn claim_next(&self) -> Option<SegmentChunk> {
        let mut queue = self.queue.lock();
        let chunk = *queue.chunks.get(queue.claimed)?;
        queue.claimed += 1;
        Some(chunk)
    }

    /// Waits for the earlier chunks of the segment. They were claimed first and never wait for later ones, so this
    /// cannot deadlock.
    pub(super) fn await_turn(&self, chunk: SegmentChunk) -> MutexGuard<'_, ChunkQueue> {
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

        let mut queue = self.queue.lock();
        self.turn_passed.wait_while(&mut queue, |queue| is_early() && !queue.is_closed(chunk.segment));
        queue
    }

    /// Lets the next chunk of the segment proceed. `_locked` shows that the caller holds the queue's lock.
    pub(super) fn pass_turn(&self, _locked: &MutexGuard<'_, ChunkQueue>, chunk: SegmentChunk) {
        self.turns[chunk.segment].fetch_max(chunk.number + 1, Ordering::Relaxed);
        self.turn_passed.notify_all();
    }
}

/// Wakes the threads that wait for a chunk whose worker panicked. The panic propagates to the caller.
///
/// A worker that returns normally must `forget` this guard. Testing `thread::panicking` in `drop` would not work,
/// because that is also true for a load that runs in a destructor during another panic.
pub(super) struct CloseOnPanic<'a> {
    pub(super) chunks: &'a Chunks,
    pub(super) segment: usize,
}

impl Drop for CloseOnPanic<'_> {
    fn drop(&mut self) {
        self.chunks.lock().close(self.segment, SegmentScanState::Failed(Error::Cancelled));
        self.chunks.turn_passed.notify_all();
    }
}

/// Whether the `bytes` that are to be scanned in a segment are one chunk. `later_bytes` is the size of all later segments.
fn stays_whole(bytes: u64, later_bytes: u64, context: &LoadContext<'_>) -> bool {
    // Splitting only helps several threads, and direct I/O reads a segment sequentially.
    let is_read_sequentially = context.io == IoUsed::Uring || context.threads == 1;
    // The other threads must have work until this segment is done, even if they are half as fast again.
    let keeps_others_busy = later_bytes >= (bytes + bytes / 2).saturating_mul(context.threads as u64 - 1);
    let chunks = bytes / context.chunk_bytes as u64;
    is_read_sequentially || chunks < 2 || (keeps_others_busy && chunks >= WHOLE_SEGMENT_CHUNKS_MIN)
}

/// The positions at which the chunks of a segment begin. The first is `from`, and the others come from its offset
/// index.
fn boundaries(segment: &SegmentInfo, from: u64, context: &LoadContext<'_>) -> Vec<u64> {
    if !segment.has_index {
        return vec![from];
    }

    // An index that cannot be read gives no hints.
    let path = segment.path.with_extension("index");
    let index =
        StoredIndex::read_prefix::<{ OffsetIndexEntry::BYTES }>(context.storage, &path, INDEX_BYTES_MAX);
    let Ok(index) = index else { return vec![from] };

    // Looking at about 16 entries for each chunk is enough.
    let (entries, _) = index.bytes.as_chunks::<{ OffsetIndexEntry::BYTES }>();
    let chunk_bytes = context.chunk_bytes as u64;
    let chunk_count = segment.len / chunk_bytes;
    let step = entries.len() as u64 / (16 * chunk_count);
    // An entry is a relative offset and a position, of four bytes each.
    let position_of = |[_, _, _, _, position @ ..]: &[u8; 8]| u64::from(u32::from_be_bytes(*position));
    let positions = entries.iter().step_by(step.max(1) as usize).map(position_of);
    choose_starts(positions, from..segment.len, chunk_bytes)
}

/// Chooses the starts of the chunks of `range` among the positions of an index, which may be wrong.
///
/// A chunk ends at the first position that gives it seven eighths of its nominal size. Until KAFKA-806, a follower that
/// caught up wrote one entry for each fetch of just under 1 MiB. The full size would make its chunks twice as long.
fn choose_starts(positions: impl Iterator<Item = u64>, range: Range<u64>, chunk_bytes: u64) -> Vec<u64> {
    let bytes_min = chunk_bytes - chunk_bytes / 8;
    let mut last = range.start;
    let mut starts = vec![last];
    for position in positions {
        if (last.saturating_add(bytes_min)..range.end).contains(&position) {
            starts.push(position);
            last = position;
        }
    }
    starts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_entry_of_a_followers_sparse_index_starts_a_chunk() {
        let positions = [990, 1970, 2965];
        assert_eq!(choose_starts(positions.into_iter(), 0..3500, 1000), [0, 990, 1970, 2965]);
    }

    #[test]
    fn positions_that_are_too_close_go_back_or_leave_the_segment_start_no_chunk() {
        let positions = [50, 600, 1100, 9000, 200, 1500, 2100, 3500];
        assert_eq!(choose_starts(positions.into_iter(), 100..3500, 1000), [100, 1100, 2100]);
    }
}
