//! Times the appends to a log of `__transaction_state` under `--data`: alone, during a compaction pass, and until the
//! space of the old segments is free.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use redrive::batch::BatchBuilder;
use redrive::log::{LeaderRequest, Log, LogConfig};
use redrive::transaction_log::TRANSACTION_STATE_TOPIC;
use redrive::types::Offset;
use redrive::{Durability, Logs};

use super::{STATE_LOG, VERSIONS, completed_value, fill, id_at, write_key};
use crate::logs::{self, LEADER_EPOCH, NOW_MS};
use crate::scenarios::arrivals::{Latencies, Window};
use crate::suite::{Bench, Outcome, Unit, alternate, alternating};

/// A pass that takes longer fails the scenario.
pub(super) const PASS_LIMIT: Duration = Duration::from_secs(300);
/// The time between two synced writes.
pub(super) const SYNCED_PERIOD: Duration = Duration::from_millis(2);

/// Whether each append waits for the disk.
#[derive(Clone, Copy, PartialEq)]
enum AppendMode {
    Unsynced,
    Synced,
}

impl AppendMode {
    fn name(self) -> &'static str {
        match self {
            Self::Unsynced => "append",
            Self::Synced => "synced append",
        }
    }

    fn durability(self) -> Durability {
        match self {
            Self::Unsynced => Durability::PageCache,
            Self::Synced => Durability::EachAppend,
        }
    }

    /// The time between two appends. It is several times the cost of one, so that they queue only after a stall.
    fn period(self) -> Duration {
        match self {
            Self::Unsynced => Duration::from_micros(100),
            Self::Synced => SYNCED_PERIOD,
        }
    }
}

pub(super) fn measure(b: &mut Bench) -> Outcome {
    let mib = b.size(3, 256, 1024);
    b.note(format!(
        "`Logs::compact` compacts {mib} MiB under --data, on one thread. Another thread appends single records to the \
         same log: 10,000 a second without a sync, or 500 with one. A latency includes the wait for earlier appends. \
         The freeing lasts until the space of the old segments is free, and half a second more, in which the disk may \
         still discard it."
    ));
    for round in b.fewest_rounds() {
        for mode in alternating(round, [AppendMode::Unsynced, AppendMode::Synced]) {
            measure_new_log(b, round, mode, mib << 20)?;
        }
    }
    Ok(())
}

/// Writes a log of about `bytes`, and appends to it once during a pass and once without a cleaner.
fn measure_new_log(b: &mut Bench, round: u32, mode: AppendMode, bytes: u64) -> Outcome {
    let dir = b.temp_dir()?;
    // The log has several segments at every size.
    let config = LogConfig { segment_bytes: b.size(1, 100, 100) << 20, ..logs::coordinator_config() };
    let log = logs::open_log_with(dir.path(), STATE_LOG, config.clone());
    let ids = fill(&log, bytes, VERSIONS);
    log.close()?;

    // Neither side should pay for the writeback of the log, or for the first write to its active segment. In the manual
    // mode, a pass has one thread, like one in the background.
    let root = Logs::open(dir.path(), logs::options(config).durability(mode.durability()).manual())?;
    let log = root.log(TRANSACTION_STATE_TOPIC, 0)?;
    let appender = PacedAppender { log: &log, ids, period: mode.period() };
    appender.append()?;

    // The appends without a cleaner last about as long as a pass.
    let quiet_time = Duration::from_millis(b.size(10, 500, 2000));
    let settle_time = settle_time(b);
    let compact_and_free = || -> Outcome<_> {
        let pass = run_pass(&root, &appender)?;
        let free = || {
            log.remove_deleted(i64::MAX)?;
            thread::sleep(settle_time);
            Ok(())
        };
        Ok((pass, write_during(appender.period, || appender.append(), free)?))
    };
    let (compacted, alone) =
        alternate(round, compact_and_free, || appender.append_while(quiet_time, || true));
    let (pass, freeing) = compacted?;
    let alone = alone?;

    let log_end = log.log_end_offset();
    root.close()?;
    check_newest_records(dir.path(), ids, log_end)?;

    let has_targets = mode == AppendMode::Synced;
    PhaseLatencies { alone, pass, freeing }.record(b, mode.name(), has_targets);
    Ok(())
}

/// How long the writes go on after the file system has freed the old segments.
pub(super) fn settle_time(b: &Bench) -> Duration {
    Duration::from_millis(b.size(10, 500, 500))
}

/// Calls `write` once in each `period` while `work` runs on another thread, and returns its latencies.
pub(super) fn write_during(
    period: Duration,
    write: impl FnMut() -> Outcome<Duration>,
    work: impl FnOnce() -> Result<(), redrive::StoreError> + Send,
) -> Outcome<Histogram<u64>> {
    thread::scope(|scope| {
        let worker = scope.spawn(work);
        let ticks = Window { start: Instant::now(), length: PASS_LIMIT }.ticks(period);
        let latencies = Latencies::measure(ticks.take_while(|_| !worker.is_finished()), period, write);
        worker.join().map_err(|_| "the background work has panicked")??;
        Ok(latencies?.histogram())
    })
}

