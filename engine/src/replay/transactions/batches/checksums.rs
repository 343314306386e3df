//! The second loop of the fast path, which checks the CRCs of a run.
//!
//! A simple loop would compute each batch's CRC from byte 21 to its end, with branches for the last bytes. Here the
//! range is extended at its *start* to whole blocks of 32 bytes, and that padding is masked out. So all batches with
//! the same number of blocks, called a *size class*, take the same instructions:
//!
//! ```text
//!        first    start + CRC_START                                end
//!          │ padding │ attributes … │    32 bytes    │    32 bytes   │
//!          └─────── 32 bytes ───────┘
//! ```
//!
//! While it works, this loop also prefetches the next run, one cache line (`BLOCK`) with each step of the prefetcher.

use super::framing::{CLASSES, CRC_BLOCK, FramedRun};
use super::layout::{RUN_START, RunPrefetcher, RunView, ViewSpan, bytes, is_in_view};
use crate::format::batch::{CRC_START, has_valid_crc};
use crate::sys::machine::cpu::{BLOCK, Cpu};
use crate::sys::machine::crc::Padded;

/// The number of batches whose CRCs are computed together. The CPU does not look far enough ahead to overlap them by
/// itself.
const TOGETHER: usize = 3;
/// The position of the stored CRC in a batch.
const CRC_AT: usize = CRC_START - size_of::<u32>();
/// The bytes that [`Cpu::crc32c_padded`] is given, of which it uses the first blocks.
const PADDED_BYTES: usize = 512;
/// The fast path's other loops each prefetch one cache line of the next run per batch, this many in all. For larger
/// batches, this loop prefetches the remaining lines.
const LINES_OF_OTHER_LOOPS: usize = RunPrefetcher::LOOPS - 1;

const _: () =
    assert!(CRC_BLOCK - 1 <= RUN_START + CRC_START, "the padding of the first batch starts in the view");
const _: () = assert!(CRC_BLOCK * (CLASSES - 2) <= PADDED_BYTES && is_in_view(PADDED_BYTES));

/// Checks the CRCs of a run. Returns the advanced prefetcher, or `None` if any CRC is wrong.
#[inline(always)]
pub(super) fn check(
    cpu: impl Cpu,
    view: &RunView,
    batches: &FramedRun,
    mut prefetcher: RunPrefetcher,
) -> Option<RunPrefetcher> {
    let mut wrong = 0;
    for (blocks, spans) in batches.by_size.lists() {
        // The usual sizes get loops without inner branches.
        wrong |= match blocks {
            4 => differences(cpu, view, &mut prefetcher, spans, 4),
            5 => differences(cpu, view, &mut prefetcher, spans, 5),
            6 => differences(cpu, view, &mut prefetcher, spans, 6),
            7 => differences(cpu, view, &mut prefetcher, spans, 7),
            8 => differences(cpu, view, &mut prefetcher, spans, 8),
            blocks if blocks < CLASSES - 1 => differences(cpu, view, &mut prefetcher, spans, blocks),
            // The last class has batches of any larger size.
            _ => {
                for &[start, end] in spans {
                    let batch = &view[start.into()..end.into()];
                    (LINES_OF_OTHER_LOOPS..batch.len() / BLOCK).for_each(|_| prefetcher.step(view));
                    wrong |= u32::from(!has_valid_crc(batch, cpu));
                }
                0
            }
        };
    }
    (wrong == 0).then_some(prefetcher)
}

/// Checks the batches of one size class, whose CRCs cover `blocks` blocks. Returns 0 if all are correct, and otherwise
/// the bits in which any CRC differs from the stored one.
#[inline(always)]
fn differences(
    cpu: impl Cpu,
    view: &RunView,
    prefetcher: &mut RunPrefetcher,
    spans: &[ViewSpan],
    blocks: usize,
) -> u32 {
    let mut wrong = 0;
    let (groups, rest) = spans.as_chunks::<TOGETHER>();
    // Fill an incomplete last group with repeats of the last batch.
    let last_group = rest.last().map(|last| std::array::from_fn(|number| *rest.get(number).unwrap_or(last)));

    for group in groups.iter().chain(&last_group) {
        let mut messages = [Padded { bytes: bytes(view, 0), padding: 0 }; TOGETHER];
        let mut stored = [0; TOGETHER];
        for number in 0..TOGETHER {
            let [start, end] = group[number];
            let start = usize::from(start);
            let first = usize::from(end.wrapping_sub((CRC_BLOCK * blocks) as u16));
            let padding = (start + CRC_START).wrapping_sub(first);
            // For a batch of this size class, nothing above has wrapped. So `% CRC_BLOCK` below changes nothing, and
            // only tells the compiler the range of the padding.
            debug_assert!(padding < CRC_BLOCK, "the batch is of this size class");
            messages[number] =
                Padded { bytes: bytes::<PADDED_BYTES>(view, first), padding: padding % CRC_BLOCK };
            stored[number] = u32::from_be_bytes(*bytes(view, start + CRC_AT));
            // Prefetch the batch's size in cache lines, less the lines that the other loops fetch, but at least one.
            let lines = blocks / (BLOCK / CRC_BLOCK);
            let steps = lines.max(RunPrefetcher::LOOPS) - LINES_OF_OTHER_LOOPS;
            (0..steps).for_each(|_| prefetcher.step(view));
        }

        let sums = cpu.crc32c_padded(messages, blocks);
        for number in 0..TOGETHER {
            wrong |= sums[number] ^ stored[number];
        }
    }
    wrong
}
