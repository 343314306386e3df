//! A baseline for the benchmarks: only the framing and CRC checks of a load, which no checked load can avoid.

use super::fast_path::RunScratch;
use super::layout::{RUN_START, RunPrefetcher, batch_size};
use crate::format::batch::BatchFrame;
use crate::replay::scan::ScanWindow;
use crate::sys::machine::cpu::{Cpu, CpuKind, Work, loops};

/// The number of loops that [`RunScratch::frame`] runs: one for the framing, and one for the CRCs.
const FRAME_LOOPS: usize = 2;

/// Steps through the batches of a segment of `__transaction_state` and checks each CRC, with the code that a load uses.
/// It parses no value and builds no map. Returns the position after the last intact batch.
pub fn check_crcs(segment: &[u8]) -> usize {
    CpuKind::detect().run(CheckRuns { segment, scratch: &mut RunScratch::boxed() })
}

struct CheckRuns<'a> {
    segment: &'a [u8],
    scratch: &'a mut RunScratch,
}

impl Work for CheckRuns<'_> {
    type Output = usize;
    type Loop = loops::CheckRuns;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> usize {
        let Self { segment, scratch } = self;
        let mut position = 0;
        let checks_crcs = true;
        loop {
            // Check a run of adjacent single-record batches on the fast path. `view` has the run's bytes.
            if let Some((view, singles @ [.., last], mut prefetcher)) =
                scratch.frame(cpu, ScanWindow::exact(segment, 0), position, checks_crcs)
            {
                // A load has two more loops over each run, which also prefetch the next one. Do their prefetches here.
                (0..singles.len() * (RunPrefetcher::LOOPS - FRAME_LOOPS)).for_each(|_| prefetcher.step(view));
                // Continue after the run's last batch. In the view, the run starts at `RUN_START`.
                let run_end = last.start() + batch_size(view, last.start());
                position += run_end - RUN_START;
                continue;
            }
            // The fast path declined, so check one batch of any kind.
            match BatchFrame::new(&segment[position..]) {
                Ok(frame) if frame.verify().is_ok() => position += frame.size(),
                _ => return position,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::batch::coordinator::CoordinatorBatches;
    use crate::format::transaction_log::encode_key;
    use crate::format::types::Offset;

    #[test]
    fn the_check_ends_at_the_first_batch_with_a_wrong_crc() {
        let mut key = Vec::new();
        encode_key(b"billing", &mut key).unwrap();
        let mut batches = CoordinatorBatches::new(Offset(0), 0);
        let count = if cfg!(miri) { 4 } else { 600 };
        for _ in 0..count {
            batches.push(0, &key, Some(&[0; 70])).unwrap();
        }
        let intact = batches.bytes();
        assert_eq!(check_crcs(intact), intact.len());
        let batch_bytes = intact.len() / count;
        for number in [0, count / 2, count - 1] {
            let mut damaged = intact.to_vec();
            damaged[(number + 1) * batch_bytes - 2] ^= 1;
            assert_eq!(check_crcs(&damaged), number * batch_bytes);
        }
    }
}
