//! Times [`Log::fetch`], at random offsets and through a whole log. Each time includes what a caller must do to get the
//! records: `Fetch::records` checks the CRCs, and skips markers and aborted transactions.

use redrive::log::{FetchLimits, Log};
use redrive::producer_state::Isolation;
use redrive::types::Offset;

use super::{BATCH_OVERHEAD, is_committed, is_marker, write};
use crate::logs;
use crate::scenarios::CLEAN_SHUTDOWN;
use crate::scenarios::table_logs::scramble;
use crate::suite::{Bench, Outcome, Unit, alternating, timed};

const LOG: &str = "fetched-0";
const BATCH_BYTES: usize = 200;
const BUDGET_SECONDS: u64 = 8;

const RANDOM: &str = "fetch at a random offset";
const COMMITTED: &str = "fetch, read_committed";
const UNCOMMITTED: &str = "fetch, read_uncommitted";

/// A summary of the records that a reader got, which is cheap enough to keep inside a timed loop.
#[derive(Debug, Default, PartialEq)]
struct FetchedRecords {
    count: u64,
    offset_sum: i64,
    value_bytes: usize,
}

impl FetchedRecords {
    /// Summarises the records that were written at these offsets.
    fn written_at(offsets: impl IntoIterator<Item = usize>) -> Self {
        let mut records = Self::default();
        for offset in offsets {
            records.add(Offset(offset as i64), BATCH_BYTES - BATCH_OVERHEAD);
        }
        records
    }

    fn add(&mut self, offset: Offset, value_bytes: usize) {
        self.count += 1;
        self.offset_sum += offset.0;
        self.value_bytes += value_bytes;
    }

    /// Fetches once and adds the records. Returns the offset of the next fetch.
    fn fetch(
        &mut self,
        log: &Log,
        from: Offset,
        limits: &FetchLimits,
        isolation: Isolation,
    ) -> Outcome<Offset> {
        let mut records = log.fetch(from, limits, isolation)?.records();
        while let Some(record) = records.next()? {
            self.add(record.offset, record.value.map_or(0, <[u8]>::len));
        }
        Ok(records.next_offset())
    }
}

pub(super) fn measure(b: &mut Bench, log_bytes: u64) -> Outcome {
    let dir = b.temp_dir()?;
    write(dir.path(), LOG, BATCH_BYTES, log_bytes);
    let log = logs::open(dir.path(), LOG, CLEAN_SHUTDOWN);
    log.update_high_watermark(log.log_end_offset())?;
    b.record("fetch, log size", Unit::Bytes, log.size() as f64);

    let data_below = |end: Offset| (0..end.0 as usize).filter(|offset| !is_marker(*offset));
    let all = FetchedRecords::written_at(data_below(log.log_end_offset()));
    let committed = FetchedRecords::written_at(
        data_below(log.last_stable_offset()).filter(|offset| is_committed(*offset)),
    );
    let scans =
        [(COMMITTED, Isolation::ReadCommitted, &committed), (UNCOMMITTED, Isolation::ReadUncommitted, &all)];

    // The first read pays the page faults of the mapping, and is not counted.
    fetch_all(&log, Isolation::ReadCommitted)?;

    let log_end = log.log_end_offset().0 as u64;
    let mut random_offsets =
        (0..).map(|number| (scramble(number) % log_end) as usize).filter(|offset| !is_marker(*offset));
    for round in b.rounds_within(BUDGET_SECONDS) {
        for (case, isolation, expected) in alternating(round, scans) {
            record(b, case, expected, || fetch_all(&log, isolation))?;
        }

        let offsets = Vec::from_iter(random_offsets.by_ref().take(b.size(100, 50_000, 50_000)));
        let expected = FetchedRecords::written_at(offsets.iter().copied());
        record(b, RANDOM, &expected, || fetch_each(&log, &offsets))?;
    }
    b.cost(COMMITTED, UNCOMMITTED);
    Ok(log.close()?)
}

/// Runs `read`, checks its answer, and records its time per returned record.
fn record(
    b: &mut Bench,
    case: &str,
    expected: &FetchedRecords,
    read: impl FnOnce() -> Outcome<FetchedRecords>,
) -> Outcome {
    let (fetched, seconds) = timed(read);
    b.same_answer(case, &fetched?, expected)?;
    b.record(case, Unit::Seconds, seconds / expected.count as f64);
    b.record(format!("{case}, records"), Unit::Count, expected.count as f64);
    Ok(())
}

/// Reads the log as a consumer does, until a fetch makes no progress.
fn fetch_all(log: &Log, isolation: Isolation) -> Outcome<FetchedRecords> {
    let mut fetched = FetchedRecords::default();
    let mut offset = Offset(0);
    loop {
        let next = fetched.fetch(log, offset, &FetchLimits::default(), isolation)?;
        if next == offset {
            return Ok(fetched);
        }
        offset = next;
    }
}

/// Fetches the one batch at each offset.
fn fetch_each(log: &Log, offsets: &[usize]) -> Outcome<FetchedRecords> {
    let one_batch = FetchLimits { bytes_max: 1, at_least_one: true };
    let mut fetched = FetchedRecords::default();
    for &offset in offsets {
        fetched.fetch(log, Offset(offset as i64), &one_batch, Isolation::ReadUncommitted)?;
    }
    Ok(fetched)
}
