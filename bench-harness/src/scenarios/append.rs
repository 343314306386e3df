//! Times the appends, reads and recovery of a partition log. Appends and recovery are compared with plain writes and
//! reads of the same bytes, to show the log's overhead.
//!
//! [`batches`] compares appends with Kafka's. `b.size` picks a value for a smoke, default or full run.

mod batches;

use std::hint::black_box;
use std::iter::repeat_n;
use std::os::unix::fs::FileExt;

use redrive::log::ReadUpTo;
use redrive::types::Offset;

use crate::logs::{self, NOW_MS, ONE_THREAD, RECORD};
use crate::read;
use crate::suite::{Bench, Benchmark, Outcome, Unit, timed};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "append",
    "Appends, reads and segment recovery",
    "One partition in Kafka's mode, `PageCache`, with 16 KiB batches or 200-byte coordinator records. The 16 KiB read runs first \
     and pays the mapping's page faults. The recovery is a whole `Logs::open`. The cases that have a floor are in CPU time \
     per batch.",
    |b| {
        let append_bytes = b.size(1, 128, 256) << 20;
        let recovery_bytes = b.size(1, 256, 512) << 20;
        measure(b, append_bytes, recovery_bytes)?;
        batches::measure(b)
    },
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([1, 1], [3, 3]);

const BATCH_BYTES: usize = 16 << 10;

/// Each append case writes `append_bytes` per round, and the log that is read and recovered has `recovery_bytes`.
fn measure(b: &mut Bench, append_bytes: u64, recovery_bytes: u64) -> Outcome {
    for _ in b.rounds() {
        follower(b, append_bytes)?;
        for records_per_append in [64, 256, 1024] {
            coordinator(b, append_bytes, records_per_append)?;
        }
        reads_and_recovery(b, recovery_bytes)?;
    }
    Ok(())
}

/// Returns the seconds for writing `bytes` to a new file `count` times.
fn pwrite(b: &Bench, bytes: &[u8], count: u64) -> Outcome<f64> {
    let pass = || -> Outcome<f64> {
        let file = tempfile::tempfile_in(b.temp_dir()?)?;
        let (written, seconds) =
            timed(|| (0..count).try_for_each(|n| file.write_all_at(bytes, n * bytes.len() as u64)));
        Ok(written.map(|()| seconds)?)
    };
    // In a VM, pages that were just freed are cheaper to get than others. The log will reuse the pages that this file
    // frees. To give the baseline the same advantage, run it twice and time the second pass.
    pass()?;
    pass()
}

/// Compares a follower's appends of 16 KiB batches with `pwrite`.
fn follower(b: &mut Bench, bytes: u64) -> Outcome {
    let dir = b.temp_dir()?;
    let mut batch = logs::batch(BATCH_BYTES)?;
    let count = bytes / batch.len() as u64;
    let plain = pwrite(b, &batch, count)?;

    let log = logs::open_log(dir.path(), "follower-0");
    let ((), own) = timed(|| (0..count as i64).for_each(|offset| logs::append_at(&log, &mut batch, offset)));
    assert_eq!(log.log_end_offset(), Offset(count as i64));
    b.pair(
        ["follower append, per batch", "pwrite, per batch"],
        Unit::Seconds,
        [own, plain].map(|all| all / count as f64),
    );
    Ok(())
}

/// Compares appends of `count` coordinator records at a time with `pwrite`.
fn coordinator(b: &mut Bench, bytes: u64, count: usize) -> Outcome {
    let dir = b.temp_dir()?;
    let batches = logs::coordinator_batches(count)?;
    let appends = bytes / batches.bytes().len() as u64;
    let plain = pwrite(b, batches.bytes(), appends)?;

    let log = logs::open_log(dir.path(), "coordinator-0");
    let append = |_| log.append_as_coordinator(repeat_n(RECORD, count), 0, NOW_MS).map(drop);
    let (appended, own) = timed(|| (0..appends).try_for_each(append));
    appended?;
    let records = appends * count as u64;
    assert_eq!(log.log_end_offset(), Offset(records as i64));
    let names = ["append", "pwrite"].map(|name| format!("{name} of {count} records, per record"));
    b.pair(names, Unit::Seconds, [own, plain].map(|all| all / records as f64));
    Ok(())
}

/// Fills a log with about `bytes`, and times reads of three sizes. Then compares its crash recovery with a plain read.
fn reads_and_recovery(b: &mut Bench, bytes: u64) -> Outcome {
    let dir = b.temp_dir()?;
    let mut batch = logs::batch(BATCH_BYTES)?;
    // The log gets at most 1 GiB, so that it has one segment.
    let count = (bytes.min(1 << 30) / batch.len() as u64) as i64;
    let log = logs::open_log(dir.path(), "recovered-0");
    (0..count).for_each(|offset| logs::append_at(&log, &mut batch, offset));

    let reads = b.size(100_u64, 20_000, 20_000);
    let at_least_one = true;
    for kib in [16, 128, 1024] {
        let ((), seconds) = timed(|| {
            for number in 0..reads {
                // The offsets are scattered, so that no prefetcher can follow them.
                let offset = Offset((number.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 20) as i64 % count);
                black_box(log.read(offset, kib << 10, ReadUpTo::LogEnd, at_least_one).expect("a read"));
            }
        });
        b.record(format!("zero-copy read of {kib} KiB"), Unit::Seconds, seconds / reads as f64);
    }

    // The close syncs the log, so that no writeback disturbs the recovery.
    log.close()?;
    logs::forget_shutdown(dir.path())?;

    let plain = read::first(&logs::files(dir.path(), "log")?, ONE_THREAD)?;
    let (log, own) = timed(|| logs::open_log(dir.path(), "recovered-0"));
    assert_eq!(log.log_end_offset(), Offset(count));
    b.pair(
        ["crash recovery, per batch", "first read, per batch"],
        Unit::Seconds,
        [own, plain].map(|all| all / count as f64),
    );
    Ok(())
}
