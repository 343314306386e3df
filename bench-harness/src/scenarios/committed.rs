//! Times three operations on a log of transactions: scanning its batch headers, opening it, and consuming it. The
//! baselines are memory latency, plain reads of the files, and `read_uncommitted`.
//!
//! [`fetches`] compares `Log::fetch` with Kafka's, and [`served`] compares whole brokers.

mod fetches;
mod served;

use std::fs;
use std::hint::black_box;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Instant;

use redrive::batch::BatchBuilder;
use redrive::internals::Frame;
use redrive::log::Log;
use redrive::producer_state::Isolation;
use redrive::types::{Offset, ProducerId};

use crate::logs::{self, NOW_MS, ONE_THREAD};
use crate::read;
use crate::suite::{Bench, Benchmark, Outcome, Unit, timed};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "committed",
    "Committed reads",
    "Warm logs of 20 interleaved producers, with 10% of the transactions aborted. Times are per batch of one \
     record. `Logs::open` without producer snapshots rebuilds the open transactions from batch headers. The cases that \
     have a floor are in CPU time: per fetch, per record of a read, or per GB served. Kafka is not timed on logs with \
     many aborts, because it rereads its transaction index for every fetch.",
    |b| {
        let log_bytes = b.size(1, 256, 1024) << 20;
        let chase_bytes = b.size(1, 256, 512) << 20;
        measure(b, log_bytes, chase_bytes)?;
        fetches::measure(b)?;
        served::measure(b)
    },
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([2, 3], [4, 5])
.child(super::server::serve);

const LOG: &str = "log-0";
/// Producers whose transactions are open at once.
const PRODUCERS: usize = 20;
/// Batches of a transaction.
const TRANSACTION_BATCHES: usize = 10;
/// The approximate bytes of a batch's header, its key and its record's framing.
const BATCH_OVERHEAD: usize = 75;
/// Bytes that are appended at once.
const APPEND_BYTES: usize = 1 << 20;

/// Measures one log of large batches and one of small batches, each of `log_bytes`. Memory latency is measured by
/// chasing pointers through a buffer of `chase_bytes`, which should exceed every CPU cache.
fn measure(b: &mut Bench, log_bytes: u64, chase_bytes: usize) -> Outcome {
    let dir = b.temp_dir()?;
    let chain = PointerChain::new(chase_bytes);
    // Each log has a log directory of its own, so that it can be opened alone.
    write(&dir.path().join("large"), LOG, 16 << 10, log_bytes);
    write(&dir.path().join("small"), LOG, 200, log_bytes);

    for (size, name) in b.rounds().flat_map(|_| [("16 KiB", "large"), ("200 B", "small")]) {
        let root = dir.path().join(name);
        // Without snapshots, opening must rebuild the open transactions from the batch headers.
        logs::files(&root, "snapshot")?.iter().try_for_each(fs::remove_file)?;
        let (log, open_seconds) = timed(|| logs::open_log(&root, LOG));
        assert!(log.last_stable_offset() <= log.log_end_offset() && !log.ongoing_transactions().is_empty());

        // Take the fastest of three scans.
        let scans = (0..3).map(|_| scan_headers(&log));
        let HeaderScan { batches, seconds_per_batch } =
            scans.min_by(|a, b| a.seconds_per_batch.total_cmp(&b.seconds_per_batch)).unwrap_or_default();
        let [first_read_seconds, reread_seconds] =
            read::first_and_best(&logs::files(&root, "log")?, ONE_THREAD)?;

        let [scan, open, first_read, reread] =
            ["header scan", "open", "first read", "repeated read"].map(|case| format!("{case}, {size}"));
        b.record(&scan, Unit::Seconds, seconds_per_batch);
        b.pair([&open, &reread], Unit::Seconds, [open_seconds / batches, reread_seconds / batches]);
        b.record(&first_read, Unit::Seconds, first_read_seconds / batches);
        b.speedup(open, first_read);

        // With large batches, each header is a cache miss, so latency limits the scan. With small ones, bandwidth does.
        if name == "large" {
            b.record("memory latency", Unit::Seconds, chain.chase());
            b.speedup(scan, "memory latency");
        } else {
            b.speedup(scan, reread);
            let times = [Isolation::ReadCommitted, Isolation::ReadUncommitted]
                .map(|isolation| consume(&log, isolation));
            b.pair(["read_committed, 200 B", "read_uncommitted, 200 B"], Unit::Seconds, times);
        }
        log.close()?;
    }
    Ok(())
}

