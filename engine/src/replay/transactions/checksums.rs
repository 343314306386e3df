//! The loop of the fast path that checks CRCs.

use super::framing::{Ahead, Batches, CLASSES, Span, View, bytes};
use crate::batch::{CRC_START, has_valid_crc};
use crate::machine::cpu::Cpu;

/// `None` unless all batches have correct CRCs.
#[inline(always)]
pub(super) fn check(cpu: impl Cpu, view: &View, batches: &Batches, mut ahead: Ahead) -> Option<Ahead> {
    let mut wrong = 0;
    for (blocks, spans) in batches.by_size.lists() {
        // The usual sizes get loops without inner branches.
        wrong |= match blocks {
            4 => differences(cpu, view, &mut ahead, spans, 4),
            5 => differences(cpu, view, &mut ahead, spans, 5),
            6 => differences(cpu, view, &mut ahead, spans, 6),
            7 => differences(cpu, view, &mut ahead, spans, 7),
            8 => differences(cpu, view, &mut ahead, spans, 8),
            _ if blocks < CLASSES - 1 => differences(cpu, view, &mut ahead, spans, blocks),
            _ => {
                for &[start, end] in spans {
                    let batch = &view[start.into()..end.into()];
                    (3..batch.len() / 64).for_each(|_| ahead.step(view));
                    wrong |= u32::from(!has_valid_crc(batch, cpu));
                }
                0
            }
        };
    }
    (wrong == 0).then_some(ahead)
}

/// The bits in which any CRC differs from the stored one, for batches with this many 32-byte blocks under it.
#[inline(always)]
fn differences(cpu: impl Cpu, view: &View, ahead: &mut Ahead, spans: &[Span], blocks: usize) -> u32 {
    let mut wrong = 0;
    for [start, end] in spans {
        let start = usize::from(*start);
        let first = usize::from(end.wrapping_sub(32 * blocks as u16));
        (0..blocks.max(8) / 2 - 3).for_each(|_| ahead.step(view));
        let sum = cpu.crc32c_padded(bytes(view, first), (start + CRC_START).wrapping_sub(first) % 32, blocks);
        wrong |= sum ^ u32::from_be_bytes(*bytes(view, start + CRC_START - 4));
    }
    wrong
}