/// One round's latencies of one kind of write.
pub(super) struct PhaseLatencies {
    pub(super) alone: Histogram<u64>,
    pub(super) pass: Histogram<u64>,
    pub(super) freeing: Histogram<u64>,
}

impl PhaseLatencies {
    pub(super) fn record(&self, b: &mut Bench, write: &str, has_targets: bool) {
        if self.pass.is_empty() || self.freeing.is_empty() {
            b.skip(format!("a round of {write} during compaction"), "the work ended before the first write");
            return;
        }
        let alone = format!("{write} alone");
        let pass = format!("{write} during compaction");
        let freeing = format!("{write} during freeing");
        for (case, latencies) in [(&pass, &self.pass), (&freeing, &self.freeing), (&alone, &self.alone)] {
            b.histogram(case, latencies);
            b.record(format!("{case}, longest"), Unit::Seconds, latencies.max() as f64 / 1e9);
            b.record(format!("{case}, count"), Unit::Count, latencies.len() as f64);
        }

        for (case, required) in [(&pass, 3.0), (&freeing, 8.0)] {
            for figure in ["p50", "p99", "longest"] {
                let ratio = b.cost(format!("{case}, {figure}"), format!("{alone}, {figure}"));
                if has_targets && figure == "p99" {
                    ratio.required(required).goal(1.3);
                }
            }
        }
    }
}

/// Compacts the log on another thread, and appends for as long as that takes. Returns the latencies of the appends.
fn run_pass(root: &Logs, appender: &PacedAppender<'_>) -> Outcome<Histogram<u64>> {
    // `Logs::compact` would seal the active segment itself, which a background pass does not.
    let log = appender.log;
    log.roll(NOW_MS)?;
    log.flush(log.log_end_offset())?;
    let dirty_end = log.log_end_offset();
    let dirty_bytes = log.size();

    let (appends, clean_end) = thread::scope(|scope| {
        let pass = scope.spawn(|| root.compact(log));
        let appends = appender.append_while(PASS_LIMIT, || !pass.is_finished())?;
        Outcome::Ok((appends, pass.join().map_err(|_| "the pass has panicked")?))
    })?;

    let view = log.view();
    let compacted = view.segments().iter().filter(|segment| segment.base_offset() < dirty_end);
    let bytes_left: u64 = compacted.map(|segment| segment.size()).sum();
    if clean_end? < dirty_end || bytes_left > dirty_bytes / 10 {
        return Err(
            format!("the pass has left {bytes_left} of {dirty_bytes} bytes, and not under a tenth").into()
        );
    }
    Ok(appends)
}

/// Continues the updates of [`fill`], with one record in each `period`.
struct PacedAppender<'a> {
    log: &'a Arc<Log>,
    ids: u64,
    period: Duration,
}

impl PacedAppender<'_> {
    /// Appends while `goes_on` holds, for at most `length`. Returns the latencies.
    fn append_while(&self, length: Duration, goes_on: impl Fn() -> bool) -> Outcome<Histogram<u64>> {
        let ticks = Window { start: Instant::now(), length }.ticks(self.period).take_while(|_| goes_on());
        Ok(Latencies::measure(ticks, self.period, || self.append())?.histogram())
    }

    /// Appends the next record, and returns the time of the log's call.
    fn append(&self) -> Outcome<Duration> {
        let mut key = Vec::new();
        write_key(id_at(self.log.log_end_offset().0 as u64, self.ids), &mut key);
        let value = completed_value();
        let mut builder = BatchBuilder::new(Offset(0));
        builder.push(&logs::record(NOW_MS, &key, &value))?;
        let mut batch = builder.build()?;

        let started = Instant::now();
        let appended = self.log.append_as_leader(&mut batch, &LeaderRequest::new(LEADER_EPOCH, NOW_MS))?;
        appended.ok_or("the log took the batch for incomplete")?.ticket.wait()?;
        let elapsed = started.elapsed();

        // A pass would wait for an unpublished record in a sealed segment.
        self.log.increment_high_watermark(self.log.log_end_offset())?;
        Ok(elapsed)
    }
}

/// Checks that a replay finds each id at the last offset at which it was written.
fn check_newest_records(dir: &Path, ids: u64, log_end: Offset) -> Outcome {
    let mut written = BTreeMap::new();
    for offset in 0..log_end.0 {
        written.insert(id_at(offset as u64, ids), Offset(offset));
    }

    let loaded = redrive::replay(dir)?.run()?;
    let (map, _) = loaded.partitions[0].result.as_ref().map_err(ToString::to_string)?;
    let mut found = BTreeMap::new();
    for entry in map.iter() {
        let entry = entry?;
        found.insert(entry.id().parse::<u64>()?, entry.offset());
    }

    if found != written {
        return Err("the compacted log does not have the newest record of every id".into());
    }
    Ok(())
}