/// Writes a log in which the producers take turns. A tenth of their transactions are aborted, and the last ones stay
/// open.
pub(crate) fn write(dir: &Path, name: &str, batch_bytes: usize, log_bytes: u64) {
    let log = logs::open_log(dir, name);
    let value: Vec<u8> = (0..batch_bytes - BATCH_OVERHEAD).map(|i| (i * 31 % 251) as u8).collect();
    let batch_per_producer = |build: &dyn Fn(ProducerId) -> Outcome<Vec<u8>>| -> Vec<Vec<u8>> {
        (0..PRODUCERS as i64).map(|producer| build(ProducerId(producer)).expect("a batch")).collect()
    };
    let mut data = batch_per_producer(&|id| data_batch(id, &value));
    let mut commit_markers = batch_per_producer(&|id| logs::marker_batch(Offset(0), id, 0, true));
    let mut abort_markers = batch_per_producer(&|id| logs::marker_batch(Offset(0), id, 0, false));

    let mut next_offset = 0_usize;
    let mut bytes = Vec::with_capacity(2 * APPEND_BYTES);
    while log.size() < log_bytes {
        bytes.clear();
        while bytes.len() < APPEND_BYTES {
            let producer = next_offset % PRODUCERS;
            let batch = if !is_marker(next_offset) {
                &mut data[producer]
            } else if is_committed(next_offset) {
                &mut commit_markers[producer]
            } else {
                &mut abort_markers[producer]
            };

            // A batch starts with its base offset.
            batch[..8].copy_from_slice(&(next_offset as i64).to_be_bytes());
            bytes.extend_from_slice(batch);
            next_offset += 1;
        }
        log.append_as_follower(&bytes, 0, NOW_MS).expect("an append");
    }
    log.close().expect("closed");
}

/// Whether [`write()`] puts a marker at this offset.
fn is_marker(offset: usize) -> bool {
    let producer = offset % PRODUCERS;
    let turn = offset / PRODUCERS;
    // Adding the producer's number staggers the ends of the transactions.
    (turn + producer) % (TRANSACTION_BATCHES + 1) == TRANSACTION_BATCHES
}

/// Whether the producer of the batch at this offset commits its transactions. Every tenth producer aborts them.
fn is_committed(offset: usize) -> bool {
    !(offset % PRODUCERS).is_multiple_of(10)
}

/// Builds a transactional batch of one record. The caller sets its base offset.
fn data_batch(producer_id: ProducerId, value: &[u8]) -> Outcome<Vec<u8>> {
    let mut builder = BatchBuilder::new(Offset(0));
    builder.producer(producer_id, 0, 0).transactional().leader_epoch(0);
    Ok(builder.push(&logs::record(NOW_MS, b"k", value))?.build()?)
}

#[derive(Default)]
struct HeaderScan {
    batches: f64,
    seconds_per_batch: f64,
}

/// Times a scan of the batch headers of the whole log.
fn scan_headers(log: &Log) -> HeaderScan {
    let view = log.view();
    let mut batches = 0_u64;
    let mut sum = 0;
    let started = Instant::now();
    for segment in view.segments() {
        let visited = segment.visit_from(segment.base_offset(), |found| {
            batches += 1;
            if let Frame::Batch(frame) = &found.frame {
                sum ^= frame.producer_id().0 ^ i64::from(frame.attributes());
            }
            Ok(ControlFlow::Continue(()))
        });
        visited.expect("a sound segment");
    }
    black_box(sum);
    HeaderScan {
        batches: batches as f64,
        seconds_per_batch: started.elapsed().as_secs_f64() / batches as f64,
    }
}

/// Returns seconds per record below the last stable offset, counting filtered records too.
pub(crate) fn consume(log: &Log, isolation: Isolation) -> f64 {
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    let mut records = log.records(Offset(0), isolation);
    let end = log.last_stable_offset();
    let ((), seconds) = timed(|| {
        while let Some(record) = records.next().expect("a record")
            && record.offset < end
        {
            black_box(record.value);
        }
    });
    seconds / end.0 as f64
}

/// Cache lines in a random cycle. Each holds the number of the next, so that no load can start before the previous one
/// ends.
struct PointerChain {
    lines: Vec<[u32; 16]>,
}

impl PointerChain {
    fn new(bytes: usize) -> Self {
        let count = bytes / 64;
        let mut order: Vec<u32> = (0..count as u32).collect();
        let mut random = 1_u64;
        // Sattolo's shuffle gives one cycle through all lines.
        for last in (1..count).rev() {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            order.swap(last, (random >> 33) as usize % last);
        }
        Self { lines: order.into_iter().map(|next| [next; 16]).collect() }
    }

    /// Follows the cycle, and returns the seconds per load from memory.
    fn chase(&self) -> f64 {
        let loads = self.lines.len().min(2_000_000);
        let mut at = 0_u32;
        let started = Instant::now();
        for _ in 0..loads {
            at = self.lines[at as usize][0];
        }
        black_box(at);
        started.elapsed().as_secs_f64() / loads as f64
    }
}
