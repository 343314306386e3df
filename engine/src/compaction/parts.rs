//! Reads a segment in *parts*: ranges of batches that are small enough to stay in a core's cache.
//!
//! Each step of a pass has work that depends only on the bytes of a part, such as checking CRCs and hashing keys, and
//! work that must follow the order of the log, such as filling the key map and writing. Other threads may do the first
//! kind. The thread of the pass does the second.

use std::num::NonZero;
use std::ops::Range;
use std::sync::mpsc::sync_channel;
use std::thread;

use super::records::RecordReader;
use crate::format::error::Error;
use crate::log::segment::SegmentWalk;
use crate::log::segment::segment::Segment;
use crate::sys::io::Pacer;
use crate::sys::threshold::Threshold;

/// The usual size of a part.
const PART_BYTES: Threshold<u64> = Threshold::new(256 << 10, &[200, 1000]);
/// The results that a thread may have ready.
const PARTS_AHEAD: usize = 4;
/// The threads that rest while commits arrive. One leaves its core to the pass's own thread, and one to the commits.
const THREADS_FOR_COMMITS: usize = 2;

/// Other threads leave a batch that decompresses to more than this to the pass, so that only one is in memory at a time.
const SHARED_DECOMPRESSED_BYTES_MAX: usize = 4 << 20;

/// Where one call of a `read` function should stop, given the `end` of its part. A sparse offset index makes parts of any
/// size.
pub(super) fn bounded_end(walk: &SegmentWalk<'_>, end: u64) -> u64 {
    end.min(walk.position() + 4 * PART_BYTES.get())
}

/// The reader and the threads of a pass.
#[derive(Debug)]
pub(super) struct PartReader {
    /// The reader of the pass's own thread.
    pub(super) reader: RecordReader,
    /// The threads that read parts. With one, that is the pass's own.
    pub(super) threads: NonZero<usize>,
}

impl PartReader {
    /// Divides the bytes `range` of a segment into parts, and returns their ends.
    pub(super) fn split(&self, segment: &Segment, range: Range<u64>) -> Result<Vec<u64>, Error> {
        let step = PART_BYTES.get();
        let mut ends: Vec<u64> = range.clone().step_by(step as usize).skip(1).collect();
        if self.threads.get() > 1 && !ends.is_empty() {
            // Another thread must start at a batch, and only the offset index knows where one is.
            let index = segment.offset_index()?;
            let next_batch = |end| u64::try_from(index.get(index.first_after(end))?.position).ok();
            ends = ends.into_iter().filter_map(next_batch).filter(|end| range.contains(end)).collect();
            ends.dedup();
        }
        ends.push(range.end);
        Ok(ends)
    }

    /// Advances `walk` over the parts that end at `ends`, and passes the results of `read` to `apply`, in order.
    ///
    /// `read` gets a walk and the end of its part. It reads the batches that start before that end. It may stop after
    /// fewer, to bound its memory, and is then called again.
    pub(super) fn read_in_order<'s, T: Send>(
        &mut self,
        walk: &mut SegmentWalk<'s>,
        ends: &[u64],
        read: impl Fn(&mut RecordReader, &mut SegmentWalk<'s>, u64) -> Result<T, Error> + Sync,
        mut apply: impl FnMut(&mut RecordReader, T) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let threads = self.threads.get().min(ends.len());
        let other_threads = if threads > 1 { threads } else { 0 };
        let read = &read;

        thread::scope(|scope| {
            // The threads take the parts in turn. Each stops when its receiver is dropped.
            let mut receivers = Vec::new();
            for first_part in 0..other_threads {
                let (sender, receiver) = sync_channel(PARTS_AHEAD);
                let mut reader = self.reader.for_other_thread(SHARED_DECOMPRESSED_BYTES_MAX);
                let first_walk = walk.clone();
                let read_parts = move || {
                    let mut pacer = Pacer::default();
                    for part in (first_part..ends.len()).step_by(other_threads) {
                        if first_part < THREADS_FOR_COMMITS && pacer.is_busy() {
                            // The pass reads this part itself.
                            if sender.send(None).is_err() {
                                break;
                            }
                            continue;
                        }

                        let mut own_walk = first_walk.clone();
                        if let Some(previous) = part.checked_sub(1) {
                            own_walk.jump_to(ends[previous], first_walk.order().next);
                        }
                        let start = own_walk.position();
                        // The start is only a hint, so an error proves nothing. The pass then reads the part itself.
                        let result = read(&mut reader, &mut own_walk, ends[part]).ok();
                        if sender.send(result.map(|result| (start, own_walk, result))).is_err() {
                            break;
                        }
                    }
                };
                // If the thread cannot start, its channel is closed, and the pass reads those parts too.
                let builder = thread::Builder::new().name(format!("redrive-compact-{first_part}"));
                let _ = builder.spawn_scoped(scope, read_parts);
                receivers.push(receiver);
            }

            let mut receivers = receivers.iter().cycle();
            for &end in ends {
                if let Some(Ok(Some((start, walk_after, result)))) = receivers.next().map(|next| next.recv())
                    && start == walk.position()
                    && start < end
                {
                    // The other thread could not compare its first offset with the previous part's last.
                    walk.next()?;
                    *walk = walk_after;
                    apply(&mut self.reader, result)?;
                }
                while walk.position() < end {
                    let result = read(&mut self.reader, walk, end)?;
                    apply(&mut self.reader, result)?;
                }
            }
            Ok(())
        })
    }
}
