//! The log workload, compiled into both sides of the comparison with krabka-log.

use std::time::Instant;

/// A partition log of equal batches with one record each.
pub(crate) trait Subject {
    /// Checks the batch's CRC and appends it as a follower, without a sync.
    fn append(&mut self, offset: i64);
    /// Reads at most `bytes` from `offset`, and returns their [`digest`].
    fn read(&self, offset: i64, bytes: u32) -> u64;
}

/// Touches every cache line, so that a zero-copy read pays for its memory too.
pub(crate) fn digest(bytes: &[u8]) -> u64 {
    // Byte 7 is the low byte of the base offset.
    bytes[7..].iter().step_by(64).map(|&byte| u64::from(byte)).sum::<u64>() + bytes.len() as u64
}

/// Appends `count` batches, scans them in reads of 1 MiB, and reads `count` single batches at random.
/// Returns the seconds of each phase and a digest of the reads.
pub(crate) fn run(log: &mut impl Subject, batch_bytes: u32, count: i64) -> ([f64; 3], u64) {
    let started = Instant::now();
    (0..count).for_each(|offset| log.append(offset));
    let appended = started.elapsed();
    let step = (1 << 20) / batch_bytes;
    let scan: u64 =
        (0..count).step_by(step as usize).map(|offset| log.read(offset, step * batch_bytes)).sum();
    let scanned = started.elapsed();
    let offsets =
        (0..count as u64).map(|number| (number.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 20) as i64 % count);
    let random: u64 = offsets.map(|offset| log.read(offset, batch_bytes)).sum();
    (
        [appended, scanned - appended, started.elapsed() - scanned].map(|time| time.as_secs_f64()),
        scan + random,
    )
}
